"""Restarts the IO thread of a replica. Runs in a thread, under the lease."""

from __future__ import annotations

from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.core.steps.command import StepResult
from services.recovery.execute.work import AnyWork


def reconnect(work: AnyWork) -> StepResult:
    """Restart the IO thread of a replica, unless that would delete its relay log."""
    step = work.command.step
    assert step.source is not None
    for operation in step.operations:
        if risk := why_not_reconnect(work.read(), step.source):
            return work.failed(risk)
        work.send_all((operation,))
    return work.done("its IO thread was restarted")
