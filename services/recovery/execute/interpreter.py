"""Sends the planned operations of a step in order, for recoveries and topology changes alike. Runs in a thread.

An operation may need a value that is known only now: a position after replication has stopped, a password, the current
heartbeat period. It is read right before.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Final

from services.recovery.core.model.operations import (
    ChangeSource,
    ChangeSourceByCommitTimes,
    ExpectPassword,
    ExpectSource,
    ObserveWorkload,
    Operation,
    Operations,
    PositionOf,
    RequestPublicKey,
    SetGtidMode,
    SetPassword,
    SetReadOnly,
    StartReplica,
    StartReplicaUntil,
    StopReplica,
    Threads,
    Wait,
    WaitForAnonymous,
    WaitForBatch,
    WaitForLogin,
    WaitForPosition,
    WaitForReplication,
    WaitForSource,
    WaitForTransactions,
)
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.servers.replicate_from import describe_changed_settings
from services.recovery.core.model.step import StepKind
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.channels import (
    change_to_address,
    do_commits_wait_for_login,
    has_reached_gtids,
    temporary_net_timeout,
    thread_errors,
    why_not_applying,
)
from services.recovery.execute.commit_times import matched
from services.recovery.execute.relay_log import is_damaged, renew_relay_log
from services.recovery.execute.upstream import expect_password, upstream_password
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import BACKED_UP, AnyWork, StepFailed, Work, describe
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import (
    NO_PUBLIC_KEY,
    UNKNOWN_HOST_ERROR,
    BinlogPosition,
    ChannelSettings,
    ReplicationChannel,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_LOCK_TIMEOUT: Final = timedelta(seconds=3)
"""Shorter than the client's timeout, so that the server gives up first."""
_MAX_SLOW_LOGIN: Final = timedelta(seconds=35)
"""With its default timeouts, glibc waits 10 s for each of at most three name servers."""


_POSITION_REFUSED: Final = (1236, 13114)
"""The source has accepted the login, but cannot send from the requested position."""

type Starter = Callable[[AnyWork, Operations], object]
"""Sends the start of a channel. A former primary needs more than the statement: see `release_as_replica`."""

_WATCH_S: Final = 0.5
"""A requested start of replication has succeeded if the threads still run after this long."""


def interpret(work: AnyWork, operations: Operations, before: Instance) -> None:
    """Send operations and wait, in order.

    Args:
        before: The server as it was read just now, with the settings of its channels.

    Raises:
        StepFailed: An operation was refused, or a wait failed.
        LeaseLost, MysqlError: See `Session.send`.
    """
    rest = tuple(
        operation.with_current_heartbeat(before) if isinstance(operation, ChangeSource) else operation
        for operation in operations
        if not isinstance(operation, ExpectSource)
    )
    while rest:
        match rest:
            case (Wait() as wait, *_):
                _wait(work, wait, before)
                rest = rest[1:]
            case (StopReplica() as stop, ChangeSource(is_by_gtid=True) as repoint, StartReplica() as start, *_):
                with _followed_by(rest, sent=3):
                    _repoint(work, stop, repoint, start)
                rest = rest[3:]
            case _:
                with _followed_by(rest, sent=1), work.attempt(rest[0]):
                    _send(work, rest[0])
                rest = rest[1:]


@contextmanager
def _followed_by(operations: Operations, sent: int) -> Iterator[None]:
    """Complete the remaining operations of a failure in a block that sends the first ones."""
    try:
        yield
    except StepFailed as failed:
        failed.remaining = (*(failed.remaining or operations[:sent]), *operations[sent:])
        raise


def _repoint(work: AnyWork, stop: StopReplica, repoint: ChangeSource, start: StartReplica) -> None:
    """Re-point a channel by GTID; only its IO thread if a backup prevents a stop of the applier."""
    name = repoint.config.name
    try:
        work.send_all((stop,), (repoint, start))
    except StepFailed as failed:
        if failed.refusal is None or failed.refusal.number != BACKED_UP:
            raise
        channel = work.read().channel_named(name)
        if channel is None or not channel.gtid_positioning:  # The positioning changes only while both are stopped.
            raise
        _change_receiver(work, name, repoint.for_io_thread_only())
        return
    with work.attempt(repoint, start):
        _send(work, repoint)
    _start(work, start)


