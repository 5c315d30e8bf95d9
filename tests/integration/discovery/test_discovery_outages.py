import asyncio
import itertools
import sqlite3
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

import pymysql
import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from services.discovery.core.model import ProbeDepth, ProbeFailure
from services.discovery.probe.session import Session
from services.shared.mysql.binlog import HEADER, Kind
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.runtime.system import RealSystem
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import GAP_IN_LOG, Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.integration.discovery.conftest import StartDiscovery
from tests.integration.discovery.discovery_world import NOT_SERVING, SERVING, Discovery, Watch, health_is, tree_known
from tests.support.hostile_server import hostile_replica
from tests.support.lab_servers import FLAVORS

SLOW_POLL = {"POLL": "30s", "PRIMARY_POLL": "30s"}
"""So slow that only a suspicion can have noticed."""


def lost_by(watch: Watch, replica: LabInstance) -> bool:
    return all(channel.io_state is not ThreadState.ON for channel in watch[replica.endpoint].channels)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_killed_primary_is_seen_at_once_by_all_and_so_is_its_return(
    lab: Lab, start_discovery: StartDiscovery, flavor: Flavor
) -> None:
    fleet = await lab.deploy("p -> r1 r2(r3)", flavor=flavor)
    p, r1, r2, r3 = (fleet[name] for name in ("p", "r1", "r2", "r3"))
    discovery = await start_discovery(fleet, seeds=[p.endpoint], **SLOW_POLL)
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        p.kill()
        await eventually(
            lambda: not watch[p.endpoint].reading.last_check_valid and lost_by(watch, r1) and lost_by(watch, r2),
            within=10,
        )
        assert watch[r3.endpoint].replicating
        await eventually(lambda: watch[r1.endpoint].reading.last_check_valid, within=10)
        assert not watch[p.endpoint].reading.last_check_valid
        assert watch[p.endpoint].server_uuid  # What was known stays known.
        await p.start()
        await eventually(lambda: watch[p.endpoint].reading.last_check_valid, within=10)
    assert [entry["instance"] for entry in discovery.logged("discovery.instance_answers")].count(p.endpoint) == 1


@pytest.mark.mysql
async def test_hung_replica_does_not_delay_what_the_others_say(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], **SLOW_POLL)
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        fleet["r1"].stop()
        fleet["p"].kill()
        await eventually(
            lambda: not watch[fleet["p"].endpoint].reading.last_check_valid and lost_by(watch, fleet["r2"]), within=1
        )
        await eventually(lambda: not watch[fleet["r1"].endpoint].reading.last_check_valid, within=10)
        fleet["r1"].resume()


@pytest.mark.mysql
async def test_hung_primary_becomes_invalid_and_valid_again(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    p = fleet["p"]
    discovery = await start_discovery(fleet, seeds=[p.endpoint])
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        p.stop()
        await eventually(lambda: watch[p.endpoint].reading.has_failed, within=10)
        assert not watch[p.endpoint].reading.last_check_valid
        assert watch[p.endpoint].reading.error_number == 0  # A time-out has no number.
        await eventually(lambda: watch[fleet["r1"].endpoint].reading.last_check_valid, within=10)
        p.resume()
        await eventually(lambda: watch[p.endpoint].reading.last_check_valid, within=10)


@pytest.mark.mysql
async def test_killed_probe_session_is_no_outage(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], **SLOW_POLL)
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        before = watch[fleet["p"].endpoint].reading.last_seen_time
        for row in await fleet["p"].query(
            "SELECT PROCESSLIST_ID AS ID FROM performance_schema.session_connect_attrs"
            " WHERE ATTR_VALUE = 'primacy-discovery'"  # The session of a comparison may end before the KILL.
        ):
            await fleet["p"].execute(f"KILL {row['ID']}", account=fleet.credentials.root)
        await eventually(lambda: watch[fleet["p"].endpoint].reading.last_seen_time != before, within=10)
        assert watch[fleet["p"].endpoint].reading.last_check_valid
    assert not discovery.logged("discovery.instance_failed")


