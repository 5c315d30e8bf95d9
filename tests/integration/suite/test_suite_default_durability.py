"""Without any policy, on real servers under writes: no acknowledged write is lost, and commits stay fast."""

import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, suite_of
from lab.nodes.outcome import is_strict_in_force, is_writable, source_of
from lab.nodes.suite import Suite
from lab.replication import position_by_file, replicate
from lab.writer import Writer
from services.shared.mysql.privileges import Task
from services.shared.runtime.config.nodes import Service

pytestmark = pytest.mark.timeout(400)
MYSQL = pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql)
both_flavors = pytest.mark.parametrize("flavor", [MYSQL, pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)])
OPTIONS = ("--read-only=ON", "--sync-binlog=1", "--innodb-flush-log-at-trx-commit=1")


@dataclass
class Shop:
    fleet: Fleet
    suite: Suite
    operator: Operator

    async def until(self, condition):
        recovery, errors = self.suite.node(1).processes[Service.RECOVERY], (pymysql.MySQLError, grpc.aio.AioRpcError)
        return await eventually(condition, within=75, retry_on=errors, message=lambda: recovery.log[-4000:])

    async def health(self):
        (health,) = (await self.suite.node(1).health()).clusters
        return health

    async def is_protected(self):
        health = await self.health()
        assert health.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE, health.story
        return await is_strict_in_force(self.suite.node(1)) and not health.HasField("degrade_time")

    async def status_with(self, text, options=""):
        """Wait until the status has a text, and return it in one line."""

        async def status():
            output = " ".join((await self.operator.run(f"status shop {options}", code=None)).split())
            assert text in output, output
            return output

        async def is_settled():
            health = await self.health()
            assert text in str(health).replace("\\'", "'"), health.story
            return health.verdict != health_pb2.VERDICT_PENDING

        await self.until(is_settled)
        return await self.until(status)

    async def commits(self, writer):
        count = writer.count
        await self.until(lambda: writer.count > count + 20)


async def deploy(lab: Lab, topology: str, flavor: Flavor, *options: str, **details) -> Fleet:
    fleet = await lab.deploy(topology, flavor=flavor, options=(*OPTIONS, *options), **details)
    await fleet["p"].execute("SET GLOBAL read_only = OFF")
    return fleet


@contextlib.asynccontextmanager
async def shop_of(fleet: Fleet, directory: Path) -> AsyncIterator[Shop]:
    async with suite_of(fleet, directory) as suite:
        operator = Operator(suite, fleet)
        await suite.settled(fleet)
        await operator.run("cluster name set {p} shop")
        yield Shop(fleet, suite, operator)


async def waits_for_replicas(server: LabInstance) -> bool:
    rows = await server.query("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'")
    return any(
        row["Value"] == "ON" for row in rows if "master" in row["Variable_name"] or "source" in row["Variable_name"]
    )


