"""Each supported version: a switchover, a failover and a rejoin, planned from what discovery reads."""

import asyncio
import uuid
from copy import replace
from datetime import timedelta

import pytest

from lab import Flavor, Fleet, Lab, LabInstance
from lab.distribution import default_version
from lab.eventually import eventually
from services.discovery.core.model import ProbeDepth
from services.discovery.probe.session import Session
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.inspection import queries
from services.shared.mysql.results import Columns
from services.shared.registry.policy import DEFAULT_POLICY, Policy
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import RealSystem
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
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
from tests.support.recovery.topologies import CLUSTER

VERSIONS = [
    pytest.param(flavor, version, id=f"{flavor.value}-{version}", marks=getattr(pytest.mark, flavor.value))
    for flavor, version in (
        (Flavor.MYSQL, "5.7"),
        (Flavor.MYSQL, "8.0.21"),  # The last one with the old names of all statements.
        (Flavor.MYSQL, "8.0"),
        (Flavor.MYSQL, "8.4"),
        (Flavor.MYSQL, "9.7" if default_version(Flavor.MYSQL) == "9.7" else "9.6"),  # CI has no source of 9.7.
        (Flavor.MARIADB, "10.11"),
        (Flavor.MARIADB, "11.8"),
    )
]
UNKNOWN_WORDS = (
    "SELECT ERROR_NAME AS error, SUM_ERROR_RAISED AS times"
    " FROM performance_schema.events_errors_summary_by_user_by_error"
    " WHERE USER = 'primacy' AND ERROR_NUMBER IN (1054, 1064, 1109, 1146, 1193, 1305) AND SUM_ERROR_RAISED > 0"
)
"""How often our account named a column, statement, table, variable or function that the server does not know."""
COUNTS_ERRORS = (
    "--loose-performance-schema-error-size=10000"  # The lab switches it off. MariaDB and MySQL 5.7 have none.
)


@pytest.mark.parametrize(("flavor", "version"), VERSIONS)
async def test_primary_hands_over_dies_and_rejoins(lab: Lab, flavor: Flavor, version: str) -> None:
    # The lab's 5.7.20 may hang when its source side is disabled, like its dump threads in MySQL bug 89370.
    semi_sync = version != "5.7"
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, version=version, semi_sync=semi_sync, options=[COUNTS_ERRORS])
    assert fleet["p"].version.startswith(version)
    node_state = await LabWorld.of(fleet)
    p, r1, r2 = fleet
    try:
        await insert(p, 1)
        await look(node_state)
        handed_over = await execute(node_state, p, RecoveryKind.SWITCHOVER, options=RecoveryOptions(key_of(r1)))
        assert handed_over.state is RecoveryState.SUCCEEDED, told(handed_over)
        await insert(r1, 2)
        await eventually(lambda: all_have(fleet, 1, 2), within=10)

        await look(node_state)
        r1.kill()
        node_state.fail(r1)
        replaced = await execute(node_state, r1, RecoveryKind.DEAD_PRIMARY)
        assert replaced.state is RecoveryState.SUCCEEDED, told(replaced)
        successor, other = (p, r2) if replaced.successor == key_of(p) else (r2, p)
        assert await is_writable(successor)
        await insert(successor, 3)

        await r1.start()
        await look(node_state)
        rejoined = await execute(node_state, r1, RecoveryKind.REJOIN, successor=key_of(successor), started_by="ada")
        assert rejoined.state is RecoveryState.SUCCEEDED, (rejoined.error, told(rejoined))
        await insert(successor, 4)
        await eventually(lambda: all_have(fleet, 1, 2, 3, 4), within=10)
        assert [await is_writable(each) for each in (successor, other, r1)] == [True, False, False]
        if flavor is Flavor.MYSQL and version != "5.7":
            assert [row for each in fleet for row in await each.query(UNKNOWN_WORDS)] == []
    finally:
        node_state.executor.stop()