@pytest.mark.mysql
async def test_restart_during_an_outage_remembers(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    p = fleet["p"]
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")
    discovery = await start_discovery(fleet, seeds=[fleet["r1"].endpoint])
    await tree_known(discovery, fleet)
    before = await discovery.instance(p.endpoint)
    p.kill()

    async def dead() -> bool:
        return not (await discovery.instance(p.endpoint)).reading.last_check_valid

    await eventually(dead, within=5)
    assert await discovery.stop() == 0
    await discovery.restart()
    after = await discovery.instance(p.endpoint)
    assert not after.reading.last_check_valid
    assert after.reading.last_seen_time is not None
    assert (after.server_uuid, after.cluster_id, after.depth) == (before.server_uuid, before.cluster_id, 0)
    assert after.executed_gtid_set == f"{p.server_uuid}:1"
    (cluster,) = (await discovery.topology()).clusters.values()
    assert (cluster.alias, cluster.instance_count) == (p.endpoint, 2)


@pytest.mark.mysql
async def test_promoted_replica_keeps_the_cluster(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, r2 = (fleet[name] for name in ("p", "r1", "r2"))
    discovery = await start_discovery(fleet, seeds=[p.endpoint])
    cluster_id = (await tree_known(discovery, fleet)).popitem()[1].cluster_id
    async with Watch(discovery) as watch:
        p.kill()
        await r1.execute("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
        await r2.execute(
            "STOP REPLICA", f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{r1.host}', SOURCE_PORT = {r1.port}",
            "START REPLICA",
        )  # fmt: skip

        def moved() -> bool:
            cluster = watch.clusters[cluster_id]
            return cluster.primary == watch[r1.endpoint].key and watch[r2.endpoint].sources == (watch[r1.endpoint].key,)

        await eventually(moved, within=10)
        assert {one.cluster_id for one in watch.instances.values()} == {cluster_id}


@pytest.mark.mysql
async def test_locked_store_stops_serving_and_not_the_probing(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], STORE_DELAY="100ms")
    await tree_known(discovery, fleet)
    await eventually(lambda: health_is(discovery, SERVING), within=5)
    async with Watch(discovery) as watch:
        with closing(sqlite3.connect(discovery.directory / "discovery.db")) as other:
            other.execute("BEGIN EXCLUSIVE")
            await fleet["p"].execute("INSERT INTO app.writes (id) VALUES (1)")  # Something to write down.
            await eventually(lambda: health_is(discovery, NOT_SERVING), within=10)
            fleet["r1"].kill()
            await eventually(lambda: not watch[fleet["r1"].endpoint].reading.last_check_valid, within=1)
            assert len(discovery.logged("discovery.store_unavailable")) == 1
            other.rollback()
        await eventually(lambda: health_is(discovery, SERVING), within=10)


async def known_are(discovery: Discovery, endpoints: set[str]) -> bool:
    return {str(key) for key in (await discovery.topology()).instances} == endpoints


@pytest.mark.mysql
async def test_later_replica_is_followed_but_no_program_that_an_account_registered(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    """A hostile server could ask for the password, or forward a login to a genuine one."""
    fleet = await lab.deploy("p -> r1")
    r1 = fleet["r1"]
    r1.kill()
    discovery = await start_discovery(fleet, seeds=[fleet.primary.endpoint])
    await eventually(lambda: known_are(discovery, {fleet.primary.endpoint}), within=10)
    await discovery.stop()
    await discovery.restart()  # What is in the store needs no introduction.
    with hostile_replica(fleet.primary) as hostile:
        await eventually(lambda: discovery.logged("discovery.endpoint_refused"), within=10)
        await r1.start()
        await eventually(lambda: known_are(discovery, set(fleet.endpoints)), within=10)
        assert hostile.connections == 0


@pytest.mark.mariadb
async def test_replica_that_was_promoted_unseen_is_read_although_a_probe_hangs_behind_its_commits(lab: Lab) -> None:
    server = (await lab.deploy("p -> r1", flavor=Flavor.MARIADB))["r1"]
    account = server.credentials.reader
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=1))
    with closing(Session(InstanceKey.parse(server.endpoint), settings, RealSystem(), Columns())) as session:

        async def read() -> Instance | ProbeFailure:
            return (await asyncio.to_thread(session.read, ProbeDepth.FULL)).outcome

        assert isinstance(await read(), Instance)
        await server.execute(
            "STOP SLAVE",
            "RESET SLAVE ALL",
            "SET GLOBAL read_only = OFF, GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC",
            "SET GLOBAL rpl_semi_sync_master_timeout = 600000, GLOBAL rpl_semi_sync_master_enabled = ON",
        )
        for row in (1, 2):  # The second commit keeps the binary log locked while it waits for the first.
            with pytest.raises(pymysql.OperationalError):
                await server.execute(f"INSERT INTO app.writes (id) VALUES ({row})", timeout_s=1)
        assert isinstance(await read(), ProbeFailure)

        promoted = await read()
        assert isinstance(promoted, Instance), promoted
        assert (promoted.read_only, promoted.channels) == (False, ())


@pytest.mark.mariadb
async def test_restart_of_a_replica_is_noticed_although_its_first_probe_hangs(lab: Lab) -> None:
    server = (await lab.deploy("p -> r1", flavor=Flavor.MARIADB))["r1"]
    account = server.credentials.reader
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=1))
    with closing(Session(InstanceKey.parse(server.endpoint), settings, RealSystem(), Columns())) as session:

        async def read() -> Instance | ProbeFailure:
            return (await asyncio.to_thread(session.read, ProbeDepth.ROUTINE)).outcome

        async def process() -> int:
            return outcome.process if isinstance(outcome := await read(), Instance) else 0

        first_process = await eventually(process, within=30)
        server.kill()
        await server.start("--read-only")
        await server.execute(
            "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC",
            "SET GLOBAL rpl_semi_sync_master_timeout = 600000, GLOBAL rpl_semi_sync_master_enabled = ON",
        )
        for row in (1, 2):  # The second commit keeps the binary log locked while it waits for the first.
            with pytest.raises(pymysql.OperationalError):
                await server.execute(f"INSERT INTO app.writes (id) VALUES ({row})", timeout_s=1)
        assert isinstance(await read(), ProbeFailure)
        assert isinstance(await read(), ProbeFailure)  # It finds the first one, and keeps its new connection.

        await server.execute("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
        assert await eventually(process, within=30) > first_process


@pytest.mark.mariadb
async def test_transaction_that_mariadb_skips_just_before_a_crash_leaves_a_trace(lab: Lab) -> None:
    primary, replica = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    account, ids = replica.credentials.reader, itertools.count(1)
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=30))

    async def write(row_id: int) -> None:
        await primary.execute(f"INSERT INTO app.writes (id) VALUES ({row_id})")

    async def has_caught_up() -> bool:
        return await replica.variable("gtid_slave_pos") == await primary.variable("gtid_binlog_pos")

    async def has_stopped() -> bool:
        return await replica.status("Slave_running") == "OFF"

    async def replicate(count: int) -> None:
        for _ in range(count):
            await write(next(ids))
        await eventually(has_caught_up, within=30)

    async def skip() -> None:
        row_id = next(ids)
        await replica.execute("SET sql_log_bin = 0", f"INSERT INTO app.writes (id) VALUES ({row_id})")
        await write(row_id)
        await eventually(has_stopped, within=30)
        await replica.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")

    with closing(Session(InstanceKey.parse(replica.endpoint), settings, RealSystem(), Columns())) as session:

        async def trace() -> str:
            session.begin()
            reading = await asyncio.to_thread(session.read, ProbeDepth.FULL)
            assert isinstance(reading.outcome, Instance), reading
            assert not reading.gaps
            return reading.outcome.skip_trace.partition("/")[2]

        assert await trace() == ""
        earlier = ""
        cases = (False, 2), (True, 2), (True, 0), (False, 0)
        for is_hard, (skips, later_count) in itertools.product((False, True), cases):
            await replicate(2)
            assert await trace() == earlier
            if is_hard:  # The search needs several pieces, crosses a rotation, and meets a damaged event.
                await replicate(700)
                await replica.execute("FLUSH LOCAL BINARY LOGS")
                await replicate(2)
            if skips:
                await skip()
            await replicate(later_count)
            await replica.execute("FLUSH LOCAL ENGINE LOGS")  # A skip that the crash undoes is no skip.
            index = Path(str(await replica.variable("log_bin_index")))
            replica.kill()
            if is_hard:
                await asyncio.to_thread(_append_half_event, index)
            await replica.start()
            earlier = await trace()
            assert earlier == (GAP_IN_LOG if skips else ""), (is_hard, skips, later_count)


