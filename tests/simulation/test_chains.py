"""The promotion of a replica whose own replica is the only one that can acknowledge."""

import asyncio

import pytest

from services.shared.topology.channel import ThreadState
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.scripts import STRICT, run

CHAIN = "p@dc1 -> r1@dc2(r2@dc3)"


@pytest.mark.parametrize("flavor", Flavor)
def test_next_leader_starts_the_io_thread_that_was_stopped_for_the_setting(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (node,) = fleet.clusters[0], fleet.nodes
        p, r1, r2 = cluster.members
        p.kill()
        fleet.checker.on_fault()
        while r2.channel.io_state is not ThreadState.OFF:
            assert cluster.published is p
            await asyncio.sleep(0.0001)
        node.kill()
        node.start()
        assert await fleet.world.until(lambda: cluster.published is r1, 60)
        assert (r2.channel.io_state, r2.variables.replica_enabled) == (ThreadState.ON, True)
        p.start()
        fleet.checker.on_fault()
        await asyncio.sleep(20)

    run(script, CHAIN, STRICT, flavor, node_count=1)
