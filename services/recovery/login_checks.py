"""Checks with fresh logins that the accounts of recovery and replication would work in a failover. Changes no server.

Each cluster has a turn once a minute, and sooner after a failure or a change. A turn covers all servers of the cluster.
In a large fleet, it covers those that failed or were checked longest ago.
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, NamedTuple, NoReturn

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.starts import Start, find_start, forgets_read_only
from services.recovery.core.model.operations import ExpectPassword, dialect_of
from services.recovery.core.model.servers.inventory import why_not_cloned
from services.recovery.core.model.steps.promote import find_stopped_events, move_events_operations
from services.recovery.core.procedures.changes.upstream import list_password_checks
from services.recovery.core.procedures.repair.rebuild import uses_clone_plugin
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.mysql.adapter import MysqlAdapter, MysqlSession
from services.recovery.execute.mysql.queries.channel_accounts import lacks_replication_account
from services.recovery.execute.mysql.queries.server import read_configuration
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.upstream import password_problem
from services.recovery.execute.waiting import TimeLimit
from services.recovery.execute.work import describe
from services.recovery.health.accounts import find_account_problems, find_rejoin_problems, report_excess_privileges
from services.recovery.health.passwords import PASSWORD_EXPIRED, find_expiring_passwords, report_long_password
from services.recovery.health.readiness import (
    report_changed_key,
    report_downgrade,
    report_events_would_stop,
    report_failed_login,
    report_missing_privileges,
    report_missing_replication_account,
    report_scheduler_off,
    report_stopped_events,
    report_unusable_upstream_password,
    report_wrong_password,
)
from services.shared.mysql.account_hosts import as_account_hosts
from services.shared.mysql.errors import DowngradeRefused, KeyRefused, MysqlError
from services.shared.mysql.privileges import (
    Task,
    grant_statement,
    grant_statements,
    grants_of,
    list_global_privileges,
    may_install_plugins,
    missing_privileges,
    show_own_grants,
)
from services.shared.mysql.replication_users import (
    ReplicationUser,
    build_password_hashes_query,
    build_replication_users_query,
    has_other_password,
)
from services.shared.registry.policy import Mode, Policy
from services.shared.runtime.clock import until_tick_s, utc_now
from services.shared.runtime.logs import TaskThreads
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import check_stretch

_PERIOD_S: Final = 60.0
_RETRY_S: Final = 2.0
"""Pause after the first failure; it doubles three times."""
_LOGINS_PER_S: Final = 10
_LATE_S: Final = 0.05
"""A login that starts later than this shows that processor time is short, and puts off the next ones."""
_THREADS: Final = 4
_TICK_S: Final = 0.5
_POLL_S: Final = 0.03
_ACCOUNT: Final = "SELECT CURRENT_USER() AS account"
_SCHEDULER: Final = "SELECT @@GLOBAL.event_scheduler AS state"
_TIMEOUT: Final = timedelta(seconds=5)
_TASKS: Final[tuple[Task, ...]] = (Task.PROBE, Task.RECOVER, Task.FENCE)


class _Login(NamedTuple):
    """What a successful check has read.

    Attributes:
        rebuild_obstacle: Empty if the server can be cloned, and cloned from.
        events_grant: The statement that would permit recovery to move scheduled events; empty if it may.
        disabled_events: See `Session.disabled_events`; empty unless it is a primary that may have stopped events.
        has_scheduler: Whether `event_scheduler` is `ON`.
        start: How a server without `SET PERSIST` has started, if it still shows that.
        may_create_users: Whether recovery's account has `CREATE USER`, for a single address.
    """

    users: list[ReplicationUser]
    rebuild_obstacle: str
    events_grant: str
    disabled_events: set[tuple[str, str, str]]
    has_scheduler: bool
    start: Start | None
    may_create_users: bool


@dataclass(slots=True)
class _ClusterLogins:
    """The checks of one cluster. Times are monotonic.

    Attributes:
        version: That of the cluster when `servers` were selected.
        basis: What the last turn depended on; its result is void when this changes.
        begin_s: The start of the last turn that has a result.
        waiting: The number of callers that wait for a result. Their turn comes first, and has no pauses.
    """

    version: object = None
    basis: object = None
    servers: list[Instance] = field(default_factory=list)
    begin_s: float = 0.0
    due_s: float = 0.0
    valid_until_s: float = 0.0
    failed_turns: int = 0
    waiting: int = 0
    checked_s: dict[InstanceKey, float] = field(default_factory=dict)
    problems: dict[InstanceKey, Condition] = field(default_factory=dict)
    users: dict[InstanceKey, list[ReplicationUser]] = field(default_factory=dict)
    account_problem: Condition | None = None
    latest: dict[InstanceKey, _Login] = field(default_factory=dict)

    @property
    def problem(self) -> Condition | None:
        return self.problems[min(self.problems)] if self.problems else self.account_problem


class LoginChecks:
    """Logs in to the servers of all published clusters, on threads that no recovery uses."""

    def __init__(self, node: RecoveryNode, settings: ExecutorSettings, *, has_managed_accounts: bool = False) -> None:
        self._node = node
        self._has_managed_accounts = has_managed_accounts
        self._settings = settings
        self._clusters: dict[str, _ClusterLogins] = {}
        self._running: set[str] = set()
        self._next_login_s = 0.0
        self._requested = asyncio.Event()

    @property
    def checked(self) -> list[str]:
        """The clusters that have had a turn recently, whatever its result."""
        now_s = time.monotonic()
        return [cluster_id for cluster_id, logins in self._clusters.items() if now_s < logins.valid_until_s]

    @property
    def problems(self) -> dict[str, Condition]:
        """The first problem of each cluster that has one."""
        return {cluster_id: problem for cluster_id, logins in self._clusters.items() if (problem := logins.problem)}

    @property
    def rebuild_refusals(self) -> dict[str, str]:
        """The first reason why a clone would fail, with the remedy, for each cluster that has one."""
        return {
            cluster_id: login.rebuild_obstacle
            for cluster_id, logins in self._clusters.items()
            for server in reversed(logins.servers)
            if (login := logins.latest.get(server.key)) and login.rebuild_obstacle
        }

    async def run(self) -> NoReturn:
        """Check clusters until cancelled."""
        state, threads = self._node.state, TaskThreads(_THREADS, thread_name_prefix="logins")
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._requested.wait(), until_tick_s(_TICK_S))
                    self._requested.clear()
                    if not state.ready or state.is_failing_over(utc_now()):
                        continue
                    await self._update_clusters()
                    for cluster_id in self._due():
                        self._running.add(cluster_id)
                        tasks.create_task(self._turn(cluster_id, self._clusters[cluster_id], threads))
        finally:
            self._running.clear()
            threads.shutdown(wait=False, cancel_futures=True)
        raise AssertionError("the loop ends only by cancellation")

    async def check_now(self, cluster_id: str) -> None:
        """Wait a few seconds for the result of a turn that begins after this call."""
        if (logins := self._clusters.get(cluster_id)) is None:
            return
        asked_s = time.monotonic()
        logins.waiting += 1
        try:
            while logins.begin_s < asked_s and time.monotonic() < asked_s + _TIMEOUT.total_seconds():
                # Refused logins count towards a lock of the account, so requests must not repeat them at once.
                logins.due_s = min(logins.due_s, logins.begin_s + (_RETRY_S if logins.problems else 0))
                if cluster_id not in self._running and logins.due_s <= time.monotonic():
                    self._requested.set()
                await asyncio.sleep(_POLL_S)
        finally:
            logins.waiting -= 1

    async def _update_clusters(self) -> None:
        state, credentials = self._node.state, self._settings.credentials
        others = filter(None, (credentials.reader, credentials.account, credentials.cloning))
        passwords = self._settings.connection.current_password(), *(account.password for account in others)
        self._clusters = {
            cluster_id: self._clusters.get(cluster_id) or _ClusterLogins()
            for cluster_id in state.primaries.keys() & state.snapshot.clusters.keys()
        }
        now_s, topology = time.monotonic(), self._node.policies.topology()
        versions = {cluster_id: (state.version_of(cluster_id), passwords) for cluster_id in self._clusters}
        for cluster_id, logins in self._clusters.items():
            if logins.version == versions[cluster_id]:
                continue
            logins.version = versions[cluster_id]
            logins.servers = [server for server in topology.members(cluster_id) if self._is_checked(server)]
            accounts = {server.key: _accounts_of(server) for server in logins.servers}
            starts = [server.process for server in logins.servers if dialect_of(server).mariadb]
            upstreams = [self._password_checks(server) for server in logins.servers]
            policies = [self._node.policies.policy(cluster_id, server.key) for server in logins.servers]
            rules = [
                (policy.is_strict, policy.awaits_default, policy.rebuild_by_hook, policy.move_events)
                for policy in policies
            ]
            basis = accounts, passwords, upstreams, rules, starts
            if logins.basis != basis:
                logins.basis, logins.valid_until_s = basis, 0.0
                logins.due_s = min(logins.due_s, now_s)
                logins.problems = {key: problem for key, problem in logins.problems.items() if key in accounts}
                logins.users.clear()
            await asyncio.sleep(0)

    def _password_checks(self, server: Instance) -> list[ExpectPassword]:
        record = self._node.state.primaries.get(server.cluster_id)
        return list_password_checks(server, record.upstreams if record else ())

    def _is_checked(self, server: Instance) -> bool:
        mode = self._node.policies.policy(server.cluster_id, server.key).mode
        is_usable = not server.reading.has_failed and not server.stalled  # Each check would leave a hanging session.
        return mode is not Mode.OBSERVE and is_usable

    def _due(self) -> list[str]:
        """Return the clusters whose turn begins now."""
        now_s = time.monotonic()
        due = sorted(
            (not logins.waiting, logins.due_s, cluster_id)
            for cluster_id, logins in self._clusters.items()
            if logins.due_s <= now_s and cluster_id not in self._running
        )
        room = 2 * _THREADS - len(self._running)
        return [cluster_id for place, (is_routine, _, cluster_id) in enumerate(due) if place < room or not is_routine]

    async def _turn(self, cluster_id: str, logins: _ClusterLogins, threads: TaskThreads) -> None:
        period_s = max(_PERIOD_S, len(self._clusters) / _LOGINS_PER_S)
        server_count = max(1, len(self._node.state.snapshot.instances))
        share = period_s * _LOGINS_PER_S / server_count
        if logins.valid_until_s:  # Nothing has changed since the last turn.
            share = min(share, 1 / check_stretch(server_count))
        basis, begin_s = logins.basis, time.monotonic()
        servers = sorted(
            logins.servers, key=lambda server: (server.key not in logins.problems, logins.checked_s.get(server.key, 0))
        )
        for server in servers[: max(1, int(share * len(servers)))]:
            if not logins.waiting:
                await self._pause()
            result = await self._check(server, threads)
            if logins.basis is not basis:
                break
            logins.checked_s[server.key] = time.monotonic()
            logins.problems.pop(server.key, None)
            if isinstance(result, Condition):
                logins.problems[server.key] = result
                break  # Further refused logins would add nothing, and count towards a lock of the account.
            logins.users[server.key], logins.latest[server.key] = result.users, result
            if result.start is not None:
                self._node.state.note_start(server.key, result.start)
        self._running.discard(cluster_id)
        now_s = logins.due_s = time.monotonic()
        if logins.basis is basis:
            logins.account_problem = self._account_problem(cluster_id, logins)
            logins.due_s += _RETRY_S * 2 ** min(logins.failed_turns, 3) if logins.problem else period_s
            logins.failed_turns = logins.failed_turns + 1 if logins.problem else 0
            logins.begin_s, logins.valid_until_s = begin_s, now_s + 3 * period_s

    def _account_problem(self, cluster_id: str, logins: _ClusterLogins) -> Condition | None:
        credentials = self._settings.credentials
        user = credentials.account.user if credentials.account and not credentials.query else ""
        expiry = next(find_expiring_passwords(logins.servers, logins.users, user), None)
        return (
            (expiry if expiry and expiry.reason == PASSWORD_EXPIRED else None)
            or next(
                find_account_problems(logins.servers, logins.users, has_account=self._node.has_replication_account),
                None,
            )
            or self._events_problem(cluster_id, logins)
            or next(find_rejoin_problems(logins.servers, logins.users, user), None)
            or expiry  # A warning for two weeks must hide no fault.
            or self._privilege_problem(logins)
        )

    def _privilege_problem(self, logins: _ClusterLogins) -> Condition | None:
        primary = next((server.key for server in logins.servers if server.leads), None)
        if primary in logins.latest and self._has_managed_accounts and logins.latest[primary].may_create_users:
            return report_excess_privileges(primary)
        return None

    def _events_problem(self, cluster_id: str, logins: _ClusterLogins) -> Condition | None:
        primary = next((server for server in logins.servers if server.leads), None)
        if primary is None or not self._node.policies.policy(cluster_id).move_events:
            return None
        members = self._node.policies.topology().members(cluster_id)
        # Discovery's list of events can be from before the promotion that has enabled them.
        disabled = login.disabled_events if (login := logins.latest.get(primary.key)) else set()
        suspects = find_stopped_events(primary, members)
        if stopped := [event for event in suspects if (event.database, event.name, event.definer) in disabled]:
            return report_stopped_events(primary, stopped)
        runs_events = login is not None and login.has_scheduler
        for replica in logins.servers:
            login = logins.latest.get(replica.key)
            if replica is primary or login is None or not (events := move_events_operations(replica, primary, members)):
                continue
            name, event = self._node.state.snapshot.scope_argument(cluster_id), f"{events[0].database}.{events[0].name}"
            if login.events_grant:
                return report_events_would_stop(primary, name, event, login.events_grant)
            if runs_events and not login.has_scheduler:
                return report_scheduler_off(replica, name, event)
        return None

    async def _pause(self) -> None:
        now_s = time.monotonic()
        due_s = self._next_login_s = max(now_s, self._next_login_s + 1 / _LOGINS_PER_S)
        await asyncio.sleep(due_s - now_s)
        if time.monotonic() - due_s > _LATE_S:
            self._next_login_s += _TICK_S

    async def _check(self, server: Instance, threads: TaskThreads) -> Condition | _Login:
        if self._node.state.is_failing_over(utc_now()):  # A login with TLS takes 10 ms of CPU time at each end.
            await asyncio.sleep(until_tick_s(_TICK_S))
        session, limit = MysqlAdapter(self._settings).session(server.key), TimeLimit(_TIMEOUT)
        policy = self._node.policies.policy(server.cluster_id, server.key)
        members = self._node.state.snapshot.members(server.cluster_id)
        primary = next((member for member in members if member.leads), None)
        try:
            return await asyncio.get_running_loop().run_in_executor(
                threads, self._log_in, session, server, primary, limit, policy
            )
        finally:
            limit.end()
            session.abort()

    def _wrong_password(
        self, session: MysqlSession, server: Instance, account: ReplicationAccount | None
    ) -> Condition | None:
        """Compare a configured password with the primary. Open connections hide a wrong one until the next login."""
        if account is None or account.file is None or not server.leads:
            return None
        (rows,) = session.query(build_password_hashes_query(account.user), within=_TIMEOUT)
        if not has_other_password(account.password, rows):
            return None
        return report_wrong_password(self._node.name, server.key, account.user, account.file)

    def _log_in(
        self, session: MysqlSession, server: Instance, primary: Instance | None, limit: TimeLimit, policy: Policy
    ) -> Condition | _Login:
        limit.begin(session.abort)
        credentials = self._settings.credentials
        try:
            with session:
                (login,), *shown = session.query(_ACCOUNT, *show_own_grants(session.dialect), within=_TIMEOUT)
                session.require_genuine()
                account, grants = str(login["account"]), grants_of(shown)
                # The default durability leaves single servers and groups alone, which need no further privilege.
                is_strict = policy.is_strict or (policy.awaits_default and bool(server.sources))
                tasks = (*_TASKS, Task.PERSIST) if is_strict else _TASKS  # Else MySQL would start writable.
                if is_strict and not may_install_plugins(grants) and _lacks_semi_sync(session, server):
                    tasks += (Task.INSTALL_PLUGINS,)
                if missing := missing_privileges(grants, tasks, session.dialect):
                    return report_missing_privileges(server, primary, missing, grant_statements(missing, account))
                for check in self._password_checks(server):
                    if unusable := password_problem(check, session, credentials):
                        return report_unusable_upstream_password(self._node.name, *unusable)
                if lacks_replication_account(session, server):
                    return report_missing_replication_account(self._node.name, server.key)
                joining = session.replication_account("") if server.leads else None
                if joining and (long := report_long_password(server, joining.user, joining.password, session.dialect)):
                    return long
                for configured in (credentials.reader, None if credentials.query else credentials.account):
                    if wrong := self._wrong_password(session, server, configured):
                        return wrong
                start = find_start(read_configuration(session, server)) if forgets_read_only(server) else None
                rows = session.query(build_replication_users_query(session.dialect), within=_TIMEOUT)[0]
                refusal = ""
                if uses_clone_plugin(session.dialect, policy):
                    refusal = session.why_cannot_receive() or session.why_cannot_donate()
                    refusal = refusal or (_why_tables_not_cloned(session) if server.leads else "")
                    if wrong := self._wrong_password(session, server, credentials.cloning):
                        refusal = wrong.evidence
                missing = missing_privileges(grants, [Task.MOVE_EVENTS], session.dialect)
                events_grant = grant_statement(missing, account) if missing else ""
                disabled_events = session.disabled_events() if find_stopped_events(server, ()) else set()
                (scheduler,) = session.query(_SCHEDULER, within=_TIMEOUT)[0]
                users = [ReplicationUser.of(row) for row in rows]
                has_one_address = bool(as_account_hosts([account.rpartition("@")[2]]))
                may_create_users = has_one_address and "CREATE USER" in list_global_privileges(grants)
                has_scheduler = scheduler["state"] == "ON"
                return _Login(users, refusal, events_grant, disabled_events, has_scheduler, start, may_create_users)
        except DowngradeRefused:
            return report_downgrade(self._node.name, server.key)
        except KeyRefused:
            return report_changed_key(self._node.name, server.key)
        except MysqlError as error:
            return report_failed_login(
                self._node.name, server.key, describe(error), credentials.password_file, error.number
            )
        except (
            LookupError,
            TypeError,
            ValueError,
            OSError,
        ) as error:  # One server must not end the checks of the others.
            return report_failed_login(
                self._node.name, server.key, f"{type(error).__name__}: {error}", credentials.password_file
            )


def _lacks_semi_sync(session: MysqlSession, server: Instance) -> bool:
    """Return whether a plugin for semi-sync is not installed; MariaDB needs none."""
    if session.dialect.mariadb:
        return False
    state = session.read_semi_sync(server).semi_sync
    return state.source_enabled is None or state.replica_enabled is None


def _why_tables_not_cloned(session: MysqlSession) -> str:
    """Return `why_not_cloned`; empty if the server has too many tables to list them within the time of a login."""
    try:
        session.query("SET SESSION max_execution_time = 1000")
        tables = session.table_engines(with_innodb=False)
    except MysqlError:
        return ""
    return why_not_cloned(tables)


def _accounts_of(server: Instance) -> object:
    """Return the values whose change suggests that a server's accounts have changed."""
    channels = server.channels_in_use
    logins = [
        (channel.is_receiving, channel.is_connecting, channel.tls, channel.settings and channel.settings.user)
        for channel in channels
    ]
    return server.server_uuid, logins
