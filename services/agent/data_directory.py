"""The data directory of a MariaDB server, and its replacement with a copy. Methods block, and raise `OSError`.

The directory may be a mount point, so the copy is staged inside it, in `.primacy-copy`:

1. The copy is received into `staged`, while the server runs.
2. `swap.json` schedules the swap, and the server is killed.
3. Before the next start, the index of the binary log is atomically replaced with a dangling link. This commits the
   swap. A server opens that index before any data file, so it cannot start on a mixture of old and new files.
4. The old files move to `replaced`. Then `staged` is renamed to `incoming`, and its files move into place.
5. The link is removed. Until then, each start resumes at step 4.
"""

import fcntl
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from services.shared.runtime.private_files import replace_file, sync_path

_ENGINE_FILE: Final = re.compile(r"ibdata\d+|undo\d+|aria_log_control|aria_log\.\d+")
_REDO_LOG: Final = re.compile(r"ib_logfile\d+")
_STATE_FILE: Final = re.compile(r"ib_buffer_pool|tc\.log|ddl_recovery.*\.log|.*\.info")
"""Files that describe the old data or its channels. Keys, text logs and `mysql_upgrade_info` stay."""
_TABLE_FILES: Final = (".frm", ".ibd", ".MYD", ".MYI", ".MAD", ".MAI")
_BLOCKER: Final = Path("/dev/null/primacy-has-not-finished-the-swap")


class _Swap(msgspec.Struct, frozen=True):
    """The content of `swap.json`.

    Attributes:
        index, log, log_bytes: The binary log of the old data: its index, and its last file with its size. A server
            that has written or started since has another one, and keeps its data.
        binlog_state: The GTIDs for `gtid_binlog_state` of the copy.
    """

    index: str
    log: str
    log_bytes: int
    binlog_state: tuple[str, ...]


class DataDirectory:
    """Change it only as the user of the server, who controls all its paths."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.workspace = path / ".primacy-copy"
        self.staged = self.workspace / "staged"
        self._incoming = self.workspace / "incoming"
        self._replaced = self.workspace / "replaced"
        self._schedule = self.workspace / "swap.json"

    def files_elsewhere(self, open_files: Iterable[str]) -> Iterator[Path]:
        """Yield the data files that a swap would miss, given those that the server has open."""
        for file in map(Path, open_files):
            if file.parent != self.path and (_ENGINE_FILE.fullmatch(file.name) or _REDO_LOG.fullmatch(file.name)):
                yield file
        for database in filter(_is_database, self.path.iterdir()):
            if database.is_symlink() or database.is_mount():
                yield database
            yield from (file for file in _entries(database) if file.suffix == ".isl" or file.is_symlink())

    def data_bytes(self) -> int:
        """Return about how large a copy of it is."""
        total = 0
        for entry in self.path.iterdir():
            is_copied = _ENGINE_FILE.fullmatch(entry.name)
            for file in _entries(entry) if _is_database(entry) else [entry] if is_copied else []:
                with suppress(FileNotFoundError):
                    total += file.stat().st_size
        return total

    def discard_workspace(self) -> None:
        """Delete a staged copy, or the data that one has replaced. Backups would take the folder for a database."""
        if self.workspace.exists():
            self._schedule.unlink(missing_ok=True)
            sync_path(self.workspace)
            shutil.rmtree(self.workspace)

    def sync_staged(self) -> None:
        for path in (*self.staged.rglob("*"), self.staged, self.workspace, self.path):
            sync_path(path)

    def schedule_swap(self, index: Path, log: Path, binlog_state: Iterable[str]) -> None:
        """Let the next start use the staged copy, provided that the binary log still ends as it does now."""
        swap = _Swap(str(index), str(log), log.stat().st_size, tuple(binlog_state))
        replace_file(self._schedule, msgspec.json.encode(swap))

    @property
    def was_swapped(self) -> bool:
        """Whether a server that has started since the swap was scheduled has the copy."""
        return self._incoming.exists()

    def swap(self) -> str:
        """Carry out or resume a scheduled swap; return the outcome as a sentence, or nothing if none is due."""
        if not self._schedule.exists():
            return ""
        with self._schedule.open("rb") as schedule:
            fcntl.flock(schedule, fcntl.LOCK_EX)
            swap = msgspec.json.decode(schedule.read(), type=_Swap)
            index, log = Path(swap.index), Path(swap.log)
            if not index.is_symlink() and not self._commit(swap):
                return "" if self.was_swapped else f"{self.path} keeps its data: the server has run since the copy"
            self._exchange(kept={*index.parents, *log.parents})
            for file in log.parent.iterdir():
                if re.fullmatch(rf"{re.escape(log.stem)}\.\d+(\.idx)?", file.name):
                    file.unlink()
            # A server without binary logs takes its GTID state from this file.
            replace_file(log.with_suffix(".state"), "".join(f"{gtid}\n" for gtid in swap.binlog_state).encode())
            index.unlink()
            sync_path(index.parent)
        return f"the data in {self.path} was replaced with the copy"

    def _commit(self, swap: _Swap) -> bool:
        """Keep the server from starting, unless it runs or has run since the swap was scheduled; return which."""
        if self.was_swapped:
            return False
        index, log = Path(swap.index), Path(swap.log)
        with (self.path / "aria_log_control").open("r+b") as control:
            try:
                fcntl.lockf(control, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            if not index.read_text().rstrip().endswith(log.name) or log.stat().st_size != swap.log_bytes:
                return False
            link = index.with_suffix(".primacy")
            link.unlink(missing_ok=True)
            link.symlink_to(_BLOCKER)
            link.replace(index)
        sync_path(index.parent)
        return True

    def _exchange(self, kept: set[Path]) -> None:
        if self.staged.exists():
            self._replaced.mkdir(exist_ok=True)
            _move([entry for entry in self.path.iterdir() if entry not in kept and self._is_old(entry)], self._replaced)
            sync_path(self.path)
            self.staged.rename(self._incoming)
            sync_path(self.workspace)
        # A backup has an empty database for each other folder of its donor, such as one with certificates.
        _move([entry for entry in self._incoming.iterdir() if not (self.path / entry.name).exists()], self.path)

    def _is_old(self, entry: Path) -> bool:
        if entry.is_dir():
            return _is_database(entry) or _has_tables(self.staged / entry.name)
        is_of_server = any(pattern.fullmatch(entry.name) for pattern in (_ENGINE_FILE, _REDO_LOG, _STATE_FILE))
        return is_of_server or (self.staged / entry.name).exists()


def _entries(directory: Path) -> list[Path]:
    """Return the entries of a directory; none for a file, a dropped database, or root's `lost+found`."""
    try:
        return list(directory.iterdir())
    except NotADirectoryError, FileNotFoundError, PermissionError:
        return []


def _has_tables(directory: Path) -> bool:
    return any(file.suffix in _TABLE_FILES for file in _entries(directory))


def _is_database(entry: Path) -> bool:
    return os.access(entry / "db.opt", os.F_OK, effective_ids=True) or _has_tables(entry)


def _move(entries: Iterable[Path], target: Path) -> None:
    for entry in entries:
        entry.rename(target / entry.name)
    sync_path(target)
