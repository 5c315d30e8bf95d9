"""An application with a pool of connections, which records each transaction as it sees it."""

import contextlib
import itertools
import random
import threading
import time
from collections.abc import Iterator
from typing import Final, Self

from primacy.client import PrimaryFollower
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import DBAPIError

from lab import Fleet, LabInstance
from lab.engine_writer import application_url, following_engine

_POOL_SIZE: Final = 16
_THREADS: Final = 8
_PAUSE_S: Final = 0.13
"""Mean pause of a thread: about 60 transactions a second in all."""
_LOST_CONNECTION: Final = 2013
_READ_ONLY: Final = 1290
_INSERT: Final = text("INSERT INTO writes (id, writer) VALUES (:id, 'pooled')")
_ROW_IDS: Final = itertools.count(2_000_000_000)


class PooledApplication:
    """Runs transactions from entering to leaving, and repeats none.

    Attributes:
        acknowledged: The monotonic time of each commit, by row.
        errors: The message of each failed transaction.
        unknown_count: Those whose commit was sent, but not answered.
        read_only_count: Those that a read-only server refused (error 1290).
        slowest_call_ms: The longest transaction, failed or not, from its checkout to its end.
    """

    def __init__(self, engine: Engine) -> None:
        self.acknowledged: dict[int, float] = {}
        self.errors: list[str] = []
        self.unknown_count = 0
        self.read_only_count = 0
        self.slowest_call_ms = 0.0
        self._counting = threading.Lock()
        self._engine = engine
        self._ending = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(seed,), daemon=True) for seed in range(_THREADS)]

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as connections:
            for _ in range(_POOL_SIZE):
                connections.enter_context(self._engine.connect())
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()
        self._engine.dispose()

    @property
    def longest_stall_ms(self) -> float:
        """The longest time between two commits; it includes the ordinary pause of the application."""
        times = sorted(self.acknowledged.values())
        return 1000 * max((later - earlier for earlier, later in itertools.pairwise(times)), default=0)

    async def lost_rows(self, primary: LabInstance) -> set[int]:
        return self.acknowledged.keys() - {row["id"] for row in await primary.query("SELECT id FROM app.writes")}

    def _run(self, seed: int) -> None:
        chance = random.Random(seed)
        while not self._ending.wait(chance.uniform(0, 2 * _PAUSE_S)):
            row, is_committing, began_s, number = next(_ROW_IDS), False, time.monotonic(), None
            try:
                with self._engine.begin() as connection:
                    connection.execute(_INSERT, {"id": row})
                    is_committing = True
            except DBAPIError as error:
                self.errors.append(str(error.orig))
                number = next(iter(getattr(error.orig, "args", ())), None)
            else:
                self.acknowledged[row] = time.monotonic()
            call_ms = 1000 * (time.monotonic() - began_s)
            with self._counting:
                self.unknown_count += is_committing and number == _LOST_CONNECTION
                self.read_only_count += number == _READ_ONLY
                self.slowest_call_ms = max(self.slowest_call_ms, call_ms)


@contextlib.contextmanager
def with_client(fleet: Fleet, cluster: str, nodes: list[str]) -> Iterator[PooledApplication]:
    """Run an application that uses primacy's Python client; `nodes` are the consensus services."""
    with (
        PrimaryFollower(cluster, nodes, cache=False) as follower,
        PooledApplication(following_engine(fleet, follower, pool_size=_POOL_SIZE)) as application,
    ):
        yield application


def through_proxy(fleet: Fleet, port: int) -> PooledApplication:
    """Return an application that connects to a port on loopback, and validates each connection at its checkout."""
    tls = fleet.primary.tls
    options = {"ssl": tls, "ssl_disabled": tls is None, "connect_timeout": 10, "read_timeout": 30}
    url = application_url(fleet).set(host="127.0.0.1", port=port)
    return PooledApplication(create_engine(url, connect_args=options, pool_size=_POOL_SIZE, pool_pre_ping=True))
