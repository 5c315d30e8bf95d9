"""Makes a server the primary, detaches a replica, and changes semi-synchronous settings. Runs in a thread."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.commands import PromoteResult, StepResult
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import (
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
from services.recovery.core.positions import channel_from, kept, salvage
from services.recovery.execute.applier import end_waiting_appliers
from services.recovery.execute.commits import admit_writes, release_locks
from services.recovery.execute.session import Ahead
from services.recovery.execute.steps import AnyWork, StepFailed, describe, when_applied
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_EVENTS_S: Final = 0.1
"""Time for scheduled events before applications are told of the new primary; an application can have thousands."""
_LATER_EVENTS_S: Final = 10.0
_BEFORE_WRITES: Final = (Ahead.WAITING_APPLIERS, Ahead.ROW_LOCKERS, Ahead.TABLE_LOCKS, Ahead.LOCK_OUT)
_AFTER_WRITES: Final = (Ahead.REFUSING_VARIABLES, Ahead.READ_LOCK, Ahead.STORED_ACCOUNT)


def semi_sync(work: AnyWork) -> StepResult:
    """Set the variables on a new primary, or on an old one that does not replicate yet."""
    switches = work.command.step.operations_of(SetSemiSync)
    work.send_all(switches)
    return work.done(
        "waits for acknowledgements of replicas" if switches[-1].source else "does not wait for acknowledgements"
    )


def disable_wait(work: AnyWork) -> None:
    """Disable the wait for acknowledgements on a replica, which may have started with it as a primary."""
    if work.session.read_semi_sync(work.instance).semi_sync.source_enabled:
        work.send_all((SetSemiSync(source=False),))


def promote(work: AnyWork) -> StepResult:
    """Remove replication from a server, or keep only that of its co-primary, and make it writable."""
    step = work.command.step
    switches, writable = step.operations_of(SetSemiSync), step.operations_of(SetReadOnly)
    work.session.read_ahead(Ahead.SERVER, *(() if switches else _BEFORE_WRITES))
    state, in_pair = work.read(), step.source is not None
    settled = all(
        channel.source == step.source and channel.io_state is not ThreadState.OFF for channel in state.channels
    )
    if settled and state.read_only is False and not state.super_read_only:
        work.send_all(switches)
        admit_writes(work)
        return _with_events(work, PromoteResult(work.number, StepState.DONE, "it was already writable"))
    rest = _channel_operations(work, state)
    work.session.unpromoted = state.read_only is True
    work.send_all(switches, (*writable, *rest), then_read=_BEFORE_WRITES)
    if not in_pair and not work.session.dialect.mariadb:
        end_waiting_appliers(work)  # Everything that was completely received is applied by now.
    if locked := release_locks(work):
        raise StepFailed(f"it is still read-only: {locked}", (*writable, *rest))
    work.session.unpromoted = False
    work.send_all(writable, rest, then_read=_AFTER_WRITES)
    admit_writes(work, rest)
    began = monotonic_s()
    if state.channels and not in_pair:
        work.remember_account(state.channels[0].name)
    is_stopping = not in_pair and any(_is_stopping(work, channel) for channel in state.channels)
    problem = "its IO thread has not stopped yet" if is_stopping else _send_without_waiting(work, rest, in_pair=in_pair)
    reading = apply_all(writable if problem or in_pair else (*writable, *rest), state)
    outcome = f"writable; but {problem}" if problem else "writable"
    result = _with_events(work, PromoteResult(work.number, StepState.DONE, outcome, reading=reading))
    return replace(result, since=timedelta(seconds=monotonic_s() - began))


def _is_stopping(work: AnyWork, channel: ReplicationChannel) -> bool:
    """Return whether a stop would wait for an IO thread that connects to a silent host; a later step removes it.

    A frozen semi-synchronous thread of MariaDB connects once more before it ends, and is shown as running meanwhile.
    """
    is_frozen = work.command.recovery.kind.counts_as_promotion and channel.source == work.command.source
    return channel.io_state is ThreadState.CONNECTING or (is_frozen and channel.io_state is ThreadState.ON)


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
    problem, events_left = _enable_events(work, _EVENTS_S)
    return replace(result, outcome=f"{result.outcome}; but {problem}", events_left=events_left) if problem else result


def _enable_events(work: AnyWork, within_s: float) -> tuple[str, bool]:
    """Enable the step's scheduled events; return what was not done, if anything, and whether for lack of time.

    An event must still have the definer from the plan. Whoever may write events could replace one of an administrator
    shortly before a promotion, and it would run with the privileges of that administrator.
    """
    events = work.command.step.operations_of(EnableEvent)
    disabled = work.session.disabled_events() if events else set()
    began_s = monotonic_s()
    for event in (event for event in events if (event.database, event.name, event.definer) in disabled):
        if monotonic_s() - began_s > within_s:
            return "further scheduled events are enabled after that", True
        if problem := _send_without_waiting(work, (event,)):
            return problem, False
    return "", False


def _send_without_waiting(work: AnyWork, operations: Operations, *, in_pair: bool = False) -> str:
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


def make_writable(work: AnyWork) -> StepResult:
    """Make a read-only primary writable; a server that has become a replica is not changed."""
    state = work.read()
    if any(channel.source != work.command.step.source for channel in state.channels_in_use):
        sources = ", ".join(str(channel.source) for channel in state.channels)
        return work.failed(f"it replicates from {sources}: it is no longer a primary")
    if state.read_only is False and not (state.super_read_only or state.is_partly_fenced):
        admit_writes(work)
        return work.done("it was already writable")
    writable = work.command.step.operations
    work.send_all(writable)
    admit_writes(work)
    return work.done("writable")


def detach(work: AnyWork) -> StepResult:
    """Remove leftover replication from a new primary, or keep a lost replica from its former source."""
    if work.command.recovery.kind.attaches:
        work.send_all(work.command.step.operations)
        return work.done("its channel was removed, with any delay and filters")
    is_primary = work.instance.key == work.command.recovery.successor
    return _finish_promotion(work) if is_primary else _detach(work, work.command.source)


def _finish_promotion(work: AnyWork) -> StepResult:
    if not work.session.dialect.mariadb:
        end_waiting_appliers(work)
    removal = [operation for operation in work.command.step.operations if not isinstance(operation, EnableEvent)]
    try:
        work.send_all(removal)
    except StepFailed as failed:
        return work.later(failed)
    if problem := _enable_events(work, _LATER_EVENTS_S)[0]:
        return work.failed(f"some scheduled events remain disabled: {problem}")
    return work.done("no longer has a source" if removal else "its scheduled events are enabled")


def _detach(work: AnyWork, source: InstanceKey) -> StepResult:
    """Keep a replica from connecting to its source, and preserve its relay log if that is not applied."""
    state = work.read()
    channel = channel_from(state, source)
    if channel is None:
        return work.done(f"it does not replicate from {source}")
    if channel.io_state is not ThreadState.OFF:
        work.send_all(sequences.stop_receiving(state, source))
    state = when_applied(work, source)
    if outcome := kept(state, source):
        return work.done(outcome, remaining=salvage(state, source))
    planned, amended = work.planned(state), None
    if not work.command.step.operations_of(ChangeSource):  # It had a backlog when the step was planned.
        planned = sequences.detach(state, source)
        amended = (*work.command.step.operations, *planned)
    stop, change = planned
    assert isinstance(change, ChangeSource)
    work.send_all((stop,), (change,))
    channel = channel_from(work.read(), source)
    if channel is not None and channel.executed_position is not None and change.needs_position:
        change = change.at(channel.executed_position)
    work.send_all((change,))
    return replace(work.done(f"points at //{source} instead of {source}"), operations=amended)
