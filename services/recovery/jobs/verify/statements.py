"""The definition of a table, and the statements that read its rows as checksums. No I/O.

A key is a tuple with the hexadecimal bytes of each column, so that it returns to a server exactly as it was read.
"""
# ruff: noqa: S608  Names are quoted, and the values of keys are checked.

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from copy import replace
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from services.recovery.core.model.servers.inventory import Table
from services.shared.mysql.dialect import SYSTEM_DATABASES, identifier, literal
from services.shared.mysql.results import Row

Key = tuple[str, ...]
type Range = tuple[Key, Key]
"""The rows after the first key, up to the second one. An empty key is no bound."""

DATABASES: Final = (
    f"SELECT SCHEMA_NAME AS name FROM information_schema.schemata WHERE SCHEMA_NAME NOT IN {SYSTEM_DATABASES}"
)
_INTEGERS: Final = frozenset({"tinyint", "smallint", "mediumint", "int", "bigint"})
_FLOATS: Final = frozenset({"float", "double"})
_ORDINALS: Final = frozenset({"enum", "set", "bit"})
"""Types that an index sorts by their number, and not by their text."""
_NUMBERS: Final = _INTEGERS | _FLOATS | _ORDINALS | {"decimal", "year"}
_VALUES: Final = {
    "float": "CONCAT({}) + 0e0",  # Its text has only six digits.
    "double": "{} + 0e0",  # A dump loses the sign of -0.
    "json": "JSON_EXTRACT(CAST({} AS CHAR), '$')",  # A dump turns the DECIMAL 1.50 into the DOUBLE 1.5.
    "vector": "HEX({})",
}
"""The compared value of a type: what a client reads as text, and what a dump therefore preserves."""
_NUMBER: Final = re.compile(r"-?[0-9.]+(e[-+]?[0-9]+)?")


@dataclass(frozen=True, slots=True)
class Column:
    """A column; `is_converted`: a replica stores its text in another character set."""

    name: str
    data_type: str
    column_type: str
    is_nullable: bool
    collation: str
    is_virtual: bool
    is_converted: bool = False

    @property
    def checksum(self) -> str:
        """A short text that is never NULL: long values would exceed `max_allowed_packet`, and collations do not mix."""
        name = identifier(self.name)
        value = ("CONVERT({} USING utf8mb4)" if self.is_converted else _VALUES.get(self.data_type, "{}")).format(name)
        text = name if self.data_type in _INTEGERS else f"CRC32({value})"
        return f"IFNULL({text}, 'N')" if self.is_nullable else text

    @property
    def as_key(self) -> str:
        number = " + 0e0" if self.data_type in _FLOATS else " + 0" if self.data_type in _ORDINALS else ""
        return f"HEX(CONCAT({identifier(self.name)}{number}))"

    @property
    def _is_binary(self) -> bool:
        return self.data_type.endswith(("binary", "blob"))

    def compared(self, operator: str, part: str) -> str:
        """Return a comparison with a part of a key; raise `ValueError` for a part that the type cannot have."""
        name, value = identifier(self.name), bytes.fromhex(part)
        if self.data_type == "enum" and operator != "=":  # Only equality uses the index.
            last = self.column_type.count("','") + 1
            numbers = range(int(value) + 1, last + 1) if operator == ">" else range(int(value))
            return f"{name} IN ({', '.join(map(str, numbers))})" if numbers else "FALSE"
        if self.data_type in _NUMBERS:
            if not _NUMBER.fullmatch(value.decode()):
                raise ValueError(f"the key {self.name} is not a number")
            return f"{name} {operator} {value.decode()}"
        if self.collation:
            character_set = identifier(self.collation.partition("_")[0])
            return f"{name} {operator} CONVERT(X'{part}' USING {character_set}) COLLATE {identifier(self.collation)}"
        return f"{name} {operator} " + (f"X'{part}'" if self._is_binary else literal(value.decode()))

    def shown(self, part: str) -> str:
        text = bytes.fromhex(part).decode(errors="replace")
        if self._is_binary or not text.isprintable() or "\N{REPLACEMENT CHARACTER}" in text:
            text = f"0x{part}"
        elif self.data_type not in _NUMBERS:
            text = literal(text)
        return f"{self.name}={text}"


