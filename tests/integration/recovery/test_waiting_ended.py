"""What a recovery waits for is ended by whoever cancels it, and by the loss of the lease; consensus is a fake."""

import asyncio
import uuid
from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.replication import hold_rows, is_replicating
from services.recovery.controller.runner import RecoveryRunner
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, Loss, LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows

CLONES = ("--plugin-load-add=mysql_clone.so",)


@pytest.mark.mysql
@pytest.mark.timeout(240)
async def test_applier_and_copy_that_are_waited_for_are_given_up_at_once() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", options=CLONES)
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        try:
            await insert(fleet["p"], 1)
            await fleet.caught_up()
            let_go = await hold_rows(fleet["r1"])
            await insert(fleet["p"], 2)
            await cancelled_while_it_drains(node_state, fleet)
            await lease_is_lost_while_it_drains(node_state, fleet, let_go)
            await cancelled_while_it_copies(node_state, fleet)
        finally:
            node_state.executor.stop()


def failover(node_state: LabWorld, token: int) -> Recovery:
    recovery = replace(new_recovery(node_state.fail(), token), recovery_id=str(uuid.uuid4()))
    return replace(recovery, options=RecoveryOptions(catch_up_timeout=timedelta(seconds=120)))


async def begun(node_state: LabWorld, run: RecoveryRunner, kind: StepKind) -> asyncio.Task[object]:
    """Let a run go on until a step of a kind is being carried out."""
    actions = await run.register(timedelta())
    going = asyncio.create_task(run.finish(actions))

    def runs() -> bool:
        steps = node_state.consensus.records[run.recovery.recovery_id].recovery.steps
        return any(step.kind is kind and step.state is StepState.RUNNING for step in steps)

    await eventually(runs, within=20)
    return going


async def cancelled_while_it_drains(node_state: LabWorld, fleet: Fleet) -> None:
    run = node_state.run(RecoveryMachine(failover(node_state, 3)), FakeLease(3))
    going = await begun(node_state, run, StepKind.APPLY)
    async with asyncio.timeout(10):
        assert (await run.cancel("ada: not now")).cancelled_by == "ada: not now"
        await going
    assert run.recovery.state is RecoveryState.CANCELLED, run.recovery
    applying = run.recovery.last_step(StepKind.APPLY)
    assert applying is not None
    assert applying.error == "stopped waiting: cancelled by ada: not now"
    assert run.recovery.error == "cancelled by ada: not now; all changes were rolled back"
    assert await is_writable(fleet["p"])
    await eventually(lambda: is_replicating(fleet["r1"]), within=20)


async def lease_is_lost_while_it_drains(node_state: LabWorld, fleet: Fleet, let_go: object) -> None:
    lease = FakeLease(5)
    run = node_state.run(RecoveryMachine(failover(node_state, 5)), lease)
    going = await begun(node_state, run, StepKind.APPLY)
    lease.lose()
    with pytest.raises(LeaseLost):
        async with asyncio.timeout(5):
            await going
    assert callable(let_go)
    let_go()
    record = await node_state.consensus.resume(run.recovery.recovery_id, 6)
    second = node_state.run(RecoveryMachine(replace(record.recovery, fencing_token=6)), FakeLease(6))
    finished = (await second.finish(second.take_over())).recovery
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(fleet["r1"])), finished
    assert not await is_writable(fleet["p"])


async def cancelled_while_it_copies(node_state: LabWorld, fleet: Fleet) -> None:
    p, r1 = fleet
    told = (await r1.variable("gtid_executed")).replace("\n", "")
    await p.execute(
        "SET GLOBAL read_only = OFF",
        "INSERT INTO app.writes (id) VALUES (50)",
        "SET GLOBAL clone_autotune_concurrency = OFF",
        "SET GLOBAL clone_max_concurrency = 1",
        "SET GLOBAL clone_max_data_bandwidth = 1",
    )
    await node_state.look()
    acknowledged = AcknowledgedTransactions(
        AcknowledgedState.BOUNDED, told, None, datetime.now(UTC) + timedelta(seconds=5)
    )
    recovery = replace(
        new_recovery(key_of(p), 7, RecoveryKind.REBUILD),
        recovery_id=str(uuid.uuid4()),
        started_by="ada",
        successor=key_of(r1),
        loss=Loss(LossState.UNKNOWN, acknowledged=acknowledged),
    )
    run = node_state.run(RecoveryMachine(recovery), FakeLease(7))
    going = await begun(node_state, run, StepKind.COPY)
    await eventually(lambda: node_state.executor.running(key_of(p)).startswith("CLONE"), within=20)
    dropped = "SELECT 1 FROM performance_schema.clone_progress WHERE STAGE = 'DROP DATA' AND STATE <> 'Not Started'"
    await eventually(lambda: p.query(dropped), within=20)  # Before that, its data would be unchanged.
    async with asyncio.timeout(30):
        await run.cancel("ada: not now")
        await going
    ended = run.recovery
    assert ended.state is RecoveryState.CANCELLED, ended
    clone = ended.last_step(StepKind.COPY)
    assert clone is not None
    assert clone.state is StepState.FAILED
    print(clone.error, clone.remaining_statements)
    assert "a further rebuild copies it again" in ended.error
    assert await is_writable(r1)
    assert ended.last_step(StepKind.ATTACH) is None


@pytest.mark.mysql
@pytest.mark.timeout(240)
async def test_clone_that_has_completed_before_its_cancellation_is_not_reported_as_lost_data(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", options=CLONES)
    await insert(p, 1)
    await fleet.caught_up()
    world = await LabWorld.of(fleet)
    recovery = replace(new_recovery(key_of(r1), 7, RecoveryKind.REBUILD), started_by="ada", successor=key_of(p))
    run = world.run(RecoveryMachine(replace(recovery, recovery_id=str(uuid.uuid4()))), FakeLease(7))
    try:
        going = await begun(world, run, StepKind.COPY)
        await eventually(lambda: not r1.running, within=120)  # It stops after the clone, and has no supervisor.
        await run.cancel("ada: not now")
        await going
    finally:
        world.executor.stop()

    assert run.recovery.state is RecoveryState.CANCELLED
    assert "the clone was complete by then" in run.recovery.error
    assert "may be gone" not in run.recovery.error
    await r1.start()
    assert await rows(r1) == await rows(p)
