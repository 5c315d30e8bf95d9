"""Switchovers where replicas position themselves by file and offset: everybody goes on where the new primary stood."""

import asyncio
from datetime import timedelta

import pytest

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating, switch_gtid_off
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryState, StepKind
from tests.support.recovery.lab_world import LabWorld, change_account, insert, is_writable, key_of, rows, told


@pytest.mark.timeout(180)
@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_primary_without_gtid_hands_over_and_back_and_nothing_is_lost(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
        p, r1, r2 = fleet
        await insert(p, 1)
        await switch_gtid_off(*fleet)
        node_state = await LabWorld.of(fleet)
        try:
            await target_falls_behind_right_before_the_block(node_state, fleet)
            await sibling_is_late(node_state, fleet)

            # And back; the old primary is told where to begin, and does when somebody starts it.
            finished = await node_state.switch_over(RecoveryOptions(key_of(p), start_replication=False), r1)
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            await insert(p, 5)
            await eventually(lambda: has(r2, 5), within=10)
            assert (await is_writable(r1), await rows(r1)) == (False, [1, 2, 3, 4])
            await r1.execute("START REPLICA" if flavor is Flavor.MYSQL else "START SLAVE")
            await eventually(lambda: has(r1, 5), within=10)
            if flavor is Flavor.MYSQL:  # MariaDB lets nobody write there.
                await somebody_writes_at_the_old_primary(node_state, fleet)
        finally:
            node_state.executor.stop()


@pytest.mark.timeout(120)
@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_old_primary_may_write_to_its_log_what_changes_no_data(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
        p, r1, r2 = fleet
        await insert(p, 1)
        await switch_gtid_off(*fleet)
        node_state = await LabWorld.of(fleet)
        flushing: list[asyncio.Task[None]] = []

        async def begin_to_flush() -> None:
            flushing.append(asyncio.create_task(flush_again_and_again(p)))

        try:
            # Once the new primary is about to take writes, and the place is known where both stand.
            node_state.before[StepKind.PROMOTE] = begin_to_flush
            finished = await node_state.switch_over(RecoveryOptions(key_of(r1), catch_up_timeout=timedelta(seconds=4)))
            for task in flushing:
                task.cancel()
            assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
            await insert(r1, 2)
            for each in (p, r2):
                await eventually(lambda each=each: has(each, 2), within=10)  # type: ignore[misc]
        finally:
            node_state.executor.stop()


@pytest.mark.mysql
async def test_target_whose_applier_was_stopped_to_tell_where_it_is_goes_on_when_it_is_not_promoted() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1")
        p, r1 = fleet
        await insert(p, 1)
        await switch_gtid_off(*fleet)
        node_state = await LabWorld.of(fleet)

        async def spoil() -> None:
            await p.execute("SET GLOBAL read_only = OFF", "INSERT INTO app.writes (id) VALUES (2)")
            await p.execute("SET GLOBAL super_read_only = ON")

        async def revoke() -> None:
            await change_account(r1, "REVOKE SYSTEM_VARIABLES_ADMIN ON *.* FROM primacy")
            node_state.executor.release([key_of(r1)])

        try:
            node_state.after[StepKind.BLOCK], node_state.before[StepKind.PROMOTE] = spoil, revoke
            finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
            assert finished.state is RecoveryState.FAILED, finished
            assert await is_writable(p)
            await insert(p, 3)
            await eventually(lambda: has(r1, 3), within=10)
        finally:
            node_state.executor.stop()


@pytest.mark.mysql
async def test_rollback_keeps_the_primary_read_only_beside_a_target_that_an_operator_made_writable() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1")
        p, r1 = fleet
        await insert(p, 1)
        await switch_gtid_off(*fleet)
        node_state = await LabWorld.of(fleet)
        try:
            node_state.after[StepKind.BLOCK] = lambda: r1.execute("SET GLOBAL read_only = OFF")
            finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
            assert finished.state is RecoveryState.FAILED, finished
            assert "two servers could accept writes" in finished.error
            assert not await is_writable(p)
        finally:
            node_state.executor.stop()


async def flush_again_and_again(p: LabInstance) -> None:
    while True:
        await p.execute("FLUSH TABLES", "FLUSH BINARY LOGS", "FLUSH STATUS")


async def target_falls_behind_right_before_the_block(node_state: LabWorld, fleet: Fleet) -> None:
    p, r1, r2 = fleet
    blocker = await asyncio.to_thread(r1.connect, account=fleet.credentials.root)

    async def fall_behind() -> None:
        with blocker.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes READ")
        await insert(p, 2)

    node_state.before[StepKind.BLOCK] = fall_behind
    finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
    blocker.close()
    assert finished.state is RecoveryState.FAILED
    assert "does not keep up" in finished.error, finished.error
    assert finished.error.endswith("all changes were rolled back")
    assert await is_writable(p)
    for each in (r1, r2):
        await eventually(lambda each=each: is_replicating(each), within=10)  # type: ignore[misc]
        await eventually(lambda each=each: has(each, 2), within=10)  # type: ignore[misc]


async def sibling_is_late(node_state: LabWorld, fleet: Fleet) -> None:
    """It goes on reading from the old primary until it has everything, while the new one takes writes already."""
    p, r1, r2 = fleet
    blocker = await asyncio.to_thread(r2.connect, account=fleet.credentials.root)

    async def fall_behind() -> None:
        with blocker.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes READ")
        await insert(p, 3)

    async def catch_up() -> None:
        await insert(r1, 4)
        assert await rows(r2) == [1, 2]
        blocker.close()

    node_state.before[StepKind.BLOCK] = fall_behind
    node_state.after[StepKind.PROMOTE] = catch_up
    finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    print(f"writes were blocked for {finished.write_block}")
    for each in (p, r2):
        await eventually(lambda each=each: has(each, 4), within=10)  # type: ignore[misc]
        assert not await is_writable(each)


async def somebody_writes_at_the_old_primary(node_state: LabWorld, fleet: Fleet) -> None:
    """Without GTID nothing would show what it has for itself: so it is kept apart, with whoever read that from it."""
    p, r1, r2 = fleet

    async def write() -> None:
        await p.execute("SET GLOBAL read_only = OFF", "INSERT INTO app.writes (id) VALUES (6)")
        await p.execute("SET GLOBAL read_only = ON")
        await eventually(lambda: has(r2, 6), within=10)

    node_state.after[StepKind.PROMOTE] = write
    finished = await node_state.switch_over(RecoveryOptions(key_of(r1), catch_up_timeout=timedelta(seconds=2)))
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
    assert set(finished.lost_replicas) == {key_of(p), key_of(r2)}
    old = finished.last_step(StepKind.REPOINT, key_of(p))
    assert old is not None
    assert "its binary log has grown since it became read-only" in old.error
    assert await rows(r1) == [1, 2, 3, 4, 5]
    assert not await is_replicating(p)


async def has(instance: LabInstance, upto: int) -> bool:
    return await rows(instance) == list(range(1, upto + 1))
