"""A strict pair with `--degrade-after` on real servers: no failover loses a write, and no failure blocks commits."""

import getpass
import time
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.agent import agent_of
from lab.nodes.outcome import counts_as_healthy, ended_recovery, is_writable
from lab.sites import Layout, OptionFile, deploy, subnet
from lab.sites.node import Api
from lab.supervised import supervised
from tests.support.lab_servers import FLAVORS, waits_for_replica
from tests.support.suite.pair import POLICY, pair_of, pauses_s

pytestmark = pytest.mark.timeout(400)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_commits_pause_without_an_error_if_the_replica_hangs_or_dies(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with pair_of(lab, tmp_path, flavor, POLICY) as pair:
        primary, replica = pair.fleet
        not_strict = "policy set shop --durability semi-sync --degrade-after 1s --reason test"
        assert "needs a strict durability" in await pair.operator.run(not_strict, code=None)
        with pair.writing() as writer:
            await pair.commits(writer)
            replica.stop()
            await pair.until(pair.is_degraded)
            await pair.commits(writer)
            await pair.until(lambda: pair.states("may exist only on the primary"))

            with primary.connect(account=pair.fleet.credentials.management) as paused_leader:
                paused_leader.cursor().execute("DO GET_LOCK('primacy', 30)")
                replica.resume()
                await pair.until(pair.is_in_sync)
                with pytest.raises(pymysql.OperationalError):  # It could otherwise still end the wait.
                    paused_leader.cursor().execute("DO 1")
            assert await waits_for_replica(primary)

            replica.kill()
            await pair.until(pair.is_degraded)
            await pair.commits(writer)
        assert writer.offered == writer.count
        assert sorted(pauses_s(writer))[-2] > 4

        await replica.start()  # No further write shows how far it has received.
        await pair.until(pair.is_in_sync)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_commits_pause_only_once_if_a_replica_restarts_with_a_broken_applier(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    """The option file lacks semi-sync, and on MariaDB a restart of the IO thread would delete the relay log."""
    variable = f"rpl_semi_sync_{'slave' if flavor is Flavor.MARIADB else 'replica'}_enabled"
    conflict = "INSERT INTO app.writes (id) VALUES (7)"
    async with pair_of(lab, tmp_path, flavor, POLICY) as pair:
        primary, replica = pair.fleet
        unprotect = ("SET GLOBAL super_read_only = OFF",) if flavor is Flavor.MYSQL else ()
        await replica.execute(*unprotect, "SET sql_log_bin = 0", conflict)
        await primary.execute(conflict)
        with pair.writing() as writer:
            await pair.commits(writer)
            replica.kill()
            await pair.until(pair.is_degraded)
            await replica.start(f"--{variable}=OFF")
            await pair.until(lambda: replica.query(f"SELECT 1 FROM DUAL WHERE @@{variable}"))
            count = writer.count
            await pair.until(lambda: writer.count > count + 100)

            repair = "SET sql_log_bin = 0", "DELETE FROM app.writes WHERE id = 7", "START REPLICA SQL_THREAD"
            await replica.execute(*unprotect, *repair)
            await pair.until(lambda: waits_for_replica(primary))
            await pair.commits(writer)
        assert sum(pause_s > 4 for pause_s in pauses_s(writer)) == 1


@pytest.mark.mariadb
async def test_commits_do_not_wait_for_a_replica_that_catches_up(lab: Lab, tmp_path: Path) -> None:
    async with pair_of(lab, tmp_path, Flavor.MARIADB) as pair:
        primary, replica = pair.fleet
        await primary.execute("CREATE TABLE shop.backlog (id SERIAL, payload LONGBLOB)")
        await pair.fleet.caught_up()
        replica.kill()
        await pair.until(pair.is_degraded)  # Also without a commit that waits.
        await primary.execute(*["INSERT shop.backlog (payload) VALUES (REPEAT('x', 1e5))"] * 30, timeout_s=30)

        # A lock holds up its applier, and the limit then keeps it from receiving, although it is connected.
        await replica.start("--skip-slave-start", "--relay-log-space-limit=500000")
        with pair.writing() as writer, replica.connect() as report:
            report.cursor().execute("LOCK TABLES shop.backlog READ")
            await replica.execute("START REPLICA")

            async def is_awaited() -> bool:
                advice = [condition.advice.text for condition in (await pair.health()).conditions]
                return any(replica.endpoint in text and "relay_log_space_limit" in text for text in advice)

            await pair.until(is_awaited)
            for _ in range(10):
                await pair.commits(writer)
                assert not await waits_for_replica(primary)
            report.cursor().execute("UNLOCK TABLES")
            await pair.until(pair.is_in_sync)


@pytest.mark.parametrize(
    ("flavor", "vanishes"),
    [
        pytest.param(Flavor.MYSQL, False, marks=pytest.mark.mysql, id="mysql-killed"),
        pytest.param(Flavor.MARIADB, True, marks=pytest.mark.mariadb, id="mariadb-vanished"),
    ],
)
async def test_failover_loses_nothing_and_the_pair_heals(
    lab: Lab, tmp_path: Path, flavor: Flavor, vanishes: bool
) -> None:
    async with (
        pair_of(lab, tmp_path, flavor) as pair,
        agent_of(pair.suite, tmp_path, *pair.fleet, user=getpass.getuser()) as agent,
    ):
        primary, replica = pair.fleet
        with pair.writing(timeout_s=1) as writer:
            await pair.commits(writer)
            agent.reboot()
            if vanishes:
                primary.vanish()
            primary.kill()
            failover = await ended_recovery(pair.suite, primary)
            assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE)
            assert not await waits_for_replica(replica)
            await pair.commits(writer)
            await pair.until(pair.is_degraded)

            if vanishes:  # Only a rewind proves that a silent primary has lost nothing.
                primary.reappear()
                agent.start()
                outcome = await agent.before_start(primary.port)
                assert "rewound by" in outcome or "the primary has all its transactions" in outcome, outcome
            await primary.start()
            async with supervised(primary):
                await pair.until(pair.is_in_sync)
        assert not await writer.lost_ids(replica)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_stale_replica_is_promoted_only_after_a_rescue(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with pair_of(lab, tmp_path, flavor) as pair:
        primary, replica = pair.fleet
        with pair.writing(timeout_s=1) as writer:
            await pair.commits(writer)
            replica.stop()
            await pair.until(pair.is_degraded)
            replica.kill()
            await pair.commits(writer)
            primary.kill()
            await replica.start()
            await pair.until(lambda: pair.states("is blocked: strict durability forbids a possible"))
            await pair.until(lambda: pair.states(f"The primary {primary.endpoint} is down"))  # Up to a second later.
            status = " ".join((await pair.operator.run("status shop", code=None)).split())
            assert all(part in status for part in ("degraded", "To do: start", "gives up the writes since")), status
            assert not await is_writable(replica)

            replica.kill()
            await primary.start()
            await pair.commits(writer)
            async with agent_of(pair.suite, tmp_path, primary):
                primary.kill()
                await replica.start()
                await pair.until(lambda: writer.endpoint == replica.endpoint)
        assert not await writer.lost_ids(replica)


@pytest.mark.parametrize(
    ("flavor", "policy"),
    [
        pytest.param(
            Flavor.MYSQL, "--durability strict --degrade-after 1h", marks=pytest.mark.mysql, id="mysql-strict"
        ),
        pytest.param(Flavor.MARIADB, "--durability semi-sync", marks=pytest.mark.mariadb, id="mariadb-semi-sync"),
    ],
)
async def test_planned_work_ends_the_wait_beforehand(lab: Lab, tmp_path: Path, flavor: Flavor, policy: str) -> None:
    async with pair_of(lab, tmp_path, flavor, policy) as pair:
        (primary, replica), operator = pair.fleet, pair.operator
        with pair.writing() as writer:
            assert "only one copy" in " ".join((await operator.run("drain {r}", within_s=90)).split())
            assert not await waits_for_replica(primary)
            await replica.restart()
            await operator.run("undrain {r}", within_s=90)
            await operator.run("roll shop -- true", within_s=150)
            assert await waits_for_replica(replica)
            if flavor is Flavor.MYSQL:
                async with supervised(primary):
                    await operator.run("server rebuild {p}", within_s=120)
            await pair.until(pair.is_in_sync)
        assert not await writer.lost_ids(replica)


@pytest.mark.mariadb
async def test_smallest_installation_is_degraded_or_fails_over_but_never_both() -> None:
    layout = Layout("pair", "p@dc1 -> r@dc2", Flavor.MARIADB, option_file=OptionFile.ALL_READ_ONLY)
    async with deploy(layout) as sites:
        primary, replica = sites.servers

        async def is_in_sync() -> bool:
            health = await sites.call(Api.cluster_health)
            assert counts_as_healthy(health), health.story
            assert health.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE, health.story
            return True

        async def writers_from_now() -> set[str]:
            start_time = time.time()
            return {write.server for write in await eventually(lambda: sites.ledger.since(start_time), within=90)}

        await eventually(is_in_sync, within=90)
        with sites.network.cut_between(primary.host.address, replica.host.address):
            assert await writers_from_now() == {primary.endpoint}
        await eventually(is_in_sync, within=90)
        assert await sites.primary() is primary

        with sites.network.cut_off(subnet("dc1")):
            sites.down.add(sites.nodes[0])
            assert await writers_from_now() == {replica.endpoint}
            acknowledged = {write.row for write in sites.ledger.writes}
            assert acknowledged <= await replica.rows()
