"""From the finding to the action, kind by kind, on real servers and real processes: each ends in a record that tells.

One fleet serves a whole story: what one recovery leaves behind is what the next one finds.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import grpc
import pymysql
import pytest
from google.protobuf.json_format import MessageToJson
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.topology.v1 import topology_pb2

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import ENDED_WELL, fence_of, is_writable, source_of, writable
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import is_replicating, replicate
from tests.support.recovery.lab_world import insert, rows

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(420)]

ENABLED = {
    "recover_read_only_primary": True,
}
QUICK = {
    "PRIMACY_ANALYSIS_REASONABLE_REPLICATION_LAG": "2s",
}


async def closed(suite: Suite, kind: pb.RecoveryKind.ValueType, failed: LabInstance) -> pb.Recovery:
    """Wait until the newest recovery of a kind of an instance has ended; return it, whose story must be complete."""

    async def over() -> pb.Recovery | None:
        about = [each for each in await suite.node(1).recoveries() if each.instance == failed.endpoint]
        found = next((each for each in about if each.kind == kind), None)
        return found if found is not None and found.HasField("end_time") else None

    recovery = await eventually(over, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert recovery is not None
    assert_tells_its_story(recovery)
    return recovery


def assert_tells_its_story(recovery: pb.Recovery) -> None:
    """Check that nothing of a record is left open: who began it, why, each step, how it ended."""
    text = MessageToJson(recovery)
    assert recovery.started_by == "automatic", text
    assert recovery.steps, text
    begun = [step for step in recovery.steps if step.kind != pb.STEP_KIND_LOCK_OUT]
    assert all(step.state > pb.Step.STATE_RUNNING for step in begun), text
    assert all(step.outcome or step.error for step in recovery.steps if step.state != pb.Step.STATE_DONE), text
    assert recovery.state in ENDED_WELL or recovery.error, text


async def seen(suite: Suite, holds: Callable[[dict[str, topology_pb2.Instance]], bool]) -> None:
    """Wait until the node's own topology is so."""

    async def is_so() -> bool:
        return holds(await suite.node(1).instances())

    await eventually(is_so, within=30, retry_on=(KeyError, grpc.aio.AioRpcError), message=suite.logs)


async def follows(replica: LabInstance, source: LabInstance) -> bool:
    return await source_of(replica) == source.endpoint


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == list(numbers)


async def test_every_kind_but_the_failover_goes_from_its_finding_to_its_action(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> i(r s) x", behind_proxies=True)
    # Not the default: a promoted co-primary would lose its channel.
    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=QUICK, asynchronous=True) as suite:
        await suite.set_policy(**ENABLED)
        await suite.settled(fleet)
        await insert(fleet["p"], 1)
        await insert(fleet["p"], 2)
        for story in STORIES:
            await story(suite, fleet)
            print(f"{story.__name__}: done")


async def intermediate_is_dead(suite: Suite, fleet: Fleet) -> None:
    """Its replicas follow its sibling; it comes back as a replica like any other."""
    i, x = fleet["i"], fleet["x"]
    await fleet.caught_up()
    i.kill()
    recovery = await closed(suite, pb.RECOVERY_KIND_DEAD_INTERMEDIATE, i)
    assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
    assert recovery.successor == x.endpoint, MessageToJson(recovery)
    await insert(fleet["p"], 3)
    for replica in (fleet["r"], fleet["s"]):
        assert await follows(replica, x)
        await eventually(partial(has, replica, 1, 2, 3), within=20)
    await i.start()
    await eventually(partial(is_replicating, i), within=20)
    await suite.caught_up()


async def primary_is_read_only(suite: Suite, fleet: Fleet) -> None:
    """Somebody left it so: it takes writes again, and is not fought over when it happens once more."""
    p = fleet["p"]
    await p.execute("SET GLOBAL super_read_only = ON")
    recovery = await closed(suite, pb.RECOVERY_KIND_READ_ONLY_PRIMARY, p)
    assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
    assert await is_writable(p)
    await insert(p, 4)
    await p.execute("SET GLOBAL super_read_only = ON")
    await eventually(lambda: blocked_by(suite.node(1), pb.BLOCKER_ANTI_FLAPPING), within=20, message=suite.logs)
    await p.execute("SET GLOBAL read_only = OFF")


async def blocked_by(node: SuiteNode, blocker: pb.Blocker.ValueType) -> bool:
    answer = await node.recovery.ListBlockers(pb.ListBlockersRequest(), timeout=5)
    return blocker in [each.blocker for each in answer.blocked]


