"""A primary falls silent, for the probes alone or also for its replicas."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.outcome import (
    assert_failed_over,
    await_protection,
    ended_recovery,
    protect,
    recovery_of,
    writable,
)
from lab.nodes.suite import Suite
from lab.sockets import connects_from

pytestmark = pytest.mark.timeout(240)
both_flavors = pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
_IO_THREAD = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for %% to send event'"


@both_flavors
async def test_primary_survives_a_blip_and_is_replaced_after_the_timeout(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    """Its replica has the default heartbeat period and retry interval."""
    subject, word = ("MASTER", "master") if flavor is Flavor.MARIADB else ("REPLICATION SOURCE", "source")
    fleet = await lab.deploy(
        "p -> r", flavor=flavor, semi_sync=True, options=[f"--rpl-semi-sync-{word}-timeout=86400000"]
    )
    primary, replica = fleet
    await replica.execute(
        "STOP REPLICA",
        f"CHANGE {subject} TO {word.upper()}_HEARTBEAT_PERIOD=30, {word.upper()}_CONNECT_RETRY=60",
        "START REPLICA",
    )
    # Not the default: it would replace the timers of the channel.
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite:
        await suite.settled(fleet)
        primary.vanish()
        await asyncio.sleep(4.5)  # The length of the fault.
        primary.reappear()
        await suite.settled(fleet)
        assert await recovery_of(suite.node(1), primary) is None

        with replica.connect(account=fleet.credentials.root) as backup, backup.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes READ")  # The acknowledged rows are only in the relay log.
            await primary.execute(*(f"INSERT INTO app.writes (id) VALUES ({row})" for row in (1, 2)), timeout_s=30)
            fault_time = datetime.now(UTC)
            primary.vanish()
            await eventually(lambda: recovery_of(suite.node(1), primary), within=20, message=suite.logs)
        await eventually(lambda: writable([replica]), within=40, message=suite.logs)
        # MariaDB 11.8 takes a minute to stop an IO thread that connects to a vanished host.
        failover = await ended_recovery(suite, primary, within=100 if replica.version.startswith("11.") else 40)
        await assert_failed_over(suite, fleet, primary)
        assert failover.start_time.ToDatetime(UTC) - fault_time > timedelta(seconds=5.5)
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE, failover.loss
        assert len(await replica.query("SELECT id FROM app.writes")) == 2


@both_flavors
async def test_only_io_threads_that_would_wait_for_a_vanished_primary_are_killed(lab, tmp_path, flavor):
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True)
    async with Suite(fleet, tmp_path, nodes=1, default_timers=True) as suite:
        await suite.settled(fleet)
        await await_protection(suite)
        for replica in fleet.replicas:
            await replica.execute("SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON")
        io_threads = [await replica.query(_IO_THREAD) for replica in fleet.replicas]
        fleet.primary.vanish()
        await assert_failed_over(suite, fleet, fleet.primary)
    for replica, (io_thread,) in zip(fleet.replicas, io_threads, strict=True):
        kills = await replica.query(f"SELECT 1 FROM mysql.general_log WHERE argument = 'KILL SOFT {io_thread['id']}'")
        assert len(kills) == (flavor is Flavor.MARIADB and replica.version.startswith("10."))


@pytest.mark.mariadb
async def test_timeout_and_outage_count_from_the_last_sign_of_life(lab: Lab, tmp_path: Path) -> None:
    timeout = timedelta(seconds=12)
    primary, replica = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, behind_proxies=True, semi_sync=True)
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await suite.set_policy(failure_timeout=timeout)
        await protect(suite, fleet)
        pids = [process.pid for process in suite.node(1).processes.values()]
        primary.network.spare(lambda client: not connects_from(pids, client, primary.port))
        await primary.network.hang()
        await asyncio.sleep(timeout.total_seconds() + 2)  # The length of this fault, and below that of the next.
        primary.stop()
        await asyncio.sleep(5)
        primary.resume()

        last_write_time = datetime.now(UTC)
        await primary.execute("INSERT INTO app.writes (id) VALUES (1)")
        assert await recovery_of(suite.node(1), primary) is None
        await eventually(lambda: replica.query("SELECT id FROM app.writes"), within=30)
        primary.stop()
        failover = await ended_recovery(suite, primary, within=100)
        assert failover.failure_time.ToDatetime(UTC) >= last_write_time
        assert failover.start_time.ToDatetime(UTC) >= last_write_time + timeout
        assert timeout <= failover.outage.ToTimedelta() <= datetime.now(UTC) - last_write_time
