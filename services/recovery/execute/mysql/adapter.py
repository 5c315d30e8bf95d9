"""Sessions, threads and the executor for real servers."""

import threading
from collections.abc import Callable, Generator
from concurrent.futures import Future, wait
from contextlib import suppress
from copy import replace
from datetime import datetime, timedelta
from typing import Any, Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.servers.commit_times import Commit
from services.recovery.core.model.servers.inventory import TableChange
from services.recovery.execute.executor import StepExecutor
from services.recovery.execute.mysql import tables
from services.recovery.execute.mysql.commit_times import commits_backwards
from services.recovery.execute.mysql.connection import SqlSession, end_statement
from services.recovery.execute.mysql.hosts import answered_attempt
from services.recovery.execute.mysql.queries import (
    accounts,
    ahead,
    appliers,
    binary_logs,
    channel_accounts,
    clone,
    details,
    locks,
    semi_sync,
    server,
    sessions,
)
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.waiting import RetryPolicy
from services.recovery.export.files import Export, export_to_directory
from services.recovery.export.log_starts import LogHead, read_log_head
from services.recovery.export.table_changes import table_changes
from services.recovery.export.transactions import changes_data, log_start_time
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.replication_users import build_password_hashes_query, has_other_password
from services.shared.mysql.tcp import ADDRESSES
from services.shared.runtime.clock import utc_now
from services.shared.runtime.exclusive_resource import Lock
from services.shared.runtime.logs import TaskThreads
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
lazy from services.recovery.export.rolled_back import first_committed  # Most processes never need the decoder.

_LOOKUP_S: Final = 1.0
_SLOW_LOOKUP_S: Final = 6.0
"""If the first name server is down, glibc asks the second one after 5 s."""
_SIDE_BUDGET: Final = timedelta(milliseconds=200)

_MAX_LOG_START_TIMES: Final = 10_000


class MysqlSession(SqlSession):
    """A session on a MySQL or MariaDB server."""

    missing_privileges = accounts.missing_privileges
    missing_grants = accounts.missing_grants
    unbound_accounts = accounts.unbound_accounts
    privileged_clients = accounts.privileged_clients
    privileged_accounts = accounts.privileged_accounts
    backup_users = accounts.backup_users
    statements_of = ahead.statements_of
    rescue_channel = appliers.rescue_channel
    wait_for_gtids = appliers.wait_for_gtids
    applier_activity = appliers.applier_activity
    uncommitted_applier_rows = appliers.uncommitted_applier_rows
    is_applier_idle = appliers.is_applier_idle
    waiting_appliers = appliers.waiting_appliers
    has_half_transaction = appliers.has_half_transaction
    has_read_all = appliers.has_read_all
    wrote_since_start = binary_logs.wrote_since_start
    was_shut_down = binary_logs.was_shut_down
    end_of_log = binary_logs.end_of_log
    changes_data = binary_logs.changes_data
    next_gtid = binary_logs.next_gtid
    gtid_position_at = binary_logs.gtid_position_at
    why_cannot_receive = clone.why_cannot_receive
    why_cannot_donate = clone.why_cannot_donate
    any_table = clone.any_table
    clone_history = clone.clone_history
    change_count = clone.change_count
    clone_progress = clone.clone_progress
    read_details = details.read_details
    row_lockers = locks.row_lockers
    backup_lock_holders = locks.backup_lock_holders
    lock_holders = locks.lock_holders
    is_locked = locks.is_locked
    lock_keeper = locks.lock_keeper
    has_refused_writes = locks.has_refused_writes
    waiting_writers = locks.waiting_writers
    with_account = channel_accounts.with_account
    replication_account = channel_accounts.replication_account
    stored_account = channel_accounts.stored_account
    may_replicate = channel_accounts.may_replicate
    read_semi_sync = semi_sync.read_semi_sync
    count_commit_waits = semi_sync.count_commit_waits
    has_waiting_commits = semi_sync.has_waiting_commits
    waiting_statements = semi_sync.waiting_statements
    wait_cause = semi_sync.wait_cause
    read_server = server.read_server
    read_settings = server.read_settings
    read_configuration = server.read_configuration
    read_flushing = server.read_flushing
    read_log_settings = server.read_log_settings
    auth_plugins = server.auth_plugins
    read_software = server.read_software
    refusing_variables = server.refusing_variables
    gtid_readiness = server.gtid_readiness
    disabled_events = server.disabled_events
    active_plugins = server.active_plugins
    has_threads = sessions.has_threads
    clients = sessions.clients
    application_activity = sessions.application_activity
    uncommitted = sessions.uncommitted
    open_transactions = sessions.open_transactions
    count_xa_prepares = sessions.count_xa_prepares
    open_writes = sessions.open_writes
    table_engines = tables.table_engines
    referenced_tables = tables.referenced_tables
    have_rows = tables.have_rows


