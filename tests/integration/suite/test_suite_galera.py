"""A Galera cluster on real servers: one cluster of writers, whose asynchronous replica is never promoted beside it."""

from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.galera import form_galera
from lab.nodes.outcome import ENDED_WELL, assert_conditions, assert_stays_outside_its_group, source_of
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import is_replicating
from services.shared.topology.convert import snapshot_from_proto
from services.shared.topology.snapshot import Cluster
from tests.support.recovery.lab_world import is_writable, rows

pytestmark = [pytest.mark.timeout(240), pytest.mark.mariadb]


async def one_cluster(node: SuiteNode, count: int) -> Cluster:
    """The only cluster, once discovery sees all its instances."""
    response = await node.discovery.GetTopology(discovery_pb2.GetTopologyRequest(), timeout=10)
    (cluster,) = snapshot_from_proto(response.snapshot).clusters.values()
    assert cluster.instance_count == count
    assert cluster.primary is not None
    return cluster


async def ended(node: SuiteNode) -> list[recovery_pb2.Recovery]:
    """All recoveries, once each has ended."""
    found = list(await node.recoveries())
    assert found
    assert all(each.HasField("end_time") for each in found)
    return found


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == list(numbers)


async def test_replica_of_a_dead_member_follows_a_living_one(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("a; b -> r; c", flavor=Flavor.MARIADB)
    a, b, r, c = fleet["a"], fleet["b"], fleet["r"], fleet["c"]
    galera = await form_galera(a, b, c)
    await a.execute("INSERT INTO app.writes (id) VALUES (1)")
    await eventually(lambda: has(r, 1), within=20)
    async with Suite(fleet, tmp_path, nodes=1, seeds=[each.endpoint for each in fleet]) as suite:
        node = suite.node(1)
        before = await eventually(
            lambda: one_cluster(node, 4), within=40, retry_on=(grpc.aio.AioRpcError, ValueError), message=suite.logs
        )
        await eventually(lambda: published(node), within=20, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        await c.execute("CREATE TABLE app.more (id INT PRIMARY KEY)")
        await assert_conditions(node, set())

        b.kill()
        (recovery,) = await eventually(
            lambda: ended(node), within=40, retry_on=grpc.aio.AioRpcError, message=suite.logs
        )
        assert recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_GROUP_MEMBER, recovery
        assert recovery.state in ENDED_WELL, recovery
        follows = next(each for each in (a, c) if each.endpoint == recovery.successor)
        assert await source_of(r) == follows.endpoint
        assert not await is_writable(r)
        # The cluster takes writes again once it has put the dead member out, later than the replica has moved.
        await eventually(lambda: writes(c, 2), within=40, retry_on=pymysql.err.MySQLError)
        await eventually(lambda: has(r, 1, 2), within=10)

        # It returns, and takes writes beside the others: nobody fences it.
        await galera.start(b)
        after = await eventually(lambda: one_cluster(node, 4), within=20, retry_on=ValueError, message=suite.logs)
        assert after.cluster_id == before.cluster_id
        await b.execute("INSERT INTO app.writes (id) VALUES (3)")
        await eventually(lambda: has(r, 1, 2, 3), within=10)
        assert await is_replicating(r)
        assert [each.kind for each in await ended(node)] == [recovery_pb2.RECOVERY_KIND_DEAD_GROUP_MEMBER]
        assert all([await is_writable(each) for each in (a, b, c)])


async def test_member_that_restarts_without_galera_is_not_reopened(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("a; b", flavor=Flavor.MARIADB)
    await form_galera(*fleet)
    async with Suite(fleet, tmp_path, nodes=1, seeds=[member.endpoint for member in fleet]) as suite:
        node = suite.node(1)
        await eventually(
            lambda: one_cluster(node, 2), within=40, retry_on=(grpc.aio.AioRpcError, ValueError), message=suite.logs
        )
        await eventually(lambda: published(node), within=20, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        primaries = await node.primaries()
        (primary,) = (member for member in fleet if member.endpoint in primaries)

        for member in fleet:  # No other member takes its place in the directory.
            member.kill()
        await primary.shutdown()
        await primary.start("--read-only=ON")

        await assert_stays_outside_its_group(suite, primary)


async def writes(instance: LabInstance, number: int) -> bool:
    await instance.execute(f"INSERT IGNORE INTO app.writes (id) VALUES ({number})")
    return True


async def published(node: SuiteNode) -> bool:
    return len(await node.primaries()) == 1
