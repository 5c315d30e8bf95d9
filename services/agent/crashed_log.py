"""Cuts the last transactions from the binary log of a server that has crashed, so that its start rolls them back.

Crash recovery commits each prepared transaction that is in the binary log, and rolls back the others. The only change
to the server's files is one `ftruncate`, after the tail is on disk elsewhere. So a kill or a power cut leaves the log
either whole or cut, and both are consistent.
"""

import fcntl
import os
import struct
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from typing import IO, Final, NamedTuple

from primacy.recovery.v1 import agent_pb2 as pb

from services.agent.binary_log import Event, History, LogFile, files_of, find_tail, statement_of, transactions
from services.agent.errors import Refused
from services.agent.process import Process
from services.agent.users import acting_as
from services.shared.mysql.binlog import ENCRYPTED_MAGIC, GTIDS, HEADER, MAGIC, Gtid, Kind, open_payload
from services.shared.runtime.private_files import replace_file

MAX_TAIL: Final = 16 << 20
"""Bytes. A node keeps the tail in memory for an export, and the start of the server waits while it is saved."""

_IN_USE: Final = 0x01
"""Flag in the first event of a file, which the server clears when it closes the file."""
_FLAGS: Final = len(MAGIC) + HEADER.size - 2
_F_OFD_SETLK: Final = 37
"""Portable builds of Python lack it. Such a lock conflicts with the POSIX locks of a server."""
_WRITE_LOCK: Final = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
_TRANSACTIONAL, _STANDALONE_DDL_OR_XA = 0x04, 0xE1
"""Flags in a GTID of MariaDB."""
_OF_ROWS: Final = frozenset(
    {
        Kind.ANNOTATE_ROWS,
        Kind.TABLE_MAP,
        Kind.WRITE_ROWS_V1,
        Kind.UPDATE_ROWS_V1,
        Kind.DELETE_ROWS_V1,
        Kind.COMPRESSED_WRITE_ROWS,
        Kind.COMPRESSED_UPDATE_ROWS,
        Kind.COMPRESSED_DELETE_ROWS,
    }
)
_DDL_XID, _INVOKER, _DATABASES, _TOO_MANY_DATABASES = 17, 11, 12, 254
_VARIABLE_SIZES: Final = {0: 4, 1: 8, 3: 4, 4: 6, 7: 2, 8: 2, 9: 8, 10: 4, 13: 3, 16: 1}
_TEXT_VARIABLES: Final = (5, 6)
"""Codes of the status variables in a statement of MySQL (statement_events.h)."""


def saved_tail(directory: Path, recovery_id: str) -> Path:
    """Return the file in which a rewind saves its tail; raise `Refused` for a malformed ID."""
    try:
        return directory / f"rewound-{uuid.UUID(recovery_id)}.binlog"
    except ValueError:
        raise Refused("the ID of the rewind is not a UUID") from None


def drop_in_marker(directory: Path, port: int) -> Path:
    """Return the file that shows that the starts of a server ask for a rewind."""
    return directory / f"rewinds-{port}"


class _Tail(NamedTuple):
    """Where an open log is to be cut, and the rest as a binary log of its own."""

    log: IO[bytes]
    begin: int
    content: bytes


