"""Recovery's session port on the model: what each reading shows, and how an operation reaches a server."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence, Set
from contextvars import ContextVar
from copy import replace
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any, Final

from services.discovery.core.probes.observe import parse_probe
from services.recovery.core.model import operations as op
from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.software import Software
from services.recovery.core.procedures.changes.context import GtidReadiness, ServerDetails
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute import session as port
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.session import Ahead
from services.recovery.execute.waiting import RetryPolicy
from services.shared.group.record import SavedFlushing
from services.shared.mysql.application_sessions import OpenTransaction
from services.shared.mysql.binlog import listed_earlier_gtids
from services.shared.mysql.commit_waits import committed_position
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import ConnectionLost, ServerTimeout, StatementFailed
from services.shared.mysql.own_writes import continued_write_time
from services.shared.mysql.privileges import Task
from services.shared.mysql.read_only import REFUSALS_KEPT_S
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import ServerSettings, WaitCause
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered
from tests.simulation.copies import Witness, copy_data
from tests.simulation.model import rows, statements
from tests.simulation.model.data import numbers_in
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Lock, Session, connect
from tests.simulation.processes import Process
from tests.simulation.threads import block_on

RECOVERY: Final = ContextVar[Recovery | None]("recovery", default=None)
"""The recovery for which the running thread works; None for a lock-out."""

_CLONE_RUNS: Final = 3634
_CLONE_FAILED: Final = 3862
_RESULTS: Final = ("dynamic", "static", "process", "replication", "connections", "filters", "status")
_FIELDS: Final = (
    "flavor",
    "server_id",
    "version",
    "gtid_mode",
    "executed_gtid_set",
    "purged_gtid_set",
    "read_only",
    "super_read_only",
    "tx_read_only",
    "uptime",
    "process",
    "binlog_gtid_position",
    "mariadb_gtid_state",
    "channels",
)
"""What `read_server` reads."""


class ModelSession(port.Session):
    """A session of one process. A method blocks its thread for a round trip if that of a real session does."""

    def __init__(
        self,
        process: Process,
        witness: Witness,
        key: InstanceKey,
        token: int,
        connect_timeout: timedelta,
        servers: Callable[[], TopologySnapshot],
        retry: RetryPolicy | None,
    ) -> None:
        super().__init__(key, token, servers, retry)
        self._process = process
        self._world = process.world
        self._witness = witness
        self._connect_timeout = connect_timeout
        self._link: Session | None = None
        self._waiter: asyncio.Task[object] | None = None
        self._answers: dict[Ahead, Any] = {}

    # The connection.

    def _block_on[T](self, start: Callable[[], Awaitable[T]]) -> T:
        waiter = self._waiter = asyncio.current_task()
        assert waiter is not None
        self.discard_answers()
        try:
            return block_on(self._process, start)
        except asyncio.CancelledError:
            if self._waiter is waiter or not self._process.is_alive:
                raise
            waiter.uncancel()  # By `_abort`.
            raise ConnectionLost(str(self.key), 0, "the connection was aborted") from None
        except ConnectionLost, ServerTimeout:
            self.close()
            raise
        finally:
            self._waiter = None

    def _open(self, within: timedelta) -> tuple[int, Dialect]:
        self.close()
        self._require_not_aborted()
        timeout_s = max(self._connect_timeout, within).total_seconds()
        link = self._block_on(partial(connect, self._world, self._process.host, self.key, Account.PRIMACY, timeout_s))
        self._link, link.token = link, self.token
        return link.id, link.server.release.dialect

    @property
    def _session(self) -> Session:
        if self._link is None:
            raise ConnectionLost(str(self.key), 0, "the connection is closed")
        return self._link

    @property
    def is_open(self) -> bool:
        return self._link is not None

    @property
    def has_ended(self) -> bool:
        link = self._link
        return link is None or (not link.is_open and self._world.is_open(link.client, link.server.host))

    def _abort(self) -> None:
        self.close()
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.cancel()

    def close(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            link.close()

    def _look[T](self, at: Callable[[Server], T], within: timedelta = port.READ_TIMEOUT) -> T:
        def read(timeout: timedelta) -> T:
            link = self._session
            return self._block_on(partial(link.read, partial(at, link.server), timeout.total_seconds()))

        return self._reading(read, within)

    def _await(self, condition: Callable[[Server], object], within: timedelta) -> bool:
        """Let the server wait for a condition; return whether it holds."""

        def read(timeout: timedelta) -> bool:
            link = self._session
            wait = partial(self._world.until, partial(condition, link.server), within.total_seconds())
            return self._block_on(partial(link.execute, wait, timeout.total_seconds()))

        return self._reading(read, within + port.READ_TIMEOUT)

    def read_ahead(self, *readings: Ahead) -> None:
        self._answers = self._look(partial(self._answers_to, readings))

    def discard_answers(self) -> None:
        self._answers = {}

    def _read(self, reading: Ahead) -> Any:
        if reading in self._answers:
            return self._answers.pop(reading)
        return self._look(partial(self._answer_to, reading))

    def _answers_to(self, readings: Sequence[Ahead], server: Server) -> dict[Ahead, Any]:
        return {reading: self._answer_to(reading, server) for reading in readings}

    def _answer_to(self, reading: Ahead, server: Server) -> Any:
        match reading:
            case Ahead.SERVER:
                least_uptime_s = max(self._world.now_s - (int(server.start_s) + 1), 0.0)
                return altered(self._observed(server), uptime=timedelta(seconds=least_uptime_s))
            case Ahead.END_OF_LOG:
                return server.data.end
            case Ahead.SEMI_SYNC:
                file, offset = server.committed_position.file, server.committed_position.position
                status = {"binlog_snapshot_file": file, "binlog_snapshot_position": str(offset)}
                position = committed_position(status) if server.release.mariadb else None
                return altered(self._observed(server, "semi_sync").semi_sync, committed_position=position)
            case Ahead.REFUSING_VARIABLES:
                return replace(server.variables)
            case Ahead.WAITING_APPLIERS:
                return server.channel.waits_for_rest
            case Ahead.HALF_TRANSACTION:
                return server.channel.has_half
            case Ahead.LOCK_OUT:
                is_bound = self._link is None or self._link.read_only
                return is_bound or server.variables.tx_read_only or server.variables.applier_admits
            case Ahead.READ_LOCK | Ahead.TABLE_LOCKS:
                return server.holders(Lock.GLOBAL_READ if reading is Ahead.READ_LOCK else None)
            case _:
                return None  # The model has nothing to show, but the round trip counts.

    def limit_lock_waits(self, timeout: timedelta) -> None:
        self._look(lambda _: None)
        self._session.lock_timeout_s = timeout.total_seconds()

    # Operations.

    def _begin(self, statement: str, guard: LeaseGuard, bound: timedelta) -> None:
        super()._begin(statement, guard, bound)
        if self._process.is_alive:
            self._witness.before_sending(self._process.host, self.key, guard.token, statement)
            for trap in list(self._world.traps):
                trap(self._process.host, self.key, guard.token, statement)

    async def _apply(self, link: Session, operation: op.Operation, recovery: Recovery | None) -> None:
        if link.is_killed:
            raise link.lost()
        self._witness.before_operation(link, operation, recovery)
        self._world.operations[link.server.host] += operation.sql(link.server.release.dialect)
        if not isinstance(operation, op.Clone):
            await statements.apply(link, operation)
            return
        server = link.server
        if any(session.is_cloning for session in server.sessions):
            raise StatementFailed(str(self.key), _CLONE_RUNS, "Too many concurrent clone operations")
        link.is_cloning = True
        clone = self._world.spawn(copy_data(server, operation.donor, self._witness, session=link))
        clone.add_done_callback(lambda _: link.end_clone())
        if problem := await asyncio.shield(clone):
            raise StatementFailed(str(self.key), _CLONE_FAILED, problem)

    def _send(
        self,
        operation: op.Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        self._begin(type(operation).__name__, guard, bound)
        link, recovery = self._session, RECOVERY.get()

        async def statement() -> dict[Ahead, Any]:
            await self._apply(link, operation, recovery)
            return self._answers_to(then_read, link.server)

        self._answers = self._block_on(partial(link.execute, statement, within.total_seconds()))
        self.running = ""

    def _send_unlocked(
        self,
        operation: op.Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        then_read: Sequence[Ahead],
    ) -> bool:
        if isinstance(operation, op.StartReplica) and op.Threads.IO in operation.threads and not self.dialect.mariadb:
            self._read(Ahead.START_ACCOUNT)
        self._begin(type(operation).__name__, guard, bound)
        link, recovery, self._taken = self._session, RECOVERY.get(), False
        is_left = has_ended = False

        async def statement() -> dict[Ahead, Any]:
            nonlocal has_ended
            link.has_executor_lock = False
            try:
                await self._apply(link, operation, recovery)
            finally:
                has_ended = True
                if is_left:
                    link.close()
            self._taken = not is_left and _try_lock(link)
            return self._answers_to(then_read, link.server)

        async def send() -> bool:
            nonlocal is_left
            try:
                self._answers = await link.execute(statement, within.total_seconds(), leaves=True)
            except ServerTimeout:
                is_left, self._link = True, link if has_ended else None
            return not is_left

        if self._block_on(send):
            self.running = ""
        return not is_left

    def _leave(self, operation: op.Operation) -> None:
        link, recovery = self._session, RECOVERY.get()
        self._link = None
        self._world.spawn(link.leave(partial(self._apply, link, operation, recovery)))

    # The lock of executors.

    def _try_lock(self, *, with_executors: bool = False) -> port.LockAttempt:
        def attempt(server: Server) -> port.LockAttempt:
            link = self._session
            is_taken = _try_lock(link)
            holder = next((session.id for session in server.sessions if session.has_executor_lock), None)
            shown = server.sessions if with_executors and not server.release.mariadb else ()
            others = [(other.id, other.token) for other in shown if other.token and other is not link]
            return port.LockAttempt(is_taken, holder, others)

        return self._look(attempt)

    def _try_lock_and_read(self, within: timedelta) -> tuple[bool, bool, int]:
        return self._look(
            lambda server: (_try_lock(self._session), not server.variables.read_only, server.server_id), within
        )

    def _wait_for_lock(self) -> bool:
        self._await(lambda server: not any(other.has_executor_lock for other in server.sessions), timedelta(seconds=1))
        return self._try_lock().is_taken

    def _release_lock(self) -> None:
        self._look(lambda _: None)
        self._session.has_executor_lock = False

    def _own_sessions(self) -> frozenset[int]:
        return frozenset(client.id for client in self.clients() if client.is_own)

    # The state of the server.

    def _observed(self, server: Server, *results: str) -> Instance:
        now = self._process.utc_now()
        return parse_probe(
            Instance(self.key), server.release.flavor, rows.probe_rows(server, (*_RESULTS, *results)), now
        )

    def read_server(self, known: Instance) -> Instance:
        now, seen = self._process.utc_now(), self._read(Ahead.SERVER)
        reading = altered(
            known,
            **{name: getattr(seen, name) for name in _FIELDS},
            server_uuid=known.server_uuid if self.dialect.mariadb else seen.server_uuid,
            channels_left_over=known.channels_left_over and not seen.read_only,
            reading=Reading(now, now, now, last_check_valid=True),
        )
        idle_times = {channel.endpoint: channel.idle_time for channel in known.channels}
        channels = tuple(altered(channel, idle_time=idle_times.get(channel.endpoint)) for channel in reading.channels)
        reading = altered(reading, channels=channels, read_only_write_time=continued_write_time(known, reading, now))
        return self.normalized(reading)

    def read_settings(self, instance: Instance) -> Instance:
        if instance.channels and not self.dialect.mariadb:
            self._read(Ahead.SETTINGS)
        return instance  # `read_server` has included them.

    def read_semi_sync(self, instance: Instance) -> Instance:
        seen = self._read(Ahead.SEMI_SYNC)
        is_adopted = seen.replica_status or not instance.replicating
        enabled = seen.replica_enabled and is_adopted
        return altered(instance, semi_sync=altered(seen, replica_enabled=enabled, priority=instance.semi_sync.priority))

    def read_configuration(self, instance: Instance) -> Instance:
        timeout_s, options = self._look(lambda server: (server.variables.net_timeout_s, rows.startup_options(server)))
        known = instance.settings or ServerSettings()
        settings = replace(known, replica_net_timeout=timedelta(seconds=timeout_s), startup_options=options)
        return self.read_semi_sync(altered(instance, settings=settings))

    def read_flushing(self, instance: Instance) -> SavedFlushing:
        flushes = self._look(lambda server: server.flushes_now)
        return SavedFlushing(instance.process, int(flushes), 1 if flushes else 2, relay_log_purge=True)

    def read_details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        if request.kind is ChangeKind.PURGE_BINARY_LOGS:
            return ServerDetails(binary_logs=self._look(partial(_binary_logs, with_gtids=not request.check_only)))
        if request.kind is not ChangeKind.SKIP_TRANSACTION:
            return ServerDetails()
        failed = self._look(lambda server: server.channel.failed_transaction)
        return ServerDetails(failed_transaction=failed.mysql_gtid if failed else "")

    def refusing_variables(self) -> list[str]:
        variables = self._read(Ahead.REFUSING_VARIABLES)
        values = {
            "read_only": variables.read_only,
            self.dialect.transaction_read_only_variable: variables.tx_read_only,
            "offline_mode": variables.offline_mode,
        }
        return [name for name, is_on in values.items() if is_on]

    def is_known_to_admit(self) -> bool:
        return not self._answers.pop(Ahead.LOCK_OUT, True)

    def wrote_since_start(self) -> bool | None:
        return self._look(lambda server: server.has_written)

    def was_shut_down(self, server: Instance) -> bool | None:
        return self._look(lambda modelled: modelled.data.has_stop_after_own())

    def end_of_log(self) -> BinlogPosition | None:
        end: BinlogPosition = self._read(Ahead.END_OF_LOG)
        return end

    def changes_data(self, since: BinlogPosition, until: BinlogPosition) -> bool:
        raise NotImplementedError("the model has no replication without GTIDs")

    def read_log_settings(self, instance: Instance) -> Instance:
        raise NotImplementedError("the model has no replication without GTIDs")

    def next_gtid(self) -> str | None:
        return self._look(lambda server: f"{server.data.server_uuid}:{server.next_number}")

    def gtid_readiness(self) -> GtidReadiness:
        raise NotImplementedError("the model has no replication without GTIDs")

    def disabled_events(self) -> set[tuple[str, str, str]]:
        return set()

    # Replication.

    def rescue_channel(self) -> ReplicationChannel | None:
        def channel(server: Server) -> ReplicationChannel | None:
            rescue = server.rescue
            if rescue is None:
                return None
            return ReplicationChannel(
                InstanceKey(rescue.host, 1),
                RESCUE_CHANNEL,
                io_state=rescue.io_state,
                sql_state=rescue.sql_state,
                io_errno=rescue.io_errno,
                sql_errno=rescue.sql_errno,
            )

        return self._look(channel)

    def wait_for_gtids(self, gtid_set: str, within: timedelta) -> bool:
        def has_applied(server: Server) -> bool:
            if not server.release.mariadb:
                return _includes(rows.position(server), gtid_set)
            replicated = server.data.replicated
            wanted = numbers_in(gtid_set).items()
            return all((replicated[domain].number if domain in replicated else 0) >= last for domain, last in wanted)

        return self._await(has_applied, within)

    def applier_activity(self) -> str:
        return "altering table" if self._look(lambda server: server.channel.is_executing) else ""

    def uncommitted_applier_rows(self) -> int:
        return self._look(lambda _: 0)  # The model applies a transaction at once.

    def is_applier_idle(self, channel: str) -> bool:
        return self._look(lambda server: server.channel.sql_state is ThreadState.ON and not server.data.relay_log)

    def waiting_appliers(self) -> list[port.Applier]:
        waits = self._read(Ahead.WAITING_APPLIERS)
        return [port.Applier(statements.APPLIER_ID, "")] if waits else []

    def has_threads(self, connection_ids: Collection[int]) -> bool:
        return self._look(lambda server: server.channel.waits_for_rest)

    def has_half_transaction(self) -> bool:
        return bool(self._read(Ahead.HALF_TRANSACTION))

    def has_read_all(self, channel: str) -> bool:
        raise NotImplementedError("the model has no replication without GTIDs")

    # Clients and their locks.

    def clients(self, *, stalled: bool = False) -> list[port.Client]:
        return self._look(lambda server: [_client(other) for other in server.sessions if other is not self._link])

    def application_activity(self) -> list[port.ApplicationSession]:
        def sessions(server: Server) -> list[port.ApplicationSession]:
            applications = (other for other in server.sessions if other.is_application)
            return [
                port.ApplicationSession(
                    other.id,
                    other.activity,
                    other.is_executing,
                    min_lifetime=timedelta(seconds=self._world.now_s - other.connected_s),
                )
                for other in applications
            ]

        return self._look(sessions)

    def count_commit_waits(self) -> port.CommitWaits:
        def totals(server: Server) -> port.CommitWaits:
            count = server.acknowledged_count
            return port.CommitWaits(count, server.unacknowledged_count, count, timedelta(seconds=server.waited_s))

        return self._look(totals)

    def has_waiting_commits(self) -> bool:
        return self._look(lambda server: bool(server.waiting_commits))

    def waiting_statements(self) -> set[int]:
        return set()  # The model logs an event also while commits wait, so `ReleaseCommits` alone releases them.

    def wait_cause(self) -> WaitCause | None:
        return self._look(rows.wait_cause)

    def uncommitted(self) -> set[int]:
        return set()  # Each transaction of the model is one statement.

    def open_transactions(self) -> list[OpenTransaction]:
        return []

    def count_xa_prepares(self) -> int:
        return 0

    def open_writes(self) -> list[port.OpenWrite]:
        return self._look(lambda _: [])

    def row_lockers(self) -> set[int]:
        self._read(Ahead.ROW_LOCKERS)
        return set()

    def lock_holders(self, *, tables: bool = False) -> list[int]:
        holders = self._read(Ahead.TABLE_LOCKS if tables else Ahead.READ_LOCK)
        return [holder.id for holder in holders if holder is not self._link]

    def backup_lock_holders(self) -> set[int]:
        return self._look(lambda _: set())

    def is_locked(self, *, tables: bool = False) -> bool:
        return bool(self.lock_holders(tables=tables))

    def lock_keeper(self) -> int | None:
        return self._look(lambda server: None if server.lock_keeper is None else server.lock_keeper.id)

    def has_refused_writes(self) -> bool:
        since_s = self._world.now_s - REFUSALS_KEPT_S
        return self._look(lambda server: server.lock_keeper is not None and server.refused_s > since_s)

    def waiting_writers(self) -> tuple[str, ...]:
        def writers(server: Server) -> tuple[str, ...]:
            return tuple(_name(other) for other in server.sessions if other.is_open and _client(other).is_queued)

        return self._look(writers)

    # Accounts. Those of primacy have all privileges.

    def missing_privileges(self) -> tuple[str, ...]:
        return ()

    def missing_grants(self, tasks: Sequence[Task]) -> tuple[str, ...]:
        return ()

    def unbound_accounts(self) -> str | None:
        return None if self._look(lambda server: server.variables.tx_read_only) else "root may still write"

    def privileged_clients(self) -> set[str]:
        sessions = self._look(lambda server: list(server.sessions))
        return {_name(session) for session in sessions if _user(session) == Account.PRIVILEGED.name}

    def privileged_accounts(self) -> set[str]:
        return {f"{Account.PRIVILEGED.name}@%"} if self._look(lambda server: server.has_remote_administrator) else set()

    def backup_users(self) -> set[str]:
        return {_ROOT}

    def replication_account(self, channel: str) -> ReplicationAccount | None:
        return ReplicationAccount(rows.REPLICATION_USER, "secret")

    def stored_account(self, channel: str) -> ReplicationAccount | None:
        if not self.dialect.mariadb:
            self._read(Ahead.STORED_ACCOUNT)
        return None

    # Clones.

    def auth_plugins(self) -> tuple[()]:
        return ()

    def read_software(self) -> Software:
        return self._look(lambda _: Software())

    def active_plugins(self) -> set[str]:
        return set(op.PLUGIN_LIBRARIES)

    def why_cannot_receive(self, plugins: Set[str] = port.CLONE_PLUGIN) -> str:
        return ""

    def may_replicate(self, user: str) -> bool:
        return True

    def why_cannot_donate(self) -> str:
        return ""

    def any_table(self, within: timedelta) -> str:
        return "app.writes" if self._look(lambda server: bool(server.data.rows)) else ""

    def referenced_tables(self, table: Table) -> list[Table]:
        return []

    def table_engines(self, *, with_innodb: bool = True) -> dict[Table, str]:
        return self._look(lambda _: {Table("app", "writes"): "InnoDB"} if with_innodb else {})

    def have_rows(self, tables: Sequence[Table]) -> dict[Table, bool]:
        return self._look(lambda server: dict.fromkeys(tables, bool(server.data.rows)))

    def clone_history(self) -> port.CloneHistory:
        copies = self._look(lambda server: list(server.copies))
        completed = {index for index, is_complete in enumerate(copies) if is_complete}
        return port.CloneHistory(completed, set(range(len(copies))))

    def change_count(self) -> int:
        return self._look(lambda server: len(server.data.history))

    def gtid_position_at(self, place: BinlogPosition) -> str | None:
        raise NotImplementedError("simulated agents allow no copies")

    def clone_progress(self) -> tuple[int, int]:
        return self._look(lambda _: (0, 0))


_ROOT: Final = "root"


def _user(session: Session) -> str:
    """Return the name of a session's account; a privileged client on the server's own host is an operator."""
    is_root = session.account is Account.PRIVILEGED and session.client == session.server.host
    return _ROOT if is_root else session.account.name


def _name(session: Session) -> str:
    return f"{_user(session)}@{session.client}"


def _client(session: Session) -> port.Client:
    is_queued = session.waiting is not None and session.waiting[0] is WaitCause.LOCK
    return port.Client(
        session.id,
        _user(session),
        is_application=session.is_application,
        is_own=session.account is Account.PRIMACY,
        is_idle=session.waiting is None and not session.awaits_commits,
        is_queued=is_queued,
        awaits_lock=is_queued or session.awaits_commits,
    )


def _try_lock(session: Session) -> bool:
    session.has_executor_lock |= session.is_open and not any(
        other.has_executor_lock for other in session.server.sessions
    )
    return session.has_executor_lock


@lru_cache(maxsize=64)
def _includes(executed: str, wanted: str) -> bool:
    return not MysqlGtidSet.parse(wanted) - MysqlGtidSet.parse(executed)


def _binary_logs(server: Server, *, with_gtids: bool) -> tuple[LogFile, ...]:
    return tuple(
        LogFile(end.file, end.position, listed_earlier_gtids(rows.log_head(server, end.file)) if with_gtids else None)
        for end in server.data.sizes()
    )
