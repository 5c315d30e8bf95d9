"""Writes that a failover loses are stated, and kept until an operator has decided."""

import json
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import ended_recovery, fence_of
from lab.nodes.suite import Suite
from lab.replication import execute_unlogged
from lab.supervised import supervised
from lab.writer import Writer
from services.shared.mysql.privileges import Task
from services.shared.registry.policy import Durability
from tests.support.lab_servers import FLAVORS, waiting_commit
from tests.support.recovery.lab_world import rows
from tests.support.suite.managed import managed, newest, protected, run, status_has

pytestmark = pytest.mark.timeout(400)


async def history_of(suite: Suite, recovery: pb.Recovery) -> str:
    return " ".join((await run(suite, f"history {recovery.recovery_id} --full")).out.split())


async def export(suite: Suite, server: LabInstance, directory: Path) -> int:
    """Export the errant transactions of a server, and return their number."""
    done = await run(suite, f"server errant export {server.endpoint} --directory {directory} --output json")
    assert done.code == 0, done.err
    return int(json.loads(done.out)["transactions"])


async def cut_off(primary: LabInstance) -> None:
    """Silence a server for primacy and its replicas; the test still reaches it, as a client on its host does."""
    primary.network.spare(lambda _: False)
    await primary.network.hang()


async def commit_by_kill_query(primary: LabInstance, number: int) -> None:
    """Insert a row, and end its wait for a replica as a driver does at its timeout. The client sees success."""
    commit = await waiting_commit(primary, number)
    (session,) = await primary.query("SELECT id FROM information_schema.processlist WHERE state LIKE '%%semi-sync%%'")
    await primary.execute(f"KILL QUERY {session['id']}")
    await commit