@dataclass(frozen=True, slots=True)
class IndexPart:
    """A column of an index; its name is empty for an expression, and `prefix` is 0 for the whole value."""

    column: str
    prefix: int
    is_descending: bool


@dataclass(frozen=True, slots=True)
class Index:
    """A unique index."""

    name: str
    parts: tuple[IndexPart, ...]


@dataclass(frozen=True)  # No slots: derived values are stored in `__dict__`.
class Definition:
    """What the statements need to know of a table. A view has no engine."""

    table: Table
    engine: str
    columns: tuple[Column, ...]
    indexes: tuple[Index, ...]

    @cached_property
    def digest(self) -> str:
        return hashlib.sha256(repr(self).encode()).hexdigest()[:16]

    @cached_property
    def index(self) -> Index | None:
        """The index that identifies rows: the primary key, or a unique one without NULL."""
        names = {column.name for column in self.columns if not column.is_nullable}
        unique = (index for index in self.indexes if names >= {p.column for p in index.parts})
        return min(unique, key=lambda index: (index.name != "PRIMARY", len(index.parts)), default=None)

    @cached_property
    def _key(self) -> list[tuple[Column, bool]]:
        by_name = {column.name: column for column in self.columns}
        return [(by_name[part.column], part.is_descending) for part in (self.index.parts if self.index else ())]

    def missing_in(self, copy: Definition | None) -> str:
        """Return what a replica lacks to store the values of this table; empty = nothing."""
        if copy is None:
            return "it"
        names = {column.name.lower() for column in copy.columns}
        missing = (column for column in self.columns if not column.is_virtual and column.name.lower() not in names)
        return next((f"the column {column.name}" for column in missing), "")

    def shared_with(self, copy: Definition) -> Definition:
        """Return a definition whose statements read the same values, in the same order, on a replica."""
        collations = {column.name.lower(): column.collation for column in copy.columns}
        other = {column.name for column in self.columns if collations.get(column.name.lower()) != column.collation}
        columns = (
            replace(column, is_converted=True) if column.name in other and column.collation else column
            for column in self.columns
        )
        indexes = (
            index
            for index in self.indexes
            if index in copy.indexes and other.isdisjoint(part.column for part in index.parts)
        )
        return replace(self, columns=tuple(columns), indexes=tuple(indexes))

    def select_boundary(self, span: Range, row_count: int) -> str:
        """Selects the key after this many rows of a range; no row if it has fewer."""
        return f"SELECT {self._key_text} AS k {self._from(self._within(span))} {self._order} LIMIT {row_count - 1}, 1"

    def select_sum(self, span: Range) -> str:
        """SUM, because BIT_XOR would cancel equal rows of a table without a key. MySQL 9.6 has no MD5."""
        return f"SELECT COUNT(*) AS n, SUM({self._checksum}) AS crc {self._from(self._within(span))}"

    def select_range(self, span: Range, limit: int) -> str:
        return f"{self._select_rows(self._within(span))} {self._order} LIMIT {limit}"

    def select_keys(self, keys: Iterable[Key]) -> str:
        return self._select_rows(" OR ".join(" AND ".join(self._equal(key)) for key in keys))

    def shown(self, key: Key) -> str:
        """Return a key as an SQL condition."""
        return " AND ".join(column.shown(part) for (column, _), part in zip(self._key, key, strict=True))

    def _select_rows(self, condition: str) -> str:
        return f"SELECT {self._key_text} AS k, {self._checksum} AS crc {self._from(condition)}"

    @property
    def _checksum(self) -> str:
        """CRC32 is linear, so the same change in two rows could cancel. A second one, of its digits, is not."""
        stored = (column.checksum for column in self.columns if not column.is_virtual)
        return f"CRC32(CRC32(CONCAT_WS(',', {', '.join(stored)})))"

    @property
    def _key_text(self) -> str:
        return f"CONCAT_WS(',', {', '.join(column.as_key for column, _ in self._key)})" if self._key else "''"

    @property
    def _order(self) -> str:
        """The names are qualified, because an alias of the same name would take precedence."""
        terms = [f"t.{identifier(column.name)}{' DESC' * is_descending}" for column, is_descending in self._key]
        return f"ORDER BY {', '.join(terms)}" if terms else ""

    def _from(self, condition: str) -> str:
        hint = f" FORCE INDEX ({identifier(self.index.name)})" if self.index and self.index.name == "PRIMARY" else ""
        return f"FROM {'.'.join(map(identifier, self.table))} AS t{hint} WHERE {condition}"

    def _equal(self, key: Key) -> list[str]:
        return [column.compared("=", part) for (column, _), part in zip(self._key, key, strict=True)]

    def _within(self, span: Range) -> str:
        low, high = span
        after = self._beyond(low, is_after=True) if low else "TRUE"
        up_to = f"{self._beyond(high, is_after=False)} OR {' AND '.join(self._equal(high))}" if high else "TRUE"
        return f"({after}) AND ({up_to})"

    def _beyond(self, key: Key, *, is_after: bool) -> str:
        """Spelled out, because the optimiser finds no range for `(a, b) > (1, 2)`."""
        equal = self._equal(key)
        return " OR ".join(
            " AND ".join((*equal[:place], column.compared("<" if is_after is is_descending else ">", key[place])))
            for place, (column, is_descending) in enumerate(self._key)
        )


