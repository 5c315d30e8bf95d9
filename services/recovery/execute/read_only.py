"""Makes a replica read-only, or a read-only primary writable. Runs in a thread, under the lease."""

from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.change import change
from services.recovery.execute.commits import admit_writes
from services.recovery.execute.work import AnyWork


def make_read_only(work: AnyWork) -> StepResult:
    """Make a replica read-only. Unlike a fence, this ends no session, and gives up if a lock delays it."""
    return change(work)


def make_writable(work: AnyWork) -> StepResult:
    """Make a read-only primary writable; a server that has become a replica is not changed.

    The sessions of earlier executors are killed in any case. A statement that one has sent to a vanished host is
    retransmitted for minutes, and would otherwise block the writes again.
    """
    work.session.take(work.guard)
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