@pytest.mark.mariadb
async def test_skip_leaves_a_trace_if_discovery_restarts_with_the_replica(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    primary, replica = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    discovery = await start_discovery(fleet, seeds=[primary.endpoint])
    await tree_known(discovery, fleet)

    async def replicate(row_id: int) -> None:
        await primary.execute(f"INSERT INTO app.writes (id) VALUES ({row_id})")
        await fleet.caught_up(within=30)

    async def has_stopped() -> bool:
        return await replica.status("Slave_running") == "OFF"

    async def start_and_read_trace() -> str:
        await discovery.restart()
        instance = await discovery.instance(replica.endpoint)
        assert instance.reading.last_check_valid
        return instance.skip_trace.partition("/")[2]

    assert await discovery.stop() == 0
    await replicate(1)
    await replica.restart()
    assert await start_and_read_trace() == ""

    assert await discovery.stop() == 0
    await replica.execute("SET sql_log_bin = 0", "INSERT INTO app.writes (id) VALUES (2)")
    await primary.execute("INSERT INTO app.writes (id) VALUES (2)")
    await eventually(has_stopped, within=30)
    await replica.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")
    await replicate(3)
    await replica.restart()
    assert await start_and_read_trace() == GAP_IN_LOG

    assert await discovery.stop() == 0
    assert await start_and_read_trace() == GAP_IN_LOG  # This node may become the leader only now.

    assert await discovery.stop() == 0
    await replicate(4)
    await replica.restart()
    assert await start_and_read_trace() == ""


def _append_half_event(index: Path) -> None:
    with (index.parent / index.read_text().split()[-1]).open("ab") as newest:
        newest.write(HEADER.pack(1, Kind.WRITE_ROWS_V1, 1, 8000, 0, 0) + bytes(100))


@pytest.mark.parametrize(
    ("flavor", "side"),
    [
        pytest.param(Flavor.MYSQL, "source", marks=pytest.mark.mysql, id="mysql"),
        pytest.param(Flavor.MARIADB, "master", marks=pytest.mark.mariadb, id="mariadb"),
    ],
)
async def test_start_of_waits_stays_before_a_commit_that_waits(lab: Lab, flavor: Flavor, side: str) -> None:
    server, replica = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
    account, clock = server.credentials.reader, RealSystem()
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=30))
    with closing(Session(InstanceKey.parse(server.endpoint), settings, clock, Columns())) as session:

        async def wait_start_time() -> datetime:
            session.begin()
            instance = (await asyncio.to_thread(session.read, ProbeDepth.ROUTINE)).outcome
            assert isinstance(instance, Instance), instance
            assert instance.semi_sync.wait_start_time is not None, instance.semi_sync
            return instance.semi_sync.wait_start_time

        async def waits() -> bool:
            return await server.status(f"Rpl_semi_sync_{side}_wait_sessions") == "1"

        await server.execute(f"SET GLOBAL rpl_semi_sync_{side}_timeout = 600000")
        await replica.execute("STOP REPLICA IO_THREAD")
        before = await wait_start_time()
        commit = asyncio.create_task(server.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=120))
        await eventually(waits, within=30)
        assert [await wait_start_time(), await wait_start_time()] == [before, before]

        await replica.execute("START REPLICA IO_THREAD")
        await commit
        assert await wait_start_time() > before
