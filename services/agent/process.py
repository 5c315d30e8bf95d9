"""The process of a server, as `/proc` shows it.

After a fatal signal the kernel first writes the core dump and frees the memory, and only then closes the sockets: 2.2 s
later for 6.5 GB. The pidfd of the process is as late. The state of its threads shows the signal within a millisecond.
"""

import ctypes
import os
import select
import signal
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec

from services.shared.runtime.clock import boot_id, boottime_ns
from services.shared.runtime.process import user_name

_STATE, _FLAGS, _START, _PENDING = 0, 6, 19, 28
"""Fields of `stat` after the name; see proc_pid_stat(5)."""
_PF_EXITING, _PF_SIGNALED = 0x4, 0x400
_SIGKILL: Final = 1 << signal.SIGKILL - 1
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN, _PIDFD_THREAD = 424, 434, os.O_EXCL
"""System calls that portable builds of Python lack."""
_POLL_MS: Final = 25
"""Linux before 6.9 has no pidfd of a thread."""
_CORE_DUMP_POLL_MS: Final = 100
"""With pidfds, polling is needed only for a core dump: no thread ends before that is written."""
_WATCHED_THREADS: Final = 2
"""The last thread to end frees the memory first."""
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


class Identity(msgspec.Struct, frozen=True):
    """What all runs of a server have in common. Any user can bind a free port, and name a file like a binary log.

    Attributes:
        user: The name of its real user, or the ID if that has none.
        program: Its executable, without symbolic links.
        data_dir: Its working directory, without symbolic links.
    """

    user: str
    program: str
    data_dir: str

    def __str__(self) -> str:
        return f"{self.program} of user {self.user} in {self.data_dir}"


class Process(msgspec.Struct, frozen=True):
    """One run of a server.

    Attributes:
        start_ticks: Its start after the boot; a later process with the same ID has another one.
        listeners: The inodes of its listening sockets.
        log_indexes: The index files of its binary log and relay logs.
    """

    boot_id: str
    pid: int
    start_ticks: int
    listeners: frozenset[int]
    identity: Identity
    log_indexes: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.pid}@{self.start_ticks}"

    def is_running(self) -> bool:
        """Return whether it can still execute an instruction; a stopped process can.

        A fatal signal or `exit` in any thread makes SIGKILL pending in all others. The main thread never ends alone.
        """
        fields = _stat(self.pid, self.pid)
        return (
            bool(fields)
            and int(fields[_START]) == self.start_ticks
            and not int(fields[_FLAGS]) & (_PF_EXITING | _PF_SIGNALED)
            and not int(fields[_PENDING]) & _SIGKILL
        )

    def wait(self) -> None:
        """Block while it is running."""
        threads, watched_count = select.poll(), 0
        with ExitStack() as descriptors:
            for thread in [thread for thread in _threads(self.pid) if thread != self.pid][:_WATCHED_THREADS]:
                with suppress(OSError):
                    threads.register(descriptor := _call(_PIDFD_OPEN, thread, _PIDFD_THREAD), select.POLLIN)
                    descriptors.callback(os.close, descriptor)
                    watched_count += 1
            while self.is_running():
                for descriptor, _ in threads.poll(_CORE_DUMP_POLL_MS if watched_count else _POLL_MS):
                    threads.unregister(descriptor)
                    watched_count -= 1

    def kill(self) -> None:
        """Send SIGKILL, or raise `OSError`. Never SIGTERM: a normal shutdown of MySQL acknowledges waiting commits."""
        with suppress(ProcessLookupError):
            descriptor = _call(_PIDFD_OPEN, self.pid, 0)
            try:
                if self.is_running():  # So the descriptor is not that of a later process.
                    _call(_PIDFD_SEND_SIGNAL, descriptor, signal.SIGKILL, 0, 0)
            finally:
                os.close(descriptor)

    def open_files(self) -> list[str]:
        """Return the paths that it has open or mapped into memory, or raise `OSError`."""
        mappings = Path(f"/proc/{self.pid}/maps").read_text(errors="replace").splitlines()
        return [*_open_files(self.pid), *(mapping.split(maxsplit=5)[-1] for mapping in mappings)]

    def storage_waits(self) -> set[tuple[int, str]]:
        """Return each thread that waits for storage, with counters that change whenever it has run."""
        waits = set()
        for thread in _threads(self.pid):
            if _stat(self.pid, thread)[_STATE : _STATE + 1] == [b"D"]:
                with suppress(OSError):
                    status = Path(f"/proc/{self.pid}/task/{thread}/status").read_text(errors="replace")
                    waits.add((thread, status.partition("voluntary_ctxt_switches")[2]))
        return waits


def owner_of(inodes: Collection[int]) -> Process | None:
    """Return the running process that looks like a server and has some listening sockets; None if none is visible.

    A server has the index of a log open, at a path that is the same for the agent. The death of anything else, such as
    the proxy of a container, proves nothing.

    Raises:
        OSError: systemd has the sockets too (socket activation), so they outlive the server.
    """
    links, owner = {f"socket:[{inode}]" for inode in inodes}, None
    for pid in (int(name) for name in os.listdir("/proc") if name.isdecimal()):  # noqa: PTH208
        files: set[str] = set()
        with suppress(OSError, IndexError):
            files = set(_open_files(pid)) if pid == 1 or len(_threads(pid)) > 1 else files
            indexes = tuple(sorted(file for file in files if file.endswith(".index"))) if links <= files else ()
            if indexes and all(Path(index).samefile(f"/proc/{pid}/root{index}") for index in indexes):
                start_ticks = int(_stat(pid, pid)[_START])
                owner = Process(boot_id(), pid, start_ticks, frozenset(inodes), _identity(pid), indexes)
        if owner is not None:
            return owner if owner.is_running() else None
        if pid == 1 and links & files:
            raise OSError(
                "systemd has its port (socket activation); check that its bind_address is set,"
                " and disable the socket unit, as in `systemctl disable --now mariadb.socket`"
            )
    return None


def own_age_s() -> float:
    """Return the time since this process has started, which includes the start of its interpreter."""
    return boottime_ns() / 1e9 - int(_stat(os.getpid(), os.getpid())[_START]) / os.sysconf("SC_CLK_TCK")


def _identity(pid: int) -> Identity:
    # A process chooses its own name, but the kernel escapes a line break in it.
    uid = int(Path(f"/proc/{pid}/status").read_bytes().partition(b"\nUid:")[2].split()[0])
    program = str(Path(f"/proc/{pid}/exe").readlink()).removesuffix(" (deleted)")  # As after an upgrade.
    return Identity(user_name(uid), program, str(Path(f"/proc/{pid}/cwd").readlink()))


def _open_files(pid: int) -> Iterator[str]:
    with os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                yield os.readlink(entry.path)  # noqa: PTH115  A server has thousands.


def _threads(pid: int) -> list[int]:
    """Return the threads of a process, oldest first."""
    try:
        return list(map(int, os.listdir(f"/proc/{pid}/task")))  # noqa: PTH208
    except FileNotFoundError, ProcessLookupError:
        return []


def _stat(pid: int, thread: int) -> list[bytes]:
    """Return the fields after the name of a thread; none if it has ended."""
    try:
        descriptor = os.open(f"/proc/{pid}/task/{thread}/stat", os.O_RDONLY)
        try:
            return os.read(descriptor, 2048).rpartition(b")")[2].split()
        finally:
            os.close(descriptor)
    except FileNotFoundError, ProcessLookupError:
        return []


def _call(number: int, *arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, (number, *arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
