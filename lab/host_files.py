"""Gives a process the name and the resolver of a host: the files of one directory replace those in /etc. Needs root.

`python host_files.py DIRECTORY COMMAND...` runs a program that way. Each process gets its own mounts when it starts,
so it sees the disks that are mounted at that time.
"""

import ctypes
import os
import socket
import sys
from pathlib import Path
from typing import Final

_CLONE_NEWNS: Final = 0x20000
_CLONE_NEWUTS: Final = 0x4000000
_MS_BIND: Final = 0x1000
_MS_REC: Final = 0x4000
_MS_SLAVE: Final = 0x80000


def use_host_files(directory: Path) -> None:
    """Change this process, which must have only one thread; raise `OSError` without the privilege."""
    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int) -> None:
        if result != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    check(libc.unshare(_CLONE_NEWNS | _CLONE_NEWUTS))
    check(libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_SLAVE), None))  # The machine keeps its own files.
    for name in ("hosts", "resolv.conf", "nsswitch.conf"):
        check(libc.mount(bytes(directory / name), f"/etc/{name}".encode(), None, ctypes.c_ulong(_MS_BIND), None))
    socket.sethostname((directory / "hostname").read_text().strip())


def with_host_files(directory: Path | None, *command: str) -> tuple[str, ...]:
    """Return a command line that runs `command` with the files of a directory; None = with those of the machine."""
    return command if directory is None else (sys.executable, "-I", "-S", __file__, str(directory), *command)


if __name__ == "__main__":
    use_host_files(Path(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
