"""A fence acknowledges no commit, and a promotion succeeds only if applications can commit; on real servers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from copy import replace
from datetime import timedelta
from functools import partial

import pymysql
import pytest
from pymysql.constants.COMMAND import COM_QUERY

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import executed_gtids, has_applied, replicate
from services.recovery.core.model.operations import Operation, SetReadOnly, SetSemiSync, dialect_of, render_sql
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState, make_step
from services.recovery.core.model.steps.block import block_step
from services.recovery.core.model.steps.fence import fence_step, lock_out_step
from services.recovery.core.model.steps.suspend import import_step
from services.recovery.core.model.steps.verify import Transfer, VerifyCommand, VerifyResult, verify_step
from services.shared.registry.policy import DEFAULT_POLICY, LossRule
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows
from tests.support.recovery.primary_steps import known, run_on_primary
from tests.support.recovery.topologies import SEMI_SYNC, record_of, with_facts
from tests.support.recovery.writers import acknowledged, writers

FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
WAIT_FOREVER = SetSemiSync(source=True, timeout=timedelta(days=1))


@asynccontextmanager
async def semi_synchronous(topology: str, flavor: Flavor) -> AsyncIterator[LabWorld]:
    async with Lab() as lab:
        world = await LabWorld.of(await lab.deploy(topology, flavor=flavor, semi_sync=True))
        try:
            await by_hand(world, world.fleet["p"], WAIT_FOREVER)
            yield world
        finally:
            world.executor.stop()


async def by_hand(world: LabWorld, server: LabInstance, *operations: Operation) -> None:
    await server.execute(*render_sql(operations, dialect_of(known(world, server))))
    world.snapshot = world.snapshot.with_instances([await world.executor.read(known(world, server), settings=True)])


async def has_uptime(server: LabInstance) -> bool:
    """Return whether a server is old enough to prove that it has not restarted: uptime has whole seconds."""
    return int(await server.status("Uptime") or 0) >= 3


async def commits_wait(server: LabInstance) -> bool:
    return bool(await server.query("SELECT 1 FROM information_schema.processlist WHERE STATE LIKE 'Waiting for semi%'"))


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_wait_is_enabled_again_only_after_the_released_commits_have_ended(flavor: Flavor) -> None:
    async with semi_synchronous("p -> r", flavor) as world:
        primary = world.fleet.primary
        world.fleet["r"].kill()
        commit = asyncio.create_task(primary.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=30))
        await eventually(partial(commits_wait, primary), within=10)
        release, wait = SetSemiSync(source=False), SetSemiSync(source=True, timeout=timedelta(seconds=10))

        # In this order, the commit is still in its wait, like one that was released and has not run yet.
        early = await run_on_primary(world, make_step(known(world, primary), StepKind.CONFIGURE, (wait, release)))
        assert ("have not ended yet" in early.error, commit.done()) == (True, False)

        result = await run_on_primary(world, make_step(known(world, primary), StepKind.CONFIGURE, (release, wait)))
        assert result.done, result.error
        await commit


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize(
    "kind", [StepKind.FENCE, pytest.param(StepKind.LOCK_OUT, marks=pytest.mark.core(StepKind.LOCK_OUT)), StepKind.BLOCK]
)
async def test_no_waiting_commit_is_acknowledged_to_privileged_clients_that_reconnect(
    flavor: Flavor, kind: StepKind
) -> None:
    async with semi_synchronous("p", flavor) as world:
        p = world.fleet.primary
        primary = known(world, p)
        with writers(p) as applications:
            await eventually(lambda: commits_wait(p), within=10)
            if kind is StepKind.LOCK_OUT:
                await world.executor.await_answer(primary, 7, lambda: (lock_out_step(primary), FakeLease(7).guard()))
            if kind is StepKind.BLOCK:
                result = await run_on_primary(world, block_step(primary))
            else:
                result = await run_on_primary(world, fence_step(primary))
            assert result.state is StepState.DONE, result.error or result.outcome
        assert not await is_writable(p)
        assert not acknowledged(applications)


@pytest.mark.mysql
async def test_commits_wait_again_after_each_statement_of_their_release() -> None:
    async with semi_synchronous("p", Flavor.MYSQL) as world:
        p = world.fleet.primary
        with writers(p) as applications:
            await eventually(lambda: commits_wait(p), within=10)
            await p.execute("SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON")
            result = await run_on_primary(world, block_step(known(world, p)))
            assert result.done, result.error
        switches = await p.query(
            "SELECT CONVERT(argument USING utf8mb4) AS statement FROM mysql.general_log"
            " WHERE argument LIKE 'SET GLOBAL rpl_semi_sync%'"
        )
        assert switches
        assert all(switch["statement"].endswith("_enabled = ON") for switch in switches), switches
        assert not acknowledged(applications)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_server_that_has_the_alias_of_a_former_primary_is_not_locked_out(flavor: Flavor) -> None:
    async with semi_synchronous("p", flavor) as world:
        p = world.fleet.primary
        former = replace(known(world, p), server_id=p.server_id + 1)
        answer = await world.executor.await_answer(former, 7, lambda: (lock_out_step(former), FakeLease(7).guard()))
        assert not answer.reading.last_check_valid
        assert await is_writable(p)


@pytest.mark.mariadb
@pytest.mark.parametrize("commit_count", [0, 1])
async def test_lock_out_before_a_kill_is_sent_only_if_no_commit_waits(commit_count: int) -> None:
    async with semi_synchronous("p", Flavor.MARIADB) as world:
        p = world.fleet.primary
        primary = known(world, p)
        commits = asyncio.gather(
            *(p.execute(f"INSERT INTO app.writes (id) VALUES ({row})", timeout_s=60) for row in range(commit_count)),
            return_exceptions=True,
        )
        if commit_count:  # A short wait is an ordinary commit.
            waiting = "SELECT 1 FROM information_schema.processlist WHERE STATE LIKE 'Waiting for semi%' AND TIME >= 2"
            await eventually(partial(p.query, waiting), within=20)

        world.limit(lock_out=timedelta(seconds=5))
        step = replace(lock_out_step(primary), kind=StepKind.KILL)
        answer = await world.executor.await_answer(primary, 7, lambda: (step, FakeLease(7).guard()))

        assert answer.reading.last_check_valid
        assert await p.variable("tx_read_only") == ("OFF" if commit_count else "ON")
        p.kill()
        assert all(await commits), "no waiting commit is acknowledged"


@pytest.mark.mysql
async def test_fence_that_cannot_kill_a_writer_leaves_its_commit_waiting() -> None:
    async with semi_synchronous("p", Flavor.MYSQL) as world:
        p = world.fleet.primary
        await p.execute(
            "SET sql_log_bin = 0", f"REVOKE SYSTEM_USER ON *.* FROM {world.fleet.credentials.management.user}"
        )
        write = asyncio.create_task(p.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=30))
        await eventually(lambda: commits_wait(p), within=10)
        result = await run_on_primary(world, fence_step(known(world, p)))
        assert (result.state, write.done()) == (StepState.FAILED, False)
        assert "needs SYSTEM_USER" in result.error
        p.kill()
        await asyncio.gather(write, return_exceptions=True)


@pytest.mark.mariadb
@pytest.mark.parametrize(
    ("kind", "held"),
    [
        pytest.param(RecoveryKind.DEAD_PRIMARY, ["SELECT 1"], id="failover, idle session"),
        pytest.param(RecoveryKind.SWITCHOVER, ["SELECT 1"], id="switchover, idle session"),
        pytest.param(RecoveryKind.DEAD_PRIMARY, ["FLUSH TABLES WITH READ LOCK"], id="dump"),
        pytest.param(RecoveryKind.DEAD_PRIMARY, ["BACKUP STAGE START", "BACKUP STAGE BLOCK_COMMIT"], id="backup"),
    ],
)
async def test_applications_can_commit_after_a_lossless_promotion_beside_another_session(
    kind: RecoveryKind, held: list[str]
) -> None:
    async with semi_synchronous("p -> r1 r2", Flavor.MARIADB) as world:
        p, r1, r2 = world.fleet
        await insert(p, 1)
        await world.fleet.caught_up()
        for replica in (r1, r2):
            await eventually(partial(has_uptime, replica), within=20)
        await by_hand(world, r1, SetSemiSync(source=held != ["SELECT 1"]))
        await by_hand(world, r2)
        await by_hand(world, p)
        for server in world.fleet:
            world.know(server, server_uuid=server.name)  # On MariaDB, discovery derives them.
        now = utc_now()
        world.know(p, semi_sync=replace(SEMI_SYNC, timeout=WAIT_FOREVER.timeout, read_time=now, wait_start_time=now))
        world.know(r1, promotion_rule=PromotionRule.PREFER)
        recovery = new_recovery(key_of(p), 7, kind)
        record = with_facts(record_of(known(world, p)), known(world, p), starts_read_only=True)
        with r1.connect() as session:
            for statement in held:
                session.cursor().execute(statement)
            if kind is RecoveryKind.SWITCHOVER:
                recovery = replace(recovery, options=RecoveryOptions(successor=key_of(r1)))
            else:
                p.kill()
                world.fail()
            policy = replace(DEFAULT_POLICY, loss_rule=LossRule.LOSSLESS)
            finished = await world.execute(recovery, policy, record=record)
            assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), finished.error
            await insert(r1, 2)
        assert await r1.status("Rpl_semi_sync_master_yes_tx") == "1"


@pytest.mark.mysql
@pytest.mark.parametrize("kind", [RecoveryKind.DEAD_PRIMARY, RecoveryKind.SWITCHOVER])
async def test_promotion_during_a_physical_backup_removes_the_channel(lab: Lab, kind: RecoveryKind) -> None:
    p, r = fleet = await lab.deploy("p -> r")
    await insert(p, 1)
    await fleet.caught_up()
    world, recovery = await LabWorld.of(fleet), new_recovery(key_of(p), 7, kind)
    with ExitStack() as stack:
        stack.callback(world.executor.stop)
        for server in fleet:
            stack.enter_context(server.connect()).query("LOCK INSTANCE FOR BACKUP")
        application = stack.enter_context(r.connect(account=fleet.credentials.app))
        if kind is RecoveryKind.SWITCHOVER:
            recovery = replace(recovery, options=RecoveryOptions(successor=key_of(r)))
        else:
            p.kill()
            world.fail()
        finished = await world.execute(recovery)
        assert finished.state is RecoveryState.SUCCEEDED, finished.error
        assert not await r.query("SHOW REPLICA STATUS")
        application.query("INSERT INTO app.writes (id) VALUES (2)")


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_promotion_ends_the_sessions_that_lock_tables_or_rows(lab: Lab, flavor: Flavor) -> None:
    server = (fleet := await lab.deploy("p", flavor=flavor)).primary
    world = await LabWorld.of(fleet)
    promotion = make_step(known(world, server), StepKind.PROMOTE, [SetReadOnly(False)])
    dumping = ["LOCK TABLES app.writes READ /*!32311 LOCAL */"]  # As mysqldump sends it.
    sleeping = "SELECT 1 FROM information_schema.processlist WHERE STATE = 'User sleep'"
    idle = "SELECT 1 FROM information_schema.processlist WHERE COMMAND = 'Sleep'"
    locks = (
        ["BEGIN", "SELECT * FROM app.writes LOCK IN SHARE MODE"],
        dumping,
        ["LOCK TABLES app.writes READ LOCAL"],
        ["LOCK TABLES app.writes READ"],
        ["FLUSH TABLES app.writes FOR EXPORT"],
    )
    app = server.credentials.app
    try:
        with pymysql.connect(host=server.host, port=server.port, user=app.user, password=app.password) as reader:
            reader.query("SELECT * FROM app.writes")
            for row, statements in enumerate(locks):
                await by_hand(world, server, SetReadOnly(True))
                with server.connect() as dump:
                    for statement in statements:
                        dump.query(statement)
                    session_id = dump.thread_id()  # type: ignore[no-untyped-call]
                    # The server answers before it marks the statement as ended; until then, its lock is a query's.
                    await eventually(partial(server.query, f"{idle} AND ID = {session_id}"), within=10)
                    if statements is dumping:
                        dump._execute_command(COM_QUERY, "SELECT SLEEP(60) FROM app.writes")  # type: ignore[attr-defined]
                        await eventually(partial(server.query, sleeping), within=10)
                    assert (await run_on_primary(world, promotion)).done
                    limits = "SET lock_wait_timeout = 2, innodb_lock_wait_timeout = 2"
                    await server.execute(limits, f"INSERT INTO app.writes (id) VALUES ({row})")

            await by_hand(world, server, SetReadOnly(True))
            reader.begin()  # The former snapshot has no row to sleep on.
            reader._execute_command(COM_QUERY, "SELECT SLEEP(60) FROM app.writes")  # type: ignore[attr-defined]
            await eventually(partial(server.query, sleeping), within=10)
            assert (await run_on_primary(world, promotion)).done
            assert await server.query(sleeping), "a transaction that locks nothing is kept, even during a query"
    finally:
        world.executor.stop()


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_verification_fails_while_commits_would_wait(flavor: Flavor) -> None:
    async with semi_synchronous("p", flavor) as world:
        p = world.fleet.primary
        world.limit(connect_wait=timedelta(milliseconds=100))
        verify = partial(run_on_primary, world, make_step(known(world, p), StepKind.VERIFY))
        assert "acknowledging replicas: 0" in (await verify()).error
        await by_hand(world, p, SetSemiSync(source=False))
        assert (await verify()).state is StepState.DONE
        with p.connect() as backup:
            backup.cursor().execute("FLUSH TABLES WITH READ LOCK")
            assert "global read lock" in (await verify()).error


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_verification_times_the_transfer_that_commits_wait_for(flavor: Flavor) -> None:
    async with semi_synchronous("p -> r1", flavor) as world:
        p, r1 = world.fleet
        world.limit(connect_wait=timedelta(milliseconds=300))
        await by_hand(world, p, SetSemiSync(source=False))
        await r1.execute("STOP REPLICA IO_THREAD")
        await insert(p, 1)
        await world.look()
        primary, replica = known(world, p), known(world, r1)
        transactions = primary.executed_gtids
        assert transactions

        async def transfer_time(timeout: timedelta | None = None) -> timedelta | None:
            transfer = Transfer(transactions, frozenset({replica.key}), 1, timeout)
            recovery = replace(new_recovery(primary.key, 7), successor=primary.key)
            command = VerifyCommand(
                verify_step(primary.key), recovery, primary, followers=(replica,), transfer=transfer
            )
            result = await world.executor.execute(command, FakeLease(7).guard())
            assert isinstance(result, VerifyResult)
            return result.transfer_time

        assert await transfer_time() is None
        assert await transfer_time(timeout=timedelta(milliseconds=50)), "commits stop waiting for an acknowledgement"
        await r1.execute("START REPLICA IO_THREAD")
        world.limit(connect_wait=timedelta(seconds=30))
        assert await transfer_time() is not None
        assert await transfer_time() == timedelta()


@pytest.mark.core(StepKind.SUSPEND)
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_primary_without_replicas_imports_what_a_member_has_and_admits_no_writes(flavor: Flavor) -> None:
    async with semi_synchronous("p; upstream -> member", flavor) as world:
        p, upstream, member = world.fleet
        for number in (1, 2, 3):
            await insert(upstream, number)
        assert await has_applied(member, await executed_gtids(upstream), within=20)
        await replicate(p, upstream)
        await eventually(partial(commits_wait, p), within=20)

        result = await run_on_primary(world, import_step(known(world, p), key_of(member)))

        assert result.done, result.error
        assert (await rows(p), await is_writable(p)) == ([1, 2, 3], False)