class CrashedLog:
    """The binary log of a server that is about to start. Methods block, and raise `Refused` or `OSError`."""

    def __init__(self, process: Process, user: str, directory: Path, deadline_s: float) -> None:
        """Prepare it for the last process of the server; the tail is saved in `directory`.

        Args:
            user: As which the server's files are opened. Root must not: others control their paths.
            deadline_s: When the search gives up, on the monotonic clock.
        """
        self._process = process
        self._directory = directory
        self._deadline_s = deadline_s
        self._locks = ExitStack()
        self._user = user
        self._tail: _Tail | None = None

    def close(self) -> None:
        """Release the data directory."""
        self._locks.close()

    def is_unclosed(self) -> bool:
        """Return whether the server has ended without closing its binary log."""
        with acting_as(self._user):
            return unclosed_log(self._process) is not None

    async def find(self, search: pb.RewindResponse.Search) -> str:
        """Lock the data directory, and return the transactions that a cut would remove; empty = there are none."""
        self._tail = None
        with acting_as(self._user):
            return self._find(search)

    def _find(self, search: pb.RewindResponse.Search) -> str:
        self._lock()
        paths = files_of(self._process, search.log_file)
        if paths[-1].name != search.log_file:
            raise Refused(f"the log ends with {paths[-1]}, but ended with {search.log_file} before the failover")
        log = self._locks.enter_context(_opened(paths[-1]))
        if not _is_in_use(paths[-1]):
            raise Refused(f"{paths[-1]} was closed, so its transactions are committed")
        history = History(search.server_id, search.server_uuid, "")
        tail = find_tail(paths, search.gtid_set, search.log_file, search.log_position, self._deadline_s, history)
        if tail.doubt:
            raise Refused(tail.doubt)
        if not tail.spans:
            return ""
        file, begin, end = tail.spans[0]
        if file.path != paths[-1]:
            raise Refused(f"the transactions that the primary lacks begin in an earlier file, {file.path}")
        if len(tail.spans) > 1 or not self._is_last(file, end):
            raise Refused(f"{file.path} has other events after offset {end}")
        if end - begin > MAX_TAIL:
            raise Refused(f"the transactions that the primary lacks exceed {MAX_TAIL >> 20} MiB")
        checked = bytearray()
        for events in _grouped(file, begin, end):
            checked += b"".join(event.raw for event in events)
            gtid = Gtid.of(events[0].kind, events[0].server_id, events[0].body)
            if problem := "is of another server" if not history.is_own(gtid) else _why_not_prepared(events):
                raise Refused(f"{gtid} {problem}, so the start might not roll it back")
        head = bytearray(MAGIC + file.description)
        # Only this descriptor is written to, so it must have what was read by the path.
        if (os.pread(log.fileno(), len(head), 0), os.pread(log.fileno(), end - begin, begin)) != (
            bytes(head),
            bytes(checked),
        ):
            raise Refused(f"{file.path} was replaced meanwhile")
        head[_FLAGS] &= ~_IN_USE
        self._tail = _Tail(log, begin, bytes(head + checked))
        return tail.gtid_set

    async def save(self, recovery_id: str) -> str:
        """Write the transactions that were found as a binary log, and sync it; return its path."""
        assert self._tail is not None
        path = saved_tail(self._directory, recovery_id)
        try:
            replace_file(path, self._tail.content)
        except OSError as error:
            raise Refused(f"cannot save them in {path}: {error.strerror}") from None
        return str(path)

    async def cut(self) -> None:
        """Remove them from the log."""
        assert self._tail is not None
        self._tail.log.truncate(self._tail.begin)
        try:
            os.fsync(self._tail.log)
        except OSError as error:
            raise Refused(f"the binary log was cut, but cannot be synced: {error.strerror}") from None

    def _lock(self) -> None:
        """Take the locks that a server takes before its crash recovery, and holds until its process has ended."""
        self._locks.close()
        data_dir = Path(self._process.identity.data_dir)
        # MariaDB 10.6 before 10.6.15 locks only the second file.
        for path in (data_dir / "ibdata1", *data_dir.glob("aria_log_control")):
            try:
                fcntl.fcntl(self._locks.enter_context(_opened(path)), _F_OFD_SETLK, _WRITE_LOCK)
            except BlockingIOError:
                raise Refused(f"a server is running in {data_dir}") from None
            except OSError as error:
                raise Refused(f"cannot lock {path}: {error.strerror}") from None

    def _is_last(self, file: LogFile, end: int) -> bool:
        """Return whether at most a torn transaction follows an offset.

        A checkpoint of MariaDB must stay: without it, the server needs an earlier file, which may be purged.
        """
        if any(event.kind in (Kind.ROTATE, Kind.STOP, Kind.CHECKPOINT) for event in file.events(end)):
            return False
        return next(transactions(file, end, self._deadline_s), None) is None


