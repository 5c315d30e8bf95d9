"""Failovers of replicas that are positioned by file and offset."""

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import is_writable
from lab.replication import has_received_all, position_by_file
from services.recovery.core.model.step import RecoveryState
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


@pytest.mark.mysql
@pytest.mark.parametrize("has_backlog", [False, True])
async def test_replica_that_crashed_with_its_primary_counts_with_what_it_has_applied(*, has_backlog: bool) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        p, behind, crashed = fleet
        await insert(p, 1)
        await fleet.caught_up()
        for replica in (behind, crashed):
            await position_by_file(replica)
        await insert(p, 2)
        await fleet.caught_up()
        await behind.execute("STOP REPLICA IO_THREAD")
        if has_backlog:
            await crashed.execute("STOP REPLICA SQL_THREAD")
        await insert(p, 3)
        await eventually(lambda: has_received_all(crashed, p), within=10)
        if not has_backlog:
            await eventually(lambda: has(crashed, 3), within=10)
            await crashed.execute("STOP REPLICA SQL_THREAD")
        node_state = await LabWorld.of(fleet)
        try:
            p.kill()
            crashed.kill()
            await crashed.shutdown()
            await crashed.start("--read-only", "--relay-log-recovery=OFF")
            passed = await applied_offset(behind)

            async def is_ahead() -> bool:
                return await applied_offset(crashed) > passed

            await eventually(is_ahead, within=10)

            finished = await node_state.recover()

            assert finished.successor == key_of(crashed), finished.error
            assert await is_writable(crashed)
            assert await has(crashed, 3)
        finally:
            node_state.executor.stop()


async def applied_offset(replica: LabInstance) -> int:
    (channel,) = await replica.query("SHOW REPLICA STATUS")
    return int(channel["Exec_Source_Log_Pos"])


async def has(instance: LabInstance, upto: int) -> bool:
    return await rows(instance) == list(range(1, upto + 1))
