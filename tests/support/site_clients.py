"""Clients beside a primary, which stay with it when its host or site is cut off."""

import asyncio
import contextlib
import threading
import time

from lab.sites import SQL_ERRORS, Sites
from lab.sites.server import PORT, connect

_PAUSE_S = 0.05
_PATIENCE_S = 120
"""Longer than any partition of a test, because a late answer is what the tests look for."""


class SiteClients:
    """Writers that commit in groups, and a reader. Each keeps one connection, and ends at its first error."""

    def __init__(self, sites: Sites, host, address, writers=8, port=PORT):
        self.acknowledged = set()
        self.errors = []
        self.read_time = 0.0
        """When the last successful read was sent."""
        self._sites = sites
        self._waiting = {}
        self._closed = threading.Event()
        account = sites.credentials.app
        self._writers = [connect(host, address, account, _PATIENCE_S, port=port) for _ in range(writers)]
        self._spares = [connect(host, address, account, 0.2, port=port) for _ in range(writers)]
        self._reader = connect(host, address, account, _PATIENCE_S, port=port)
        self.pause_writes = False
        work = [(self._read, self._reader), *((self._write, writer) for writer in self._writers)]
        self._threads = [threading.Thread(target=self._repeat, args=job, daemon=True) for job in work]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._closed.set()
        for thread in self._threads:
            thread.join(1)
        for connection in (*self._writers, *self._spares, self._reader):
            with contextlib.suppress(*SQL_ERRORS):
                connection.close()

    @property
    def have_ended(self):
        return not any(thread.is_alive() for thread in self._threads)

    def have_waited(self, duration_s):
        """Return whether each writer has been waiting that long for its commit."""
        times = list(self._waiting.values())
        return len(times) == len(self._writers) and time.monotonic() - max(times) >= duration_s

    async def cancel(self):
        """Do what drivers do at their query timeout, on connections that are open already."""

        def kill(spare, writer):
            with contextlib.suppress(*SQL_ERRORS):
                spare.query(f"KILL QUERY {writer.thread_id()}")

        await asyncio.gather(
            *(asyncio.to_thread(kill, *pair) for pair in zip(self._spares, self._writers, strict=True))
        )

    def _repeat(self, action, connection):
        try:
            while not self._closed.wait(_PAUSE_S - time.monotonic() % _PAUSE_S):
                action(connection)
        except SQL_ERRORS as error:
            self.errors.append(error)

    def _write(self, connection):
        if not self.pause_writes:
            row = next(self._sites.ledger.row_ids)
            self._waiting[connection] = time.monotonic()
            connection.query(f"INSERT INTO app.writes (id) VALUES ({row})")
            del self._waiting[connection]
            self.acknowledged.add(row)

    def _read(self, connection):
        send_time = time.time()
        connection.query("SELECT MAX(id) FROM app.writes")
        self.read_time = send_time
