"""The application whose outage is measured. It has a connection to each server, as a pool or a proxy does."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import pymysql
from pymysql.cursors import DictCursor

type Connection = "pymysql.Connection[DictCursor]"

_WRITING_S: Final = 1.5
"""How long it writes before a fault. A new leader opens its sessions at the replicas within a second."""
_PAUSE_S: Final = 0.004
_PATIENCE_S: Final = 120
_ERRORS: Final = (pymysql.MySQLError, OSError)


class Application[Server]:
    """Writes numbered rows, and records those that were acknowledged. Its methods block."""

    def __init__(
        self, servers: Iterable[Server], log_in: Callable[[Server], Connection], row_ids: Iterator[int]
    ) -> None:
        self.acknowledged: set[int] = set()
        self._log_in, self._row_ids = log_in, row_ids
        self._connections = {server: log_in(server) for server in servers}

    def write_to(self, primary: Server, seconds: float = _WRITING_S) -> None:
        """Write for a while, and return right after an acknowledgement."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            time.sleep(_PAUSE_S)
            self._insert(primary)

    def await_successor(self, failed: Server) -> tuple[Server, float]:
        """Try all other servers side by side; return the first that acknowledges a write, and the Unix time of that."""
        acknowledgements: list[tuple[Server, float]] = []
        has_ended = threading.Event()

        def offer(server: Server) -> None:
            while not has_ended.wait(_PAUSE_S):
                with contextlib.suppress(*_ERRORS):
                    self._insert(server)
                    acknowledgements.append((server, time.time()))
                    has_ended.set()

        others = [server for server in self._connections if server is not failed]
        threads = [threading.Thread(target=offer, args=(server,), daemon=True) for server in others]
        for thread in threads:
            thread.start()
        has_ended.wait(_PATIENCE_S)
        has_ended.set()
        for thread in threads:
            thread.join()
        assert acknowledgements, f"no server took a write within {_PATIENCE_S} s"
        return acknowledgements[0]

    def _insert(self, server: Server) -> None:
        if not self._connections[server].open:
            self._connections[server] = self._log_in(server)
        with self._connections[server].cursor() as cursor:
            row = next(self._row_ids)
            cursor.execute(f"INSERT INTO app.writes (id) VALUES ({row})")
        self.acknowledged.add(row)

    def close(self) -> None:
        for connection in self._connections.values():
            with contextlib.suppress(*_ERRORS):
                connection.close()
