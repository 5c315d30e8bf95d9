"""A primary is replaced, loses a replica, and comes back: what becomes of it on real servers; consensus is a fake."""

import asyncio
import uuid
from copy import replace
from datetime import timedelta

import pymysql
import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import source_of
from lab.replication import has_unapplied
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.shared.topology.instance import PromotionRule
from services.shared.topology.server import Flavor, SemiSync
from tests.support.recovery.lab_world import LabWorld, key_of, new_recovery, snapshot_of, told


async def insert(instance: LabInstance, number: int) -> None:
    await instance.execute(f"INSERT INTO app.writes (id) VALUES ({number})")


async def has(instance: LabInstance, *numbers: int) -> bool:
    return [int(row["id"]) for row in await instance.query("SELECT id FROM app.writes ORDER BY id")] == list(numbers)


def acknowledging(node_state: LabWorld, fleet: Fleet) -> None:
    """Let discovery have seen the semi-synchronous state of everybody."""
    p, *replicas = fleet
    source = SemiSync(
        source_enabled=True, source_status=True, wait_for_replica_count=1, clients=3, replica_enabled=False
    )
    node_state.know(p, semi_sync=source)
    for each in replicas:
        node_state.know(each, semi_sync=SemiSync(source_enabled=False, replica_enabled=True))
    node_state.know(replicas[0], promotion_rule=PromotionRule.PREFER)


async def failover(node_state: LabWorld, fleet: Fleet) -> Recovery:
    """Kill the primary; r3 received more than the others, applies none of it and must not be promoted: it is lost."""
    p, r1, r2, r3 = fleet
    await insert(p, 1)
    await fleet.caught_up()
    for each in (r1, r2):
        await each.execute("STOP REPLICA IO_THREAD")
    await r3.execute("STOP REPLICA SQL_THREAD")  # Who applies it feeds the successor, and nothing is lost.
    await insert(p, 2)
    await eventually(lambda: has_unapplied(r3), within=10)
    await node_state.look()
    acknowledging(node_state, fleet)
    node_state.know(r3, promotion_rule=PromotionRule.MUST_NOT)
    p.kill()
    return await node_state.recover()


@pytest.mark.mysql
async def test_successor_waits_like_the_failed_primary_and_a_lost_replica_is_kept_apart() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2 r3", semi_sync=True)
        node_state = await LabWorld.of(fleet)
        _, r1, r2, r3 = fleet
        try:
            finished = await failover(node_state, fleet)
            assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED_WITH_LOSSES, key_of(r1)), finished
            assert finished.lost_replicas == (key_of(r3),)
            assert await r1.variable("rpl_semi_sync_source_enabled") == "ON"
            await insert(r1, 3)
            assert int(await r1.status("Rpl_semi_sync_source_yes_tx")) >= 1, "r2 acknowledged it"
            assert (await r3.query("SHOW REPLICA STATUS"))[0]["Replica_IO_Running"] == "No"
            detach = finished.last_step(StepKind.DETACH)
            assert detach is not None
            assert detach.state is StepState.DONE
            await r3.execute(detach.remaining_statements[0])
            await eventually(lambda: has(r3, 1, 2), within=10)  # Its relay log is still there.
            # The last one is configured to wait as well, and nobody is left who could acknowledge.
            await r2.execute(
                *(f"SET GLOBAL rpl_semi_sync_source_{each}" for each in ("timeout = 600000", "enabled = ON"))
            )
            node_state.snapshot = await snapshot_of(node_state.executor, (r1, r2))
            r1.kill()
            last = await node_state.execute(
                replace(new_recovery(node_state.fail(r1), 8), recovery_id=str(uuid.uuid4()))
            )
            assert (last.state, last.successor) == (RecoveryState.SUCCEEDED, key_of(r2)), told(last)
            await insert(r2, 4)
        finally:
            node_state.executor.stop()


COPIES = ("--plugin-load-add=mysql_clone.so", "--rpl-semi-sync-source-timeout=600000")


