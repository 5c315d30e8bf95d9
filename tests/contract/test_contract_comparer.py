"""The simulator's comparison of tables has the outcomes of the real one."""

from collections.abc import Awaitable, Callable

import pytest

from lab import Lab
from lab.replication import change_unlogged
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.verification import TableCursor, TableResult
from services.recovery.ports import ComparisonWaits, TableComparer
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered
from tests.simulation.comparer import ModelComparer
from tests.simulation.fleet import Fleet
from tests.simulation.scripts import THREE, run
from tests.support.recovery.comparison import comparer_of, instance_of
from tests.support.recovery.lab_world import insert

STRAY_ROW = 999_999
Action = Callable[[], Awaitable[None]]


async def check(comparer: TableComparer, primary: Instance, replica: Instance, stray: Action, lag: Action) -> None:
    async def result() -> TableResult | None:
        chunks = await comparer.compare(primary, [replica], TableCursor("app", "writes"), lambda: None)
        assert chunks[replica.key].rest is None
        return chunks[replica.key].result

    assert Table("app", "writes") in await comparer.tables(primary, lambda: None)
    assert await result() is None
    await stray()
    assert await result() == TableResult("app.writes", True, "rows differ", (f"id={STRAY_ROW}",))
    await lag()
    with pytest.raises(ComparisonWaits, match="lags") as wait:
        await result()
    assert wait.value.server == replica.key


@pytest.mark.parametrize(
    ("flavor", "gtid_mode"),
    [
        pytest.param(Flavor.MYSQL, "ON", marks=pytest.mark.mysql),
        pytest.param(Flavor.MYSQL, "OFF", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, "", marks=pytest.mark.mariadb),
    ],
)
async def test_real_servers(lab: Lab, flavor: Flavor, gtid_mode: str) -> None:
    fleet = await lab.deploy("p -> r", flavor=flavor)
    p, r = fleet
    primary = altered(instance_of(p), gtid_mode=gtid_mode)
    replica = altered(instance_of(r), channels=(ReplicationChannel(primary.key),))

    async def stray() -> None:
        await change_unlogged(r, f"INSERT INTO app.writes (id) VALUES ({STRAY_ROW})")

    async def lag() -> None:
        await r.execute("STOP REPLICA SQL_THREAD")
        await insert(p, 2)

    await insert(p, 1)
    await fleet.caught_up()
    with comparer_of(fleet) as comparer:
        await check(comparer, primary, replica, stray, lag)


@pytest.mark.parametrize("flavor", [Flavor.MYSQL, Flavor.MARIADB])
def test_model(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r, _ = fleet.clusters[0].members

        async def stray() -> None:
            r.data.rows.add(STRAY_ROW)

        async def lag() -> None:
            await r.channel.stop(receiver=False, applier=True)
            await fleet.world.until(lambda: bool(p.data.rows - r.data.rows))

        await check(ModelComparer(fleet.world, p.host), Instance(p.key), Instance(r.key), stray, lag)
        r.data.rows.remove(STRAY_ROW)

    run(script, THREE, "", flavor, node_count=1)
