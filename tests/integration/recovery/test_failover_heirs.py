"""A primary and its only replica die together: somebody below that one takes over, on real servers."""

from functools import partial

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_one_below_the_dead_replica_is_promoted_although_the_leader_changes(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> i(r s)", flavor=flavor)
        p, i, r, s = fleet
        await insert(p, 1)
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        try:
            # The other one has less; what it lacks it gets from the successor.
            await s.execute("STOP REPLICA IO_THREAD" if flavor is Flavor.MYSQL else "STOP SLAVE IO_THREAD")
            await insert(p, 2)
            await eventually(partial(has, r, 1, 2), within=10)
            p.kill()
            i.kill()
            node_state.fail(i)
            failover = new_recovery(node_state.fail(p), 7, RecoveryKind.FORCED_FAILOVER)

            finished = await node_state.execute_by_two(failover, StepKind.APPLY, after=False)

            assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
            assert (finished.successor, finished.lost_replicas) == (key_of(r), (key_of(i),))
            assert await is_writable(r)
            await insert(r, 3)
            await eventually(partial(has, s, 1, 2, 3), within=20)
        finally:
            node_state.executor.stop()


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == list(numbers)
