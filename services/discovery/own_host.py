"""Database servers on the host of this node, which the kernel identifies by their processes."""

import os
import re
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import psutil

from services.shared.topology.key import InstanceKey

_PROGRAM: Final = re.compile(r"(^|/)(mysqld|mariadbd)[^/]*$")
"""Matches an argument, as a program can be started by a loader."""
_MAX_SYSTEM_UID: Final = 999
"""Larger user ids belong to people, on Debian and Red Hat."""
_KEPT_S: Final = 5.0
"""How long a list of the listening servers is used: making one takes up to 50 ms. Then another program may listen."""


class OwnHost:
    """The genuine database servers on this host: another user may listen at a port, too."""

    def __init__(self, kept_s: float = _KEPT_S) -> None:
        addresses = {address.address for addresses in psutil.net_if_addrs().values() for address in addresses}
        self._names = {"localhost", socket.gethostname().lower(), *addresses}
        self._servers: frozenset[tuple[str, int]] = frozenset()
        self._kept_s = kept_s
        self._read_s = -kept_s

    def runs(self, key: InstanceKey) -> bool:
        """Return whether a database server of this host listens at an endpoint."""
        if key.host not in self._names and not key.host.startswith("127."):
            return False
        if time.monotonic() - self._read_s >= self._kept_s:
            self._servers, self._read_s = frozenset(_servers()), time.monotonic()
        hosts = (key.host, "0.0.0.0", "::") if key.host[-1:].isdigit() else ("127.0.0.1", "::1", "0.0.0.0", "::")  # noqa: S104
        return any((host, key.port) in self._servers for host in hosts)


def _servers() -> Iterator[tuple[str, int]]:
    """Yield the addresses and ports at which database servers listen that this process is allowed to identify."""
    for connection in psutil.net_connections("tcp"):
        if connection.status == psutil.CONN_LISTEN and connection.pid is not None:
            with suppress(psutil.Error):  # The process has ended.
                process = psutil.Process(connection.pid)
                user = process.uids().real
                trusted = user <= _MAX_SYSTEM_UID or user == os.getuid()
                if trusted and any(map(_PROGRAM.search, process.cmdline())) and connection.laddr:
                    yield connection.laddr.ip, connection.laddr.port
