"""A primary responds and cannot commit. Its clients have every privilege, and there is no write probe."""

import asyncio
import contextlib
import itertools
import shutil
from collections.abc import AsyncIterator, Iterable
from datetime import timedelta
from pathlib import Path

import pymysql
import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, ended_recovery, protect
from lab.nodes.suite import Suite
from lab.sites.deployment import require_privileges
from lab.sites.disk import Disk
from services.recovery.core.safety.single_writer import Waiver
from services.recovery.execute.session import LOCK
from tests.support.recovery.lab_world import rows

pytestmark = pytest.mark.timeout(240)

_IDS = itertools.count(1)


def write(server: LabInstance) -> asyncio.Future[list[BaseException | None]]:
    """Start two small commits that need a new block of the binary log; return their errors."""
    annotate = "binlog_annotate_row_events" if server.flavor is Flavor.MARIADB else "binlog_rows_query_log_events"
    inserts = [f"INSERT /* {'x' * 9000} */ INTO app.writes (id) VALUES ({next(_IDS)})" for _ in range(2)]
    commits = (server.execute(f"SET {annotate} = ON", insert, timeout_s=60) for insert in inserts)
    return asyncio.gather(*commits, return_exceptions=True)


@contextlib.asynccontextmanager
async def on_own_disk(server: LabInstance, path: Path) -> AsyncIterator[Disk]:
    with contextlib.closing(Disk(path)) as disk:
        await server.shutdown()
        shutil.copytree(server.data, path / "data")
        await server.start(f"--datadir={path}/data", f"--tmpdir={path}")
        yield disk


async def await_cause(suite: Suite, server: LabInstance, cause: int) -> None:
    async def is_reported() -> bool:
        instance = (await suite.node(1).instances())[server.endpoint]
        assert instance.HasField("commit_wait"), instance.reading
        assert instance.commit_wait.cause == cause, (instance.commit_wait, instance.reading)
        return True

    await eventually(is_reported, within=20)


@pytest.mark.parametrize(
    ("flavor", "full"),
    [
        pytest.param(Flavor.MYSQL, False, marks=pytest.mark.mysql, id="mysql-frozen"),
        pytest.param(Flavor.MYSQL, True, marks=pytest.mark.mysql, id="mysql-full"),
        pytest.param(Flavor.MARIADB, False, marks=pytest.mark.mariadb, id="mariadb-frozen"),
        pytest.param(Flavor.MARIADB, True, marks=pytest.mark.mariadb, id="mariadb-full"),
    ],
)
async def test_stalled_primary_is_replaced_and_acknowledges_nothing(
    lab: Lab, tmp_path: Path, flavor: Flavor, full: bool
) -> None:
    require_privileges()
    timeout = f"--loose-rpl-semi-sync-{'master' if flavor is Flavor.MARIADB else 'source'}-timeout=86400000"
    fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=not full, options=[timeout])
    primary, replica = fleet
    # Not the default: this is about semi-sync that an operator has set up.
    async with (
        on_own_disk(primary, tmp_path / "disk") as disk,
        Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite,
    ):
        await suite.settled(fleet)
        await suite.set_policy(stall_timeout=timedelta(seconds=3))
        assert not any(await write(primary))
        if not full:
            await other_waits_are_told_apart(suite, primary, replica)

        findings = suite.node(1).analysis.WatchFindings(analysis_pb2.WatchFindingsRequest(), timeout=120)
        await findings.read()  # The failover ends the finding, so a later list may lack it.
        with disk.full() if full else disk.frozen():
            commits = write(primary)
            await await_cause(
                suite, primary, pb.WAIT_CAUSE_DISK_FULL if full and flavor is Flavor.MARIADB else pb.WAIT_CAUSE_STORAGE
            )

            async def was_critical() -> bool:
                message = await findings.read()
                return isinstance(message, analysis_pb2.WatchFindingsResponse) and has_critical(message.changed)

            await eventually(was_critical, within=20, message=suite.logs)
            findings.cancel()
            await assert_failed_over(suite, fleet, primary)
            failover = await ended_recovery(suite, primary)
            assert all(await write(primary)), "new sessions cannot write"
            if full:
                assert failover.loss.state == recovery_pb2.Loss.STATE_UNKNOWN
                # ext4 can find a few more blocks, so one commit may have ended before the stall.
                acknowledged = (await commits).count(None)
                assert len(await rows(replica)) == 2 + acknowledged < 4
                return  # A server tests for free space only once a minute.
            assert Waiver.STALLED_PRIMARY.value in "".join(failover.waivers)
            assert failover.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE
            sessions = await eventually(
                lambda: primary.query("SHOW PROCESSLIST"), within=5, retry_on=pymysql.err.MySQLError
            )
            assert sum(row["User"] == fleet.credentials.reader.user for row in sessions) <= 3
        assert all(await commits), "no waiting commit is acknowledged"

        async def is_fenced() -> bool:
            reading = (await suite.node(1).instances())[primary.endpoint]
            return reading.read_only and any(
                recovery.HasField("extra") for recovery in await suite.node(1).recoveries()
            )

        await eventually(is_fenced, within=45, message=suite.logs)


