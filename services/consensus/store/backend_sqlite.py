"""Backend for an SQLite file that belongs to one member only.

It refuses file systems that are not safe for a database, and reserves disk space so that the member can still clean up
when the disk is full.

The size of the write-ahead log does not show how much of it still needs a checkpoint: after one, SQLite overwrites the
file from its start and does not shorten it. The shared index (-shm) has the two numbers that are needed, at fixed
offsets (https://sqlite.org/walformat.html, section 2.1).
"""

import errno
import fcntl
import os
import re
import sqlite3
import struct
import time
from pathlib import Path
from typing import IO, Any, Final

import sqlalchemy as sa

from services.consensus.ports import StoreBroken, StoreBusy, StoreError, StoreFull, StoreRefused
from services.consensus.store.database import Backend


class Ballast:
    """A file that only occupies space."""

    def __init__(self, path: Path, size: int, room: int) -> None:
        """Bind the file; `keep` creates it.

        Args:
            path: Path on the file system of the database.
            size: Size in bytes; 0 = no reserve.
            room: Free bytes that are needed before the store is used again after the disk was full.
        """
        self._path: Final = path
        self._size: Final = size
        self._room: Final = room

    def keep(self) -> None:
        """Create the file, unless it exists or would take space that the store needs."""
        if self._size == 0 or self._path.exists() or self._free() < self._size + self._room:
            return
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            os.posix_fallocate(descriptor, 0, self._size)
        except OSError:
            # The disk is full, or its file system cannot reserve space: continue without a reserve.
            self._path.unlink()
        finally:
            os.close(descriptor)

    def release(self) -> None:
        """Free the reserved space."""
        self._path.unlink(missing_ok=True)

    def has_room(self) -> bool:
        """Return whether there is enough free space to continue."""
        return self._free() >= self._room

    def _free(self) -> int:
        stats = os.statvfs(self._path.parent)
        return stats.f_bavail * stats.f_frsize


VOLATILE: Final = frozenset({"tmpfs", "ramfs", "nfs", "nfs4", "9p"})
"""File systems that lose data at a power failure, or lack the locks and syncs that a database needs."""
_MOUNTS: Final = Path("/proc/self/mountinfo")
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def file_system_of(directory: Path, mounts: Path = _MOUNTS) -> str:
    """Return the type of a directory's file system, for an overlay that of its writable layer; empty = unknown."""
    if not mounts.exists():
        return ""
    directory = directory.resolve()
    file_system, depth = ("", ""), -1
    for line in mounts.read_text(encoding="utf-8", errors="replace").splitlines():
        fields, _, rest = line.partition(" - ")
        point = Path(_unescape(fields.split()[4]))
        # If two file systems are mounted at the same place, the later one is visible.
        if directory.is_relative_to(point) and len(point.parts) >= depth:
            kind, _, options = rest.split(maxsplit=2)
            file_system, depth = (kind, options), len(point.parts)
    kind, options = file_system
    if kind == "overlay":
        upper = re.search(r"\bupperdir=([^,]+)", options)
        if upper and Path(_unescape(upper[1])).is_dir():
            return file_system_of(Path(_unescape(upper[1])), mounts)
    return kind


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)


PAGE_BYTES: Final = 4096
_FRAME_BYTES: Final = PAGE_BYTES + 24
_MAX_FRAME_AT: Final = 16
_BACKFILLED_AT: Final = 96


