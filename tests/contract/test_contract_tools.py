"""The services through generic clients, and what another Unix user of a node's host may do: read."""

import asyncio
from collections.abc import Awaitable
from dataclasses import asdict
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2, consensus_pb2_grpc, registry_pb2, registry_pb2_grpc
from primacy.recovery.v1 import recovery_pb2, recovery_pb2_grpc

from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.roles import INTERNAL_SERVICES, REQUIRED, is_public
from services.shared.topology.key import InstanceKey
from tests.contract.conftest import Staging
from tests.contract.tools import Answer, Tool
from tests.support.other_user import NOBODY, needs_root, relay_of

pytestmark = [
    pytest.mark.mysql,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(600),  # Making grpcurl takes a minute or two, once.
]

DISCOVERY = "primacy.discovery.v1.DiscoveryService"
ANALYSIS = "primacy.analysis.v1.AnalysisService"
RECOVERY = "primacy.recovery.v1.RecoveryService"
GROUP = "primacy.consensus.v1.GroupService"
PRIMARIES = "primacy.consensus.v1.PrimaryService"
HEALTH = "grpc.health.v1.Health"
ERROR_INFO = "google.rpc.ErrorInfo"
BAD_REQUEST = "google.rpc.BadRequest"
NOWHERE = "nowhere:3306"
RECONCILE = "RECOVERY_KIND_RECONCILE"
"""It has applied the default durability."""


def kinds_of(listed):
    return {recovery["kind"] for recovery in listed.get("recoveries", [])}


def reason(answer: Answer) -> tuple[str, str]:
    """Return the code of a refusal and its reason."""
    return answer.code, answer.details[ERROR_INFO]["reason"]


@pytest.mark.parametrize(
    ("service", "names"),
    [
        pytest.param("discovery", {DISCOVERY}, id="discovery"),
        pytest.param("analysis", {ANALYSIS}, id="analysis"),
        pytest.param("recovery", {RECOVERY}, id="recovery"),
        pytest.param("consensus", {GROUP, PRIMARIES}, id="consensus"),
    ],
)
async def test_services_are_listed_by_reflection(
    reflecting_tool: Tool, staging: Staging, service: str, names: set[str]
) -> None:
    listed = set(await reflecting_tool.services(getattr(staging.leader, service)))
    assert names | {HEALTH} <= listed
    assert listed.isdisjoint(INTERNAL_SERVICES)


@pytest.mark.parametrize(
    ("service", "name"),
    [("discovery", DISCOVERY), ("analysis", ANALYSIS), ("recovery", RECOVERY), ("consensus", GROUP)],
)
async def test_every_service_tells_its_health(reflecting_tool: Tool, staging: Staging, service: str, name: str) -> None:
    for node in (staging.leader, *staging.followers):
        for asked in ("", name):
            answer = await reflecting_tool.call(getattr(node, service), f"{HEALTH}/Check", {"service": asked})
            assert answer.messages == ({"status": "SERVING"},), node


async def test_health_tells_who_leads(reflecting_tool: Tool, staging: Staging) -> None:
    for node in (staging.leader, *staging.followers):
        answer = await reflecting_tool.call(node.consensus, f"{HEALTH}/Check", {"service": "primacy.leader"})
        assert (answer.messages[0]["status"] == "SERVING") == (node == staging.leader)


async def test_topology_has_all_servers_and_their_edges_on_every_node(tool: Tool, staging: Staging) -> None:
    for node in (staging.leader, *staging.followers):
        (message,) = (await tool.call(node.discovery, f"{DISCOVERY}/GetTopology", {})).messages
        (cluster,) = message["snapshot"]["clusters"]
        assert cluster["primary"] == staging.primary
        instances = {each["endpoint"]: each for each in message["snapshot"]["instances"]}
        assert set(instances) == {staging.primary, *staging.replicas}
        for replica in staging.replicas:
            (channel,) = instances[replica]["channels"]
            assert (channel["source"], channel["ioState"]) == (staging.primary, "THREAD_STATE_ON")


