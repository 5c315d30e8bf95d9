"""Points a replica, or the old primary of a switchover, at its new source. Runs in a thread, under the lease."""

from contextlib import suppress
from copy import replace

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import (
    ChangeSource,
    ChangeSourceByCommitTimes,
    Operations,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    find_started_threads,
    with_running_threads,
)
from services.recovery.core.model.servers.positions import get_received, get_unapplied, has_applied_relay_log
from services.recovery.core.model.servers.replicate_from import describe_changed_settings, may_be_in_lookup
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.repoint import (
    IN_LOOKUP,
    BacklogResult,
    ErrantResult,
    RepointCommand,
    UnfencedResult,
)
from services.recovery.execute.applier import MIN_LONG_BACKLOG, await_position, is_exactly_at
from services.recovery.execute.channels import thread_errors, when_applied
from services.recovery.execute.client_drain import close_sessions
from services.recovery.execute.interpreter import Starter, await_replicating, interpret
from services.recovery.execute.privileged_clients import (
    NotLocked,
    lock_out_on_failure,
    release_as_replica,
    resume_after_foreign_writes,
)
from services.recovery.execute.session import Ahead
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import (
    AnyWork,
    StepFailed,
    StillStopping,
    Work,
    end_application_sessions,
    keep_read_lock,
)
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.extra_transactions import Has, compare
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import SemiSync


def repoint(work: Work[RepointCommand]) -> StepResult:
    """Re-point a replica to the new primary; an old primary uses its configured channel."""
    if work.instance.key != work.command.source:
        return _await_backlog(work, _repoint_replica(work))
    try:
        return _repoint_old_primary(work)
    except NotLocked as unlocked:
        return UnfencedResult(work.number, StepState.FAILED, error=unlocked.error)


def _repoint_old_primary(work: Work[RepointCommand]) -> StepResult:
    start = work.command.step.get_operations(StartReplica)
    extra = _errant_gtids(work)
    if extra:
        end_application_sessions(work)
        problem = f"it has {extra}, which {work.command.successor} lacks: it was not started"
        left = (f"primacy server rejoin {work.instance.key}",)
        return ErrantResult(work.number, StepState.FAILED, error=problem, remaining=left, errant=extra)
    _place(work)
    mariadb = work.session.dialect.mariadb
    if not start:
        outcome = "its channel, if any, starts at the position of the new primary; it is not started"
        return _unblock(work, outcome) if mariadb else work.done(outcome)
    set_replica_side(work)
    if mariadb:
        return _follow_and_unblock(work)
    close_sessions(work)
    return _repoint_replica(work)


def _repoint_replica(work: Work[RepointCommand]) -> StepResult:
    """Re-point a replica to the new primary, or to the step's source, and wait until it connects."""
    switches = (Ahead.SEMI_SYNC,) if work.command.step.get_operations(SetSemiSync) else ()
    halves = (Ahead.HALF_TRANSACTION,) if work.session.dialect.names_transactions else ()
    work.session.read_ahead(Ahead.SERVER, Ahead.SETTINGS, *switches, Ahead.WAITING_APPLIERS, *halves)
    state, step = work.session.read_settings(work.read()), work.command.step
    if (operations := with_running_threads(step.operations, state)) == step.operations:
        return _change_source(work, state)
    command = replace(work.command, step=replace(step, operations=operations))
    result = _change_source(replace(work, command=command), state)
    return replace(result, operations=result.operations or operations) if result.done else result


