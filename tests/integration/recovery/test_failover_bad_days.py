"""Bad days of a failover, on real servers, one after the other on one fleet; consensus is a fake.

Each ends in a written state: the primary accepts writes again, or a successor does, or the record says what remains.
"""

import asyncio
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from copy import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import has_received_all, has_unapplied, is_replicating
from lab.small_disk import small_disk
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.runtime.clock import boottime_ns
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey
from tests.support.hostile_server import invented_replicas, uuid_of
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import (
    LabWorld,
    change_account,
    insert,
    is_writable,
    key_of,
    new_recovery,
    rows,
    told,
)

USER: Final = "'primacy'@'%'"


@pytest.mark.mysql
@pytest.mark.timeout(420)
async def test_bad_days_of_a_failover_end_in_a_written_state() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        node_state = await LabWorld.of(fleet)
        try:
            for token, bad_day in enumerate(BAD_DAYS, start=1):
                await as_deployed(node_state, fleet)
                await bad_day(node_state, fleet, 10 * token)
                print(f"{bad_day.__name__}: in a written state")
        finally:
            node_state.executor.stop()


async def as_deployed(node_state: LabWorld, fleet: Fleet) -> None:
    """Wire the fleet as it was at first; r1 is the better choice."""
    await node_state.as_deployed()
    node_state.know(fleet["r1"], promotion_rule=PromotionRule.PREFER)
    node_state.know(fleet["r2"], promotion_rule=PromotionRule.NEUTRAL)


def failover(node_state: LabWorld, token: int, options: RecoveryOptions | None = None) -> Recovery:
    recovery = replace(new_recovery(node_state.fail(), token), recovery_id=str(uuid.uuid4()))
    return replace(recovery, options=options) if options is not None else recovery


def newest(recovery: Recovery, kind: StepKind, instance: LabInstance | None = None) -> Step:
    step = recovery.last_step(kind, key_of(instance) if instance is not None else None)
    assert step is not None
    return step