@pytest.mark.mysql
async def test_fleet_is_upgraded_server_by_server(lab: Lab) -> None:
    """The old primary follows a newer one of its series, with the options that it knows, and no one beyond that."""
    fleet = await lab.deploy("p -> r1 r2", version="8.0", version_for={"p": "8.0.21", "r2": "8.4"})
    node_state = await LabWorld.of(fleet)
    p, r1, r2 = fleet
    try:
        await insert(p, 1)
        await look(node_state)
        upgraded = await execute(node_state, p, RecoveryKind.SWITCHOVER, options=RecoveryOptions(key_of(r1)))
        assert upgraded.state is RecoveryState.SUCCEEDED, told(upgraded)
        await insert(r1, 2)
        await eventually(lambda: all_have(fleet, 1, 2), within=10)

        await look(node_state)
        refused = await execute(node_state, r1, RecoveryKind.SWITCHOVER, options=RecoveryOptions(key_of(r2)))
        assert refused.state is RecoveryState.FAILED
        assert f"its version {p.version} is lower than {r2.version}" in refused.error
        await insert(r1, 3)
        await eventually(lambda: all_have(fleet, 1, 2, 3), within=10)

        policy = Policy(lower_replica_version_allowed=True)
        upgraded = await execute(node_state, r1, RecoveryKind.SWITCHOVER, policy, options=RecoveryOptions(key_of(r2)))
        assert upgraded.state is RecoveryState.SUCCEEDED, told(upgraded)
        await insert(r2, 4)
        await eventually(lambda: all_have(fleet, 1, 2, 3, 4), within=10)
        assert [await is_writable(each) for each in fleet] == [False, False, True]
    finally:
        node_state.executor.stop()


@pytest.mark.mysql
@pytest.mark.timeout(120)
async def test_donor_is_promoted_if_the_older_candidate_cannot_log_in_there(lab: Lab) -> None:
    """MySQL 5.7.20 lacks the authentication method that the replication account has on the newer server."""
    p, old, new = fleet = await lab.deploy("p -> old new", version="5.7", version_for={"new": "8.0"})
    account = fleet.credentials.replication
    await change_account(
        new, f"ALTER USER {account.user} IDENTIFIED WITH caching_sha2_password BY '{account.password}'"
    )
    world = await LabWorld.of(fleet)
    try:
        await old.execute("STOP REPLICA IO_THREAD")
        await insert(p, 1)
        await eventually(lambda: rows(new), within=10)
        await look(world)
        p.kill()
        await old.execute("START REPLICA IO_THREAD")
        await world.look()

        failover = await execute(world, p, RecoveryKind.DEAD_PRIMARY)

        assert (failover.successor, failover.state.succeeded) == (key_of(new), True), told(failover)
        fetch = failover.last_step(StepKind.CATCH_UP, key_of(old))
        assert fetch is not None
        assert "2059" in fetch.error
        assert (await is_writable(new), await is_writable(old), await rows(new)) == (True, False, [1])
    finally:
        world.executor.stop()


async def look(node_state: LabWorld) -> None:
    """Read all servers as discovery does; nothing that it, or a preflight, asks may be refused."""
    seen = await asyncio.gather(*(asyncio.to_thread(discovered, each) for each in node_state.fleet))
    now = utc_now()
    reading = Reading(last_attempted_check_time=now, last_checked_time=now, last_seen_time=now, last_check_valid=True)
    node_state.snapshot = node_state.snapshot.with_instances([replace(each, reading=reading) for each in seen])


def discovered(server: LabInstance) -> Instance:
    account = server.credentials.reader
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=5))
    session = Session(key_of(server), settings, RealSystem(), Columns())
    try:
        found = session.read(ProbeDepth.FULL)
    finally:
        session.close()
    assert isinstance(found.outcome, Instance), found.outcome
    assert not found.gaps
    connection = MysqlConnection.connect(key_of(server), settings)
    for asked in queries(Dialect.for_server(server.flavor, server.version)).values():
        connection.query(asked)
    connection.quit()
    return replace(found.outcome, cluster_id=CLUSTER, data_center=server.data_center)


async def execute(
    node_state: LabWorld,
    failed: LabInstance,
    kind: RecoveryKind,
    policy: Policy = DEFAULT_POLICY,
    **facts: object,
) -> Recovery:
    recovery = replace(new_recovery(key_of(failed), 7, kind), recovery_id=str(uuid.uuid4()), **facts)  # type: ignore[arg-type]
    return await node_state.execute(recovery, policy)


async def all_have(fleet: Fleet, *numbers: int) -> bool:
    return all([await rows(each) == list(numbers) for each in fleet])
