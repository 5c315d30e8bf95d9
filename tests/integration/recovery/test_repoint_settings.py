"""A re-point leaves everything of a channel as it was but the source, on real servers."""

from copy import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating
from services.ctl.certificates import Authority
from services.recovery.core.model.operations import StopReplica, Threads, find_started_threads
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepState
from services.recovery.core.model.steps.repoint import BacklogResult, RepointCommand, repoint_step
from services.shared.runtime.clock import utc_now
from services.shared.topology.server import Flavor
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import PATIENT, LabWorld, executor_for, key_of, new_recovery, snapshot_of, told
from tests.support.recovery.topologies import RECOVERY

MYSQL_TABLES = (
    "SELECT * FROM performance_schema.replication_connection_configuration",
    "SELECT * FROM performance_schema.replication_applier_configuration",
    "SELECT CHANNEL_NAME, FILTER_NAME, FILTER_RULE FROM performance_schema.replication_applier_filters",
    "SELECT User_name, User_password, Ignored_server_ids FROM mysql.slave_master_info",
)
# TLS is checked against the authority all servers of the lab share; their certificates name no host.
MYSQL_TLS = (
    "SOURCE_SSL = 1, SOURCE_SSL_CA = '{ca}', SOURCE_SSL_CIPHER = 'ECDHE-RSA-AES128-GCM-SHA256',"
    " SOURCE_TLS_VERSION = 'TLSv1.2', SOURCE_TLS_CIPHERSUITES = 'TLS_AES_128_GCM_SHA256', GET_SOURCE_PUBLIC_KEY = 0"
)
MYSQL_PLAIN = "SOURCE_SSL = 0, GET_SOURCE_PUBLIC_KEY = 1"  # Without TLS caching_sha2_password needs the public key.
MYSQL_OTHERS = (
    "SOURCE_HEARTBEAT_PERIOD = 3.5, SOURCE_CONNECT_RETRY = 2, SOURCE_RETRY_COUNT = 77, SOURCE_DELAY = 1,"
    " SOURCE_COMPRESSION_ALGORITHMS = 'zstd,uncompressed', SOURCE_ZSTD_COMPRESSION_LEVEL = 9,"
    " SOURCE_BIND = '127.0.0.1', REQUIRE_ROW_FORMAT = 1, REQUIRE_TABLE_PRIMARY_KEY_CHECK = ON, GTID_ONLY = 1,"
    " PRIVILEGE_CHECKS_USER = 'repl'@'%'"
)
MARIADB_OTHERS = (
    "MASTER_HEARTBEAT_PERIOD = 3.5, MASTER_CONNECT_RETRY = 2, MASTER_DELAY = 1, MASTER_SSL = 0,"
    " MASTER_SSL_CA = '/ca.pem', MASTER_SSL_CIPHER = 'AES', IGNORE_SERVER_IDS = (7, 8), DO_DOMAIN_IDS = (0, 1)"
)
SOURCE_COLUMNS = {"PORT", "Master_Port", "Master_Host", "Master_Server_Id"}
STATE = (
    "_Log_",
    "Running",
    "_State",
    "Errno",
    "Error",
    "Behind",
    "Gtid_",
    "Executed_log",
    "received",
    "Remaining",
    "_Groups",
    "_time",
)
"""Parts of the names of columns that say how a channel does, not how it is configured."""


async def shown(replica: LabInstance) -> list[dict[str, Any]]:
    """Return all that a server shows of how its channels are configured, by statements that are not ours."""
    if replica.flavor is Flavor.MYSQL:
        rows = [row for table in MYSQL_TABLES for row in await replica.query(table)]
    else:
        rows = await replica.query("SHOW ALL SLAVES STATUS")
        rows = [{name: value for name, value in row.items() if not any(part in name for part in STATE)} for row in rows]
    return [{name: value for name, value in row.items() if name not in SOURCE_COLUMNS} for row in rows]


