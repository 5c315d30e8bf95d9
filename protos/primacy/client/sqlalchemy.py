"""Lets a SQLAlchemy engine follow the primary. Needs SQLAlchemy 2 and a driver that takes `host` and `port`."""

from __future__ import annotations

from typing import Any, Final

from primacy.client import Primary, PrimaryFollower
from sqlalchemy import Connection, Dialect, Engine, event, exc
from sqlalchemy.pool import ConnectionPoolEntry

_EPOCH: Final = "primacy_epoch"
"""Key in the `info` of a connection: the cluster id and the epoch at the time of its login."""


class PrimaryChanged(Exception):
    """The connection leads to a former primary. Raised as `orig` of an `OperationalError`: repeat the transaction."""


def follow_primary(engine: Engine, follower: PrimaryFollower) -> None:
    """Connect a new engine to the current primary instead of the host and port of its URL. Not for asyncio engines.

    When the epoch changes, the pool is dropped. A connection that is in use is closed at its next statement or commit,
    which raises `OperationalError` and is not sent. A statement that was already sent is not interrupted, so set the
    timeouts of the driver. Connecting raises `NoPrimary` if the follower has had no response yet.
    """

    def is_outdated(info: dict[Any, Any]) -> bool:
        return info.get(_EPOCH) != _epoch_of(follower.primary())

    def connect(dialect: Dialect, entry: ConnectionPoolEntry, arguments: Any, options: dict[str, Any]) -> Any:
        primary = follower.primary()
        entry.info[_EPOCH] = _epoch_of(primary)
        # Threads may share `options`, so it is not modified.
        return dialect.connect(*arguments, **{**options, "host": primary.host, "port": primary.port})

    def replace_if_outdated(dbapi_connection: object, entry: ConnectionPoolEntry, proxy: object) -> None:
        # Covers the moment between a change and the drop of the pool, and threads that wait for the dropped pool.
        if is_outdated(entry.info):
            raise exc.DisconnectionError("the primary has changed")

    def refuse_if_outdated(connection: Connection, *details: object) -> None:
        if not connection.invalidated and is_outdated(connection.info):
            cause = PrimaryChanged(f"the primary is now {follower.primary().endpoint}; repeat the transaction")
            connection.invalidate(cause)
            raise exc.OperationalError(None, None, cause, connection_invalidated=True)

    event.listen(engine, "do_connect", connect)
    event.listen(engine, "checkout", replace_if_outdated)
    event.listen(engine, "before_cursor_execute", refuse_if_outdated)
    event.listen(engine, "commit", refuse_if_outdated)
    follower.on_change(lambda _: engine.dispose())


def _epoch_of(primary: Primary) -> tuple[str, int]:
    return primary.cluster_id, primary.epoch
