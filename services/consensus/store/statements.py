"""The writing statements, in the SQL of the driver: SQLAlchemy Core would take a fifth of the time.

SQLite's driver releases and reacquires the GIL for each execution, and competes for it with the event loop. Multi-row
statements need fewer executions and take two thirds of the time.

Data that a member must not misread has a checksum (S7): log entries, identity, vote, positions. CRC-32C is designed for
storage, and computed in hardware on all supported machines. The position of a store is small enough to keep in memory,
and sufficient to tell whether a transaction was committed.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from copy import replace
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import google_crc32c
import sqlalchemy as sa

from services.consensus.core.raft.model import (
    MILLISECOND,
    NO_MEMBERS,
    Configuration,
    Entry,
    HardState,
    LogMark,
    encode_configuration,
)
from services.consensus.core.state.machine import Mark
from services.consensus.core.state.rows import SHAPES, Change, Row
from services.consensus.store import tables
from services.consensus.store_writes import Install, StoreWrite


def checksum_of_entry(index: int, term: int, kind: str, stamp_ms: int, data: bytes) -> int:
    """Return the checksum of a log entry, including its position in the log; `kind` as it is stored."""
    return int(google_crc32c.value(b"%d,%d,%s,%d," % (index, term, kind.encode("ascii"), stamp_ms) + data))


def checksum_of_row(values: Iterable[int | str | bytes | None]) -> int:
    """Return the checksum of a row's other columns, in the order of the table."""
    return int(google_crc32c.value(b"\0".join(map(_bytes_of, values))))


def _bytes_of(value: int | str | bytes | None) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode("utf-8")


_TOGETHER: Final = (64, 8, 1)
"""Numbers of rows per statement; only a few, so that all statements stay prepared."""


class RowStatement:
    """An `INSERT` or `REPLACE` of complete rows."""

    def __init__(self, text: str, *, merged_by_driver: bool) -> None:
        """Bind the statement for one row, which must end with `VALUES (…)`."""
        head, _, values = text.rpartition("VALUES")
        self._text = text
        self._texts = {count: f"{head}VALUES{','.join([values] * count)}" for count in _TOGETHER}
        self._merged_by_driver = merged_by_driver

    def execute(self, cursor: Any, rows: Sequence[Sequence[object]]) -> None:
        """Write the rows, in order."""
        if self._merged_by_driver:
            cursor.executemany(self._text, rows)
            return
        begin = 0
        for count, text in self._texts.items():
            for at in range(begin, len(rows) - count + 1, count):
                cursor.execute(text, tuple(chain.from_iterable(rows[at : at + count])))
                begin = at + count


@dataclass(frozen=True, slots=True)
class StoredMember:
    """Owner of a store.

    Attributes:
        group_id: Identity of the group; empty = created to join a group that is not known yet.
        incarnation: Random id from the creation of the store.
        group_name: Name in the settings at its creation; empty = not known.
        quarantine: Why the store must not be trusted (A4); empty = it can be.
    """

    group_id: str
    member_id: int
    incarnation: str
    group_name: str = ""
    quarantine: str = ""


@dataclass(frozen=True, slots=True)
class StorePosition:
    """State after the last transaction.

    Attributes:
        member: Row of `raft_member`.
        hard_state: Row of `raft_vote`; the promise in whole milliseconds.
        log_mark: Last entry that was removed from the log.
        mark: Position of the state rows.
        last_index: Index of the last entry; that of the log mark if the log is empty.
        last_checksum: Checksum of the last entry; 0 if the log is empty.
    """

    member: StoredMember
    hard_state: HardState
    log_mark: LogMark
    mark: Mark
    last_index: int
    last_checksum: int


_SLICE: Final = 1_000
"""Maximum number of rows that one statement deletes or inserts, so that none takes long."""
LogRow = tuple[int, int, str, int, int, bytes]
"""Index, term, kind, timestamp, checksum, data."""
_LAST: Final = "SELECT log_index, crc32c FROM raft_log WHERE log_index = (SELECT max(log_index) FROM raft_log)"


