"""Writes to the store: the content of one transaction, rows that can wait, and batches that are not durable yet.

Rows may be written later than their entries, but never earlier. Delaying them saves writes: of a row that changes
several times, only the last version is written, and callers wait only for the entries. After a crash, the missing
changes are applied again from the log, which takes a fraction of the delay.

Messages that depend on a batch wait until it is durable (C1).
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.consensus.core.raft.events import Persisted
from services.consensus.core.raft.model import MILLISECOND, Entry, HardState, LogMark
from services.consensus.core.raft.outputs import Outgoing, PersistBatch
from services.consensus.core.state.machine import Mark
from services.consensus.core.state.rows import Change, Row


@dataclass(frozen=True, slots=True)
class Install:
    """A snapshot that replaces the state (N4).

    Attributes:
        mark: Position of the state machine. Log rows up to its index are deleted; all of them, if the entry there has
            another term.
        tables: All rows by table; other rows are deleted.
    """

    mark: Mark
    tables: Mapping[str, Sequence[Row]]


@dataclass(frozen=True, slots=True)
class StoreWrite:
    """A part of a transaction.

    Attributes:
        number: Number of its persist batch; 0 = none.
        hard_state: Term, vote and promise; None = unchanged.
        truncate_from: Delete log rows from this index on before the entries are inserted; None = delete nothing.
        entries: Entries to insert, without gaps.
        changes: Rows of applied entries; these entries are in this write or an earlier one (S4).
        mark: Position of the state machine after `changes`; None = unchanged.
        install: Snapshot that replaces all state rows before `changes`, and sets the log mark before the entries are
            inserted.
        compact_to: Log rows up to this index are no longer needed. The store deletes them in small steps (N1), and only
            once its state rows have reached that index.
        group_id: Group that the member has joined; empty = unchanged. Set only once.
        quarantine: Why the store must no longer be trusted, even after a restart; empty = unchanged.
    """

    number: int = 0
    hard_state: HardState | None = None
    truncate_from: int | None = None
    entries: tuple[Entry, ...] = ()
    changes: tuple[Change, ...] = ()
    mark: Mark | None = None
    install: Install | None = None
    compact_to: LogMark | None = None
    group_id: str = ""
    quarantine: str = ""

    @classmethod
    def of_batch(cls, batch: PersistBatch, install: Install | None = None) -> StoreWrite:
        """Return the write of a persist batch; `install` is the snapshot that the batch may install."""
        return cls(
            batch.number,
            batch.hard_state,
            batch.truncate_from,
            batch.entries,
            install=install,
            compact_to=batch.compact_to,
        )


def merge_writes(writes: Sequence[StoreWrite]) -> StoreWrite:
    """Merge writes into one with the same effect as carrying them out in order.

    Only the first one may install a snapshot, because the effect on the log depends on what the database has at that
    point.
    """
    if len(writes) == 1:
        return writes[0]
    hard_state, mark, truncate_from, compact_to = None, None, None, None
    entries: list[Entry] = []
    changes: list[Change] = []
    number, group_id, quarantine = 0, "", ""
    for place, write in enumerate(writes):
        assert place == 0 or write.install is None, "a snapshot starts a transaction"
        number = max(number, write.number)
        hard_state = write.hard_state or hard_state
        mark = write.mark or mark
        compact_to = write.compact_to or compact_to
        group_id = group_id or write.group_id
        quarantine = quarantine or write.quarantine
        changes.extend(write.changes)
        if write.truncate_from is not None:
            truncate_from = min(truncate_from or write.truncate_from, write.truncate_from)
            entries = [entry for entry in entries if entry.index < write.truncate_from]
        entries.extend(write.entries)
    return StoreWrite(
        number,
        hard_state,
        truncate_from,
        tuple(entries),
        tuple(changes),
        mark,
        writes[0].install,
        compact_to,
        group_id,
        quarantine,
    )


RIPE_NS: Final = 200 * MILLISECOND
"""Minimum age of the oldest row at which all rows are written together with a batch."""
WAIT_NS: Final = 400 * MILLISECOND
"""Maximum time that rows wait for a batch before they are written on their own."""
MANY: Final = 1_024
"""At this number of rows they are written at once, so that no transaction takes much longer than the others."""


class UnwrittenRows:
    """The newest version of each changed row."""

    def __init__(self) -> None:
        self._changes: dict[tuple[str, Row], Change] = {}
        self._since: int | None = None

    @property
    def due_at(self) -> int | None:
        """When the rows must be written on their own, by the boot-time clock; None = neither rows nor position wait."""
        return None if self._since is None else self._since + WAIT_NS

    def add(self, changes: Iterable[Change], now: int) -> None:
        """Add the rows of entries that were just applied."""
        self._changes.update([((change.table, change.key), change) for change in changes])
        if self._since is None:
            self._since = now

    def piggyback(self, write: StoreWrite, mark: Mark, now: int) -> StoreWrite:
        """Return a write with all waiting rows added if they are old enough; `mark` is the state machine's position."""
        if self._since is None or (now < self._since + RIPE_NS and len(self._changes) < MANY):
            return write
        changes = tuple(self._changes.values())
        self.drop()
        return replace(write, changes=changes, mark=mark)

    def drop(self) -> None:
        """Discard all rows, because a snapshot replaces them (N4)."""
        self._changes.clear()
        self._since = None


class DurableBatches:
    """Tracks which batches are durable, and holds back the messages that depend on the others."""

    def __init__(self) -> None:
        self._durable = 0
        self._submitted: deque[Persisted] = deque()
        self._held: list[Outgoing] = []

    def submitted(self, batch: PersistBatch) -> None:
        """Record a batch that was handed to the store."""
        self._submitted.append(Persisted(batch.number, batch.last_index, batch.last_term))

    def written(self, number: int) -> Persisted | None:
        """Record that all batches up to a number are durable; return the last one, None if that was already known."""
        last: Persisted | None = None
        while self._submitted and self._submitted[0].number <= number:
            last = self._submitted.popleft()
        if last is not None:
            self._durable = last.number
        return last

    def holds(self, outgoing: Outgoing) -> bool:
        """Hold back a message whose batch is not durable; return False if it may be sent now."""
        if outgoing.after_batch <= self._durable:
            return False
        self._held.append(outgoing)
        return True

    def release(self) -> list[Outgoing]:
        """Return the messages that may be sent now, in their order."""
        held, self._held = self._held, []
        return [outgoing for outgoing in held if not self.holds(outgoing)]
