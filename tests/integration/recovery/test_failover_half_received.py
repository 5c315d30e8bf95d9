"""Failovers of a primary that died while it sent a transaction: nobody waits for the rest of it."""

import asyncio
from contextlib import ExitStack
from functools import partial

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.replication import switch_gtid_off
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryState, StepKind
from services.shared.topology.instance import PromotionRule
from services.shared.topology.server import Flavor
from tests.support.large_changes import CHANGES, has_half, progress, send_slowly
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, rows, told

MYSQL, MARIADB = (pytest.mark.mysql, pytest.mark.mariadb)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("lacking", CHANGES)
@pytest.mark.parametrize(
    ("flavor", "gtid"),
    [
        pytest.param(Flavor.MYSQL, True, id="mysql", marks=MYSQL),
        pytest.param(
            Flavor.MYSQL,
            False,
            id="mysql-positions",
            marks=MYSQL,
        ),
        pytest.param(Flavor.MARIADB, False, id="mariadb-positions", marks=MARIADB),
    ],
)
async def test_half_a_transaction_delays_no_promotion_and_keeps_no_replica_apart(
    flavor: Flavor, gtid: bool, lacking: str
) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor, behind_proxies=True)
        p, r1, r2 = fleet
        await p.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
        await fleet.caught_up()
        if not gtid:
            await switch_gtid_off(p, r1, r2)
        await insert(p, 1)
        node_state = await LabWorld.of(fleet)
        try:
            sending = asyncio.create_task(send_slowly(p, fleet, CHANGES[lacking]))
            await eventually(partial(has_half, r1), within=20)
            await r1.execute("STOP REPLICA IO_THREAD" if flavor is Flavor.MYSQL else "STOP SLAVE IO_THREAD")
            await eventually(partial(has_half, r2), within=20)
            if lacking == "its last rows":
                await eventually(partial(has_more, r2, r1), within=20)
            await node_state.look()
            p.kill()
            await asyncio.gather(sending, return_exceptions=True)
            finished = await node_state.recover()
            assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
            successor, sibling = (r1, r2) if finished.successor == key_of(r1) else (r2, r1)
            assert await is_writable(successor)
            assert await successor.query("SELECT id FROM app.large") in ([], ()), "half a transaction is none"
            await insert(successor, 2)
            await eventually(partial(has_both, sibling), within=10)
        finally:
            node_state.executor.stop()


@MYSQL
@pytest.mark.timeout(120)
async def test_parallel_applier_without_gtids_is_promoted_after_half_a_transaction(lab: Lab) -> None:
    p, r = fleet = await lab.deploy("p -> r", options=["--replica-parallel-workers=2"], behind_proxies=True)
    await p.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
    await switch_gtid_off(p, r)
    await insert(p, 1)
    world = await LabWorld.of(fleet)
    try:
        sending = asyncio.create_task(send_slowly(p, fleet, CHANGES["its last rows"]))
        await eventually(partial(has_half, r), within=20)
        await world.look()
        p.kill()
        await asyncio.gather(sending, return_exceptions=True)
        finished = await world.recover()
    finally:
        world.executor.stop()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert not await r.query("SELECT id FROM app.large")


@MYSQL
@pytest.mark.timeout(120)
@pytest.mark.parametrize("backup", ["DO 0", "LOCK INSTANCE FOR BACKUP"])
async def test_candidate_with_half_a_transaction_catches_up_from_a_donor(lab: Lab, backup: str) -> None:
    p, donor, candidate = fleet = await lab.deploy("p -> donor candidate")
    await p.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
    await insert(p, 1)
    await fleet.caught_up()
    world = await LabWorld.of(fleet)
    with ExitStack() as stack:
        stack.callback(world.executor.stop)
        stack.enter_context(candidate.connect()).query(backup)
        candidate.stop()  # It receives no more than its socket buffers.
        await p.execute(
            "BEGIN", CHANGES["its last rows"], "UPDATE app.large SET id = id + 1000", "COMMIT", timeout_s=60
        )
        await eventually(lambda: donor.query("SELECT id FROM app.large"), within=60)
        p.kill()
        candidate.resume()
        await eventually(partial(has_half, candidate), within=20)
        await world.look()
        world.know(donor, promotion_rule=PromotionRule.MUST_NOT)
        finished = await world.recover()
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(candidate)), told(finished)
    assert len(await candidate.query("SELECT id FROM app.large")) == 120


@MYSQL
@pytest.mark.timeout(120)
async def test_switchover_without_gtids_keeps_a_sibling_with_half_a_flush(lab: Lab) -> None:
    p, target, sibling = fleet = await lab.deploy("p -> target sibling", behind_proxies=True)
    await insert(p, 1)
    await switch_gtid_off(*fleet)
    world = await LabWorld.of(fleet)

    async def send_half() -> None:
        sending = asyncio.create_task(send_slowly(p, fleet, f"FLUSH /* {'x' * 400_000} */ TABLES"))
        await eventually(partial(has_half, sibling), within=20)
        await sibling.execute("STOP REPLICA IO_THREAD")
        await p.network.heal()
        await sending

    try:
        world.after[StepKind.PROMOTE] = send_half
        finished = await world.switch_over(RecoveryOptions(key_of(target)))
    finally:
        world.executor.stop()
    assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
    await insert(target, 2)
    await eventually(partial(has_both, sibling), within=10)


async def has_more(one: LabInstance, other: LabInstance) -> bool:
    return (await progress(one))[0] > (await progress(other))[0]


async def has_both(replica: LabInstance) -> bool:
    return await rows(replica) == [1, 2]