class Statements:
    """Carries out a `StoreWrite` on a cursor, within a transaction."""

    def __init__(self, dialect: sa.Dialect) -> None:
        def text(statement: Any) -> str:
            return str(statement.compile(dialect=dialect))

        def rows(statement: str) -> RowStatement:
            return RowStatement(statement, merged_by_driver=dialect.name != "sqlite")

        def replace_row(table: sa.Table) -> RowStatement:
            # Both databases support REPLACE. It is safe here: no table has foreign keys or auto-increment columns.
            return rows(text(table.insert()).replace("INSERT INTO", "REPLACE INTO", 1))

        def update(table: sa.Table, *columns: str) -> str:
            return text(table.update().ordered_values(*((column, sa.bindparam(f"new_{column}")) for column in columns)))

        log_index = tables.raft_log.c.log_index
        self._insert = rows(text(tables.raft_log.insert()))
        self._truncate = text(tables.raft_log.delete().where(log_index >= sa.bindparam("start")))
        self._forget = text(tables.raft_log.delete().where(log_index <= sa.bindparam("end")))
        self._term = text(sa.select(tables.raft_log.c.term).where(log_index == sa.bindparam("place")))
        self._vote = update(tables.raft_vote, "current_term", "voted_for", "promise_max_ms", "crc32c")
        self._member = update(tables.raft_member, "group_id", "quarantine", "crc32c")
        self._mark = update(tables.raft_mark, *tables.MARK_COLUMNS)
        self._put = {name: replace_row(table) for name, table in tables.STATE_TABLES.items()}
        self._add = {name: rows(text(table.insert())) for name, table in tables.STATE_TABLES.items()}
        self._delete = {
            name: text(table.delete().where(*(table.c[key] == sa.bindparam(f"key_{key}") for key in SHAPES[name].key)))
            for name, table in tables.STATE_TABLES.items()
        }
        self._empty = {name: text(table.delete()) for name, table in tables.STATE_TABLES.items()}
        # On a server, a statement must finish before the connection times out.
        self._limit = "" if dialect.name == "sqlite" else f" LIMIT {_SLICE}"
        self.select: Final = {
            name: text(sa.select(table).order_by(*table.primary_key.columns))
            for name, table in tables.STATE_TABLES.items()
        }
        """SELECT of all rows in primary key order, by state table."""
        count = tables.raft_member.c.probe_count
        self.probe: Final = text(tables.raft_member.update().values(probe_count=count + sa.literal_column("1")))
        self._encoded: tuple[Configuration, str | None] = (NO_MEMBERS, None)

    def write(self, cursor: Any, write: StoreWrite, before: StorePosition, compact_to: LogMark) -> StorePosition:
        """Carry out a write, and return the new position; the log gets no gap, and the rows match it (S3, S4).

        Args:
            cursor: Cursor in a transaction.
            before: Position of the store before the write.
            compact_to: Remove the log up to this position once the state rows have reached it; never moves the log mark
                back.
        """
        member = self._write_member(cursor, write, before.member)
        hard_state = self._write_vote(cursor, write.hard_state, before.hard_state)
        if write.truncate_from is not None:
            cursor.execute(self._truncate, (write.truncate_from,))
        mark, log_mark = write.mark or before.mark, before.log_mark
        if write.install is not None:
            log_mark = self._install(cursor, write.install)
            mark = write.mark or write.install.mark
        rows = [entry_row(entry) for entry in write.entries]
        if rows:
            self._insert.execute(cursor, rows)
        self._change(cursor, write.changes)
        assert mark.applied_index >= before.mark.applied_index, "I16: the applied index never decreases"
        # State rows may lag behind the applied index; until they are written, only the log has these changes (S4).
        if log_mark.index < compact_to.index <= mark.applied_index:
            log_mark = compact_to
        if (mark, log_mark) != (before.mark, before.log_mark):
            cursor.execute(self._mark, self.mark_row(mark, log_mark))
        last_index, last_checksum = self._last(cursor, write, rows, before, log_mark)
        return StorePosition(member, hard_state, log_mark, mark, last_index, last_checksum)

    def forget(self, cursor: Any, up_to: int) -> None:
        """Delete log rows up to an index."""
        cursor.execute(self._forget, (up_to,))

    def mark_row(self, mark: Mark, log_mark: LogMark) -> tuple[int | str | bytes | None, ...]:
        """Return the row of `raft_mark`, without its id."""
        if mark.configuration is not self._encoded[0]:
            data = encode_configuration(mark.configuration)
            self._encoded = (mark.configuration, data.decode("ascii"))
        configuration = None if mark.configuration == NO_MEMBERS else self._encoded[1]
        head = (mark.applied_index, mark.applied_term, mark.time_ms, mark.digest, log_mark.index, log_mark.term)
        checksum = checksum_of_row((*head, mark.configuration_index, configuration))
        return (*head, mark.configuration_index, checksum, configuration)

    def _write_member(self, cursor: Any, write: StoreWrite, before: StoredMember) -> StoredMember:
        if not (write.group_id or write.quarantine):
            return before
        member = replace(
            before,
            group_id=before.group_id or write.group_id,
            quarantine=before.quarantine or write.quarantine[: tables.TEXT_CHARACTERS],
        )
        if member != before:
            cursor.execute(self._member, (member.group_id, member.quarantine, member_checksum(member)))
        return member

    def _write_vote(self, cursor: Any, hard_state: HardState | None, before: HardState) -> HardState:
        if hard_state is None:
            return before
        row = vote_row(hard_state)
        cursor.execute(self._vote, row)
        return HardState(row[0], row[1], row[2] * MILLISECOND)

    def _install(self, cursor: Any, install: Install) -> LogMark:
        for name in tables.STATE_TABLES:
            self._delete_many(cursor, self._empty[name], ())
            rows = install.tables.get(name, ())
            for start in range(0, len(rows), _SLICE):
                self._add[name].execute(cursor, rows[start : start + _SLICE])
        log_mark = LogMark(install.mark.applied_index, install.mark.applied_term)
        cursor.execute(self._term, (log_mark.index,))
        row = cursor.fetchone()
        if row is not None and row[0] == log_mark.term:
            self._delete_many(cursor, self._forget, (log_mark.index,))
        else:
            self._delete_many(cursor, self._truncate, (0,))
        return log_mark

    def _delete_many(self, cursor: Any, statement: str, parameters: tuple[int, ...]) -> None:
        cursor.execute(statement + self._limit, parameters)
        while self._limit and cursor.rowcount >= _SLICE:
            cursor.execute(statement + self._limit, parameters)

    def _change(self, cursor: Any, changes: Iterable[Change]) -> None:
        newest: dict[str, dict[Row, Row | None]] = defaultdict(dict)
        for change in changes:
            newest[change.table][change.key] = change.row
        for name, rows in newest.items():
            gone = [key for key, row in rows.items() if row is None]
            if gone:
                cursor.executemany(self._delete[name], gone)
            kept = [row for row in rows.values() if row is not None]
            if kept:
                self._put[name].execute(cursor, kept)

    def _last(
        self, cursor: Any, write: StoreWrite, rows: Sequence[LogRow], before: StorePosition, log_mark: LogMark
    ) -> tuple[int, int]:
        if rows:
            index, _, _, _, checksum, _ = rows[-1]
            row = (index, checksum)
        elif write.truncate_from is None and write.install is None:
            row = (before.last_index, before.last_checksum)
        else:
            row = last_row(cursor)
        return row if row[0] > log_mark.index else (log_mark.index, 0)


def last_row(cursor: Any) -> tuple[int, int]:
    """Return index and checksum of the last log row; zeros when there is none."""
    cursor.execute(_LAST)
    row = cursor.fetchone()
    return (row[0], row[1]) if row else (0, 0)


def vote_row(state: HardState) -> tuple[int, int, int, int]:
    """Return the row of `raft_vote`, without its id."""
    # Rounded up: a promise must never be recorded as shorter than it was.
    head = (state.current_term, state.voted_for, -(-state.promise_max_ns // MILLISECOND))
    return (*head, checksum_of_row(head))


def member_checksum(member: StoredMember) -> int:
    """Return the checksum of a row of `raft_member`."""
    return checksum_of_row(
        (member.group_id, member.member_id, member.incarnation, member.group_name, member.quarantine)
    )


def entry_row(entry: Entry) -> LogRow:
    kind = entry.kind.value
    checksum = checksum_of_entry(entry.index, entry.term, kind, entry.stamp_ms, entry.data)
    return (entry.index, entry.term, kind, entry.stamp_ms, checksum, entry.data)


def entry_checksum(entry: Entry) -> int:
    return checksum_of_entry(entry.index, entry.term, entry.kind.value, entry.stamp_ms, entry.data)
