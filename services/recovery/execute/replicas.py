"""Stops replicas from receiving, restarts their IO threads, and re-points them. Runs in a thread, under the lease.

If the source has vanished, the IO thread is connecting. It then stops after 2 s (MySQL 9.7, MariaDB 10.11) or 5 s
(MariaDB 11.8 with semi-synchronous replication). It receives nothing after the stop request, so a freeze does not wait
for its end. A replica that already has another source than the failed primary needs no freeze.
"""

from __future__ import annotations

from typing import Final

from services.recovery.core import sequences
from services.recovery.core.commands import ApplierCommand, FreezeCommand, StepResult
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import (
    ChangeSource,
    SetSemiSync,
    StartReplica,
    StopReplica,
)
from services.recovery.core.positions import applied_all, by_position, channel_from, received, received_position
from services.recovery.core.replicate_from import changed_settings, configured_delay
from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.execute.applier import (
    await_position,
    has_reached,
    is_exactly_at,
    may_have_partial_transaction,
    trim_relay_log,
)
from services.recovery.execute.interpreter import Starter, await_replicating, interpret
from services.recovery.execute.session import Ahead
from services.recovery.execute.steps import (
    AnyWork,
    StepFailed,
    StillStopping,
    Work,
    end_application_sessions,
    thread_errors,
    when_applied,
    why_not_applying,
)
from services.recovery.execute.waiting import polls
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.gtid import GtidSet, abbreviated
from services.shared.runtime.clock import monotonic_s, sleep
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def repoint(work: Work[ApplierCommand]) -> StepResult:
    """Re-point a replica to the new primary, or to the step's source, and wait until it connects."""
    source, successor = work.command.source, work.command.step.source or work.command.successor
    switches = (Ahead.SEMI_SYNC,) if work.command.step.operations_of(SetSemiSync) else ()
    obstacles = (Ahead.HALF_TRANSACTION, Ahead.READ_LOCK) if work.session.dialect.names_transactions else ()
    work.session.read_ahead(Ahead.SERVER, Ahead.SETTINGS, *switches, Ahead.WAITING_APPLIERS, *obstacles)
    state = work.session.read_settings(work.read())
    before, channel = channel_from(state, source), channel_from(state, successor)
    if channel is not None and channel.replicating:
        return work.done(f"it already replicated from {successor}")
    keeps_applier = _can_keep_applier(work, state, source)
    set_replica_side(work, state)
    planned = tuple(
        operation
        for operation in work.command.step.operations
        if isinstance(operation, StopReplica | ChangeSource | StartReplica)
    )
    try:
        match planned:
            case (*_, start) if channel is not None:
                work.send_all((start,))
            case (_, ChangeSource() as change, _) if before is not None and before.name != change.config.name:
                return work.failed(f"its channel from {source} is not the one of the plan", planned)
            case (StopReplica() as stop, ChangeSource(needs_position=True) as change, StartReplica() as start):
                _repoint_from_promotion_position(work, stop, change.keeping(state), start)
            case (StopReplica(), ChangeSource() as change, StartReplica() as start) if keeps_applier:
                interpret(work, (change.of_receiver(), start), state)
            case (StopReplica(), ChangeSource(), StartReplica()):
                _apply_relay_log(work, state)
                interpret(work, planned, state)
            case _:
                return work.failed(f"its channel from {successor} no longer exists", planned)
    except StepFailed as failed:
        if isinstance(failed.refusal, StillStopping):
            _end_blockers(work)
        return work.later(failed)
    return await_connected(work, successor, channel or before)


def _can_keep_applier(work: AnyWork, replica: Instance, source: InstanceKey) -> bool:
    """Return whether a frozen replica needs no stop of its applier: its relay log has nothing that must be deleted.

    MySQL 8.4 needs about 60 ms to start a parallel applier, and the IO thread does not complete its login meanwhile.
    MariaDB changes a source only while both threads are stopped.
    """
    channel = channel_from(replica, source)
    if channel is None or not channel.gtid_positioning or not work.session.dialect.names_transactions:
        return False
    is_frozen = channel.io_state is ThreadState.OFF and channel.sql_state is ThreadState.ON
    if not is_frozen or not applied_all(replica, source):
        return False
    return not work.session.has_half_transaction() and not work.session.is_locked()