def _change_source(work: Work[RepointCommand], state: Instance) -> StepResult:
    source, successor = work.command.source, work.command.step.source or work.command.successor
    before, channel = state.channel_from(source), state.channel_from(successor)
    if channel is not None and channel.replicating:
        return work.done(f"it already replicated from {successor}")
    keeps_applier = _can_keep_applier(work, state, source, successor)
    set_replica_side(work, state)
    planned = tuple(
        operation
        for operation in work.command.step.operations
        if isinstance(operation, StopReplica | ChangeSource | StartReplica)
    )
    try:
        match planned:
            case _ if find_started_threads(planned) != Threads.BOTH:
                return _repoint_stopped(work, planned, state, successor)
            case (*_, start) if channel is not None:
                work.send_all((start,))
            case (_, ChangeSource() as change, _) if before is not None and before.name != change.config.name:
                return work.failed(f"its channel from {source} is not the one of the plan", planned)
            case (StopReplica() as stop, ChangeSourceByCommitTimes(), StartReplica()):
                _repoint_by_commit_times(work, planned, state, stop.undo(state))
            case (StopReplica() as stop, ChangeSource(needs_position=True) as change, StartReplica() as start):
                _repoint_from_promotion_position(work, stop, change.with_current_heartbeat(state), start)
            case (StopReplica(), ChangeSource() as change, StartReplica() as start) if keeps_applier:
                freeze = sequences.stop_receiving(state, source) if state.may_receive_from(source) else ()
                sent = *freeze, change.for_io_thread_only(), start
                interpret(work, sent, state)
                settings = (operation for operation in work.command.step.operations if operation not in planned)
                return replace(await_connected(work, successor, before), operations=(*settings, *sent))
            case (StopReplica(), ChangeSource(), StartReplica()):
                _apply_relay_log(work, state, successor)
                interpret(work, planned, state)
            case _:
                return work.failed(f"its channel from {successor} no longer exists", planned)
    except StepFailed as failed:
        if not isinstance(failed.refusal, StillStopping):
            raise
        return _postpone(work, failed)
    return await_connected(work, successor, channel or before)


def _postpone(work: Work[RepointCommand], failed: StepFailed) -> StepResult:
    """Return the result for a replica that has not stopped in time, and kill the sessions that may be the cause."""
    source = work.command.source
    is_in_lookup = may_be_in_lookup(work.read(), source)
    is_dns_outage = is_in_lookup and work.adapter.lookup_hangs(source)
    if not is_dns_outage and (_do_commits_wait(work) or _delays_semi_sync(work)):
        _end_blockers(work)
    return StepResult(work.number, StepState.SKIPPED, IN_LOOKUP) if is_in_lookup else work.later(failed)


def _repoint_stopped(work: AnyWork, planned: Operations, replica: Instance, source: InstanceKey) -> StepResult:
    """Re-point a replica with a thread that stays stopped."""
    interpret(work, planned, replica)
    receives_again = Threads.IO in find_started_threads(planned)

    def is_in_place(channel: ReplicationChannel) -> bool:
        return channel.is_receiving or not receives_again

    def start(work: AnyWork, _: Operations) -> None:
        work.send_all(work.command.step.get_operations(StartReplica))

    channel = await_replicating(work, source, work.limits.connect_wait, start, is_in_place)
    if channel is None or not is_in_place(channel):
        return connection_result(work, source, channel)
    return work.done(f"has the source {source}, and stays stopped as an operator has left it")


def _await_backlog(work: Work[RepointCommand], connected: StepResult) -> StepResult:
    """Return the result of a re-point once the replica can acknowledge commits, which is when the outage ends."""
    if not (backlog := work.command.backlog) or not connected.done:
        return connected
    with suppress(MysqlError):  # It is re-pointed in any case.
        for _ in polls(work.limits.connect_wait):
            if get_received(replica := work.read(), work.command.successor).has_reached(backlog):
                return connected
            if not replica.replicating:
                break
    outcome = f"{connected.outcome}; it may still be receiving {backlog}"
    return BacklogResult(work.number, StepState.DONE, outcome, operations=connected.operations)


def _can_keep_applier(work: AnyWork, replica: Instance, source: InstanceKey, new_source: InstanceKey) -> bool:
    """Return whether a replica is re-pointed while its applier runs: its relay log has nothing that must be deleted.

    A stop waits for the current transaction, and so for any lock that blocks it. And MySQL 8.4 needs about 60 ms to
    start a parallel applier, in which the IO thread does not complete its login. MariaDB changes a source only while
    both threads are stopped.
    """
    channel = replica.channel_from(source)
    if channel is None or not channel.gtid_positioning or not work.session.dialect.names_transactions:
        return False
    backlog = get_unapplied(replica, source)
    if not backlog.is_known or not channel.is_applying or work.session.has_half_transaction():
        return False
    if not backlog:
        return channel.is_receiver_stopped
    if channel.sql_delay:  # A stop interrupts the delay.
        return False
    present = _try_read_other(work, new_source)
    return present is not None and present.executed_gtids.has_reached(backlog)


def _end_blockers(work: AnyWork) -> None:
    """Kill the application sessions of a replica, unless its applier executes.

    An applier that waits for a lock cannot be stopped, and a backup may hold that lock for hours. A kill of the applier
    is no alternative: changes of tables without transactions would be applied twice.
    """
    if not work.session.applier_activity():
        end_application_sessions(work)


