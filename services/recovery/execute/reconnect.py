"""Restarts the IO thread of a replica. Runs in a thread, under the lease."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.core.steps.command import StepResult
from services.recovery.execute.channels import temporary_net_timeout
from services.recovery.execute.work import AnyWork
from services.shared.runtime.clock import sleep

_MAX_NET_TIMEOUT: Final = timedelta(seconds=5)
_THREAD_START_S: Final = 0.25
"""`START REPLICA` returns just before the new thread reads the net timeout, and nothing shows when it has."""


def reconnect(work: AnyWork) -> StepResult:
    """Restart the IO thread of a replica, unless that would delete its relay log.

    Since MariaDB 11.4, a thread that connects to a hung source cannot be stopped until its net timeout, by default a
    minute. So it starts with a short one. If the source works, the thread reconnects with the usual timeout after its
    first five seconds without an event.
    """
    if work.session.dialect.interrupts_connecting:
        return _restart(work)
    with temporary_net_timeout(work, lambda usual: min(usual, _MAX_NET_TIMEOUT)) as has_changed:
        result = _restart(work)
        if has_changed:
            sleep(_THREAD_START_S)
    return result


def _restart(work: AnyWork) -> StepResult:
    step = work.command.step
    assert step.source is not None
    for operation in step.operations:
        if risk := why_not_reconnect(work.read(), step.source):
            return work.failed(risk)
        work.send_all((operation,))
    return work.done("its IO thread was restarted")
