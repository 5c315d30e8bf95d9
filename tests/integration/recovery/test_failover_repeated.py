"""A failover that failed for a reason that passes is tried again; consensus is a fake."""

import asyncio
from datetime import timedelta

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.replication import has_received_all
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.step import RecoveryState
from services.shared.topology.findings import FindingKind
from tests.support.recovery.lab_node import LabNode
from tests.support.recovery.lab_world import LabWorld, is_writable, key_of
from tests.support.recovery.topologies import CLUSTER


@pytest.mark.mysql
async def test_failover_succeeds_once_the_backup_has_ended_that_kept_the_only_replica_from_applying() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r")
        p, r = fleet
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        node = LabNode(node_state, apply_timeout=timedelta(seconds=1))
        try:
            backup = await asyncio.to_thread(r.connect, account=fleet.credentials.management)
            with backup.cursor() as cursor:
                cursor.execute("LOCK INSTANCE FOR BACKUP")
            await p.execute("CREATE TABLE app.later (id INT PRIMARY KEY)", "INSERT INTO app.later VALUES (1)")
            await eventually(lambda: has_received_all(r, p), within=10)
            await node_state.look()
            p.kill()
            async with node.acting():
                node.find(Finding(CLUSTER, "shop", key_of(p), FindingKind.DEAD_PRIMARY, actionable=True))
                first = await node.closed(1)
                assert first.recovery.state is RecoveryState.FAILED
                assert "did not apply its relay log" in first.recovery.error
                (blocked,) = await eventually(lambda: node.app.blocked(""), within=4)
                assert blocked.blocker is BlockerKind.LAST_ATTEMPT_FAILED
                assert first.recovery.end_time is not None
                assert blocked.until_time is not None
                assert round((blocked.until_time - first.recovery.end_time).total_seconds()) == 5
                await asyncio.to_thread(backup.close)
                assert (await node.closed(2)).recovery.state is RecoveryState.SUCCEEDED
            assert await is_writable(r)
            assert await r.query("SELECT id FROM app.later") == [{"id": 1}]
        finally:
            node_state.executor.stop()