class MysqlAdapter:
    """The `Adapter` for real servers."""

    def __init__(self, settings: ExecutorSettings) -> None:
        self._settings = settings
        self._log_start_times: dict[tuple[InstanceKey, str, int], datetime] = {}

    def session(
        self,
        key: InstanceKey,
        token: int = 0,
        connection: ConnectionSettings | None = None,
        retry: RetryPolicy | None = None,
    ) -> MysqlSession:
        settings = self._settings
        return MysqlSession(
            key,
            connection or settings.connection,
            token,
            settings.servers,
            retry,
            settings.credentials,
            settings.store_ids,
        )

    def threads(self, name: str, most: int, started: int = 0) -> TaskThreads:
        return TaskThreads.started(started, name, most)

    def lock(self) -> Lock:
        return threading.Lock()

    def wait(self, future: Future[Any], timeout_s: float | None) -> bool:
        return bool(wait([future], timeout_s).done)

    async def answered_attempt(self, key: InstanceKey, within: timedelta) -> int | None:
        return await answered_attempt(key, within)

    def lookup_hangs(self, key: InstanceKey) -> bool:
        return ADDRESSES.lookup_hangs(key, _LOOKUP_S)

    def is_unresolvable(self, key: InstanceKey, go_on: Callable[[], None]) -> bool:
        return ADDRESSES.is_unresolvable(key, _SLOW_LOOKUP_S, go_on)

    def has_expired_password(self, key: InstanceKey, user: str) -> bool:
        with suppress(MysqlError), self.session(key) as session:
            users = channel_accounts.replication_accounts(session, user)
            return bool(users) and all(account.has_expired for account in users)
        return False

    def has_other_password(self, key: InstanceKey, user: str, password: str) -> bool:
        with suppress(MysqlError), self.session(key) as session:
            return has_other_password(password, session.query(build_password_hashes_query(user))[0])
        return False

    def end_statement(self, key: InstanceKey, connection_id: int) -> None:
        short = _SIDE_BUDGET
        connection = replace(self._settings.connection, connect_timeout=short, read_timeout=short, write_timeout=short)
        end_statement(key, connection, connection_id)

    def changes_data(self, key: InstanceKey, gtid_set: str) -> bool | None:
        return changes_data(key, gtid_set, self._settings.connection)

    def read_log_head(self, key: InstanceKey, file: str) -> LogHead:
        return read_log_head(key, file, self._export_connection)

    def log_age(self, key: InstanceKey, log: LogFile) -> timedelta:
        identity = key, log.name, hash(log.earlier_gtids)  # A rebuild uses the names again.
        if (start_time := self._log_start_times.get(identity)) is None:
            if len(self._log_start_times) > _MAX_LOG_START_TIMES:
                self._log_start_times.clear()
            start_time = self._log_start_times[identity] = log_start_time(key, log.name, self._settings.connection)
        return utc_now() - start_time

    def table_changes(
        self, key: InstanceKey, since: Instance, until: Instance, go_on: Callable[[], None]
    ) -> Generator[TableChange]:
        return table_changes(key, since, until, self._export_connection, go_on)

    def commits_backwards(self, key: InstanceKey, go_on: Callable[[], None]) -> Generator[Commit]:
        return commits_backwards(key, self._export_connection, go_on)

    @property
    def _export_connection(self) -> ConnectionSettings:
        return replace(self._settings.connection, connect_timeout=self._settings.limits.replica)

    def export(
        self, key: InstanceKey, primary: InstanceKey, show: Callable[[str], None], rewound: str, *, is_comparable: bool
    ) -> Export:
        return export_to_directory(
            key,
            primary,
            self._export_connection,
            self._settings.export_dir,
            show,
            rewound=rewound,
            is_comparable=is_comparable,
        )

    def first_committed(self, key: InstanceKey, tail: bytes) -> str:
        return first_committed(key, tail, self._export_connection)


class MysqlExecutor(StepExecutor):
    """The executor for real servers."""

    def __init__(self, settings: ExecutorSettings) -> None:
        super().__init__(settings, MysqlAdapter(settings))
