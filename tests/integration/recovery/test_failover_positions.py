"""A failover where replicas position themselves by file and offset: who stands where the successor stood follows it."""

from __future__ import annotations

import pytest

from services.recovery.core.model.step import RecoveryState
from tests.support.eventually import eventually
from tests.support.lab import Lab, LabInstance
from tests.support.lab.replication import position_by_file
from tests.support.outcome import is_writable
from tests.support.recovery.lab_world import LabWorld, insert, key_of, new_recovery, rows


@pytest.mark.mysql
async def test_replicas_without_gtid_follow_from_where_the_successor_stood() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2 r3")
        p, r1, r2, r3 = fleet
        await insert(p, 1)
        await fleet.caught_up()
        for replica in (r1, r2, r3):
            await position_by_file(replica)
        node_state = await LabWorld.of(fleet)
        try:
            await r3.execute("STOP REPLICA IO_THREAD")
            await insert(p, 2)
            for replica in (r1, r2):
                await eventually(lambda each=replica: has(each, 2), within=10)  # type: ignore[misc]
            p.kill()
            finished = await node_state.execute(new_recovery(node_state.fail(), 7))
            told = finished, finished.error
            assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, told
            successor, sibling = sorted((r1, r2), key=key_of)  # They received as much.
            assert (finished.successor, finished.lost_replicas) == (key_of(successor), (key_of(r3),)), told
            assert await is_writable(successor)
            await insert(successor, 3)
            await eventually(lambda: has(sibling, 3), within=10)
            (lost,) = await r3.query("SHOW REPLICA STATUS")
            assert (lost["Source_Host"], await rows(r3)) == (f"//{p.host}", [1]), "it waits where it stood"
        finally:
            node_state.executor.stop()


async def has(instance: LabInstance, upto: int) -> bool:
    return await rows(instance) == list(range(1, upto + 1))