def _start(work: AnyWork, start: StartReplica) -> None:
    """Start a channel; one that uses GTIDs gets a new relay log if its own is damaged."""
    try:
        work.send_all((start,))
    except StepFailed as failed:
        if not is_damaged(failed):
            raise
        channel = work.session.read_settings(work.read()).channel_named(start.channel)
        if channel is None or not channel.gtid_positioning:
            raise
        renew_relay_log(work, channel)
        work.send_all((start,))


def _send(work: AnyWork, operation: Operation) -> None:
    """Send an operation with the position or the password that it needs."""
    match operation:
        case ChangeSourceByCommitTimes() if not _keeps_source(work, operation):
            work.send(matched(work, operation))
        case ChangeSource(needs_position=True, position_of=None):
            work.send(operation.at(_position(work, PositionOf(work.instance.key), operation.config.name)))
        case ChangeSource() | StartReplicaUntil() if operation.position_of is not None:
            work.send(operation.at(_position(work, operation.position_of)))
        case ChangeSource() if operation.config.password is not None:
            work.send(operation, password=_password(work, operation))
        case ExpectPassword():
            expect_password(work, operation)
        case SetPassword(password_name=""):
            if (account := work.session.replication_account(operation.channel)) is None:
                raise StepFailed("the leader has no replication account; set mysql.replication_user on every node")
            work.send(operation, password=account.password)
        case SetPassword():
            work.send(operation, password=upstream_password(work, operation.password_name))
        case StartReplica():
            _start(work, operation)
        case SetGtidMode() if work.session.dialect.may_refuse_gtid_mode and work.read().super_read_only:
            _send_without_super_read_only(work, operation)
        case SetReadOnly():
            work.limit_lock_waits(_LOCK_TIMEOUT)
            work.send(operation)
        case _:
            work.send(operation)


def _send_without_super_read_only(work: AnyWork, operation: Operation) -> None:
    """Send an operation while only `read_only` is on, and restore `super_read_only` even if it is refused."""
    work.send(SetReadOnly(True, administrators=False))
    try:
        work.send(operation)
    finally:
        if work.session.is_open:
            _send(work, SetReadOnly(True))


def _keeps_source(work: AnyWork, change: ChangeSource) -> bool:
    """Return whether a channel already has the source of a change, as in the undo of a refused one."""
    channel = work.read().channel_named(change.config.name)
    return channel is not None and change.config.source in (channel.source, channel.endpoint)


def _password(work: AnyWork, attach: ChangeSource) -> str:
    """Return the password for a new channel from a server that replicates in the opposite direction."""
    source = attach.config.source
    try:
        _, account = copied_channel(work, source, work.instance.key)
    except MysqlError as error:
        raise StepFailed(f"{source} could not be read: {describe(error)}") from None
    if account is None or account.user != attach.config.user:
        raise StepFailed(f"the channel of {source} has changed since this was planned; plan it again")
    return account.password


def _position(work: AnyWork, of: PositionOf, channel_name: str | None = None) -> BinlogPosition:
    is_here = of.instance == work.instance.key
    with nullcontext(work.session) if is_here else work.reader(of.instance) as session:
        if of.own_log:
            position = session.end_of_log()
        else:
            channel = session.read_server(Instance(of.instance)).channel_named(channel_name)
            position = channel.executed_position if channel is not None else None
    if position is None:
        raise StepFailed(f"{of.instance} reports no position: try again after it has received an event")
    return position


def _wait(work: AnyWork, wait: Wait, before: Instance) -> None:
    """Return when the server has reached the goal of a wait, or raise `StepFailed`."""
    channel = before.channel_named(wait.channel)
    match wait:
        case WaitForReplication():
            _await_replication(work, wait, channel)
        case WaitForLogin():
            _await_login(work, wait, channel)
        case WaitForSource():
            _await_source(work, wait)
        case ObserveWorkload():
            _observe_workload(work, wait)
        case WaitForBatch():
            _await_batch(work, wait)
        case _:
            _await_condition(work, wait, channel)


def _await_condition(work: AnyWork, wait: Wait, channel: ReplicationChannel | None) -> None:
    is_reached = _condition(work, wait, channel)
    for _ in work.polls(wait.timeout):
        state = work.read()
        if is_reached(state):
            return
        channel = state.channel_named(wait.channel)
        if channel is not None and channel.sql_errno:
            break
    cause, late = thread_errors(channel), f"not within {wait.timeout.total_seconds():g} s"
    if isinstance(wait, WaitForAnonymous):
        cause = f"{late}; an applier keeps one open while it has a temporary table"
    elif channel is not None and channel.replicating:
        cause = f"{late}; it lags, or a lock blocks its applier"
    raise StepFailed(f"the wait until it {wait.goal} failed: {cause}")


