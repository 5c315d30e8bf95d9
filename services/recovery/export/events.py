"""The framing of a binary log: checksums, compression and GTIDs. Pure.

The stream reader of mysql-replication skips compressed events and tagged GTIDs without an error, so it is not used.
"""

from __future__ import annotations

import enum
import io
import struct
import uuid
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import IO, Final

from pymysql.protocol import MysqlPacket

from services.recovery.export.errors import Incomplete
from services.shared.mysql.client import LONGEST_EVENT

MAGIC: Final = b"\xfebin"
_HEADER: Final = struct.Struct("<IBIIIH")


class Kind(enum.IntEnum):
    """Types of events; those from 160 on are MariaDB's."""

    QUERY = 2
    STOP = 3
    ROTATE = 4
    INTVAR = 5
    RAND = 13
    USER_VAR = 14
    FORMAT_DESCRIPTION = 15
    XID = 16
    TABLE_MAP = 19
    WRITE_ROWS_V1 = 23
    UPDATE_ROWS_V1 = 24
    DELETE_ROWS_V1 = 25
    HEARTBEAT = 27
    ROWS_QUERY = 29
    WRITE_ROWS = 30
    UPDATE_ROWS = 31
    DELETE_ROWS = 32
    GTID = 33
    ANONYMOUS_GTID = 34
    PREVIOUS_GTIDS = 35
    XA_PREPARE = 38
    TRANSACTION_PAYLOAD = 40
    TAGGED_GTID = 42
    ANNOTATE_ROWS = 160
    CHECKPOINT = 161
    MARIADB_GTID = 162
    GTID_LIST = 163
    START_ENCRYPTION = 164
    COMPRESSED_QUERY = 165
    COMPRESSED_WRITE_ROWS = 166
    COMPRESSED_UPDATE_ROWS = 167
    COMPRESSED_DELETE_ROWS = 168


GTIDS: Final = frozenset({Kind.GTID, Kind.TAGGED_GTID, Kind.ANONYMOUS_GTID, Kind.MARIADB_GTID})
WITHOUT_CHANGES: Final = GTIDS | {
    Kind.FORMAT_DESCRIPTION,
    Kind.XID,
    Kind.XA_PREPARE,
    Kind.ROWS_QUERY,
    Kind.ANNOTATE_ROWS,
}
_BETWEEN_TRANSACTIONS: Final = frozenset(
    {
        Kind.STOP,
        Kind.ROTATE,
        Kind.HEARTBEAT,
        Kind.PREVIOUS_GTIDS,
        Kind.CHECKPOINT,
        Kind.GTID_LIST,
        Kind.START_ENCRYPTION,
    }
)
_UNCOMPRESSED: Final[dict[int, Kind]] = {
    Kind.COMPRESSED_QUERY: Kind.QUERY,
    Kind.COMPRESSED_WRITE_ROWS: Kind.WRITE_ROWS_V1,
    Kind.COMPRESSED_UPDATE_ROWS: Kind.UPDATE_ROWS_V1,
    Kind.COMPRESSED_DELETE_ROWS: Kind.DELETE_ROWS_V1,
}


@dataclass(frozen=True, slots=True)
class Event:
    """An event. `body` lacks header and checksum, `raw` is as in the log."""

    kind: int
    timestamp: int
    server_id: int
    flags: int
    body: bytes
    raw: bytes

    def reader(self) -> MysqlPacket:
        """Return a cursor at the start of the body."""
        return MysqlPacket(self.body, "utf8")


def split(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the bytes of each event from the current position of a file."""
    while header := file.read(_HEADER.size):
        size = _HEADER.unpack(header)[3]
        if not _HEADER.size <= size <= LONGEST_EVENT:
            raise Incomplete(f"an event has {size} bytes; the limit is {LONGEST_EVENT}")
        yield header + file.read(size - _HEADER.size)


def parse(log: Iterable[bytes]) -> Iterator[Event]:
    """Yield the format descriptions and the events of transactions, or raise `Incomplete` for a damaged one."""
    checksums = False
    for raw in log:
        timestamp, kind, server_id, size, position, flags = _HEADER.unpack_from(raw)
        if kind in _BETWEEN_TRANSACTIONS:
            continue
        if kind == Kind.FORMAT_DESCRIPTION:
            checksums = raw[-5] == 1
        elif size != len(raw) or (checksums and zlib.crc32(raw[:-4]) != int.from_bytes(raw[-4:], "little")):
            raise Incomplete(f"the event before position {position} of a binary log is damaged")
        yield Event(kind, timestamp, server_id, flags, raw[_HEADER.size : -4 if checksums else None], raw)


def uncompressed(event: Event) -> Iterator[Event]:
    """Yield the events in a compressed event, or else the event itself."""
    if event.kind == Kind.TRANSACTION_PAYLOAD:
        yield from _payload(event)
    elif event.kind in _UNCOMPRESSED:
        yield _inflated(event)
    else:
        yield event


def _payload(event: Event) -> Iterator[Event]:
    import zstandard

    reader = event.reader()
    while reader.read_length_encoded_integer():  # Fields with type, length and value, up to type 0.
        reader.read_length_coded_string()
    try:
        yield from parse(split(zstandard.ZstdDecompressor().stream_reader(reader.read_all())))
    except zstandard.ZstdError as error:
        raise Incomplete(f"a compressed transaction is damaged: {error}") from None


def _inflated(event: Event) -> Event:
    reader, kind = event.reader(), _UNCOMPRESSED[event.kind]
    if kind is Kind.QUERY:
        reader.advance(sum(reader.read_struct("<8xB2xH")) + 1)
    else:
        reader.advance(8)
        columns = reader.read_length_encoded_integer() or 0
        reader.advance((columns + 7) // 8 * (2 if kind is Kind.UPDATE_ROWS_V1 else 1))
    packed, inflater = reader.read_all(), zlib.decompressobj()
    content = inflater.decompress(packed[1 + (packed[0] & 7) :], LONGEST_EVENT)
    if not inflater.eof:
        raise Incomplete(f"a compressed event is damaged, or exceeds {LONGEST_EVENT} bytes")
    return replace(event, kind=kind, body=event.body[: -len(packed)] + content)


def gtid_of(event: Event) -> str:
    """Return the GTID in the first event of a transaction."""
    if event.kind == Kind.MARIADB_GTID:
        number, domain = struct.unpack_from("<QI", event.body)
        return f"{domain}-{event.server_id}-{number}"
    if event.kind != Kind.TAGGED_GTID:
        source, number = struct.unpack_from("<x16sQ", event.body)
        return f"{uuid.UUID(bytes=source)}:{number}"
    # Three numbers of a header, then flags, UUID (16 numbers), signed number and tag, each after its field ID.
    body = io.BytesIO(event.body)
    numbers = [_varint(body) for _ in range(26)]
    return f"{uuid.UUID(bytes=bytes(numbers[6:22]))}:{body.read(numbers[25]).decode()}:{numbers[23] >> 1}"


def _varint(body: IO[bytes]) -> int:
    """Read a number of MySQL's serialization library: each trailing 1 bit announces a further byte."""
    first = body.read(1)
    size = (first[0] ^ (first[0] + 1)).bit_length()
    return int.from_bytes(first + body.read(size - 1), "little") >> min(size, 8)
