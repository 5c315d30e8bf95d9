"""Durability on real servers: established by one command, and kept through failovers, rejoins and restarts."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import is_writable, recovery_of
from lab.replication import check_privileges
from tests.support.lab_servers import set_heartbeat
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.semi_sync_cluster import Cluster, semi_sync

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


async def heartbeat_s(replica: LabInstance) -> float:
    if replica.flavor is Flavor.MARIADB:
        return float(await replica.status("Slave_heartbeat_period"))
    (row,) = await replica.query("SELECT * FROM performance_schema.replication_connection_configuration")
    return float(row["HEARTBEAT_INTERVAL"])


@pytest.mark.parametrize("flavor", Flavor)
async def test_strict_durability_is_established_kept_and_lowered(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p@dc1 -> near@dc1 far@dc2", flavor=flavor)
    p, near, far, cluster = fleet["p"], fleet["near"], fleet["far"], Cluster(fleet, tmp_path)
    await set_heartbeat(far, 30)
    async with cluster.suite as suite:
        await cluster.settle()
        done = await cluster.set("strict-cross-site")
        assert done.code == 0, done.err + suite.logs()
        assert "round trip" in done.out
        assert ("option file" in done.out) is (flavor is Flavor.MARIADB)
        await cluster.protected(p, far)
        assert await heartbeat_s(far) == 1
        await insert(p, 1)

        # The acknowledging replicas follow the site of the primary.
        done = await cluster.run("switchover", f"--to={far.endpoint}")
        assert done.code == 0, done.out + done.err
        await cluster.protected(far, p, near)
        await insert(far, 2)

        # After a power cut, the primary is reopened, and waits from its first commit.
        for server in fleet:
            server.kill()
        await eventually(lambda: not any(server.running for server in fleet), within=10)
        read_only = "--read-only=ON"  # The lab starts MySQL with `--no-defaults`, which ignores persisted variables.
        await far.start(read_only)  # A replica that starts before its primary may rightly be promoted.
        await asyncio.gather(p.start(read_only), near.start(read_only))
        await cluster.until(lambda: is_writable(far))
        assert (await semi_sync(far))["enabled"] == "ON"
        assert not await is_writable(p)
        await cluster.protected(far, p, near)
        await insert(far, 3)

        # A dead replica leaves the list, so that a primary that hangs can be replaced.
        p.kill()
        await cluster.protected(far, near)
        await insert(far, 4)
        far.stop()
        await cluster.until(lambda: is_writable(near))

        async def has_lost_nothing() -> bool:  # A server may be writable before the node shows the record of that step.
            failover = await recovery_of(suite.node(1), far)
            assert failover is not None
            assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE, failover.loss
            return True

        await cluster.until(has_lost_nothing)
        assert await rows(near) == [1, 2, 3, 4]
        far.kill()

        # Without a replica, commits wait until one command lowers the durability.
        commit = asyncio.create_task(near.execute("INSERT INTO app.writes (id) VALUES (5)", timeout_s=90))

        async def waits_as_published_primary() -> bool:
            is_published = near.endpoint in await suite.node(1).primaries()
            return is_published and (await semi_sync(near, "STATUS"))["wait_sessions"] == "1"

        await cluster.until(waits_as_published_primary)
        refused = await cluster.set("strict")
        assert (refused.code, "no running replica" in refused.err, commit.done()) == (1, True, False), refused.err
        done = await cluster.set("semi-sync")
        assert done.code == 0, done.err + suite.logs()
        await commit


@pytest.mark.parametrize(("flavor", "durability"), [(Flavor.MYSQL, ""), (Flavor.MARIADB, "strict")])
async def test_pair_is_protected_again_after_failover_and_rejoin(
    lab: Lab, tmp_path: Path, flavor: Flavor, durability: str
) -> None:
    fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
    p, r, cluster = fleet["p"], fleet["r"], Cluster(fleet, tmp_path)
    await set_heartbeat(r, 2)
    async with cluster.suite:
        await cluster.settle()
        if durability:
            assert (await cluster.set(durability)).code == 0
        await cluster.protected(p, r)
        await insert(p, 1)
        heartbeat = await heartbeat_s(r)

        p.kill()
        await cluster.until(lambda: is_writable(r))
        await p.start()

        await cluster.protected(r, p)
        await insert(r, 2)
        assert await heartbeat_s(p) == heartbeat
        assert (await semi_sync(p))["enabled"] == "OFF"


@pytest.mark.parametrize("flavor", Flavor)
async def test_backup_on_the_last_replica_does_not_keep_the_new_primary_from_committing(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    fleet = await lab.deploy("p@dc1 -> free@dc2 locked@dc3", flavor=flavor)
    (p, free, locked), cluster = fleet, Cluster(fleet, tmp_path)
    async with cluster.suite as suite:
        await cluster.settle()
        assert (await cluster.set("strict")).code == 0
        await cluster.protected(p, free, locked)
        with contextlib.closing(await asyncio.to_thread(locked.connect, account=fleet.credentials.root)) as backup:
            backup.query("FLUSH TABLES WITH READ LOCK")
            await insert(p, 1)
            await cluster.until(lambda: rows(free))

            p.kill()

            await cluster.protected(free, locked)
            await insert(free, 2)
        assert free.endpoint in await suite.node(1).primaries()


async def test_missing_privilege_for_the_plugins_is_named_and_so_is_the_cluster(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p@dc1 -> r@dc1")
    await p.execute("REVOKE INSERT ON mysql.plugin FROM primacy")
    cluster = Cluster(fleet, tmp_path)
    async with cluster.suite as suite:
        await cluster.settle()
        node = f"--nodes={suite.node(1).node}"
        assert (await primacy("cluster", "name", "set", p.endpoint, "shop", node)).code == 0
        command = ("policy", "set", "shop", "--durability=strict", "--reason=test", node)

        grant = "GRANT INSERT ON mysql.plugin TO 'primacy'@'%'"
        for_fleet = ("policy", "set", "fleet", *command[3:])
        for refused in (await primacy(*command), await primacy(*for_fleet)):
            assert refused.code != 0
            assert grant in " ".join(refused.err.split())
        assert "strict" not in (await primacy("policy", "list", node)).out
        assert not await suite.node(1).recoveries()

        async def status_has_grant() -> bool:
            return grant in " ".join((await primacy("status", "--full", node)).out.split())

        assert (await primacy("policy", "set", "shop", "--durability=async", "--reason=test", node)).code == 0
        assert (await primacy(*for_fleet)).code == 0, "no cluster inherits it"
        assert (await primacy("policy", "delete", "shop", node)).code == 0
        await cluster.until(status_has_grant)

        await p.execute(grant)
        await fleet.caught_up()
        done = await primacy(*command)
        assert done.code == 0, done.err
        assert "The policy of cluster shop now sets" in done.out
        await cluster.protected(p, r)
        assert {recovery.cluster_alias for recovery in await suite.node(1).recoveries()} == {"shop"}
        r.kill()

        async def advises_by_name() -> bool:
            words = (await primacy("status", "--full", node)).out.split()
            return "policy set shop --degrade-after 5s" in " ".join(words)

        await cluster.until(advises_by_name)


async def test_documented_grants_suffice_for_strict_durability_and_purging(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p@dc1 -> r@dc1")
    page = (Path(__file__).parents[3] / "docs/reference/accounts.md").read_text(encoding="utf-8")
    documented = page.split("## MySQL 8.4")[1].split("```")[1].replace("10.%", "%").split(";\n")[:-1]
    await p.execute("REVOKE ALL, GRANT OPTION FROM primacy, primacy_reader", *documented, "FLUSH BINARY LOGS")
    await fleet.caught_up()
    cluster = Cluster(fleet, tmp_path)
    async with cluster.suite as suite:
        await cluster.settle()
        done = await cluster.set("strict")
        assert done.code == 0, done.err
        await cluster.protected(p, r)
        node = f"--nodes={suite.node(1).node}"
        done = await primacy("server", "purge-logs", p.endpoint, node)
        assert done.code == 0, done.err
        assert len(await p.query("SHOW BINARY LOGS")) == 1
        assert "command-grants" not in (await primacy("preflight", p.endpoint, "--output=json", node)).out


async def test_appliers_with_few_privileges_survive_the_release_of_waiting_commits(lab: Lab, tmp_path: Path) -> None:
    options = ("--rpl-semi-sync-source-timeout=86400000",)
    p, r = fleet = await lab.deploy("p -> r", semi_sync=True, options=options)
    await check_privileges(p, r)
    cluster = Cluster(fleet, tmp_path)
    async with cluster.suite:
        await cluster.settle()
        await r.execute("SET GLOBAL rpl_semi_sync_replica_enabled = OFF", "STOP REPLICA", "START REPLICA")
        commit = asyncio.create_task(p.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=90))
        await cluster.until(lambda: rows(r))  # It has the transaction, and has not acknowledged it.
        assert not commit.done()

        done = await cluster.set("strict")

        assert done.code == 0, done.err + cluster.suite.logs()
        await commit
        await insert(p, 2)
        await fleet.caught_up()
        assert await rows(r) == [1, 2]
