"""Whose socket it is: what Linux knows of local TCP connections."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

_LOOPBACK: Final = "0100007F"  # 127.0.0.1 as proc(5) has it: the address as a little-endian number in hex.

_ESTABLISHED: Final = "01"


def connects_from(pids: Iterable[int], client_port: int, server_port: int) -> bool:
    """Return whether one of the processes is the client of the connection between two ports of 127.0.0.1."""
    inode = _inode(client_port, server_port)
    return inode is not None and any(_holds(pid, f"socket:[{inode}]") for pid in pids)


def opened_by(pid: int) -> tuple[tuple[int, int], ...]:
    """Return local and remote port of all TCP connections over 127.0.0.1 that a process holds."""
    inodes = {
        columns[9]: (int(columns[1].partition(":")[2], 16), int(columns[2].partition(":")[2], 16))
        for columns in _connections()
        if columns[2].startswith(_LOOPBACK)
    }
    return tuple(ports for inode, ports in inodes.items() if inode != "0" and _holds(pid, f"socket:[{inode}]"))


def most_repeated(server_port: int) -> int:
    """Return how often what was sent to a port of 127.0.0.1 over an open connection was repeated: the most of any."""
    remote = (f"{_LOOPBACK}:{server_port:04X}", _ESTABLISHED)
    return max((int(columns[6], 16) for columns in _connections() if (columns[2], columns[3]) == remote), default=0)


def _inode(client_port: int, server_port: int) -> str | None:
    wanted = (f"{_LOOPBACK}:{client_port:04X}", f"{_LOOPBACK}:{server_port:04X}")
    return next((columns[9] for columns in _connections() if (columns[1], columns[2]) == wanted), None)


def _connections() -> Iterator[list[str]]:
    """Yield the columns of /proc/net/tcp.

    1 and 2 are the local and the remote address, 3 is the state, 6 counts how often what is not acknowledged was sent
    again, 9 is the inode.
    """
    return map(str.split, Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:])


def _holds(pid: int, link: str) -> bool:
    with contextlib.suppress(OSError):  # The process, or one of its files, is gone meanwhile.
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if str(entry.readlink()) == link:
                    return True
    return False
