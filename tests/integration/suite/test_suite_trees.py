"""Replicas that have replicas of their own: their promotion, and their failure."""

from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import ended_of_kind, ended_recovery, source_of
from lab.nodes.suite import Suite
from lab.replication import execute_unlogged
from tests.support.lab_servers import FLAVORS, set_heartbeat
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.semi_sync_cluster import Cluster

pytestmark = pytest.mark.timeout(300)


async def insert_once_writable(server: LabInstance, number: int) -> None:
    """Commit as soon as a server allows it, as an application that retries without a pause."""

    async def is_open() -> bool:
        return await server.variable("read_only") in ("OFF", "0")

    await eventually(is_open, within=60)
    await server.execute(f"INSERT INTO app.writes (id) VALUES ({number})", timeout_s=40)


async def cluster_of(lab: Lab, directory: Path, topology: str, flavor: Flavor) -> Cluster:
    fleet = await lab.deploy(topology, flavor=flavor)
    return Cluster(fleet, directory, asynchronous=False)


def assert_acknowledges_before_promotion(recovery: pb.Recovery, replica: LabInstance) -> None:
    done = [(step.kind, step.instance) for step in recovery.steps if step.state == pb.Step.STATE_DONE]
    promotion = done.index((pb.STEP_KIND_PROMOTE, recovery.successor))
    assert (pb.STEP_KIND_CONFIGURE, replica.endpoint) in done[:promotion], recovery


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replica_of_the_candidate_acknowledges_after_failover(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    cluster = await cluster_of(lab, tmp_path, "p -> m(leaf)", flavor)
    p, m, leaf = cluster.fleet
    async with cluster.suite as suite:
        await cluster.settle()
        await cluster.protected(p, m)
        await insert(p, 1)

        p.kill()
        await insert_once_writable(m, 2)

        failover = await ended_recovery(suite, p)
        assert failover.state == pb.Recovery.STATE_SUCCEEDED, failover
        assert failover.HasField("outage"), failover
        assert_acknowledges_before_promotion(failover, leaf)
        await cluster.protected(m, leaf)


@pytest.mark.mariadb
async def test_replica_of_the_target_acknowledges_after_switchover(lab: Lab, tmp_path: Path) -> None:
    """The old primary is not started, so only the target's own replica can acknowledge."""
    cluster = await cluster_of(lab, tmp_path, "p -> m(leaf)", Flavor.MARIADB)
    p, m, leaf = cluster.fleet
    async with cluster.suite as suite:
        await cluster.settle()
        await cluster.protected(p, m)

        done = await cluster.run("switchover", f"--to={m.endpoint}", "--no-start")

        assert done.code == 0, done.out + done.err
        await insert(m, 1)
        assert_acknowledges_before_promotion(await ended_of_kind(suite, pb.RECOVERY_KIND_SWITCHOVER, p), leaf)


@pytest.mark.mariadb
async def test_replica_of_the_candidate_stands_in_for_a_sibling_that_cannot_log_in(lab: Lab, tmp_path: Path) -> None:
    cluster = await cluster_of(lab, tmp_path, "p -> m(leaf) r", Flavor.MARIADB)
    p, m, leaf, r = (cluster.fleet[name] for name in ("p", "m", "leaf", "r"))
    await p.execute("CREATE USER only_p IDENTIFIED BY 'secret'", "GRANT REPLICATION SLAVE ON *.* TO only_p")
    await cluster.fleet.caught_up()
    login = "CHANGE MASTER TO MASTER_USER = 'only_p', MASTER_PASSWORD = 'secret'"
    await r.execute("STOP REPLICA", login, "START REPLICA")
    async with cluster.suite as suite:
        await cluster.settle()
        await cluster.protected(p, m, r)
        done = await primacy("server", "rule", "set", r.endpoint, "must-not", f"--nodes={suite.node(1).node}")
        assert done.code == 0, done.err
        await suite.caught_up()
        await execute_unlogged(m, "DROP USER only_p")

        p.kill()
        await insert_once_writable(m, 1)

        failover = await ended_recovery(suite, p)
        assert list(failover.lost_replicas) == [r.endpoint], failover
        assert failover.HasField("outage"), failover
        await cluster.until(lambda: rows(leaf))


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_only_replica_of_a_hung_intermediate_primary_is_moved(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    """The replica has the stock heartbeat period, and its own timeout does not end during the test."""
    p, m, leaf = fleet = await lab.deploy("p -> m(leaf)", flavor=flavor)
    net_timeout = f"{'slave' if flavor is Flavor.MARIADB else 'replica'}_net_timeout"
    await leaf.execute(f"SET GLOBAL {net_timeout} = 600")
    await set_heartbeat(leaf, 30)
    # Not the default: it would replace the timers of the channel.
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite:
        await suite.settled(fleet)

        m.stop()
        await insert(p, 1)

        await eventually(lambda: rows(leaf), within=60, message=suite.logs)
        assert (await source_of(leaf), int(await leaf.variable(net_timeout))) == (p.endpoint, 600)
        assert (await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_INTERMEDIATE, m)).state == pb.Recovery.STATE_SUCCEEDED
