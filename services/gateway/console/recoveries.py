"""The rows of recoveries: from the journal, with the losses that the recovery service has corrected since.

A record never changes once its recovery has ended. Example: a failover states a loss of 32 transactions. Its former
primary returns, and the fence finds 44 there. Only the recovery service combines the two records.
"""

import asyncio
from typing import Final, NoReturn

from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import recovery_pb2, recovery_pb2_grpc

from services.gateway.console import rows
from services.gateway.console.board import Board

_CALL_S: Final = 10.0
_LEAST_INTERVAL_S: Final = 1.0
_PAGE_SIZE: Final = 1_000
"""The journal keeps this many recoveries."""


class RecoveryRows:
    """Keeps the rows `recovery/ID` of a board up to date."""

    def __init__(self, board: Board, recovery: recovery_pb2_grpc.RecoveryServiceAsyncStub) -> None:
        self._board = board
        self._recovery = recovery
        self._rows: dict[str, rows.Row] = {}
        self._promotion_kinds: set[recovery_pb2.RecoveryKind.ValueType] = set()
        self._corrected_losses: dict[str, rows.Row | None] = {}
        self._unchecked: dict[str, journal_pb2.RecoveryRecord] = {}
        """By cluster ID, the newest record about a former primary that the losses do not yet reflect."""
        self._has_unchecked = asyncio.Event()

    def take(self, message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        """Apply a message of the journal; the first one of a stream has all records."""
        changed = {record.recovery_id: rows.recovery_row(record) for record in message.changed}
        for recovery_id in self._rows.keys() - changed.keys() if first else message.removed_recovery_ids:
            self._rows.pop(recovery_id, None)
            self._corrected_losses.pop(recovery_id, None)
            self._board.put(f"recovery/{recovery_id}", None)
        self._rows |= changed
        for record in message.changed:
            self._show(record.recovery_id)
            if changed[record.recovery_id].get("promoted"):
                self._promotion_kinds.add(recovery_pb2.Recovery.FromString(record.data).kind)
        if changed:
            replaced = {row["failed"] for row in self._rows.values() if row.get("promoted") and "end" in row}
            for record in sorted(message.changed, key=lambda record: record.log_index):
                if record.failed_instance in replaced:
                    self._unchecked[record.cluster_id] = record
                    self._has_unchecked.set()

    def _show(self, recovery_id: str) -> None:
        row = self._rows[recovery_id]
        if recovery_id in self._corrected_losses:
            row = {**row, "loss": self._corrected_losses[recovery_id]}
        self._board.put(f"recovery/{recovery_id}", row)

    async def correct_losses(self) -> NoReturn:
        """Read the promotions of a cluster again whenever a recovery works on one of its former primaries."""
        while True:
            await self._has_unchecked.wait()
            records = dict(self._unchecked)
            await self._await_arrival(max(records.values(), key=lambda record: record.log_index))
            request = recovery_pb2.ListRecoveriesRequest(
                cluster=next(iter(records)) if len(records) == 1 else "",
                kinds=sorted(self._promotion_kinds),
                page_size=_PAGE_SIZE,
            )
            for recovery in (await self._recovery.ListRecoveries(request, timeout=_CALL_S)).recoveries:
                if recovery.recovery_id in self._rows and recovery.HasField("end_time"):
                    self._corrected_losses[recovery.recovery_id] = rows.loss_row(recovery.loss, recovery.narrative)
                    self._show(recovery.recovery_id)
            self._unchecked = {key: record for key, record in self._unchecked.items() if record is not records.get(key)}
            if not self._unchecked:
                self._has_unchecked.clear()
            await asyncio.sleep(_LEAST_INTERVAL_S)

    async def _await_arrival(self, record: journal_pb2.RecoveryRecord) -> None:
        """Wait until the recovery service has a record: it follows the journal on a stream of its own."""
        if record.recovery_id not in self._rows:
            return
        request = recovery_pb2.WatchRecoveryRequest(recovery_id=record.recovery_id)
        call = self._recovery.WatchRecovery(request, timeout=_CALL_S)
        try:
            async for message in call:
                if message.revision >= record.log_index:
                    return
        finally:
            call.cancel()
