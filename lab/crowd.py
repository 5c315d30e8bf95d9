"""Tens of clients that commit at the same moment, and remember what was acknowledged.

One writer never forms a commit group or fills a server. The writers of a crowd each insert one row into `app.writes` at
each tick of a common clock, so their commits reach the server together, and they cost nothing between two ticks.

A writer waits for its answer without a timeout, because a late OK from a replaced primary is what tests look for. After
an error it connects to the next instance at the next tick.

    with Crowd([primary, replica], writers=40, idle=100) as crowd:
        await eventually(lambda: crowd.count > 100, within=10)
        ...
    assert not await crowd.lost_ids(replica)
"""

import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any, Final, Self

import pymysql

from lab.accounts import Account
from lab.instance import LabInstance
from lab.writer import Acknowledgement

_CONNECT_TIMEOUT_S: Final = 5.0
_JOIN_TIMEOUT_S: Final = 10.0
_INSERT: Final = "INSERT INTO app.writes (id, writer) VALUES ({id}, 'crowd')"

type _Connection = pymysql.Connection[Any]


class Crowd:
    """A context manager: it writes from entering to leaving; what it recorded stays readable afterwards."""

    def __init__(
        self,
        instances: Sequence[LabInstance],
        *,
        writers: int = 40,
        idle: int = 0,
        tick_s: float = 0.2,
        first_id: int = 1,
        account: Account | None = None,
        statements: Sequence[str] = (_INSERT,),
        per_request: bool = False,
    ) -> None:
        """Write to the first of `instances`, and to the next one after an error.

        Args:
            idle: Further connections to the first instance, which send nothing. They are spread between those of the
                writers. The lab's servers take 200 connections, unless `--max-connections` allows more.
            tick_s: Time between two rows of one writer.
            first_id: Number of the first row. Crowds that share servers need ranges of their own.
            account: Whose sessions write, by default `app`, which stops at `read_only`.
            statements: One write, with `{id}` for its number. It is acknowledged when the last statement returns.
            per_request: Each write has its own connection, and the writers take turns within a tick, as the workers of
                a web server do. They use few connections until their commits wait, and may outnumber the server's.
        """
        self._instances = tuple(instances)
        self._writers = writers
        self._idle = idle
        self._tick_s = tick_s
        self._account = account or instances[0].credentials.app
        self._statements = statements
        self._per_request = per_request
        self._ids = itertools.count(first_id)
        self._acknowledged: list[Acknowledgement] = []
        self._failed: list[int] = []
        self._waiting: set[int] = set()
        self._connections: set[_Connection] = set()
        self._threads: list[threading.Thread] = []
        self._ending = threading.Event()

    def __enter__(self) -> Self:
        """Open all connections, which blocks, and then begin to write."""
        try:
            for index in range(self._writers):
                connection = None if self._per_request else self._connect(self._instances[0])
                turn_s = self._tick_s * index / self._writers if self._per_request else 0.0
                self._threads.append(threading.Thread(target=self._run, args=(connection, turn_s), daemon=True))
                for _ in range(index, self._idle, self._writers):
                    self._connect(self._instances[0])
        except BaseException:
            self._disconnect_all()
            raise
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        for connection in tuple(self._connections):
            _interrupt(connection)
        deadline = time.monotonic() + _JOIN_TIMEOUT_S
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))
        self._disconnect_all()

    @property
    def acknowledged(self) -> tuple[Acknowledgement, ...]:
        """All accepted writes so far."""
        return tuple(self._acknowledged)

    @property
    def count(self) -> int:
        """Number of accepted writes so far."""
        return len(self._acknowledged)

    @property
    def errors(self) -> int:
        """Number of writes so far that were refused, or whose connection broke. Failed logins do not count."""
        return len(self._failed)

    @property
    def waiting(self) -> int:
        """Number of writes that are sent and have no answer yet."""
        return len(self._waiting)

    async def lost_ids(self, successor: LabInstance) -> tuple[int, ...]:
        """Return the numbers that were acknowledged, by any instance, and that `successor` does not have, in order."""
        acknowledged = {acknowledgement.id for acknowledgement in self.acknowledged}
        rows = await successor.query("SELECT id FROM app.writes", timeout_s=30.0)
        return tuple(sorted(acknowledged - {int(row["id"]) for row in rows}))

    def _run(self, connection: _Connection | None, turn_s: float) -> None:
        instances = itertools.cycle(self._instances)
        instance = next(instances)
        while not self._ending.wait(self._tick_s - (time.monotonic() - turn_s) % self._tick_s):
            try:
                connection = connection or self._connect(instance)
                self._write(connection, instance)
                if self._per_request:
                    self._connections.discard(connection)
                    connection.close()
                    connection = None
            except pymysql.err.MySQLError:
                if connection is not None:
                    self._disconnect(connection)
                connection, instance = None, next(instances)

    def _write(self, connection: _Connection, instance: LabInstance) -> None:
        if self._ending.is_set():
            return
        number = next(self._ids)
        self._waiting.add(number)
        try:
            for statement in self._statements:
                connection.query(statement.format(id=number))
        except pymysql.err.MySQLError:
            if not self._ending.is_set():
                self._failed.append(number)
            raise
        else:
            self._acknowledged.append(Acknowledgement(time.monotonic_ns(), instance.endpoint, number))
        finally:
            self._waiting.discard(number)

    def _connect(self, instance: LabInstance) -> _Connection:
        connection: _Connection = pymysql.connect(
            host=instance.host,
            port=instance.port,
            user=self._account.user,
            password=self._account.password,
            autocommit=True,
            connect_timeout=_CONNECT_TIMEOUT_S,
            ssl=instance.tls,
            ssl_disabled=instance.tls is None,
            defer_connect=True,
        )
        self._connections.add(connection)  # Before the login, which a hung server does not answer.
        try:
            connection.connect()
        except BaseException:
            self._connections.discard(connection)
            raise
        return connection

    def _disconnect(self, connection: _Connection) -> None:
        """Drop a connection without a farewell, which a hung server would not read."""
        self._connections.discard(connection)
        connection._force_close()  # type: ignore[attr-defined]

    def _disconnect_all(self) -> None:
        for connection in tuple(self._connections):
            self._disconnect(connection)


def _interrupt(connection: _Connection) -> None:
    """Wake the thread that waits for an answer on a connection."""
    raw: socket.socket | None = connection._sock  # type: ignore[attr-defined]
    if raw is not None:
        with contextlib.suppress(OSError):
            socket.socket.shutdown(raw, socket.SHUT_RDWR)  # Not that of `SSLSocket`, which its reader still uses.
