"""Lets a SQLAlchemy engine follow the primary. Needs SQLAlchemy 2 and a driver that takes `host` and `port`."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Mapping
from typing import Any, Final

from primacy.client import Primary, PrimaryFollower
from sqlalchemy import Connection, Dialect, Engine, event, exc
from sqlalchemy.pool import ConnectionPoolEntry, Pool

_EPOCH: Final = "primacy_epoch"
"""Key in the `info` of a connection: the cluster id and the epoch at the time of its login."""
_POOL: Final = "primacy_pool"
"""The same for the number of pools that had been dropped by then."""
_IF_WRITABLE: Final = "SELECT 1 FROM DUAL WHERE CONCAT(@@read_only) IN ('0', 'OFF')"
_CLOSES_ITSELF: Final = "DO GET_LOCK(CONCAT('primacy.client.', CONNECTION_ID()), 0)"
"""A drain waits for a session with this lock instead of closing it between two statements."""


class PrimaryChanged(Exception):
    """The connection leads to a former primary. Raised as `orig` of an `OperationalError`: repeat the transaction."""


def follow_primary(
    engine: Engine, follower: PrimaryFollower, *, addresses: Mapping[str, tuple[str, int]] | None = None
) -> None:
    """Connect a new engine to the current primary instead of the host and port of its URL. Not for asyncio engines.

    During a switchover, connections that are in use finish their work, and a checkout waits for the new primary. If
    the switchover is late, the checkout raises `OperationalError`, unless the old primary is still writable.

    When the epoch changes, the pool is dropped. A connection that is in use is closed at its next statement or commit,
    which raises `OperationalError` and is not sent. A statement that was already sent is not interrupted, so set the
    timeouts of the driver. Connecting raises `NoPrimary` if the follower has had no response yet.

    Args:
        addresses: Host and port at which this program reaches a server, by the `host:port` that the nodes report, for
            servers behind port mappings or tunnels. Other servers are reached as reported.
    """
    dropped_count, has_connections = 0, False
    dropped = weakref.WeakSet[Pool]()

    def is_outdated(info: dict[Any, Any]) -> bool:
        return info.get(_EPOCH) != _epoch_of(follower.primary())

    def connect(dialect: Dialect, entry: ConnectionPoolEntry, arguments: Any, options: dict[str, Any]) -> Any:
        nonlocal has_connections
        primary = follower.await_primary()
        entry.info[_EPOCH], entry.info[_POOL], has_connections = _epoch_of(primary), dropped_count, True
        host, port = (addresses or {}).get(primary.endpoint, (primary.host, primary.port))
        # Threads may share `options`, so it is not modified.
        connection = dialect.connect(*arguments, **{**options, "host": host, "port": port})
        if primary.HasField("drain"):
            _require_writable(connection, dialect, primary)
        # Galera refuses named locks.
        with contextlib.suppress(dialect.loaded_dbapi.Error), contextlib.closing(connection.cursor()) as cursor:
            cursor.execute(_CLOSES_ITSELF)
        return connection

    def drop_pool(primary: Primary) -> None:
        nonlocal dropped_count, has_connections
        if has_connections:  # Otherwise it is the pool in which checkouts wait for the end of a drain.
            dropped_count, has_connections = dropped_count + 1, False
            dropped.add(engine.pool)
            engine.dispose(close=False)
            for pool in list(dropped):  # A checkout that was waiting in an earlier one may have connected since.
                pool.dispose()

    def close_if_dropped(dbapi_connection: object, entry: ConnectionPoolEntry) -> None:
        if dbapi_connection is not None and (follower.is_draining or entry.info.get(_POOL) != dropped_count):
            entry.invalidate()

    def replace_if_outdated(dbapi_connection: object, entry: ConnectionPoolEntry, proxy: object) -> None:
        # Covers the moment between a change and the drop of the pool, and threads that wait for the dropped pool.
        if follower.is_draining or is_outdated(entry.info):
            raise exc.DisconnectionError("the primary changes")

    def refuse_if_outdated(connection: Connection, *details: object) -> None:
        if not connection.invalidated and is_outdated(connection.info):
            cause = PrimaryChanged(f"the primary is now {follower.primary().endpoint}; repeat the transaction")
            connection.invalidate(cause)
            raise exc.OperationalError(None, None, cause, connection_invalidated=True)

    event.listen(engine, "do_connect", connect)
    event.listen(engine, "checkout", replace_if_outdated)
    event.listen(engine, "before_cursor_execute", refuse_if_outdated)
    event.listen(engine, "commit", refuse_if_outdated)
    event.listen(engine, "checkin", close_if_dropped)
    follower.on_change(drop_pool)
    follower.on_drain(drop_pool)


def _require_writable(connection: Any, dialect: Dialect, primary: Primary) -> None:
    """Fail a login after the deadline of a drain if writes are blocked: the session would pass every validation."""
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(connection.close)
        with contextlib.closing(connection.cursor()) as cursor:
            cursor.execute(_IF_WRITABLE)
            if not cursor.fetchall():
                raise dialect.loaded_dbapi.OperationalError(f"{primary.endpoint} is read-only for a switchover")
        on_failure.pop_all()


def _epoch_of(primary: Primary) -> tuple[str, int]:
    return primary.cluster_id, primary.epoch
