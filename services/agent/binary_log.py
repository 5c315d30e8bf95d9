"""Finds the complete transactions that a replica lacks in the files of a server that has ended.

A server writes a transaction to its binary log before it acknowledges the commit. So a transaction that is torn at the
end of a file was never acknowledged, and the server's own crash recovery rolls it back. Events are not decompressed.
"""

import os
import re
import struct
import time
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final, NamedTuple

from services.agent.errors import Refused
from services.agent.process import Process
from services.shared.mysql.binlog import ENCRYPTED_MAGIC, GTIDS, HEADER, MAGIC, Gtid, Kind, earlier_gtids
from services.shared.topology.gtid import GtidSet, MariadbGtidSet, MysqlGtidSet

_CHECKSUM: Final = 4
_STANDALONE: Final = 0x01
"""Flag in a GTID of MariaDB: the transaction is one statement, without a commit."""
_COMMITS: Final = frozenset({Kind.XID, Kind.XA_PREPARE, Kind.TRANSACTION_PAYLOAD})
_AFTER_COMMITS: Final = GTIDS | {Kind.ROTATE, Kind.STOP, Kind.CHECKPOINT}
_MAX_SEARCH: Final = 16 << 20
_MAX_RUNS: Final = 200
"""Maximum number of intervals in a result. The transactions of a primary are consecutive."""


class Event(NamedTuple):
    """An event as it is in a file; `body` lacks header and checksum."""

    offset: int
    kind: int
    server_id: int
    raw: bytes
    body: bytes


@dataclass(frozen=True, slots=True)
class LogFile:
    """A file of a binary log.

    Attributes:
        description: Its first event.
        earlier: The transactions of all files before it.
    """

    path: Path
    description: bytes
    earlier: MysqlGtidSet | MariadbGtidSet

    @classmethod
    def read(cls, path: Path) -> LogFile:
        """Read the start of a file; raise `Refused` or `OSError`."""
        with path.open("rb") as file:
            magic = file.read(len(MAGIC))
            events = _events(file, path, checksums=False) if magic == MAGIC else iter(())
            description, second = next(events, None), next(events, None)
        if magic == ENCRYPTED_MAGIC or (second and second.kind == Kind.START_ENCRYPTION):
            raise Refused(f"{path} is encrypted")
        if description is None or second is None or second.kind not in (Kind.PREVIOUS_GTIDS, Kind.GTID_LIST):
            raise Refused(f"{path} does not begin like a binary log")
        return cls(path, description.raw, earlier_gtids(second.kind, second.body))

    @property
    def has_checksums(self) -> bool:
        return self.description[-_CHECKSUM - 1] == 1

    @property
    def server_version(self) -> bytes:
        return self.description[HEADER.size + 2 :][:50].partition(b"\0")[0]

    @property
    def server_id(self) -> int:
        return int(HEADER.unpack_from(self.description)[2])

    def events(self, offset: int = len(MAGIC)) -> Iterator[Event]:
        """Yield the complete events from an offset on; raise `Refused` for a damaged one, or `OSError`."""
        with self.path.open("rb") as file:
            file.seek(offset)
            yield from _events(file, self.path, checksums=self.has_checksums)

    def is_boundary(self, offset: int) -> bool:
        """Return whether the file ends at an offset, or no transaction continues there."""
        try:
            event = next(self.events(offset), None)
        except Refused:
            return False
        return event.kind in _AFTER_COMMITS if event else offset == self.path.stat().st_size


def _events(file: IO[bytes], path: Path, *, checksums: bool) -> Iterator[Event]:
    offset, length = file.tell(), os.fstat(file.fileno()).st_size
    while len(header := file.read(HEADER.size)) == HEADER.size:
        _, kind, server_id, size, end, _ = HEADER.unpack(header)
        # MariaDB 11.4 writes no offsets within transactions.
        if size < HEADER.size or end not in (0, (offset + size) & 0xFFFFFFFF):
            raise Refused(f"{path} is damaged at offset {offset}")
        if offset + size > length:
            if not end and _has_later_commit(file):
                raise Refused(f"{path} is damaged at offset {offset}")
            return
        raw = header + file.read(size - HEADER.size)
        if checksums and kind != Kind.FORMAT_DESCRIPTION and with_checksum(raw[:-_CHECKSUM]) != raw:
            raise Refused(f"{path} is damaged at offset {offset}")
        yield Event(offset, kind, server_id, raw, raw[HEADER.size : -_CHECKSUM if checksums else None])
        offset += size


