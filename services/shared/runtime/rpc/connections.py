"""Ends connections of clients, which gRPC for Python cannot do itself: it only ends their calls."""

import os
import socket
import time
from contextlib import suppress
from typing import Final

from services.shared.topology.key import plain_address

_DESCRIPTORS: Final = "/proc/self/fd"
_LOOK_S: Final = 0.05
"""Minimum interval between two searches, because each one looks at all open files."""

Client = tuple[str, int]


class Connections:
    """The connections to the port of a server."""

    def __init__(self) -> None:
        self.port = 0
        self._known: dict[Client, int] = {}
        self._look_at = 0.0

    def end(self, client: str) -> None:
        """End the connection of a client (`host:port`), and so all of its calls. It may fail if there are many."""
        host, _, port = client.rpartition(":")
        wanted = _plain(host.strip("[]"), int(port))
        if wanted not in self._known and time.monotonic() >= self._look_at:
            self._find()
            self._look_at = time.monotonic() + _LOOK_S
        descriptor = self._known.pop(wanted, None)
        # gRPC may close the connection at any time, and its number may then belong to another one.
        if descriptor is not None and (connection := _socket(descriptor)) is not None:
            with connection, suppress(OSError):
                if _plain(*connection.getpeername()[:2]) == wanted:
                    connection.shutdown(socket.SHUT_RDWR)

    def _find(self) -> None:
        self._known.clear()
        with suppress(FileNotFoundError):  # Only Linux has this directory.
            for name in os.listdir(_DESCRIPTORS):  # noqa: PTH208  `Path` takes longer.
                if (connection := _socket(int(name))) is not None:
                    with connection, suppress(OSError):
                        if connection.getsockname()[1] == self.port:
                            self._known[_plain(*connection.getpeername()[:2])] = int(name)


def _socket(descriptor: int) -> socket.socket | None:
    """Return a second reference to a TCP socket; None for any other file."""
    try:
        copy = os.dup(descriptor)
    except OSError:
        return None
    try:
        duplicate = socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        return None
    if duplicate.family in (socket.AF_INET, socket.AF_INET6):
        return duplicate
    duplicate.close()
    return None


def _plain(host: str, port: int) -> Client:
    return str(plain_address(host)), port