def _await_batch(work: AnyWork, wait: WaitForBatch) -> None:
    for _ in work.polls(wait.timeout):
        state = work.read()
        channel = state.channel_named(wait.channel)
        is_stopped = channel is None or channel.is_applier_stopped
        # The threads and the GTID set are not read at the same instant.
        if has_reached_gtids(work.read() if is_stopped else state, wait.gtid_set):
            return
        if is_stopped:
            raise StepFailed(f"its applier has stopped before the end of the batch: {thread_errors(channel)}")


def _await_login(work: AnyWork, wait: WaitForLogin, before: ReplicationChannel | None) -> None:
    """Wait for the result of the first attempt that cannot be corrected here; commits may be waiting meanwhile."""

    def has_result(channel: ReplicationChannel) -> bool:
        return _has_logged_in(channel) or channel.io_errno not in (0, NO_PUBLIC_KEY, UNKNOWN_HOST_ERROR)

    def start(work: AnyWork, starts: Operations) -> None:
        """Start a channel that got another address; the applier of the old primary stays off."""
        is_primary = work.instance.key == work.command.source
        work.send_all([StartReplica(Threads.IO, None if before is None else before.name)] if is_primary else starts)

    after = await_replicating(work, wait.source, wait.timeout, start, has_result)
    if after is None or not _has_logged_in(after):
        raise StepFailed(thread_errors(after))


def _has_logged_in(channel: ReplicationChannel) -> bool:
    """Return whether a source has answered the request for its log; the IO thread is shown as running before that."""
    return channel.io_errno in _POSITION_REFUSED or (channel.is_receiving and bool(channel.read_position))


def _await_source(work: AnyWork, wait: WaitForSource) -> None:
    channel = work.read().channel_named(wait.channel)
    if channel is None:
        raise StepFailed(thread_errors(None))
    received = channel.received_gtid_set
    if work.session.dialect.mariadb:  # Its set includes the domains of all other channels.
        received = work.read_other(work.command.source).executed_gtid_set
    with work.reader(wait.source) as source:
        for _ in work.polls(wait.timeout):
            if has_reached_gtids(source.read_server(Instance(wait.source)), received):
                return
    raise StepFailed(
        f"it has transactions that {wait.source} has not applied within {wait.timeout.total_seconds():g} s"
    )


def _observe_workload(work: AnyWork, wait: ObserveWorkload) -> None:
    for _ in work.polls(wait.timeout):
        if problem := work.session.gtid_readiness().why_unsafe:
            raise StepFailed(problem)


def _await_replication(work: AnyWork, wait: WaitForReplication, before: ReplicationChannel | None) -> None:
    """Wait until a channel replicates, and check that a re-point by GTID has changed no other setting."""
    after = await_replicating(work, wait.source, wait.timeout)
    was_stopped = before is not None and before.is_applier_stopped and work.command.step.kind is StepKind.CHANGE
    if was_stopped and before is not None and after is not None and after.replicating:
        after = _watch_applier(work, wait, before) or after
    if after is None or not after.replicating:
        raise StepFailed(f"it does not replicate from {wait.source}: {thread_errors(after)}")
    if before is None or not work.command.step.get_operations(ChangeSource):
        return
    if before.gtid_positioning and after.gtid_positioning and (changed := describe_changed_settings(before, after)):
        raise StepFailed(f"it replicates from {wait.source}, but its settings changed: {', '.join(changed)}")


def _watch_applier(work: AnyWork, wait: WaitForReplication, before: ReplicationChannel) -> ReplicationChannel | None:
    """Return the channel if its applier stops again just after its start, and otherwise None.

    Example: START REPLICA returns, and both threads run. 5 ms later, the applier meets its duplicate key again. A large
    transaction takes longer to fail, so after an error the watch continues until the applier has moved on.
    """
    earliest_end_s = monotonic_s() + _WATCH_S
    for _ in work.polls(wait.timeout):
        if (channel := work.read().channel_from(wait.source)) is None or channel.has_stopped_thread:
            return channel
        is_past_error = not before.has_applier_failed or channel.executed_position != before.executed_position
        if is_past_error and monotonic_s() >= earliest_end_s:
            break
    return None


