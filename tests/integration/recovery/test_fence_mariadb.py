"""A former MariaDB primary takes no writes once it is fenced, whoever sends them; consensus is a fake."""

import asyncio
import uuid
from copy import replace
from functools import partial

import pymysql
import pytest

from lab import Flavor, Lab, LabInstance, Writer
from lab.eventually import eventually
from lab.replication import replicate
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.recovery.core.model.steps.suspend import SuspendCommand, import_step
from services.shared.runtime.clock import utc_now
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, told
from tests.support.recovery.writers import ends_with, overriding_writer, tries_again, writers


async def commits_wait(instance: LabInstance) -> bool:
    waiting = "SELECT ID FROM information_schema.processlist WHERE STATE = 'Waiting for semi-sync ACK from slave'"
    return bool(await instance.query(waiting))


async def runs(instance: LabInstance, statement: str) -> bool:
    return bool(await instance.query("SELECT ID FROM information_schema.processlist WHERE INFO = %s", (statement,)))


def former(instance: LabInstance, present: LabInstance, kind: RecoveryKind = RecoveryKind.FENCE) -> Recovery:
    """Return the recovery of a former primary that came back."""
    begun = replace(new_recovery(key_of(instance), 7, kind), recovery_id=str(uuid.uuid4()), started_by="ada")
    return replace(begun, successor=key_of(present), loss=Loss(LossState.UNKNOWN))


def fence_of(recovery: Recovery) -> str:
    """Return what the record says of the fence."""
    step = recovery.last_step(StepKind.FENCE)
    assert step is not None
    return step.outcome


@pytest.mark.mariadb
async def test_former_primary_takes_no_writes_of_any_account_once_it_is_fenced() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB, semi_sync=True)
        node_state = await LabWorld.of(fleet)
        p, r1 = fleet
        try:
            await r1.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
            await node_state.look()

            # With nobody writing: administrators are refused, and it can follow again.
            finished = await node_state.execute(former(p, r1))
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            assert fence_of(finished).startswith("read-only for every account")
            with p.connect() as reader, pytest.raises(pymysql.err.OperationalError, match="READ ONLY"):
                reader.cursor().execute("INSERT INTO app.writes (id) VALUES (1)")
            await p.execute("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
            await replicate(p, r1)  # By hand, as people do.
            await insert(r1, 1)
            await eventually(lambda: has(p, [1]), within=10)
            await p.execute("STOP SLAVE", "RESET SLAVE ALL")
            finished = await node_state.execute(former(p, r1, RecoveryKind.REJOIN))
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            await insert(r1, 2)
            await eventually(lambda: has(p, [1, 2]), within=10)

            # It takes writes although it replicates: it is fenced, and an operator can still restart its applier.
            await p.execute("SET GLOBAL read_only = 0")
            await node_state.look()
            finished = await node_state.execute(former(p, r1))
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            assert not await is_writable(p)
            await p.execute("STOP SLAVE", "START SLAVE")
            await insert(r1, 3)
            await eventually(lambda: has(p, [1, 2, 3]), within=10)

            # It comes back as a primary whose commits wait for an acknowledgement that nobody sends.
            await p.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL rpl_semi_sync_master_enabled = ON")
            await p.execute("SET GLOBAL read_only = 0", "SET GLOBAL tx_read_only = 0")
            await node_state.look()
            with writers(p) as applications:
                await eventually(lambda: commits_wait(p), within=10)
                before = sum(each.count for each in applications)
                finished = await node_state.execute(former(p, r1))
                assert finished.state is RecoveryState.SUCCEEDED, told(finished)
                position = await p.variable("gtid_binlog_pos")
            assert sum(each.count for each in applications) == before, "no commit that waited was acknowledged"
            assert await p.variable("gtid_binlog_pos") == position

            # An account without SUPER cannot keep administrators out, and says so.
            await p.execute("SET GLOBAL tx_read_only = 0", "SET GLOBAL rpl_semi_sync_master_enabled = OFF")
            await p.execute("REVOKE SUPER ON *.* FROM primacy@'%'")
            node_state.executor.release([key_of(p)])
            finished = await node_state.execute(former(p, r1))
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            assert "'root'@'%' may still write" in fence_of(finished)
        finally:
            node_state.executor.stop()


@pytest.mark.mariadb
@pytest.mark.parametrize(
    "accounts",
    [("management",) * 3, ("management", "app"), ("app", "management")],
    ids=["three nodes", "first", "second"],
)
async def test_fence_ends_a_waiting_commit_of_its_own_account(accounts: tuple[str, ...]) -> None:
    """A write probe is one, if discovery and recovery share an account."""
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB, semi_sync=True)
        world = await LabWorld.of(fleet)
        p, r1 = fleet
        try:
            await p.execute("GRANT ALL ON app.* TO primacy@'%'", "SET GLOBAL rpl_semi_sync_master_timeout = 3600000")
            await p.execute("SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC")
            await r1.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
            await world.look()
            writes = []
            for index, name in enumerate(accounts):
                account = getattr(fleet.credentials, name)
                statement = f"REPLACE INTO app.writes (id) VALUES ({int(name == 'app')}) /* {index} */"
                writes.append(asyncio.create_task(p.execute(statement, account=account, timeout_s=60)))
                await eventually(partial(runs, p, statement), within=10)
                await eventually(partial(commits_wait, p), within=10)

            finished = await world.execute(former(p, r1))

            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            assert await p.variable("read_only") == "ON"
            outcomes = await asyncio.gather(*writes, return_exceptions=True)
            assert all(isinstance(outcome, pymysql.err.OperationalError) for outcome in outcomes), outcomes
        finally:
            world.executor.stop()


