"""A replication group on real servers: read right, left alone, and its dead member's replica follows another member."""

from pathlib import Path

import grpc
import pytest
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.group import GROUP_NAME, form_group, group_primary, members_seen_by
from lab.nodes.outcome import ENDED_WELL, assert_conditions, assert_stays_outside_its_group, source_of
from lab.nodes.suite import Suite, SuiteNode
from services.shared.topology.convert import snapshot_from_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberRole, GroupMemberState
from services.shared.topology.snapshot import Cluster, TopologySnapshot

pytestmark = [pytest.mark.timeout(240), pytest.mark.mysql]
_NOT_ON_BOOT = "--loose-group-replication-start-on-boot=OFF"


def key_of(instance: LabInstance) -> InstanceKey:
    return InstanceKey.parse(instance.endpoint)


async def topology(node: SuiteNode) -> TopologySnapshot:
    response = await node.discovery.GetTopology(discovery_pb2.GetTopologyRequest(), timeout=10)
    return snapshot_from_proto(response.snapshot)


async def one_cluster(node: SuiteNode, primary: LabInstance, members: tuple[LabInstance, ...]) -> Cluster:
    """The only cluster, once discovery sees these members in their roles, online all of them."""
    seen = await topology(node)
    groups = {each: seen.instances[key_of(each)].group for each in members}
    states = {each.name: None if group is None else (group.role, group.state) for each, group in groups.items()}
    role = {True: GroupMemberRole.PRIMARY, False: GroupMemberRole.SECONDARY}
    assert states == {each.name: (role[each is primary], GroupMemberState.ONLINE) for each in members}
    for group in groups.values():
        assert group is not None
        assert (group.name, group.single_primary, bool(group.view_id)) == (GROUP_NAME, True, True)
        assert [member.key for member in group.members] == sorted(map(key_of, members))
    (cluster,) = seen.clusters.values()
    assert (cluster.primary, cluster.group_name) == (key_of(primary), GROUP_NAME)
    return cluster


async def recoveries(node: SuiteNode) -> list[recovery_pb2.Recovery]:
    """All recoveries, once each has ended."""
    found = list(await node.recoveries())
    assert found
    assert all(each.HasField("end_time") for each in found)
    return found


async def test_group_elects_by_itself_and_the_replica_of_its_dead_member_follows_another(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("a; b -> r; c")
    a, b, r, c = fleet["a"], fleet["b"], fleet["r"], fleet["c"]
    await form_group(a, b, c)
    async with Suite(fleet, tmp_path, nodes=1, seeds=[r.endpoint]) as suite:
        node = suite.node(1)

        async def seen(primary: LabInstance, *members: LabInstance) -> Cluster:
            return await eventually(
                lambda: one_cluster(node, primary, members),
                within=40,
                retry_on=(grpc.aio.AioRpcError, KeyError),
                message=suite.logs,
            )

        before = await seen(a, a, b, c)
        assert before.instance_count == 4
        await a.execute("INSERT INTO app.writes (id) VALUES (1)")
        await assert_conditions(node, set())
        assert not await node.findings()
        await b.execute(f"SELECT group_replication_set_as_primary('{b.server_uuid}')", timeout_s=30)
        moved = await seen(b, a, b, c)
        await eventually(lambda: directory_names(node, b), within=20, message=suite.logs)
        assert moved.cluster_id == before.cluster_id
        assert await source_of(r) == b.endpoint

        b.kill()
        (recovery,) = await eventually(
            lambda: recoveries(node), within=40, retry_on=grpc.aio.AioRpcError, message=suite.logs
        )
        assert recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_GROUP_MEMBER
        assert recovery.state in ENDED_WELL, recovery
        follows = next(each for each in (a, c) if each.endpoint == recovery.successor)
        await eventually(lambda: follows_now(r, follows), within=10)

        new = await eventually(lambda: elected(a, c), within=20)
        assert new is not None
        after = await seen(new, a, c)
        assert (after.cluster_id, after.instance_count) == (before.cluster_id, 4)
        await new.execute("INSERT INTO app.writes (id) VALUES (2)")
        await eventually(lambda: has_rows(r, 2), within=10)
        await eventually(lambda: directory_names(node, new), within=20, message=suite.logs)
        assert [each.kind for each in await recoveries(node)] == [recovery_pb2.RECOVERY_KIND_DEAD_GROUP_MEMBER]
        for member in (a, c):
            # What anybody but the group had changed there would have its own UUID.
            assert str(await member.variable("gtid_executed")).startswith(f"{GROUP_NAME}:1")
            assert "," not in str(await member.variable("gtid_executed"))
            assert await member.variable("super_read_only") == ("OFF" if member is new else "ON")
            assert set((await members_seen_by(member)).values()) == {"ONLINE"}


async def test_primary_that_restarts_outside_its_group_is_not_reopened(lab: Lab, tmp_path: Path) -> None:
    a, b = fleet = await lab.deploy("a; b")
    await form_group(a, b)
    await a.execute("INSERT INTO app.writes (id) VALUES (1)")
    async with Suite(fleet, tmp_path, nodes=1, seeds=[a.endpoint, b.endpoint]) as suite:
        node = suite.node(1)
        await eventually(lambda: directory_names(node, a), within=40, retry_on=grpc.aio.AioRpcError, message=suite.logs)

        a.kill()  # The other member has no majority, so the directory keeps this one.
        await a.shutdown()
        await a.start("--super-read-only=ON", f"--loose-group-replication-group-name={GROUP_NAME}", _NOT_ON_BOOT)
        await assert_stays_outside_its_group(suite, a)

        # An operator starts the group anew at the other member, and this one restarts writable.
        b.kill()
        await b.shutdown()
        await b.start("--super-read-only=ON")
        await form_group(b)
        await a.restart()
        await eventually(lambda: directory_names(node, b), within=40, message=suite.logs)


async def directory_names(node: SuiteNode, primary: LabInstance) -> bool:
    return list(await node.primaries()) == [primary.endpoint]


async def follows_now(replica: LabInstance, source: LabInstance) -> bool:
    return await source_of(replica) == source.endpoint


async def elected(*members: LabInstance) -> LabInstance | None:
    """The primary that these members agree on."""
    ports = {await group_primary(each) for each in members}
    return next((each for each in members if ports == {each.port}), None)


async def has_rows(instance: LabInstance, count: int) -> bool:
    return len(await instance.query("SELECT id FROM app.writes")) == count
