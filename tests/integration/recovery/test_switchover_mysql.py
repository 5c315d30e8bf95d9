"""Switchovers on real servers, good days and bad ones; consensus is a fake. One fleet serves a whole story."""

import asyncio
import uuid
from copy import replace
from datetime import timedelta
from typing import Final

import pymysql
import pytest

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import has_unapplied, hold_rows, is_replicating
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.catch_up import CatchUpCommand
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows
from tests.support.recovery.topologies import RECOVERY


@pytest.mark.quick
@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_primary_hands_over_and_back_and_nothing_is_lost(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=flavor is Flavor.MYSQL)
        node_state = await LabWorld.of(fleet)
        administrators = [await asyncio.to_thread(each.connect) for each in fleet]
        try:
            await insert(fleet["p"], 1)
            finished = await node_state.switch_over(RecoveryOptions(key_of(fleet["r1"])))
            assert finished.state is RecoveryState.SUCCEEDED, finished
            assert finished.write_block is not None
            assert await is_writable(fleet["r1"])
            await insert(fleet["r1"], 2)
            for name in ("p", "r2"):
                await eventually(lambda name=name: has(fleet[name], [1, 2]), within=10)  # type: ignore[misc]
                assert not await is_writable(fleet[name])
            if flavor is Flavor.MYSQL:
                assert await fleet["r1"].variable("rpl_semi_sync_source_enabled") == "ON"
                assert await fleet["p"].variable("rpl_semi_sync_source_enabled") == "OFF"

            # And back, to a server that was the primary before: its channel was made by the first switchover.
            finished = await node_state.switch_over(
                RecoveryOptions(key_of(fleet["p"]), start_replication=False), fleet["r1"]
            )
            assert finished.state is RecoveryState.SUCCEEDED, finished
            assert await is_writable(fleet["p"])
            await insert(fleet["p"], 3)
            await eventually(lambda: has(fleet["r2"], [1, 2, 3]), within=10)
            assert await rows(fleet["r1"]) == [1, 2], "its channel stands still, as was asked for"
        finally:
            for each in administrators:
                each.close()
            node_state.executor.stop()


async def has(instance: LabInstance, numbers: list[int]) -> bool:
    return await rows(instance) == numbers


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_bad_days_of_a_switchover_end_as_it_was_before() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        node_state = await LabWorld.of(fleet)
        try:
            await insert(fleet["p"], 1)
            await fleet.caught_up()
            for bad_day in BAD_DAYS:
                await bad_day(node_state, fleet)
                print(f"{bad_day.__name__}: as before")
        finally:
            node_state.executor.stop()


async def assert_as_before(fleet: Fleet, *replicas: str) -> None:
    p = fleet["p"]
    assert await is_writable(p)
    assert not await p.query("SHOW REPLICA STATUS")
    assert (await p.variable("rpl_semi_sync_source_enabled"), await p.variable("offline_mode")) == ("ON", "OFF")
    for name in replicas:
        await eventually(lambda name=name: is_replicating(fleet[name]), within=20)  # type: ignore[misc]
        assert not await is_writable(fleet[name])


async def long_transaction(node_state: LabWorld, fleet: Fleet) -> None:
    node_state.limit(long_transaction=timedelta(seconds=1))
    writing = await asyncio.to_thread(fleet["p"].connect, account=fleet.credentials.app)
    with writing.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("INSERT INTO app.writes (id) VALUES (1000)")

    async def is_old() -> bool:
        rows = await fleet["p"].query(
            "SELECT 1 FROM information_schema.innodb_trx"
            " WHERE trx_rows_modified > 0 AND trx_started < NOW() - INTERVAL 1 SECOND"
        )
        return bool(rows)

    await eventually(is_old, within=10)
    finished = await node_state.switch_over(RecoveryOptions(key_of(fleet["r1"])))
    assert finished.state is RecoveryState.FAILED
    assert "has been changing data for" in finished.error
    assert {step.kind for step in finished.steps} == {StepKind.PREFLIGHT, StepKind.CHOOSE, StepKind.AWAIT_WRITES}
    with writing.cursor() as cursor:
        cursor.execute("ROLLBACK")
    writing.close()
    node_state.limit()  # A server may show a transaction for a tenth of a second after its end.
    await assert_as_before(fleet, "r1", "r2")


