"""What a rewind cuts from a binary log, and all that makes it leave the files as they are."""

import asyncio
import fcntl
import getpass
import math
import os
import struct
import uuid
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from primacy.recovery.v1 import agent_pb2 as pb

from lab.errors import MissingPrerequisite
from lab.small_disk import fill, small_disk
from services.agent.binary_log import LogFile, with_checksum
from services.agent.crashed_log import CrashedLog, saved_tail
from services.agent.errors import Refused
from services.agent.process import Identity, Process
from services.shared.mysql.binlog import ENCRYPTED_MAGIC, HEADER, MAGIC, Kind

UUID = uuid.UUID(int=7)
RECOVERY_ID = str(uuid.UUID(int=1))
Events = list[tuple[int, bytes]]


def query(text: bytes, variables: bytes = b"") -> tuple[int, bytes]:
    return Kind.QUERY, struct.pack("<8xB2xH", 0, len(variables)) + variables + b"\0" + text


ROWS, XID = (Kind.WRITE_ROWS_V1, b"rows" * 10), (Kind.XID, bytes(8))
FLAGS_AND_DATABASE = b"\x00" + bytes(4) + b"\x06\x03std" + b"\x0b\x01u\x01h" + b"\x0c\x02a\0b\0"


def mysql(number: int, *events: tuple[int, bytes], source: uuid.UUID = UUID) -> Events:
    return [(Kind.GTID, struct.pack("<x16sQ", source.bytes, number)), *(events or (query(b"BEGIN"), ROWS, XID))]


def mariadb(number: int, *events: tuple[int, bytes], flags: int = 0x0C) -> Events:
    return [(Kind.MARIADB_GTID, struct.pack("<QIB", number, 0, flags)), *(events or (ROWS, XID))]


def compressed(*events: tuple[int, bytes]) -> tuple[int, bytes]:
    content = b"".join(HEADER.pack(0, kind, 1, HEADER.size + len(body), 0, 0) + body for kind, body in events)
    return Kind.TRANSACTION_PAYLOAD, b"\x02\x01\x00\x00" + zstd.compress(content)


def log_of(events: Iterable[tuple[int, bytes]], *, earlier: int = 0, in_use: bool = True, server_id: int = 1) -> bytes:
    events = list(events)
    if events[0][0] == Kind.MARIADB_GTID:
        head = Kind.GTID_LIST, struct.pack("<IIIQ", 1, 0, 1, earlier) if earlier else bytes(4)
    else:
        head = Kind.PREVIOUS_GTIDS, struct.pack("<Q16sQQQ", 1, UUID.bytes, 1, 1, earlier + 1) if earlier else bytes(8)
    content = MAGIC
    for kind, body in ((Kind.FORMAT_DESCRIPTION, bytes(60) + b"\x01"), head, *events):
        size, flags = HEADER.size + len(body) + 4, in_use and kind == Kind.FORMAT_DESCRIPTION
        content += with_checksum(HEADER.pack(0, kind, server_id, size, len(content) + size, flags) + body)
    return content


class Host:
    """A data directory whose log ends with `binlog.2`, and an agent's directory. The primary has transaction 1."""

    def __init__(self, directory: Path) -> None:
        self.data, self.saved = directory / "data", directory
        self.user = getpass.getuser()
        self.data.mkdir()
        (self.data / "ibdata1").touch()
        self.file = self.data / "binlog.2"
        self.index = self.data / "binlog.index"
        self.index.write_text("./binlog.2\n")

    @contextmanager
    def log(self) -> Iterator[CrashedLog]:
        process = Process("", 1, 1, frozenset(), Identity("", "", str(self.data)), (str(self.index),))
        with closing(CrashedLog(process, self.user, self.saved, math.inf)) as log:
            yield log

    async def rewind(self) -> str:
        kept = "0-1-1" if self.file.read_bytes()[92:93] == bytes([Kind.GTID_LIST]) else f"{UUID}:1"
        search = pb.RewindResponse.Search(gtid_set=kept, log_file="binlog.2", server_id=1, server_uuid=str(UUID))
        with self.log() as log:
            if gtid_set := await log.find(search):
                await log.save(RECOVERY_ID)
                await log.cut()
        return gtid_set

    async def refuses(self, content: bytes, reason: str = "") -> None:
        self.file.write_bytes(content)
        with pytest.raises(Refused, match=reason or None):
            await self.rewind()
        assert self.file.read_bytes() == content


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


