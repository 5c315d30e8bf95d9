"""Discovery with a store in MySQL: write probes, what the group has agreed on, and what was, on one lab of servers."""

import uuid
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.consensus.v1 import registry_pb2 as registry
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.topology.v1 import topology_pb2

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.config.nodes import Service
from services.shared.topology.convert import instance_from_proto, key_from_proto

pytestmark = [pytest.mark.timeout(240), pytest.mark.mysql]

OK, BLOCKED = topology_pb2.WRITE_PROBE_STATE_OK, topology_pb2.WRITE_PROBE_STATE_BLOCKED


def at(instance: LabInstance) -> str:
    return instance.endpoint


def said() -> dict[str, Any]:
    return {"request_id": str(uuid.uuid4()), "owner": "ann", "reason": "a test"}


def settings(fleet: Fleet) -> dict[str, str]:
    store, root = fleet["store"], fleet.credentials.root
    return {
        "PRIMACY_DISCOVERY_STORE_URL": f"mysql+pymysql://{root.user}:{root.password}@{store.endpoint}/discovery",
        "PRIMACY_DISCOVERY_STORE_DELAY": "100ms",
        "PRIMACY_DISCOVERY_WRITE_PROBE_TABLE": "app.probe",
        "PRIMACY_DISCOVERY_WRITE_PROBE_TIMEOUT": "300ms",
        "PRIMACY_DISCOVERY_SEEDS": f'["{fleet["p"].endpoint}"]',
    }


async def test_store_in_mysql_keeps_what_write_probes_and_the_registry_went_along_with(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r; store")
    await fleet["store"].execute("CREATE DATABASE discovery")
    await fleet["p"].execute(
        "CREATE TABLE app.probe (id INT PRIMARY KEY, written TIMESTAMP(6))",
        "GRANT INSERT, DELETE ON app.probe TO 'primacy_reader'@'%'",
    )
    seeds = [fleet["p"].endpoint]
    async with Suite(fleet, tmp_path, nodes=1, policy="observe", seeds=seeds, settings=settings(fleet)) as suite:
        node = suite.node(1)
        await writes_are_probed(node, fleet, suite)
        await what_is_agreed_on_shows_and_ends(node, fleet, suite)
        await what_was_survives_the_process(node, fleet, suite)


async def seen(node: SuiteNode, instance: LabInstance) -> topology_pb2.Instance:
    return (await node.instances())[instance.endpoint]


async def write_state(node: SuiteNode, instance: LabInstance, wanted: int) -> bool:
    return (await seen(node, instance)).grey.write_state == wanted


async def writes_are_probed(node: SuiteNode, fleet: Fleet, suite: Suite) -> None:
    p, r = fleet["p"], fleet["r"]
    patient: dict[str, Any] = {"retry_on": (grpc.aio.AioRpcError, KeyError), "message": suite.logs}
    await eventually(lambda: write_state(node, p, OK), within=40, **patient)
    assert (await seen(node, r)).grey.write_state == topology_pb2.WRITE_PROBE_STATE_UNSPECIFIED
    with p.connect(account=p.credentials.root) as blocker, blocker.cursor() as cursor:
        cursor.execute("LOCK TABLES app.probe READ")
        await eventually(lambda: write_state(node, p, BLOCKED), within=20, **patient)
        assert instance_from_proto(await seen(node, p)).fails_writes
        cursor.execute("UNLOCK TABLES")
    await eventually(lambda: write_state(node, p, OK), within=20, **patient)
    assert not instance_from_proto(await seen(node, p)).fails_writes


async def what_is_agreed_on_shows_and_ends(node: SuiteNode, fleet: Fleet, suite: Suite) -> None:
    r = fleet["r"]
    await node.registry.SetTag(registry.SetTagRequest(instance=at(r), name="size", value="big", **said()))
    await node.registry.SetPromotionRule(
        registry.SetPromotionRuleRequest(instance=at(r), rule=topology_pb2.PROMOTION_RULE_MUST_NOT, **said())
    )
    short = Duration(seconds=3)
    await node.registry.BeginDowntime(registry.BeginDowntimeRequest(instance=at(r), duration=short, **said()))

    async def shows(*, downtime: bool) -> bool:
        found = await seen(node, r)
        assert [(tag.name, tag.value) for tag in found.tags] == [("size", "big")]
        assert found.promotion_rule == topology_pb2.PROMOTION_RULE_MUST_NOT
        return found.HasField("downtime") is downtime

    await eventually(lambda: shows(downtime=True), within=3, message=suite.logs)
    await eventually(lambda: shows(downtime=False), within=15, message=suite.logs)


async def history(node: SuiteNode, instance: LabInstance) -> list[pb.HistoryEvent]:
    response = await node.discovery.ListHistory(pb.ListHistoryRequest(instance=at(instance)), timeout=5)
    return list(response.events)


async def what_was_survives_the_process(node: SuiteNode, fleet: Fleet, suite: Suite) -> None:
    p, r = fleet["p"], fleet["r"]
    before = Timestamp()
    before.GetCurrentTime()
    await r.execute("STOP REPLICA", "RESET REPLICA ALL")

    async def became_primary() -> bool:
        return [event.kind for event in await history(node, r)][:1] == [pb.HISTORY_KIND_BECAME_PRIMARY]

    await eventually(became_primary, within=20, message=suite.logs)
    kept = await history(node, r)
    assert kept[-1].kind == pb.HISTORY_KIND_APPEARED
    first_seen = (await seen(node, r)).first_seen_time
    process = node.processes[Service.DISCOVERY]
    process.kill()
    r.kill()  # Whom nobody can read any more is known from the store alone.
    process.start()

    async def remembered() -> topology_pb2.Instance:
        return await seen(node, r)

    found = await eventually(remembered, within=40, retry_on=(grpc.aio.AioRpcError, KeyError), message=suite.logs)
    assert (found.first_seen_time, found.server_uuid) == (first_seen, r.server_uuid)
    assert not found.reading.last_check_valid
    assert [event.kind for event in await history(node, r)][-len(kept) :] == [event.kind for event in kept]
    answer = await node.discovery.GetTopology(pb.GetTopologyRequest(at_time=before), timeout=5)
    assert answer.reconstructed
    past = {key_from_proto(each.endpoint).port: each for each in answer.snapshot.instances}
    assert [key_from_proto(channel.source).port for channel in past[r.port].channels] == [p.port]
    rows = await fleet["store"].query("SELECT COUNT(*) AS count FROM discovery.discovery_instance")
    assert int(rows[0]["count"]) == 2