@pytest.mark.mariadb
async def test_executor_counts_a_read_only_writer_only_until_it_is_fenced() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
        world = await LabWorld.of(fleet)
        p, r1 = fleet
        try:
            await p.execute("SET GLOBAL read_only = 1")
            await r1.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
            await world.look()
            reading = await world.executor.read(world.snapshot.instances[key_of(p)])
            discovered = replace(reading, read_only_write_time=utc_now())
            await p.execute("INSERT INTO app.writes (id) VALUES (1)")
            assert (await world.executor.read(discovered)).takes_writes

            await world.execute(former(p, r1))
            fenced = await world.executor.read(discovered)
            assert fenced.reading.last_check_valid
            assert not fenced.takes_writes
        finally:
            world.executor.stop()


@pytest.mark.mariadb
async def test_rejoin_keeps_out_privileged_clients_that_still_try_to_write() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
        world = await LabWorld.of(fleet)
        p, r1 = fleet
        try:
            await r1.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
            await world.look()
            await world.execute(former(p, r1))
            with writers(p) as applications:
                finished = await world.execute(former(p, r1, RecoveryKind.REJOIN))
                assert finished.state is RecoveryState.SUCCEEDED, told(finished)
                await insert(r1, 1)
                await eventually(lambda: has(p, [1]), within=10)
            assert not any(application.count for application in applications)
        finally:
            world.executor.stop()


@pytest.mark.mariadb
async def test_fence_binds_a_client_that_overrides_tx_read_only(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    await fleet.caught_up()
    await r1.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
    world = await LabWorld.of(fleet)
    try:
        with application:
            await eventually(lambda: application.count, within=10)
            finished = await world.execute(former(p, r1))
            assert finished.state is RecoveryState.SUCCEEDED, told(finished)
            await tries_again(application)
            assert finished.loss is not None
            assert await ends_with(p, finished.loss.gtid_set), "it outlasts recovery's session"

            # Without SUPER nothing binds the client.
            await p.execute("SET GLOBAL tx_read_only = 0")
            await p.execute("REVOKE SUPER ON *.* FROM primacy@'%'")
            finished = await world.execute(former(p, r1))
            assert finished.state is RecoveryState.FAILED, told(finished)
            assert "clients still write" in finished.error
    finally:
        world.executor.stop()


@pytest.mark.mariadb
async def test_primary_imports_without_replicas_and_acknowledges_nothing(lab: Lab) -> None:
    upstream, p, ahead = fleet = await lab.deploy("upstream -> p ahead", flavor=Flavor.MARIADB)
    await p.execute(
        "SET GLOBAL gtid_domain_id = 1, GLOBAL read_only = 0, GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC",
        "SET GLOBAL rpl_semi_sync_master_timeout = 3600000, GLOBAL rpl_semi_sync_master_enabled = ON",
    )
    imported = [-3, -2, -1]
    for number in imported:
        await insert(upstream, number)
    await eventually(lambda: has(ahead, imported), within=10)
    await eventually(lambda: commits_wait(p), within=10)
    world = await LabWorld.of(fleet)
    primary, override = world.snapshot.instances[key_of(p)], "SET SESSION TRANSACTION READ WRITE"
    command = SuspendCommand(import_step(primary, key_of(ahead)), former(ahead, p, RecoveryKind.REJOIN), primary)
    try:
        with writers(p, pairs=1) as others, Writer([p], first_id=9_000_000, on_connect=override) as overriding:
            await eventually(lambda: all(application.offered for application in (*others, overriding)), within=10)
            result = await world.executor.execute(command, FakeLease(7).guard())
            assert result.done, result
            await tries_again(overriding)
        assert not any(application.count for application in (*others, overriding))
        assert set(imported) <= set(await rows(p))
    finally:
        world.executor.stop()


async def has(instance: LabInstance, numbers: list[int]) -> bool:
    return await rows(instance) == numbers
