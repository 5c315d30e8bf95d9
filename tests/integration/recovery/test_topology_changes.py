"""Changes of a topology by hand, on real servers; consensus is a fake. Few fleets, each changed many times."""

import asyncio
import itertools
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from primacy.recovery.v1.recovery_pb2 import TopologyChange

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.replication import execute_unlogged, fail_receiver, is_replicating
from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRefused
from services.recovery.core.model.recovery import Recovery
from services.recovery.messages.convert import change_to_proto
from services.shared.mysql.privileges import Task
from services.shared.topology.server import Flavor
from tests.support.recovery.change_world import ChangeWorld, changing


async def status(replica: LabInstance) -> dict[str, Any]:
    """Return a replica's status in the words of MySQL 9, by a statement that is not ours."""
    mysql = replica.flavor is Flavor.MYSQL
    rows = await replica.query("SHOW REPLICA STATUS" if mysql else "SHOW ALL SLAVES STATUS")
    return {name.replace("Master", "Source").replace("Slave", "Replica"): value for name, value in rows[0].items()}


async def source_of(replica: LabInstance) -> int:
    return int((await status(replica))["Source_Port"])


def done(recovery: Recovery) -> bool:
    """Return whether a change succeeded; show it when it did not."""
    assert change_to_proto(recovery).state == TopologyChange.STATE_SUCCEEDED, (recovery.error, recovery.steps)
    return True


def refused(plan: ChangePlan) -> ChangeRefusal | None:
    assert plan.steps == () or plan.refusal is None
    return plan.refusal


async def insert(instance: LabInstance, number: int) -> None:
    await instance.execute(f"INSERT INTO app.writes (id) VALUES ({number})")


async def has(instance: LabInstance, count: int) -> bool:
    return len(await instance.query("SELECT id FROM app.writes")) == count


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_replicas_move_by_gtid_and_only_where_they_may(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2 r3")
    await fleet.permit(Task.PURGE)
    await fleet.caught_up()
    p, r1, r2, r3 = fleet
    async with changing(fleet) as node_state:
        assert done(await node_state.change(ChangeKind.RELOCATE, r2, r1))
        assert await source_of(r2) == r1.port
        assert refused(await node_state.plan(ChangeKind.RELOCATE, r1, r2)) is ChangeRefusal.SOURCE_IS_DESCENDANT
        assert refused(await node_state.plan(ChangeKind.RELOCATE, r2, r1)) is ChangeRefusal.NOTHING_TO_DO
        assert refused(await node_state.plan(ChangeKind.MOVE_UP, r1)) is ChangeRefusal.NO_SOURCE_ABOVE
        assert done(await node_state.change(ChangeKind.TAKE_SIBLINGS, r1))
        assert await source_of(r3) == r1.port
        assert done(await node_state.change(ChangeKind.MOVE_UP, r2))
        assert await source_of(r2) == p.port
        assert done(await node_state.change(ChangeKind.RELOCATE_REPLICAS, r1, r2))
        assert await source_of(r3) == r2.port
        assert done(await node_state.change(ChangeKind.REPOINT, r3))
        await insert(p, 1)
        await eventually(lambda: has(r3, 1), within=10)

        await _errant(node_state, r3, r1)
        await _purged(node_state, r3, r1)


async def _errant(node_state: ChangeWorld, replica: LabInstance, target: LabInstance) -> None:
    """What a replica has alone keeps it where it is, until it is injected at the primary."""
    p = node_state.fleet.primary
    await replica.execute("SET GLOBAL super_read_only = OFF", "INSERT INTO app.writes (id) VALUES (100)")
    plan = await node_state.plan(ChangeKind.RELOCATE, replica, target)
    assert refused(plan) is ChangeRefusal.ERRANT_GTID
    assert f"{replica.server_uuid}:1" in plan.refusal_reason
    assert ":1 changed data" in (await node_state.plan(ChangeKind.INJECT_EMPTY, replica)).refusal_reason
    assert done(await node_state.change(ChangeKind.INJECT_EMPTY, replica, force=True))
    await replica.execute("FLUSH PRIVILEGES")
    assert done(await node_state.change(ChangeKind.INJECT_EMPTY, replica))
    assert f"{replica.server_uuid}:1" in await p.variable("gtid_executed")
    assert refused(await node_state.plan(ChangeKind.INJECT_EMPTY, replica)) is ChangeRefusal.NOTHING_TO_DO
    await node_state.fleet.caught_up()
    assert done(await node_state.change(ChangeKind.RELOCATE, replica, target))
    await replica.execute("SET GLOBAL super_read_only = ON")


async def _purged(node_state: ChangeWorld, replica: LabInstance, source: LabInstance) -> None:
    """A log that a replica needs stays; a source that has purged what a replica lacks is no source for it."""
    p = node_state.fleet.primary
    r2 = node_state.fleet["r2"]
    assert done(await node_state.change(ChangeKind.STOP_REPLICATION, replica))
    await insert(p, 2)
    await p.execute("FLUSH BINARY LOGS")
    await node_state.fleet["r1"].execute("FLUSH BINARY LOGS")
    await eventually(lambda: has(source, 2), within=10)
    plan = await node_state.plan(ChangeKind.PURGE_BINARY_LOGS, source, oldest_log="binlog.000002")
    assert refused(plan) is ChangeRefusal.LOG_NEEDED, plan

    async def have_left_the_first_log() -> bool:
        return {(await status(reader))["Relay_Source_Log_File"] for reader in (source, r2)} == {"binlog.000002"}

    await eventually(have_left_the_first_log, within=10)
    # The stopped replica does not read from the primary, but would after the loss of its own source.
    assert refused(await node_state.plan(ChangeKind.PURGE_BINARY_LOGS, p)) is ChangeRefusal.LOG_NEEDED
    await p.execute("PURGE BINARY LOGS TO 'binlog.000002'")
    assert len(await p.query("SHOW BINARY LOGS")) == 1
    assert refused(await node_state.plan(ChangeKind.RELOCATE, replica, p)) is ChangeRefusal.PURGED
    assert done(await node_state.change(ChangeKind.START_REPLICATION, replica))
    assert done(await node_state.change(ChangeKind.RELOCATE, replica, r2))


FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]


