"""Clients that share one register through HAProxy, and the check of their history by Porcupine.

Each write is a compare-and-set with a new value, so the values form one chain. A lost write forks that chain, whereas
an unconditional write could hide the loss.
"""

import asyncio
import contextlib
import itertools
import json
import shutil
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from lab.errors import MissingPrerequisite
from lab.sites import SQL_ERRORS, Sites
from lab.sites.application import LOCAL_PROXY
from lab.sites.network import Host
from lab.sites.server import PORT, connect

NO_RESPONSE: Final = 2**62
"""The return time of a write whose result is unknown: it may take effect at any later time."""

_PAUSE_S: Final = 0.1
_TIMEOUT_S: Final = 15.0
_READ: Final = "SELECT writer FROM app.writes WHERE id = %(row)s"
_COMPARE_AND_SET: Final = (
    "INSERT INTO app.writes (id, writer) VALUES (%(row)s, %(after)s)"
    " ON DUPLICATE KEY UPDATE writer = IF(writer = %(before)s, %(after)s, writer)"
)


@dataclass(frozen=True, slots=True)
class Operation:
    """A read of `before`, or a write that has replaced it by `after`. The first value is 0; times are monotonic."""

    client: int
    server: str
    before: int
    after: int
    call_ns: int
    return_ns: int

    @property
    def is_read(self) -> bool:
        return self.before == self.after


class Register:
    """A new row in the table of the applications, and the history of its clients."""

    def __init__(self, sites: Sites) -> None:
        self.history: list[Operation] = []
        self._sites = sites
        self._row = next(sites.ledger.row_ids)
        self._values = itertools.count(1)
        self._closed = threading.Event()

    @contextlib.asynccontextmanager
    async def clients(self) -> AsyncIterator[None]:
        """Run a writer and a reader in each site; the reader continues while the commit of the writer waits."""
        roles = enumerate(itertools.product(self._sites.proxies, (True, False)))
        threads = [
            threading.Thread(target=self._run, args=(client, proxy.host, writes), daemon=True)
            for client, (proxy, writes) in roles
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._closed.set()
            for thread in threads:
                await asyncio.to_thread(thread.join)

    def was_written_since(self, call_ns: int) -> bool:
        return any(write.call_ns > call_ns for write in _acknowledged_writes(self.history))

    def _run(self, client: int, host: Host, writes: bool) -> None:
        while not self._closed.wait(_PAUSE_S):
            with contextlib.suppress(*SQL_ERRORS):
                self._use_connection(client, host, writes)

    def _use_connection(self, client: int, host: Host, writes: bool) -> None:
        account = self._sites.credentials.app
        with connect(host, LOCAL_PROXY, account, _TIMEOUT_S) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT @@report_host AS host")
            server = f"{cursor.fetchall()[0]['host']}:{PORT}"
            while not self._closed.wait(_PAUSE_S):
                call_ns = time.monotonic_ns()
                before = int(cursor.fetchall()[0]["writer"]) if cursor.execute(_READ, {"row": self._row}) else 0
                self.history.append(Operation(client, server, before, before, call_ns, time.monotonic_ns()))
                if not writes:
                    continue
                after, call_ns = next(self._values), time.monotonic_ns()
                try:
                    if cursor.execute(_COMPARE_AND_SET, {"row": self._row, "before": before, "after": after}):
                        self.history.append(Operation(client, server, before, after, call_ns, time.monotonic_ns()))
                except SQL_ERRORS:
                    self.history.append(Operation(client, server, before, after, call_ns, NO_RESPONSE))
                    raise


def _acknowledged_writes(history: Sequence[Operation]) -> list[Operation]:
    return [operation for operation in history if not operation.is_read and operation.return_ns != NO_RESPONSE]


def stale_reads(history: Sequence[Operation], replaced: str) -> dict[Operation, float]:
    """Return the reads that a primary has served after its successor's first response, each with the seconds since.

    That response can be a read: the successor shows a write that it has received, but whose commit still waits on the
    old primary and is invisible there.
    """
    since_ns = min((operation.return_ns for operation in history if operation.server != replaced), default=NO_RESPONSE)
    reads = (operation for operation in history if operation.is_read and operation.server == replaced)
    return {read: (read.call_ns - since_ns) / 1e9 for read in reads if read.call_ns > since_ns}


def is_linearizable(history: Sequence[Operation], drawing: Path) -> bool:
    """Return the result of Porcupine, which draws a history that it rejects into an HTML file; blocks.

    Raises:
        MissingPrerequisite: Go is not installed.
        RuntimeError: Porcupine could not be built, or has reached no result.
    """
    if shutil.which("go") is None:
        raise MissingPrerequisite("Porcupine needs Go")
    # A write without a response has taken effect if a client has seen its value. Otherwise it can count as failed.
    seen = {operation.before for operation in history if operation.return_ns != NO_RESPONSE}
    effective = [operation for operation in history if operation.return_ns != NO_RESPONSE or operation.after in seen]
    result = subprocess.run(
        ("go", "run", ".", drawing),
        cwd=Path(__file__).with_name("porcupine"),
        input=json.dumps([asdict(operation) for operation in effective]),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.stdout not in ("Ok\n", "Illegal\n"):
        raise RuntimeError(f"Porcupine has no result: {result.stdout}{result.stderr}")
    return result.stdout == "Ok\n"