def _end_blockers(work: Work[ApplierCommand]) -> None:
    """Kill the application sessions of a replica whose applier is stuck, if commits wait for this replica.

    An applier that waits for a lock cannot be stopped, and a backup may hold that lock for hours.
    """
    successor = work.command.step.source or work.command.successor
    acknowledges = work.session.read_semi_sync(work.instance).semi_sync.replica_enabled
    acknowledges = acknowledges or any(switch.replica for switch in work.command.step.operations_of(SetSemiSync))
    if not acknowledges or work.session.applier_activity():
        return
    try:
        with work.reader(successor) as session:
            semi_sync = session.read_semi_sync(Instance(successor)).semi_sync
    except MysqlError:
        return
    if semi_sync.lacks_replicas and semi_sync.source_status:
        end_application_sessions(work)


def set_replica_side(work: AnyWork, replica: Instance | None = None) -> None:
    """Send those semi-synchronous settings of a step that differ. A server that lacks a plugin replicates without it.

    Args:
        replica: The server as it was read just now.
    """
    # While it replicates, a reading shows the setting as on only if the IO thread has adopted it.
    is_exact = replica is not None and not replica.replicating
    step = work.command.step
    for switch in step.operations_of(SetSemiSync):
        state = work.session.read_semi_sync(replica or work.instance).semi_sync
        is_set = state.replica_enabled is None or (is_exact and state.replica_enabled is switch.replica)
        needed = SetSemiSync(switch.source if state.source_enabled else None, None if is_set else switch.replica)
        if needed != SetSemiSync():
            rest = step.operations[step.operations.index(switch) + 1 :]
            work.send_all((needed,), rest, then_read=(Ahead.WAITING_APPLIERS,))


def _apply_relay_log(work: Work[ApplierCommand], state: Instance) -> None:
    """Give a frozen replica a moment to apply what it has received.

    A re-point deletes the relay log, and a new primary that does not log replicated changes cannot resend them.
    """
    source = work.command.source
    if not _receives(state, source) and not applied_all(state, source):
        drained = when_applied(work, source)
        has_stalled = drained.executed_gtid_set == state.executed_gtid_set and not applied_all(drained, source)
        if has_stalled and not configured_delay(state):
            _end_blockers(work)


def _repoint_from_promotion_position(
    work: Work[ApplierCommand], stop: StopReplica, change: ChangeSource, start: StartReplica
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
        work, lambda replica: not _receives(replica, source) or has_reached(replica, source, position.failed)
    )
    work.send_all(sequences.stop_receiving(work.instance, source), (stop, *others))
    await_position(work, lambda replica: applied_all(replica, source) is True)
    work.send_all((stop,), others)
    if not is_exactly_at(work, work.read(), source, position.failed):
        at = f"{position.failed.file}:{position.failed.position}"
        raise StepFailed(
            f"it is not at {at} of {source}, the position of the new primary: it would miss or repeat changes"
        )
    work.send_all(others)


def _receives(replica: Instance, source: InstanceKey) -> bool:
    channel = channel_from(replica, source)
    return channel is not None and channel.io_state is not ThreadState.OFF


def await_connected(
    work: AnyWork, source: InstanceKey, before: ReplicationChannel | None, start: Starter = Work.send_all
) -> StepResult:
    """Wait until a re-pointed replica replicates; the outcome names settings of its channel that have changed."""
    channel = await_replicating(work, source, work.limits.connect_wait, start)
    if channel is None or not channel.replicating:
        return work.failed(f"it was re-pointed to {source} but does not replicate: {thread_errors(channel)}")
    changed = changed_settings(before, channel) if before is not None else ()
    at = "" if channel.endpoint == source else f" at {channel.endpoint}"
    return work.done(
        f"replicates from {source}{at}" + (f"; settings that changed: {', '.join(changed)}" if changed else "")
    )


_STOPS: Final = 2
"""Attempts to stop an IO thread: an operator or a script may start it at the same moment."""
_QUIET_S: Final = 0.1
"""A stopping IO thread that has received nothing for this long will receive nothing more: it checks for the stop
request after each event.
"""


