"""A replica that reads from two sources, on real servers: one of them dies, or hands over."""

import asyncio
import uuid
from copy import replace
from functools import partial

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.replication import is_replicating
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from tests.support.lab_servers import follow_too, has
from tests.support.recovery.lab_world import LabWorld, insert, key_of, new_recovery, told

OTHER = "6f0d1c5e-0000-4000-8000-000000000002"


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_only_the_channel_of_the_dead_source_is_moved(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2 m; q", flavor=flavor)
        p, r1, r2, m, q = fleet
        if flavor is Flavor.MARIADB:
            await q.execute("SET GLOBAL gtid_domain_id = 7")
        await asyncio.gather(insert(p, 1), insert(q, 1001))
        await follow_too(m, q)
        await eventually(partial(has, m, 1, 1001), within=20)
        node_state = await LabWorld.of(fleet)
        try:
            node_state.know(q, cluster_id=OTHER)
            asked = replace(new_recovery(key_of(p), 7, RecoveryKind.SWITCHOVER), recovery_id=str(uuid.uuid4()))
            handed_over = await node_state.execute(replace(asked, options=RecoveryOptions(successor=key_of(r1))))
            assert handed_over.state is RecoveryState.SUCCEEDED, told(handed_over)
            await asyncio.gather(insert(r1, 2), insert(q, 1002))
            for each, numbers in ((p, (1, 2)), (r2, (1, 2)), (m, (1, 2, 1001, 1002))):
                await eventually(partial(has, each, *numbers), within=20)
            await node_state.look()
            r1.kill()

            finished = await node_state.execute(new_recovery(node_state.fail(r1), 8))

            assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
            assert finished.loss is not None
            assert finished.loss.gtid_set == "", "what the replica has from its other source was never this one's"
            successor = next(each for each in (p, r2) if key_of(each) == finished.successor)
            await asyncio.gather(insert(successor, 3), insert(q, 1003))
            await eventually(partial(has, m, 1, 2, 3, 1001, 1002, 1003), within=20)
            assert await is_replicating(m)
        finally:
            node_state.executor.stop()