async def replica_refuses_to_change_its_source(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    p, r1, r2 = fleet
    rights = "REPLICATION_SLAVE_ADMIN"

    async def revoke() -> None:
        await change_account(r2, f"REVOKE {rights} ON *.* FROM {USER}")
        node_state.executor.release([key_of(r2)])  # Only a new session notices.

    node_state.before[StepKind.REPOINT] = revoke
    p.kill()
    finished = await node_state.execute(failover(node_state, token))
    await change_account(r2, f"GRANT {rights} ON *.* TO {USER}")
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
    assert (finished.successor, finished.lost_replicas) == (key_of(r1), (key_of(r2),))
    repoint = newest(finished, StepKind.REPOINT, r2)
    assert "denied" in repoint.error
    assert repoint.remaining_statements, "what is left to do by hand"
    assert "could not be re-pointed" in next(e.reason for e in finished.candidates if e.instance == key_of(r2))
    assert key_of(r2) in finished.lost_replicas
    assert await is_writable(r1)


async def grant_is_missing_half_way(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    _, r1, r2 = fleet
    rights = "SYSTEM_VARIABLES_ADMIN"

    async def revoke() -> None:
        await change_account(r1, f"REVOKE {rights} ON *.* FROM {USER}")
        node_state.executor.release([key_of(r1)])

    node_state.before[StepKind.PROMOTE] = revoke
    finished = await node_state.execute(failover(node_state, token))
    await change_account(r1, f"GRANT {rights} ON *.* TO {USER}")
    assert finished.successor == key_of(r2), told(finished)
    promote = newest(finished, StepKind.PROMOTE, r1)
    assert promote.error.startswith("SET GLOBAL read_only = OFF: ")
    assert promote.remaining_statements == promote.statements, "nothing was done"
    assert [server.name for server in fleet if await is_writable(server)] == ["r2"]


async def primary_lives_and_refuses_our_account(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    """Replicas that it refuses as well are no sign of its death: applications still write there."""
    p = fleet["p"]
    await change_account(p, f"ALTER USER {USER} ACCOUNT LOCK")
    node_state.executor.release([key_of(p)])
    finished = await node_state.execute(failover(node_state, token))
    await change_account(p, f"ALTER USER {USER} ACCOUNT UNLOCK")
    assert finished.state is RecoveryState.FAILED, finished
    assert "two servers could accept writes" in finished.error
    assert [each.name for each in fleet if await is_writable(each)] == ["p"]
    for replica in fleet.replicas:
        await eventually(partial(is_replicating, replica), within=20)


async def sibling_is_being_backed_up(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    p, r1, r2 = fleet
    with r2.connect() as backup, backup.cursor() as cursor:
        cursor.execute("LOCK INSTANCE FOR BACKUP")
        p.kill()
        finished = await node_state.execute(failover(node_state, token))
        assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
        assert await is_replicating(r2)


async def candidate_has_errant_transactions(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    p, r1, r2 = fleet
    await r1.execute("SET GLOBAL read_only = OFF", "CREATE DATABASE errant", "SET GLOBAL super_read_only = ON")
    await node_state.look()
    errant = node_state.snapshot.instances[key_of(r1)].executed_gtid_set
    assert r1.server_uuid in errant
    node_state.know(r1, promotion_rule=PromotionRule.NEUTRAL)
    p.kill()
    finished = await node_state.execute(failover(node_state, token))
    assert finished.successor == key_of(r2), finished
    told = {each.instance: each.reason for each in finished.candidates}
    assert "errant" in told[key_of(r1)], told
    assert await is_writable(r2)
    assert not await is_writable(r1)
    # Empty in the others from here on, so that it is errant no more.
    gtid = next(each for each in errant.split(",") if each.startswith(r1.server_uuid))
    for each in (p, r2):
        await each.start()
        await each.execute("SET GLOBAL read_only = OFF", f"SET gtid_next = '{gtid}'", "BEGIN", "COMMIT")


async def primary_comes_back_before_the_promotion(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    p, r1, r2 = fleet

    async def come_back() -> None:
        await eventually(lambda: not p.running, within=10)
        await p.start()

    node_state.before[StepKind.PROMOTE] = come_back
    p.kill()
    finished = await node_state.execute(failover(node_state, token))
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert finished.successor == key_of(r1)
    await insert(r1, token)
    await eventually(lambda: has(r2, token), within=20)
    assert not await has(p, token), "nobody reads from it, and it is for the fence of former primaries"


async def has(instance: LabInstance, number: int) -> bool:
    return number in await rows(instance)


class Moment:
    """A clock that a lease is checked by: something happens between the check and the statement it allows."""

    def __init__(self, happens: Callable[[], object]) -> None:
        self._happens = happens
        self._left: int | None = None

    def arm(self, statement: int) -> None:
        """Let it happen at so many checks from now on, 1 = at the next."""
        self._left = statement

    def clock_ns(self) -> int:
        """Return the time; it is taken before anything happens."""
        now = boottime_ns()
        if self._left is not None and threading.current_thread().name.startswith("servers"):
            self._left -= 1
            if self._left == 0:
                self._left = None
                self._happens()
        return now


async def promoted_while(node_state: LabWorld, token: int, happens: Callable[[], object], statement: int) -> Recovery:
    """Return a failover in which something happens right before a statement of the first promotion; 1 = the first."""
    context = Moment(happens)

    async def arm() -> None:
        context.arm(statement)

    node_state.before[StepKind.PROMOTE] = arm
    node_state.fleet.primary.kill()
    recovery = failover(node_state, token)
    run = node_state.run(RecoveryMachine(recovery), FakeLease(token, clock_ns=context.clock_ns))
    return (await run.finish(await run.register(timedelta()))).recovery


async def candidate_dies_in_the_middle_of_its_promotion(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    _, r1, r2 = fleet
    finished = await promoted_while(node_state, token, partial(end, r1), 1)  # What makes it writable is not answered.
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED_WITH_LOSSES, key_of(r2)), finished
    assert newest(finished, StepKind.PROMOTE, r1).state is StepState.UNKNOWN
    assert finished.maybe_promoted == {key_of(r1)}
    assert await is_writable(r2)


async def candidate_hangs_in_the_middle_of_its_promotion(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    _, r1, r2 = fleet
    finished = await promoted_while(node_state, token, r1.stop, 1)
    r1.resume()
    assert finished.state is RecoveryState.FAILED, finished
    assert newest(finished, StepKind.PROMOTE).state is StepState.UNKNOWN
    assert f"{key_of(r1)} may have been promoted: check which server is writable" in finished.error
    assert newest(finished, StepKind.RESTORE, r2).state is StepState.DONE
    assert not await is_writable(r2)


def end(instance: LabInstance) -> None:
    """Kill a server and wait until its process is gone."""
    instance.kill()
    instance._life.wait(10)


async def leader_is_paused_between_its_check_and_its_statement(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    p, r1, r2 = fleet
    paused, wakes = threading.Event(), threading.Event()

    def pause() -> None:
        paused.set()
        wakes.wait(60)

    context = Moment(pause)

    async def arm() -> None:
        context.arm(1)

    node_state.before[StepKind.PROMOTE] = arm
    p.kill()
    recovery = failover(node_state, token)
    run = node_state.run(RecoveryMachine(recovery), FakeLease(token, clock_ns=context.clock_ns))
    first = asyncio.create_task(run.finish(await run.register(timedelta())))
    await eventually(paused.is_set, within=20)

    # Meanwhile the next leader goes on, with its own executor.
    sleeper, node_state.executor = node_state.executor, node_state.fresh_executor()
    record = await node_state.consensus.resume(recovery.recovery_id, token + 1)
    adopted = RecoveryMachine(replace(record.recovery, fencing_token=token + 1))
    second = node_state.run(adopted, FakeLease(token + 1))
    finished = (await second.finish(second.take_over())).recovery
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), finished
    await r1.execute("SET GLOBAL log_output = 'TABLE'", "TRUNCATE mysql.general_log", "SET GLOBAL general_log = ON")
    wakes.set()
    with pytest.raises(LeaseLost):
        await first
    logged = await r1.query("SELECT CONVERT(argument USING utf8mb4) AS sent FROM mysql.general_log")
    sent = [str(each["sent"]) for each in logged]
    assert sent, "the log shows at least that it looked"
    assert not [each for each in sent if each.startswith(("STOP", "RESET", "SET GLOBAL read_only", "KILL"))], sent
    await r1.execute("SET GLOBAL general_log = OFF")
    sleeper.stop()
    assert await is_writable(r1)
    await insert(r1, token)
    await eventually(lambda: has(r2, token), within=20)


async def dozens_of_replicas_are_hostile(node_state: LabWorld, fleet: Fleet, token: int) -> None:
    """They are slow, hang, send without end, or claim transactions that no other server has."""
    before, (p, r1, _) = node_state.snapshot, fleet
    node_state.limit(replica=timedelta(seconds=2))
    with invented_replicas(p, r1, 60) as hostile:
        known = before.instances[key_of(r1)]
        fakes = {InstanceKey("127.0.0.1", port): uuid_of(port) for port in hostile.ports}
        await node_state.executor.read(replace(known, key=next(iter(fakes))))  # Learns the answers of its model.
        invented = [replace(known, key=key, server_uuid=fakes[key]) for key in fakes]
        node_state.snapshot = before.with_instances(invented)
        hostile.turn(more=f"{p.server_uuid}:1-1000000")
        p.kill()
        finished = await node_state.execute(failover(node_state, token))
        assert finished.successor == key_of(r1), told(finished)
        assert finished.loss is not None
        assert finished.loss.state is LossState.UNKNOWN, "a silent replica may have received more"
        assert {each.instance for each in finished.candidates} >= fakes.keys(), "each is listed with the reason"
    node_state.snapshot = before
    node_state.limit()


BAD_DAYS: Final = (
    dozens_of_replicas_are_hostile,
    replica_refuses_to_change_its_source,
    grant_is_missing_half_way,
    primary_lives_and_refuses_our_account,
    sibling_is_being_backed_up,
    candidate_has_errant_transactions,
    primary_comes_back_before_the_promotion,
    candidate_dies_in_the_middle_of_its_promotion,
    candidate_hangs_in_the_middle_of_its_promotion,
    leader_is_paused_between_its_check_and_its_statement,
)


def fill(disk: Path) -> None:
    with suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
        while filler.write(bytes(512)):
            pass


@pytest.mark.mysql
async def test_candidate_whose_disk_is_full_gives_way_to_one_that_received_as_much(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 2) as disk:
        if disk is None:
            pytest.skip("may not mount a small file system here")
        disk.chmod(0o777)
        async with Lab() as lab:
            fleet = await lab.deploy("p -> r1 r2", options_for={"r1": (f"--log-bin={disk}/binlog",)})
            node_state = await LabWorld.of(fleet)
            p, r1, r2 = fleet
            try:
                await insert(p, 1)
                await fleet.caught_up()
                fill(disk)
                many = range(2, 60)  # More than fits into what is left of the last page.
                await p.execute(*(f"INSERT INTO app.writes (id) VALUES ({number})" for number in many))
                await eventually(lambda: has(r2, many[-1]), within=10)
                await eventually(lambda: has_received_all(r1, p), within=10)
                assert await has_unapplied(r1)
                node_state.know(r1, promotion_rule=PromotionRule.PREFER)
                p.kill()
                options = RecoveryOptions(catch_up_timeout=timedelta(seconds=2))
                finished = await node_state.execute(failover(node_state, 7, options))
                told = finished, finished.error
                assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED_WITH_LOSSES, key_of(r2)), told
                assert finished.lost_replicas == (key_of(r1),)
                applying = next(step for step in finished.steps if step.kind is StepKind.APPLY)
                assert (applying.instance, applying.state) == (key_of(r1), StepState.FAILED)
                assert "still to apply" in applying.error
                assert await is_writable(r2)
                assert await rows(r2) == [1, *many]
            finally:
                node_state.executor.stop()
