"""A failover whose most advanced replica does not apply what it alone received; consensus is a fake."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pymysql
import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import contradict, execute_unlogged, executed_gtids, has_received_all, hold_rows
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryState, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.topology.server import Flavor
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, told
from tests.support.recovery.topologies import cluster_of

Mend = Callable[[], Awaitable[object]]
PATIENCE = timedelta(seconds=3)


async def fail_over(node_state: LabWorld, patience: timedelta = PATIENCE) -> Recovery:
    run = node_state.run(
        RecoveryMachine(new_recovery(node_state.fail(), 7), cluster_of(means=Means(apply_timeout=patience))),
        FakeLease(7),
    )
    return (await run.finish(await run.register(timedelta()))).recovery


async def lock(replica: LabInstance, _: Fleet) -> Mend:
    """Keep the applier waiting for a lock; return how it is let go."""
    return partial(asyncio.to_thread, await hold_rows(replica))


async def fail(replica: LabInstance, _: Fleet) -> Mend:
    """Let the applier fail at row 2; return how that is mended."""
    await contradict(replica, 2)
    return lambda: execute_unlogged(replica, "DELETE FROM app.writes WHERE id = 2")


CASES = [
    pytest.param(Flavor.MYSQL, lock, id="mysql waits", marks=pytest.mark.mysql),
    pytest.param(Flavor.MYSQL, fail, id="mysql failed", marks=pytest.mark.mysql),
    pytest.param(Flavor.MARIADB, lock, id="mariadb waits", marks=pytest.mark.mariadb),
    pytest.param(Flavor.MARIADB, fail, id="mariadb failed", marks=pytest.mark.mariadb),
]


@pytest.mark.parametrize(("flavor", "hinder"), CASES)
async def test_next_best_is_promoted_and_what_only_the_stuck_one_has_can_be_got_out(
    flavor: Flavor, hinder: Callable[[LabInstance, Fleet], Awaitable[Mend]]
) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
        node_state = await LabWorld.of(fleet)
        p, r1, r2 = fleet
        try:
            await insert(p, 1)
            await fleet.caught_up()
            mend = await hinder(r1, fleet)
            await r2.execute("STOP REPLICA IO_THREAD" if flavor is Flavor.MYSQL else "STOP SLAVE IO_THREAD")
            before = await executed_gtids(p)
            await insert(p, 2)
            await insert(p, 3)
            await eventually(lambda: has_received_all(r1, p), within=10)
            await node_state.look()
            p.kill()
            finished = await fail_over(node_state)
            outcome = finished.state, finished.successor
            assert outcome == (RecoveryState.SUCCEEDED_WITH_LOSSES, key_of(r2)), told(finished)
            assert await is_writable(r2)
            assert finished.lost_replicas == (key_of(r1),)
            assert finished.loss is not None
            assert finished.loss.state is LossState.UNKNOWN, "replication was asynchronous"
            assert finished.loss.gtid_set == only_last_two(before, flavor)
            freeze, promote = finished.last_step(StepKind.FREEZE, key_of(r1)), finished.last_step(StepKind.PROMOTE)
            assert freeze is not None
            assert promote is not None
            assert (freeze.remaining_statements, freeze.number < promote.number) == ((), True), "it can acknowledge"
            await assert_salvaged(finished, r1, mend)
        finally:
            node_state.executor.stop()


@pytest.mark.parametrize(("flavor", "hinder"), CASES)
async def test_what_only_the_stuck_replica_has_executed_reaches_the_new_primary(
    flavor: Flavor, hinder: Callable[[LabInstance, Fleet], Awaitable[Mend]]
) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
        node_state = await LabWorld.of(fleet)
        p, r1, r2 = fleet
        try:
            await r2.execute("STOP REPLICA IO_THREAD")
            await insert(p, 1)
            await eventually(lambda: has(r1, [1]), within=10)
            mend = await hinder(r1, fleet)
            before = await executed_gtids(p)
            await insert(p, 2)
            await insert(p, 3)
            await eventually(lambda: has_received_all(r1, p), within=10)
            await node_state.look()
            p.kill()
            finished = await fail_over(node_state)
            assert (await is_writable(r2), await rows(r2)) == (True, [1]), told(finished)
            assert (finished.interim, finished.lost_replicas) == (key_of(r1), (key_of(r1),))
            assert finished.loss is not None
            assert finished.loss.gtid_set == only_last_two(before, flavor)
            await assert_salvaged(finished, r1, mend)
        finally:
            node_state.executor.stop()


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
)
async def test_applier_does_not_wait_for_a_silent_replica_that_still_counts_as_connected(
    lab: Lab, flavor: Flavor
) -> None:
    p, r1, leaf = fleet = await lab.deploy("p -> r1(leaf)", flavor=flavor, semi_sync=True)
    side = "source" if flavor is Flavor.MYSQL else "master"
    await r1.execute(f"SET GLOBAL rpl_semi_sync_{side}_timeout = 3600000, GLOBAL rpl_semi_sync_{side}_enabled = ON")
    await leaf.execute("STOP REPLICA", "START REPLICA")
    await insert(p, 1)
    await fleet.caught_up()
    world = await LabWorld.of(fleet)
    try:
        leaf.stop()
        await insert(p, 2)
        await insert(p, 3)
        p.kill()
        finished = await fail_over(world)
        assert (finished.successor, await is_writable(r1), await rows(r1)) == (key_of(r1), True, [1, 2, 3]), told(
            finished
        )
    finally:
        leaf.resume()
        world.executor.stop()


def only_last_two(before: str, flavor: Flavor) -> str:
    """Return the two transactions that follow a set of one primary."""
    if flavor is Flavor.MARIADB:
        server, _, last = before.rpartition("-")
        return f"{server}-{int(last) + 1}-{int(last) + 2}"
    uuid, _, numbers = before.partition(":")
    last = numbers.rpartition("-")[2]
    return f"{uuid}:{int(last) + 1}-{int(last) + 2}"


async def assert_salvaged(finished: Recovery, stuck: LabInstance, mend: Mend) -> None:
    """Do what the record says, and see that everything is there."""
    assert await rows(stuck) in ([1], [1, 2]), "nothing was applied"
    detach = finished.last_step(StepKind.DETACH, key_of(stuck))
    assert detach is not None
    assert detach.state is StepState.DONE, detach
    assert "its relay log is kept" in detach.outcome
    await mend()
    statements = [statement for statement in detach.remaining_statements if not statement.startswith("mysqlbinlog")]
    assert statements, detach
    (status,) = await stuck.query("SHOW REPLICA STATUS")
    await stuck.execute(*(re.sub(r"<(\w+)>", lambda column: str(status[column[1]]), sql) for sql in statements))
    await eventually(lambda: has(stuck, [1, 2, 3]), within=10)


async def has(instance: LabInstance, expected: list[int]) -> bool:
    return await rows(instance) == expected


@pytest.mark.parametrize(
    ("flavor", "version"),
    [
        *(pytest.param(each, "", marks=getattr(pytest.mark, each.value)) for each in Flavor),
        pytest.param(Flavor.MYSQL, "5.7", marks=pytest.mark.mysql),
    ],
)
async def test_replica_that_gets_on_within_a_large_transaction_is_waited_for(flavor: Flavor, version: str) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor, version=version)
        node_state = await LabWorld.of(fleet)
        p, r1, r2 = fleet
        try:
            for number in range(1, 6):
                await insert(p, number)
            await fleet.caught_up()
            holders = [await hold_rows(r1, f"id = {number}") for number in range(1, 6)]
            await r2.execute("STOP REPLICA IO_THREAD" if flavor is Flavor.MYSQL else "STOP SLAVE IO_THREAD")
            await p.execute("DELETE FROM app.writes")
            await eventually(lambda: has_received_all(r1, p), within=10)
            await node_state.look()
            p.kill()
            is_waited_for = asyncio.Event()

            async def begin() -> None:
                is_waited_for.set()

            node_state.before[StepKind.APPLY] = begin
            slowly = asyncio.create_task(let_go(holders, is_waited_for))
            finished = await fail_over(node_state)
            assert is_waited_for.is_set(), told(finished)
            await slowly
            assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
            applying = finished.last_step(StepKind.APPLY)
            assert applying is not None
            assert applying.elapsed is not None
            assert applying.elapsed > PATIENCE, "it took longer than anybody waits without progress"
            assert await rows(r1) == []
        finally:
            node_state.executor.stop()


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
)
async def test_applier_that_builds_an_index_is_waited_for_with_visible_progress(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=flavor)
        p, r1 = fleet
        costly = "digest CHAR(128) AS (SHA2(REPEAT('x', size), 512))"
        await p.execute(f"CREATE TABLE app.slow (id INT PRIMARY KEY, size INT, {costly})")
        await fleet.caught_up()
        # Only the replica has rows, so only there does the index take seconds.
        values = ", ".join(f"({number}, 2000000)" for number in range(800))
        fill = f"INSERT INTO app.slow (id, size) VALUES {values}"
        await r1.execute(
            "SET GLOBAL read_only = 0", "SET sql_log_bin = 0", fill, "SET GLOBAL read_only = 1", timeout_s=60
        )
        world, patience = await LabWorld.of(fleet), timedelta(milliseconds=1200)
        try:
            await p.execute("ALTER TABLE app.slow ADD INDEX (digest)")
            await insert(p, 1)
            await eventually(lambda: has_received_all(r1, p), within=10)
            p.kill()
            failover = asyncio.create_task(fail_over(world, patience))
            progress: set[str] = set()

            def has_ended() -> bool:
                progress.add(world.executor.progress(key_of(r1)))
                return failover.done()

            await eventually(has_ended, within=180)
            finished = await failover
            assert (finished.state, await rows(r1)) == (RecoveryState.SUCCEEDED, [1]), finished.error
            assert any("is busy (alter" in sentence for sentence in progress), progress
        finally:
            world.executor.stop()


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
)
async def test_rows_that_other_sessions_write_are_no_progress_of_the_applier(lab: Lab, flavor: Flavor) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    await p.execute("CREATE TABLE app.notes (id INT AUTO_INCREMENT PRIMARY KEY)")
    await fleet.caught_up()
    world, release = await LabWorld.of(fleet), await hold_rows(r1)
    try:
        await r2.execute("STOP REPLICA IO_THREAD")
        await insert(p, 1)
        await eventually(lambda: has_received_all(r1, p), within=10)
        await r1.execute("SET GLOBAL super_read_only = OFF" if flavor is Flavor.MYSQL else "DO 0")
        await world.look()
        p.kill()
        failover = asyncio.create_task(fail_over(world))

        async def ends_beside_writes() -> bool:
            with suppress(pymysql.MySQLError):  # The failover kills sessions.
                await r1.execute("SET sql_log_bin = 0", "INSERT INTO app.notes VALUES ()")
            return failover.done()

        await eventually(ends_beside_writes, within=40)
        assert "nothing was applied for" in told(await failover)
    finally:
        release()
        world.executor.stop()


async def let_go(holders: Sequence[Callable[[], None]], is_waited_for: asyncio.Event) -> None:
    """Let the rows go one after the other, each a second after the one before: this is the applier's pace."""
    await is_waited_for.wait()
    for release in holders:
        await asyncio.sleep(1)
        await asyncio.to_thread(release)


