"""A step of a node's wall clock changes no decision and no wait, and the API keeps showing wall-clock times."""

import asyncio

import pytest

from services.shared.runtime.config.nodes import Service
from tests.simulation.fleet import Fleet
from tests.simulation.promises import is_promising
from tests.simulation.script_steps import next_write_s
from tests.simulation.scripts import DEGRADING, PAIR, STRICT, THREE, run


def step_clocks(fleet: Fleet, step_s: float) -> None:
    for node in fleet.nodes:
        fleet.world.step_clock(node.host, step_s)


@pytest.mark.parametrize("delay_s", [-1, 2], ids=["before the wait", "during the wait"])
@pytest.mark.parametrize("step_s", [pytest.param(-60, marks=pytest.mark.quick), -3600, 3600])
def test_commits_pause_for_the_time_of_the_policy(step_s: int, delay_s: int) -> None:
    async def script(fleet: Fleet) -> None:
        fleet.world.loop.call_later(1 + delay_s, step_clocks, fleet, step_s)
        await asyncio.sleep(1)
        fleet.clusters[0].members[1].kill()
        assert 5 <= await next_write_s(fleet) <= 7

    run(script, PAIR, DEGRADING, node_count=1)


@pytest.mark.parametrize("service", Service, ids=lambda service: service.label)
@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_service_that_starts_after_a_step_works_with_the_others(step_s: int, service: Service) -> None:
    async def script(fleet: Fleet) -> None:
        (node,), cluster = fleet.nodes, fleet.clusters[0]
        primary, replica = cluster.members
        step_clocks(fleet, step_s)
        node.kill([service])
        node.start()
        await asyncio.sleep(8)
        assert is_promising(fleet)
        replica.kill()
        assert 5 <= await next_write_s(fleet) <= 7
        replica.start()
        assert await fleet.world.until(lambda: not cluster.is_degraded, 20)
        await asyncio.sleep(8)
        primary.kill()
        assert await next_write_s(fleet) < 2

    run(script, PAIR, DEGRADING, node_count=1)


@pytest.mark.parametrize("delay_s", [-1, 10], ids=["before the failover", "during the cooldown"])
@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_cooldown_keeps_its_length(step_s: int, delay_s: int) -> None:
    async def script(fleet: Fleet) -> None:
        world, cluster = fleet.world, fleet.clusters[0]
        world.loop.call_later(1 + delay_s, step_clocks, fleet, step_s)
        await asyncio.sleep(1)
        cluster.rightful.kill()
        assert await next_write_s(fleet) < 2
        await asyncio.sleep(15)
        with world.cut(cluster.rightful.host):
            fleet.checker.on_fault()
            assert 19 <= await next_write_s(fleet) <= 23

    # Not the default: the cooldown blocks only failovers that may lose writes.
    run(script, "p@dc1 -> r1@dc1 r2@dc2 r3@dc3", "--durability async --block-period 35s", node_count=1)


@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_downtime_ends_by_the_wall_clock(step_s: int) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (node,) = fleet.clusters[0], fleet.nodes
        assert await fleet.workstation.run(f"server downtime begin {cluster.rightful.key} --for 10s --reason test")
        step_clocks(fleet, step_s)
        await asyncio.sleep(3 if step_s > 0 else 15)
        assert node.recovery is not None
        registry, process = node.recovery.app.node.state.registry, node.processes[Service.RECOVERY]
        downtime = registry.downtime_of(cluster.cluster_id, cluster.rightful.key, process.utc_now())
        assert (downtime is None) == (step_s > 0)
        step_clocks(fleet, -step_s)
        await asyncio.sleep(10)

    run(script, THREE, STRICT, node_count=1)