CUT = {
    "rows": mysql(2) + mysql(3),
    "compressed": mysql(2, compressed(query(b"BEGIN"), ROWS, XID)) + mysql(3),
    "atomic DDL": mysql(2, query(b"DROP TABLE t", FLAGS_AND_DATABASE + b"\x11" + bytes(8))) + mysql(3),
    "MariaDB": mariadb(2) + mariadb(3, ROWS, query(b"SAVEPOINT `s`"), ROWS, XID),
}


@pytest.mark.parametrize("tail", CUT.values(), ids=CUT)
async def test_the_tail_is_saved_and_cut_once(host: Host, tail: Events) -> None:
    kept = mariadb(1) if tail[0][0] == Kind.MARIADB_GTID else mysql(1)
    host.file.write_bytes(log_of(kept + tail))

    assert await host.rewind() in (f"{UUID}:2-3", "0-1-2-3")

    assert host.file.read_bytes() == log_of(kept)
    saved = saved_tail(host.saved, RECOVERY_ID).read_bytes()
    description = LogFile.read(host.file).description
    assert saved[len(MAGIC + description) :] == log_of(kept + tail)[len(log_of(kept)) :]
    assert await host.rewind() == ""


@pytest.mark.parametrize("transaction", [mysql, mariadb])
async def test_a_log_that_ends_at_any_byte_keeps_exactly_what_the_primary_has(host: Host, transaction: type) -> None:
    kept, one, both = (log_of(event for n in range(1, last + 1) for event in transaction(n)) for last in (1, 2, 3))
    for length in range(len(kept), len(both) + 1):
        host.file.write_bytes(both[:length])
        gtid_set = await host.rewind()
        assert gtid_set[-3:] == ("" if length < len(one) else "2-2" if length < len(both) else "2-3")
        assert host.file.read_bytes() == (kept if gtid_set else both[:length])


@pytest.mark.parametrize("transaction", [mysql, mariadb])
async def test_a_log_with_any_damaged_byte_is_not_cut(host: Host, transaction: type) -> None:
    content = log_of(transaction(1) + transaction(2))
    for offset in range(content.index(b"rows"), len(content)):
        damaged = bytearray(content)
        damaged[offset] ^= 0x40
        await host.refuses(bytes(damaged))


REFUSED = {
    "closed": (log_of(mysql(1) + mysql(2), in_use=False), "was closed"),
    "encrypted": (ENCRYPTED_MAGIC + log_of(mysql(1) + mysql(2))[4:], "is encrypted"),
    "another server's directory": (log_of(mysql(1) + mysql(2), server_id=9), "written by server 9"),
    "imported": (log_of(mysql(1) + mysql(2) + mysql(1, source=uuid.UUID(int=8))), "does not continue the history"),
    "followed by a kept one": (log_of(mysql(2) + mysql(1)), "other events"),
    "rotated": (log_of([*mysql(1), *mysql(2), (Kind.ROTATE, bytes(9))]), "other events"),
    "checkpoint": (log_of([*mariadb(1), *mariadb(2), (Kind.CHECKPOINT, bytes(9)), *mariadb(3)]), "other events"),
    "XA": (log_of(mysql(1) + mysql(2, query(b"XA START X'01'"), ROWS, (Kind.XA_PREPARE, bytes(9)))), "is XA"),
    "XA COMMIT": (log_of(mysql(1) + mysql(2, query(b"XA COMMIT X'01'"))), "is XA"),
    "compressed XA": (log_of(mysql(1) + mysql(2, compressed(ROWS, (Kind.XA_PREPARE, bytes(9))))), "is XA"),
    "MyISAM": (log_of(mysql(1) + mysql(2) + mysql(3, query(b"BEGIN"), ROWS, query(b"COMMIT"))), "without transactions"),
    "DDL of MyISAM": (log_of(mysql(1) + mysql(2, query(b"DROP TABLE t", FLAGS_AND_DATABASE))), "without transactions"),
    "DDL of MariaDB": (log_of(mariadb(1) + mariadb(2, query(b"DROP TABLE t"), flags=0x29)), "is DDL"),
    "Aria and InnoDB": (log_of(mariadb(1) + mariadb(2, flags=0x08)), "without transactions"),
    "statement of MariaDB": (log_of(mariadb(1) + mariadb(2, query(b"DELETE FROM t"), XID)), "binlog_format = ROW"),
}


