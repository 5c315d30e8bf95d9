"""Definitions of tables. With default settings, a binary log has neither names of columns nor keys."""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.dialect import identifier, literal
from services.shared.mysql.results import Row


@dataclass(frozen=True, slots=True)
class Column:
    """A column. `charset` is empty for binary data; `labels` are those of an ENUM or SET, if they are known."""

    name: str
    data_type: str = ""
    unsigned: bool = False
    charset: str = ""
    generated: bool = False
    labels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """Columns that refer to those of a parent table, whose name is quoted."""

    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Table:
    """A table.

    Attributes:
        key: The columns that identify a row; empty if there are none.
        unique_keys: All unique keys, including `key`.
        hidden: How many further columns the log may have, for indexes on expressions or hashes.
    """

    database: str
    name: str
    columns: tuple[Column, ...]
    key: tuple[str, ...] = ()
    unique_keys: tuple[tuple[str, ...], ...] = ()
    foreign_keys: tuple[ForeignKey, ...] = ()
    hidden: int = 0

    def __str__(self) -> str:
        return f"{identifier(self.database)}.{identifier(self.name)}"


def read_table(server: MysqlConnection, database: str, name: str) -> Table:
    """Return the current definition of a table; it has no columns if it is missing or the account may not see it."""
    schema, table = (f"_utf8mb4 X{literal(part.encode().hex())}" for part in (database, name))
    where = f"WHERE TABLE_SCHEMA = {schema} AND TABLE_NAME = {table}"
    columns, index_parts, references = server.query_each(
        f"SELECT * FROM information_schema.COLUMNS {where} ORDER BY ORDINAL_POSITION",
        f"SELECT * FROM information_schema.STATISTICS {where} ORDER BY INDEX_NAME <> 'PRIMARY', SEQ_IN_INDEX",
        f"SELECT * FROM information_schema.KEY_COLUMN_USAGE {where} ORDER BY ORDINAL_POSITION",
    )
    indexes = _grouped(index_parts, "INDEX_NAME")
    unique = [parts for parts in indexes if not int(parts[0]["NON_UNIQUE"]) and all(_names(parts))]
    foreign_keys = (
        ForeignKey(
            _names(parts),
            str(Table(parts[0]["REFERENCED_TABLE_SCHEMA"], parts[0]["REFERENCED_TABLE_NAME"], ())),
            _names(parts, "REFERENCED_COLUMN_NAME"),
        )
        for parts in _grouped([row for row in references if row["REFERENCED_TABLE_NAME"]], "CONSTRAINT_NAME")
    )
    return Table(
        database,
        name,
        tuple(map(_column, columns)),
        next((_names(parts) for parts in unique if not any(part["NULLABLE"] for part in parts)), ()),
        tuple(map(_names, unique)),
        tuple(foreign_keys),
        sum(part["COLUMN_NAME"] is None or part["INDEX_TYPE"] == "HASH" for part in index_parts),
    )


def _grouped(rows: Sequence[Row], by: str) -> list[list[Row]]:
    groups = defaultdict(list)
    for row in rows:
        groups[row[by]].append(row)
    return list(groups.values())


def _names(rows: Sequence[Row], field: str = "COLUMN_NAME") -> tuple[str, ...]:
    return tuple(row[field] for row in rows)


def _column(row: Row) -> Column:
    declared = row["COLUMN_TYPE"]
    # The server shows `?` for characters outside of utf8mb3.
    labels = [] if "?" in declared or "\\" in declared else re.findall("'((?:[^']|'')*)'", declared)
    return Column(
        row["COLUMN_NAME"],
        row["DATA_TYPE"],
        " unsigned" in declared,
        row["CHARACTER_SET_NAME"] or "",
        bool(row["GENERATION_EXPRESSION"]),
        tuple(label.replace("''", "'") for label in labels),
    )