def _do_commits_wait(work: Work[RepointCommand]) -> bool:
    """Return whether commits on the new source wait for an acknowledgement that this replica can send."""
    acknowledges = work.session.read_semi_sync(work.instance).semi_sync.replica_enabled
    if not acknowledges and not any(switch.replica for switch in work.command.step.get_operations(SetSemiSync)):
        return False
    semi_sync = _semi_sync_of(work, work.command.step.source or work.command.successor)
    return semi_sync.blocks_commits


def _delays_semi_sync(work: Work[RepointCommand]) -> bool:
    """Return whether an applier that has not stopped keeps semi-sync off: it is enabled after the last re-point.

    An applier without work is not the cause: its stop waits for that of the IO thread.
    """
    if work.command.recovery.semi_sync_source is None:
        return False
    replica, source = work.read(), work.command.source
    has_work = (
        replica.has_running_applier and has_applied_relay_log(replica, source) is False and not replica.configured_delay
    )
    return has_work and _semi_sync_of(work, work.command.successor).source_enabled is False


def _semi_sync_of(work: AnyWork, server: InstanceKey) -> SemiSync:
    """Return the semi-sync state of another server; all of it is unknown if the server cannot be read."""
    try:
        with work.reader(server) as session:
            return session.read_semi_sync(Instance(server)).semi_sync
    except MysqlError:
        return SemiSync()


def _try_read_other(work: AnyWork, server: InstanceKey) -> Instance | None:
    """Return another server as it is now; None if it cannot be read."""
    try:
        return work.read_other(server)
    except MysqlError:
        return None


def set_replica_side(work: AnyWork, replica: Instance | None = None) -> None:
    """Send those semi-synchronous settings of a step that differ. A server that lacks a plugin replicates without it.

    Args:
        replica: The server as it was read just now.
    """
    # While it replicates, a reading shows the setting as on only if the IO thread has adopted it.
    is_exact = replica is not None and not replica.replicating
    step = work.command.step
    for switch in step.get_operations(SetSemiSync):
        state = work.session.read_semi_sync(replica or work.instance).semi_sync
        is_set = state.replica_enabled is None or (is_exact and state.replica_enabled is switch.replica)
        needed = SetSemiSync(switch.source if state.source_enabled else None, None if is_set else switch.replica)
        if needed != SetSemiSync():
            rest = step.operations[step.operations.index(switch) + 1 :]
            work.send_all((needed,), rest, then_read=(Ahead.WAITING_APPLIERS,))


def _apply_relay_log(work: Work[RepointCommand], state: Instance, new_source: InstanceKey) -> None:
    """Give a frozen replica a moment to apply what it has received.

    A re-point deletes the relay log, and a new primary that does not log replicated changes cannot resend them.
    Otherwise a long backlog is received again sooner than it is applied, and commits may be waiting for this replica.
    """
    source, sender = work.command.source, work.session.servers().instances.get(new_source)

    def can_fetch_again(replica: Instance) -> bool:
        backlog, advances = get_unapplied(replica, source), replica.executed_gtid_set != state.executed_gtid_set
        is_long = backlog.or_empty().count() >= MIN_LONG_BACKLOG
        return advances and is_long and sender is not None and sender.logs_what_it_replicates

    if not state.may_receive_from(source) and not has_applied_relay_log(state, source):
        after = when_applied(work, source, can_fetch_again)
        has_stalled = after.executed_gtid_set == state.executed_gtid_set and not has_applied_relay_log(after, source)
        if has_stalled and not state.configured_delay and _do_commits_wait(work):
            _end_blockers(work)


def _repoint_by_commit_times(work: AnyWork, planned: Operations, replica: Instance, restart: Operations) -> None:
    """Re-point a replica without GTID. If no position is found, it continues to apply its relay log."""
    try:
        interpret(work, planned, replica)
    except StepFailed as failed:
        if failed.refusal is None:
            with suppress(StepFailed):
                work.send_all(restart)
        raise