@pytest.mark.mysql
async def test_primary_that_dies_while_it_sends_a_large_transaction_is_replaced_at_once() -> None:
    async with Lab() as lab:
        # MySQL 8.0 refuses a value larger than a tenth of the redo log.
        fleet = await lab.deploy("p -> r1", behind_proxies=True, options=["--innodb-redo-log-capacity=128M"])
        p, r1 = fleet
        await p.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        try:
            # The transfer takes seconds, and goes on only while this process runs: it cannot end before the kill.
            p.network.spare(lambda _: False)
            await p.network.delay(0.001)
            rows_of_8_mb = (f"INSERT INTO app.large VALUES ({number}, REPEAT('x', 8000000))" for number in range(40))
            writing = asyncio.create_task(p.execute("BEGIN", *rows_of_8_mb, "COMMIT", timeout_s=60))
            await eventually(lambda: has_half(r1), within=60)
            p.kill()
            await asyncio.gather(writing, return_exceptions=True)
            finished = await fail_over(node_state)
            assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
            assert await is_writable(r1)
            assert await r1.query("SELECT id FROM app.large") in ([], ()), "half a transaction is none"
        finally:
            node_state.executor.stop()


async def has_half(replica: LabInstance) -> bool:
    (channel,) = await replica.query("SHOW REPLICA STATUS")
    return int(channel["Read_Source_Log_Pos"]) - int(channel["Exec_Source_Log_Pos"]) > 20_000_000
