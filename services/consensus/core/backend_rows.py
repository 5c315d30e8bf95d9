"""The rows of a shared backend, one exchange with it, and the checks of its log. Pure.

Each log row has the checksum of its entry and the checksum of the entry before it. A member always reads its own last
entry again, so it notices a backend that has lost entries, or has got different entries in their place.
"""

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct

from services.consensus.core.raft.events import Tick
from services.consensus.core.raft.model import Entry

SHARED_GROUP_PREFIX: Final = "shared-"
"""Starts the ID of a group that uses a shared backend, so that none of its stores can be used for a Raft election."""
MAX_READ_ROWS: Final = 256


class LeaseRow(Struct, frozen=True):
    """The only row of the lease table.

    Attributes:
        holder: ID of the member that took the term; `NO_MEMBER` in a new backend.
        version: A random number that changes with every write. Unlike a counter, it does not repeat after a restore.
        duration_ns: How long the row must stay unchanged before another member may take the lease.
        problem: Why no member may use this backend any more; empty = it may be used.
    """

    group_id: str
    term: int
    holder: int
    version: int
    duration_ns: int
    problem: str = ""


class LogRow(Struct, frozen=True):
    """An entry with its checksum, and the checksum of the entry before it. A reader's own last entry has no data."""

    entry: Entry
    previous: bytes
    checksum: bytes


class Exchange(Struct, frozen=True):
    """Up to two writes and then one read. Only the read shows whether a write has succeeded.

    Attributes:
        last_index: The member's last entry, from which the log is read.
        known_index: An entry that the backend must have, because a member had read it before `sent_at`.
        known_term: A term that the backend must have, likewise.
        lease: Replaces the lease row if that still has `expected_version`.
        rows: Are appended if the log ends with the entry before them.
    """

    sent_at: int
    last_index: int
    known_index: int
    known_term: int
    lease: LeaseRow | None = None
    expected_version: int = 0
    rows: tuple[LogRow, ...] = ()


class BackendReply(Tick, frozen=True):
    """The result of an exchange: one consistent read of the lease and the log, or an error without secrets.

    It is a `Tick`, because timers are checked after each exchange.
    """

    exchange: Exchange
    lease: LeaseRow | None = None
    rows: tuple[LogRow, ...] = ()
    server_uuid: str = ""
    error: str = ""

    @property
    def needs_snapshot(self) -> bool:
        """Whether the log was compacted beyond the member's last entry."""
        return bool(self.rows) and self.rows[0].entry.index > self.exchange.last_index


def checksum_of(entry: Entry) -> bytes:
    header = f"{entry.index} {entry.term} {entry.kind.value} {entry.stamp_ms} "
    return hashlib.blake2b(header.encode() + entry.data, digest_size=16).digest()


def chain_entries(previous: bytes, entries: Iterable[Entry]) -> Iterator[LogRow]:
    """Yield the rows of entries that follow the entry with the checksum `previous`."""
    for entry in entries:
        row = LogRow(entry, previous, checksum_of(entry))
        yield row
        previous = row.checksum


def find_loss(reply: BackendReply, last_term: int, last_checksum: bytes) -> str:
    """Return what the backend has lost or changed; empty if it continues the member's log.

    Args:
        last_term: Term of the member's last entry.
        last_checksum: Its checksum; empty if a snapshot has replaced that entry.
    """
    exchange, rows = reply.exchange, reply.rows
    assert reply.lease is not None, "an empty backend is not compared"
    if not rows or (len(rows) < MAX_READ_ROWS and rows[-1].entry.index < exchange.known_index):
        return f"log entry {exchange.known_index} is missing"
    if reply.lease.term < exchange.known_term:
        return f"its term is {reply.lease.term}, but was {exchange.known_term}"
    if reply.needs_snapshot:
        return ""
    if rows[0].entry.term != last_term or last_checksum not in (b"", rows[0].checksum):
        return f"log entry {exchange.last_index} was replaced"
    expected_rows = chain_entries(rows[0].checksum, (row.entry for row in rows[1:]))
    damaged = (row for row, expected in zip(rows[1:], expected_rows, strict=True) if row != expected)
    return next((f"log entry {row.entry.index} has a wrong checksum" for row in damaged), "")
