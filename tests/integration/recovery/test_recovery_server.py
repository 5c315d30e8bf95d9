"""What callers of the recovery service get over the wire: values, errors with their reasons, pages."""

from collections.abc import AsyncIterator
from copy import replace
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf import timestamp_pb2
from google.rpc import error_details_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_status import rpc_status
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1 import recovery_pb2_grpc

from services.recovery.api.recovery_server import ERROR_DOMAIN, ERRORS, SERVICE_NAME, RecoveryServicer
from services.recovery.core.model.finding import ConsensusLeader
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.forwarding import NEVER
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, dead_primary, running
from tests.support.recovery.topologies import CLUSTER, primary, replica

FAILED = "p"
NO_TIME = timestamp_pb2.Timestamp(seconds=10**14)
REQUEST = "0b8e4d3a-0000-4000-8000-0000000000aa"


class Served:
    """A node that is served, and a stub for it."""

    def __init__(self, node: Node, channel: grpc.aio.Channel) -> None:
        self.node = node
        self.channel = channel
        self.stub: Any = recovery_pb2_grpc.RecoveryServiceStub(channel)


@pytest_asyncio.fixture
async def served() -> AsyncIterator[Served]:
    node = Node(dead_primary())
    server = GrpcServer(ServiceSettings(), ERROR_DOMAIN, ERRORS, [SERVICE_NAME])
    port = server.listen("127.0.0.1:0")
    recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(RecoveryServicer(node.app), server.grpc)
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel, running(node):
        yield Served(node, channel)
    await server.grpc.stop(None)


async def refused(call: Any) -> tuple[grpc.StatusCode, str, dict[str, str]]:
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await call
    remote = parse_error(refusal.value)
    return remote.code, remote.reason, dict(remote.metadata)


async def test_recovery_is_started_watched_and_listed(served: Served) -> None:
    served.node.report_for_operator()
    started = await served.stub.StartRecovery(pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED, owner="ada"))
    assert (started.recovery.recovery_id, started.recovery.started_by) == (REQUEST, "ada")
    await served.node.closed()
    served.node.echo()
    states = [m.recovery.state async for m in served.stub.WatchRecovery(pb.WatchRecoveryRequest(recovery_id=REQUEST))]
    assert states == [pb.Recovery.STATE_SUCCEEDED]
    listed = await served.stub.ListRecoveries(pb.ListRecoveriesRequest(cluster="shop"))
    assert [each.recovery_id for each in listed.recoveries] == [REQUEST]
    got = (await served.stub.GetRecovery(pb.GetRecoveryRequest(recovery_id=REQUEST))).recovery
    assert got.successor == listed.recoveries[0].successor == "a:3306"
    assert not listed.recoveries[0].steps
    full = await served.stub.ListRecoveries(pb.ListRecoveriesRequest(view=pb.RECOVERY_VIEW_FULL))
    assert list(full.recoveries) == [got]
    assert [step.number for step in got.steps] == list(range(1, len(got.steps) + 1))
    assert [step.kind for step in got.steps][-1] == pb.STEP_KIND_VERIFY
    assert got.loss.state == pb.Loss.STATE_UNKNOWN


async def test_short_id_names_a_recovery(served: Served) -> None:
    request = pb.GetRecoveryRequest(recovery_id=REQUEST[:8].upper())
    assert (await refused(served.stub.GetRecovery(request)))[1] == "RECOVERY_UNKNOWN"
    served.node.report_for_operator()
    await served.stub.StartRecovery(pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED))
    await served.node.closed()
    served.node.echo()
    assert (await served.stub.GetRecovery(request)).recovery.recovery_id == REQUEST

    records = served.node.node_state.journal.records
    records[REQUEST.replace("aa", "bb")] = records[REQUEST]
    assert (await refused(served.stub.GetRecovery(request)))[1] == "INVALID_FIELD"


async def test_last_message_of_a_watch_is_the_result(served: Served) -> None:
    served.node.report_for_operator()
    await served.stub.StartRecovery(pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED))
    await served.node.closed()
    served.node.echo()
    records = served.node.node_state.journal.records
    closed = records[REQUEST]
    records[REQUEST] = replace(closed, open=True)
    states = []
    async for message in served.stub.WatchRecovery(pb.WatchRecoveryRequest(recovery_id=REQUEST)):
        states.append(message.recovery.state)
        records[REQUEST] = closed
        served.node.app.archive.note_change()
    assert states[-1] == pb.Recovery.STATE_SUCCEEDED


async def test_plan_of_the_wire_has_what_the_planner_says(served: Served) -> None:
    plan = (await served.stub.Plan(pb.PlanRequest(instance=FAILED))).plan
    assert (plan.cluster_id, plan.successor, plan.instance) == (CLUSTER, "a:3306", "p:3306")
    assert [each.verdict for each in plan.candidates] == [pb.CANDIDATE_VERDICT_CHOSEN, pb.CANDIDATE_VERDICT_ELIGIBLE]
    assert {step.state for step in plan.steps} == {pb.Step.STATE_PLANNED}


