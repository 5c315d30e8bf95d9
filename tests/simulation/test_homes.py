"""The role of the primary returns to its home after a failover."""

import asyncio
from datetime import timedelta

from services.shared.runtime.clock import wall_now
from tests.simulation.scripts import STRICT, THREE, run


async def lose_and_rejoin(fleet, server) -> None:
    """Let a primary crash, and wait until it is a healthy replica of its successor."""
    (cluster,) = fleet.clusters
    server.kill()
    fleet.checker.on_fault()
    assert await fleet.world.until(lambda: cluster.published is not server, 60)
    await asyncio.sleep(5)
    server.start()
    fleet.checker.on_fault()
    assert await fleet.world.until(lambda: not list(cluster.defects()), 90)


def test_role_returns_after_a_healthy_time_but_not_after_a_second_failure() -> None:
    async def script(fleet) -> None:
        (cluster,), home = fleet.clusters, fleet.clusters[0].published
        assert await fleet.workstation.run("policy set fleet --home DC1 --home-after 40s")
        await lose_and_rejoin(fleet, home)
        await asyncio.sleep(30)
        assert cluster.published is not home
        assert await fleet.world.until(lambda: cluster.published is home, 120)
        await asyncio.sleep(10)
        await lose_and_rejoin(fleet, home)
        await asyncio.sleep(90)
        assert cluster.epoch == 4

    run(script, THREE, STRICT, node_count=1)


def test_role_stays_while_another_failure_would_get_no_failover() -> None:
    async def script(fleet) -> None:
        (cluster,) = fleet.clusters
        assert await fleet.workstation.run("policy set fleet --home dc1 --home-after 1s --block-period 70s")
        await lose_and_rejoin(fleet, home := cluster.published)
        await asyncio.sleep(40)
        assert cluster.published is not home
        assert await fleet.world.until(lambda: cluster.published is home, 60)

    run(script, THREE, "--loss availability-first", node_count=1)


def test_role_returns_only_in_the_window_and_a_switchover_by_a_person_stays() -> None:
    async def script(fleet) -> None:
        (cluster,), home = fleet.clusters, fleet.clusters[0].published
        begin = (wall_now() + timedelta(minutes=3)).replace(second=0, microsecond=0)
        window = f"{begin:%H:%M}-{begin + timedelta(hours=1):%H:%M}Z"
        assert await fleet.workstation.run(f"policy set fleet --home p.dc1 --home-after 1s --home-window {window}")
        await lose_and_rejoin(fleet, home)
        assert await fleet.world.until(lambda: cluster.published is home, 200)
        assert wall_now() >= begin
        await asyncio.sleep(10)
        assert await fleet.workstation.run("switchover p.dc1:3306 --to r1.dc2:3306")
        await asyncio.sleep(40)
        assert cluster.epoch == 4

    run(script, THREE, STRICT, node_count=1)
