"""Answers of a real server, kept as they came: scripted servers give the same ones, with other names and positions."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import pymysql

Cells = tuple[bytes | None, ...]

AUTOCOMMIT: Final = 0x0002
MORE_RESULTS: Final = 0x0008


@dataclass(frozen=True, slots=True)
class Result:
    """One result set.

    Attributes:
        columns: Packets that describe the columns.
        names: Their names.
        rows: Values as text, NULL as None.
    """

    columns: tuple[bytes, ...]
    names: tuple[str, ...]
    rows: tuple[Cells, ...]

    def packets(self, rows: Sequence[Cells], *, more: bool) -> list[bytes]:
        """Return the packets that answer with these columns and other rows."""
        end = b"\xfe\0\0" + status(more=more)
        sent = (b"".join(b"\xfb" if cell is None else length_encoded(cell) for cell in row) for row in rows)
        return [bytes([len(self.columns)]), *self.columns, end, *sent, end]


class Recorder:
    """Asks a real server each reading statement once."""

    def __init__(self, host: str, port: int, user: str, password: str) -> None:
        link: Any = pymysql.connect(host=host, port=port, user=user, password=password, autocommit=True)
        self._connection = link
        self.version = str(link.get_server_info())
        self._results: dict[str, Result | tuple[int, str]] = {}

    def result(self, statement: str) -> Result | tuple[int, str]:
        """Return what the server answers; the number and text of the error where it refuses."""
        if statement not in self._results:
            self._results[statement] = self._ask(statement)
        return self._results[statement]

    def _ask(self, statement: str) -> Result | tuple[int, str]:
        link = self._connection
        try:
            link._execute_command(3, statement)
            count = link._read_packet().read_length_encoded_integer()
            columns = tuple(link._read_packet().get_all_data() for _ in range(count))
            link._read_packet()
            rows = []
            while not (packet := link._read_packet()).is_eof_packet():
                rows.append(tuple(packet.read_length_coded_string() for _ in range(count)))
        except pymysql.MySQLError as error:
            return int(error.args[0]), str(error.args[1])
        return Result(columns, tuple(_name(column) for column in columns), tuple(rows))


def _name(column: bytes) -> str:
    """Return the name in the description of a column: the fifth of its texts."""
    slot = 0
    for _ in range(4):
        slot += 1 + column[slot]
    return column[slot + 1 : slot + 1 + column[slot]].decode()


def framed(payloads: Sequence[bytes], first: int) -> bytes:
    """Return packets as they are sent, numbered from `first`."""
    numbered = enumerate(payloads, first)
    return b"".join(len(one).to_bytes(3, "little") + bytes([number & 255]) + one for number, one in numbered)


def status(*, more: bool) -> bytes:
    """Return the state of the session as the end of a result has it."""
    return struct.pack("<H", AUTOCOMMIT | (MORE_RESULTS if more else 0))


def length_encoded(data: bytes) -> bytes:
    """Return a value with its length in front."""
    if len(data) < 251:
        return bytes([len(data)]) + data
    if len(data) < 1 << 16:
        return b"\xfc" + len(data).to_bytes(2, "little") + data
    return b"\xfd" + len(data).to_bytes(3, "little") + data
