"""Runs the queries of operators over separate connections and in separate threads, so that no probe waits for one."""

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from copy import replace

from services.discovery.core.model import QueryResults
from services.discovery.core.probes.statements import describe_gap
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, error_kind
from services.shared.runtime.exclusive_resource import ExclusiveResource
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap


class _Kept(ExclusiveResource):
    """The connection to one server; closed when the server is forgotten."""

    def __init__(self, connection: MysqlConnection) -> None:
        super().__init__()
        self.connection = connection

    def drop(self) -> None:
        """Close the connection."""
        self.connection.close()


class OperatorQueries:
    """A `QueryRunner` with a persistent connection per server. Bound to the running event loop."""

    def __init__(self, settings: ConnectionSettings, threads: int, *, server_defaults: bool = True) -> None:
        """Create a runner without connections.

        Args:
            settings: Connection settings; the read timeout limits each query.
            threads: Maximum number of servers that are queried at the same time.
            server_defaults: See `ConnectionSettings`; False for statements that primacy has written.
        """
        self._settings = replace(settings, statement_limit=settings.read_timeout, server_defaults=server_defaults)
        self._connections: dict[InstanceKey, _Kept] = {}
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="operator-query")

    async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
        """Run queries on a server in one round trip; see `ports.QueryRunner.ask`."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._ask, key, dict(queries))

    def _ask(self, key: InstanceKey, queries: dict[str, str]) -> QueryResults:
        kept = self._connections.get(key)
        if kept is None or not kept.connection.is_open:
            # Stored before it is open, so that `forget` can also close a hanging one; `forget` may remove it at any
            # time.
            kept = self._connections[key] = _Kept(MysqlConnection(key, self._settings))
        with kept.use():
            return self._ask_over(kept.connection, queries)

    def _ask_over(self, connection: MysqlConnection, queries: dict[str, str]) -> QueryResults:
        rows = {}
        gaps: list[ReadingGap] = []
        try:
            if not connection.is_open:
                connection.open()
            answers = connection.answer_each(*queries.values())
        except MysqlError as error:
            answers = [error]
        for name, answer in zip(queries, answers, strict=False):  # The answers end where the server hangs or is gone.
            if isinstance(answer, MysqlError):
                gaps.append(describe_gap(name, answer.number, answer.problem, self._settings.user, mariadb=False))
            else:
                rows[name] = answer
        if any(error_kind(refused.error_number) is PrivilegeMissing for refused in gaps):
            connection.quit()  # A session keeps the global privileges that it had at its login.
        return QueryResults(rows, tuple(gaps))

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server; a running query fails."""
        kept = self._connections.pop(key, None)
        if kept is not None:
            kept.release()
            kept.connection.abort()

    async def close(self) -> None:
        """Close all connections."""
        for key in list(self._connections):
            self.forget(key)
        self._threads.shutdown(wait=False, cancel_futures=True)