def key_of(row: Row) -> Key:
    return tuple(_text(row["k"]).split(","))


def select_tables(database: str) -> str:
    return (
        "SELECT TABLE_NAME AS name, TABLE_ROWS AS n FROM information_schema.tables"
        f" WHERE TABLE_SCHEMA = {literal(database)} AND TABLE_TYPE <> 'TEMPORARY'"
    )


def select_definition(table: Table) -> tuple[str, ...]:
    where = f"WHERE TABLE_SCHEMA = {literal(table.database)} AND TABLE_NAME = {literal(table.name)}"
    return (
        f"SELECT ENGINE FROM information_schema.tables {where}",
        "SELECT COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, IS_NULLABLE, COLLATION_NAME, EXTRA"
        f" FROM information_schema.columns {where} ORDER BY ORDINAL_POSITION",
        "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART, COLLATION"
        f" FROM information_schema.statistics {where} AND NON_UNIQUE = 0 ORDER BY SEQ_IN_INDEX",
    )


def definition_of(table: Table, results: Sequence[Sequence[Row]]) -> Definition | None:
    """Return a definition from the results of `select_definition`; None: there is no such table."""
    tables, column_rows, index_rows = results
    if not tables:
        return None
    columns = tuple(map(_column, column_rows))
    names = {"", *(column.name for column in columns)}
    parts = defaultdict[str, list[IndexPart]](list)
    for row in index_rows:
        if (name := _text(row["COLUMN_NAME"])) in names:  # Some versions of MariaDB list the hidden `row_end`.
            part = IndexPart(name, int(row["SUB_PART"] or 0), row["COLLATION"] == "D")
            parts[_text(row["INDEX_NAME"])].append(part)
    indexes = tuple(Index(index, tuple(parts[index])) for index in sorted(parts))
    return Definition(table, _text(tables[0]["ENGINE"]), columns, indexes)


def _column(row: Row) -> Column:
    return Column(
        _text(row["COLUMN_NAME"]),
        _text(row["DATA_TYPE"]).lower(),
        _text(row["COLUMN_TYPE"]),
        row["IS_NULLABLE"] == "YES",
        _text(row["COLLATION_NAME"]).replace("utf8mb3_", "utf8_"),
        "virtual" in _text(row["EXTRA"]).lower(),
    )


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else "" if value is None else str(value)