def _condition(work: AnyWork, wait: Wait, channel: ReplicationChannel | None) -> Callable[[Instance], bool]:
    """Return the test for the goal of a wait; a position of another server is read now."""
    if isinstance(wait, WaitForAnonymous):
        return lambda _: not work.session.gtid_readiness().anonymous_count
    if isinstance(wait, WaitForTransactions):
        gtids = work.read_other(wait.of).executed_gtid_set
        return lambda state: has_reached_gtids(state, gtids)
    if channel is None:
        raise StepFailed(thread_errors(None))
    if not isinstance(wait, WaitForPosition):
        return lambda state: has_applied_relay_log(state, channel.source) is True
    position = _position(work, wait.position_of)
    if wait.exact:
        return lambda state: any(now.executed_position == position and now.is_applier_stopped for now in state.channels)
    return lambda state: state.has_applied(channel.source, position)


def _change_receiver(work: AnyWork, channel: str, change: Operation) -> None:
    work.send_all((StopReplica(Threads.IO, channel), change, StartReplica(Threads.IO, channel)))


def await_replicating(
    work: AnyWork,
    source: InstanceKey,
    timeout: timedelta,
    start: Starter = Work.send_all,
    is_reached: Callable[[ReplicationChannel], bool] = lambda channel: channel.replicating,
) -> ReplicationChannel | None:
    """Return the channel from a source with its settings once it has connected, or as it is when the wait ends.

    The wait lasts longer than `timeout` if commits on the source depend on a slow login.
    """
    poll = partial(_poll_channel, work, source, timeout, start, is_reached)
    channel = poll()
    if channel is None or not do_commits_wait_for_login(work, source, channel):
        return channel
    with _longer_net_timeout(work, channel):
        channel = poll()
    for _ in polls(_MAX_SLOW_LOGIN):
        if channel is None or work.guard.why_lost() or not do_commits_wait_for_login(work, source, channel):
            break
        channel = poll()
    return channel if channel is None or is_reached(channel) else poll()


@contextmanager
def _longer_net_timeout(work: AnyWork, channel: ReplicationChannel) -> Iterator[None]:
    """Restart an IO thread with a net timeout that outlasts a slow login, and restore the variable after the block.

    Without `skip_name_resolve`, a source looks up the address of a new client before it responds. While DNS hangs, that
    takes 10 s or more. A replica under a durability gives up each attempt after 9 s, so it would never connect.
    """
    with temporary_net_timeout(work, lambda usual: max(usual, _MAX_SLOW_LOGIN)) as has_changed:
        if has_changed:
            work.send_all((StopReplica(Threads.IO, channel.name), StartReplica(Threads.IO, channel.name)))
        yield


def _poll_channel(
    work: AnyWork,
    source: InstanceKey,
    timeout: timedelta,
    start: Starter,
    is_reached: Callable[[ReplicationChannel], bool],
) -> ReplicationChannel | None:
    """Wait for a channel as `await_replicating` does, and correct the errors that have a known remedy."""
    channel, may_request_key = None, work.settings.connection.channels_may_request_keys
    for _ in polls(timeout):
        state = work.read()
        is_unchanged = channel is not None and any(other.endpoint == channel.endpoint for other in state.channels)
        if is_unchanged and state.channel_from(source) is None:
            continue  # If the first probe of an address fails, discovery lists it as another server until the next one.
        channel = state.channel_from(source)
        if channel is not None and is_reached(channel):
            return work.session.read_settings(state).channel_from(source)
        if channel is None or why_not_applying(state, source):
            break
        # A cancellation rolls a step back, or ends a change that has sent its statements; any other step is completed.
        if work.command.step.undo or work.command.step.kind is StepKind.CHANGE:
            work.guard.check_wait()
        if channel.io_errno == NO_PUBLIC_KEY and may_request_key:
            _change_receiver(work, channel.name, RequestPublicKey(channel.name))
            may_request_key = False
        if restart := change_to_address(work, state, source):
            start(work, (restart,))
    return channel


def copied_channel(
    work: AnyWork, replica: InstanceKey, source: InstanceKey
) -> tuple[ReplicationChannel | None, ReplicationAccount | None]:
    """Return the channel of a replica from a source, and a replication account."""
    with work.reader(replica) as session:
        state = session.read_settings(session.read_server(Instance(replica)))
        channel = state.channel_from(source)
        if channel is None:
            return None, None
        account = session.replication_account(channel.name)
    settings = channel.settings or ChannelSettings()
    user = settings.user if account is None else account.user
    return replace(channel, settings=replace(settings, user=user)), account
