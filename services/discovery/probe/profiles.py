"""Reads profiles over short connections of their own: a probe must never wait for a lock on the account tables."""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from datetime import timedelta
from functools import partial

from services.discovery.core.probes.profile import Profile, parse_profile, select_profile
from services.discovery.core.probes.schema import (
    SchemaObjects,
    SchemaSummary,
    build_session_setup,
    parse_objects,
    parse_summary,
    select_objects,
    select_summary,
)
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.topology.instance import Instance

_TRANSIENT = frozenset({1053, 1205, 1317, 1927, 1969, 3024})
"""Errors of a shutdown, a lock, a kill or a time limit."""
_SCHEMA_LIMIT = timedelta(seconds=30)


class MysqlProfiles:
    """A `ProfileReader` for real servers."""

    def __init__(self, settings: ConnectionSettings, threads: int) -> None:
        self._settings = replace(settings, statement_limit=settings.read_timeout * 2 / 3)
        self._for_schemas = replace(settings, statement_limit=_SCHEMA_LIMIT, read_timeout=_SCHEMA_LIMIT * 1.5)
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="profile")

    async def read(self, server: Instance) -> Profile | str | None:
        def read(connection: MysqlConnection, dialect: Dialect) -> Profile | None:
            rows = connection.query(select_profile(dialect))
            return parse_profile(rows, server.series) if rows else None

        connect = partial(MysqlConnection.connect, server.key, self._settings)
        return await asyncio.wrap_future(self._threads.submit(self._read, connect, read))

    async def read_schema_summary(self, server: Instance) -> SchemaSummary | str | None:
        def read(connection: MysqlConnection, dialect: Dialect) -> SchemaSummary:
            return parse_summary(dialect, *connection.query_each(*select_summary(dialect)))

        return await self._read_schema(server, read)

    async def read_schema_objects(self, server: Instance, row_counts: Mapping[int, int]) -> SchemaObjects | str | None:
        def read(connection: MysqlConnection, dialect: Dialect) -> SchemaObjects:
            return parse_objects(*map(connection.query, select_objects(dialect, row_counts)))

        return await self._read_schema(server, read)

    async def _read_schema[T](self, server: Instance, read: Callable[[MysqlConnection, Dialect], T]) -> T | str | None:
        def prepared(connection: MysqlConnection, dialect: Dialect) -> T:
            for statement in build_session_setup(dialect):
                connection.query(statement)
            return read(connection, dialect)

        connection = MysqlConnection(server.key, self._for_schemas)
        try:
            return await asyncio.wrap_future(self._threads.submit(self._read, partial(_opened, connection), prepared))
        except asyncio.CancelledError:
            connection.abort()  # Otherwise its thread would delay the end of the process.
            raise

    def _read[T](
        self, connect: Callable[[], MysqlConnection], read: Callable[[MysqlConnection, Dialect], T]
    ) -> T | str | None:
        try:
            connection = connect()
        except MysqlError:
            return None
        try:
            return read(connection, connection.dialect)
        except (PrivilegeMissing, StatementFailed) as error:
            return None if error.number in _TRANSIENT else error.problem
        except MysqlError:
            return None
        except LookupError, TypeError, ValueError:
            return "the response could not be parsed"
        finally:
            connection.quit()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


def _opened(connection: MysqlConnection) -> MysqlConnection:
    connection.open()
    return connection
