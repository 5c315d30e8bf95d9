"""Failovers take along whatever follows the primary, also if it moved a moment ago or uses another endpoint."""

from functools import partial

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating, replicate
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryState, StepState
from tests.support.recovery.lab_world import LabWorld, insert, key_of, rows, told


@pytest.mark.mysql
async def test_failover_takes_the_replicas_that_follow_the_primary_now(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2 i(s)")
    p, r1, r2, i, s = fleet
    await insert(p, 1)
    await fleet.caught_up()
    node_state = await LabWorld.of(fleet)
    try:
        for replica, source in ((s, p), (r1, i)):  # `p -> r2 s i(r1)` from now on.
            await replica.execute("STOP REPLICA")
            await replicate(replica, source)
            await eventually(partial(is_replicating, replica), within=10)
        for each in (r2, i):
            await each.execute("STOP REPLICA IO_THREAD")
        await insert(p, 2)
        await eventually(partial(has, s, 1, 2), within=10)
        p.kill()

        finished: Recovery = await node_state.recover()

        assert finished.successor == key_of(s), told(finished)  # The only server that has the second row.
        assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
        left = [step.state for step in finished.steps if step.instance == key_of(r1)]
        assert left == [StepState.SKIPPED], told(finished)
        await insert(s, 3)
        for each in (r1, r2, i):
            await eventually(partial(has, each, 1, 2, 3), within=20)
    finally:
        node_state.executor.stop()


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_failover_takes_the_replicas_of_all_endpoints_of_the_primary(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
        p, r1, r2 = fleet
        await insert(p, 1)
        mysql = flavor is Flavor.MYSQL
        stop, change, start = (
            ("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'localhost'", "START REPLICA")
            if mysql
            else ("STOP SLAVE", "CHANGE MASTER TO MASTER_HOST = 'localhost'", "START SLAVE")
        )
        await r2.execute(stop, change, start)
        await eventually(partial(is_replicating, r2), within=10)
        node_state = await LabWorld.of(fleet)
        try:
            await node_state.reach(p, "localhost")
            await r1.execute("STOP REPLICA IO_THREAD" if mysql else "STOP SLAVE IO_THREAD")
            await insert(p, 2)
            await eventually(partial(has, r2, 1, 2), within=10)
            p.kill()

            finished = await node_state.recover()

            assert (finished.successor, finished.lost_replicas) == (key_of(r2), ()), told(finished)
            await insert(r2, 3)
            await eventually(partial(has, r1, 1, 2, 3), within=20)
        finally:
            node_state.executor.stop()


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == list(numbers)