async def target_never_catches_up(node_state: LabWorld, fleet: Fleet) -> None:
    blocker = await asyncio.to_thread(fleet["r1"].connect, account=fleet.credentials.root)
    with blocker.cursor() as cursor:
        cursor.execute("LOCK TABLES app.writes READ")
    await insert(fleet["p"], 2)
    finished = await node_state.switch_over(RecoveryOptions(key_of(fleet["r1"]), catch_up_timeout=timedelta(seconds=1)))
    blocker.close()
    assert finished.state is RecoveryState.FAILED
    assert "not within 1 s; still to apply" in finished.error
    assert finished.error.endswith("all changes were rolled back")
    assert finished.write_block is None, "writes were not blocked for that"
    await assert_as_before(fleet, "r1", "r2")


async def target_falls_behind_right_before_the_block(node_state: LabWorld, fleet: Fleet) -> None:
    blocker = await asyncio.to_thread(fleet["r1"].connect, account=fleet.credentials.root)

    async def fall_behind() -> None:
        with blocker.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes READ")
        await insert(fleet["p"], 3)

    node_state.before[StepKind.BLOCK] = fall_behind
    finished = await node_state.switch_over(RecoveryOptions(key_of(fleet["r1"])))
    assert finished.state is RecoveryState.FAILED
    assert "nothing was blocked" in finished.error
    assert "does not keep up" in finished.error
    assert finished.write_block is None
    blocker.close()
    await assert_as_before(fleet, "r1", "r2")


async def target_lacks_something_while_writes_are_blocked(node_state: LabWorld, fleet: Fleet) -> None:
    node_state.limit(write_block=timedelta(milliseconds=300))
    p, r1 = key_of(fleet["p"]), key_of(fleet["r1"])
    step = Step(1, StepKind.CATCH_UP, r1, source=p)
    more = f"{fleet['p'].server_uuid}:1-1000000"
    known, timeout = node_state.snapshot.instances[r1], timedelta(seconds=60)
    command = CatchUpCommand(step, replace(RECOVERY, failed=p), known, target=more, timeout=timeout)
    result = await node_state.executor.execute(command, FakeLease(7).guard())
    assert result.state is StepState.FAILED
    assert "not within 0.3 s; still to apply" in result.error


async def privilege_is_taken_away_half_way(node_state: LabWorld, fleet: Fleet) -> None:
    r1, user = fleet["r1"], "'primacy'@'%'"

    async def change_account(statement: str) -> None:
        alone = ("SET sql_log_bin = 0", "SET GLOBAL super_read_only = OFF")
        await r1.execute(*alone, statement, "SET GLOBAL super_read_only = ON")

    async def revoke() -> None:
        await change_account(f"REVOKE SYSTEM_VARIABLES_ADMIN ON *.* FROM {user}")
        node_state.executor.release([key_of(r1)])  # Only a new session notices.

    node_state.before[StepKind.PROMOTE] = revoke
    finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
    await change_account(f"GRANT SYSTEM_VARIABLES_ADMIN ON *.* TO {user}")
    assert finished.state is RecoveryState.FAILED
    assert "could not be promoted: SET GLOBAL read_only = OFF: Access denied" in finished.error
    promote = finished.last_step(StepKind.PROMOTE)
    assert promote is not None
    assert promote.remaining_statements == promote.statements, "exactly what was not done"
    await assert_as_before(fleet, "r1", "r2")


async def target_dies_after_the_block(node_state: LabWorld, fleet: Fleet) -> None:
    r1 = fleet["r1"]

    async def kill() -> None:
        r1.kill()
        node_state.executor.release([key_of(r1)])

    node_state.after[StepKind.BLOCK] = kill
    finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
    assert finished.state is RecoveryState.FAILED
    assert "did not catch up" in finished.error
    assert finished.write_block is not None
    await r1.restart()
    await assert_as_before(fleet, "r1", "r2")