def _has_later_commit(file: IO[bytes]) -> bool:
    """Return whether the rest of a file has a GTID or a commit that names its own offset: then it is not torn here."""
    offset, rest = file.tell(), file.read(_MAX_SEARCH)
    starts = (match.start() for match in re.finditer(rb"(?s)(?=.{4}[\x10\xa2].{14})", rest))
    headers = ((start, HEADER.unpack_from(rest, start)) for start in starts)
    return any(end == (offset + start + size) & 0xFFFFFFFF for start, (_, _, _, size, end, _) in headers)


def with_checksum(event: bytes) -> bytes:
    return event + zlib.crc32(event).to_bytes(_CHECKSUM, "little")


@dataclass
class Tail:
    """The transactions that a replica lacks.

    Attributes:
        spans: Where they are, in order: file, first offset, end.
        runs: Their GTIDs: the first of consecutive ones, and the last number.
        doubt: Why the files may have further ones; empty = they have none.
    """

    spans: list[tuple[LogFile, int, int]] = field(default_factory=list)
    runs: dict[Gtid, int] = field(default_factory=dict)
    doubt: str = ""
    _open_runs: dict[Gtid, Gtid] = field(default_factory=dict)
    """The first GTID of each run, by the one that would continue it."""
    _last_read: dict[int, Gtid] = field(default_factory=dict)
    """MariaDB: the last GTID of each domain in the part of the log that was read."""

    @property
    def gtid_set(self) -> str:
        return ",".join(f"{first}-{last}" for first, last in self.runs.items())

    def is_continued_by(self, gtid: Gtid) -> bool:
        return gtid in self._open_runs

    def note_order(self, gtid: Gtid, file: LogFile) -> None:
        """Record a MariaDB GTID as the last of its domain; raise `Refused` unless its number is higher than before."""
        domain = int(gtid.origin.partition("-")[0])
        if domain in self._last_read and gtid.number <= self._last_read[domain].number:
            raise Refused(f"{gtid} in {file.path} is out of order")
        self._last_read[domain] = gtid

    def why_behind(self, position: str) -> str:
        """Return a doubt if a MariaDB log ends below the position of a replica, as after a replay; else empty."""
        for last in self._last_read.values():
            numbers = (gtid.rpartition("-")[2] for gtid in position.split(",") if gtid.startswith(last.origin))
            if any(int(number) > last.number for number in numbers):
                return f"the log ends with {last}, below the position of the replica"
        return ""

    def add(self, gtid: Gtid, file: LogFile, begin: int, end: int) -> None:
        first = self._open_runs.pop(gtid, gtid)
        if first == gtid and len(self.runs) >= _MAX_RUNS:
            raise Refused(f"the GTIDs in {file.path} are not consecutive")
        self._open_runs[Gtid(gtid.origin, gtid.number + 1)], self.runs[first] = first, gtid.number
        if self.spans and self.spans[-1][0] is file and self.spans[-1][2] == begin:
            begin = self.spans.pop()[1]
        self.spans.append((file, begin, end))


@dataclass(frozen=True, slots=True)
class History:
    """A server as the nodes have last read it; fields as in `AgentAction.History`."""

    server_id: int
    server_uuid: str
    gtid_set: str

    def is_own(self, gtid: Gtid) -> bool:
        return gtid.origin.startswith(f"{self.server_uuid}:") or gtid.origin.endswith(f"-{self.server_id}-")

    def is_continued_by(self, gtid: Gtid, known: Sequence[GtidSet]) -> bool:
        """Return whether a transaction is the server's own, or if it or the one before it is in one of some sets."""
        numbers = filter(None, (gtid.number, gtid.number - 1))
        return self.is_own(gtid) or any(
            gtids.has_reached(Gtid(gtid.origin, n).as_set()) for n in numbers for gtids in known
        )


