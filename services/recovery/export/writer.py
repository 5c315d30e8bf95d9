"""Writes the files of an export in two passes: a copy of the errant events, then SQL and JSON from that copy."""

import json
import shutil
import sqlite3
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from itertools import groupby, islice
from pathlib import Path
from tempfile import NamedTemporaryFile, SpooledTemporaryFile
from typing import IO, Final

from services.recovery.export import events
from services.recovery.export.conflicts import Conflict, Conflicts, unknown
from services.recovery.export.errors import Incomplete
from services.recovery.export.events import Event
from services.recovery.export.rows import OPERATIONS, TableMap, read_rows
from services.recovery.export.statements import Query, variable_sql
from services.recovery.export.tables import Table, read_table
from services.recovery.export.transactions import only_on
from services.shared.mysql.binlog import GTIDS, MAGIC, Kind
from services.shared.mysql.connect import MysqlConnection
from services.shared.runtime.private_files import create_private

_EVENTS: Final = "errant.binlog"
_SESSION: Final = (
    "SET NAMES utf8mb4, time_zone = '+00:00', timestamp = DEFAULT, foreign_key_checks = 1,"
    " sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES';\n"
)
_REPLAY: Final = """\
-- Errant transactions of {server} without a known conflict on {primary}.
-- Read them, then run them once on the primary: mysql --binary-mode < replay.sql
-- Triggers and cascading foreign keys run again; their effect on the primary is unknown.
"""
_REVIEW: Final = """\
-- Errant transactions of {server} that conflict with {primary}, or could not be checked.
-- Do not run this file as it is: correct or delete each change that has a comment.
"""
_IN_MEMORY: Final = 1 << 20
_ROWS_PER_CHECK: Final = 100
_END_OF_STATEMENT: Final = 1
_NO_FOREIGN_KEY_CHECKS: Final = 2


@dataclass(slots=True)
class LogIndex:
    """What later events mean for earlier ones. Errant transactions are numbered from 1.

    Attributes:
        redefined: For each name in DDL, the last errant transaction before that statement.
        open_xa: Transactions that are a part of an XA transaction which was not both prepared and committed here.
    """

    transactions: int = 0
    redefined: dict[str, int] = field(default_factory=dict)
    open_xa: set[int] = field(default_factory=set)
    _prepared: dict[str, int] = field(default_factory=dict)

    def add(self, event: Event, *, errant: bool) -> None:
        """Record the next event of the log."""
        if event.kind in GTIDS:
            self.transactions += errant
        elif event.kind == Kind.XA_PREPARE and errant and event.body[0]:  # XA COMMIT ... ONE PHASE.
            self.open_xa.discard(self._prepared.popitem()[1])
        elif event.kind == Kind.QUERY and self.transactions:
            query = Query.parse(event)
            if query.begins(r"ALTER|DROP|RENAME|CREATE\s+OR\s+REPLACE"):
                self.redefined.update(dict.fromkeys(query.names, self.transactions - errant))
            elif errant and query.begins("XA (END|COMMIT|ROLLBACK)"):
                self._add_xa(*query.text.split()[1:3])

    def _add_xa(self, verb: str, xid: str) -> None:
        prepared = self._prepared.pop(xid, None)
        if verb == "END":
            self._prepared[xid] = self.transactions
        if verb == "END" or prepared is None:
            self.open_xa.add(self.transactions)
        elif verb == "COMMIT":
            self.open_xa.discard(prepared)


def copy_events(log: Iterable[tuple[str, Event]], directory: Path, progress: Callable[[str], None]) -> LogIndex:
    """Write the errant events of `read_log` as a file that mysqlbinlog can read."""
    index = LogIndex()
    with create_private(directory / _EVENTS) as copy:
        copy.write(MAGIC)
        for gtid, logged in log:
            progress(f"reading the binary log: {index.transactions} errant transactions so far")
            if gtid or logged.kind == Kind.FORMAT_DESCRIPTION:
                copy.write(logged.raw)
            if gtid or logged.kind in (Kind.QUERY, Kind.COMPRESSED_QUERY):
                for event in events.uncompressed(logged):
                    index.add(event, errant=bool(gtid))
    return index


@dataclass(frozen=True, slots=True)
class _Transaction:
    number: int
    gtid: str
    time: str


@dataclass(frozen=True, slots=True)
class _Change:
    sql: str
    record: dict[str, object]
    conflict: Conflict | None


def _transactions(copy: IO[bytes]) -> Iterator[tuple[_Transaction, Iterator[Event]]]:
    current = _Transaction(0, "", "")

    def transaction_of(event: Event) -> _Transaction:
        nonlocal current
        if event.kind in GTIDS:
            time = f"{datetime.fromtimestamp(event.timestamp, UTC):%FT%TZ}"
            current = _Transaction(current.number + 1, events.gtid_of(event), time)
        return current

    copy.seek(len(MAGIC))
    log = (event for event in events.parse(events.split(copy)) if event.kind != Kind.FORMAT_DESCRIPTION)
    return groupby((event for logged in log for event in events.uncompressed(logged)), transaction_of)


