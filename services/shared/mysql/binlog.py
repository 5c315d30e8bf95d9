"""The format of binary logs: headers and types of events, and the GTIDs in them. Pure."""

import enum
import io
import re
import struct
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any, Final, NamedTuple
lazy from compression import zstd

from services.shared.topology.gtid import GtidSet, MariadbGtidSet, MysqlGtidSet

MARIADB_GTID: Final = re.compile(r"\b(\d{1,10})-(\d{1,10})-(\d{1,20})\b")
MAGIC: Final = b"\xfebin"
MIN_EVENTS_UP_TO_FIRST_GTID: Final = 4
EVENTS_UP_TO_FIRST_GTID: Final = 6
"""How many events of a MariaDB file include the GTID of its first transaction.

Before it come the format, `Start_encryption` with `encrypt_binlog`, the GTID list, and up to two checkpoints: after a
rotation, a second one follows as soon as the commits of the previous file are durable.
"""
ENCRYPTED_MAGIC: Final = b"\xfdbin"
HEADER: Final = struct.Struct("<IBIIIH")
"""Of each event: time, type, server ID, size, offset of the next event, flags."""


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


class Gtid(NamedTuple):
    """One GTID. `origin` is the text before the number: `UUID:`, `UUID:TAG:`, or on MariaDB `DOMAIN-SERVER-`."""

    origin: str
    number: int

    @classmethod
    def of(cls, kind: int, server_id: int, body: bytes) -> Gtid:
        """Return the GTID in the first event of a transaction."""
        if kind == Kind.MARIADB_GTID:
            number, domain = struct.unpack_from("<QI", body)
            return cls(f"{domain}-{server_id}-", number)
        if kind != Kind.TAGGED_GTID:
            source, number = struct.unpack_from("<x16sQ", body)
            return cls(f"{uuid.UUID(bytes=source)}:", number)
        # Three numbers of a header, then flags, UUID (16 numbers), signed number and tag, each after its field ID.
        fields = io.BytesIO(body)
        numbers = [_varint(fields) for _ in range(26)]
        return cls(f"{uuid.UUID(bytes=bytes(numbers[6:22]))}:{fields.read(numbers[25]).decode()}:", numbers[23] >> 1)

    def as_set(self) -> GtidSet:
        """Return the set of only this transaction; `parse` would fill its cache with every GTID of a log."""
        span = ((self.number, self.number),)
        if self.origin.endswith(":"):
            source, _, tag = self.origin[:-1].partition(":")
            return MysqlGtidSet({(source, tag): span})
        domain, server_id = map(int, self.origin[:-1].split("-"))
        return MariadbGtidSet({domain: span}, {domain: server_id})

    def __str__(self) -> str:
        return f"{self.origin}{self.number}"


def commit_times(event: bytes) -> tuple[int, int]:
    """Return the first commit of a transaction, and that on this server, in microseconds since 1970; 0 = not known.

    Args:
        event: A whole `ANONYMOUS_GTID` event. That of MySQL 5.7 ends before the times.
    """
    if len(event) < 68:
        return 0, 0
    has_both, logged_us = divmod(int.from_bytes(event[61:68], "little"), 1 << 55)
    return int.from_bytes(event[68:75], "little") if has_both else logged_us, logged_us


def earlier_gtids(kind: int, body: bytes) -> MysqlGtidSet | MariadbGtidSet:
    """Return the transactions of all earlier files, from `PREVIOUS_GTIDS` or `GTID_LIST` at the start of a file."""
    fields = io.BytesIO(body)
    if kind == Kind.GTID_LIST:
        count = int.from_bytes(fields.read(4), "little") & 0x0FFFFFFF
        positions = (struct.unpack("<IIQ", fields.read(16)) for _ in range(count))
        return MariadbGtidSet.parse(",".join("-".join(map(str, position)) for position in positions))
    # Since MySQL 8.3, a set with tags has a 1 on both sides of its count.
    head = fields.read(8)
    has_tags, members = head[7] == 1, {}
    for _ in range(int.from_bytes(head[1:7] if has_tags else head, "little")):
        source = str(uuid.UUID(bytes=fields.read(16)))
        tag = fields.read(_varint(fields)).decode() if has_tags else ""
        spans = [struct.unpack("<QQ", fields.read(16)) for _ in range(int.from_bytes(fields.read(8), "little"))]
        members[source, tag] = tuple((first, end - 1) for first, end in spans)
    return MysqlGtidSet(members)


def listed_earlier_gtids(events: Iterable[Mapping[str, Any]]) -> str | None:
    """Return the same as text, from the first rows of `SHOW BINLOG EVENTS`; None: they do not include that event."""
    heads = (event for event in events if event["Event_type"] in ("Previous_gtids", "Gtid_list"))
    return next((str(head["Info"] or "").strip("[]") for head in heads), None)


def listed_gtids(events: Iterable[Mapping[str, Any]]) -> Iterator[Gtid]:
    """Yield the GTID of each transaction in rows of MariaDB's `SHOW BINLOG EVENTS`."""
    for event in events:
        if event["Event_type"] == "Gtid" and (gtids := MARIADB_GTID.findall(str(event["Info"] or ""))):
            domain, writer, number = gtids[-1]  # The XID of an XA transaction comes first.
            yield Gtid(f"{domain}-{writer}-", int(number))


def first_listed_gtid(events: Iterable[Mapping[str, Any]]) -> Gtid | None:
    return next(listed_gtids(events), None)


@contextmanager
def open_payload(body: bytes) -> Iterator[IO[bytes]]:
    """Yield the events in a compressed transaction of MySQL as a file; raise `ValueError` if it is damaged."""
    offset = 0
    try:
        while body[offset]:  # Fields with type, length and value, up to type 0. Each value is one short number.
            offset += 2 + body[offset + 1]
        yield io.BufferedReader(zstd.ZstdFile(io.BytesIO(body[offset + 1 :])))
    except (IndexError, EOFError, zstd.ZstdError) as error:
        raise ValueError(f"a compressed transaction is damaged: {error}") from None


def _varint(body: IO[bytes]) -> int:
    """Read a number of MySQL's serialization library: each trailing 1 bit announces a further byte."""
    first = body.read(1)
    size = (first[0] ^ (first[0] + 1)).bit_length()
    return int.from_bytes(first + body.read(size - 1), "little") >> min(size, 8)
