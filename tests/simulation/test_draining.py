"""The drain of a switchover: applications wait instead of failing, and never for longer than it lasts."""

import asyncio

import pytest

from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.scripts import THREE, run

_MAX_HOLD_S = 6.1
"""The default drain, and the way of its announcement."""


@pytest.mark.quick
@pytest.mark.parametrize("flavor", Flavor)
def test_applications_behind_a_router_get_no_error(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (router, application) = fleet.clusters[0], fleet.routed[0]
        p, r1, _ = cluster.members
        error_count = application.error_count
        fleet.world.spawn(fleet.workstation.run(f"switchover {p.key} --to {r1.key}"))
        await _until_holding(fleet)
        await asyncio.sleep(3)
        assert (cluster.published, router.is_holding, application.error_count) == (r1, False, error_count)
        assert next(reversed(cluster.writes.values())).server is r1

    run(script, THREE, flavor=flavor)


@pytest.mark.parametrize("delay_s", [0, 0.04, 0.08, 0.15])
@pytest.mark.parametrize("victim", ["leader", "all nodes", "target"])
def test_a_hold_ends_with_its_switchover_and_not_by_time(victim: str, delay_s: float) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (router, _), world = fleet.clusters[0], fleet.routed[0], fleet.world
        p, r1, _ = cluster.members
        world.spawn(fleet.workstation.run(f"switchover {p.key} --to {r1.key}"))
        await _until_holding(fleet)
        await asyncio.sleep(delay_s)
        fleet.checker.on_fault()
        if victim == "target":
            r1.kill()
        for node in [node for node in fleet.nodes if victim == "all nodes" or (victim == "leader" and node.leads)]:
            node.kill((Service.CONSENSUS, Service.RECOVERY, Service.GATEWAY))
        if victim == "all nodes":
            was_holding = router.is_holding
            await asyncio.sleep(_MAX_HOLD_S)
            assert router.is_holding is was_holding
        else:
            assert await world.until(lambda: not fleet.checker.open_recoveries, 60)
            await asyncio.sleep(3 if victim == "leader" else 0.2)  # The last report of a dead gateway expires.
            assert not router.is_holding

    run(script, THREE)


async def _until_holding(fleet: Fleet) -> None:
    async with asyncio.timeout(10):
        while not fleet.routed[0][0].is_holding:  # noqa: ASYNC110  The clock is virtual.
            await asyncio.sleep(0.005)
