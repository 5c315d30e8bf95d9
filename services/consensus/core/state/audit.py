"""The audit log: who changed what, as records that only callers read.

A record is the bytes of its proto message. Rows of this table are not in the digest of the state: a member of an older
release passes over these entries, and its state must not count as different for that.
"""

import heapq
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from services.consensus.core.state.commands import AddAuditRecords, AuditRecord
from services.consensus.core.state.rows import AUDIT, Change, Row, RowsOf, delete, put

MAX_RECORDS: Final = (10_000, 1_000)
"""Records that are kept: of calls, and of calls that were refused for a missing role.

Refused calls have their own limit, because callers that may change nothing can make any number of them.
"""
MAX_BYTES: Final = (8 << 20, 1 << 20)
"""Size of these records together: a snapshot has all of them."""
_MAX_DELETED: Final = 200
"""Records of each kind that one entry deletes, so that no entry is expensive."""


def first_id(time_ms: int) -> str:
    """Return a lower bound for the ids of all calls that began at this time or later."""
    return f"{max(0, time_ms):012x}"


class AuditLog:
    """The records, by id."""

    def __init__(self, rows: Iterable[Any]) -> None:
        self._records: dict[str, AuditRecord] = {}
        self._ids: tuple[list[str], list[str]] = ([], [])
        self._bytes = [0, 0]
        for row in rows:
            self._insert(AuditRecord(*row))

    def rows(self) -> dict[str, Sequence[Row]]:
        return {AUDIT: RowsOf(tuple(self._records.values()), _row_of)}

    def add(self, now_ms: int, command: AddAuditRecords) -> tuple[Change, ...]:
        """Add records and delete the oldest ones beyond the limits."""
        added = [record for record in command.records if self._insert(record)]
        expired = first_id(now_ms - command.keep_ms)
        deleted = [audit_id for refused in (0, 1) for audit_id in self._trim(refused, expired)]
        return (*(put(AUDIT, _row_of(record)) for record in added), *(delete(AUDIT, (record,)) for record in deleted))

    def before(self, audit_id: str) -> Iterator[AuditRecord]:
        """Yield the records that sort before an id, the newest first; the log must not change meanwhile."""
        older = (reversed(ids[: bisect_left(ids, audit_id)]) for ids in self._ids)
        return map(self._records.__getitem__, heapq.merge(*older, reverse=True))

    def _insert(self, record: AuditRecord) -> bool:
        if record.audit_id in self._records:
            return False
        self._records[record.audit_id] = record
        insort(self._ids[record.refused], record.audit_id)
        self._bytes[record.refused] += len(record.data)
        return True

    def _trim(self, refused: int, expired: str) -> list[str]:
        ids, count = self._ids[refused], 0
        while count < min(len(ids), _MAX_DELETED) and (
            len(ids) - count > MAX_RECORDS[refused] or self._bytes[refused] > MAX_BYTES[refused] or ids[count] < expired
        ):
            self._bytes[refused] -= len(self._records.pop(ids[count]).data)
            count += 1
        deleted = ids[:count]
        del ids[:count]
        return deleted


def _row_of(record: AuditRecord) -> Row:
    return (record.audit_id, record.refused, record.data)
