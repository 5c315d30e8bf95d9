"""Applications that insert rows and record which were acknowledged, and their HAProxy."""

import itertools
import signal
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lab import Account
from lab.haproxy import haproxy_program
from lab.host_files import with_host_files
from lab.process import ServerProcess
from lab.sites.network import Host
from lab.sites.server import PORT, SQL_ERRORS, connect

LOCAL_PROXY: Final = "127.0.0.1"

_PAUSE_S: Final = 1 / 15
_DIRECT_RETRY_S: Final = 0.25
"""A former primary refuses the direct application for a whole round, and each attempt costs a TLS handshake."""
_TIMEOUT_S: Final = 15.0
"""Longer than the default timeout of semi-synchronous replication, so that late acknowledgements arrive."""


@dataclass(frozen=True, slots=True)
class Write:
    """An acknowledged insert. Times are Unix times, as in the records of recoveries.

    Attributes:
        server: Endpoint of the server that acknowledged it, for `Sites.server`.
        routed: It went through HAProxy.
    """

    row: int
    server: str
    send_time: float
    acknowledge_time: float
    routed: bool = True


class Ledger:
    """The acknowledged writes of all applications. No row id is used twice, not even after an error."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self.errors: list[tuple[float, str]] = []
        """The Unix time and the text of each failed insert or login."""
        self.row_ids = itertools.count(1)

    def since(self, send_time: float) -> list[Write]:
        """Return the writes that were sent at that time or later."""
        return [write for write in self.writes if write.send_time >= send_time]


class Application:
    """A thread that writes to `address`, which may be changed, and reconnects after each error."""

    def __init__(self, host: Host, address: str, account: Account, ledger: Ledger, *, tls: bool = True) -> None:
        self.host = host
        self.address = address
        self._account = account
        self._ledger = ledger
        self._tls = tls
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(_PAUSE_S if self.address == LOCAL_PROXY else _DIRECT_RETRY_S):
            try:
                self._write(self.address)
            except SQL_ERRORS as error:
                self._ledger.errors.append((time.time(), str(error)))

    def _write(self, address: str) -> None:
        with (
            connect(self.host, address, self._account, _TIMEOUT_S, tls=self._tls) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute("SELECT COALESCE(NULLIF(@@report_host, ''), @@hostname) AS host")
            server = f"{cursor.fetchall()[0]['host']}:{PORT}"
            while self.address == address and not self._closed.is_set():
                row, send_time = next(self._ledger.row_ids), time.time()
                cursor.execute(f"INSERT INTO app.writes (id) VALUES ({row})")
                self._ledger.writes.append(Write(row, server, send_time, time.time(), address == LOCAL_PROXY))
                self._closed.wait(_PAUSE_S)


class Proxy:
    """The HAProxy on the host of an application."""

    def __init__(self, host: Host, directory: Path, configuration: Path) -> None:
        self.host = host
        self._directory = directory
        self._command = with_host_files(host.etc, *haproxy_program(), "-db", "-n", "200", "-f", str(configuration))
        self._process: ServerProcess | None = None
        directory.mkdir()

    def __repr__(self) -> str:
        return f"HAProxy on {self.host.address}"

    def start(self) -> None:
        with self.host.entered():
            self._process = ServerProcess(self._command, directory=self._directory)

    def kill(self) -> None:
        if self._process is not None:
            self._process.signal(signal.SIGKILL)
            self._process.wait(30)
