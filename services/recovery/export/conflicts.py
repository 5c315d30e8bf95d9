"""Decides whether an errant change can be repeated on the primary.

The first change of a row is compared with the primary's current row. Later changes of that row follow the transaction
that changed it last: if that one is withheld from the replay, they are, too.
"""

import hashlib
import sqlite3
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from services.recovery.export.rows import Image, RowChange, assignments
from services.recovery.export.statements import Query
from services.recovery.export.values import NULL
from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.errors import AccessDenied, PrivilegeMissing, StatementFailed

_NO_SUCH_TABLE: Final = (1049, 1146)
_MAX_CHECK: Final = 1 << 20
_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    CREATE TABLE touched (digest BLOB PRIMARY KEY, gtid TEXT) WITHOUT ROWID;
    CREATE TABLE withheld (gtid TEXT PRIMARY KEY) WITHOUT ROWID;
"""


@dataclass(frozen=True, slots=True)
class Conflict:
    """Why a change is not replayed; docs/reference/copies.md lists the kinds."""

    kind: str
    reason: str


def unknown(reason: str) -> Conflict:
    """Return the conflict of a change that could not be checked."""
    return Conflict("unknown", reason)


_CHANGED: Final = Conflict("row_changed", "the row was changed or deleted on the primary")


class Conflicts:
    """Checks changes in the order of the log. Its state is in a scratch database, so that memory is bounded."""

    def __init__(self, primary: MysqlConnection, scratch: sqlite3.Connection, *, diverged: bool) -> None:
        """Create it; `diverged`: the primary has transactions that the exported server lacks."""
        self._primary = primary
        self._scratch = scratch
        self._diverged = diverged
        self._unreadable: dict[str, Conflict | None] = {}
        self._any_withheld = False
        scratch.executescript(_SCHEMA)

    def withhold(self, gtid: str) -> None:
        """Record that a transaction is not replayed."""
        self._any_withheld = True
        self._scratch.execute("INSERT OR IGNORE INTO withheld VALUES (?)", (gtid,))

    def of_statement(self, gtid: str, query: Query) -> Conflict | None:
        """Return the conflict of a statement, if it has one."""
        if query.begins("SAVEPOINT"):
            return None
        for name in query.names:
            if not self._dependency(name):
                self._touch(name, gtid)
        only_adds = query.begins(r"CREATE\s+(TABLE|DATABASE|SCHEMA)") and "select" not in query.names
        if only_adds or not (self._diverged or self._any_withheld):
            return None
        return unknown("it was logged as a statement, so its rows cannot be compared with the primary's")

    def of_rows(self, gtid: str, changes: Sequence[RowChange]) -> list[Conflict | None]:
        """Return the conflict of each change of one table, with at most one round trip to the primary."""
        table, conflicts = changes[0].table, []
        checks: list[tuple[int, str, Conflict]] = []
        # A statement that is replayed first changes what the primary has now.
        after_statement = self._is_touched(table.name.lower())
        for index, change in enumerate(changes):
            if self._diverged or not after_statement:
                checks += [(index, condition, conflict) for condition, conflict in self._checks(change)]
            keys = [*_keys(change, change.before or {}), *_keys(change, change.result)]
            dependencies = map(self._dependency, (table.name.lower(), *keys, *_parents(change)))
            conflicts.append(next(filter(None, dependencies), None) or self._doubt(change))
            for key in keys:
                self._touch(key, gtid)
        if any(len(condition) > _MAX_CHECK for _, condition, _ in checks):
            return [conflict or unknown("a row is too large to compare") for conflict in conflicts]
        if checks and str(table) not in self._unreadable:
            try:
                results = self._primary.query_each(*(f"SELECT {condition} AS hit" for _, condition, _ in checks))
            except (AccessDenied, PrivilegeMissing, StatementFailed) as error:
                created = error.number in _NO_SUCH_TABLE and after_statement
                self._unreadable[str(table)] = None if created else unknown(f"the check failed: {error}")
            else:
                for (index, _, conflict), rows in zip(checks, results, strict=True):
                    if rows[0]["hit"]:
                        conflicts[index] = conflict
        return [conflict or self._unreadable.get(str(table)) for conflict in conflicts]

    def _checks(self, change: RowChange) -> Iterator[tuple[str, Conflict]]:
        """Yield conditions on the primary, each with the conflict that it proves."""
        table, old_keys = change.table, _keys(change, change.before or {})
        exists = f"EXISTS (SELECT 1 FROM {table} WHERE"
        if change.before and not any(map(self._is_touched, old_keys)):
            yield f"NOT {exists} {change.unchanged()})", _CHANGED
        for columns in table.unique_keys:
            condition = _match(change.result, columns, columns)
            key = f"{table} {condition}"
            if condition and key not in old_keys and not self._is_touched(key):
                reused = Conflict("key_reused", f"the primary has a row with the same {', '.join(columns)}")
                yield f"{exists} {condition})", reused
        if not table.unique_keys and not change.before:
            yield f"{exists} FALSE)", _CHANGED  # Fails if the table is missing.

    def _doubt(self, change: RowChange) -> Conflict | None:
        if not all(value.exact for image in (change.before, change.after) if image for value in image.values()):
            return unknown("a JSON document has a date, time or binary value, which is exported as a string")
        table, before = change.table, change.before
        partial = before and any(column.name not in before and not column.generated for column in table.columns)
        if before and partial and self._diverged and not any(map(self._is_touched, _keys(change, before))):
            return unknown("the log lacks the former values of the row, because binlog_row_image is not FULL")
        return None

    def _touch(self, key: str, gtid: str) -> None:
        self._scratch.execute("REPLACE INTO touched VALUES (?, ?)", (_digest(key), gtid))

    def _is_touched(self, key: str) -> bool:
        return bool(self._scratch.execute("SELECT 1 FROM touched WHERE digest = ?", (_digest(key),)).fetchone())

    def _dependency(self, key: str) -> Conflict | None:
        select = "SELECT gtid FROM touched JOIN withheld USING (gtid) WHERE digest = ?"
        row = self._scratch.execute(select, (_digest(key),)).fetchone()
        return Conflict("dependent", f"it depends on {row[0]}, which is not replayed") if row else None


def _digest(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=16).digest()


def _match(image: Image, columns: Sequence[str], names: Sequence[str]) -> str:
    """Return the condition that `names` have the values of `columns`; empty if one is NULL or was not logged."""
    values = {name: image.get(column, NULL) for name, column in zip(names, columns, strict=True)}
    return "" if NULL in values.values() else " AND ".join(assignments(values))


def _keys(change: RowChange, image: Image) -> list[str]:
    """Return texts that identify a row: one for each unique key, and the whole row if the table has no key."""
    conditions = [_match(image, columns, columns) for columns in change.table.unique_keys]
    if not change.table.key:
        conditions.append(" AND ".join(assignments(image)))
    return [f"{change.table} {condition}" for condition in conditions if condition]


def _parents(change: RowChange) -> list[str]:
    return [
        f"{key.parent} {_match(change.result, key.columns, key.parent_columns)}" for key in change.table.foreign_keys
    ]
