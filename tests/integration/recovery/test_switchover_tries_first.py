"""What a switchover tries before it blocks writes, on real servers: logins and long writes. Consensus is a fake."""

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator
from copy import replace
from datetime import timedelta
from functools import partial

import pymysql
import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import execute_unlogged, is_replicating, switch_gtid_off
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.registry.policy import DEFAULT_POLICY, Durability, Policy
from services.shared.topology.key import InstanceKey
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, told

STRICT = replace(DEFAULT_POLICY, durability=Durability.STRICT)
DRAINING = replace(DEFAULT_POLICY, client_drain_timeout=timedelta(milliseconds=300))


@pytest.fixture(params=[pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def world(request: pytest.FixtureRequest, lab: Lab) -> AsyncIterator[LabWorld]:
    world = await LabWorld.of(await lab.deploy("p -> r1 r2", flavor=request.param, semi_sync=True))
    yield world
    world.executor.stop()


async def switch_over(world: LabWorld, policy: Policy = DEFAULT_POLICY, **options: object) -> Recovery:
    await world.look()
    recovery = new_recovery(key_of(world.fleet["p"]), 7, RecoveryKind.SWITCHOVER)
    wanted = replace(RecoveryOptions(key_of(world.fleet["r1"])), **options)  # type: ignore[arg-type]
    remembered = DurabilityState(strict=True, wait_count=1) if policy.is_strict else DurabilityState()
    recovery = replace(recovery, recovery_id=str(uuid.uuid4()), options=wanted)
    return await world.execute(recovery, policy, remembered=remembered)


async def set_account(server: LabInstance, state: str) -> None:
    await execute_unlogged(server, f"ALTER USER {server.credentials.replication.user} ACCOUNT {state}")


async def has_row(server: LabInstance, number: int) -> bool:
    return number in await rows(server)


async def assert_untouched(world: LabWorld, refused: Recovery, number: int) -> None:
    """Check that no write was blocked, and that both replicas receive from the old primary."""
    p, r1, r2 = world.fleet
    assert refused.state is RecoveryState.FAILED, told(refused)
    assert refused.last_step(StepKind.BLOCK) is None
    await insert(p, number)
    for replica in (r1, r2):
        await eventually(partial(is_replicating, replica), within=20)
        await eventually(partial(has_row, replica, number), within=20)
    await world.look()
    sources = [world.snapshot.instances[key_of(server)].sources for server in (p, r1, r2)]
    assert sources == [(), (key_of(p),), (key_of(p),)]


@pytest.mark.core
async def test_target_that_refuses_the_replication_account_is_not_promoted(world: LabWorld) -> None:
    p, r1, r2 = world.fleet
    await set_account(r1, "LOCK")
    refused = await switch_over(world, STRICT)
    assert f"{key_of(p)} could not replicate from {key_of(r1)}" in refused.error
    await assert_untouched(world, refused, 1)

    await set_account(r1, "UNLOCK")
    sources_at_block: list[InstanceKey] = []

    async def note_source() -> None:
        sources_at_block.extend((await world.executor.read(world.snapshot.instances[key_of(r2)])).sources)

    world.before[StepKind.BLOCK] = note_source
    finished = await switch_over(world, STRICT)
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert sources_at_block == [key_of(r1)]
    p.kill()  # Only the replica that has moved can acknowledge now.
    await asyncio.wait_for(insert(r1, 2), 10)
    await eventually(partial(has_row, r2, 2), within=10)


async def test_only_acknowledging_replica_tries_its_login_and_returns(world: LabWorld) -> None:
    p, r1, r2 = world.fleet
    side, replica = ("slave", "SLAVE") if p.flavor is Flavor.MARIADB else ("replica", "REPLICA")
    await r1.execute(f"STOP {replica}", f"SET GLOBAL rpl_semi_sync_{side}_enabled = OFF", f"START {replica}")
    await eventually(partial(is_replicating, r1), within=20)
    await set_account(r1, "LOCK")
    refused = await switch_over(world, STRICT, start_replication=False)
    assert f"{key_of(r2)} could not replicate from {key_of(r1)}" in refused.error
    await assert_untouched(world, refused, 1)

    await set_account(r1, "UNLOCK")
    is_over = asyncio.Event()

    async def write() -> None:
        """Write one row after the other, so that no later commit releases one that waits."""
        for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count(100)):
            await insert(p, number)

    async def await_writer() -> None:
        is_over.set()
        await asyncio.wait([writer])

    writer, world.before[StepKind.BLOCK] = asyncio.create_task(write()), await_writer
    finished = await switch_over(world, STRICT, start_replication=False)
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    await writer
    await asyncio.wait_for(insert(r1, 3), 10)
    await eventually(partial(has_row, r2, 3), within=10)


@pytest.mark.mysql
async def test_login_is_tried_without_gtids(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    await switch_gtid_off(*fleet)
    world = await LabWorld.of(fleet)
    try:
        await set_account(fleet["r1"], "LOCK")
        await assert_untouched(world, await switch_over(world), 1)
    finally:
        world.executor.stop()


@pytest.mark.mariadb
async def test_replica_with_transactions_of_another_domain_moves(lab: Lab) -> None:
    p, _, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    (other,) = await lab.deploy("other", flavor=Flavor.MARIADB)
    await other.execute("SET gtid_domain_id = 7", "SET server_id = 777", "CREATE DATABASE reports")
    await insert(p, 1)
    await fleet.caught_up()
    account = other.credentials.replication
    await r2.execute(
        f"CHANGE MASTER 'other' TO MASTER_HOST = '{other.host}', MASTER_PORT = {other.port}, MASTER_SSL = 0,"
        f" MASTER_USER = '{account.user}', MASTER_PASSWORD = '{account.password}', MASTER_USE_GTID = no",
        "START SLAVE 'other'",
    )
    await eventually(partial(r2.query, "SHOW DATABASES LIKE 'reports'"), within=10)
    await r2.execute("STOP SLAVE", "START SLAVE")
    await eventually(partial(is_replicating, r2), within=20)
    world = await LabWorld.of(fleet)
    try:
        finished = await switch_over(world)
    finally:
        world.executor.stop()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert finished.last_step(StepKind.LOG_IN, key_of(r2)) is not None


async def create_jobs(world: LabWorld) -> None:
    p = world.fleet.primary
    doublings = (f"INSERT INTO app.jobs SELECT id + {2**power}, 0 FROM app.jobs" for power in range(15))
    await p.execute("CREATE TABLE app.jobs (id INT PRIMARY KEY, done INT)", "INSERT INTO app.jobs VALUES (0, 0)")
    await p.execute(*doublings, timeout_s=30)
    await world.fleet.caught_up()


async def test_long_write_is_left_alone_or_waited_for(world: LabWorld) -> None:
    p, r1, _ = world.fleet
    await create_jobs(world)
    with await asyncio.to_thread(p.connect, account=world.fleet.credentials.app) as job:

        async def begin_job() -> None:
            await asyncio.to_thread(job.begin)
            await asyncio.to_thread(job.query, "UPDATE app.jobs SET done = 1")

        # It begins after the wait for long writes, so the end of the drain finds it.
        world.before[StepKind.BLOCK] = begin_job
        refused = await switch_over(world, DRAINING)
        assert "(rows: 32768), and was left alone: wait for it with `--wait-for-writes" in refused.error
        await assert_untouched(world, replace(refused, steps=()), 1)
        await assert_untouched(world, await switch_over(world, DRAINING), 2)

        waiting = asyncio.create_task(switch_over(world, DRAINING, wait_for_writes=timedelta(minutes=1)))
        await eventually(lambda: "other writes go on" in world.executor.progress(key_of(p)), within=20)
        await insert(p, 3)
        await asyncio.to_thread(job.commit)
        finished = await waiting
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert await r1.query("SELECT MIN(done) AS done FROM app.jobs") == [{"done": 1}]


async def test_statement_that_cannot_be_rolled_back_is_left_alone(world: LabWorld) -> None:
    p = world.fleet.primary
    await p.execute("CREATE TABLE app.old (id INT) ENGINE = MyISAM", "INSERT INTO app.old VALUES (1), (2)")
    job = asyncio.create_task(p.execute("/* nightly */ UPDATE app.old SET id = id + 10 + SLEEP(3)", timeout_s=60))
    running = "SELECT 1 FROM information_schema.processlist WHERE state = 'User sleep' AND time >= 1"
    await eventually(partial(p.query, running), within=10)
    refused = await switch_over(world, DRAINING, wait_for_writes=timedelta(milliseconds=200))
    await job
    assert "in one statement, and was left alone" in refused.error
    assert await p.query("SELECT id FROM app.old") == [{"id": 11}, {"id": 12}]


async def test_transaction_that_outlasts_the_drain_never_sees_a_read_only_server(world: LabWorld) -> None:
    p, r1, _ = world.fleet
    errors = []
    with await asyncio.to_thread(p.connect, account=world.fleet.credentials.app) as slow:
        await asyncio.to_thread(slow.begin)
        await asyncio.to_thread(slow.query, "INSERT INTO app.writes (id) VALUES (1)")

        async def go_on() -> None:
            with pytest.raises(pymysql.OperationalError) as raised:
                await asyncio.to_thread(slow.query, "INSERT INTO app.writes (id) VALUES (2)")
            errors.append(raised.value.args[0])

        world.after[StepKind.BLOCK] = go_on
        finished = await switch_over(world, DRAINING)
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert errors in ([2006], [2013])
    assert (await is_writable(r1), await rows(r1)) == (True, [])


@pytest.mark.mysql
async def test_target_that_lacks_the_plugin_of_an_application_is_not_promoted(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1", version="8.4", options_for={"p": ["--mysql-native-password=ON"]})
    await fleet["r1"].upgrade("8.4", "--mysql-native-password=ON")
    await fleet["p"].execute("CREATE USER legacy IDENTIFIED WITH mysql_native_password BY 'secret'")
    await fleet.caught_up()
    await fleet["r1"].restart()
    await eventually(partial(is_replicating, fleet["r1"]), within=20)
    world = await LabWorld.of(fleet)
    try:
        refused = await switch_over(world)
        assert "legacy@% cannot log in there" in refused.error
        assert await is_writable(fleet["p"])
        forced = await switch_over(world, force=True)
        assert await is_writable(fleet["r1"]), told(forced)
    finally:
        world.executor.stop()


@pytest.mark.parametrize("begins_before", [StepKind.AWAIT_WRITES, StepKind.BLOCK])
async def test_shutdown_kills_a_long_write_and_moves_the_role(world: LabWorld, begins_before: StepKind) -> None:
    p, r1, _ = world.fleet
    await create_jobs(world)
    with await asyncio.to_thread(p.connect, account=world.fleet.credentials.app) as job:
        await asyncio.to_thread(job.begin)
        update = partial(asyncio.to_thread, job.query, "UPDATE app.jobs SET done = 1")
        world.before[begins_before] = update
        finished = await switch_over(world, DRAINING, force=True, kill_long_writes=True)
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert await r1.query("SELECT MAX(done) AS done FROM app.jobs") == [{"done": 0}]


async def test_strict_switchover_has_not_succeeded_until_a_commit_has_completed(world: LabWorld) -> None:
    p, _, r2 = world.fleet

    async def freeze_replicas() -> None:
        p.stop()
        r2.stop()

    world.after[StepKind.VERIFY] = freeze_replicas
    finished = await switch_over(world, STRICT)
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, told(finished)
    assert "applications cannot commit" in finished.error
