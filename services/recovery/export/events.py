"""The framing of a binary log: checksums, compression and GTIDs. Pure.

The stream reader of mysql-replication skips compressed events and tagged GTIDs without an error, so it is not used.
"""

import io
import zlib
from collections.abc import Iterable, Iterator
from copy import replace
from dataclasses import dataclass
from typing import IO, Final

from pymysql.protocol import MysqlPacket

from services.recovery.export.errors import Incomplete
from services.shared.mysql.binlog import GTIDS, HEADER, MAGIC, Gtid, Kind, open_payload
from services.shared.mysql.client import MAX_EVENT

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
    while header := file.read(HEADER.size):
        size = HEADER.unpack(header)[3]
        if not HEADER.size <= size <= MAX_EVENT:
            raise Incomplete(f"an event has {size} bytes; the limit is {MAX_EVENT}")
        yield header + file.read(size - HEADER.size)


def parse(log: Iterable[bytes]) -> Iterator[Event]:
    """Yield the format descriptions and the events of transactions, or raise `Incomplete` for a damaged one."""
    checksums = False
    for raw in log:
        timestamp, kind, server_id, size, position, flags = HEADER.unpack_from(raw)
        if kind in _BETWEEN_TRANSACTIONS:
            continue
        if kind == Kind.FORMAT_DESCRIPTION:
            checksums = raw[-5] == 1
        elif size != len(raw) or (checksums and zlib.crc32(raw[:-4]) != int.from_bytes(raw[-4:], "little")):
            raise Incomplete(f"the event before position {position} of a binary log is damaged")
        yield Event(kind, timestamp, server_id, flags, raw[HEADER.size : -4 if checksums else None], raw)


def uncompressed(event: Event) -> Iterator[Event]:
    """Yield the events in a compressed event, or else the event itself."""
    if event.kind == Kind.TRANSACTION_PAYLOAD:
        yield from _payload(event)
    elif event.kind in _UNCOMPRESSED:
        yield _inflated(event)
    else:
        yield event


def _payload(event: Event) -> Iterator[Event]:
    try:
        with open_payload(event.body) as file:
            yield from parse(split(file))
    except ValueError as error:
        raise Incomplete(str(error)) from None


def _inflated(event: Event) -> Event:
    reader, kind = event.reader(), _UNCOMPRESSED[event.kind]
    if kind is Kind.QUERY:
        reader.advance(sum(reader.read_struct("<8xB2xH")) + 1)
    else:
        reader.advance(8)
        columns = reader.read_length_encoded_integer() or 0
        reader.advance((columns + 7) // 8 * (2 if kind is Kind.UPDATE_ROWS_V1 else 1))
    packed, inflater = reader.read_all(), zlib.decompressobj()
    content = inflater.decompress(packed[1 + (packed[0] & 7) :], MAX_EVENT)
    if not inflater.eof:
        raise Incomplete(f"a compressed event is damaged, or exceeds {MAX_EVENT} bytes")
    return replace(event, kind=kind, body=event.body[: -len(packed)] + content)


def gtid_of(event: Event) -> str:
    """Return the GTID in the first event of a transaction."""
    return str(Gtid.of(event.kind, event.server_id, event.body))


def saved_events(tail: bytes) -> Iterator[tuple[str, Event]]:
    """Yield the events in a file that a rewind has saved, each with its GTID; the format description has none."""
    gtid = ""
    for event in parse(split(io.BytesIO(tail[len(MAGIC) :]))):
        gtid = gtid_of(event) if event.kind in GTIDS else gtid
        yield gtid, event
