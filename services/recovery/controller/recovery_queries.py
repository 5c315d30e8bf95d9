"""Answers the questions of clients about recoveries."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final

from services.recovery.controller.journal_copy import age
from services.recovery.controller.state import NodeState
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.rules.decision.attempts import MATCH_ALL, RecoveryFilter
from services.recovery.core.safety.actual_loss import with_actual_loss
from services.shared.runtime.errors import InvalidField, RecoveryUnknown

_PROGRESS_S: Final = 1.0
"""Seconds between keep-alive messages to a client that watches a recovery in which nothing changes."""
_ARRIVAL_S: Final = 1.0
"""Seconds to wait for a just started recovery to be replicated to this node, before reporting it as unknown."""


class RecoveryQueries:
    """Lists, gets and watches recoveries for clients, from this node's copy of the journal."""

    def __init__(self, node_state: NodeState) -> None:
        self._node_state = node_state
        self._changed = asyncio.Event()

    def note_change(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def recoveries(self, wanted: RecoveryFilter = MATCH_ALL) -> list[Recovery]:
        """Return the matching recoveries, newest first."""
        return list(self.correct_all(self.select(wanted)))

    def select(self, wanted: RecoveryFilter) -> list[Recovery]:
        """Return the matching recoveries as they are stored, newest first."""
        cluster_id = self._node_state.cluster_of(wanted.cluster)
        records = sorted(self._node_state.journal.records.values(), key=age, reverse=True)
        recoveries = (record.recovery for record in records if cluster_id in ("", record.recovery.cluster_id))
        return [recovery for recovery in recoveries if wanted.matches(recovery)]

    def recovery(self, recovery_id: str) -> Recovery:
        return self._corrected(self._record(recovery_id).recovery)

    def full_id(self, recovery_id: str) -> str:
        """Return the UUID for a short id such as `0b8e4d3a`. A UUID or an empty text is returned unchanged.

        Raises:
            RecoveryUnknown: No recovery has that short id.
            InvalidField: Several have it.
        """
        if not recovery_id or "-" in recovery_id:
            return recovery_id
        matches = sorted(known for known in self._node_state.journal.records if known.startswith(recovery_id))
        if not matches:
            raise RecoveryUnknown(recovery_id)
        if len(matches) > 1:
            raise InvalidField("recovery_id", f"matches {len(matches)} recoveries; use the whole UUID")
        return matches[0]

    def correct_all(self, recoveries: Sequence[Recovery]) -> Iterator[Recovery]:
        """Return recoveries of the journal with the losses that later ones have found, as of this call.

        Each is corrected when it is taken, so a caller may pause between two.
        """
        promotions = {(recovery.cluster_id, recovery.failed) for recovery in recoveries if _may_be_corrected(recovery)}
        histories = {
            subject: [record.recovery for record in sorted(self._node_state.journal.records_about(*subject), key=age)]
            for subject in promotions
        }
        return (
            with_actual_loss(recovery, histories[recovery.cluster_id, recovery.failed])
            if _may_be_corrected(recovery)
            else recovery
            for recovery in recoveries
        )

    def _corrected(self, recovery: Recovery) -> Recovery:
        return next(self.correct_all([recovery]))

    async def arrived(self, recovery_id: str) -> None:
        """Wait up to a second until a recovery is known here: clients query a new one at once, on any node."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_ARRIVAL_S):
                while recovery_id not in self._node_state.journal.records:
                    await self._changed.wait()

    async def watch(self, recovery_id: str) -> AsyncIterator[tuple[int, Recovery | None]]:
        """Yield a recovery with its revision at each change until it has ended; None as a keep-alive."""
        await self.arrived(recovery_id)
        seen = -1
        while True:
            changed = self._changed
            record = self._record(recovery_id)
            if record.log_index > seen or not record.open:
                seen = record.log_index
                yield seen, record.recovery if record.open else self._corrected(record.recovery)
            if not record.open:
                return
            try:
                async with asyncio.timeout(_PROGRESS_S):
                    await changed.wait()
            except TimeoutError:
                yield seen, None

    def _record(self, recovery_id: str) -> JournalRecord:
        record = self._node_state.journal.records.get(recovery_id)
        if record is None:
            raise RecoveryUnknown(recovery_id)
        return record


def _may_be_corrected(recovery: Recovery) -> bool:
    return bool(recovery.epoch) and recovery.kind.replaces_primary