async def test_one_cluster_is_found_by_its_id_and_its_alias(tool: Tool, staging: Staging) -> None:
    (listed,) = (await tool.call(staging.leader.discovery, f"{DISCOVERY}/ListClusters", {})).messages
    (cluster,) = listed["clusters"]
    for name in (cluster["clusterId"], cluster["alias"]):
        answer = await tool.call(staging.leader.discovery, f"{DISCOVERY}/GetTopology", {"cluster": name})
        assert len(answer.messages[0]["snapshot"]["instances"]) == 3


async def test_instances_come_in_pages(tool: Tool, staging: Staging) -> None:
    endpoints: list[str] = []
    request: dict[str, Any] = {"page_size": 2}
    while True:
        (page,) = (await tool.call(staging.leader.discovery, f"{DISCOVERY}/ListInstances", request)).messages
        endpoints += [each["endpoint"] for each in page["instances"]]
        if not page.get("nextPageToken"):
            break
        request["page_token"] = page["nextPageToken"]
    assert endpoints == sorted((staging.primary, *staging.replicas), key=InstanceKey.parse)


async def test_watches_begin_with_a_snapshot_and_show_life(tool: Tool, staging: Staging) -> None:
    watches = {
        f"{DISCOVERY}/WatchTopology": staging.leader.discovery,
        f"{ANALYSIS}/WatchFindings": staging.leader.analysis,
        f"{PRIMARIES}/WatchPrimaries": staging.followers[0].consensus,
    }
    calls = (tool.watch(endpoint, method, count=4) for method, endpoint in watches.items())
    topology, findings, directory = await asyncio.gather(*calls)

    first, *others = topology
    assert len(first["snapshot"]["instances"]) == 3
    assert all("progress" in message or "delta" in message for message in others)
    revisions = [int(message["revision"]) for message in topology]
    assert revisions == sorted(revisions)

    first, *others = findings  # A healthy topology has none.
    assert "changed" not in first
    assert "progress" not in first
    assert all(message["progress"] is True for message in others)

    assert staging.primary in [primary["endpoint"] for primary in directory[0]["changed"]]


async def test_explain_shows_the_rules_of_a_healthy_primary(tool: Tool, staging: Staging) -> None:
    request = {"instance": staging.primary}
    (message,) = (await tool.call(staging.leader.analysis, f"{ANALYSIS}/Explain", request)).messages
    (explanation,) = message["explanations"]
    assert explanation["finding"]["kind"] == "FINDING_KIND_NO_PROBLEM"
    counts = explanation["finding"]["counts"]
    assert (counts["replicas"], counts["valid"], counts["replicating"]) == (2, 2, 2)
    assert len(explanation["rules"]) > 15


async def test_a_plan_names_a_candidate_and_what_would_be_done_without_secrets(tool: Tool, staging: Staging) -> None:
    request = {"instance": staging.primary}
    answer = await tool.call(staging.leader.recovery, f"{RECOVERY}/Plan", request)
    plan = answer.messages[0]["plan"]
    assert plan["successor"] in staging.replicas
    assert {candidate["verdict"] for candidate in plan["candidates"]} >= {"CANDIDATE_VERDICT_CHOSEN"}
    assert all(candidate["reason"] for candidate in plan["candidates"])
    assert any(step.get("statements") for step in plan["steps"])
    assert staging.password not in repr(asdict(answer))


async def test_a_plan_changes_nothing(tool: Tool, staging: Staging) -> None:
    request = {"instance": staging.primary}
    assert (await tool.call(staging.leader.recovery, f"{RECOVERY}/Plan", request)).code == "ok"
    (listed,) = (await tool.call(staging.leader.recovery, f"{RECOVERY}/ListRecoveries", {})).messages
    assert kinds_of(listed) <= {RECONCILE}
    (refreshed,) = (
        await tool.call(staging.leader.discovery, f"{DISCOVERY}/Refresh", {"instance": staging.primary})
    ).messages
    assert refreshed["instance"]["readOnly"] is False


