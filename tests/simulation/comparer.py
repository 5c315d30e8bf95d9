"""Recovery's comparison of tables, on the model. Its rows are in two tables, each of which takes one step."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.verification import MAX_KEYS, Chunk, TableCursor, TableResult
from services.recovery.ports import ComparisonWaits
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.simulation.model.data import is_report
from tests.simulation.model.server import Server
from tests.simulation.model.world import World

_REPORTS: Final = Table("reports", "writes")
_TABLES: Final = (Table("app", "writes"), _REPORTS)
_CHUNK_S: Final = 0.5
_MAX_LAG_S: Final = 2.0


class ModelComparer:
    """A `TableComparer` on a host."""

    def __init__(self, world: World, host: str) -> None:
        self._world = world
        self._host = host

    def close(self) -> None:
        pass

    def _server(self, instance: Instance) -> Server:
        server = self._world.server_at(instance.key)
        if server is None or not server.runs or not self._world.is_open(self._host, server.host):
            raise ComparisonWaits(f"{instance.key} does not respond", instance.key)
        return server

    async def tables(self, instance: Instance, go_on: Callable[[], None]) -> Mapping[Table, int]:
        return {table: len(_rows(self._server(instance), table)) for table in _TABLES}

    async def compare(
        self, primary: Instance, replicas: Sequence[Instance], cursor: TableCursor, go_on: Callable[[], None]
    ) -> Mapping[InstanceKey, Chunk]:
        await asyncio.sleep(_CHUNK_S)
        go_on()
        table = Table(cursor.database, cursor.table)
        return {replica.key: await self._compare(primary, replica, table) for replica in replicas}

    async def _compare(self, primary: Instance, replica: Instance, table: Table) -> Chunk:
        source, server = self._server(primary), self._server(replica)
        before, position = _rows(source, table), source.data.logged_position.values()

        def has_applied() -> bool:
            data = server.data
            if not server.release.mariadb:
                return all(last in data.executed for last in position)
            numbers = {domain: last.number for domain, last in data.replicated.items()}
            return all(last in data.history or numbers.get(last.domain, 0) >= last.number for last in position)

        if not await self._world.until(has_applied, _MAX_LAG_S):
            raise ComparisonWaits(f"{replica.key} lags", replica.key)
        copy, after = _rows(self._server(replica), table), _rows(self._server(primary), table)
        keys = tuple(f"id={row}" for row in sorted((before & after) - copy | copy - before - after))[:MAX_KEYS]
        return Chunk(len(before), None, TableResult(str(table), True, "rows differ", keys) if keys else None)


def _rows(server: Server, table: Table) -> set[int]:
    return {row for row in server.data.rows if is_report(row) is (table == _REPORTS)}
