"""Values of columns in row events, as SQL and as JSON. Pure.

mysql-replication decodes the metadata of columns, decimals and JSON. Its row reader is not used, because it changes
values: zero dates become NULL, the year 0000 becomes 1900, and negative times get a wrong fraction.
"""

import hashlib
import json
import struct
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final

from pymysql.charset import charset_by_name
from pymysql.converters import escape_string
from pymysql.protocol import MysqlPacket
from pymysqlreplication.constants import FIELD_TYPE
from pymysqlreplication.json_binary import parse_json
from pymysqlreplication.util.bytes import parse_decimal_from_bytes

from services.recovery.export.errors import Incomplete
from services.recovery.export.tables import Column
from services.shared.mysql.dialect import identifier

_INTEGER_SIZES: Final = {
    FIELD_TYPE.TINY: 1, FIELD_TYPE.SHORT: 2, FIELD_TYPE.INT24: 3, FIELD_TYPE.LONG: 4, FIELD_TYPE.LONGLONG: 8,
}  # fmt: skip
_WIDE_ENCODINGS: Final = {"ucs2": "utf-16-be", "utf16": "utf-16-be", "utf16le": "utf-16-le", "utf32": "utf-32-be"}
_MAX_COMPARED: Final = 256
"""Longer strings are compared by their digest."""


@dataclass(frozen=True, slots=True)
class Value:
    """A value.

    Attributes:
        data: The bytes of a string.
        exact: False if `sql` is only an approximation.
    """

    sql: str
    json: object
    data: bytes | None = None
    exact: bool = True

    def condition(self, column: str) -> str:
        """Return the condition that a column has exactly this value; collations ignore case and trailing spaces."""
        name = identifier(column)
        if self.data is None:
            return f"{name} IS NULL" if self is NULL else f"{name} = {self.sql}"
        if len(self.data) > _MAX_COMPARED:
            return f"SHA2(CAST({name} AS BINARY), 256) = '{hashlib.sha256(self.data).hexdigest()}'"
        return f"CAST({name} AS BINARY) = {self.sql}"


NULL: Final = Value("NULL", None)


