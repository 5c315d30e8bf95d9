"""What a step works with on one server; runs in a thread. Every step checks the server first, and does what is left.

The session checks the lease before every changing statement; waiting and reading need no lease, but end if it is lost.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final

from services.recovery.core.model.operations import (
    AdmitWrites,
    ChangeSource,
    ConnectUpstream,
    EndRescue,
    InterruptWait,
    KeepReadLock,
    KillSessions,
    Operation,
    Operations,
    PersistOptions,
    RefuseAllWrites,
    ResetReplica,
    RestoreFlushing,
    SetReadLock,
    SetSemiSync,
    StartReplica,
    StartRescue,
    StopReplica,
    Threads,
    render_sql,
)
from services.recovery.core.model.servers.replicate_from import choose_source_endpoint
from services.recovery.core.model.step import STOP_PENDING, StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.repoint import list_replicas_with_hung_lookup
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute.accounts import Credentials
from services.recovery.execute.adapter import Adapter
from services.recovery.execute.session import Ahead, Client, Session
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.execute.waiting import polls
from services.recovery.execute.waiting_commits import awaits_lock, disconnect_clients, interrupt_wait, refuse_all_writes
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

BACKED_UP: Final = 3857
"""An applier cannot be stopped while a session holds `LOCK INSTANCE FOR BACKUP`."""
_SHORT_LOCK_WAIT: Final = timedelta(seconds=1)


class StillStopping(StatementFailed):
    """Replication has not stopped in time; the server still completes the statement."""


class StepFailed(Exception):
    """A step cannot be completed, because the server refused a statement or is in another state than expected.

    Attributes:
        remaining: The operations that were not completed, first the refused one.
        refusal: The error of the server, if there was one.
        outcome: A constant by which later decisions recognize this failure.
    """

    def __init__(
        self, error: str, remaining: Iterable[Operation] = (), refusal: MysqlError | None = None, *, outcome: str = ""
    ) -> None:
        super().__init__(error)
        self.error = error
        self.remaining = tuple(remaining)
        self.refusal = refusal
        self.outcome = outcome


@dataclass(frozen=True, slots=True)
class Work[CommandT_co: Command]:
    """One command on one server, with what it needs.

    Attributes:
        before_release: Called before a statement that ends the commits which wait for a replica.
    """

    command: CommandT_co
    session: Session
    guard: LeaseGuard
    settings: ExecutorSettings
    adapter: Adapter
    before_release: Callable[[], object] = lambda: None

    @property
    def limits(self) -> StepLimits:
        return self.settings.limits

    @property
    def credentials(self) -> Credentials:
        return self.settings.credentials

    @property
    def instance(self) -> Instance:
        """The server as last seen, with the version from the session's handshake: it may have been upgraded since."""
        assert self.command.instance is not None
        dialect = self.session.dialect
        return replace(self.command.instance, flavor=dialect.flavor, version=dialect.version_text)

    def read(self) -> Instance:
        state = self.session.read_server(self.instance)
        self.session.keeps_clients_out = bool(state.read_only and state.tx_read_only and state.sources)
        return state

    def reader(self, key: InstanceKey) -> Session:
        """Return a session, not open, that reads another server and waits for it as long as for this one."""
        return self.adapter.session(key, retry=self.session.retry)

    def read_other(self, key: InstanceKey) -> Instance:
        """Return the current state of another server."""
        with self.reader(key) as session:
            return session.read_server(Instance(key))

    def companion(self) -> Session:
        """Return a second session, not open, that acts under the lock of the first one while that one waits."""
        return self.adapter.session(self.session.key, self.session.token).act_for(self.session)

    def polls(self, within: timedelta) -> Iterator[None]:
        """Yield for each poll of a wait that ends early if the guard says so; see `LeaseGuard.check_wait`."""
        for _ in polls(within):
            self.guard.check_wait()
            yield

    def clients(self) -> list[Client]:
        return self.session.clients(stalled=self.instance.stalled)

    @contextmanager
    def pending(
        self, operation: Operation, bound: timedelta, within: timedelta, password: str | None = None, grace_s: float = 0
    ) -> Iterator[Future[None]]:
        """Send an operation from another thread; abort its session if it outlasts the block by more than a grace."""
        thread = self.adapter.threads("pending", 1)
        pending = thread.submit(self.session.send, operation, self.guard, bound, within, password)
        try:
            yield pending
        finally:
            if not self.adapter.wait(pending, grace_s):
                self.session.abort()
                self.adapter.wait(pending, None)
            thread.shutdown(wait=False)

    def remember_account(self, channel: str) -> None:
        """Keep the stored account of a channel that is about to be deleted, if primacy's account can read it."""
        if (account := self.session.stored_account(channel)) is not None:
            self.credentials.promoted[self.command.recovery.cluster_id] = account

    def planned(self, state: Instance) -> Operations:
        """Return the step's operations for the server's current state; see `ChangeSource.with_current_heartbeat`."""
        return tuple(
            operation.with_current_heartbeat(state) if isinstance(operation, ChangeSource) else operation
            for operation in self.command.step.operations
        )

    def sql(self, *operations: Operation) -> tuple[str, ...]:
        return render_sql(operations, self.session.dialect)

    def send(
        self,
        operation: Operation,
        bound: timedelta | None = None,
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        """Send one operation under the lease.

        Args:
            bound: Longest time for each of its statements.
            password: Replaces the mask in its statements.
            then_read: Readings that the caller needs next.

        Raises:
            LeaseLost, MysqlError: See `Session.send`.
        """
        if isinstance(operation, ChangeSource) and not isinstance(operation, ConnectUpstream):
            operation = operation.with_endpoint(self.endpoint_of(operation.config.source))
            then_read = (*then_read, Ahead.START_ACCOUNT, Ahead.LOCK_OUT)
        if isinstance(operation, SetReadLock):
            self.session.has_state = True
        if isinstance(operation, InterruptWait) or operation == SetSemiSync(source=False):
            self.before_release()
        match operation:
            case RefuseAllWrites():
                refuse_all_writes(self, operation, bound or self.limits.statement)
            case KillSessions():
                end_application_sessions(self)
            case KeepReadLock():
                keep_read_lock(self)
            case EndRescue():
                if self.session.rescue_channel() is not None:
                    self.send(StopReplica(channel=RESCUE_CHANNEL))
                    self.send(ResetReplica(RESCUE_CHANNEL))
            case StopReplica() | StartReplica():
                if not self.send_or_leave(operation, self.limits.stopping, then_read):
                    raise StillStopping(str(self.instance.key), 0, "its replication has not stopped yet")
            case SetSemiSync(source=True, waits_without_replicas=True):
                self.session.send(operation, self.guard, self.limits.semi_sync, then_read=(Ahead.SEMI_SYNC, *then_read))
                # After a fallback, no commit waits until a replica has caught up, or the source side is enabled again.
                if self.session.read_semi_sync(self.instance).semi_sync.source_status is False:
                    self.send(SetSemiSync(source=False))
                    self.send(SetSemiSync(source=True))
            case RestoreFlushing():
                self.session.send(operation, self.guard, self.limits.flush)
            case SetSemiSync() | PersistOptions():
                self.session.send(operation, self.guard, bound or self.limits.semi_sync, then_read=then_read)
            case StartRescue():
                with self._admitting_applier():
                    self.session.send(operation, self.guard, bound or self.limits.statement, password=password)
            case _:
                bound = bound or self.limits.statement
                if operation.enables_writes:
                    self.admit(bound)
                self.session.send(operation, self.guard, bound, password=password, then_read=then_read)

    @property
    def members(self) -> Sequence[Instance]:
        """The servers of the recovery's cluster, as discovery has last read them."""
        return self.session.servers().members(self.command.recovery.cluster_id)

    def endpoint_of(self, source: InstanceKey) -> InstanceKey:
        """Return the endpoint at which this server is to connect to another one."""
        # This node may have another name server than the replica, or list the servers in its /etc/hosts.
        has_hung = self.instance.key in list_replicas_with_hung_lookup(self.command.recovery)
        servers = self.session.servers()
        return choose_source_endpoint(
            self.instance, source, servers, lambda key: has_hung or self.adapter.lookup_hangs(key)
        )

    def send_or_leave(
        self, operation: Operation, within: timedelta | None = None, then_read: Sequence[Ahead] = ()
    ) -> bool:
        """Send an operation of one statement; return whether it ended in time. If not, the server completes it."""
        starts_applier = isinstance(operation, StartReplica) and Threads.SQL in operation.threads
        within = within or self.limits.stop
        if isinstance(operation, StopReplica) and Threads.SQL in operation.threads and not self.session.dialect.mariadb:
            return self._stop_applier(operation, within, then_read)
        with self._admitting_applier() if starts_applier and self.session.dialect.mariadb else nullcontext():
            return self.session.send_or_leave(operation, self.guard, self.limits.stopping, within, then_read)

    def _stop_applier(self, stop: StopReplica, within: timedelta, then_read: Sequence[Ahead]) -> bool:
        """Stop a MySQL applier, for any step or undo; return whether the statement ended in time.

        An applier that waits for the rest of a transaction is killed first. A backup lock that refuses the stop is
        ended only while a failover has no writable server, or to remove the channel of a new primary: its next restart
        would start that channel, and so make it a replica of the former primary.
        """
        # MySQL 5.7 does not show what an applier waits for, and a needless kill would make its file position inexact.
        if self.session.dialect.names_transactions or all(
            channel.gtid_positioning for channel in self.instance.channels
        ):
            end_waiting_appliers(self, stop.channel)
        send = partial(self.session.send_or_leave, stop, self.guard, self.limits.stopping, within, then_read)
        try:
            return send()
        except StatementFailed as error:
            recovery, step = self.command.recovery, self.command.step
            is_outage = recovery.kind.begins_with_freeze and not recovery.is_done(StepKind.PROMOTE)
            ends_promotion = step.kind is StepKind.DETACH and recovery.is_done(StepKind.PROMOTE, step.instance)
            if error.number != BACKED_UP or not (is_outage or ends_promotion) or step.kind is StepKind.PROMOTE:
                raise
        session_ids, holders = [client.id for client in application_sessions(self)], self.session.backup_lock_holders()
        if holders or not is_outage:  # Without the Performance Schema, any session may be the backup.
            session_ids = [session_id for session_id in session_ids if session_id in holders]
        kill_and_wait(self, session_ids)
        return send()

    @contextmanager
    def _admitting_applier(self) -> Iterator[None]:
        """Lift `tx_read_only` for an applier that starts in a block; a replica that had it gets it again afterwards.

        The global read lock keeps privileged clients from writing meanwhile, unless a long query delays it.
        """
        bound = self.limits.stopping
        if not self.session.keeps_clients_out:
            self.admit(bound)
            yield
            return
        self.limit_lock_waits(_SHORT_LOCK_WAIT)
        with suppress(StatementFailed, PrivilegeMissing):
            self.send(SetReadLock(True), bound)
        self.admit(bound)
        try:
            yield
        finally:
            if self.session.is_open:
                self.send(RefuseAllWrites(administrators=self.instance.super_read_only, replicates=True), bound)
                self.send(SetReadLock(False), bound)
                self.session.keeps_clients_out = True

    def admit(self, bound: timedelta) -> None:
        """Send `AdmitWrites` to a MariaDB server, unless it is known to be needless."""
        if self.session.dialect.mariadb:
            if not self.session.is_known_to_admit():
                self.session.send(AdmitWrites(), self.guard, bound)
            self.session.keeps_clients_out = False

    def limit_lock_waits(self, timeout: timedelta) -> None:
        """Set how long statements wait for a lock, in whole seconds: a waiting one may block every commit."""
        self.session.limit_lock_waits(timeout)
        self.session.has_state = True

    @property
    def number(self) -> int:
        return self.command.step.number

    def done(self, outcome: str, reading: Instance | None = None, remaining: Sequence[str] = ()) -> StepResult:
        """Return a successful result; steps with more data have their own result type."""
        return StepResult(self.number, StepState.DONE, outcome, reading=reading, remaining=tuple(remaining))

    def failed(self, error: str, remaining: Sequence[Operation] = (), reading: Instance | None = None) -> StepResult:
        return StepResult(self.number, StepState.FAILED, error=error, remaining=self.sql(*remaining), reading=reading)

    def result_of(self, failed: StepFailed) -> StepResult:
        """Return the result of a failure, which says if the server still completes a stop."""
        is_pending = isinstance(failed.refusal, StillStopping) and isinstance(failed.remaining[0], StopReplica)
        outcome = STOP_PENDING if is_pending else failed.outcome
        return replace(self.failed(failed.error, failed.remaining), outcome=outcome)

    def later(self, failed: StepFailed) -> StepResult:
        """Return the result that postpones the step if replication has not stopped yet; otherwise raise the error."""
        if not isinstance(failed.refusal, StillStopping):
            raise failed
        return StepResult(self.number, StepState.SKIPPED, failed.refusal.problem)

    def send_all(
        self,
        operations: Sequence[Operation],
        then: Iterable[Operation] = (),
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        """Send operations in order.

        Args:
            then: Those that the caller sends afterwards.
            then_read: Readings that the caller needs after the last one.

        Raises:
            StepFailed: One was refused.
            LeaseLost, MysqlError: See `Session.send`.
        """
        for index, operation in enumerate(operations):
            with self.attempt(*operations[index:], *then):
                self.send(operation, password=password, then_read=then_read if index == len(operations) - 1 else ())

    @contextmanager
    def attempt(self, operation: Operation, *then: Operation) -> Iterator[None]:
        """Turn a refusal by the server into `StepFailed`, with this operation and the following ones as remaining."""
        try:
            yield
        except (StatementFailed, PrivilegeMissing) as error:
            raise StepFailed(
                f"{'; '.join(self.sql(operation))}: {describe(error)}", (operation, *then), error
            ) from None


AnyWork = Work[Command]


def end_application_sessions(work: AnyWork) -> int:
    return sum(work.session.kill(client.id, work.guard) for client in application_sessions(work))


def end_waiting_appliers(work: AnyWork, channel: str | None = None) -> None:
    """Kill the appliers of a MySQL replica that wait for the rest of a transaction, which rolls that transaction back.

    This must precede `STOP REPLICA`: an applier checks for a stop before it checks for a kill, and then waits a minute.

    Args:
        channel: The only channel that is stopped, and so the only one that is started again; None: all are stopped.
    """
    appliers = work.session.waiting_appliers()
    kill_and_wait(work, [applier.id for applier in appliers if channel in (None, applier.channel)])


def kill_and_wait(work: AnyWork, connection_ids: Sequence[int]) -> bool:
    """Kill threads of a MySQL server; return whether all have ended soon. A kill may require `SYSTEM_USER`."""
    killed = [connection_id for connection_id in connection_ids if work.session.kill(connection_id, work.guard)]
    have_ended = not killed or any(not work.session.has_threads(killed) for _ in polls(work.limits.freeze))
    return have_ended and len(killed) == len(connection_ids)


def keep_read_lock(work: AnyWork) -> bool:
    """Send `KeepReadLock` unless it is in effect; return whether it is.

    Without SUPER or a further connection it is not. A fence is then judged by the position of the server. An applier
    is stopped first, since one that waits for the lock could no longer be stopped.
    """
    bound, state = work.limits.fence_statement, work.read()
    if not state.tx_read_only:
        return False
    if state.has_running_applier:
        work.session.send_or_leave(StopReplica(Threads.SQL), work.guard, bound, work.limits.stop)
    if work.session.lock_keeper() is not None:
        end_application_sessions(work)  # Any client may take the name of the keeper's lock.
        if work.session.lock_keeper() is not None:
            return True
    work.session.take(work.guard)
    with suppress(MysqlError), work.companion() as keeper:
        keeper.leave(KeepReadLock(), work.guard, bound)
        for attempt, _ in enumerate(polls(bound)):
            if work.session.lock_keeper() == keeper.connection_id:
                return True
            # New writes queue behind the request; a commit before it may wait for a replica.
            if attempt:
                are_queued = awaits_lock(work, keeper.connection_id)
                _, survivors = disconnect_clients(work)
                if are_queued and not survivors:
                    interrupt_wait(work)
    return False


def application_sessions(work: AnyWork) -> list[Client]:
    return [client for client in work.clients() if client.is_application]


def describe(error: MysqlError) -> str:
    """Return the text of a server's error without the endpoint, which the step already has."""
    return f"{error.problem} ({error.number})" if error.number else error.problem