async def test_every_node_knows_the_primary_and_its_epoch(tool: Tool, staging: Staging) -> None:
    for node in (staging.leader, *staging.followers):
        (message,) = (await tool.call(node.consensus, f"{PRIMARIES}/ListPrimaries", {})).messages
        (primary,) = message["primaries"]
        assert (primary["endpoint"], primary["epoch"]) == (staging.primary, "1")


async def test_one_member_is_known_as_the_leader_to_all(tool: Tool, staging: Staging) -> None:
    for node in (staging.leader, *staging.followers):
        (message,) = (await tool.call(node.consensus, f"{GROUP}/GetStatus", {})).messages
        assert message["leader"]["apiEndpoint"] == staging.leader.consensus
        assert message["member"]["apiEndpoint"] == node.consensus
        assert (message["role"] == "ROLE_LEADER") == (node == staging.leader)


async def test_a_malformed_field_is_named(tool: Tool, staging: Staging) -> None:
    answer = await tool.call(staging.leader.discovery, f"{DISCOVERY}/Discover", {"instance": ":1"})
    assert reason(answer) == ("invalid_argument", "INVALID_FIELD")
    assert answer.details[ERROR_INFO]["domain"] == "discovery.primacy"
    (violation,) = answer.details[BAD_REQUEST]["fieldViolations"]
    assert violation["field"] == "instance"
    assert violation["description"]


@pytest.mark.parametrize(
    ("service", "method"),
    [
        pytest.param("discovery", f"{DISCOVERY}/ListInstances", id="discovery"),
        pytest.param("analysis", f"{ANALYSIS}/ListFindings", id="analysis"),
        pytest.param("recovery", f"{RECOVERY}/ListRecoveries", id="recovery"),
        pytest.param("consensus", f"{PRIMARIES}/ListPrimaries", id="consensus"),
    ],
)
async def test_a_page_token_from_elsewhere_is_refused(tool: Tool, staging: Staging, service: str, method: str) -> None:
    answer = await tool.call(getattr(staging.leader, service), method, {"page_token": "?"})
    assert reason(answer) == ("invalid_argument", "INVALID_FIELD")
    assert answer.details[BAD_REQUEST]["fieldViolations"][0]["field"] == "page_token"
    assert answer.details[ERROR_INFO]["domain"] == f"{service}.primacy"


@pytest.mark.parametrize(
    ("service", "method", "request_", "expected"),
    [
        pytest.param(
            "discovery", f"{DISCOVERY}/GetInstance", {"instance": NOWHERE}, "INSTANCE_UNKNOWN", id="discovery-instance"
        ),
        pytest.param(
            "discovery", f"{DISCOVERY}/GetTopology", {"cluster": "x"}, "CLUSTER_UNKNOWN", id="discovery-cluster"
        ),
        pytest.param(
            "analysis", f"{ANALYSIS}/Explain", {"instance": NOWHERE}, "INSTANCE_UNKNOWN", id="analysis-instance"
        ),
        pytest.param(
            "analysis", f"{ANALYSIS}/ListFindings", {"cluster": "x"}, "CLUSTER_UNKNOWN", id="analysis-cluster"
        ),
        pytest.param("recovery", f"{RECOVERY}/Plan", {"instance": NOWHERE}, "INSTANCE_UNKNOWN", id="recovery-instance"),
        pytest.param(
            "recovery",
            f"{RECOVERY}/GetRecovery",
            {"recovery_id": "00000000-0000-4000-8000-000000000000"},
            "RECOVERY_UNKNOWN",
            id="recovery-recovery",
        ),
        pytest.param(
            "consensus", f"{PRIMARIES}/GetPrimary", {"cluster": "x"}, "CLUSTER_UNKNOWN", id="consensus-cluster"
        ),
    ],
)
async def test_what_is_not_known_is_not_found(
    tool: Tool, staging: Staging, service: str, method: str, request_: dict[str, Any], expected: str
) -> None:
    answer = await tool.call(getattr(staging.leader, service), method, request_)
    assert reason(answer) == ("not_found", expected)
    assert answer.message


