"""Lets an engine follow the primary or the replicas. Needs SQLAlchemy 2 and a driver that takes `host` and `port`."""

import asyncio
import contextlib
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from primacy.client.asyncio import open_connection
from primacy.client.connector import DEFAULT_WAIT_S, Connector, Route
from primacy.client.follower import NoPrimary, PrimaryFollower
from primacy.client.logins import RESPONSE_S, Login
from primacy.client.replicas import DEFAULT_MAX_LAG_S, ReplicaConnector
from sqlalchemy import Connection, Dialect, Engine, event, exc
from sqlalchemy.pool import ConnectionPoolEntry, Pool
from sqlalchemy.util import await_, greenlet_spawn
lazy from sqlalchemy.ext.asyncio import AsyncEngine  # It needs greenlet.

_ROUTE: Final = "primacy_route"
"""Key in the `info` of a connection: the route on which it was opened."""
_POOL: Final = "primacy_pool"
"""The same for the number of pools that had been dropped when it was requested."""
_IS_NEW: Final = "primacy_is_new"
"""The same for a connection that has not been checked out yet."""
_IS_REPLACEMENT: Final = "primacy_is_replacement"
"""Key in `record_info`, which outlives the connection: this checkout has already rejected one."""


class PrimaryChanged(Exception):
    """The connection leads to a former primary. Raised as `orig` of an `OperationalError`: repeat the transaction."""


def follow_primary(
    engine: Engine | AsyncEngine,
    follower: PrimaryFollower,
    *,
    fallback: Sequence[str] = (),
    wait_s: float = DEFAULT_WAIT_S,
    addresses: Mapping[str, tuple[str, int]] | None = None,
) -> None:
    """Connect a new engine to the current primary instead of the host and port of its URL. It may be asynchronous.

    A checkout pings its connection, and waits through a switchover or a failover. After `wait_s`, it raises
    `OperationalError`, or `NoPrimary` if no node has responded since the start. `Connector` describes the arguments.

    When the primary changes, the pool is dropped. A connection that is in use is closed at its next statement or
    commit, which raises `OperationalError` and is not sent. A statement that was already sent is not interrupted, so
    set the timeouts of the driver.
    """
    _route_engine(engine, Connector(follower, fallback=fallback, wait_s=wait_s, addresses=addresses))


def follow_replicas(
    engine: Engine | AsyncEngine,
    follower: PrimaryFollower,
    *,
    max_lag_s: float = DEFAULT_MAX_LAG_S,
    fallback: Sequence[str] = (),
    wait_s: float = DEFAULT_WAIT_S,
    addresses: Mapping[str, tuple[str, int]] | None = None,
) -> None:
    """Connect a new engine to the replicas that lag at most `max_lag_s`, or else to the primary. It is for reads only.

    Each checkout checks that its server is still fit. A connection that is in use is not interrupted. The other
    arguments are those of `follow_primary`.
    """
    primary = Connector(follower, fallback=fallback, wait_s=wait_s, addresses=addresses)
    _route_engine(engine, ReplicaConnector(primary, max_lag_s=max_lag_s))


class _InLoop:
    """A connector for an asynchronous engine. SQLAlchemy runs its events in greenlets, which can wait for the loop."""

    def __init__(self, connector: Connector | ReplicaConnector) -> None:
        self._connector = connector
        self._loop: asyncio.AbstractEventLoop | None = None

    def open(self, login: Login, *, closes_itself: bool) -> tuple[Any, Route]:
        self._loop = asyncio.get_running_loop()
        return await_(open_connection(self._connector, login, greenlet_spawn, closes_itself=closes_itself))

    def is_usable(self, connection: Any, route: Route, ping: Callable[[Any], object]) -> bool:
        """Limit the check, because aiomysql has no timeout for a server that hangs."""
        with contextlib.suppress(TimeoutError):
            check = greenlet_spawn(self._connector.is_usable, connection, route, ping)
            return await_(asyncio.wait_for(check, RESPONSE_S))
        return False

    def on_drop(self, listener: Callable[[], object]) -> None:
        self._connector.on_drop(partial(self._call_soon, listener))

    def _call_soon(self, listener: Callable[[], object]) -> None:
        """Only the loop of a connection can close it."""
        if self._loop is not None and not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(greenlet_spawn(listener), self._loop)


def _route_engine(given: Engine | AsyncEngine, connector: Connector | ReplicaConnector) -> None:
    engine = given if isinstance(given, Engine) else given.sync_engine
    adapted = _InLoop(connector) if engine.dialect.is_async else connector
    dropped_count, has_connections = 0, False
    dropped = weakref.WeakSet[Pool]()

    def connect(dialect: Dialect, entry: ConnectionPoolEntry, arguments: Any, options: dict[str, Any]) -> Any:
        nonlocal has_connections

        def login(host: str, port: int) -> Any:
            # Threads may share `options`, so it is not modified.
            return dialect.connect(*arguments, **{**options, "host": host, "port": port})

        pool_number = dropped_count
        try:
            connection, route = adapted.open(login, closes_itself=True)
        except NoPrimary as error:
            if connector.follower.staleness_s is None:
                raise
            raise dialect.loaded_dbapi.OperationalError(str(error)) from error
        entry.info.update({_ROUTE: route, _POOL: pool_number, _IS_NEW: True})
        has_connections = True
        return connection

    def drop_pool() -> None:
        nonlocal dropped_count, has_connections
        if has_connections:  # Otherwise it is the pool in which checkouts wait for the end of a drain.
            dropped_count, has_connections = dropped_count + 1, False
            dropped.add(engine.pool)
            engine.dispose(close=False)
            for pool in list(dropped):  # A checkout that was waiting in an earlier one may have connected since.
                pool.dispose()

    def close_if_dropped(dbapi_connection: object, entry: ConnectionPoolEntry) -> None:
        if dbapi_connection is not None and (connector.follower.is_draining or entry.info.get(_POOL) != dropped_count):
            entry.invalidate()

    def replace_if_unusable(dbapi_connection: object, entry: ConnectionPoolEntry, proxy: object) -> None:
        assert entry.record_info is not None
        route, is_new = entry.info.get(_ROUTE), entry.info.pop(_IS_NEW, False)
        if entry.record_info.pop(_IS_REPLACEMENT, False) and is_new:
            return  # After a second rejection, SQLAlchemy raises `InvalidRequestError`. The server was fit just now.
        # The route is checked again after the ping, which may have waited for a primary that hangs.
        if not (
            route is not None
            and connector.accepts_work(route)
            and (is_new or adapted.is_usable(dbapi_connection, route, engine.dialect.do_ping))
            and connector.is_current(route)
        ):
            entry.record_info[_IS_REPLACEMENT] = True
            raise exc.DisconnectionError("the server has changed, or the connection is lost")

    def refuse_if_outdated(connection: Connection, *details: object) -> None:
        if not connection.invalidated and not connector.is_current(route := connection.info[_ROUTE]):
            cause = PrimaryChanged(f"{route.endpoint} has been replaced as the primary; repeat the transaction")
            connection.invalidate(cause)
            raise exc.OperationalError(None, None, cause, connection_invalidated=True)

    event.listen(engine, "do_connect", connect)
    event.listen(engine, "checkout", replace_if_unusable)
    event.listen(engine, "before_cursor_execute", refuse_if_outdated)
    event.listen(engine, "commit", refuse_if_outdated)
    event.listen(engine, "checkin", close_if_dropped)
    adapted.on_drop(drop_pool)