@pytest.mark.mariadb
async def test_primary_whose_writes_hang_before_their_commit_is_replaced(lab: Lab, tmp_path: Path) -> None:
    require_privileges()
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    primary = fleet.primary
    async with (
        on_own_disk(primary, tmp_path / "disk") as disk,
        Suite(fleet, tmp_path, nodes=1) as suite,
    ):
        await primary.execute("CREATE TABLE app.large (id INT PRIMARY KEY, body MEDIUMBLOB)")
        await protect(suite, fleet)
        await suite.set_policy(stall_timeout=timedelta(seconds=3))
        with primary.connect() as holder, holder.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("INSERT INTO app.large VALUES (1, '')")
            with pytest.raises(pymysql.err.OperationalError, match="1205"):
                await primary.execute(
                    "SET innodb_lock_wait_timeout = 9", "INSERT INTO app.large VALUES (1, '')", timeout_s=60
                )
            assert not (await suite.node(1).instances())[primary.endpoint].HasField("commit_wait")
        assert not await suite.node(1).repairs(), "a wait for a row lock is no failure"

        # The fence must also find and end a session that holds its lock, without the disk.
        with primary.connect() as other, other.cursor() as cursor, contextlib.ExitStack() as thaw:
            cursor.execute(f"DO GET_LOCK('{LOCK}', 5)")
            thaw.enter_context(disk.frozen())  # The row needs a larger file.
            large = primary.execute("INSERT INTO app.large VALUES (2, REPEAT('x', 200000))", timeout_s=60)
            insert = asyncio.gather(large, return_exceptions=True)
            await await_cause(suite, primary, pb.WAIT_CAUSE_STORAGE)
            await assert_failed_over(suite, fleet, primary)
        assert all(await insert), "it is not acknowledged"


@pytest.mark.mariadb
async def test_primary_whose_status_hangs_behind_a_commit_is_replaced(lab: Lab, tmp_path: Path) -> None:
    """The disk freezes after a commit is logged. That commit then needs a page that is being written."""
    require_privileges()
    options = ["--rpl-semi-sync-master-timeout=86400000", "--rpl-semi-sync-master-wait-point=AFTER_SYNC"]
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=options)
    primary, replica = fleet

    async def is_logged() -> bool:
        return any("semi-sync" in str(session["State"]) for session in await primary.query("SHOW PROCESSLIST"))

    async def write_count() -> int:
        names = "'Innodb_buffer_pool_pages_flushed', 'Innodb_data_writes', 'Innodb_log_writes'"
        counters = await primary.query(f"SHOW GLOBAL STATUS WHERE Variable_name IN ({names})")
        return sum(int(counter["Value"]) for counter in counters)

    async def is_flushing() -> bool:
        return await write_count() > count_before

    # Not the default: this is about semi-sync that an operator has set up.
    async with (
        on_own_disk(primary, tmp_path / "disk") as disk,
        Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite,
    ):
        await suite.settled(fleet)
        await suite.set_policy(stall_timeout=timedelta(seconds=3))
        assert not any(await write(primary))
        replica.stop()
        logged = write(primary)
        await eventually(is_logged, within=10)
        count_before = await write_count()
        with disk.frozen():
            await primary.execute("SET GLOBAL innodb_max_dirty_pages_pct = 0")
            await eventually(is_flushing, within=20)
            replica.resume()
            commits = write(primary)
            await await_cause(suite, primary, pb.WAIT_CAUSE_STORAGE)
            await assert_failed_over(suite, fleet, primary)
        await logged
        assert all(await commits), "no waiting commit is acknowledged"


async def other_waits_are_told_apart(suite: Suite, primary: LabInstance, replica: LabInstance) -> None:
    replica.stop()
    with primary.connect() as backup, backup.cursor() as cursor:
        cursor.execute("FLUSH TABLES WITH READ LOCK")
        commits = write(primary)
        await await_cause(suite, primary, pb.WAIT_CAUSE_LOCK)
        assert not await is_critical(suite)
    await await_cause(suite, primary, pb.WAIT_CAUSE_SEMI_SYNC)
    replica.resume()
    assert not any(await commits)


async def is_critical(suite: Suite) -> bool:
    return has_critical(await suite.node(1).findings())


def has_critical(findings: Iterable[analysis_pb2.Finding]) -> bool:
    return any(finding.severity == analysis_pb2.SEVERITY_CRITICAL and not finding.pending for finding in findings)
