"""A real HAProxy on loopback, out of Debian's packages like the database servers."""

import contextlib
import csv
import itertools
import os
import selectors
import signal
import socket
import ssl
import threading
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import pymysql

from lab.accounts import Account
from lab.directory import RunDirectory
from lab.packages import PackageSource, loaded
from lab.process import ServerProcess
from lab.stores import find_program
from services.ctl.views.haproxy import SCRIPT, script

SOURCE: Final = PackageSource("HAProxy 3", "trixie", ("haproxy",), "3.")
OLDEST: Final = PackageSource("HAProxy 2.6", "bookworm", ("haproxy",), "2.6.")
"""That of Debian 12. Its Lua reads the clock at every yield, which later versions do not."""
_STOP_S: Final = 10
_PAUSE_S: Final = 0.002


def haproxy_program(source: PackageSource = SOURCE) -> tuple[str, ...]:
    """Return the start of a command line that runs HAProxy, which is installed if necessary.

    `PRIMACY_LAB_HAPROXY` may have the path of a program that replaces `SOURCE`, for versions that Debian lacks.
    """
    if source is SOURCE and (program := os.environ.get("PRIMACY_LAB_HAPROXY")):
        return (program,)
    return loaded(find_program(source), Path("usr/sbin/haproxy"))


class HaProxy:
    """One HAProxy; an async context manager that kills it and removes its files in the end."""

    def __init__(self, configuration: str, parent: Path, source: PackageSource = SOURCE, *, lua: str = "") -> None:
        """Take its configuration and its script, by default that of this version; keep its files below a folder."""
        self._source = source
        self._run = RunDirectory(parent)
        self._socket = self._run.path / "s"
        self._file = self._run.path / "haproxy.cfg"
        self._file.write_text(f"global\n    stats socket {self._socket}\n{configuration}", encoding="utf-8")
        (self._run.path / SCRIPT).write_text(lua or script(), encoding="utf-8")
        self._processes: list[ServerProcess] = []

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.kill()
        self._run.remove()

    def start(self, *options: str) -> None:
        command = (*haproxy_program(self._source), "-db", "-n", "2000", "-f", str(self._file), *options)
        self._processes.append(ServerProcess(command, directory=self._run.path))

    def reload(self) -> ServerProcess:
        """Start a process that takes over the ports; return the old one, which keeps its sessions."""
        old = self._processes[-1]
        self.start("-sf", str(old.pid))
        return old

    def kill(self) -> None:
        while self._processes:
            process = self._processes.pop()
            if process.running:
                process.signal(signal.SIGKILL)
            process.wait(_STOP_S)

    @property
    def process(self) -> ServerProcess:
        """The newest process."""
        return self._processes[-1]

    @property
    def log(self) -> str:
        """What it wrote."""
        return (self._run.path / "output.log").read_text(encoding="utf-8", errors="replace")

    def servers_up(self, backend: str) -> list[str]:
        """Return the names of the servers of a backend that are enabled, without the one that leads back to HAProxy."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._socket))
            connection.sendall(b"show stat\n")
            with connection.makefile(encoding="utf-8") as answer:
                rows = csv.DictReader(line for line in answer if line.strip())
                return [
                    row["svname"]
                    for row in rows
                    if row["# pxname"] == backend
                    and row["svname"] not in ("BACKEND", "hold")
                    and row["status"] == "no check"
                ]


class Crowd:
    """Many connections that are opened at once, and each wait for the first byte of a server."""

    def __init__(self, port: int, count: int, request: bytes = b"") -> None:
        """Connect to a port on loopback, and send `request` on each connection."""
        self._connections = [(time.monotonic(), socket.create_connection(("127.0.0.1", port))) for _ in range(count)]
        for _, connection in self._connections if request else ():
            connection.sendall(request)

    def waits_ms(self, within_s: float) -> list[float]:
        """Block until all are answered, and close them; return the wait of each that received a byte in time."""
        waits, deadline_s = [], time.monotonic() + within_s
        with selectors.DefaultSelector() as selector:
            for opened_s, connection in self._connections:
                selector.register(connection, selectors.EVENT_READ, (opened_s, connection))
            while selector.get_map() and (left_s := deadline_s - time.monotonic()) > 0:
                for key, _ in selector.select(left_s):
                    opened_s, connection = key.data
                    selector.unregister(connection)
                    with connection, contextlib.suppress(ConnectionError):
                        if connection.recv(1):
                            waits.append(1000 * (time.monotonic() - opened_s))
        for _, connection in self._connections:
            connection.close()
        return waits


class RoutedWriter:
    """An application that writes continuously to one address, behind which a proxy chooses the server.

    A context manager: it writes from entering to leaving.
    """

    def __init__(
        self,
        endpoint: str,
        account: Account,
        tls: ssl.SSLContext | None,
        *,
        first_id: int = 1_000_000_000,
        pause_s: float = _PAUSE_S,
    ) -> None:
        """Write to `endpoint`, `host:port`, into `app.writes`."""
        host, _, port = endpoint.rpartition(":")
        self._arguments: dict[str, Any] = {
            "host": host,
            "port": int(port),
            "user": account.user,
            "password": account.password,
            # By default, PyMySQL loads all CA certificates for each attempt, which would count as outage.
            "ssl": tls,
            "ssl_disabled": tls is None,
            "autocommit": True,
            "connect_timeout": 1,
            "read_timeout": 2,
            "write_timeout": 2,
        }
        self._pause_s = pause_s
        self._ids = itertools.count(first_id)
        self.acknowledged: list[tuple[int, int]] = []
        """Monotonic clock in nanoseconds, and the port of the server that accepted the write."""
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._ending.set()
        self._thread.join(_STOP_S)

    def servers(self) -> list[int]:
        """Return the ports of the servers that accepted writes, one entry for each change."""
        return [port for port, _ in itertools.groupby(port for _, port in self.acknowledged)]

    def outage_ms(self, lost: int) -> float | None:
        """Return the time between the last write that a server accepted and the first that another did."""
        writes = self.acknowledged
        last = max((index for index, (_, port) in enumerate(writes) if port == lost), default=len(writes))
        return (writes[last + 1][0] - writes[last][0]) / 1e6 if last + 1 < len(writes) else None

    def _run(self) -> None:
        while not self._ending.wait(self._pause_s):
            with contextlib.suppress(pymysql.err.MySQLError):
                self._write_until_it_fails()

    def _write_until_it_fails(self) -> None:
        connection = pymysql.connect(**self._arguments)
        with connection, connection.cursor() as cursor:
            cursor.execute("SELECT @@port")
            ((port,),) = cursor.fetchall()
            while not self._ending.wait(self._pause_s):
                cursor.execute("INSERT INTO app.writes (id, writer) VALUES (%s, 'routed')", (next(self._ids),))
                self.acknowledged.append((time.monotonic_ns(), port))
