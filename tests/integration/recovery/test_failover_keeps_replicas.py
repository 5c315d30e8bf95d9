"""What a failover has to carry over for the replicas and the jobs of a cluster, on real servers."""

import uuid
from copy import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import check_privileges, is_replicating
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, Loss, LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.execute.accounts import Credentials, ReplicationAccount
from services.shared.mysql.privileges import Task
from tests.support.recovery.lab_world import PATIENT, LabWorld, executor_for, insert, key_of, new_recovery, rows, told

EVENTS = "SELECT EVENT_NAME AS name, STATUS AS status, DEFINER AS definer FROM information_schema.EVENTS"
BACKSLASHED = "back\\slash"


async def events(instance: LabInstance) -> dict[str, tuple[str, str]]:
    """Return status and definer of the events of a server, by name."""
    return {str(row["name"]): (str(row["status"]), str(row["definer"])) for row in await instance.query(EVENTS)}


@pytest.mark.mysql
async def test_mysql_failover_keeps_replicas_without_stored_account_and_scheduled_events(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2", options=["--skip-log-replica-updates", "--sql-mode=NO_BACKSLASH_ESCAPES"])
    p, r1, r2 = fleet
    account = fleet.credentials.replication
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute(
        "CREATE EVENT app.purge ON SCHEDULE EVERY 1 HOUR DO DELETE FROM app.writes WHERE id < 0",
        "CREATE EVENT app.retired ON SCHEDULE EVERY 1 HOUR DISABLE DO DELETE FROM app.writes",
    )
    await insert(p, 1)
    # Nor do they ask for a key: the primary knows the account from their first connection, a new one does not.
    change = "CHANGE REPLICATION SOURCE TO SOURCE_USER = '', SOURCE_PASSWORD = '', GET_SOURCE_PUBLIC_KEY = 0"
    for replica in (r1, r2):
        await replica.execute("STOP REPLICA", change)
        await replica.execute(f"START REPLICA USER = '{account.user}' PASSWORD = '{account.password}'")
    await fleet.caught_up()
    node_state = await LabWorld.of(fleet)
    try:
        for replica in (r1, r2):
            node_state.know(replica, log_replica_updates=False)
        p.kill()

        failed_over = await node_state.recover()

        assert failed_over.state is RecoveryState.SUCCEEDED, told(failed_over)
        successor, other = (r1, r2) if failed_over.successor == key_of(r1) else (r2, r1)
        await insert(successor, 2)
        await eventually(lambda: has(other, 1, 2), within=10)
        assert (await events(successor))["purge"] == ("ENABLED", "root@%")
        assert (await events(successor))["retired"][0].endswith("SIDE_DISABLED")

        # The account of the settings has a password whose backslash must be stored as it is.
        await successor.execute(f"ALTER USER '{account.user}'@'%' IDENTIFIED BY '{BACKSLASHED}'")
        await p.start()
        node_state.executor.stop()
        settings = Credentials(account=ReplicationAccount(account.user, BACKSLASHED))
        node_state.executor = executor_for(fleet, PATIENT, settings)
        await node_state.look()
        rejoined = await node_state.execute(await rejoin_of(p, successor))
        assert rejoined.state is RecoveryState.SUCCEEDED, told(rejoined)
        assert await is_replicating(p)
    finally:
        node_state.executor.stop()


@pytest.mark.mysql
async def test_replica_applies_its_relay_log_before_it_follows_a_fresh_clone(lab: Lab) -> None:
    fleet = await lab.deploy("p -> clone r")
    p, clone, r = fleet
    await r.execute("STOP REPLICA SQL_THREAD")
    for number in range(20):
        await insert(p, number)
    await eventually(lambda: has(clone, *range(20)), within=10)
    await clone.execute("FLUSH BINARY LOGS")
    node_state = await LabWorld.of(fleet)
    node_state.limit(freeze=timedelta(seconds=4))  # For 20 commits on a slow disk.

    async def has_purged_all() -> bool:
        await clone.execute(f"PURGE BINARY LOGS TO '{(await clone.query('SHOW BINARY LOGS'))[-1]['Log_name']}'")
        await node_state.look()
        known = node_state.snapshot.instances
        return known[key_of(clone)].purged_gtid_set == str(get_received(known[key_of(r)], key_of(p)))

    try:
        await eventually(has_purged_all, within=10)
        p.kill()

        failed_over = await node_state.recover()

        assert (failed_over.state, failed_over.successor) == (RecoveryState.SUCCEEDED, key_of(clone)), told(failed_over)
        await insert(clone, 20)
        await eventually(lambda: has(r, *range(21)), within=10)
    finally:
        node_state.executor.stop()


@pytest.mark.mariadb
async def test_mariadb_replica_does_not_follow_a_fresh_copy_across_a_gap(lab: Lab) -> None:
    """Without strict mode it would replicate without an error, and never get the first 20 rows."""
    fleet = await lab.deploy("p -> copy r", flavor=Flavor.MARIADB, options=["--gtid-strict-mode=OFF"])
    p, copy, r = fleet
    await r.execute("STOP SLAVE SQL_THREAD")
    for number in range(20):
        await insert(p, number)
    await eventually(lambda: has(copy, *range(20)), within=10)
    await copy.execute("STOP SLAVE", "RESET MASTER", "START SLAVE")
    unlogged = await copy.variable("gtid_slave_pos")
    await insert(p, 20)
    await eventually(lambda: has(copy, *range(21)), within=10)
    node_state = await LabWorld.of(fleet)
    try:
        node_state.know(copy, purged_gtid_set=unlogged)
        p.kill()

        failed_over = await node_state.recover()

        assert (failed_over.successor, failed_over.lost_replicas) == (key_of(copy), (key_of(r),)), told(failed_over)
        assert not await is_replicating(r)
    finally:
        node_state.executor.stop()


@pytest.mark.mysql
async def test_former_primary_of_a_pair_rejoins_with_the_account_of_the_promoted_replica(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1")
    p, r1 = fleet
    node_state = await LabWorld.of(fleet)
    node_state.executor.stop()
    node_state.executor = executor_for(fleet, PATIENT, Credentials())
    try:
        p.kill()
        assert (await node_state.recover()).successor == key_of(r1)
        await p.start()
        await node_state.look()
        rejoined = await node_state.execute(await rejoin_of(p, r1))
        assert rejoined.state is RecoveryState.SUCCEEDED, told(rejoined)
        assert await is_replicating(p)
    finally:
        node_state.executor.stop()


@pytest.mark.mariadb
async def test_mariadb_switchover_moves_scheduled_events(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    p, r1 = fleet
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute(
        "CREATE EVENT app.purge ON SCHEDULE EVERY 1 HOUR DO DELETE FROM app.writes WHERE id < 0",
    )
    await fleet.caught_up()
    node_state = await LabWorld.of(fleet)
    try:
        switched = await node_state.switch_over(RecoveryOptions(successor=key_of(r1)))
        assert switched.state is RecoveryState.SUCCEEDED, told(switched)
        assert (await events(r1))["purge"] == ("ENABLED", "root@%")

        async def idle() -> bool:
            return (await events(p))["purge"][0] == "SLAVESIDE_DISABLED"

        await eventually(idle, within=10)
    finally:
        node_state.executor.stop()


@pytest.mark.parametrize(
    ("flavor", "obstacle"),
    [
        pytest.param(Flavor.MYSQL, "privileges", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, "no event", marks=pytest.mark.mariadb),
    ],
)
async def test_moving_scheduled_events_stops_no_replica(lab: Lab, flavor: Flavor, obstacle: str) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute("CREATE EVENT app.purge ON SCHEDULE EVERY 1 HOUR DO DELETE FROM app.writes WHERE id < 0")
    await fleet.caught_up()
    if obstacle == "privileges":
        await check_privileges(p, r1, r2)
    else:  # As on a replica that was loaded from a dump without `--events`.
        await r2.execute("SET sql_log_bin = 0", "DROP EVENT app.purge")
    node_state = await LabWorld.of(fleet)
    try:
        switched = await node_state.switch_over(RecoveryOptions(successor=key_of(r1)))
        await insert(r1, 1)

        for replica in (p, r2):
            await eventually(partial(has, replica, 1), within=10, message=told(switched))
        assert switched.state is RecoveryState.SUCCEEDED, told(switched)
        assert (await events(r1))["purge"] == ("ENABLED", "root@%")
    finally:
        node_state.executor.stop()


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == list(numbers)


async def rejoin_of(former: LabInstance, present: LabInstance) -> Recovery:
    """Return the rejoin of a former primary that has nothing of its own."""
    executed = (await present.variable("gtid_executed")).replace("\n", "")
    acknowledged = AcknowledgedTransactions(
        AcknowledgedState.BOUNDED, executed, None, datetime.now(UTC) + timedelta(seconds=5)
    )
    return replace(
        new_recovery(key_of(former), 8, RecoveryKind.REJOIN),
        recovery_id=str(uuid.uuid4()),
        successor=key_of(present),
        loss=Loss(LossState.UNKNOWN, acknowledged=acknowledged),
    )
