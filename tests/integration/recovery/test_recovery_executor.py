"""The executor and a whole recovery on real servers; consensus is a fake."""

import asyncio
import contextlib
import threading
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any

import pymysql
import pytest
import pytest_asyncio

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.replication import has_received_all, has_unapplied, is_replicating
from lab.sockets import most_repeated
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.operations import SetOfflineMode
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, Loss, LossState
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.apply import ApplyCommand, apply_step
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.execute.mysql.connection import end_statement
from services.recovery.execute.session import LOCK
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.gtid import abbreviated
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import Flavor, SemiSync
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import (
    PATIENT,
    RECOVERY_ID,
    LabWorld,
    executor_for,
    insert,
    is_writable,
    key_of,
    new_recovery,
    rows,
    snapshot_of,
    told,
)
from tests.support.recovery.topologies import CLUSTER, RECOVERY

Deploy = Callable[..., Awaitable[LabWorld]]
_REPEATED = 4


@pytest_asyncio.fixture
async def deploy() -> AsyncIterator[Deploy]:
    """Return how a topology is deployed; everything ends with the test."""
    worlds: list[LabWorld] = []

    async def of(topology: str, **options: Any) -> LabWorld:
        worlds.append(await LabWorld.of(await lab.deploy(topology, **options)))
        return worlds[-1]

    async with Lab() as lab:
        yield of
        for node_state in worlds:
            node_state.executor.stop()


@pytest.mark.mysql
async def test_killed_primary_is_replaced_and_its_lagging_successor_drained(deploy: Deploy) -> None:
    node_state = await deploy("p@east -> r1@east r2@west")
    fleet = node_state.fleet
    await insert(fleet["p"], 1)
    await fleet.caught_up()
    await fleet["r1"].execute("STOP REPLICA SQL_THREAD")
    await fleet["r2"].execute("STOP REPLICA IO_THREAD")
    await insert(fleet["p"], 2)

    await eventually(lambda: has_unapplied(fleet["r1"]), within=10)
    await fleet["r1"].execute("SET GLOBAL offline_mode = ON")
    fleet["p"].kill()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert finished.successor == key_of(fleet["r1"])
    assert await is_writable(fleet["r1"])
    assert not await is_writable(fleet["r2"])
    assert await fleet["r1"].variable("offline_mode") == "OFF", "else no application could connect"
    await insert(fleet["r1"], 3)
    await fleet["r1"].query("SELECT 1")
    await eventually(lambda: _has(fleet["r2"], [1, 2, 3]), within=10)
    assert node_state.consensus.primaries[CLUSTER].endpoint == key_of(fleet["r1"])
    assert node_state.consensus.primaries[CLUSTER].server_uuid == fleet["r1"].server_uuid
    assert await fleet["r1"].query("SHOW REPLICA STATUS") in ([], ())