def unclosed_log(process: Process) -> tuple[Path, Path] | None:
    """Return the index and the last file of the binary log of a server, unless it has closed that file."""
    for index in filter(Path.exists, map(Path, process.log_indexes)):  # That of a relay log ends with its channel.
        names = index.read_text(errors="replace").splitlines()
        if names and _is_in_use(log := Path(process.identity.data_dir, names[-1])):
            return index, log
    return None


def _opened(path: Path) -> IO[bytes]:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_NOFOLLOW), "r+b", buffering=0)


def _is_in_use(path: Path) -> bool:
    with path.open("rb") as file:
        head = file.read(_FLAGS + 1)
    if head.startswith(ENCRYPTED_MAGIC):
        raise Refused(f"{path} is encrypted")
    return head.startswith(MAGIC) and len(head) > _FLAGS and bool(head[_FLAGS] & _IN_USE)


def _grouped(file: LogFile, begin: int, end: int) -> Iterator[Sequence[Event]]:
    """Yield the events of each transaction between two offsets."""
    group: list[Event] = []
    for event in takewhile(lambda event: event.offset < end, file.events(begin)):
        if group and event.kind in GTIDS:
            yield group
            group = []
        group.append(event)
    yield group


def _why_not_prepared(events: Sequence[Event]) -> str:
    """Return why a transaction may have taken effect before it was logged; empty if its engine had only prepared it.

    On MariaDB it must also consist of row changes, because only its rows show afterwards that it was rolled back.
    """
    first, *changes, last = events
    if first.kind == Kind.MARIADB_GTID:
        flags = first.body[12]
        if last.kind != Kind.XID or flags & _STANDALONE_DDL_OR_XA or not flags & _TRANSACTIONAL:
            return "is DDL or XA, or changes a table without transactions"
        others = (event for event in changes if event.kind not in _OF_ROWS)
        is_of_rows = all(event.kind == Kind.QUERY and statement_of(event).startswith(b"SAVEPOINT") for event in others)
        return "" if is_of_rows else "was not logged with binlog_format = ROW"
    kind = _last_kind(last.body) if last.kind == Kind.TRANSACTION_PAYLOAD else last.kind
    is_prepared = kind == Kind.XID or (last.kind == Kind.QUERY and not changes and _is_atomic_ddl(last.body))
    return "" if is_prepared else "is XA, or changes a table without transactions"


def _last_kind(payload: bytes) -> int | None:
    """Return the type of the last event in a compressed transaction; None: it is damaged, or too long."""
    try:
        with open_payload(payload) as file:
            events = file.read(MAX_TAIL)
    except ValueError:
        return None
    kind, offset = None, 0
    while offset + HEADER.size <= len(events):
        _, kind, _, size, _, _ = HEADER.unpack_from(events, offset)
        offset += max(size, HEADER.size)
    return kind if offset == len(events) < MAX_TAIL else None


def _is_atomic_ddl(statement: bytes) -> bool:
    """Return whether a statement of MySQL has an XID, by which crash recovery commits it or rolls it back."""
    variables = statement[13 : 13 + int.from_bytes(statement[11:13], "little")]
    while len(variables) > 1:
        code, value = variables[0], variables[1:]
        if code == _DDL_XID:
            return True
        if code in _VARIABLE_SIZES:
            variables = value[_VARIABLE_SIZES[code] :]
        elif code in _TEXT_VARIABLES:
            variables = _after_text(value)
        elif code == _INVOKER:
            variables = _after_text(_after_text(value))
        elif code == _DATABASES:
            variables = value[1:].split(b"\0", 0 if value[0] == _TOO_MANY_DATABASES else value[0])[-1]
        else:
            break
    return False


def _after_text(value: bytes) -> bytes:
    return value[1 + value[0] :] if value else b""