@pytest.mark.mariadb
async def test_commits_that_kill_query_completes_on_a_cut_off_primary_are_stated_and_kept(tmp_path: Path) -> None:
    async with protected("p -> a b", Flavor.MARIADB, tmp_path, behind_proxies=True) as (suite, fleet):
        p = fleet.primary
        await cut_off(p)
        for number in (2, 3):
            await commit_by_kill_query(p, number)
        failover = await ended_recovery(suite, p)
        before_fence = await history_of(suite, failover)
        await commit_by_kill_query(p, 4)
        await p.network.heal()

        fence = await fence_of(suite, p)

        assert fence.extra.possibly_acknowledged, fence.extra
        assert "loss none so far" in before_fence
        assert f"loss bounded {fence.extra.possibly_acknowledged}" in await history_of(suite, failover)
        await eventually(lambda: status_has(suite, "that clients may have seen committed"), within=40)
        await eventually(lambda: status_has(suite, f"primacy server errant export {p.endpoint}"), within=40)
        assert await export(suite, p, tmp_path) == 3
        assert sorted(await rows(p)) == [1, 2, 3, 4]
        assert pb.RECOVERY_KIND_REBUILD not in [recovery.kind for recovery in await suite.node(1).recoveries()]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_commits_of_a_cut_off_primary_that_restarts_are_stated_and_kept(flavor: Flavor, tmp_path: Path) -> None:
    async with protected("p -> a b", flavor, tmp_path, behind_proxies=True) as (suite, fleet):
        p = fleet.primary
        await cut_off(p)
        if flavor is Flavor.MARIADB:
            await commit_by_kill_query(p, 2)
        else:  # As an operator on its host does, whose application hangs.
            commit = await waiting_commit(p, 2)
            (switch,) = await p.query("SHOW VARIABLES WHERE Variable_name RLIKE 'semi_sync_(source|master)_enabled'")
            await p.execute(f"SET GLOBAL {switch['Variable_name']} = OFF")
            await commit
        failover = await ended_recovery(suite, p)
        p.kill()
        await p.start()
        await p.network.heal()

        fence = await fence_of(suite, p)

        assert fence.extra.possibly_acknowledged, fence.extra
        assert f"loss bounded {fence.extra.possibly_acknowledged}" in await history_of(suite, failover)
        await eventually(lambda: status_has(suite, f"primacy server errant export {p.endpoint}"), within=40)
        assert sorted(await rows(p)) == [1, 2]
        assert pb.RECOVERY_KIND_REBUILD not in [recovery.kind for recovery in await suite.node(1).recoveries()]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_commits_that_wait_until_the_fence_prove_that_nothing_was_lost(flavor: Flavor, tmp_path: Path) -> None:
    async with protected("p -> a b", flavor, tmp_path, behind_proxies=True) as (suite, fleet):
        p = fleet.primary
        with Writer([p], first_id=10, answer_timeout_s=120) as writer:
            await eventually(lambda: writer.count, within=20)
            await cut_off(p)
            failover = await ended_recovery(suite, p)
            assert (failover.loss.state, failover.loss.provisional) == (pb.Loss.STATE_PROVEN_NONE, True)
            await eventually(lambda: status_has(suite, "nothing lost so far"), within=40)
            await p.network.heal()
            async with supervised(p):
                rebuild = await newest(suite, pb.RECOVERY_KIND_REBUILD)
        assert rebuild.extra.never_acknowledged
        assert not await writer.lost_ids(p)
        assert "loss none, proven" in await history_of(suite, failover)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_purge_keeps_the_lost_writes_of_a_returned_primary(flavor: Flavor, tmp_path: Path) -> None:
    async def write(server: LabInstance, numbers: range) -> None:
        """Log 100 KiB for each row, and begin a new file after every fourth."""
        for number in numbers:
            await server.execute(f"INSERT INTO app.blobs VALUES ({number}, REPEAT('x', 100 * 1024))")
            if number % 4 == 0:
                await server.execute("FLUSH NO_WRITE_TO_BINLOG BINARY LOGS")

    async def oldest_log(server: LabInstance) -> str:
        return str((await server.query("SHOW BINARY LOGS"))[0]["Log_name"])

    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor)
        p, r = fleet
        await p.execute("CREATE TABLE app.blobs (id INT PRIMARY KEY, content MEDIUMTEXT)")
        await fleet.permit(Task.PURGE)
        await write(p, range(1, 9))
        await fleet.caught_up()
        # Not the default: the failover must lose writes.
        async with Suite(fleet, tmp_path / "suite", nodes=1, asynchronous=True) as suite:
            await suite.settled(fleet)
            await r.execute("STOP REPLICA IO_THREAD")
            await write(p, range(9, 29))
            p.kill()
            await r.execute("START REPLICA IO_THREAD")
            await ended_recovery(suite, p)
            await write(r, range(101, 131))
            await p.start("--read-only")
            await fence_of(suite, p)
            first_log = await oldest_log(p)

            await suite.set_policy(durability=Durability.ASYNC, max_log_size=1 << 20)

            async def has_purged() -> bool:
                return await oldest_log(p) != first_log

            await eventually(has_purged, within=60, message=suite.logs)
            await newest(suite, pb.RECOVERY_KIND_TOPOLOGY_CHANGE)
            assert await export(suite, p, tmp_path) == 20


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_binary_log_filter_ends_the_promise_to_lose_nothing(flavor: Flavor, tmp_path: Path) -> None:
    filters = {"p": ["--binlog-ignore-db=private"]}
    async with Lab() as lab:
        fleet = await lab.deploy(
            "p -> a b", flavor=flavor, semi_sync=True, options=["--read-only=ON"], options_for=filters
        )
        p = fleet.primary
        for server in fleet:
            await execute_unlogged(server, "CREATE DATABASE private")
            await execute_unlogged(server, "CREATE TABLE private.notes (id INT PRIMARY KEY)")
        await p.execute("SET GLOBAL read_only = OFF", "INSERT INTO private.notes VALUES (1)")
        # Not the default: the policy becomes strict although the filter is there.
        async with managed(fleet, tmp_path, asynchronous=True) as suite:
            await suite.set_policy(durability=Durability.STRICT)
            await eventually(lambda: status_has(suite, "binlog_ignore_db = private"), within=40)
            await eventually(lambda: status_has(suite, "remove the filter"), within=40)
            p.kill()
            await eventually(lambda: status_has(suite, "blocked: strict durability forbids"), within=40)
            assert (await run(suite, f"failover {p.endpoint} --accept-loss --reason test")).code == 0
            failover = await newest(suite, pb.RECOVERY_KIND_FORCED_FAILOVER)
            assert failover.loss.state == pb.Loss.STATE_UNKNOWN
            assert "binlog_ignore_db = private" in failover.loss.doubt