def read_value(reader: MysqlPacket, logged: Any, column: Column) -> Value:
    """Read a value that is not NULL; `logged` is mysql-replication's description of the column."""

    def number(size: int, *, signed: bool = False) -> int:
        return int.from_bytes(reader.read(size), "little", signed=signed)

    match logged.type:
        case integer if integer in _INTEGER_SIZES:
            return _integer(number(_INTEGER_SIZES[integer], signed=not column.unsigned))
        case FIELD_TYPE.FLOAT | FIELD_TYPE.DOUBLE:
            return _double(struct.unpack("<f" if logged.size == 4 else "<d", reader.read(logged.size))[0])
        case FIELD_TYPE.NEWDECIMAL:
            parts = (logged.precision - logged.decimals, logged.decimals)
            data = reader.read(sum(digits // 9 * 4 + (digits % 9 + 1) // 2 for digits in parts))
            text = f"{parse_decimal_from_bytes(data, logged.precision, logged.decimals):f}"
            return Value(text, text)
        case FIELD_TYPE.BIT:
            return _integer(int.from_bytes(reader.read(logged.bytes)))
        case FIELD_TYPE.ENUM:
            index = number(logged.size)
            return _text(column.labels[index - 1]) if 0 < index <= len(column.labels) else _integer(index)
        case FIELD_TYPE.SET:
            mask = number(logged.size)
            labels = [label for bit, label in enumerate(column.labels) if mask >> bit & 1 and label]
            return _text(",".join(labels)) if len(labels) == mask.bit_count() else _integer(mask)
        case FIELD_TYPE.VARCHAR | FIELD_TYPE.STRING:
            data = reader.read(number(2 if logged.max_length > 255 else 1))
            padded = logged.type == FIELD_TYPE.STRING and column.data_type and not column.charset
            return _string(data.ljust(logged.max_length, b"\0") if padded else data, column.charset)
        case FIELD_TYPE.BLOB | FIELD_TYPE.GEOMETRY:
            return _string(reader.read(number(logged.length_size)), column.charset)
        case FIELD_TYPE.JSON:
            data = reader.read(number(logged.length_size))
            return _json(parse_json(data[0], data[1:]) if data else None)
        case FIELD_TYPE.YEAR:
            return _integer(year + 1900 if (year := number(1)) else 0)
        case FIELD_TYPE.DATE:
            date = number(3)
            return _text(f"{date >> 9:04}-{date >> 5 & 15:02}-{date & 31:02}")
        case FIELD_TYPE.TIME2 | FIELD_TYPE.DATETIME2 | FIELD_TYPE.TIMESTAMP2:
            return _text(_time(reader, logged.type, logged.fsp))
    raise Incomplete(f"column {column.name} has type {logged.type}, which cannot be decoded; use mysqlbinlog")


def _time(reader: MysqlPacket, kind: int, precision: int) -> str:
    """Read a big-endian fixed-point number whose fraction has a byte for every two digits."""
    fraction_size = (precision + 1) // 2
    size = {FIELD_TYPE.TIME2: 3, FIELD_TYPE.TIMESTAMP2: 4, FIELD_TYPE.DATETIME2: 5}[kind] + fraction_size
    packed = int.from_bytes(reader.read(size)) - (0 if kind == FIELD_TYPE.TIMESTAMP2 else 1 << 8 * size - 1)
    whole, digits = divmod(abs(packed), 1 << 8 * fraction_size)
    fraction = f".{digits:0{2 * fraction_size}}"[: precision + 1] if precision else ""
    if kind == FIELD_TYPE.TIMESTAMP2:
        return f"{datetime.fromtimestamp(whole, UTC):%F %T}{fraction}" if packed else "0000-00-00 00:00:00"
    minutes = f"{whole >> 6 & 63:02}:{whole & 63:02}{fraction}"
    if kind == FIELD_TYPE.TIME2:
        return f"{'-' if packed < 0 else ''}{whole >> 12:02}:{minutes}"
    year, month = divmod(whole >> 22, 13)
    return f"{year:04}-{month:02}-{whole >> 17 & 31:02} {whole >> 12 & 31:02}:{minutes}"


def _integer(number: int) -> Value:
    return Value(str(number), number)


def _double(number: float) -> Value:
    return Value(repr(number) if "e" in repr(number) else f"{number!r}e0", number)


def _text(text: str) -> Value:
    return Value("'" + '"'.join(map(escape_string, text.split('"'))) + "'", text)


def _string(data: bytes, charset: str) -> Value:
    in_hex = f"_{charset} X'{data.hex()}'" if charset else f"X'{data.hex()}'"
    known = charset_by_name(charset)
    if encoding := _WIDE_ENCODINGS.get(charset, known.encoding if known else ""):
        with suppress(LookupError, UnicodeError):  # Python lacks the character set, or one of its characters.
            text = data.decode(encoding)
            return Value(_text(text).sql if text.encode() == data else in_hex, text, data)
    return Value(in_hex, {"hex": data.hex()}, data)


def _json(document: Any) -> Value:
    """Return a JSON document as an expression. As text, its decimals would become doubles."""
    match document:
        case dict():
            members = {key.decode(): _json_member(member) for key, member in document.items()}
            pairs = ", ".join(f"{_text(key).sql}, {member.sql}" for key, member in members.items())
            exact = all(member.exact for member in members.values())
            return Value(f"JSON_OBJECT({pairs})", {key: member.json for key, member in members.items()}, exact=exact)
        case list():
            items = [_json_member(item) for item in document]
            sql = f"JSON_ARRAY({', '.join(item.sql for item in items)})"
            return Value(sql, [item.json for item in items], exact=all(item.exact for item in items))
    scalar = _json_member(document)
    return Value(f"JSON_EXTRACT(JSON_ARRAY({scalar.sql}), '$[0]')", scalar.json, exact=scalar.exact)


def _json_member(member: Any) -> Value:
    match member:
        case dict() | list():
            return _json(member)
        case None | bool() | int():
            return Value(json.dumps(member), member)
        case float():
            return _double(member)
        case Decimal():
            return Value(f"{member:f}", f"{member:f}")
        case bytes():
            return _text(member.decode())
    # The library does not return the SQL type of a date, time or binary string in a document.
    return Value(_text(str(member)).sql, str(member), exact=False)
