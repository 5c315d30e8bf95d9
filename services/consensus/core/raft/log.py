"""The log in memory, what of it is being written, and how much of it is kept.

The log is a mark, and the entries after it up to `last_index`, without gaps and with terms that never decrease. The
mark is the last entry that compaction or a snapshot replaced (`lastIncludedIndex` and `lastIncludedTerm` in the Raft
paper). All entries up to it are committed, so every later leader has them.

All changes since the last output form one numbered batch. A message that must not be sent before a change is durable
names the batch of that change (C1). Batches become durable in order. The order within a batch is: installation of a
snapshot, truncation, entries, compaction.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from services.consensus.core.raft.events import Persisted
from services.consensus.core.raft.model import MILLISECOND, START, Entry, HardState, InvariantViolated, LogMark, ensure
from services.consensus.core.raft.outputs import (
    CoreStatus,
    PersistBatch,
    ProposalOutcome,
    ProposalResult,
    ReplicationState,
)

ENTRY_OVERHEAD = 32
"""Bytes that an entry counts in addition to its data, so that the size limits (R8) hold for empty commands too."""


def _size_of(entries: Iterable[Entry]) -> int:
    return sum([len(entry.data) + ENTRY_OVERHEAD for entry in entries])


class Log:
    """Entries by index. Index 0 with term 0 is the position before the first entry, which matches in every log."""

    __slots__ = ("_entries", "bytes", "last_index", "mark")

    def __init__(self, entries: Sequence[Entry] = (), mark: LogMark = START) -> None:
        """Start with the entries of a store.

        Args:
            entries: Those behind the mark.
            mark: Last compacted entry.

        Raises:
            InvariantViolated: The entries have a gap (S3).
        """
        self.mark = mark
        self.bytes = 0
        """Size of the entries behind the mark."""
        self.last_index = mark.index
        """Index of the last entry; the mark's when there is none behind it."""
        self._entries: list[Entry] = []
        self.append(entries)

    @property
    def last_term(self) -> int:
        """Term of the last entry, or that of the mark if there is none after it."""
        return self._entries[-1].term if self._entries else self.mark.term

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at an index, or of the mark; None before the mark and after the end."""
        place = index - self.mark.index
        if place == 0:
            return self.mark.term
        return self._entries[place - 1].term if 0 < place <= len(self._entries) else None

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end; raise `InvariantViolated` for a gap or a falling term (S3)."""
        index, term = self.last_index, self.last_term
        for entry in entries:
            index += 1
            if entry.index != index or entry.term < term:
                raise InvariantViolated("S3", f"entry {entry.index}@{entry.term} at {index}")
            term = entry.term
        self._entries.extend(entries)
        self.last_index = index
        self.bytes += _size_of(entries)

    def truncate(self, from_index: int) -> None:
        """Drop the entries from an index on; raise `InvariantViolated` unless it is behind the mark (S5)."""
        ensure(from_index > self.mark.index, "S5", f"truncation at {from_index}, compacted to {self.mark.index}")
        place = from_index - self.mark.index - 1
        self.bytes -= _size_of(self._entries[place:])
        del self._entries[place:]
        self.last_index = min(self.last_index, from_index - 1)

    def compact(self, to: int) -> None:
        """Move the mark to an entry of the log, and drop everything up to it; else raise `InvariantViolated`."""
        term = self.term_at(to)
        ensure(term is not None, "I16", f"compaction to {to}, log is {self.mark.index}..{self.last_index}")
        assert term is not None
        count = to - self.mark.index
        self.bytes -= _size_of(self._entries[:count])
        del self._entries[:count]
        self.mark = LogMark(to, term)

    def reset(self, mark: LogMark) -> None:
        self._entries.clear()
        self.bytes = 0
        self.mark, self.last_index = mark, mark.index

    def between(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, both after the mark; empty if last < first."""
        offset = self.mark.index
        assert first > offset or last < first, f"entries {first}..{last}, compacted to {offset}"
        return tuple(self._entries[first - 1 - offset : last - offset]) if first <= last else ()

    def batch(self, first: int, max_entries: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return the entries from `first` on that the limits allow, at least one if there is any, and their size."""
        begin = first - 1 - self.mark.index
        assert begin >= 0, f"entries from {first} on, compacted to {self.mark.index}"
        end, size = begin, 0
        limit = min(len(self._entries), begin + max_entries)
        while end < limit:
            cost = len(self._entries[end].data) + ENTRY_OVERHEAD
            if size and size + cost > max_bytes:
                break
            size += cost
            end += 1
        return tuple(self._entries[begin:end]), size

    def size(self, first: int) -> int:
        """Return the size in bytes of the entries from `first` on; `first` is behind the mark."""
        return _size_of(self._entries[first - 1 - self.mark.index :])

    def may_match(self, index: int, term: int) -> LogMark | None:
        """Return the last entry up to `index` whose term is at most `term` (R4), None if it is before the mark."""
        if index < self.mark.index or term < self.mark.term:
            return None
        offset = min(index - self.mark.index, bisect_right(self._entries, term, key=attrgetter("term")))
        return LogMark(self.mark.index + offset, self._entries[offset - 1].term) if offset else self.mark

    def is_covered_by(self, last_index: int, last_term: int) -> bool:
        """Return whether a log that ends there is at least as up-to-date as this one (E4)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)


@dataclass(frozen=True, slots=True)
class Retention:
    """Bounds of the log.

    Attributes:
        snapshot_entries / snapshot_bytes: A log longer than one of them is compacted.
        trailing_entries: Applied entries that stay, so that a follower that is a little behind needs no snapshot; no
            more than fit into half of `snapshot_bytes`.
        max_log: Size in bytes above which the log is compacted even if followers need it.
        follower_memory: How long the log is kept for a follower that does not respond, nanoseconds.
    """

    snapshot_entries: int = 10_000
    snapshot_bytes: int = 4 << 20
    trailing_entries: int = 5_000
    max_log: int = 256 << 20
    follower_memory: int = 600_000 * MILLISECOND


DEFAULT_RETENTION: Final = Retention()


def compaction_target(status: CoreStatus, in_transit: Iterable[LogMark], retention: Retention, now: int) -> int | None:
    """Return the index to compact to; None = leave the log as it is.

    Args:
        status: Of the core. Only a leader knows of followers.
        in_transit: Marks of the snapshots that are being sent: their receivers need what is behind them next.
        now: Local clock, nanoseconds.
    """
    mark, entries = status.mark.index, status.last_index - status.mark.index
    large = status.log_bytes > retention.snapshot_bytes
    if entries <= retention.snapshot_entries and not large:
        return None
    average = max(1, status.log_bytes // entries)
    trailing = min(retention.trailing_entries, retention.snapshot_bytes // 2 // average)
    target = min([status.applied_index - trailing, *(sent.index for sent in in_transit)])
    if status.log_bytes < retention.max_log:
        target = min([target, *_matches(status, now - retention.follower_memory)])
    # Otherwise, if a follower or a transfer needs the log, the mark would move entry by entry.
    worthwhile = 1 if large else max(1, retention.snapshot_entries - retention.trailing_entries)
    return target if target >= mark + worthwhile else None


def _matches(status: CoreStatus, since: int) -> Iterable[int]:
    """Return the match indexes of the responding followers, except those that wait for a snapshot."""
    for peer in status.peers:
        feeds = peer.state is not ReplicationState.SNAPSHOT and not peer.quarantined
        if feeds and peer.heard_at is not None and peer.heard_at > since:
            yield peer.match_index


class UncommittedProposals:
    """Uncommitted proposals in log order, and their total size."""

    def __init__(self, limit: int) -> None:
        """Create an empty queue for at most `limit` bytes."""
        self._limit = limit
        self._size = 0
        self._open: deque[tuple[int, int | None, int]] = deque()  # (last index, waiter, bytes)

    def fits(self, size: int) -> bool:
        """Return whether a proposal fits into the limit; a single one always does (R8)."""
        return self._size == 0 or self._size + size <= self._limit

    def add(self, last_index: int, waiter: int | None, size: int) -> None:
        """Add an appended proposal; without a waiter its loss is not reported."""
        self._size += size
        self._open.append((last_index, waiter, size))

    def committed(self, index: int) -> None:
        """Drop committed proposals: their results come from the state machine."""
        while self._open and self._open[0][0] <= index:
            self._size -= self._open.popleft()[2]

    def close(self) -> list[ProposalResult]:
        """Return UNKNOWN for every waiter: leadership is lost (P5)."""
        lost = [(last_index, waiter) for last_index, waiter, _ in self._open if waiter is not None]
        self._open.clear()
        self._size = 0
        return [ProposalResult(waiter, ProposalOutcome.UNKNOWN, last_index=index) for index, waiter in lost]


class DurabilityTracker:
    """Creates batches of changes for the store, and knows how much of the log is durable."""

    def __init__(self, log: Log, hard_state: HardState) -> None:
        """Start with a log and a hard state that are both durable."""
        self.hard_state = hard_state
        self.durable_index = log.last_index
        self._log = log
        self._number = 0  # Last batch handed out.
        self._durable_number = 0
        self._hard_dirty = False
        self._truncate_from: int | None = None
        self._install: LogMark | None = None
        self._compact_to: LogMark | None = None
        self._unsaved_from = log.last_index + 1
        self._hard_batch = 0  # Batch with the current hard state.
        self._entries_batch = 0  # Batch with the newest entries.
        self._rewrite_batch = 0  # Batch with the newest truncation or install.
        self._install_batch = 0  # Batch with the newest install.
        self._open: deque[tuple[int, int]] = deque()  # (number, handed out at) of batches not durable yet.

    def set_hard_state(self, hard_state: HardState) -> None:
        """Set a new hard state, to be written with the next batch."""
        if hard_state != self.hard_state:
            self.hard_state = hard_state
            self._hard_dirty = True

    def truncate(self, from_index: int) -> None:
        """Truncate the log from an index on: in memory now, on disk with the next batch."""
        self._log.truncate(from_index)
        if from_index < self._unsaved_from:  # The store has, or will have, rows to delete.
            self._truncate_from = min(from_index, self._truncate_from or from_index)
            self._unsaved_from = from_index
        self.durable_index = min(self.durable_index, from_index - 1)

    def install(self, mark: LogMark, commit_index: int) -> None:
        """Restart the log behind a snapshot: in memory now, on disk with the next batch (N4).

        Args:
            mark: Last entry that the snapshot covers, after `commit_index`.
            commit_index: The commit index until now; up to there the log on disk stays valid.
        """
        self._log.reset(mark)
        self._install, self._truncate_from, self._compact_to = mark, None, None
        self._unsaved_from = mark.index + 1
        self.durable_index = min(self.durable_index, commit_index)

    def compact(self, to: int) -> None:
        """Compact the log up to an entry, which must be in a batch (I16): in memory now, on disk later (N1)."""
        ensure(to < self._unsaved_from, "I16", f"compaction to {to}, unsaved from {self._unsaved_from}")
        self._log.compact(to)
        self._compact_to = self._log.mark

    @property
    def installing(self) -> bool:
        """True from the installation of a snapshot until it is durable (N4)."""
        return self._install is not None or self._install_batch > self._durable_number

    def take_batch(self, now: int) -> PersistBatch | None:
        """Return the changes since the last call; None when there are none."""
        last_index = self._log.last_index
        if not (self._hard_dirty or self._unsaved_from <= last_index or self._rewrites or self._compact_to is not None):
            return None
        entries = self._log.between(self._unsaved_from, last_index)
        self._number += 1
        batch = PersistBatch(
            self._number,
            self.hard_state if self._hard_dirty else None,
            self._truncate_from,
            entries,
            self._log.last_index,
            self._log.last_term,
            self._install,
            self._compact_to,
        )
        if self._hard_dirty:
            self._hard_batch = self._number
        if entries:
            self._entries_batch = self._number
        if self._rewrites:
            self._rewrite_batch = self._number
        if self._install is not None:
            self._install_batch = self._number
        self._hard_dirty, self._truncate_from, self._unsaved_from = False, None, self._log.last_index + 1
        self._install, self._compact_to = None, None
        self._open.append((self._number, now))
        return batch

    def persisted(self, notice: Persisted) -> None:
        """Record that batches are durable; one from before a truncation or snapshot proves nothing about the log (C2).

        Index and term alone are not sufficient: the same entry may have been truncated and received again, and the
        store then still has that deletion before it. So batches older than the newest truncation do not count.
        """
        self._durable_number = max(self._durable_number, notice.number)
        while self._open and self._open[0][0] <= self._durable_number:
            self._open.popleft()
        if self._rewrites or notice.number < self._rewrite_batch:
            return
        compacted = notice.last_index < self._log.mark.index  # Its term is no longer known; it was applied since.
        if compacted or self._log.term_at(notice.last_index) == notice.last_term:
            self.durable_index = max(self.durable_index, notice.last_index)

    def hard_barrier(self) -> int:
        """Return the batch that makes the current hard state durable; 0 = it is."""
        return self._barrier(self._number + 1 if self._hard_dirty else self._hard_batch)

    def log_barrier(self, index: int) -> int:
        """Return the batch after which hard state and log up to `index` are durable, as of the last batch taken."""
        newest = max(self._entries_batch, self._install_batch)
        entries = 0 if index <= self.durable_index else self._barrier(newest)
        return max(entries, self.hard_barrier())

    def waiting_since(self) -> int | None:
        """Return the creation time of the oldest batch that is not durable; None = all are."""
        return self._open[0][1] if self._open else None

    @property
    def _rewrites(self) -> bool:
        """True when the next batch deletes entries from the log on disk."""
        return self._truncate_from is not None or self._install is not None

    def _barrier(self, number: int) -> int:
        return number if number > self._durable_number else 0
