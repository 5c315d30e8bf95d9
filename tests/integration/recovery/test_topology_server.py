"""What callers of `TopologyService` get over the wire; servers and consensus are fakes."""

from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf import duration_pb2
from primacy.recovery.v1 import change_pb2, recovery_pb2, topology_pb2_grpc
from primacy.recovery.v1 import topology_pb2 as pb

from lab.nodes.registry_items import policy_item
from services.recovery.api.recovery_server import ERROR_DOMAIN, ERRORS, TOPOLOGY_SERVICE_NAME, topology_servicer
from services.recovery.core.model.finding import ConsensusLeader
from services.shared.registry.items import Scope
from services.shared.registry.policy import Mode
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from services.shared.topology.channel import ThreadState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, running
from tests.support.recovery.topologies import CLUSTER, READ, key, primary, replica

A, B = "a", "b"
REQUEST = "0b8e4d3a-0000-4000-8000-0000000000aa"
PRECONDITION = grpc.StatusCode.FAILED_PRECONDITION


class Served:
    """A node that is served, and a stub for it."""

    def __init__(self, node: Node, channel: grpc.aio.Channel) -> None:
        self.node = node
        self.stub: Any = topology_pb2_grpc.TopologyServiceStub(channel)


@pytest_asyncio.fixture
async def served() -> AsyncIterator[Served]:
    facts: dict[str, Any] = {"io_state": ThreadState.ON, "heartbeat_period": timedelta(seconds=1)}
    node = Node(FakeFleet(primary(reading=READ), replica("a", **facts), replica("b", **facts)))
    server = GrpcServer(ServiceSettings(), ERROR_DOMAIN, ERRORS, [TOPOLOGY_SERVICE_NAME])
    port = server.listen("127.0.0.1:0")
    servicer = topology_servicer(node.app.requests)
    topology_pb2_grpc.add_TopologyServiceServicer_to_server(servicer, server.grpc)
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel, running(node):
        yield Served(node, channel)
    await server.grpc.stop(None)


async def refused(call: Any) -> tuple[grpc.StatusCode, str, dict[str, str]]:
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await call
    remote = parse_error(refusal.value)
    return remote.code, remote.reason, dict(remote.metadata)


def relocation(**fields: Any) -> pb.RelocateRequest:
    return pb.RelocateRequest(**{"instance": A, "source": B, "owner": "ada", "reason": "a test", **fields})


async def test_plan_is_answered_by_every_node_and_is_what_is_carried_out(served: Served) -> None:
    node, lead = served.node, served.node.node_state.leadership
    node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
    plan = (await served.stub.Relocate(relocation(validate_only=True))).change
    assert (plan.recovery_id, plan.state, node.executor.commands) == (
        "",
        recovery_pb2.TopologyChange.STATE_UNSPECIFIED,
        [],
    )
    node.node_state.leadership = lead
    done = (await served.stub.Relocate(relocation(request_id=REQUEST))).change
    assert (done.recovery_id, done.state) == (REQUEST, recovery_pb2.TopologyChange.STATE_SUCCEEDED)
    assert [list(each.statements) for each in done.steps] == [list(each.statements) for each in plan.steps]
    assert (done.owner, done.reason) == ("ada", "a test")
    assert node.fleet.servers[key("a")].sources == (key("b"),)
    again = (await served.stub.Relocate(relocation(request_id=REQUEST))).change
    assert again.recovery_id == REQUEST
    assert len(node.executor.commands) == 1
    assert node.app.archive.recovery(REQUEST).started_by == "ada"


async def test_what_may_not_be_changed_is_not(served: Served) -> None:
    node = served.node
    code, reason, facts = await refused(served.stub.Relocate(relocation(source=A)))
    assert (code, reason, facts["refusal"]) == (PRECONDITION, "CHANGE_REFUSED", "SAME_INSTANCE")
    plan = (await served.stub.Relocate(relocation(source=A, validate_only=True))).change
    assert plan.refusal == change_pb2.CHANGE_REFUSAL_SAME_INSTANCE

    assert (await served.stub.Relocate(relocation())).change.state == recovery_pb2.TopologyChange.STATE_SUCCEEDED

    node.apply_registry(policy_item(Scope(instance=key("b")), mode=Mode.ADVISE))
    detach = pb.DetachRequest(instance=B)
    assert (await refused(served.stub.Detach(detach)))[:2] == (PRECONDITION, "POLICY")
    node.apply_registry(policy_item(Scope(CLUSTER), mode=Mode.OBSERVE))
    assert (await refused(served.stub.MoveUp(pb.MoveUpRequest(instance=A))))[:2] == (PRECONDITION, "POLICY")

    node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
    code, reason, facts = await refused(served.stub.Detach(detach))
    assert (code, reason, facts["endpoint"]) == (PRECONDITION, "NOT_LEADER", "n2:14053")


MALFORMED = [
    pytest.param("Relocate", pb.RelocateRequest(instance=A), "source", id="no target"),
    pytest.param("Detach", pb.DetachRequest(), "instance", id="no instance"),
    pytest.param("Detach", pb.DetachRequest(instance=A, request_id="me"), "request_id", id="request"),
    pytest.param("SkipTransaction", pb.SkipTransactionRequest(instance=A, channel="\0"), "channel", id="channel"),
    pytest.param("Detach", pb.DetachRequest(instance=A, reason="\x1b[2J"), "reason", id="escape sequence"),
    pytest.param(
        "MoveUp", pb.MoveUpRequest(instance=A, timeout=duration_pb2.Duration(seconds=61)), "timeout", id="timeout"
    ),
    pytest.param(
        "ChangeDelay", pb.ChangeDelayRequest(instance=A, delay=duration_pb2.Duration(nanos=5000)), "delay", id="delay"
    ),
]


@pytest.mark.parametrize(("method", "request_message", "field"), MALFORMED)
async def test_malformed_field_is_named(served: Served, method: str, request_message: Any, field: str) -> None:
    code, reason, facts = await refused(getattr(served.stub, method)(request_message))
    assert (code, reason, facts["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", field)


async def test_one_error_names_all_invalid_fields(served: Served) -> None:
    request = pb.RelocateRequest(request_id="me", instance="a:0", timeout=duration_pb2.Duration(seconds=61))
    with pytest.raises(grpc.aio.AioRpcError, match=r"request_id: .*; instance: .*; source: .*; timeout: "):
        await served.stub.Relocate(request)


async def test_owner_is_the_caller_by_default(served: Served) -> None:
    change = (await served.stub.Relocate(relocation(owner="", validate_only=True))).change
    assert change.owner.startswith("unix:")


async def test_unknown_instance_is_not_found(served: Served) -> None:
    nobody = "nobody"
    for call in (relocation(instance=nobody), relocation(source=nobody)):
        assert (await refused(served.stub.Relocate(call)))[:2] == (grpc.StatusCode.NOT_FOUND, "INSTANCE_UNKNOWN")