@pytest.mark.mysql
async def test_former_primary_rejoins_only_if_its_data_fits_and_is_rebuilt_otherwise() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True, options=COPIES)
        p, r1, r2 = fleet
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        try:
            await insert(p, 1)
            await fleet.caught_up()
            await node_state.look()
            acknowledging(node_state, fleet)
            p.kill()
            assert (await node_state.recover()).successor == key_of(r1)
            await p.start()
            await insert(r1, 2)

            attached = await rejoin(node_state, p, r1)
            assert attached.state is RecoveryState.SUCCEEDED, (attached.error, attached.steps)
            await eventually(lambda: has(p, 1, 2), within=10)
            assert await p.variable("super_read_only") == "ON"

            await p.execute("STOP REPLICA", "SET GLOBAL super_read_only = OFF")
            await p.execute("SET SESSION sql_log_bin = 0", "INSERT INTO app.writes (id) VALUES (3)")
            await insert(r1, 3)
            stopped = await rejoin(node_state, p, r1)
            assert stopped.state is RecoveryState.FAILED
            assert "1062" in stopped.error

            await write_apart(p, 50)
            kept = await rejoin(node_state, p, r1)
            assert kept.state is RecoveryState.FAILED
            assert kept.extra is not None
            assert kept.extra.unknown.startswith(p.server_uuid)
            assert await has(p, 1, 2, 3, 50), "nothing is given up that somebody may miss"

            restarting = asyncio.create_task(restart_when_ended(p))
            copied = await rejoin(node_state, p, r1, RecoveryKind.REBUILD)
            assert copied.state is RecoveryState.SUCCEEDED, (copied.error, copied.steps)
            await restarting
            assert await has(p, 1, 2, 3)
            await insert(r1, 4)
            await eventually(lambda: has(p, 1, 2, 3, 4), within=10)
            await eventually(lambda: has(r2, 1, 2, 3, 4), within=10)
        finally:
            node_state.executor.stop()


@pytest.mark.mariadb
async def test_replica_that_still_replicates_from_elsewhere_rejoins_within_the_hold_of_its_fence() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1(r2)", flavor=Flavor.MARIADB)
        node_state = await LabWorld.of(fleet)
        node_state.lease_renewed = timedelta(milliseconds=250)
        p, _, r2 = fleet
        try:
            await insert(p, 1)
            await fleet.caught_up()
            rejoined = await rejoin(node_state, r2, p)
            assert rejoined.state is RecoveryState.SUCCEEDED, (rejoined.error, rejoined.steps)
            assert await source_of(r2) == p.endpoint
            await insert(p, 2)
            await eventually(lambda: has(r2, 1, 2), within=10)
        finally:
            node_state.executor.stop()


async def rejoin(
    node_state: LabWorld, former: LabInstance, present: LabInstance, kind: RecoveryKind = RecoveryKind.REJOIN
) -> Recovery:
    await node_state.look()
    recovery = replace(
        new_recovery(key_of(former), 7, kind),
        recovery_id=str(uuid.uuid4()),
        started_by="ada",
        successor=key_of(present),
    )
    return await node_state.execute(recovery)


async def write_apart(former: LabInstance, number: int) -> None:
    """Let a former primary write what nobody else has."""
    await former.execute("STOP REPLICA", "SET GLOBAL super_read_only = OFF", "SET GLOBAL read_only = OFF")
    await former.execute("SET GLOBAL rpl_semi_sync_source_enabled = OFF")
    await insert(former, number)


async def restart_when_ended(instance: LabInstance) -> None:
    """Do what a supervisor does: start a server that has ended."""

    def ended() -> bool:
        return not instance.running

    await eventually(ended, within=60)
    await instance.start(persisted=True)
    # The rebuild fences the server meanwhile, which ends sessions.
    value = await eventually(lambda: instance.variable("super_read_only"), within=10, retry_on=pymysql.OperationalError)
    assert value == "ON", "its option file says otherwise"