def freeze(work: Work[FreezeCommand]) -> StepResult:
    """Stop a replica from receiving, and read its GTID set or position."""
    source, before = work.command.source, None if work.command.current else work.read()
    if before is not None and channel_from(before, source) is None:
        # It was re-pointed since discovery read it. Frozen, it would stay behind, because no later step includes it.
        outcome = f"left unchanged: it now replicates from {', '.join(map(str, before.sources)) or 'no server'}"
        return StepResult(work.number, StepState.SKIPPED, outcome, reading=before)
    if by_position(work.instance, source):
        return _freeze_by_position(work, source)
    # MariaDB keeps its relay log only while a thread runs, and an applier with a backlog may still fail. So the IO
    # thread of a replica that does not replicate is stopped only when the promotion is next.
    if work.session.dialect.mariadb and work.command.recovery.successor is None:
        state = before or work.read()
        channel = channel_from(state, source)
        if channel and _receives(state, source) and not channel.replicating and not applied_all(state, source):
            return work.done("still applying: its IO thread is stopped later", state, work.command.step.statements)
    state = _stopped(work)
    return work.done(f"received {_shown(received(state, source))}{_still(state, source)}", reading=state)


def _freeze_by_position(work: Work[FreezeCommand], source: InstanceKey) -> StepResult:
    state = _without_partial_transaction(work, _stopped(work), source)
    place = received_position(state, source)
    shown = "an unknown position" if place is None else f"{place.file}:{place.position}"
    return work.done(f"received up to {shown}{_still(state, source)}", reading=state)


def _stopped(work: Work[FreezeCommand]) -> Instance:
    """Stop the IO thread of a replica; return the replica at rest.

    A server that completes the statement and still reports a running thread is no working replica: its position means
    nothing, and it would not obey a promotion either.
    """
    source = work.command.source
    (stop,) = work.command.step.operations
    for _ in range(_STOPS):
        sender = work.session.connection_id
        with work.attempt(stop):
            ended = work.send_or_leave(stop, then_read=(Ahead.SERVER,))
        state = _at_rest(work, source)
        # A statement without an answer may never have reached the server.
        if not _receives(state, source) or (not ended and any(client.id == sender for client in work.clients())):
            return state
    raise StepFailed(f"it completed {work.sql(stop)[0]}, and reports that it still receives", (stop,))


def _at_rest(work: AnyWork, source: InstanceKey) -> Instance:
    """Return a stopping replica once its received position no longer changes."""
    state = work.read()
    deadline = monotonic_s() + work.limits.freeze.total_seconds()
    while _receives(state, source) and monotonic_s() < deadline:
        sleep(_QUIET_S)
        before, state = state, work.read()
        if _place(before, source) == _place(state, source):
            break
    return state


def _place(state: Instance, source: InstanceKey) -> tuple[object, ...]:
    channel = channel_from(state, source)
    return () if channel is None else (channel.received_gtid_set, channel.read_position)


def _still(state: Instance, source: InstanceKey) -> str:
    return "; its IO thread is stopping" if _receives(state, source) else ""


def _shown(gtids: GtidSet | None) -> str:
    if gtids is None:
        return "an unknown set"
    return abbreviated(str(gtids)) or "nothing"


def _without_partial_transaction(work: AnyWork, state: Instance, source: InstanceKey) -> Instance:
    """Return a replica without its half-received transaction, if this can be determined soon.

    Other replicas received another part of it; compared by position, they would seem to be ahead or behind. It can be
    determined only after the IO thread has stopped.
    """
    within = work.limits.stopping if _receives(state, source) else work.limits.freeze
    for _ in polls(within):
        state = trim_relay_log(work, state, source)
        if not may_have_partial_transaction(work, state, source) or why_not_applying(state, source):
            break
        state = work.read()
    return state


def reconnect(work: AnyWork) -> StepResult:
    """Restart the IO thread of a replica, unless that would delete its relay log."""
    for operation in work.command.step.operations:
        if risk := why_not_reconnect(work.read(), work.command.source):
            return work.failed(risk)
        work.send_all((operation,))
    return work.done("its IO thread was restarted")