class _Decoder:
    """Turns the events of transactions into checked changes."""

    def __init__(self, servers: tuple[MysqlConnection, ...], index: LogIndex, conflicts: Conflicts) -> None:
        self._servers = servers
        self._index = index
        self._conflicts = conflicts
        self._read_table = lru_cache(maxsize=1024)(read_table)

    def changes(self, transaction: _Transaction, log: Iterable[Event]) -> Iterator[_Change]:
        open_xa = transaction.number in self._index.open_xa
        doubt = unknown("its XA transaction was not committed, or was prepared on both servers") if open_xa else None
        maps: dict[bytes, TableMap] = {}
        changed_tables: set[bytes] = set()
        variables = ""
        for event in log:
            if event.kind == Kind.TABLE_MAP:
                maps[event.body[:6]] = TableMap.parse(event)
            elif event.kind in OPERATIONS:
                table_id, flags = struct.unpack_from("<6sH", event.body)
                changed_tables.add(table_id)
                triggers = maps[table_id].has_triggers or len(changed_tables) > 1
                repeated = unknown("a trigger or cascade may repeat a part of this statement") if triggers else None
                yield from self._rows(transaction, event, maps[table_id], flags, doubt or repeated)
                if flags & _END_OF_STATEMENT:
                    changed_tables.clear()
            elif event.kind in (Kind.INTVAR, Kind.RAND, Kind.USER_VAR):
                variables += variable_sql(event)
            elif event.kind == Kind.QUERY:
                query = Query.parse(event)
                if not query.changes_nothing and (open_xa or not query.begins("XA")):
                    text = query.text.encode(errors="surrogateescape").decode(errors="backslashreplace")
                    conflict = self._conflicts.of_statement(transaction.gtid, query)
                    yield _Change(
                        variables + query.sql() + _SESSION,
                        {"operation": "statement", "database": query.database, "statement": text},
                        doubt or conflict,
                    )
                    variables = ""
            elif event.kind not in events.WITHOUT_CHANGES:
                raise Incomplete(
                    f"{transaction.gtid} has an event of type {event.kind}, which cannot be decoded; use mysqlbinlog"
                )

    def _rows(
        self, transaction: _Transaction, event: Event, logged: TableMap, flags: int, doubt: Conflict | None
    ) -> Iterator[_Change]:
        table, outdated = self._definition(transaction, logged)
        rows = read_rows(event, logged, table)
        # Without a key, each check scans the table and may use up the time limit of a statement.
        while batch := list(islice(rows, _ROWS_PER_CHECK if table.key else 1)):
            for row, conflict in zip(batch, self._conflicts.of_rows(transaction.gtid, batch), strict=True):
                sql = row.sql()
                if flags & _NO_FOREIGN_KEY_CHECKS:
                    sql = f"SET foreign_key_checks = 0;\n{sql}SET foreign_key_checks = 1;\n"
                yield _Change(sql, {"operation": OPERATIONS[event.kind], **row.json()}, outdated or doubt or conflict)

    def _definition(self, transaction: _Transaction, logged: TableMap) -> tuple[Table, Conflict | None]:
        """Return the best definition for logged rows, with a conflict if it may not be the one that they had."""
        certain = transaction.number > self._index.redefined.get(logged.name.lower(), 0)
        for server in self._servers:
            if logged.fits(table := self._read_table(server, logged.database, logged.name)):
                return table, None if certain else unknown("the table was altered later: check the names of columns")
            certain = False
        return logged.numbered(), unknown("no readable table has these columns, so their names and signs are unknown")


def write_changes(
    server: MysqlConnection,
    primary: MysqlConnection,
    index: LogIndex,
    directory: Path,
    progress: Callable[[str], None],
    *,
    hides_divergence: bool,
) -> Counter[str]:
    """Write SQL and JSON for the events of `copy_events`; return the counts of `Export`.

    Args:
        hides_divergence: The GTIDs do not show what the primary has written since: they were rewound, or reused.
    """
    counts = Counter(transactions=index.transactions)
    with (
        (directory / _EVENTS).open("rb") as copy,
        create_private(directory / "replay.sql") as replay,
        create_private(directory / "review.sql") as review,
        create_private(directory / "changes.jsonl") as records,
        NamedTemporaryFile(dir=directory) as scratch_file,
        closing(sqlite3.connect(scratch_file.name)) as scratch,
    ):
        for file, header in ((replay, _REPLAY), (review, _REVIEW)):
            file.write((header.format(server=server.key, primary=primary.key) + _SESSION).encode())
        conflicts = Conflicts(primary, scratch, diverged=hides_divergence or bool(only_on(primary, server).required()))
        decoder = _Decoder((server, primary), index, conflicts)
        for transaction, log in _transactions(copy):
            # The last change may still decide to which file the transaction belongs.
            with SpooledTemporaryFile(_IN_MEMORY, dir=str(directory)) as sql:
                target = replay
                for change in decoder.changes(transaction, log):
                    progress(f"comparing transaction {transaction.number} of {index.transactions} with the primary")
                    counts["statements" if "statement" in change.record else "rows"] += 1
                    if change.conflict:
                        target = review
                        counts["conflicts"] += 1
                        sql.write(f"-- {change.conflict.kind}: {' '.join(change.conflict.reason.split())}\n".encode())
                    sql.write(change.sql.encode(errors="surrogateescape"))
                    records.write(_json_line(transaction, change))
                if target is review:
                    conflicts.withhold(transaction.gtid)
                    counts["withheld"] += 1
                sql.seek(0)
                target.write(f"\n-- {transaction.gtid} at {transaction.time}\nBEGIN;\n".encode())
                shutil.copyfileobj(sql, target)
                target.write(b"COMMIT;\n")
    return counts


def _json_line(transaction: _Transaction, change: _Change) -> bytes:
    record = {"gtid": transaction.gtid, "time": transaction.time, **change.record, "conflict": None}
    if change.conflict:
        record |= {"conflict": change.conflict.kind, "reason": change.conflict.reason}
    return json.dumps(record, ensure_ascii=False).encode() + b"\n"