async def configure(fleet: Fleet) -> None:
    """Give each replica but the first a channel on which nothing is as it is by itself."""
    if fleet["p"].flavor is Flavor.MARIADB:
        await fleet["r2"].execute("STOP SLAVE", f"CHANGE MASTER TO {MARIADB_OTHERS}", "START SLAVE")
        return
    await fleet["p"].execute("GRANT REPLICATION_APPLIER, CREATE, INSERT ON *.* TO 'repl'@'%'")
    await fleet.caught_up()
    ca = fleet["p"].data / "ca.pem"
    for name, secrecy in (("r2", MYSQL_PLAIN), ("r3", MYSQL_TLS.format(ca=ca))):
        await fleet[name].execute(
            "STOP REPLICA",
            f"CHANGE REPLICATION SOURCE TO {secrecy}, {MYSQL_OTHERS}",
            "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.nothing), REPLICATE_REWRITE_DB = ((a, b)),"
            " REPLICATE_WILD_IGNORE_TABLE = ('x.%') FOR CHANNEL ''",
            "START REPLICA",
        )


FLEETS = [
    pytest.param("p -> r1 r2 r3", Flavor.MYSQL, marks=pytest.mark.mysql, id="mysql"),
    pytest.param("p -> r1 r2", Flavor.MARIADB, marks=pytest.mark.mariadb, id="mariadb"),
]


@pytest.mark.parametrize(("topology", "flavor"), FLEETS)
async def test_repoint_changes_nothing_but_the_source(lab: Lab, topology: str, flavor: Flavor) -> None:
    fleet = await lab.deploy(topology, flavor=flavor)
    await configure(fleet)
    executor = executor_for(fleet, PATIENT)
    try:
        snapshot = await snapshot_of(executor, tuple(fleet))
        for replica in fleet.replicas[1:]:
            before = await shown(replica)
            known, failed = snapshot.instances[key_of(replica)], key_of(fleet["p"])
            step = repoint_step(known, failed, key_of(fleet["r1"]), successor=failed)
            recovery = replace(RECOVERY, failed=failed)
            command = RepointCommand(step, recovery, known)
            result = await executor.execute(command, FakeLease(7).guard())
            assert (result.state, result.outcome) == (StepState.DONE, f"replicates from {key_of(fleet['r1'])}"), result
            assert await shown(replica) == before
            assert "3.5" in str(before), "the channel was not configured"
    finally:
        executor.stop()


@pytest.mark.parametrize("flavor", [pytest.param(one, marks=getattr(pytest.mark, one.value)) for one in Flavor])
async def test_repoint_reports_a_backlog_that_has_not_arrived(lab: Lab, flavor: Flavor) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    await p.execute("CREATE DATABASE last")
    await fleet.caught_up()
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA IO_THREAD")
    await p.execute("CREATE DATABASE backlog")
    executor = executor_for(fleet, PATIENT)
    try:
        servers = (await snapshot_of(executor, tuple(fleet))).instances
        step = repoint_step(servers[key_of(r2)], key_of(p), key_of(r1), successor=key_of(r1))
        recovery, backlog = replace(RECOVERY, failed=key_of(p), successor=key_of(r1)), servers[key_of(p)].executed_gtids

        async def is_behind(number: int) -> bool:
            command = RepointCommand(replace(step, number=number), recovery, servers[key_of(r2)], backlog=backlog)
            result = await executor.execute(command, FakeLease(7).guard())
            assert result.done, result
            return isinstance(result, BacklogResult)

        assert await is_behind(1)
        await r1.execute("START REPLICA IO_THREAD")
        await fleet.caught_up()
        assert not await is_behind(2)
    finally:
        executor.stop()