@pytest.mark.quick
@both_flavors
async def test_killed_primary_is_replaced_without_a_lost_write(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await deploy(lab, "p -> r", flavor)
    with Writer(tuple(fleet), answer_timeout_s=30, pause_s=0.02) as writer:
        async with shop_of(fleet, tmp_path) as shop:
            await shop.until(shop.is_protected)
            assert "durability strict default" in " ".join((await shop.operator.run("policy show shop")).split())
            fleet["p"].kill()
            await shop.until(lambda: writer.endpoint == fleet["r"].endpoint)
    assert not await writer.lost_ids(fleet["r"])


@pytest.mark.mariadb
async def test_writes_without_replicas_survive_a_crash(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r1 r2", Flavor.MARIADB)
    primary, *replicas = fleet
    async with shop_of(fleet, tmp_path) as shop:
        await shop.until(shop.is_protected)
        with Writer(tuple(fleet), answer_timeout_s=30, pause_s=0.02) as writer:
            await shop.commits(writer)
            for replica in replicas:
                await replica.execute("STOP REPLICA")
            await shop.commits(writer)
            primary.kill()
            await shop.status_with("--accept-loss", "--full")
            await primary.start()
            await shop.commits(writer)
        assert writer.endpoint == primary.endpoint
    assert not await writer.lost_ids(primary)


@pytest.mark.mariadb
async def test_distant_replica_does_not_slow_commits(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MARIADB, behind_proxies=True)
    primary = fleet["p"]
    primary.network.spare(lambda _: False)
    await primary.network.delay(0.025)
    async with shop_of(fleet, tmp_path) as shop:
        # While a trial is repeated, the status describes that instead of the remedy.
        for text in ("each commit would wait more than 5 ms", "add a replica in the site of", "--durability async"):
            await shop.status_with(text)
        await shop.until(lambda: is_not(waits_for_replicas(primary)))
        assert not await is_strict_in_force(shop.suite.node(1))
        await primary.network.heal()
        await shop.until(shop.is_protected)


@pytest.mark.mysql
async def test_trial_times_as_many_commits_from_a_slow_node(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MYSQL, behind_proxies=True)
    primary = fleet["p"]
    primary.network.spare(lambda _: False)
    await primary.network.delay(0.015)
    async with shop_of(fleet, tmp_path) as shop:

        async def failed_trials():
            return [trial for trial in await shop.suite.node(1).recoveries() if "more than 5 ms" in trial.error]

        trial_count = len(await shop.until(failed_trials))
        counts = [int(await primary.status(f"Rpl_semi_sync_source_{answer}_tx")) for answer in ("yes", "no")]
        assert sum(counts) >= 10 * trial_count  # Of 20, because a busy host may reach the limit on time.


@pytest.mark.mariadb
async def test_primary_that_primacy_opens_for_the_first_time_is_known_to_start_read_only(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=OPTIONS)
    for server in fleet:
        await server.restart()  # The lab has set `read_only` by SQL.
    async with suite_of(fleet, tmp_path, records_starts=False) as suite:
        shop = Shop(fleet, suite, Operator(suite, fleet))
        await shop.until(lambda: shop.operator.run("cluster name set {p} shop"))
        await shop.until(lambda: shop.operator.run("server read-only {p} off"))
        await shop.until(shop.is_protected)
        status = await shop.operator.run("status shop --wait --wait-timeout=20s", code=None)
        assert "and lose nothing" in " ".join(status.split()), status


async def is_not(condition) -> bool:
    return not await condition


@pytest.mark.mariadb
async def test_unprotected_cluster_fails_over_only_on_request(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MARIADB)
    primary, replica = fleet
    await position_by_file(replica)
    async with shop_of(fleet, tmp_path) as shop:
        status = await shop.status_with("not protected yet, because replication does not use GTIDs")
        assert "enable-gtid" in status
        assert "--durability async" in status
        assert not await waits_for_replicas(primary)
        primary.kill()
        await shop.status_with("--accept-loss", "--full")
        assert not await is_writable(replica)
        await shop.operator.run("failover {p} --accept-loss --reason test", within_s=90)
        assert await is_writable(replica)


@pytest.mark.mysql
async def test_switchover_needs_no_protection(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MYSQL)
    await fleet.caught_up()
    await position_by_file(fleet["r"])
    for mode, server in itertools.product(("ON_PERMISSIVE", "OFF_PERMISSIVE", "OFF"), fleet):
        await server.execute(f"SET GLOBAL gtid_mode = {mode}")
    async with shop_of(fleet, tmp_path) as shop:
        await shop.status_with("does not use GTIDs")
        await shop.operator.run("switchover shop --to {r} --reason test", within_s=90)
        assert await is_writable(fleet["r"])


@pytest.mark.mariadb
async def test_delayed_replica_gives_no_protection(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r{delay=3600}", Flavor.MARIADB)
    async with shop_of(fleet, tmp_path) as shop:
        assert "add an ordinary replica" in await shop.status_with("it is a delayed replica")
        assert not await waits_for_replicas(fleet["p"])


@pytest.mark.mysql
async def test_plugins_are_installed_once_the_account_may_do_so(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MYSQL)
    await fleet["p"].execute("REVOKE INSERT ON mysql.plugin FROM primacy")
    async with shop_of(fleet, tmp_path) as shop:
        status = await shop.status_with("not protected yet, because primacy's recovery account lacks")
        assert "GRANT INSERT ON mysql.plugin" in status
        assert not await shop.suite.node(1).recoveries()
        await fleet.permit(Task.INSTALL_PLUGINS)
        await shop.until(shop.is_protected)


@pytest.mark.mysql
async def test_single_server_is_healthy_and_unchanged(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p", Flavor.MYSQL)
    async with suite_of(fleet, tmp_path) as suite:
        shop = Shop(fleet, suite, Operator(suite, fleet))

        async def is_healthy():
            clusters = (await suite.node(1).health()).clusters
            assert [cluster.verdict for cluster in clusters] == [health_pb2.VERDICT_HEALTHY], clusters
            return True

        await shop.until(is_healthy)
        assert not await suite.node(1).recoveries()


@pytest.mark.mariadb
async def test_loss_rule_takes_the_default_back(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r", Flavor.MARIADB)
    async with shop_of(fleet, tmp_path) as shop:
        await shop.until(shop.is_protected)
        await shop.operator.run("policy set fleet --loss availability-first --reason test")
        await shop.until(lambda: is_not(is_strict_in_force(shop.suite.node(1))))
        assert not await waits_for_replicas(fleet["p"])
        assert "durability not set" in " ".join((await shop.operator.run("policy show shop")).split())


@both_flavors
async def test_co_primaries_are_protected_like_a_pair(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await deploy(lab, "p -> r", flavor)
    primary, partner = fleet
    await replicate(primary, partner)
    async with shop_of(fleet, tmp_path) as shop:
        await shop.operator.run("cluster partner set {r} --reason test")
        await shop.until(shop.is_protected)
        with Writer(tuple(fleet), answer_timeout_s=30, pause_s=0.02) as writer:
            await shop.commits(writer)
            await shop.operator.run("switchover shop --to {r} --reason test", within_s=90)
            await shop.until(shop.is_protected)
            assert await source_of(partner) == primary.endpoint
            await shop.commits(writer)
            partner.kill()
            await shop.until(lambda: writer.endpoint == primary.endpoint)
            # Commits that still waited on the partner must not follow the later ones.
            await shop.until(lambda: is_not(primary.query("SHOW REPLICA STATUS")))
            await partner.start()
            await shop.until(shop.is_protected)
            await shop.commits(writer)
    assert not await writer.lost_ids(primary)


@pytest.mark.mysql
async def test_replica_keeps_replicating_after_it_gets_a_second_source(lab: Lab, tmp_path: Path) -> None:
    fleet = await deploy(lab, "p -> r1 r2", Flavor.MYSQL)
    other, reports, account = (await lab.deploy("crm")).primary, fleet["r2"], fleet.credentials.replication
    async with shop_of(fleet, tmp_path) as shop:
        await shop.until(shop.is_protected)
        with Writer([fleet["p"]], answer_timeout_s=30) as writer:
            await reports.execute(
                f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {other.port},"
                f" SOURCE_USER = '{account.user}', SOURCE_PASSWORD = '{account.password}', SOURCE_AUTO_POSITION = 1,"
                " SOURCE_SSL = 1 FOR CHANNEL 'crm'",
                "START REPLICA FOR CHANNEL 'crm'",
            )

            async def has_stopped_acknowledging():
                return await reports.variable("rpl_semi_sync_replica_enabled") in (0, "0", "OFF")

            await shop.until(has_stopped_acknowledging)
            await shop.commits(writer)
            last_id = writer.acknowledged[-1].id
            await shop.until(lambda: reports.query(f"SELECT 1 FROM app.writes WHERE id = {last_id}"))
