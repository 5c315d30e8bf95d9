"""Keeps an audit trail of recovery steps that were interrupted, for example by the loss of the leader lease.

The node may have no Raft quorum at that moment. So it logs the step locally at once, and adds it to the replicated
record of the recovery as soon as the consensus service is reachable again.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Final, NoReturn

from services.recovery.core.model.recovery import InterruptedStep
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.runtime.clock import to_wall
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)


type Audit = Callable[[InterruptedStep], None]
"""A callback that writes an interrupted recovery step to the audit log; it never raises."""


def log_stop(stop: InterruptedStep) -> None:
    facts = {**asdict(stop), "stop_time": to_wall(stop.stop_time).isoformat(), "outcome_known": stop.outcome_known}
    log.warning("recovery.step_stopped", extra=facts)


MAX_KEPT: Final = 256
"""The most interrupted recovery steps queued for the Raft log; older ones remain only in the local audit log."""
_RETRY_S: Final = 0.5


class StopNotes:
    """Audits interrupted recovery steps locally, and queues them until a Raft leader has stored them."""

    def __init__(self, write: Audit, note_stop: Callable[[InterruptedStep], Awaitable[None]]) -> None:
        """Create an empty queue of interrupted recovery steps.

        Args:
            write: Writes a step to the local audit log.
            note_stop: Stores a step in the journal record of its recovery; may be called twice for one step.
        """
        self._write = write
        self._note_stop = note_stop
        self._kept: deque[InterruptedStep] = deque(maxlen=MAX_KEPT)
        self._has_pending = asyncio.Event()

    def __call__(self, stop: InterruptedStep) -> None:
        self._write(stop)
        self._kept.append(stop)
        self._has_pending.set()

    async def run(self) -> NoReturn:
        """Send the queued interrupted steps to the consensus service, oldest first, until cancelled."""
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            while self._kept:
                await self._record(self._kept[0])

    async def _record(self, stop: InterruptedStep) -> None:
        try:
            await self._note_stop(stop)
        except JournalUnavailable:
            await asyncio.sleep(_RETRY_S)
            return
        except (DomainError, JournalRefused) as refused:
            facts = {"recovery_id": stop.recovery_id, "step": stop.step, "fencing_token": stop.fencing_token}
            log.warning("recovery.interruption_not_stored", extra={**facts, "problem": str(refused)})
        if self._kept and self._kept[0] is stop:  # Otherwise a newer entry has replaced it.
            self._kept.popleft()