async def straggler_is_sent_away(node_state: LabWorld, fleet: Fleet) -> None:
    straggler = await asyncio.to_thread(fleet["p"].connect, account=fleet.credentials.root)

    async def lock() -> None:  # A lock that is older than the timeout of the drain would not be waited for.
        with straggler.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes WRITE")

    node_state.before[StepKind.BLOCK] = lock
    finished = await node_state.switch_over(RecoveryOptions(key_of(fleet["r1"])))
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert finished.outage is not None
    assert finished.outage > timedelta(seconds=1), "it was waited for as long as that"
    assert await is_writable(fleet["r1"])
    with pytest.raises(pymysql.err.MySQLError), straggler.cursor() as cursor:
        cursor.execute("UNLOCK TABLES")


BAD_DAYS: Final = (
    long_transaction,
    target_never_catches_up,
    target_falls_behind_right_before_the_block,
    target_lacks_something_while_writes_are_blocked,
    privilege_is_taken_away_half_way,
    target_dies_after_the_block,
    straggler_is_sent_away,
)


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_bad_days_of_a_failover_end_as_it_was_before_or_with_another_successor() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        node_state = await LabWorld.of(fleet)
        try:
            await insert(fleet["p"], 1)
            await fleet.caught_up()
            await nobody_is_eligible(node_state, fleet)
            await relay_log_never_drains(node_state, fleet)
            await candidate_dies_before_its_promotion(node_state, fleet)
        finally:
            node_state.executor.stop()


async def fail_over(node_state: LabWorld, token: int) -> Recovery:
    recovery = new_recovery(node_state.fail(), token)
    options = RecoveryOptions(catch_up_timeout=timedelta(seconds=1))
    return await node_state.execute(replace(recovery, recovery_id=str(uuid.uuid4()), options=options))


async def assert_goes_on(fleet: Fleet) -> None:
    """The primary was alive, and fenced in vain: it takes writes again, and everybody follows."""
    assert await is_writable(fleet["p"])
    for name in ("r1", "r2"):
        await eventually(lambda name=name: is_replicating(fleet[name]), within=20)  # type: ignore[misc]
        assert not await is_writable(fleet[name])


async def nobody_is_eligible(node_state: LabWorld, fleet: Fleet) -> None:
    for name in ("r1", "r2"):
        node_state.know(fleet[name], promotion_rule=PromotionRule.MUST_NOT)
    finished = await fail_over(node_state, 3)
    assert finished.state is RecoveryState.FAILED
    assert "its promotion rule is must-not" in finished.error
    await assert_goes_on(fleet)


async def relay_log_never_drains(node_state: LabWorld, fleet: Fleet) -> None:
    node_state.know(fleet["r1"], promotion_rule=PromotionRule.NEUTRAL)
    let_go = await hold_rows(fleet["r1"])
    await insert(fleet["p"], 2)
    await eventually(lambda: has(fleet["r2"], [1, 2]), within=10)
    await eventually(lambda: has_unapplied(fleet["r1"]), within=10)
    finished = await fail_over(node_state, 4)
    let_go()
    assert finished.state is RecoveryState.FAILED
    assert "did not apply its relay log: not within 1 s" in finished.error
    await assert_goes_on(fleet)


async def candidate_dies_before_its_promotion(node_state: LabWorld, fleet: Fleet) -> None:
    node_state.know(fleet["r2"], promotion_rule=PromotionRule.PREFER_NOT)
    await eventually(lambda: has(fleet["r1"], [1, 2]), within=10)

    async def kill() -> None:
        fleet["r1"].kill()
        node_state.executor.release([key_of(fleet["r1"])])

    node_state.before[StepKind.PROMOTE] = kill
    finished = await fail_over(node_state, 5)
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
    assert (finished.successor, finished.lost_replicas) == (key_of(fleet["r2"]), (key_of(fleet["r1"]),))
    assert await is_writable(fleet["r2"])
    assert not await is_writable(fleet["p"])