@pytest.mark.timeout(300)  # Thirty changes, each a few round trips: much on a busy machine.
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_one_replica_is_changed_in_every_way_and_is_as_before(lab: Lab, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    p, r1, r2 = fleet
    async with changing(fleet) as node_state:
        await _threads(node_state, r2)
        await _detached(node_state, r2)
        await _positioned(node_state, r2)
        await _delayed(node_state, r2)
        if flavor is Flavor.MARIADB:
            await insert(p, 1)
            assert done(await node_state.change(ChangeKind.RELOCATE, r2, r1))
            await insert(p, 2)
            assert done(await node_state.change(ChangeKind.MOVE_UP, r2))
        else:
            await insert(p, 2)
            await _skipped(node_state, r2)
        await eventually(lambda: has(r2, 2), within=10)
        await _pair(node_state, r1)
        await _writers(node_state, r1)
        assert done(await node_state.change(ChangeKind.RESET_REPLICA, r2))
        assert refused(await node_state.plan(ChangeKind.START_REPLICATION, r2)) is ChangeRefusal.NOT_A_REPLICA


@pytest.mark.timeout(300)
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replicas_are_regrouped_and_swapped(lab: Lab, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    p, r1, r2 = fleet
    numbers, finished = itertools.count(1), asyncio.Event()

    async def write() -> None:
        while not finished.is_set():
            await insert(p, next(numbers))
            await asyncio.sleep(0.05)  # The rate of writes.

    async with changing(fleet) as node_state:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())
            assert done(await node_state.change(ChangeKind.REGROUP_REPLICAS, p))
            upper, lower = (r1, r2) if await source_of(r1) == p.port else (r2, r1)
            assert await source_of(lower) == upper.port

            await _set_replication_account(node_state, lower, "LOCK")
            undone = change_to_proto(await node_state.change(ChangeKind.TAKE_SOURCE, lower))
            assert undone.state == TopologyChange.STATE_UNDONE, undone
            assert (await source_of(upper), await source_of(lower)) == (p.port, upper.port)
            for replica in (upper, lower):
                await eventually(partial(is_replicating, replica), within=30)

            await _set_replication_account(node_state, lower, "UNLOCK")
            assert done(await node_state.change(ChangeKind.TAKE_SOURCE, lower))
            assert (await source_of(lower), await source_of(upper)) == (p.port, lower.port)
            finished.set()
        written = next(numbers) - 1
        await eventually(lambda: has(upper, written), within=30)

        # With a dead source, the replica that has more becomes the source of the other one.
        assert done(await node_state.change(ChangeKind.MOVE_UP, upper))
        await fail_receiver(r1, p)
        await insert(p, written + 1)
        await eventually(lambda: has(r2, written + 1), within=30)
        await node_state.look()
        p.kill()
        assert done(await node_state.app.requests.changes.change(node_state.request(ChangeKind.REGROUP_REPLICAS, p)))
        assert await source_of(r1) == r2.port
        await eventually(lambda: has(r1, written + 1), within=30)


async def _set_replication_account(node_state: ChangeWorld, server: LabInstance, state: str) -> None:
    """Lock or unlock the account with which replicas connect to a read-only server, on that server only."""
    alter = "SET sql_log_bin = 0", f"ALTER USER '{node_state.fleet.credentials.replication.user}'@'%' ACCOUNT {state}"
    if server.flavor is Flavor.MYSQL:
        await server.execute("SET GLOBAL super_read_only = OFF", *alter, "SET GLOBAL super_read_only = ON")
    else:
        await server.execute(*alter)


async def _threads(node_state: ChangeWorld, replica: LabInstance) -> None:
    assert refused(await node_state.plan(ChangeKind.START_REPLICATION, replica)) is ChangeRefusal.NOTHING_TO_DO
    assert done(await node_state.change(ChangeKind.STOP_REPLICATION, replica, nicely=True))
    assert not await is_replicating(replica)
    assert refused(await node_state.plan(ChangeKind.STOP_REPLICATION, replica)) is ChangeRefusal.NOTHING_TO_DO
    assert done(await node_state.change(ChangeKind.START_REPLICATION, replica))
    assert done(await node_state.change(ChangeKind.RESTART_REPLICATION, replica))
    assert await is_replicating(replica)


async def _detached(node_state: ChangeWorld, replica: LabInstance) -> None:
    before = await status(replica)
    assert refused(await node_state.plan(ChangeKind.REATTACH, replica)) is ChangeRefusal.NOTHING_TO_DO
    assert done(await node_state.change(ChangeKind.DETACH, replica))
    assert (await status(replica))["Source_Host"] == "//127.0.0.1"
    assert refused(await node_state.plan(ChangeKind.START_REPLICATION, replica)) is ChangeRefusal.DETACHED
    assert done(await node_state.change(ChangeKind.REATTACH, replica))
    after = await status(replica)
    kept = ("Source_Host", "Source_Port", "Source_User", "Connect_Retry", "SQL_Delay", "Auto_Position", "Using_Gtid")
    assert [after.get(name) for name in kept] == [before.get(name) for name in kept]
    assert await is_replicating(replica)


async def _positioned(node_state: ChangeWorld, replica: LabInstance) -> None:
    """By file and offset, detached and attached again, it goes on exactly where it was; then by GTID."""
    assert refused(await node_state.plan(ChangeKind.ENABLE_GTID, replica)) is ChangeRefusal.NOTHING_TO_DO
    await eventually(lambda: _stands(replica), within=10)
    assert done(await node_state.change(ChangeKind.DISABLE_GTID, replica))
    assert await _uses_gtid(replica) is False
    await _moved_by_position(node_state, replica, node_state.fleet["r1"])
    assert done(await node_state.change(ChangeKind.DETACH, replica))
    assert done(await node_state.change(ChangeKind.REATTACH, replica))
    assert done(await node_state.change(ChangeKind.ENABLE_GTID, replica))
    assert await _uses_gtid(replica) is True
    assert await is_replicating(replica)


async def _stands(replica: LabInstance) -> bool:
    """Return whether a replica says where it stands in its source's log: MariaDB does from the first event on."""
    return bool((await status(replica))["Relay_Source_Log_File"])


async def _moved_by_position(node_state: ChangeWorld, replica: LabInstance, sibling: LabInstance) -> None:
    """Below a sibling and up again, under writes: nothing is lost, nothing comes twice."""
    p = node_state.fleet.primary
    ended = asyncio.Event()
    writing = asyncio.create_task(_write(p, ended))
    try:
        assert done(await node_state.change(ChangeKind.RELOCATE, replica, sibling))
        assert await source_of(replica) == sibling.port
        assert done(await node_state.change(ChangeKind.MOVE_UP, replica))
    finally:
        ended.set()
        await writing  # A write that was cancelled might still take place after the count below.
    assert await source_of(replica) == p.port
    assert await is_replicating(sibling)
    count = len(await p.query("SELECT id FROM app.writes"))
    assert count > 0
    await eventually(lambda: has(replica, count), within=20)
    await eventually(lambda: has(sibling, count), within=20)
    await p.execute("DELETE FROM app.writes")
    await eventually(lambda: has(replica, 0), within=20)


async def _write(primary: LabInstance, ended: asyncio.Event) -> None:
    for number in itertools.count(1000):
        if ended.is_set():
            return
        await insert(primary, number)


async def _uses_gtid(replica: LabInstance) -> bool:
    shown = await status(replica)
    return shown.get("Auto_Position") == 1 or shown.get("Using_Gtid", "No") != "No"


async def _delayed(node_state: ChangeWorld, replica: LabInstance) -> None:
    assert done(await node_state.change(ChangeKind.CHANGE_DELAY, replica, delay=timedelta(seconds=7)))
    assert (await status(replica))["SQL_Delay"] == 7
    assert refused(await node_state.plan(ChangeKind.STOP_REPLICATION, replica, nicely=True)) is ChangeRefusal.DELAYED
    assert done(await node_state.change(ChangeKind.CHANGE_DELAY, replica, delay=timedelta()))
    assert (await status(replica))["SQL_Delay"] == 0
    assert await is_replicating(replica)


async def _skipped(node_state: ChangeWorld, replica: LabInstance) -> None:
    """A transaction that cannot be applied is skipped, and only that one."""
    assert refused(await node_state.plan(ChangeKind.SKIP_TRANSACTION, replica)) is ChangeRefusal.NOT_FAILED
    await replica.execute(
        "SET GLOBAL super_read_only = OFF",
        "SET SESSION sql_log_bin = 0",
        "INSERT INTO app.writes (id) VALUES (1)",
        "SET GLOBAL super_read_only = ON",
    )
    await insert(node_state.fleet.primary, 1)

    async def stopped() -> bool:
        shown = await status(replica)
        return (shown["Last_SQL_Errno"], shown["Replica_SQL_Running"]) == (1062, "No")

    await eventually(stopped, within=10)
    plan = await node_state.plan(ChangeKind.SKIP_TRANSACTION, replica)
    assert plan.steps[1].statements[0].startswith(f"SET gtid_next = '{node_state.fleet.primary.server_uuid}:")
    assert done(await node_state.change(ChangeKind.SKIP_TRANSACTION, replica))
    assert await is_replicating(replica)


async def _pair(node_state: ChangeWorld, replica: LabInstance) -> None:
    """A primary that never replicated gets the replica's channel: its settings, and its account."""
    p = node_state.fleet.primary
    if replica.flavor is Flavor.MARIADB:  # Nobody can read from outside with which account it replicates.
        assert refused(await node_state.plan(ChangeKind.MAKE_CO_PRIMARY, replica)) is ChangeRefusal.NO_CREDENTIALS
        return
    await node_state.fleet.caught_up()
    plan = await node_state.plan(ChangeKind.MAKE_CO_PRIMARY, replica)
    password = node_state.fleet.credentials.replication.password
    assert password not in str(plan)
    recovery = await node_state.change(ChangeKind.MAKE_CO_PRIMARY, replica)
    assert done(recovery)
    assert password not in str(recovery)
    assert await is_replicating(p)
    shown = await status(p)
    assert (shown["Source_Port"], shown["Source_User"], shown["Connect_Retry"]) == (replica.port, "repl", 1)
    assert refused(await node_state.plan(ChangeKind.MAKE_CO_PRIMARY, replica)) is ChangeRefusal.NOTHING_TO_DO
    assert done(await node_state.change(ChangeKind.RESET_REPLICA, p))


async def _writers(node_state: ChangeWorld, replica: LabInstance) -> None:
    """Nobody becomes a second writer; the primary may be read-only for a while."""
    p = node_state.fleet.primary
    assert (
        refused(await node_state.plan(ChangeKind.SET_READ_ONLY, replica, read_only=False))
        is ChangeRefusal.SECOND_WRITER
    )
    with pytest.raises(ChangeRefused):
        await node_state.change(ChangeKind.SET_READ_ONLY, p, read_only=False)
    assert done(await node_state.change(ChangeKind.SET_READ_ONLY, p))
    assert await p.variable("read_only") in ("ON", "1")
    assert done(await node_state.change(ChangeKind.SET_READ_ONLY, p, read_only=False))
    assert await p.variable("read_only") in ("OFF", "0")
    if p.flavor is Flavor.MARIADB:
        await p.execute("SET GLOBAL tx_read_only = ON")  # As an incomplete fence leaves it.
        assert done(await node_state.change(ChangeKind.SET_READ_ONLY, p, read_only=False))
        assert await p.variable("tx_read_only") in ("OFF", "0")


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_change_that_fails_half_way_is_undone_and_acknowledgements_are_kept(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
    p, r1, r2 = fleet
    async with changing(fleet) as node_state:
        await _acknowledging(node_state, r1, r2)
        await _killed(node_state, p)
        # The account that stops replication must be allowed to.
        await r2.execute("SET SESSION sql_log_bin = 0", "SET GLOBAL super_read_only = OFF")
        await r2.execute("SET SESSION sql_log_bin = 0", "REVOKE REPLICATION_SLAVE_ADMIN ON *.* FROM primacy@'%'")
        failed = await node_state.change(ChangeKind.STOP_REPLICATION, r2)
        assert change_to_proto(failed).state == TopologyChange.STATE_UNDONE
        assert "1227" in failed.error
        assert await is_replicating(r2)


async def _acknowledging(node_state: ChangeWorld, first: LabInstance, second: LabInstance) -> None:
    p = node_state.fleet.primary
    assert done(await node_state.change(ChangeKind.SET_SEMI_SYNC, first, replica_side=False))
    assert await first.variable("rpl_semi_sync_replica_enabled") == "OFF"
    assert refused(await node_state.plan(ChangeKind.SET_SEMI_SYNC, second, replica_side=False)) is (
        ChangeRefusal.TOO_FEW_ACKNOWLEDGE
    )
    assert done(await node_state.change(ChangeKind.SET_SEMI_SYNC, p, source_side=False))
    assert done(await node_state.change(ChangeKind.SET_SEMI_SYNC, second, replica_side=False))
    assert (
        refused(await node_state.plan(ChangeKind.SET_SEMI_SYNC, p, source_side=True))
        is ChangeRefusal.TOO_FEW_ACKNOWLEDGE
    )
    assert done(await node_state.change(ChangeKind.SET_SEMI_SYNC, second, replica_side=True))
    await eventually(lambda: is_replicating(second), within=10)
    assert done(await node_state.change(ChangeKind.SET_SEMI_SYNC, p, source_side=True))


async def _killed(node_state: ChangeWorld, instance: LabInstance) -> None:
    sleeper = asyncio.create_task(instance.query("SELECT SLEEP(60) AS slept", timeout_s=70))
    found = "SELECT ID AS id FROM information_schema.processlist WHERE INFO LIKE 'SELECT SLEEP(60)%%'"

    async def asleep() -> int:
        rows = await instance.query(found, ())
        return int(rows[0]["id"]) if rows else 0

    number = await eventually(asleep, within=10)
    assert done(await node_state.change(ChangeKind.KILL_QUERY, instance, connection_id=number))
    assert await sleeper == [{"slept": 1}]
    gone = await node_state.plan(ChangeKind.KILL_QUERY, instance, connection_id=number)
    assert refused(gone) is ChangeRefusal.NO_SUCH_SESSION


@pytest.mark.core
@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_move_to_a_source_that_refuses_the_login_is_undone(lab: Lab, flavor: Flavor) -> None:
    _, target, replica = fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True)
    await execute_unlogged(target, f"ALTER USER {fleet.credentials.replication.user} ACCOUNT LOCK")
    before = await status(replica)

    async with changing(fleet) as world:
        failed = await world.change(ChangeKind.RELOCATE, replica, target, timeout=timedelta(seconds=2))

    assert change_to_proto(failed).state == TopologyChange.STATE_UNDONE, failed.error
    assert f"does not replicate from {target.endpoint}" in failed.error
    await eventually(lambda: is_replicating(replica), within=10)
    after = await status(replica)
    of_flavor = ("Source_UUID", "Auto_Position") if flavor is Flavor.MYSQL else ("Using_Gtid",)
    kept = ("Source_Host", "Source_Port", "Connect_Retry", "SQL_Delay", *of_flavor)
    assert [after[name] for name in kept] == [before[name] for name in kept]


@pytest.mark.mariadb
async def test_swap_with_a_lagging_mariadb_source_changes_nothing(lab: Lab) -> None:
    p, upper, lower = fleet = await lab.deploy("p -> upper(lower)", flavor=Flavor.MARIADB)
    await fleet.caught_up()

    with upper.connect() as backup:
        backup.query("LOCK TABLES app.writes READ")
        await insert(p, 1)
        async with changing(fleet) as world:
            failed = await world.change(ChangeKind.TAKE_SOURCE, lower)
        assert await has(lower, 0)

    assert change_to_proto(failed).state == TopologyChange.STATE_UNDONE, failed.error
    assert await source_of(lower) == upper.port
    await eventually(lambda: has(lower, 1), within=10)
