"""Hardened and misconfigured servers: primacy works, or names the cause beforehand. A real node and real servers."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.accounts import Account
from lab.encryption import ENCRYPTING_VERSION, encryption_options
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.nodes.outcome import ended_of_kind, ended_recovery, is_strict_in_force, source_of
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from lab.writer import Writer
from services.recovery.core.model.servers.copies import CopyHost, why_host_cannot_copy
from services.shared.registry.policy import Durability
from services.shared.runtime.config.nodes import Service
from services.shared.topology.convert import instance_from_proto
from tests.support.http import fetch
from tests.support.lab_servers import follow_too, has, waiting_commit
from tests.support.recovery.lab_world import insert, rows
from tests.support.recovery.writers import overriding_writer

pytestmark = pytest.mark.timeout(200)
FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]


@asynccontextmanager
async def shop(
    fleet: Fleet, directory: Path, *, is_protected: bool = True, asynchronous: bool = False
) -> AsyncIterator[tuple[Suite, Operator]]:
    async with suite_of(fleet, directory, asynchronous=asynchronous) as suite:
        yield suite, await named_shop(suite, fleet, is_protected=is_protected)


async def await_health(suite: Suite, text: str = "", *, within: float = 30) -> health_pb2.ClusterHealth:
    """Wait until the cluster has an alarm with a text, or without a text until it is healthy."""

    async def is_reported() -> health_pb2.ClusterHealth:
        (cluster,) = (await suite.node(1).health("shop")).clusters
        shown = " ".join(str(list(cluster.conditions)).split())
        assert (cluster.verdict == health_pb2.VERDICT_HEALTHY) != bool(text), f"{cluster.story}\n{shown}"
        assert text in shown, f"{cluster.story}\n{shown}"
        return cluster

    return await eventually(is_reported, within=within, retry_on=ValueError)


async def has_row(server: LabInstance, number: int) -> bool:
    return number in await rows(server)


async def gets_reads(suite: Suite, replica: LabInstance) -> bool:
    port = int(suite.node(1).node.endpoint(Service.GATEWAY).rpartition(":")[2])
    return (await fetch(port, f"/replica/shop?instance={replica.endpoint}")).status == 200


async def follow_advice(fleet: Fleet, operator: Operator, cluster: health_pb2.ClusterHealth, reason: str) -> None:
    """Run the statements and commands of the first option of the advice for a cause."""
    causes = (cause for condition in cluster.conditions for cause in (condition, *condition.further_causes))
    servers = {server.endpoint: server for server in fleet}
    for step in next(cause for cause in causes if cause.reason == reason).advice.options[0].steps:
        if step.HasField("run_sql"):
            await servers[step.run_sql.instance].execute(*step.run_sql.statements)
        elif step.HasField("request"):
            await operator.run(step.request.command)


@pytest.mark.mysql
async def test_replica_with_the_server_id_of_the_new_primary_is_not_attached(lab: Lab, tmp_path: Path) -> None:
    twins = {name: ["--server-id=77"] for name in ("r1", "r2")}
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", options_for=twins)
    # Not the default: replicas with one ID disconnect each other, so it would refuse the failover.
    async with shop(fleet, tmp_path, asynchronous=True) as (suite, operator):
        p.kill()
        primary, twin = (r1, r2) if (await ended_recovery(suite, p)).successor == r1.endpoint else (r2, r1)
        await p.start("--super-read-only")
        await insert(primary, 1)
        await eventually(partial(has_row, p, 1), within=40, message=suite.logs)
        await suite.caught_up()

        for command in (f"replication reattach {twin.endpoint}", f"replication repoint {twin.endpoint} --source {{p}}"):
            refusal = await operator.run(f"server {command}", code=None)
            assert f"give {twin.endpoint} its own server_id" in " ".join(refusal.split()), await rows(twin)
        assert not await is_replicating(twin)
        assert "reattach" not in str(await await_health(suite, "its own server_id"))

        await twin.execute("SET GLOBAL server_id = 78")
        await operator.run(f"server rejoin {twin.endpoint}")
        await eventually(partial(has_row, twin, 1), within=20)


@pytest.mark.mysql
async def test_replica_that_discards_transactions_is_neither_healthy_nor_routed(lab: Lab, tmp_path: Path) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2")
    async with shop(fleet, tmp_path) as (suite, _):
        await eventually(partial(gets_reads, suite, r2), within=30)
        # The primary logs one transaction under the ID that the replica has at that moment.
        await r2.execute(f"SET GLOBAL server_id = {p.server_id}")
        await insert(p, 1)
        await eventually(partial(has_read_whole_log, r2, p), within=10)
        await r2.execute(f"SET GLOBAL server_id = {r2.server_id}")
        with Writer([p], first_id=100, pause_s=0.05):
            await await_health(suite, "without applying them")

            async def is_only_r1_routed() -> bool:
                return await gets_reads(suite, r1) and not await gets_reads(suite, r2)

            await eventually(is_only_r1_routed, within=20)
        assert await is_replicating(r2)
        assert not await has_row(r2, 1)


@pytest.mark.mariadb
async def test_indirect_replica_with_the_id_of_the_primary_is_neither_healthy_nor_routed(
    lab: Lab, tmp_path: Path
) -> None:
    twins = {name: ["--server-id=77"] for name in ("p", "twin")}
    p, middle, twin = fleet = await lab.deploy("p -> middle(twin)", flavor=Flavor.MARIADB, options_for=twins)
    await insert(p, 1)
    async with suite_of(fleet, tmp_path) as suite:
        await suite.settled(fleet)
        operator = Operator(suite, fleet)
        await operator.run("cluster name set {p} shop")
        await await_health(suite, f"give {twin.endpoint} its own server_id")

        async def is_only_middle_routed() -> bool:
            return await gets_reads(suite, middle) and not await gets_reads(suite, twin)

        await eventually(is_only_middle_routed, within=40)
        assert await is_replicating(twin)
        assert not await has_row(twin, 1)

        await await_health(suite, "has data drift")
        await twin.execute("SET GLOBAL server_id = 78")

        async def has_no_evidence() -> bool:
            return not instance_from_proto((await suite.node(1).instances())[twin.endpoint]).has_missed_transactions

        await eventually(has_no_evidence, within=90)
        await suite.caught_up()
        await await_health(suite, "has data drift")


async def has_read_whole_log(replica: LabInstance, source: LabInstance) -> bool:
    (channel,), (log,) = await replica.query("SHOW REPLICA STATUS"), await source.query("SHOW BINARY LOG STATUS")
    return bool(channel["Read_Source_Log_Pos"] == log["Position"])


@pytest.mark.mysql
async def test_deposed_primary_without_performance_schema_is_fenced_while_commits_wait(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2", semi_sync=True, behind_proxies=True, options=["--performance-schema=OFF"])
    p = fleet.primary
    async with shop(fleet, tmp_path) as (suite, _):
        await await_health(suite)
        p.network.spare(lambda client: False)
        await p.network.cut()
        failover = await ended_recovery(suite, p)
        assert failover.successor, failover.error
        commit = await waiting_commit(p, 1)

        await p.network.heal()
        await eventually(partial(is_read_only, p), within=20, retry_on=pymysql.OperationalError)
        with pytest.raises(pymysql.OperationalError):
            await commit


@pytest.mark.mysql
async def test_switchover_without_performance_schema_closes_the_sessions_of_applications(
    lab: Lab, tmp_path: Path
) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", options=["--performance-schema=OFF"])
    async with shop(fleet, tmp_path) as (_, operator):
        with await asyncio.to_thread(p.connect, account=fleet.credentials.app) as idle:
            await operator.run("switchover shop --to {r1}")
            with pytest.raises(pymysql.OperationalError):
                await asyncio.to_thread(idle.query, "SELECT 1")

        async def follows_successor() -> bool:
            return await source_of(p) == r1.endpoint

        await eventually(follows_successor, within=10)  # A reconciliation follows, and can restart its IO thread.


async def age_replication_password(fleet: Fleet, days: int) -> None:
    account = fleet.credentials.replication
    await fleet.primary.execute(
        f"SET timestamp = UNIX_TIMESTAMP() - {days} * 86400",
        f"ALTER USER {account.user} IDENTIFIED BY '{account.password}'",
    )
    await fleet.caught_up()


@pytest.mark.parametrize(
    ("flavor", "days", "reason"),
    [
        pytest.param(Flavor.MYSQL, 77, "replication-password-expires", marks=pytest.mark.mysql, id="soon-mysql"),
        pytest.param(Flavor.MARIADB, 91, "replication-password-expired", marks=pytest.mark.mariadb, id="past-mariadb"),
    ],
)
async def test_expiry_of_the_replication_password_is_reported_while_replicas_are_connected(
    lab: Lab, tmp_path: Path, flavor: Flavor, days: int, reason: str
) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, options=["--default-password-lifetime=90"])
    await age_replication_password(fleet, days)
    async with shop(fleet, tmp_path, is_protected=False) as (suite, operator):
        cluster = await await_health(suite, reason)
        if flavor is Flavor.MARIADB:  # The policy changes timers of the channels, which needs a new connection.
            await ended_of_kind(suite, pb.RECOVERY_KIND_RECONCILE, fleet.primary)
        assert all([await is_replicating(replica) for replica in fleet.replicas])
        await follow_advice(fleet, operator, cluster, reason)
        await await_health(suite, within=40)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_advice_for_an_expired_replication_password_works_while_commits_wait(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    options = ["--default-password-lifetime=90", "--read-only"]
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True, options=options)
    await p.execute("SET GLOBAL read_only = OFF")
    await age_replication_password(fleet, 91)
    async with shop(fleet, tmp_path, is_protected=False) as (suite, operator):
        await suite.set_policy(durability=Durability.STRICT)  # It never ends the wait.
        await eventually(partial(is_strict_in_force, suite.node(1)), within=30)
        p.kill()
        primary = r1 if (await ended_recovery(suite, p, within=60)).successor == r1.endpoint else r2
        commit = await waiting_commit(primary, 1, timeout_s=100)

        async def find_advice() -> str:
            status = " ".join((await operator.run("status shop", code=None)).split())
            assert "SET sql_log_bin = 0; ALTER USER" in status.partition("To do:")[2], status
            return status

        advice = await eventually(find_advice, within=40)
        statements, command = re.findall("`(SET .*?)`.* primacy (server replication restart \\S+)", advice)[0]
        await primary.execute(*statements.replace("'HOST'", "'%'").split("; "))
        await operator.run(command, code=None)  # The replica may have retried already.
        await asyncio.wait_for(commit, 30)


@pytest.mark.mariadb
async def test_old_primary_that_stays_locked_for_a_client_is_an_alarm(lab: Lab, tmp_path: Path) -> None:
    p, r1, _ = fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    async with shop(fleet, tmp_path) as (suite, operator):
        with application:
            await eventually(lambda: application.count, within=10)
            await operator.run("switchover shop --to {r1}", code=None)
            await insert(r1, 1)

            async def names_client() -> bool:
                status = " ".join((await operator.run("status shop", code=None)).split())
                assert status.startswith("WARNING"), status
                assert "app@127.0.0.1 overrides tx_read_only" in status
                assert f"stop the privileged clients that write to {p.endpoint}" in status
                return True

            await eventually(names_client, within=40)
        await eventually(partial(has_row, p, 1), within=90, message=suite.logs)


@pytest.mark.mysql
@pytest.mark.parametrize(
    ("statements", "cause"),
    [
        pytest.param(
            ("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_CONNECTION_AUTO_FAILOVER = 1", "START REPLICA"),
            "SOURCE_CONNECTION_AUTO_FAILOVER",
            id="auto-failover",
        ),
        pytest.param(("SET GLOBAL gtid_mode = ON_PERMISSIVE",), "ON_PERMISSIVE", id="permissive"),
    ],
)
async def test_setting_that_breaks_a_failover_is_named_beforehand(
    lab: Lab, tmp_path: Path, statements: tuple[str, ...], cause: str
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    for replica in fleet.replicas:
        await replica.execute(*statements)
    async with shop(fleet, tmp_path, is_protected=False) as (suite, operator):
        preflight = " ".join((await operator.run("preflight {p}", code=None)).split())
        assert cause in preflight
        assert " 0 would break" not in preflight
        await await_health(suite, cause)


@pytest.mark.mysql
async def test_failover_prefers_the_replica_that_can_be_a_source(lab: Lab, tmp_path: Path) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2")
    first, second = sorted((r1, r2), key=lambda replica: replica.port)
    await first.execute("SET GLOBAL gtid_mode = ON_PERMISSIVE")
    async with shop(fleet, tmp_path) as (suite, _):
        p.kill()
        failover = await ended_recovery(suite, p)
        assert (failover.state, failover.successor) == (pb.Recovery.STATE_SUCCEEDED, second.endpoint)
        assert await source_of(first) == second.endpoint


@pytest.mark.mysql
async def test_replication_password_that_no_channel_can_store_is_named_beforehand(lab: Lab, tmp_path: Path) -> None:
    fleet, long = await lab.deploy("p -> r1"), Account("rejoiner", "x" * 40)
    await fleet.primary.execute(
        f"CREATE USER {long.user} IDENTIFIED BY '{long.password}'", f"GRANT REPLICATION SLAVE ON *.* TO {long.user}"
    )
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": long.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(long.password_file(tmp_path)),
    }
    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=settings) as suite:
        operator = await named_shop(suite, fleet, is_protected=False)
        assert "has 40 bytes" in " ".join((await operator.run("preflight {p}", code=5)).split())
        await await_health(suite, "replication-password-too-long", within=15)


@pytest.mark.mariadb
async def test_replica_of_two_busy_clusters_raises_no_alarm(lab: Lab, tmp_path: Path) -> None:
    p, _, _, m, q, _, _ = fleet = await lab.deploy("p -> r1 r2 m; q -> s1 s2", flavor=Flavor.MARIADB, semi_sync=True)
    await q.execute("SET GLOBAL gtid_domain_id = 7")
    await insert(q, 500_000)
    await follow_too(m, q)
    await insert(p, 400_000)
    await eventually(partial(has, m, 400_000, 500_000), within=10)
    await m.execute("STOP ALL SLAVES", "START ALL SLAVES")  # Each channel now shows the domains of both.
    async with suite_of(fleet, tmp_path) as suite:
        await suite.settled(fleet, primary=p)
        await suite.settled(fleet, primary=q)

        async def are_healthy() -> bool:
            clusters = (await suite.node(1).health()).clusters
            assert [cluster.verdict for cluster in clusters] == [health_pb2.VERDICT_HEALTHY] * 2, "\n".join(
                f"{cluster.story} {cluster.rehearsal} {cluster.conditions[-1]}" for cluster in clusters
            )
            return True

        with Writer([p], pause_s=0.02), Writer([q], first_id=1_000_000, pause_s=0.02):
            await eventually(are_healthy, within=30)
            for _ in range(5):
                await suite.caught_up()
                await are_healthy()


@pytest.mark.mariadb
async def test_encrypted_binary_log_shows_the_gap_of_a_restore_and_rules_out_agents(lab: Lab, tmp_path: Path) -> None:
    options = encryption_options(tmp_path)
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, version=ENCRYPTING_VERSION, options=options)
    await insert(p, 1)
    await fleet.caught_up()
    restored = await r.variable("gtid_slave_pos")
    await r.execute("STOP SLAVE", "RESET MASTER", "START SLAVE")  # A restored server has data, but no log.
    await insert(p, 2)
    await fleet.caught_up()
    async with shop(fleet, tmp_path, is_protected=False) as (suite, _):
        replica = instance_from_proto((await suite.node(1).instances())[r.endpoint])
    host = CopyHost(tool_version=replica.version)
    assert (replica.purged_gtid_set, why_host_cannot_copy(replica, host).partition(":")[0]) == (
        restored,
        "agents cannot copy a server with encryption",
    )