class WriteAheadLog:
    """The write-ahead log of one database.

    The index file stays open until `close`: closing any descriptor of a file releases all locks of this process on it
    (fcntl(2)). SQLite's locks there show that the index is in use; without them, the next process that opens the
    database, even for reading, would reset the index while the member uses it.
    """

    def __init__(self, database: Path) -> None:
        self._log = database.with_name(database.name + "-wal")
        self._index = database.with_name(database.name + "-shm")
        self._opened = -1

    @property
    def length(self) -> int:
        """Return the size of the file in bytes; 0 = it does not exist."""
        return self._log.stat().st_size if self._log.exists() else 0

    @property
    def waiting(self) -> int:
        """Return the number of bytes since the last checkpoint."""
        head = self._head()
        if len(head) < _BACKFILLED_AT + 4:
            return 0
        last, moved = (int(struct.unpack_from("=I", head, at)[0]) for at in (_MAX_FRAME_AT, _BACKFILLED_AT))
        return max(0, last - moved) * _FRAME_BYTES

    def close(self) -> None:
        """Close the index file; call this when no connection of this process uses the database."""
        if self._opened >= 0:
            os.close(self._opened)
            self._opened = -1

    def _head(self) -> bytes:
        """Return the header of the index; empty = there is no index."""
        try:
            present = self._index.stat()
            if self._opened >= 0 and not os.path.samestat(os.fstat(self._opened), present):
                # A new connection has created a new index file, so this process has no locks on the old one.
                self.close()
            if self._opened < 0:
                self._opened = os.open(self._index, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return b""
        return os.pread(self._opened, _BACKFILLED_AT + 4, 0)


BUSY_TIMEOUT_MS: Final = 250
_PASSIVE_BYTES: Final = 16 * 1024 * 1024
_TRUNCATE_BYTES: Final = 64 * 1024 * 1024
_TRUNCATE_EVERY_S: Final = 10.0
"""Shortest interval between checkpoint attempts: each one waits for readers, up to the busy timeout."""
_SYNC_FULL: Final = 2
_NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
"""Too many open files, for example because of idle connections: no sign of a damaged store."""


class SqliteBackend(Backend):
    """The SQLite backend."""

    begin_statement = "BEGIN IMMEDIATE"

    def __init__(self, url: sa.URL, *, allow_volatile: bool, ballast: int = 0, room: int = 0) -> None:
        """Check the location of the file.

        Args:
            allow_volatile: Accept a file system that is not durable.
            ballast: Bytes to keep in reserve; 0 = none.
            room: Free bytes that are needed to continue after the disk was full.

        Raises:
            StoreRefused: The URL has no file, the directory does not exist, or its file system is volatile or shared.
        """
        if not url.database or url.database == ":memory:":
            raise StoreRefused("store_url: needs a file, such as sqlite:////var/lib/primacy/consensus.db")
        self._path = Path(url.database).absolute()
        if not self._path.parent.is_dir():
            raise StoreRefused(f"store_url: there is no directory {self._path.parent}")
        kind = file_system_of(self._path.parent)
        if kind in VOLATILE and not allow_volatile:
            raise StoreRefused(f"store_url: {self._path} is on {kind}, which does not keep data safely")
        self.url = sa.URL.create("sqlite", database=str(self._path))
        # Explicit transactions; the creating thread is not the only user.
        connecting = {"isolation_level": None, "check_same_thread": False, "timeout": BUSY_TIMEOUT_MS / 1e3}
        self.engine_options = {"connect_args": connecting}
        self.acknowledged_path = self._sibling_path(".acknowledged")
        self._lock: IO[bytes] | None = None
        self._ballast = Ballast(self._sibling_path(".ballast"), ballast, room)
        self._wal = WriteAheadLog(self._path)
        self._truncated_at = 0.0

    def claim(self) -> None:
        path = self._sibling_path(".lock")
        try:
            self._lock = path.open("ab")
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            self.release()
            raise StoreRefused(f"{self._path} is used by another process (it holds {path})") from error
        except OSError as error:
            raise StoreRefused(f"{path} cannot be opened: {error.strerror}") from error

    def release(self) -> None:
        self._wal.close()
        if self._lock is not None:
            self._lock.close()

    def prepare(self, raw: Any) -> None:
        raw.execute(f"PRAGMA page_size={PAGE_BYTES}")
        raw.execute("PRAGMA journal_mode=WAL")
        raw.execute("PRAGMA synchronous=FULL")
        raw.execute("PRAGMA fullfsync=ON")
        raw.execute("PRAGMA wal_autocheckpoint=0")
        raw.execute("PRAGMA cache_size=-512")  # KiB. The member reads its state from memory.
        mode = raw.execute("PRAGMA journal_mode").fetchone()[0]
        synchronous = raw.execute("PRAGMA synchronous").fetchone()[0]
        if mode != "wal" or synchronous != _SYNC_FULL:
            raise StoreRefused(
                f"{self._path}: journal_mode is {mode}, synchronous is {synchronous}: commits would not be durable"
            )

    def check(self, raw: Any) -> str:
        problem = str(raw.execute("PRAGMA quick_check(1)").fetchone()[0])
        return "" if problem == "ok" else f"{self._path} is damaged: {problem}"

    def begin_service(self) -> None:
        """Reserve disk space."""
        self._ballast.keep()

    def maintain(self, raw: Any, *, idle: bool) -> float | None:
        """Run a checkpoint if the write-ahead log has grown, or the store is idle."""
        began = time.monotonic()
        checkpoint = self._due(began, idle=idle)
        if checkpoint:
            raw.execute(f"PRAGMA wal_checkpoint({checkpoint})")
        took_s = time.monotonic() - began
        if idle:
            self._ballast.keep()
        return took_s if checkpoint else None

    def size(self, raw: Any) -> int:
        """Return the size of the file and its write-ahead log."""
        return self._path.stat().st_size + self._wal.length

    def free_space(self, raw: Any) -> None:
        """Release the reserved space, and truncate the write-ahead log."""
        self._ballast.release()
        raw.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def has_room(self) -> bool:
        return self._ballast.has_room()

    def translate(self, error: Exception) -> StoreError:
        """Convert an error of the driver."""
        text = f"{self._path}: {error}"
        if isinstance(error, sqlite3.Error):
            extended = getattr(error, "sqlite_errorcode", 0)
            code = extended & 0xFF
            # On a full disk, SQLite reports an I/O error when it cannot extend the index of the write-ahead log (-shm).
            if code == sqlite3.SQLITE_FULL or extended == sqlite3.SQLITE_IOERR_SHMSIZE:
                return StoreFull(text)
            if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                return StoreBusy(text)
        if isinstance(error, OSError) and error.errno in _NO_DESCRIPTOR:
            return StoreBusy(text)
        return StoreBroken(text)

    def _due(self, now: float, *, idle: bool) -> str:
        """Return the kind of checkpoint that is due; empty = none."""
        if self._wal.length > _TRUNCATE_BYTES and now - self._truncated_at > _TRUNCATE_EVERY_S:
            self._truncated_at = now
            return "TRUNCATE"
        return "PASSIVE" if self._wal.waiting > (0 if idle else _PASSIVE_BYTES) else ""

    def _sibling_path(self, suffix: str) -> Path:
        return self._path.with_name(self._path.name + suffix)
