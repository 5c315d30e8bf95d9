"""Makes a server the primary. Runs in a thread, under the lease."""

from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    ChangeSource,
    EnableEvent,
    Operations,
    ResetReplica,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StopReplica,
    apply_all,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.promote import PromoteCommand, PromoteResult
from services.recovery.execute.commits import admit_writes, release_locks
from services.recovery.execute.session import Ahead
from services.recovery.execute.work import AnyWork, StepFailed, Work, describe, end_waiting_appliers
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.process import has_restarted

_EVENTS_S: Final = 0.1
"""Time for scheduled events before applications learn of the new primary; an application can have thousands."""
_BEFORE_WRITES: Final = (Ahead.WAITING_APPLIERS, Ahead.ROW_LOCKERS, Ahead.TABLE_LOCKS, Ahead.LOCK_OUT)
_AFTER_WRITES: Final = (Ahead.REFUSING_VARIABLES, Ahead.READ_LOCK, Ahead.STORED_ACCOUNT, Ahead.WAITING_APPLIERS)


def promote(work: Work[PromoteCommand]) -> StepResult:
    """Remove replication from a server, or keep only that of its co-primary; open it unless writes are closed."""
    step, opens = work.command.step, not work.command.writes_closed
    switches, writable = step.get_operations(SetSemiSync), step.get_operations(SetReadOnly)
    work.session.read_ahead(Ahead.SERVER, *(() if switches else _BEFORE_WRITES))
    state, in_pair = work.read(), step.source is not None
    settled = all(channel.source == step.source and not channel.is_receiver_stopped for channel in state.channels)
    if opens and settled and state.read_only is False and not state.super_read_only:
        work.send_all(switches)
        admit_writes(work)
        result = PromoteResult(work.number, StepState.DONE, "it was already writable", is_start_left=in_pair)
        return _with_events(work, result)
    # The guards have judged its former process. Without a channel, an earlier attempt has already promoted it.
    if state.channels and has_restarted(work.instance, state) and not work.instance.flushes_each_commit:
        return work.failed("it has just restarted, and may have lost transactions: it does not flush each commit")
    rest = _channel_operations(work, state)
    work.session.unpromoted = state.read_only is True
    work.send_all(switches, (*writable, *rest), then_read=_BEFORE_WRITES)
    if not in_pair and not work.session.dialect.mariadb:
        end_waiting_appliers(work)  # Everything that was completely received is applied by now.
    if opens and (locked := release_locks(work)):
        raise StepFailed(f"it is still read-only: {locked}", (*writable, *rest))
    work.session.unpromoted = False
    work.send_all(writable, rest, then_read=_AFTER_WRITES)
    if opens:
        admit_writes(work, rest)
    began = monotonic_s()
    if state.channels and not in_pair:
        work.remember_account(state.channels[0].name)
    # A later step can remove a channel, or start a frozen one. It cannot re-point that of a co-primary.
    only_starts = work.command.recovery.kind.begins_with_freeze and list(map(type, rest)) == [StartReplica]
    is_stopping = (not in_pair or only_starts) and any(_is_stopping(work, channel) for channel in state.channels)
    is_postponed = not (in_pair or is_stopping) and _do_commits_wait_for_repoints(work, state)
    problem = "its IO thread has not stopped yet" if is_stopping else ""
    if not (is_stopping or is_postponed):
        problem = _send_remaining(work, rest, in_pair=in_pair)
    reading = apply_all(writable if problem or in_pair or is_postponed else (*writable, *rest), state)
    outcome = ("writable" if opens else "promoted, with writes closed") + (f"; but {problem}" if problem else "")
    result = _with_events(work, PromoteResult(work.number, StepState.DONE, outcome, reading=reading))
    return replace(result, since=timedelta(seconds=monotonic_s() - began), is_start_left=in_pair and is_stopping)


def _do_commits_wait_for_repoints(work: AnyWork, state: Instance) -> bool:
    """Return whether a later step should remove the channels, so that the replicas are re-pointed sooner.

    To stop the applier and delete the relay log takes 40 to 120 ms. A channel that receives nothing can wait for that.
    """
    waits = any(switch.source for switch in work.command.step.get_operations(SetSemiSync))
    is_frozen = not state.may_receive
    return waits and is_frozen and work.command.recovery.kind.begins_with_freeze


def _is_stopping(work: AnyWork, channel: ReplicationChannel) -> bool:
    """Return whether a stop would wait for an IO thread that connects to a silent host, and a start would be lost.

    A frozen semi-synchronous thread of MariaDB connects once more before it ends, and is shown as running meanwhile.
    """
    is_frozen = work.command.recovery.kind.counts_as_promotion and channel.source == work.command.source
    return channel.is_connecting or (is_frozen and channel.is_receiving)


def _channel_operations(work: AnyWork, state: Instance) -> Operations:
    """Return the planned changes of a new primary's channels, without those that an earlier attempt has made."""
    names = {channel.name for channel in state.channels}
    return tuple(
        operation
        for operation in work.planned(state)
        if names and isinstance(operation, StopReplica | ChangeSource | StartReplica | ResetReplica)
        if not isinstance(operation, ResetReplica) or operation.channel in names
    )


def _with_events(work: AnyWork, result: PromoteResult) -> PromoteResult:
    """Enable the scheduled events for which there is time; return the result with what is left."""
    try:
        send_events(work, _EVENTS_S)
    except StepFailed as failed:
        events_left = failed.refusal is None or work.session.was_idle
        return replace(result, outcome=f"{result.outcome}; but {failed.error}", events_left=events_left)
    return result


def send_events(work: AnyWork, within_s: float) -> None:
    """Enable the step's scheduled events.

    An event must still have the definer from the plan. Whoever may write events could replace one of an administrator
    shortly before a promotion, and it would run with the privileges of that administrator.

    Raises:
        StepFailed: One was refused, or the time is over.
    """
    events = work.command.step.get_operations(EnableEvent)
    disabled = work.session.disabled_events() if events else set()
    remaining = [event for event in events if (event.database, event.name, event.definer) in disabled]
    began_s = monotonic_s()
    for index, event in enumerate(remaining):
        if monotonic_s() - began_s > within_s:
            raise StepFailed("further scheduled events are not enabled yet", remaining[index:])
        with work.attempt(*remaining[index:]):
            work.send_or_leave(event)


def _send_remaining(work: AnyWork, operations: Operations, *, in_pair: bool) -> str:
    """Send the remaining statements after a server is writable; it stays so if they fail.

    Return what was not done and why, or nothing. The server is not published yet, so slow statements continue in the
    background, and the rest is left to a later step. A co-primary that must replicate from the other one again has no
    such later step.
    """
    for index, operation in enumerate(operations):
        remaining, is_last = work.sql(*operations[index:]), index == len(operations) - 1
        try:
            ended = work.send_or_leave(operation, work.limits.stopping if in_pair and not is_last else None)
        except (StatementFailed, PrivilegeMissing) as error:
            return f"{remaining[0]}: {describe(error)}, and there remains: {'; '.join(remaining)}"
        if not ended and not is_last:
            return f"{remaining[0]} takes long, and there remains: {'; '.join(remaining)}"
    return ""
