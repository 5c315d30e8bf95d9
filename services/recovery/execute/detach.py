"""Removes the channels of a server, or keeps a lost replica from its source. Runs in a thread, under the lease."""

from copy import replace
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import ChangeSource, EnableEvent
from services.recovery.core.model.servers.positions import build_salvage_statements, describe_kept_relay_log
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.detach import detach_operations
from services.recovery.execute.channels import when_applied
from services.recovery.execute.promote import send_events
from services.recovery.execute.work import AnyWork, StepFailed
from services.shared.topology.key import InstanceKey

_LATER_EVENTS_S: Final = 10.0


def detach(work: AnyWork) -> StepResult:
    """Remove leftover replication from a new primary, or keep a lost replica from its former source."""
    if work.command.recovery.kind.attaches:
        work.send_all(work.command.step.operations)
        return work.done("its channel was removed, with any delay and filters")
    is_primary = work.instance.key == work.command.recovery.successor
    return _finish_promotion(work) if is_primary else _detach(work, work.command.source)


def _finish_promotion(work: AnyWork) -> StepResult:
    removal = [operation for operation in work.command.step.operations if not isinstance(operation, EnableEvent)]
    try:
        work.send_all(removal)
    except StepFailed as failed:
        return work.later(failed)
    send_events(work, _LATER_EVENTS_S)
    return work.done("no longer has a source" if removal else "its scheduled events are enabled")


def _detach(work: AnyWork, source: InstanceKey) -> StepResult:
    """Keep a replica from connecting to its source, and preserve its relay log if that is not applied."""
    state = work.read()
    channel = state.channel_from(source)
    if channel is None:
        return work.done(f"it does not replicate from {source}")
    if not channel.is_receiver_stopped:
        work.send_all(sequences.stop_receiving(state, source))
    state = when_applied(work, source)
    if outcome := describe_kept_relay_log(state, source):
        return work.done(outcome, remaining=build_salvage_statements(state, source))
    planned, amended = work.planned(state), None
    if not work.command.step.get_operations(ChangeSource):  # It had a backlog when the step was planned.
        planned = detach_operations(state, source)
        amended = (*work.command.step.operations, *planned)
    stop, change = planned
    assert isinstance(change, ChangeSource)
    work.send_all((stop,), (change,))
    if (position := work.read().applied_position(source)) is not None and change.needs_position:
        change = change.at(position)
    work.send_all((change,))
    return replace(work.done(f"points at //{source} instead of {source}"), operations=amended)