@pytest.mark.mysql
async def test_next_leader_drains_a_replica_whose_long_set_the_journal_did_not_keep(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1")
    p, r1 = node_state.fleet
    await r1.execute("STOP REPLICA SQL_THREAD")
    await insert(p, 1)
    await eventually(lambda: has_unapplied(r1), within=10)
    await node_state.look()
    known = node_state.snapshot.instances[key_of(r1)]
    recovery = replace(RECOVERY, failed=key_of(p))
    command = ApplyCommand(apply_step(known), recovery, known, target=abbreviated(f"{p.server_uuid}:1-9", 20))
    drained = await node_state.executor.execute(command, FakeLease(7).guard())
    assert drained.state is StepState.DONE, drained
    assert await rows(r1) == [1]


@pytest.mark.mysql
async def test_without_gtid_whoever_received_most_is_drained_and_promoted_and_the_others_are_told_lost(
    deploy: Deploy,
) -> None:
    node_state = await deploy("p -> r1 r2")
    p, r1, r2 = node_state.fleet
    await insert(p, 1)
    await node_state.fleet.caught_up()
    for replica in (r1, r2):
        (status,) = await replica.query("SHOW REPLICA STATUS")
        file, position = status["Relay_Source_Log_File"], status["Exec_Source_Log_Pos"]
        by_position = f"SOURCE_AUTO_POSITION = 0, SOURCE_LOG_FILE = '{file}', SOURCE_LOG_POS = {position}"
        await replica.execute("STOP REPLICA", f"CHANGE REPLICATION SOURCE TO {by_position}", "START REPLICA")
    await r1.execute("STOP REPLICA SQL_THREAD")
    await r2.execute("STOP REPLICA IO_THREAD")
    await insert(p, 2)

    await eventually(partial(has_received_all, r1, p), within=10)
    await node_state.look()
    p.kill()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
    assert (finished.successor, finished.lost_replicas) == (key_of(r1), (key_of(r2),))
    assert await is_writable(r1)
    assert await rows(r1) == [1, 2]
    told = next(each.reason for each in finished.candidates if each.instance == key_of(r2))
    assert "without GTID" in told
    assert key_of(r2) in finished.lost_replicas


FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_preferred_replica_catches_up_from_the_one_that_has_most(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1 r2", flavor=flavor)
    fleet = node_state.fleet
    await insert(fleet["p"], 1)
    await fleet.caught_up()
    await fleet["r2"].execute("STOP REPLICA IO_THREAD" if flavor is Flavor.MYSQL else "STOP SLAVE IO_THREAD")
    await insert(fleet["p"], 2)
    await eventually(lambda: _has(fleet["r1"], [1, 2]), within=10)
    preferred = node_state.snapshot.instances[key_of(fleet["r2"])]
    node_state.snapshot = node_state.snapshot.with_instances([replace(preferred, promotion_rule=PromotionRule.PREFER)])
    fleet["p"].kill()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert (finished.successor, finished.interim) == (key_of(fleet["r2"]), key_of(fleet["r1"]))
    assert await is_writable(fleet["r2"])
    assert not await is_writable(fleet["r1"])
    assert await rows(fleet["r2"]) == [1, 2]
    await insert(fleet["r2"], 3)
    await eventually(lambda: _has(fleet["r1"], [1, 2, 3]), within=10)


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_writable_replica_is_made_read_only_in_a_failover(deploy: Deploy, flavor: Flavor) -> None:
    world = await deploy("p -> r1 r2", flavor=flavor)
    p, r1, r2 = world.fleet
    await r2.execute("SET GLOBAL read_only = OFF")
    await world.look()
    world.know(r2, promotion_rule=PromotionRule.MUST_NOT)
    p.kill()

    finished = await world.recover()

    assert (await is_writable(r1), await is_writable(r2)) == (True, False), told(finished)


@pytest.mark.mariadb
async def test_frozen_replica_keeps_its_applier_and_so_its_relay_log(deploy: Deploy) -> None:
    world = await deploy("p -> r1", flavor=Flavor.MARIADB)
    world.limit(stop=timedelta(seconds=5))
    threads = []

    async def read_threads() -> None:
        (status,) = await world.fleet["r1"].query("SHOW SLAVE STATUS")
        threads.append((status["Slave_IO_Running"], status["Slave_SQL_Running"]))

    world.before[StepKind.PROMOTE] = read_threads
    assert (await world.recover()).state is RecoveryState.SUCCEEDED
    assert threads == [("No", "Yes")]


async def _has(instance: LabInstance, numbers: list[int]) -> bool:
    return await rows(instance) == numbers


@pytest.mark.mysql
async def test_living_primary_is_fenced_before_another_is_promoted(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1")
    fleet = node_state.fleet
    app = await asyncio.to_thread(fleet["p"].connect, account=fleet.credentials.app)
    try:
        finished = await node_state.recover()
        assert finished.state is RecoveryState.SUCCEEDED, finished
        assert not await is_writable(fleet["p"])
        assert finished.loss is not None
        assert finished.loss.state is LossState.PROVEN_NONE
        assert await eventually(lambda: _is_cut(app), within=5) is not None
    finally:
        app.close()
    assert await is_writable(fleet["r1"])


def _is_cut(connection: object) -> bool:
    try:
        connection.ping(reconnect=False)  # type: ignore[attr-defined]
    except Exception:  # noqa: BLE001  whatever a cut connection says
        return True
    return False


@pytest.mark.mysql
async def test_executor_with_an_older_token_is_thrown_out_and_a_newer_one_is_respected(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1")
    fleet = node_state.fleet
    machine = RecoveryMachine(new_recovery(node_state.fail(), 5))
    old = node_state.run(machine, FakeLease(5))
    actions = await old.register(timedelta())
    freeze = next(command for command in actions.commands if command.step.kind is StepKind.FREEZE)
    await node_state.executor.execute(freeze, FakeLease(5).guard())
    newer = executor_for(fleet, PATIENT)
    result = await newer.execute(freeze, FakeLease(9).guard())
    assert result.state is StepState.DONE, result
    # The paused one wakes up, reconnects, and sees the newer token at the server even though it believes in its lease.
    with pytest.raises(LeaseLost, match="newer fencing token 9"):
        await node_state.executor.execute(freeze, FakeLease(5).guard())
    # Its whole recovery stops there, and what it was about is written down (rule F8).
    with pytest.raises(LeaseLost, match="newer fencing token 9"):
        await old.finish(actions)
    assert StepKind.FREEZE.value in [stop.kind for stop in node_state.stops]
    assert node_state.consensus.records[RECOVERY_ID].open
    newer.stop()


@pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
async def test_application_that_calls_itself_an_executor_holds_nothing_back(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1", flavor=flavor)
    r1, app = node_state.fleet["r1"], node_state.fleet.credentials.app
    for_ever = threading.Event()

    def claim() -> None:
        while not for_ever.is_set():
            with contextlib.suppress(pymysql.MySQLError):
                name = f"primacy:{9 * 10**18}"
                client = pymysql.connect(
                    host="127.0.0.1", port=r1.port, user=app.user, password=app.password, program_name=name
                )
                with client, client.cursor() as cursor:
                    cursor.execute(f"SELECT GET_LOCK('{LOCK}', 60)")
                    cursor.execute("SELECT SLEEP(60)")

    claims = [asyncio.create_task(asyncio.to_thread(claim)) for _ in range(3)]
    try:
        await eventually(lambda: r1.query(f"SELECT 1 FROM DUAL WHERE IS_USED_LOCK('{LOCK}') IS NOT NULL"), within=5)
        node_state.fleet["p"].kill()
        async with asyncio.timeout(10):
            finished = await node_state.recover()
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        assert await is_writable(r1)
    finally:
        for_ever.set()
        r1.kill()
        await asyncio.gather(*claims)


@pytest.mark.mysql
async def test_nothing_is_sent_once_the_lease_is_lost_and_the_next_leader_finishes(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1 r2")
    fleet = node_state.fleet
    fleet["p"].kill()
    lease = FakeLease(7)
    machine = RecoveryMachine(new_recovery(node_state.fail(), 7))
    run = node_state.run(machine, lease)
    actions = await run.register(timedelta())
    lease.lose()
    with pytest.raises(LeaseLost):
        await run.finish(actions)
    assert await fleet["r1"].query(
        "SELECT 1 FROM performance_schema.replication_connection_status WHERE SERVICE_STATE = 'OFF'"
    ) in ([], ())
    assert node_state.consensus.records[RECOVERY_ID].open

    record = await node_state.consensus.resume(RECOVERY_ID, 9)
    adopted = RecoveryMachine(replace(record.recovery, fencing_token=9))
    second = node_state.run(adopted, FakeLease(9))
    finished = (await second.finish(second.take_over())).recovery
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert [await is_writable(fleet[name]) for name in ("r1", "r2")].count(True) == 1


@pytest.mark.mysql
async def test_statement_that_hangs_when_the_lease_is_lost_is_ended_at_the_server(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1")
    fleet = node_state.fleet
    lease = FakeLease(7)
    machine = RecoveryMachine(new_recovery(node_state.fail(), 7))
    run = node_state.run(machine, lease)
    actions = await run.register(timedelta())
    await fleet["p"].execute("GRANT LOCK TABLES ON app.* TO 'primacy'@'%'")
    blocker = await asyncio.to_thread(fleet["p"].connect, account=fleet.credentials.management)
    with blocker.cursor() as cursor:
        cursor.execute("LOCK TABLES app.writes WRITE")  # The fence waits for it, and ends no session of ours.
    working = asyncio.create_task(run.finish(actions))

    async def hangs() -> bool:
        sessions = "SELECT INFO FROM performance_schema.processlist WHERE USER = 'primacy'"
        found = await fleet["p"].query(sessions, account=fleet.credentials.management)
        return "SET GLOBAL super_read_only = ON" in [row["INFO"] for row in found]

    await eventually(hangs, within=10)
    lease.lose()
    with pytest.raises(LeaseLost):
        async with asyncio.timeout(1):
            await working
    stopped = [(stop.kind, stop.statement, stop.outcome_known) for stop in node_state.stops]
    assert ("fence", "SET GLOBAL super_read_only = ON", False) in stopped  # The replica's step may have been under way.

    async def is_gone() -> bool:
        return not await hangs()

    await eventually(is_gone, within=1)
    blocker.close()
    assert await is_writable(fleet["p"])
    assert not await is_writable(fleet["r1"])


@pytest.mark.mysql
async def test_statement_is_ended_only_in_the_session_that_holds_the_lock(deploy: Deploy) -> None:
    """An executor that wakes up late knows a session's number that may be somebody else's by now."""
    node_state = await deploy("p")
    (p,) = node_state.fleet
    account = node_state.fleet.credentials.management
    settings = ConnectionSettings(account.user, account.password)
    client = await asyncio.to_thread(p.connect, account=node_state.fleet.credentials.root, timeout_s=30)
    try:
        with client.cursor() as cursor:
            cursor.execute("SELECT CONNECTION_ID() AS id")
            end = partial(end_statement, key_of(p), settings, (cursor.fetchone() or {})["id"])
            sleeps = asyncio.create_task(asyncio.to_thread(cursor.execute, "SELECT SLEEP(1)"))
            await asyncio.to_thread(end)
            await sleeps
            assert cursor.fetchone() == {"SLEEP(1)": 0}, "a client's statement was ended"
            cursor.execute(f"SELECT GET_LOCK('{LOCK}', 0)")
            sleeps = asyncio.create_task(asyncio.to_thread(cursor.execute, "SELECT SLEEP(20)"))
            sleeping = "SELECT 1 FROM information_schema.processlist WHERE STATE = 'User sleep'"
            await eventually(partial(p.query, sleeping), within=10)

            async def ended() -> bool:
                await asyncio.to_thread(end)
                return sleeps.done()

            await eventually(ended, within=10)
            assert cursor.fetchone() == {"SLEEP(20)": 1}
    finally:
        client.close()


@pytest.mark.mysql
async def test_lock_is_taken_in_advance_only_without_another_executor(deploy: Deploy) -> None:
    node_state = await deploy("p")
    (p,) = node_state.fleet
    account = node_state.fleet.credentials.management
    settings = ConnectionSettings(account.user, account.password)

    async def holder() -> object:
        return (await p.query(f"SELECT IS_USED_LOCK('{LOCK}') AS holder"))[0]["holder"]

    older, newer = (MysqlSession(key_of(p), settings, token) for token in (5, 7))
    with newer:
        with older:
            await asyncio.to_thread(newer.take_if_free)
            assert await holder() is None

        async def is_taken() -> bool:  # The server ends the closed session a moment later.
            await asyncio.to_thread(newer.take_if_free)
            return await holder() == newer.connection_id

        await eventually(is_taken, within=5)


@pytest.mark.mysql
async def test_delay_of_the_only_replica_is_taken_off_and_its_relay_log_survives(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1{delay=3600}")
    fleet = node_state.fleet
    await insert(fleet["p"], 1)

    async def received() -> bool:
        status = await fleet["r1"].query("SHOW REPLICA STATUS")
        return status[0]["Retrieved_Gtid_Set"] != "" and await rows(fleet["r1"]) == []

    await eventually(received, within=10)
    node_state.snapshot = await snapshot_of(node_state.executor, tuple(fleet))
    fleet["p"].kill()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert await rows(fleet["r1"]) == [1]


FLAVORS = [
    pytest.param(Flavor.MYSQL, id="mysql", marks=pytest.mark.mysql),
    pytest.param(Flavor.MARIADB, id="mariadb", marks=pytest.mark.mariadb),
]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_backup_that_holds_the_read_lock_gives_way_to_a_promotion(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1", flavor=flavor)
    p, r1 = node_state.fleet
    await insert(p, 1)
    await node_state.fleet.caught_up()
    app = node_state.fleet.credentials.app
    with (
        r1.connect() as backup,
        backup.cursor() as cursor,
        pymysql.connect(host=r1.host, port=r1.port, user=app.user, password=app.password) as reader,
    ):
        cursor.execute("FLUSH TABLES WITH READ LOCK")
        if flavor is Flavor.MYSQL:  # Its applier waits for the lock as well.
            await insert(p, 2)
            await eventually(lambda: has_unapplied(r1), within=10)
        p.kill()
        finished = await node_state.recover()
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        await insert(r1, 3)
        reader.ping(reconnect=False)  # Who cannot have taken the lock stays connected.


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_lock_on_the_other_replica_does_not_keep_semi_sync_off(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1 r2", flavor=flavor, semi_sync=True)
    p, r1, r2 = node_state.fleet
    if flavor is Flavor.MARIADB:
        node_state.limit(stopping=timedelta(seconds=2))
    node_state.know(p, semi_sync=SemiSync(source_enabled=True))
    node_state.know(r1, semi_sync=SemiSync(source_enabled=False))
    node_state.know(r2, semi_sync=SemiSync(replica_enabled=True), promotion_rule=PromotionRule.MUST_NOT)
    with r2.connect() as report:
        report.query("BEGIN")
        report.query("SELECT * FROM app.writes")
        await p.execute("ALTER TABLE app.writes FORCE")
        await insert(p, 1)
        await eventually(partial(has_received_all, r2, p), within=10)
        await eventually(partial(rows, r1), within=10)
        p.kill()

        finished = await node_state.recover()

        assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
        await insert(r1, 2)
        assert await r1.status(f"Rpl_semi_sync_{'source' if flavor is Flavor.MYSQL else 'master'}_yes_tx") != "0"
        if flavor is Flavor.MYSQL:  # Its applier was not stopped, so the report continues.
            report.ping(reconnect=False)

    async def has_applied() -> bool:
        return await rows(r2) == [1, 2]

    await eventually(has_applied, within=10)


async def name_connection(replica: LabInstance, name: str) -> None:
    """Give the only connection of a MariaDB replica a name: statements without one do not mean it any more."""
    (channel,) = await replica.query("SHOW SLAVE STATUS")
    account = replica.credentials.replication
    await replica.execute(
        "STOP SLAVE",
        "RESET SLAVE ALL",
        f"CHANGE MASTER '{name}' TO MASTER_HOST = '{channel['Master_Host']}', MASTER_PORT = {channel['Master_Port']},"
        f" MASTER_USER = '{account.user}', MASTER_PASSWORD = '{account.password}', MASTER_USE_GTID = slave_pos",
        f"START SLAVE '{name}'",
    )
    await eventually(partial(is_replicating, replica), within=10)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_locks_of_applications_and_their_limits_delay_no_promotion(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1", flavor=flavor)
    p, r1 = node_state.fleet
    await insert(p, 1)
    await node_state.fleet.caught_up()
    limit = "max_execution_time = 100" if flavor is Flavor.MYSQL else "max_statement_time = 0.1"
    if flavor is Flavor.MARIADB:
        await name_connection(r1, "main")
    with r1.connect() as backup, r1.connect() as report, backup.cursor() as lock, report.cursor() as read:
        read.execute("BEGIN")
        read.execute("SELECT * FROM app.writes LOCK IN SHARE MODE")
        lock.execute("FLUSH TABLES WITH READ LOCK")
        await r1.execute(f"SET GLOBAL {limit}", "SET GLOBAL sql_select_limit = 1")
        await p.execute("DELETE FROM app.writes")
        await eventually(partial(has_received_all, r1, p), within=10)
        p.kill()
        finished = await node_state.recover()
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        await r1.execute(f"SET GLOBAL {limit.split()[0]} = DEFAULT")  # The commit below may take longer.
        await insert(r1, 3)
        assert await rows(r1) == [3]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_step_counts_the_uptime_from_the_end_of_the_second_of_the_start(lab: Lab, flavor: Flavor) -> None:
    (server,) = await lab.deploy("p", flavor=flavor)
    key, account = key_of(server), server.credentials.management
    with MysqlSession(key, ConnectionSettings(account.user, account.password)) as session:
        await eventually(lambda: session.read_server(Instance(key)).uptime, within=5)
        before_s, reading, after_s = time.time(), session.read_server(Instance(key)), time.time()
    assert reading.uptime is not None
    assert before_s <= reading.process + 1 + reading.uptime.total_seconds() <= after_s


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_restart_changes_the_process_and_a_statement_does_not(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p", flavor=flavor, options=("--read-only=ON",))
    p = node_state.fleet.primary

    async def process() -> int:
        await node_state.look()
        return node_state.snapshot.instances[key_of(p)].process

    first = await process()
    await p.execute("SET GLOBAL read_only = ON", "DO SLEEP(1.1)")
    assert await process() == first != 0
    await p.restart()
    assert await process() > first
    reopened = await node_state.execute(new_recovery(key_of(p), 7, RecoveryKind.RESTARTED_PRIMARY))
    assert reopened.state is RecoveryState.SUCCEEDED, told(reopened)
    await insert(p, 1)


@pytest.mark.mariadb
async def test_restarted_primary_is_reopened_after_an_incomplete_fence(deploy: Deploy) -> None:
    node_state = await deploy("p", flavor=Flavor.MARIADB)
    p = node_state.fleet.primary
    await p.execute("SET GLOBAL tx_read_only = ON")
    await node_state.look()

    reopened = await node_state.execute(new_recovery(key_of(p), 7, RecoveryKind.RESTARTED_PRIMARY))

    assert reopened.state is RecoveryState.SUCCEEDED, told(reopened)
    await insert(p, 1)


@pytest.mark.mysql
async def test_former_primary_that_takes_writes_is_made_read_only(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1")
    fleet = node_state.fleet
    await fleet["r1"].execute("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
    await insert(fleet["p"], 5)
    async_told = Loss(LossState.UNKNOWN, acknowledged=AcknowledgedTransactions(AcknowledgedState.AT_ONCE))
    recovery = new_recovery(key_of(fleet["p"]), 7, RecoveryKind.FENCE)
    with fleet["p"].connect() as application, application.cursor() as cursor:
        cursor.execute("LOCK TABLES app.writes WRITE")
        finished = await node_state.execute(replace(recovery, successor=key_of(fleet["r1"]), loss=async_told))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert not await is_writable(fleet["p"])
    assert finished.loss is not None
    assert finished.loss.gtid_set.startswith(fleet["p"].server_uuid)
    assert finished.extra is not None
    assert finished.extra.possibly_acknowledged == finished.loss.gtid_set


@pytest.mark.mariadb
async def test_mariadb_successor_applies_its_relay_log_before_it_is_promoted(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    fleet = node_state.fleet
    await insert(fleet["p"], 1)
    await fleet.caught_up()
    await fleet["r1"].execute("STOP SLAVE SQL_THREAD")
    await fleet["r2"].execute("STOP SLAVE IO_THREAD")
    await insert(fleet["p"], 2)

    async def received() -> bool:
        status = await fleet["r1"].query("SHOW SLAVE STATUS")
        return bool(status[0]["Gtid_IO_Pos"] != await fleet["r1"].variable("gtid_slave_pos"))

    await eventually(received, within=10)
    fleet["p"].kill()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert finished.successor == key_of(fleet["r1"])
    assert await is_writable(fleet["r1"])
    await insert(fleet["r1"], 3)
    await eventually(lambda: _has(fleet["r2"], [1, 2, 3]), within=10)


@pytest.mark.mysql
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"semi_sync": True}, id="semi-synchronous"),
        pytest.param({}, id="asynchronous"),
        pytest.param({"flavor": Flavor.MARIADB}, id="mariadb"),
    ],
)
async def test_nobody_writes_at_a_hung_primary_once_it_wakes_up_before_anything_else_is_written(
    deploy: Deploy, options: dict[str, Any]
) -> None:
    node_state = await deploy("p -> r1", **options)
    node_state.expect_silence(lock_out=timedelta(seconds=5))
    p, app, lease = node_state.fleet["p"], node_state.fleet.credentials.app, FakeLease(7)
    known = node_state.snapshot.instances[key_of(p)]
    connected = p.connect(account=app)
    node_state.executor.keep_sessions([known], 7)
    await eventually(lambda: _stands_by(node_state, p), within=10)
    p.stop()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, finished
    planned = finished.last_step(StepKind.LOCK_OUT)
    assert planned is not None
    assert planned.state is StepState.PLANNED
    waiting = asyncio.create_task(node_state.executor.await_answer(known, 7, lambda: (planned, lease.guard())))
    writes = node_state.consensus.writes
    p.resume()
    found = await waiting
    assert found.read_only is False, "as it answered"
    with pytest.raises(pymysql.err.MySQLError), connected.cursor() as cursor:
        cursor.execute("INSERT INTO app.writes (id) VALUES (1)")
    assert node_state.consensus.writes == writes

    await node_state.look()
    former = replace(new_recovery(known.key, 7, RecoveryKind.FENCE), recovery_id=str(uuid.uuid4()))
    fenced = await node_state.execute(replace(former, successor=finished.successor))
    assert fenced.state is RecoveryState.SUCCEEDED, fenced
    assert not await is_writable(p)
    with p.connect(account=app) as reader, reader.cursor() as cursor:  # Applications may read there again.
        assert cursor.execute("SELECT id FROM app.writes") == 0


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_vanished_primary_is_locked_out_once_it_is_back(deploy: Deploy, flavor: Flavor) -> None:
    node_state = await deploy("p -> r1", flavor=flavor)
    node_state.expect_silence(lock_out=timedelta(seconds=5))
    p, lease = node_state.fleet["p"], FakeLease(7)
    known = node_state.snapshot.instances[key_of(p)]
    connected = p.connect(account=node_state.fleet.credentials.app)
    node_state.executor.keep_sessions([known], 7)
    await eventually(lambda: _stands_by(node_state, p), within=10)
    p.vanish()
    finished = await node_state.recover()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    planned = finished.last_step(StepKind.LOCK_OUT)
    assert planned is not None
    waiting = asyncio.create_task(node_state.executor.await_answer(known, 7, lambda: (planned, lease.guard())))
    # What is sent to it is repeated after ever longer pauses: by now the next one is 3 s away.
    await eventually(lambda: most_repeated(p.port) >= _REPEATED, within=10)

    p.reappear()

    assert (await waiting).read_only is False, "as it answered"
    with pytest.raises(pymysql.err.MySQLError), connected.cursor() as cursor:
        cursor.execute("INSERT INTO app.writes (id) VALUES (1)")


@pytest.mark.mysql
async def test_hung_primary_is_not_touched_when_it_wakes_up_after_the_lease_is_gone(deploy: Deploy) -> None:
    node_state = await deploy("p -> r1", semi_sync=True)
    p, lease = node_state.fleet["p"], FakeLease(7)
    known = node_state.snapshot.instances[key_of(p)]
    p.stop()
    step = Step(1, StepKind.LOCK_OUT, known.key, (SetOfflineMode(True),))
    waiting = asyncio.create_task(node_state.executor.await_answer(known, 7, lambda: (step, lease.guard())))
    lease.lose()
    p.resume()
    assert (await waiting).read_only is False
    assert await p.variable("offline_mode") == "OFF"


async def _stands_by(node_state: LabWorld, instance: LabInstance) -> bool:
    """Return whether the executor has a session open at an instance, and no other one."""
    sessions = "SELECT ID FROM information_schema.processlist WHERE USER = %s"
    return len(await instance.query(sessions, (node_state.fleet.credentials.management.user,))) == 1
