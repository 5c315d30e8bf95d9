"""The follower and the connectors for asyncio. Whatever waits or reads a file runs in a thread."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, cast

from primacy.client.connector import Connector, Route
from primacy.client.follower import PrimaryFollower
from primacy.client.logins import Attempt
from primacy.client.replicas import ReplicaConnector

type Invoke = Callable[..., Awaitable[Any]]
"""Calls a function of a driver with arguments, in the event loop."""


@contextlib.asynccontextmanager
async def follow(cluster: str, nodes: Sequence[str], **options: Any) -> AsyncIterator[PrimaryFollower]:
    """Yield a `PrimaryFollower` with these arguments, and close it afterwards."""
    follower = await asyncio.to_thread(PrimaryFollower, cluster, nodes, **options)
    try:
        yield follower
    finally:
        await asyncio.to_thread(follower.close)


async def connect[T](connector: Connector | ReplicaConnector, login: Callable[[str, int], Awaitable[T]]) -> T:
    """Return a connection like `Connector.connect`, with a driver such as aiomysql or asyncmy. It can be cancelled."""
    connection, _ = await open_connection(connector, login, _invoke)
    return cast(T, connection)


async def open_connection(
    connector: Connector | ReplicaConnector,
    login: Callable[[str, int], Any],
    invoke: Invoke,
    *,
    closes_itself: bool = False,
) -> tuple[Any, Route]:
    """Return a connection with its route. A thread runs the connector, and the loop makes each call of the driver."""
    loop = asyncio.get_running_loop()

    def call(function: Callable[..., Any], *arguments: Any) -> Any:
        async def run() -> Any:
            return await invoke(function, *arguments)

        return asyncio.run_coroutine_threadsafe(run(), loop).result()

    def log_in(host: str, port: int) -> _Blocking:
        return _Blocking(call(login, host, port), call)

    # A thread of the default executor would be missing for `getaddrinfo`, which the login needs.
    attempt = Attempt(partial(connector.open, log_in, closes_itself=closes_itself), threading.Condition())
    try:
        await _wait_for(attempt, loop)
    except asyncio.CancelledError:
        # The attempt continues, because other callers may share its probes. Its connection is not needed.
        Attempt(lambda: attempt.future.result()[0].close(), threading.Condition())
        raise
    connection, route = attempt.take()
    return connection.target, route


async def _wait_for(attempt: Attempt[Any], loop: asyncio.AbstractEventLoop) -> None:
    ended = asyncio.Event()

    def announce(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(ended.set)

    attempt.future.add_done_callback(announce)
    await ended.wait()


async def _invoke(function: Callable[..., Any], *arguments: Any) -> Any:
    """Drivers differ in which of their methods are coroutines."""
    result = function(*arguments)
    return await result if inspect.isawaitable(result) else result


class _Blocking:
    """A connection or a cursor of the event loop, with the DB-API for another thread."""

    def __init__(self, target: Any, call: Callable[..., Any]) -> None:
        self.target, self._call = target, call

    @property
    def description(self) -> Any:
        return self.target.description

    def cursor(self) -> _Blocking:
        return _Blocking(self._call(self.target.cursor), self._call)

    def execute(self, query: str) -> None:
        self._call(self.target.execute, query)

    def fetchall(self) -> Any:
        return self._call(self.target.fetchall)

    def close(self) -> None:
        self._call(self.target.close)
