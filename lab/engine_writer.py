"""An application whose SQLAlchemy engine follows the primary with `primacy.client`."""

import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

from primacy.client import PrimaryFollower
from primacy.client.sqlalchemy import follow_primary
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import OperationalError

from lab import Fleet
from lab.eventually import eventually
from lab.haproxy import RoutedWriter
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service

_PAUSE_S = 0.002
_WARM_WRITES = 200


def application_url(fleet: Fleet) -> URL:
    """Return the URL of the database `app`, without a host."""
    account = fleet.credentials.app
    return URL.create("mysql+pymysql", account.user, account.password, database="app")


def following_engine(fleet: Fleet, follower: PrimaryFollower, *, wait_s: float = 30, **engine_options: Any) -> Engine:
    """Return an engine that follows the primary; the caller disposes of it."""
    tls = fleet.primary.tls
    options = {"ssl": tls, "ssl_disabled": tls is None, "connect_timeout": 10, "read_timeout": 30}
    engine = create_engine(application_url(fleet), connect_args=options, **engine_options)
    follow_primary(engine, follower, wait_s=wait_s)
    return engine


class EngineWriter(RoutedWriter):
    """Takes a connection from the pool for each row, as a web application does for each request."""

    def __init__(self, fleet: Fleet, engine: Engine) -> None:
        super().__init__(fleet.primary.endpoint, fleet.credentials.app, fleet.primary.tls)
        self._engine = engine
        self.failure_count = 0

    def _write_until_it_fails(self) -> None:
        insert = text("INSERT INTO writes (id, writer) VALUES (:id, 'engine')")
        try:
            while not self._ending.wait(_PAUSE_S):
                with self._engine.connect() as connection:
                    connection.execute(insert, {"id": next(self._ids)})
                    self.acknowledged.append((time.monotonic_ns(), connection.connection.port))
        except OperationalError:
            self.failure_count += 1


@contextlib.asynccontextmanager
async def writing_with_client(suite: Suite, fleet: Fleet) -> AsyncIterator[EngineWriter]:
    """Start the application; yield it once it writes."""
    cluster_id = (await suite.running[0].primaries())[fleet.primary.endpoint].cluster_id
    nodes = [node.node.endpoint(Service.CONSENSUS) for node in suite.nodes]
    with PrimaryFollower(cluster_id, nodes, cache=False) as follower, contextlib.ExitStack() as stack:
        # Not by `execution_options`, which sets the level at each checkout and return: two more round trips per row,
        # whose errors SQLAlchemy does not recognise as a lost connection.
        engine = following_engine(fleet, follower, isolation_level="AUTOCOMMIT")
        stack.callback(engine.dispose)
        with EngineWriter(fleet, engine) as writer:
            await eventually(lambda: len(writer.acknowledged) > _WARM_WRITES, within=60)
            yield writer
