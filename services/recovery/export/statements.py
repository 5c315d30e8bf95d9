"""Statements in a binary log, with the session state that they need to give the same result again. Pure."""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from typing import Final

from pymysql.protocol import MysqlPacket

from services.recovery.export.events import Event
from services.shared.mysql.binlog import Kind
from services.shared.mysql.dialect import identifier, literal

_SUPPRESS_USE: Final = 0x8
_NO_FOREIGN_KEY_CHECKS: Final = 1 << 26
_TOO_MANY_DATABASES: Final = 254
_NAMES_WITHIN: Final = 4096
"""Number of characters of a statement that are searched for names; the rest of a long one is values."""
_COMMENTS: Final = re.compile(r"(?:\s+|/\*(?!M?!).*?\*/|(?:#|-- )[^\n]*)*", re.DOTALL)
_NAME: Final = re.compile(r"`((?:[^`]|``)+)`|([\w$]+)")


@dataclass(frozen=True, slots=True)
class Query:
    """A statement. Bytes of `text` that are not UTF-8 are surrogate escapes."""

    database: str
    text: str
    status: bytes
    timestamp: int

    @classmethod
    def parse(cls, event: Event) -> Query:
        """Return the statement of a query event."""
        reader = event.reader()
        database_size, status_size = reader.read_struct("<8xB2xH")
        status, database = reader.read(status_size), reader.read(database_size + 1)[:-1].decode()
        text = reader.read_all().decode(errors="surrogateescape")
        return cls("" if event.flags & _SUPPRESS_USE else database, text, status, event.timestamp)

    def begins(self, pattern: str) -> bool:
        """Return whether the first words, after any comments, match a regular expression."""
        return re.match(rf"(?is)(?:{pattern})\b", _COMMENTS.sub("", self.text, count=1)) is not None

    @property
    def changes_nothing(self) -> bool:
        """Whether it only delimits a transaction or maintains tables."""
        return self.begins(r"BEGIN$|COMMIT$|XA (START|END)|FLUSH|(ANALYZE|OPTIMIZE)\s+TABLES?")

    @property
    def names(self) -> set[str]:
        """The words that may be names of tables, in lower case."""
        words = _NAME.findall(self.text[:_NAMES_WITHIN].encode(errors="replace").decode().lower())
        return {quoted.replace("``", "`") or plain for quoted, plain in words}

    def sql(self) -> str:
        """Return the lines that make the `mysql` client run it."""
        prefix = f"USE {identifier(self.database)};\n" if self.database else ""
        # MySQL logs CREATE TABLE ... SELECT with a clause that only an applier can use.
        text = self.text.removesuffix(" START TRANSACTION") if self.begins("CREATE TABLE") else self.text
        settings = self._settings()
        if collation := settings.get("character_set_client"):
            # MariaDB 11 does not accept the IDs of its newer collations as a character set.
            prefix += f"SET collation_connection = {collation};\n"
            settings["character_set_client"] = "@@character_set_connection"
        prefix += f"SET {', '.join(f'{name} = {value}' for name, value in settings.items())};\n"
        if not re.search(";|#|--", text):
            return f"{prefix}{text};\n"
        number = 0
        while (delimiter := f"//{number or ''}//") in text:
            number += 1
        return f"{prefix}DELIMITER {delimiter}\n{text}\n{delimiter}\nDELIMITER ;\n"

    def _settings(self) -> dict[str, object]:
        reader = MysqlPacket(self.status + b"\xff", "utf8")
        values: dict[str, object] = {
            "timestamp": self.timestamp,
            "auto_increment_increment": 1,
            "auto_increment_offset": 1,
            "lc_time_names": 0,
        }
        while True:
            match reader.read_uint8():  # The codes are Q_FLAGS2_CODE and the following in the server's source.
                case 0:
                    values["foreign_key_checks"] = int(not reader.read_uint32() & _NO_FOREIGN_KEY_CHECKS)
                case 1:
                    values["sql_mode"] = reader.read_uint64()
                case 3:
                    values["auto_increment_increment"], values["auto_increment_offset"] = reader.read_struct("<HH")
                case 4:
                    for name in ("character_set_client", "collation_connection", "collation_server"):
                        values[name] = reader.read_uint16()
                case 5:
                    values["time_zone"] = literal(reader.read(reader.read_uint8()).decode())
                case 6:  # Catalog.
                    reader.advance(reader.read_uint8())
                case 7:
                    values["lc_time_names"] = reader.read_uint16()
                case 8:  # Collation of the database, which USE sets.
                    reader.advance(2)
                case 9 | 129:  # Tables of a multi-table update; XID.
                    reader.advance(8)
                case 11:  # User and host of the invoker.
                    reader.advance(reader.read_uint8())
                    reader.advance(reader.read_uint8())
                case 12:  # Changed databases.
                    for _ in range(reader.read_uint8() % _TOO_MANY_DATABASES):
                        reader.read_string()
                case 13 | 128:
                    values["timestamp"] = f"{self.timestamp}.{reader.read_uint24():06}"
                case 131:  # MariaDB's default collations.
                    reader.advance(4 * reader.read_uint8())
                case _:  # Servers write newer codes last, and appliers stop here, too.
                    return values


def variable_sql(event: Event) -> str:
    """Return the SQL for an event that sets an insert ID, a random seed or a user variable for the next statement."""
    from pymysqlreplication.util.bytes import decode_decimal

    reader = event.reader()
    if event.kind == Kind.INTVAR:
        return f"SET {'last_insert_id' if reader.read_uint8() == 1 else 'insert_id'} = {reader.read_uint64()};\n"
    if event.kind == Kind.RAND:
        return f"SET rand_seed1 = {reader.read_uint64()}, rand_seed2 = {reader.read_uint64()};\n"
    assign = f"SET @{identifier(reader.read(reader.read_uint32()).decode())} ="
    if reader.read_uint8():
        return f"{assign} NULL;\n"
    result_type, collation, size = reader.read_struct("<BII")
    data = reader.read(size)
    match ("string", "real", "integer", "row", "decimal")[result_type]:
        case "string":
            return f"SET collation_connection = {collation};\n{assign} CAST(X{literal(data.hex())} AS CHAR);\n"
        case "real":
            return f"{assign} {struct.unpack('<d', data)[0]:.17e};\n"
        case "integer":
            unsigned = reader.read_all()[:1] == b"\1"
            return f"{assign} {int.from_bytes(data, 'little', signed=not unsigned)};\n"
        case _:
            return f"{assign} {decode_decimal(data):f};\n"