@pytest.mark.parametrize(("content", "reason"), REFUSED.values(), ids=REFUSED)
async def test_in_doubt_nothing_is_cut(host: Host, content: bytes, reason: str) -> None:
    await host.refuses(content, reason)


async def test_a_tail_in_two_files_is_not_cut(host: Host) -> None:
    (host.data / "binlog.1").write_bytes(log_of(mysql(1) + mysql(2), in_use=False))
    host.index.write_text("./binlog.1\n./binlog.2\n")
    await host.refuses(log_of(mysql(3), earlier=2), "begin in an earlier file")


async def test_a_server_that_has_started_since_its_failover_is_not_cut(host: Host) -> None:
    (host.data / "binlog.3").write_bytes(log_of(mysql(3), earlier=2))
    host.index.write_text("./binlog.2\n./binlog.3\n")
    await host.refuses(log_of(mysql(1) + mysql(2)), "before the failover")


@pytest.mark.parametrize("name", ["ibdata1", "aria_log_control"])
async def test_a_server_and_a_rewind_exclude_each_other(host: Host, name: str) -> None:
    with (host.data / name).open("wb") as file:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        await host.refuses(log_of(mysql(1) + mysql(2)), "a server is running")
    with host.log() as log, (host.data / name).open("wb") as file:
        await log.find(pb.RewindResponse.Search(gtid_set=f"{UUID}:1-2", log_file="binlog.2", server_id=1))
        with pytest.raises(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


async def test_a_directory_without_innodb_is_not_cut(host: Host) -> None:
    (host.data / "ibdata1").unlink()
    await host.refuses(log_of(mysql(1) + mysql(2)), "cannot lock .*ibdata1: No such file")


async def test_a_tail_that_cannot_be_saved_is_not_cut(host: Host, tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 1) as disk:
        if disk is None:
            raise MissingPrerequisite("a small file system needs root")
        await asyncio.to_thread(fill, disk / "ballast")
        host.saved = disk
        await host.refuses(log_of(mysql(1) + mysql(2)), "No space left")


async def test_files_that_the_user_of_the_server_may_not_write_are_not_cut(host: Host) -> None:
    if os.geteuid() != 0:
        raise MissingPrerequisite("a change of the user needs root")
    host.user = "nobody"
    host.file.write_bytes(content := log_of(mysql(1) + mysql(2)))
    with pytest.raises((Refused, PermissionError), match="Permission denied"):
        await host.rewind()
    assert host.file.read_bytes() == content
    assert os.geteuid() == 0


async def test_a_file_that_replaces_the_log_after_the_search_is_not_cut(host: Host) -> None:
    host.file.write_bytes(log_of(mysql(1) + mysql(2)))
    search = pb.RewindResponse.Search(gtid_set=f"{UUID}:1", log_file="binlog.2", server_id=1, server_uuid=str(UUID))
    with host.log() as log:
        await log.find(search)
        host.file.rename(host.data / "moved")
        host.file.write_bytes(bytes(10_000))
        await log.cut()
    assert host.file.read_bytes() == bytes(10_000)
