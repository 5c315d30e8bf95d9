"""The steps of a recovery on one server; run in a thread. Every function checks the server first and does what is left.

The session checks the lease before every changing statement; waiting and reading need no lease, but end if it is lost.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final, Generic, TypeVar

from services.recovery.core import sequences
from services.recovery.core.commands import (
    ApplierCommand,
    ApplierResult,
    Command,
    RescueCommand,
    StepResult,
    VerifyCommand,
)
from services.recovery.core.engine.lease import LeaseGuard
from services.recovery.core.model.errors import HoldOver
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.operations import (
    AdmitWrites,
    ChangeSource,
    ConnectUpstream,
    EndRescue,
    KeepReadLock,
    KillSessions,
    Operation,
    Operations,
    PersistOptions,
    RefuseAllWrites,
    ResetReplica,
    SetReadLock,
    SetSemiSync,
    StartReplica,
    StartRescue,
    StopReplica,
    Threads,
    Wait,
    sql_of,
)
from services.recovery.core.positions import applied_all, channel_from, executed, missing, received, unapplied
from services.recovery.core.replicate_from import UNKNOWN_HOST, endpoint_for
from services.recovery.execute.accounts import Credentials
from services.recovery.execute.adapter import Adapter
from services.recovery.execute.session import Ahead, Client, Session
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.execute.waiting import ProgressDeadline, RetryPolicy, polls
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.gtid import GtidSet, MariadbGtidSet, abbreviated, is_abbreviated, parse_gtid_set
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_WAIT_SLICE: Final = timedelta(milliseconds=500)
_RECENT: Final = timedelta(milliseconds=100)
_SHORT_LOCK_WAIT: Final = timedelta(seconds=1)
_FATAL: Final = 13117
"""The IO thread stops permanently: it has no account, or the GTID modes do not match."""


class StillStopping(StatementFailed):
    """Replication has not stopped in time; the server still completes the statement."""


class StepFailed(Exception):
    """A step cannot be completed, because the server refused a statement or is in another state than expected.

    Attributes:
        remaining: The operations that were not completed, first the refused one.
        refusal: The error of the server, if there was one.
    """

    def __init__(self, error: str, remaining: Iterable[Operation] = (), refusal: MysqlError | None = None) -> None:
        super().__init__(error)
        self.error = error
        self.remaining = tuple(remaining)
        self.refusal = refusal


CommandT_co = TypeVar("CommandT_co", bound=Command, covariant=True)


@dataclass(frozen=True, slots=True)
class Work(Generic[CommandT_co]):
    """One command on one server, with what it needs."""

    command: CommandT_co
    session: Session
    guard: LeaseGuard
    settings: ExecutorSettings
    adapter: Adapter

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

    def companion(self) -> Session:
        """Return a second session, not open, that acts under the lock of the first one while that one waits."""
        return self.adapter.session(self.session.key, self.session.token).act_for(self.session)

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
        """Return the operations of the step for a server as it is now: see `ChangeSource.keeping`."""
        return tuple(
            operation.keeping(state) if isinstance(operation, ChangeSource) else operation
            for operation in self.command.step.operations
        )

    def sql(self, *operations: Operation) -> tuple[str, ...]:
        return sql_of(operations, self.session.dialect)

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
            operation = operation.via(self.endpoint_of(operation.config.source))
            then_read = (*then_read, Ahead.START_ACCOUNT, Ahead.LOCK_OUT)
        if isinstance(operation, SetReadLock):
            self.session.has_state = True
        match operation:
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
                # After a fallback, no commit waits until a replica has caught up, or the source side is enabled anew.
                if self.session.read_semi_sync(self.instance).semi_sync.source_status is False:
                    self.send(SetSemiSync(source=False))
                    self.send(SetSemiSync(source=True))
            case SetSemiSync() | PersistOptions():
                self.session.send(operation, self.guard, bound or self.limits.semi_sync, then_read=then_read)
            case _:
                bound = bound or self.limits.statement
                if operation.enables_writes or isinstance(operation, StartRescue):
                    self.admit(bound)
                self.session.send(operation, self.guard, bound, password=password, then_read=then_read)

    def endpoint_of(self, source: InstanceKey) -> InstanceKey:
        """Return the endpoint at which this server is to connect to another one."""
        return endpoint_for(self.instance, source, self.session.servers())

    def send_or_leave(
        self, operation: Operation, within: timedelta | None = None, then_read: Sequence[Ahead] = ()
    ) -> bool:
        """Send an operation of one statement; return whether it ended in time. If not, the server completes it."""
        starts_applier = isinstance(operation, StartReplica) and Threads.SQL in operation.threads
        within = within or self.limits.stop
        with self._admitting_applier() if starts_applier and self.session.dialect.mariadb else nullcontext():
            return self.session.send_or_leave(operation, self.guard, self.limits.stopping, within, then_read)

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


def keep_read_lock(work: AnyWork) -> bool:
    """Send `KeepReadLock` unless it is in effect; return whether it is.

    Without SUPER or a further connection it is not. A fence is then judged by the position of the server. An applier
    is stopped first, since one that waits for the lock could no longer be stopped.
    """
    bound, state = work.limits.fence_statement, work.read()
    if not state.tx_read_only:
        return False
    if is_applying(state):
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
            if attempt:  # New writes queue behind the request; a commit before it may wait for a replica.
                end_application_sessions(work)
    return False


def is_applying(instance: Instance) -> bool:
    return any(channel.sql_state is ThreadState.ON for channel in (*instance.channels, *instance.upstreams))


def application_sessions(work: AnyWork) -> list[Client]:
    return [client for client in work.clients() if client.is_application]


def when_applied(work: AnyWork, source: InstanceKey) -> Instance:
    """Return a replica that no longer receives, after it has applied everything or its applier has stopped."""
    state = work.instance
    for _ in polls(work.limits.freeze):
        work.guard.wait_on()
        state = work.read()
        channel = channel_from(state, source)
        applies = channel is not None and channel.sql_state is ThreadState.ON
        if applied_all(state, source) or not applies:
            break
    return state


def change_to_address(work: AnyWork, state: Instance, source: InstanceKey) -> StartReplica | None:
    """Give the address of its source to a channel that cannot resolve the name; return the start that must follow.

    Returns:
        None if nothing was changed: the channel has another problem, its relay log is needed, or no address would help.
    """
    channel = channel_from(state, source)
    if channel is None or channel.io_errno != UNKNOWN_HOST or not applied_all(state, source):
        return None
    state = work.session.read_settings(state)
    channel, address = channel_from(state, source), endpoint_for(state, source, work.session.servers())
    if channel is None or address in (source, channel.endpoint):
        return None
    stop, start = sequences.stop_and_start(state, channel)
    position = None if channel.gtid_positioning else channel.executed_position
    work.send_all((stop, ChangeSource.of(channel, address, position)), (start,))
    return start


def drain(work: Work[ApplierCommand]) -> StepResult:
    """Wait until the candidate has applied its relay log, and watch its progress."""
    state = work.instance if _is_drained(work) else work.read()
    source, has, applied = work.command.source, received(state, work.command.source), executed(state)
    if has is None or applied is None:
        return work.failed("its position could not be read")
    # The journal shortens a long set. The replica has received nothing since, so its current set is the target.
    target = has if is_abbreviated(work.command.target) else _target(work, state)
    if target is None:
        return work.failed(f"its target, {work.command.target!r}, is not a GTID set of its flavor")
    if missing(target, has):
        return ApplierWatch(work).failed(f"it no longer has {missing(target, has)}, which it had received")
    if not missing(target, applied) and applied_all(state, source):
        return work.done("its relay log had already been applied")
    channel = channel_from(state, source)
    if work.session.dialect.mariadb and channel and channel.io_state is channel.sql_state is ThreadState.OFF:
        return ApplierWatch(work).failed("both replication threads are stopped, and a start deletes the relay log")
    work.send_all(work.command.step.operations)
    return _await_applied(work, state, target, source)


def _is_drained(work: Work[ApplierCommand]) -> bool:
    """Return whether a reading that was made a moment ago shows a frozen replica without a backlog."""
    replica, source = work.instance, work.command.source
    channel, seen_time = channel_from(replica, source), replica.reading.last_seen_time
    is_recent = seen_time is not None and timedelta() <= utc_now() - seen_time < _RECENT
    is_frozen = channel is not None and channel.io_state is ThreadState.OFF
    return is_recent and is_frozen and bool(applied_all(replica, source)) and not work.session.has_ended


def catch_up(work: Work[ApplierCommand]) -> StepResult:
    """Let the candidate fetch and apply the missing transactions from another replica."""
    interim = work.command.step.source
    assert interim is not None
    work = while_writes_wait(work) if interim == work.command.source and not work.command.keeps_up else work
    state = work.read()
    target, applied = _target(work, state), executed(state)
    if target is None or applied is None:
        return work.failed(f"its target, {work.command.target!r}, or its own position is not known")
    if not missing(target, applied):
        return _applied(work, f"it has all transactions of {interim}", state)
    channel = channel_from(state, interim)
    if channel is None:
        work.send_all(work.planned(work.session.read_settings(state)))
    elif not channel.replicating:
        work.send_all(work.command.step.operations_of(StartReplica))
    return _await_applied(work, work.read(), target, interim)


def retry_policy(command: Command, guard: LeaseGuard, limits: StepLimits) -> RetryPolicy | None:
    """Return how long a step that begins now tries to get an answer; None: it makes one attempt."""
    step, now_s, check_lease = command.step, monotonic_s(), partial(guard.check, 0)
    match command:
        case _ if step.kind is StepKind.FENCE:  # The failure timeout was its wait. It is repeated as a new step.
            return None
        case RescueCommand(timeout=timeout, lasting=True):
            return RetryPolicy(timeout, check=guard.wait_on)
        case RescueCommand(timeout=timeout):
            return RetryPolicy(timeout, now_s + timeout.total_seconds(), guard.wait_on)
        case ApplierCommand(keeps_up=False) if step.kind is StepKind.CATCH_UP and step.source == command.source:
            timeout = min(command.timeout, limits.write_block)
            return RetryPolicy(timeout, now_s + timeout.total_seconds(), guard.wait_on)
        case ApplierCommand(timeout=timeout):
            return RetryPolicy(max(timeout, limits.replica), check=guard.wait_on)
        case _ if step.kind is StepKind.CHANGE:
            timeouts = (operation.timeout for operation in step.operations if isinstance(operation, Wait))
            return RetryPolicy(max((limits.replica, *timeouts)), check=guard.wait_on)
        case _:
            return RetryPolicy(limits.replica, check=check_lease)


def while_writes_wait(work: Work[ApplierCommand]) -> Work[ApplierCommand]:
    """Return the command with the shorter timeout that applies while no server is writable."""
    timeout = min(work.command.timeout, work.limits.write_block)
    return replace(work, command=replace(work.command, timeout=timeout))


def _target(work: Work[ApplierCommand], state: Instance) -> GtidSet | None:
    assert state.flavor is not None
    try:
        return parse_gtid_set(state.flavor, work.command.target)
    except ValueError:
        return None


def _await_applied(work: Work[ApplierCommand], state: Instance, target: GtidSet, source: InstanceKey) -> StepResult:
    """Wait until a set is applied; give up after the timeout or an error of the applier."""
    started, watch, awaited = monotonic_s(), ApplierWatch(work), _awaited(work, state, target)
    while True:
        work.guard.wait_on()
        if work.session.wait_for_gtids(awaited, min(_WAIT_SLICE, watch.left)):
            outcome = f"applied its relay log in {monotonic_s() - started:.3f} s"
            return _applied(work, outcome, work.read())
        state = work.read()
        if work.command.step.kind is StepKind.CATCH_UP and (start := change_to_address(work, state, source)):
            work.send_all((start,))
        problem = watch.why_stop(state, source, state.executed_gtid_set) or _why_not_receiving(work, state)
        if problem:
            applied = executed(state)
            left_over = missing(target, applied) if applied is not None else target
            return watch.failed(f"{problem}; still to apply: {left_over}")


def _applied(work: AnyWork, outcome: str, state: Instance) -> StepResult:
    return ApplierResult(work.number, StepState.DONE, outcome, gtid_set=state.executed_gtid_set)


def unblock_applier(work: AnyWork, replica: Instance) -> None:
    """End what an applier without progress may wait for, while no server is writable.

    A report, a backup or a forgotten transaction may hold a lock for hours. And a replica with the semi-sync settings
    of a primary waits for acknowledgements of what it applies; its promotion enables that wait again.
    """
    with suppress(HoldOver):
        end_application_sessions(work)
        if replica.read_only and work.session.read_semi_sync(replica).semi_sync.lacks_replicas:
            work.send(SetSemiSync(source=False))


class ApplierWatch:
    """Decides how long a step waits for the applier of a replica."""

    def __init__(self, work: Work[ApplierCommand]) -> None:
        self._work = work
        self._began_s = monotonic_s()
        command = work.command
        longest_s = math.inf if command.longest is None else command.longest.total_seconds()
        self._deadline = ProgressDeadline(
            command.timeout.total_seconds(), monotonic_s(), lasting=command.lasting, longest_s=longest_s
        )

    @property
    def left(self) -> timedelta:
        return timedelta(seconds=max(self._deadline.left_s(monotonic_s()), 0.001))

    def failed(self, error: str) -> ApplierResult:
        """Return the result of a wait that has ended early."""
        step = self._work.command.step
        return ApplierResult(step.number, StepState.FAILED, error=error, remaining=step.statements)

    def why_stop(self, state: Instance, source: InstanceKey, position: Hashable) -> str:
        """Return why waiting longer is useless; empty while it is not.

        Args:
            position: Changes with each applied transaction. A large one may take longer than the timeout, so the rows
                that were written count, too, and so does a statement that is being executed, such as `ALTER TABLE`.
        """
        work, step, now_s = self._work, self._work.command.step, monotonic_s()
        if work.command.lasting:
            position = position, work.session.rows_written()
        activity = work.session.applier_activity()
        executes = self._deadline.note(position, now_s, busy=bool(activity)) and not why_not_applying(state, source)
        doing = f"executes ({activity or 'applying changes'})" if executes else "does not execute"
        backlog = abbreviated(str(unapplied(state, source) or "an unknown amount"))
        work.session.progress = f"after {now_s - self._began_s:.0f} s its applier {doing}; still to apply: {backlog}"
        feeds = step.kind is StepKind.CATCH_UP and step.source != work.command.source
        if (feeds or step.kind is StepKind.DRAIN) and self._deadline.stalls(now_s):
            unblock_applier(work, state)
        return why_not_applying(state, source) or ("" if self._deadline.left_s(now_s) else self._deadline.over)


def _awaited(work: Work[ApplierCommand], state: Instance, target: GtidSet) -> str:
    """Return the set to wait for: MariaDB can wait only for replicated transactions, not for those the server wrote."""
    channel = channel_from(state, work.command.source)
    if not isinstance(target, MariadbGtidSet) or channel is None or work.command.step.kind is StepKind.CATCH_UP:
        return str(target)
    return channel.received_gtid_set


def why_not_applying(state: Instance, source: InstanceKey) -> str:
    channel = channel_from(state, source)
    if channel is None:
        return "its channel no longer exists"
    if channel.sql_state is ThreadState.ON:
        return ""
    return f"its applier stopped with error {channel.sql_errno}: {channel.sql_error}" if channel.sql_errno else ""


def _why_not_receiving(work: AnyWork, state: Instance) -> str:
    """Return why a replica does not receive from its catch-up source; other replicas need not receive."""
    source = work.command.step.source
    channel = channel_from(state, source) if source is not None else None
    if channel is None or channel.io_state is not ThreadState.OFF or not channel.io_errno:
        return ""
    return f"its IO thread stopped with error {channel.io_errno}: {channel.io_error}"


def thread_errors(channel: ReplicationChannel | None) -> str:
    """Return why a channel does not replicate, from the state of its threads."""
    if channel is None:
        return "the channel no longer exists"
    errors = [f"{errno} {text}" for errno, text in
              ((channel.io_errno, channel.io_error), (channel.sql_errno, channel.sql_error)) if errno]  # fmt: skip
    if channel.io_errno == _FATAL and "username" in channel.io_error:
        errors.append(
            "the replica has no stored replication account, and recovery has none configured: "
            "set mysql.replication_user"
        )
    return "; ".join(errors) or f"IO thread {channel.io_state.value}, SQL thread {channel.sql_state.value}"


def what_differs(state: Instance, verify: VerifyCommand) -> str:
    """Return how a server differs from the expected state: a writable new primary, and replicas with their sources."""
    source = verify.recovery.source_after(state.key)
    if verify.instance is not None and state.key == verify.instance.key:
        alone = all(channel.source == source for channel in state.channels)  # Only a co-primary has one.
        return (
            ""
            if state.read_only is False and (alone or verify.recovery.kind.attaches)
            else f"{state.key} is not writable as a primary"
        )
    channel = channel_from(state, source) if source is not None else None
    if channel is not None and channel.replicating:
        return ""
    return f"{state.key} does not replicate: {thread_errors(channel)}"


def describe(error: MysqlError) -> str:
    """Return the text of a server's error without the endpoint, which the step already has."""
    return f"{error.problem} ({error.number})" if error.number else error.problem


def has_executed(replica: Instance, position: str) -> bool:
    wanted, applied = executed(replace(replica, executed_gtid_set=position)), executed(replica)
    return wanted is not None and applied is not None and not missing(wanted, applied)