MALFORMED = [
    pytest.param("Plan", pb.PlanRequest(), "instance", id="no host"),
    pytest.param("Plan", pb.PlanRequest(instance="p:70000"), "instance", id="port"),
    pytest.param(
        "StartRecovery", pb.StartRecoveryRequest(instance=FAILED, request_id="me"), "request_id", id="request"
    ),
    pytest.param("StartRecovery", pb.StartRecoveryRequest(instance=FAILED, owner="a" * 1001), "owner", id="long name"),
    pytest.param("StartSwitchover", pb.StartSwitchoverRequest(cluster="shop", reason="\0"), "reason", id="control"),
    pytest.param("GetRecovery", pb.GetRecoveryRequest(), "recovery_id", id="no recovery id"),
    pytest.param("GetRecovery", pb.GetRecoveryRequest(recovery_id="x"), "recovery_id", id="recovery id"),
    pytest.param("ListRecoveries", pb.ListRecoveriesRequest(since_time=NO_TIME), "since_time", id="time"),
    pytest.param("ListRecoveries", pb.ListRecoveriesRequest(page_size=1001), "page_size", id="page size"),
    pytest.param("ListRecoveries", pb.ListRecoveriesRequest(page_token="x"), "page_token", id="page token"),
]


@pytest.mark.parametrize(("method", "request_message", "field"), MALFORMED)
async def test_malformed_field_is_named(served: Served, method: str, request_message: Any, field: str) -> None:
    code, reason, facts = await refused(getattr(served.stub, method)(request_message))
    assert (code, reason) == (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD")
    assert facts["field"] == field


async def test_unknown_things_are_not_found(served: Served) -> None:
    stub = served.stub
    calls = {
        "INSTANCE_UNKNOWN": stub.Plan(pb.PlanRequest(instance="nobody")),
        "RECOVERY_UNKNOWN": stub.GetRecovery(pb.GetRecoveryRequest(recovery_id=REQUEST)),
        "CLUSTER_UNKNOWN": stub.ListRecoveries(pb.ListRecoveriesRequest(cluster="nobody's")),
    }
    for reason, call in calls.items():
        assert (await refused(call))[:2] == (grpc.StatusCode.NOT_FOUND, reason)


async def test_start_is_refused_with_the_reason(served: Served) -> None:
    request = pb.StartRecoveryRequest(instance=FAILED)
    precondition = grpc.StatusCode.FAILED_PRECONDITION
    assert (await refused(served.stub.StartRecovery(request)))[:2] == (precondition, "NO_ACTIONABLE_FINDING")

    served.node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
    code, reason, facts = await refused(served.stub.StartRecovery(request))
    assert (code, reason, facts) == (precondition, "NOT_LEADER", {"leader": "node2", "endpoint": "n2:14053"})
    served.node.node_state.leadership = ConsensusLeader()
    assert (await refused(served.stub.StartRecovery(request)))[:2] == (grpc.StatusCode.UNAVAILABLE, "NO_LEADER")


async def test_no_candidate_is_told_per_replica(served: Served) -> None:
    fleet = FakeFleet(primary(), replica("a", promotion_rule=PromotionRule.MUST_NOT))
    served.node.node_state.replace_topology(fleet.snapshot())
    served.node.report_for_operator()
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await served.stub.StartRecovery(pb.StartRecoveryRequest(instance=FAILED))
    status = rpc_status.from_call(refusal.value)  # type: ignore[arg-type]  # AioRpcError has what it needs.
    failure = error_details_pb2.PreconditionFailure()
    assert any(detail.Unpack(failure) for detail in status.details)
    assert [(each.subject, each.description) for each in failure.violations] == [
        ("a:3306", "its promotion rule is must-not")
    ]


async def test_blockers_are_listed_with_their_reason(served: Served) -> None:
    served.node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
    served.node.find()
    blocked = (await served.stub.ListBlockers(pb.ListBlockersRequest(), metadata=(NEVER,))).blocked
    assert [(each.instance, each.blocker) for each in blocked] == [("p:3306", pb.BLOCKER_NOT_LEADER)]
    assert "n2:14053" in blocked[0].reason
    assert blocked[0].HasField("since_time")
    full = await served.stub.ListBlockers(pb.ListBlockersRequest(view=pb.BLOCKER_VIEW_FULL), metadata=(NEVER,))
    assert full.blocked[0].gates
    assert not blocked[0].gates


async def test_health_is_not_serving_until_somebody_says_so(served: Served) -> None:
    stub: Any = health_pb2_grpc.HealthStub(served.channel)
    answer = await stub.Check(health_pb2.HealthCheckRequest(service=SERVICE_NAME))
    assert answer.status == health_pb2.HealthCheckResponse.NOT_SERVING