async def test_a_follower_answers_a_linearizable_read(tool: Tool, staging: Staging) -> None:
    request = {"cluster": "x"}
    answer = await tool.call(staging.followers[0].consensus, f"{PRIMARIES}/GetPrimary", request)
    assert reason(answer) == ("not_found", "CLUSTER_UNKNOWN")


async def test_a_follower_has_the_leader_answer(tool: Tool, staging: Staging) -> None:
    request = {"instance": staging.primary, "owner": "contract"}
    answer = await tool.call(staging.followers[0].recovery, f"{RECOVERY}/StartRecovery", request)
    assert reason(answer) == ("failed_precondition", "NO_ACTIONABLE_FINDING")


async def test_a_follower_names_the_leader_to_who_wants_that(tool: Tool, staging: Staging) -> None:
    request, headers = {"instance": staging.primary, "owner": "contract"}, ["primacy-forward: never"]
    answer = await tool.call(staging.followers[0].recovery, f"{RECOVERY}/StartRecovery", request, headers=headers)
    assert reason(answer) == ("failed_precondition", "NOT_LEADER")
    assert answer.details[ERROR_INFO]["metadata"]["endpoint"] == staging.leader.recovery


async def test_a_healthy_primary_is_not_recovered_from(tool: Tool, staging: Staging) -> None:
    request = {"instance": staging.primary, "owner": "contract"}
    answer = await tool.call(staging.leader.recovery, f"{RECOVERY}/StartRecovery", request)
    assert reason(answer) == ("failed_precondition", "NO_ACTIONABLE_FINDING")
    (listed,) = (await tool.call(staging.leader.recovery, f"{RECOVERY}/ListRecoveries", {})).messages
    assert kinds_of(listed) <= {RECONCILE}


async def assert_refused(call: Awaitable[Any], role: str) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    told = parse_error(error.value)
    assert (told.reason, told.metadata["required"]) == ("ROLE_MISSING", role), told.message


@needs_root
async def test_nothing_is_open_to_another_unix_user(staging: Staging) -> None:
    target = staging.replicas[0]
    for node in (staging.leader, staging.followers[0]):
        async with relay_of(NOBODY, node.consensus) as endpoint, open_channel(endpoint) as channel:
            group = consensus_pb2_grpc.GroupServiceStub(channel)
            await assert_refused(group.GetStatus(consensus_pb2.GetStatusRequest()), "viewer")
            registry = registry_pb2_grpc.RegistryServiceStub(channel)
            off = registry_pb2.SetSettingRequest(name="recoveries", value="off", reason="attack")
            await assert_refused(registry.SetSetting(off), "admin")
        async with relay_of(NOBODY, node.recovery) as endpoint, open_channel(endpoint) as channel:
            recovery = recovery_pb2_grpc.RecoveryServiceStub(channel)
            await assert_refused(recovery.ListBlockers(recovery_pb2.ListBlockersRequest()), "viewer")
            switchover = recovery_pb2.StartSwitchoverRequest(
                cluster=staging.primary, successor=target, validate_only=True
            )
            await assert_refused(recovery.StartSwitchover(switchover), "operator")


@needs_root
async def test_no_public_port_has_an_internal_service_for_a_caller_that_is_not_a_node(staging: Staging) -> None:
    # One method of each service: a caller that tries all of them is disconnected for flooding.
    internal = {method.split("/")[1]: method for method in REQUIRED if not is_public(method)}.values()
    for listener in asdict(staging.leader).values():
        async with relay_of(NOBODY, listener) as endpoint, open_channel(endpoint) as channel:
            raw: Any = channel
            codes = {method: await raw.unary_unary(method)(b"", timeout=30).code() for method in internal}
            assert codes == dict.fromkeys(internal, grpc.StatusCode.UNIMPLEMENTED)
        async with open_channel(listener) as channel:
            raw = channel
            statuses = await raw.unary_unary(f"/{HEALTH}/List")(b"", timeout=30)
            assert [service for service in INTERNAL_SERVICES if service.encode() in statuses] == []