async def replicas_connect_anew(suite: Suite, fleet: Fleet) -> None:
    """Nobody reaches the primary, whose replicas lag: they find out for themselves whom they lost."""
    p, replicas = fleet["p"], (fleet["i"], fleet["x"])

    async def connections() -> set[int]:
        dumps = await p.query("SELECT ID AS id FROM performance_schema.processlist WHERE COMMAND LIKE 'Binlog Dump%'")
        return {int(each["id"]) for each in dumps}

    holding = [await asyncio.to_thread(each.connect, account=fleet.credentials.root) for each in replicas]
    for connection in holding:
        with connection.cursor() as cursor:
            cursor.execute("LOCK TABLES app.writes READ")
    await insert(p, 5)
    await seen(suite, lambda known: all(lag_s(known[each.endpoint]) > 2 for each in replicas))
    before = await connections()
    await p.network.hang()
    recovery = await closed(suite, pb.RECOVERY_KIND_RECONNECT, p)
    assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
    assert {step.instance for step in recovery.steps} == {each.endpoint for each in replicas}, recovery.candidates
    await eventually(lambda: anew(connections, before), within=20)
    for connection in holding:
        connection.close()
    await p.network.heal()
    for replica in replicas:
        await eventually(partial(has, replica, 1, 2, 3, 4, 5), within=20)
        assert await is_replicating(replica)
    assert await writable(tuple(fleet)) == [p]


def lag_s(instance: topology_pb2.Instance) -> float:
    return max((channel.lag.ToTimedelta().total_seconds() for channel in instance.channels), default=0.0)


async def anew(connections: Callable[[], Awaitable[set[int]]], before: set[int]) -> bool:
    now = await connections()
    return len(now) == len(before) and not now & before


async def co_primary_is_dead(suite: Suite, fleet: Fleet) -> None:
    """The other one takes over; the dead one comes back writable, is fenced, and the pair replicates both ways."""
    p, x = fleet["p"], fleet["x"]
    await replicate(p, x)
    await eventually(partial(is_replicating, p), within=20)
    instance = x.endpoint
    request = registry_pb2.BeginDowntimeRequest(
        request_id=str(uuid.uuid4()), owner="me", reason="test", instance=instance
    )
    request.duration.FromSeconds(3600)
    await suite.node(1).registry.BeginDowntime(request, timeout=5)
    await suite.caught_up()
    p.kill()
    recovery = await closed(suite, pb.RECOVERY_KIND_DEAD_CO_PRIMARY, p)

    async def has_no_downtime() -> bool:
        return not (await suite.node(1).instances())[x.endpoint].HasField("downtime")

    await eventually(has_no_downtime, within=20, message="its promotion ends the downtime")
    assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
    assert recovery.successor == x.endpoint, MessageToJson(recovery)
    assert await writable([each for each in fleet if each is not p]) == [x]
    await insert(x, 6)
    for name in ("i", "r", "s"):
        await eventually(partial(has, fleet[name], 1, 2, 3, 4, 5, 6), within=20)

    await p.start()

    async def fenced() -> bool:
        return not await is_writable(p)

    await eventually(fenced, within=30, retry_on=pymysql.err.MySQLError, message=suite.logs)
    former = await fence_of(suite, p)
    assert_tells_its_story(former)
    assert former.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(former)
    await eventually(partial(has, p, 1, 2, 3, 4, 5, 6), within=20)
    assert await writable(tuple(fleet)) == [x]


async def co_primary_that_was_read_only_is_dead(suite: Suite, fleet: Fleet) -> None:
    """The cluster has its primary still: no server is promoted, and no consumer learns of a new epoch."""
    p, x, node = fleet["p"], fleet["x"], suite.node(1)
    await seen(suite, lambda known: known[p.endpoint].read_only and known[x.endpoint].co_primary)
    before = (await node.primaries())[x.endpoint].epoch
    everything = policy_pb2.AcknowledgeRequest(
        all=True, owner="me", reason="so that only the facts keep a recovery back"
    )
    await node.recovery.Acknowledge(everything, timeout=5)
    p.kill()

    async def left_alone() -> bool:
        blocked = (await node.recovery.ListBlockers(pb.ListBlockersRequest(), timeout=5)).blocked
        return any(each.instance == p.endpoint and "its co-primary" in each.reason for each in blocked)

    await eventually(left_alone, within=20, message=suite.logs)
    assert (await node.primaries())[x.endpoint].epoch == before
    assert await writable([each for each in fleet if each is not p]) == [x]


STORIES = (
    intermediate_is_dead,
    primary_is_read_only,
    replicas_connect_anew,
    co_primary_is_dead,
    co_primary_that_was_read_only_is_dead,
)