def _repoint_from_promotion_position(
    work: Work[RepointCommand], stop: StopReplica, change: ChangeSource, start: StartReplica
) -> None:
    """Let a replica without GTID continue in the new primary's binary log, if it is at the common position.

    It is stopped when it has reached this position, or will not reach it. The IO thread stops first: events received at
    that moment would stay unapplied.
    """
    position, source = work.command.recovery.promotion_position, work.command.source
    if position is None:
        raise StepFailed(
            "no common position of its binary log and that of the new primary is known", (stop, change, start)
        )
    others = change.at(position.successor), start
    await_position(
        work, lambda replica: not replica.may_receive_from(source) or replica.has_applied(source, position.failed)
    )
    work.send_all(sequences.stop_receiving(work.instance, source), (stop, *others))
    await_position(work, lambda replica: has_applied_relay_log(replica, source) is True)
    work.send_all((stop,), others)
    if not is_exactly_at(work, work.read(), source, position.failed):
        at = f"{position.failed.file}:{position.failed.position}"
        raise StepFailed(
            f"it is not at {at} of {source}, the position of the new primary: it would miss or repeat changes"
        )
    work.send_all(others)


def await_connected(
    work: AnyWork, source: InstanceKey, before: ReplicationChannel | None, start: Starter = Work.send_all
) -> StepResult:
    """Wait until a re-pointed replica replicates; the outcome names settings of its channel that have changed."""
    return connection_result(work, source, await_replicating(work, source, work.limits.connect_wait, start), before)


def connection_result(
    work: AnyWork, source: InstanceKey, channel: ReplicationChannel | None, before: ReplicationChannel | None = None
) -> StepResult:
    """Return the result of a re-point, given the channel at the end of the wait."""
    if channel is None or not channel.replicating:
        return work.failed(f"it was re-pointed to {source} but does not replicate: {thread_errors(channel)}")
    changed = describe_changed_settings(before, channel) if before is not None else ()
    at = "" if channel.endpoint == source else f" at {channel.endpoint}"
    if work.command.step.get_operations(ChangeSourceByCommitTimes):
        at += ", from a position that was found by commit times (experimental)"
    return work.done(
        f"replicates from {source}{at}" + (f"; settings that changed: {', '.join(changed)}" if changed else "")
    )


def _errant_gtids(work: Work[RepointCommand]) -> str:
    """Return the errant transactions of an old primary; empty if there are none, or if they are not known."""
    if work.command.recovery.promotion_position is not None:
        return ""  # Without GTID the end of its binary log shows this: see `_place`.
    state, present = work.read(), _try_read_other(work, work.command.successor)
    if present is None:
        return ""
    extra = compare(state, present)  # Nothing is deleted, and the loss of the recovery covers what is unknown.
    if not isinstance(extra, Has):
        return ""
    # A co-primary has kept receiving, so it may have applied commits that still wait on the new primary.
    is_receiving = state.may_receive_from(present.key)
    return str(extra.transactions.without_writer(present) if is_receiving else extra.transactions)


def _place(work: Work[RepointCommand]) -> None:
    """Set the start position of an old primary without GTID to that of the new primary, unless this was already done.

    This is refused if it has written changes since it became read-only: they could not be detected later.
    """
    position, successor = work.command.recovery.promotion_position, work.command.successor
    state = work.session.read_settings(work.read())
    channel = state.channel_from(successor)
    begins = channel.read_position if channel is not None else None
    if position is None or channel is None or begins is None or begins.file != sequences.NOT_YET_KNOWN.file:
        return
    planned = [
        change.with_current_heartbeat(state).at(position.successor)
        for change in work.command.step.get_operations(ChangeSource)
    ]
    end = work.session.end_of_log()
    if end is None or work.session.changes_data(position.failed, end):
        at = f"{position.failed.file}:{position.failed.position}"
        problem = f"its binary log has grown since it became read-only at {at}: compare its data with {successor}"
        raise StepFailed(problem, planned)
    work.send_all(planned)


def _follow_and_unblock(work: Work[RepointCommand]) -> StepResult:
    """Start replication from the new primary on the old one, with its configured channel."""
    successor, start = work.command.successor, work.command.step.get_operations(StartReplica)
    state = work.read()
    channel = state.channel_from(successor)
    if channel is None:
        keep_read_lock(work)
        return work.failed(f"its channel from {successor} no longer exists", start)
    resume_after_foreign_writes(work, state)
    kept_out = release_as_replica(work, start)
    result = lock_out_on_failure(work, lambda: await_connected(work, successor, channel, release_as_replica))
    return replace(result, outcome=f"{result.outcome}{kept_out}")


def _unblock(work: AnyWork, outcome: str) -> StepResult:
    """Release the lock on an old primary whose replication is started by others; return a successful result."""
    resume_after_foreign_writes(work, work.read())
    return work.done(f"{outcome}{release_as_replica(work)}")