@pytest.mark.mysql
async def test_frozen_replica_keeps_its_applier_and_its_settings(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2 r3")
    await configure(fleet)
    await fleet["r2"].execute("STOP REPLICA", "CHANGE REPLICATION SOURCE TO GTID_ONLY = 0", "START REPLICA")
    await fleet["p"].execute(*["FLUSH LOCAL BINARY LOGS"] * 3, "CREATE DATABASE last")
    await fleet.caught_up()
    appliers = "SELECT THREAD_ID FROM performance_schema.replication_applier_status_by_worker"
    executor, failed = executor_for(fleet, PATIENT), key_of(fleet["p"])
    try:
        snapshot = await snapshot_of(executor, tuple(fleet))
        for replica in fleet.replicas[1:]:
            await replica.execute("STOP REPLICA IO_THREAD")
            before, known = (await shown(replica), await replica.query(appliers)), snapshot.instances[key_of(replica)]
            step = repoint_step(known, failed, key_of(fleet["r1"]), successor=failed)
            command = RepointCommand(step, replace(RECOVERY, failed=failed), known)
            result = await executor.execute(command, FakeLease(7).guard())
            assert result.done, result
            assert (await shown(replica), await replica.query(appliers)) == before
            assert not command.finish_step(result, utc_now()).get_operations(StopReplica)
    finally:
        executor.stop()

    async def has_left_the_former_log() -> bool:  # A position in that log would look like progress in the new one.
        (status,) = await fleet["r2"].query("SHOW REPLICA STATUS")
        return bool(status["Relay_Source_Log_File"] == status["Source_Log_File"])

    await eventually(has_left_the_former_log, within=30)
    await fleet["p"].execute("CREATE DATABASE later")
    await fleet.caught_up()
    await eventually(has_left_the_former_log, within=30)


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
)
async def test_repoint_keeps_threads_running_that_were_started_after_its_plan(lab: Lab, flavor: Flavor) -> None:
    p, source, *replicas = fleet = await lab.deploy("p -> r1 r2 r3 r4", flavor=flavor)
    executor, failed = executor_for(fleet, PATIENT), key_of(p)
    try:
        snapshot = await snapshot_of(executor, tuple(fleet))
        for replica, kept_stopped in zip(replicas, (Threads.IO, Threads.SQL, Threads.BOTH), strict=True):
            known = snapshot.instances[key_of(replica)]
            step = repoint_step(known, failed, key_of(source), failed, kept_stopped)
            command = RepointCommand(step, replace(RECOVERY, failed=failed), known)
            result = await executor.execute(command, FakeLease(7).guard())
            assert result.done, result
            assert await is_replicating(replica), kept_stopped
            assert find_started_threads(command.finish_step(result, utc_now()).operations) == Threads.BOTH
    finally:
        executor.stop()


@pytest.mark.parametrize(
    ("flavor", "version"),
    [
        pytest.param(flavor, version, marks=getattr(pytest.mark, flavor.value))
        for flavor, version in ((Flavor.MARIADB, "10.11"), (Flavor.MARIADB, "11.8"), (Flavor.MYSQL, ""))
    ],
)
async def test_switchover_and_rejoin_keep_the_tls_options_of_new_and_repointed_channels(
    lab: Lab, flavor: Flavor, version: str, tmp_path: Path
) -> None:
    files = Authority.create(tmp_path).issue("elsewhere", ("elsewhere",), timedelta(days=365), None)
    options = (f"--ssl-cert={files.cert}", f"--ssl-key={files.key}")
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor, version=version, options=options)
    change, word = ("MASTER", "MASTER") if flavor is Flavor.MARIADB else ("REPLICATION SOURCE", "SOURCE")
    tls = f"{word}_SSL = 1, {word}_SSL_CA = '{files.ca}', {word}_SSL_VERIFY_SERVER_CERT = 0"
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA", f"CHANGE {change} TO {tls}", "START REPLICA")
    await p.execute("CREATE DATABASE last")
    await fleet.caught_up()
    before, world = await shown(r2), await LabWorld.of(fleet)
    try:
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        demoted = await shown(p)
        await p.execute("STOP REPLICA", "RESET REPLICA ALL")
        await p.shutdown()
        await p.start()
        await world.look()
        finished = await world.execute(replace(new_recovery(key_of(p), 7, RecoveryKind.REJOIN), successor=key_of(r1)))
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    finally:
        world.executor.stop()
    assert await shown(r2) == before
    for channel in (demoted, await shown(p)):
        for created, copied in zip(channel, before, strict=True):  # An old primary starts at its own position.
            assert created | {"Using_Gtid": ""} == copied | {"Using_Gtid": ""}
