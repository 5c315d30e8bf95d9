"""Row events as changes of rows, and the statements that repeat them. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from pymysql.protocol import MysqlPacket
from pymysqlreplication.column import Column as LoggedColumn
from pymysqlreplication.constants import FIELD_TYPE

from services.recovery.export.events import Event
from services.recovery.export.tables import Column, Table
from services.recovery.export.values import NULL, Value, read_value
from services.shared.mysql.binlog import Kind
from services.shared.mysql.dialect import identifier

Image = Mapping[str, Value]
"""The logged columns of a row, by name."""

OPERATIONS: Final[Mapping[int, str]] = {
    Kind.WRITE_ROWS: "insert",
    Kind.WRITE_ROWS_V1: "insert",
    Kind.UPDATE_ROWS: "update",
    Kind.UPDATE_ROWS_V1: "update",
    Kind.DELETE_ROWS: "delete",
    Kind.DELETE_ROWS_V1: "delete",
}
_VECTOR: Final = 242
_HAS_TRIGGERS: Final = 1 << 14
_DATA_TYPES: Final = {
    FIELD_TYPE.TINY: "tinyint",
    FIELD_TYPE.SHORT: "smallint",
    FIELD_TYPE.INT24: "mediumint",
    FIELD_TYPE.LONG: "int",
    FIELD_TYPE.LONGLONG: "bigint",
    FIELD_TYPE.FLOAT: "float",
    FIELD_TYPE.DOUBLE: "double",
    FIELD_TYPE.NEWDECIMAL: "decimal",
    FIELD_TYPE.BIT: "bit",
    FIELD_TYPE.ENUM: "enum",
    FIELD_TYPE.SET: "set",
    FIELD_TYPE.JSON: "json",
    FIELD_TYPE.YEAR: "year",
    FIELD_TYPE.DATE: "date",
    FIELD_TYPE.TIME2: "time",
    FIELD_TYPE.DATETIME2: "datetime",
    FIELD_TYPE.TIMESTAMP2: "timestamp",
}
"""Names of the types that are not strings."""
_ONE_ROW: Final = "SET sql_mode = IF(ROW_COUNT() = 1, @@sql_mode, 'the row differs on this server');\n"
"""Stops a replay with this text in the error; SQL has no conditional SIGNAL outside of stored programs."""


@dataclass(frozen=True, slots=True)
class TableMap:
    """A table as the log describes it. Only MariaDB logs `has_triggers`."""

    database: str
    name: str
    columns: Sequence[Any]
    has_triggers: bool

    @classmethod
    def parse(cls, event: Event) -> TableMap:
        """Return the content of a table map event."""
        reader = event.reader()
        (flags,) = reader.read_struct("<6xH")
        database, name = (reader.read(reader.read_uint8() + 1)[:-1].decode() for _ in range(2))
        kinds = reader.read_length_coded_string() or b""
        reader.read_length_encoded_integer()
        columns = [LoggedColumn(FIELD_TYPE.BLOB if kind == _VECTOR else kind, reader) for kind in kinds]
        return cls(database, name, columns, bool(flags & _HAS_TRIGGERS))

    def fits(self, table: Table) -> bool:
        """Return whether a definition has the logged number and types of columns."""
        return 0 <= len(self.columns) - len(table.columns) <= table.hidden and all(
            _DATA_TYPES.get(logged.type) == (column.data_type if column.data_type in _DATA_TYPES.values() else None)
            for logged, column in zip(self.columns, table.columns, strict=False)
        )

    def numbered(self) -> Table:
        """Return a definition whose columns are named by position, as mysqlbinlog does."""
        return Table(self.database, self.name, tuple(Column(f"@{index + 1}") for index in range(len(self.columns))))


@dataclass(frozen=True, slots=True)
class RowChange:
    """A changed row. An insert has no `before`, a delete no `after`."""

    table: Table
    before: Image | None
    after: Image | None

    @property
    def result(self) -> Image:
        """The known columns after the change."""
        return {} if self.after is None else {**(self.before or {}), **self.after}

    def _stored(self, image: Image) -> list[Column]:
        return [column for column in self.table.columns if column.name in image and not column.generated]

    def unchanged(self) -> str:
        """Return the condition for the row as it was before."""
        assert self.before is not None
        key = {name: self.before[name] for name in self.table.key if name in self.before}
        others = (column.name for column in self._stored(self.before) if column.name not in key)
        return " AND ".join((*assignments(key), *(self.before[name].condition(name) for name in others)))

    def sql(self) -> str:
        """Return statements that repeat the change, or fail if the row is no longer as it was."""
        if self.after is None:
            return f"DELETE FROM {self.table} WHERE {self.unchanged()} LIMIT 1;\n{_ONE_ROW}"
        after = {column.name: self.after[column.name] for column in self._stored(self.after)}
        if self.before is None:
            values = ", ".join(value.sql for value in after.values())
            return f"INSERT INTO {self.table} ({', '.join(map(identifier, after))}) VALUES ({values});\n"
        changed = {name for name, value in after.items() if value != self.before.get(name)}
        if not changed:
            return ""
        # ON UPDATE CURRENT_TIMESTAMP would change a time that is not assigned.
        changed |= {column.name for column in self.table.columns if column.data_type in ("timestamp", "datetime")}
        assigned = ", ".join(assignments({name: value for name, value in after.items() if name in changed}))
        return f"UPDATE {self.table} SET {assigned} WHERE {self.unchanged()} LIMIT 1;\n{_ONE_ROW}"

    def json(self) -> dict[str, object]:
        """Return the table, the key and both images."""
        row = self.before or self.result
        key = {name: row[name] for name in self.table.key if name in row}
        record: dict[str, object] = {"database": self.table.database, "table": self.table.name}
        for field, image in (("key", key or None), ("before", self.before), ("after", self.after)):
            record[field] = image and {name: value.json for name, value in image.items()}
        return record


def assignments(image: Image) -> list[str]:
    """Return `name = value` for each column."""
    return [f"{identifier(name)} = {value.sql}" for name, value in image.items()]


def read_rows(event: Event, logged: TableMap, table: Table) -> Iterator[RowChange]:
    """Yield the changes in a row event."""
    reader, operation = event.reader(), OPERATIONS[event.kind]
    reader.advance(8)
    if event.kind >= Kind.WRITE_ROWS:
        reader.advance(reader.read_uint16() - 2)
    count = reader.read_length_encoded_integer() or 0
    before = _bitmap(reader, count) if operation != "insert" else None
    after = _bitmap(reader, count) if operation != "delete" else None

    def image(present: list[bool] | None) -> Image | None:
        if present is None:
            return None
        indexes, values = [index for index in range(count) if present[index]], {}
        for index, is_null in zip(indexes, _bitmap(reader, len(indexes)), strict=True):
            column = table.columns[index] if index < len(table.columns) else Column("")
            values[column.name] = NULL if is_null else read_value(reader, logged.columns[index], column)
        values.pop("", None)
        return values

    while True:
        start = _position(reader)
        yield RowChange(table, image(before), image(after))
        if _position(reader) in (start, len(event.body)):  # A minimal image of only defaults has no bytes.
            return


def _position(reader: Any) -> int:
    return int(reader._position)


def _bitmap(reader: MysqlPacket, count: int) -> list[bool]:
    bits = int.from_bytes(reader.read((count + 7) // 8), "little")
    return [bool(bits >> index & 1) for index in range(count)]