def files_of(process: Process, name: str) -> list[Path]:
    """Return the files of the server's log to which a file name belongs, oldest first; raise `Refused` or `OSError`."""
    for index in process.log_indexes:
        paths = [
            Path(process.identity.data_dir, line)
            for line in Path(index).read_text(errors="replace").splitlines()
            if line
        ]
        if paths and paths[-1].stem == Path(name).stem:
            return paths
    raise Refused(f"the server had no index file open that lists a log like {name}")


def find_tail(
    paths: Sequence[Path], gtid_set: str, name: str, position: int, deadline_s: float, history: History | None = None
) -> Tail:
    """Return what a replica with a GTID set lacks, up to the first damage; raise `Refused` or `OSError`.

    Args:
        name: With `position`, a place before which the replica has everything. It saves reading a gigabyte.
        deadline_s: On the monotonic clock.
        history: What the log must continue; None = not known.
    """
    files: list[LogFile] = []
    for path in reversed(paths):
        files.insert(0, LogFile.read(path))
        if history is not None and (writer := files[-1].server_id) != history.server_id:
            raise Refused(f"{paths[-1]} was written by server {writer}, not by server {history.server_id}")
        has = type(files[0].earlier).parse(gtid_set)
        # A replay lowers MariaDB's position, so the replica may seem to have a file that it has not read.
        is_unread = position and any(older.name == name for older in paths[: -len(files)])
        if has.has_reached(files[0].earlier) and not (is_unread and isinstance(has, MariadbGtidSet)):
            break
    else:
        raise Refused(f"the replica lacks transactions that are older than {paths[0]}, the oldest file")
    tail, first, seen = Tail(), files[0], type(has).parse(history.gtid_set if history else "")
    start = position if first.path.name == name and first.is_boundary(position) else len(MAGIC)
    try:
        for file in files:
            if not GtidSet.recorded(gtid_set, tail.gtid_set).has_reached(file.earlier):
                raise Refused(f"the file before {file.path} lacks transactions")
            for gtid, begin, end in transactions(file, start if file is first else len(MAGIC), deadline_s):
                if isinstance(has, MariadbGtidSet):  # A position stands for all lower numbers of its domain.
                    tail.note_order(gtid, file)
                if has.has_reached(gtid.as_set()):
                    continue
                if history and not tail.is_continued_by(gtid) and not history.is_continued_by(gtid, (has, seen)):
                    raise Refused(f"{gtid} in {file.path} does not continue the history of the server")
                tail.add(gtid, file, begin, end)
        if not GtidSet.recorded(gtid_set, tail.gtid_set).has_reached(seen):
            raise Refused(f"{paths[-1]} ends before the last transaction that the server had")
    except (Refused, OSError) as error:
        tail.doubt = str(error)
    return tail


def transactions(file: LogFile, offset: int, deadline_s: float) -> Iterator[tuple[Gtid, int, int]]:
    """Yield each complete transaction with its first offset and its end."""
    first, has_begun = None, False
    for event in file.events(offset):
        if time.monotonic() > deadline_s:
            raise Refused(f"the time ended at offset {event.offset} of {file.path}")
        if event.kind == Kind.ANONYMOUS_GTID:
            raise Refused(f"{file.path} has transactions without a GTID")
        if event.kind in GTIDS:
            if first is not None:
                raise Refused(f"the transaction at offset {first.offset} of {file.path} has no commit")
            first, has_begun = event, event.kind == Kind.MARIADB_GTID and not event.body[12] & _STANDALONE
        elif first is not None:
            is_statement = event.kind in (Kind.QUERY, Kind.COMPRESSED_QUERY)
            text = statement_of(event) if event.kind == Kind.QUERY else b""
            if text == b"BEGIN" or text.startswith(b"XA START") or text.endswith(b" START TRANSACTION"):
                has_begun = True
            elif event.kind in _COMMITS or text in (b"COMMIT", b"ROLLBACK") or (is_statement and not has_begun):
                yield Gtid.of(first.kind, first.server_id, first.body), first.offset, event.offset + len(event.raw)
                first = None


def statement_of(event: Event) -> bytes:
    schema_length, variables_length = struct.unpack_from("<8xB2xH", event.body)
    return event.body[13 + variables_length + schema_length + 1 :]
