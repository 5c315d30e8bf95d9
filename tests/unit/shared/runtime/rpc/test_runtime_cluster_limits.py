"""Operators of some clusters: what a request changes decides, and what nobody can tell is refused."""

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import policy_pb2, recovery_pb2, recovery_pb2_grpc, topology_pb2
from primacy.topology.v1 import topology_pb2 as servers

from lab.nodes.certificates import trust_of, trust_state
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.process import user_name
from services.shared.runtime.rpc.authorization import named_by
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from tests.support.other_user import NOBODY, needs_root, relay_of

DB1, DB2 = "db1:3306", "db2"
CLUSTERS = {"db1:3306": "shop1", "shop1": "shop1", "db9:3306": "billing", "billing": "billing"}


@pytest.mark.parametrize(
    ("service", "request_", "names"),
    [
        ("recovery", recovery_pb2.StartSwitchoverRequest(cluster="shop1", successor=DB2), {"shop1", "db2:3306"}),
        ("recovery", policy_pb2.AcknowledgeRequest(cluster="shop1", reason="x"), {"shop1"}),
        ("recovery", policy_pb2.AcknowledgeRequest(cluster="shop1", recovery_id="r"), set()),
        ("recovery", policy_pb2.AcknowledgeRequest(cluster="shop1", all=True), set()),
        ("recovery", recovery_pb2.CancelRecoveryRequest(recovery_id="r"), set()),
        ("topology", topology_pb2.RepointRequest(instance=DB1, source=DB2), {"db1:3306", "db2:3306"}),
        ("registry", registry_pb2.BeginDowntimeRequest(cluster="c"), {"c"}),
        ("registry", registry_pb2.SetPoolRequest(name="p", instances=[DB1]), set()),
        ("registry", registry_pb2.SetClusterNameRequest(cluster="c", alias="shop9"), set()),
    ],
)
def test_clusters_that_a_request_names(service: str, request_: Message, names: set[str]) -> None:
    packages = {"registry": "consensus", "topology": "recovery"}
    package = f"primacy.{packages.get(service, service)}.v1.{service.title()}Service"
    method = f"/{package}/{request_.DESCRIPTOR.name.removesuffix('Request')}"
    assert set(named_by(method, request_)) == names


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Knows two clusters."""

    async def GetCluster(self, request: Any, context: Any) -> discovery_pb2.GetClusterResponse:
        if request.cluster not in CLUSTERS:
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown")
        return discovery_pb2.GetClusterResponse(cluster=servers.Cluster(alias=CLUSTERS[request.cluster]))


class Recovery(recovery_pb2_grpc.RecoveryServiceServicer):
    """Does whatever it is asked for."""

    async def StartSwitchover(self, request: Any, context: Any) -> recovery_pb2.StartSwitchoverResponse:
        return recovery_pb2.StartSwitchoverResponse()

    async def GetRecovery(self, request: Any, context: Any) -> recovery_pb2.GetRecoveryResponse:
        return recovery_pb2.GetRecoveryResponse(recovery=recovery_pb2.Recovery(cluster_id=request.recovery_id))

    async def CancelRecovery(self, request: Any, context: Any) -> recovery_pb2.CancelRecoveryResponse:
        return recovery_pb2.CancelRecoveryResponse()

    async def Acknowledge(self, request: Any, context: Any) -> policy_pb2.AcknowledgeResponse:
        return policy_pb2.AcknowledgeResponse()

    async def StartRebuild(self, request: Any, context: Any) -> recovery_pb2.StartRebuildResponse:
        return recovery_pb2.StartRebuildResponse()


@pytest.fixture
async def theirs() -> AsyncIterator[recovery_pb2_grpc.RecoveryServiceAsyncStub]:
    """A recovery service as a Unix user sees it who is an operator of `shop*`."""
    trust = trust_of(ServiceSettings(), trust_state({f"unix:{user_name(NOBODY)}": "operator@shop*"}))
    discovery = GrpcServer(ServiceSettings(), "discovery.primacy", {}, [])
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(Discovery(), discovery.grpc)  # type: ignore[abstract]
    known = f"127.0.0.1:{discovery.listen('127.0.0.1:0')}"
    recovery = GrpcServer(ServiceSettings(), "recovery.primacy", {}, [], trust=trust, discovery_endpoint=known)
    recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(Recovery(), recovery.grpc)  # type: ignore[abstract]
    port = recovery.listen("127.0.0.1:0")
    await discovery.start()
    await recovery.start()
    async with relay_of(NOBODY, f"127.0.0.1:{port}") as endpoint, open_channel(endpoint) as channel:
        yield recovery_pb2_grpc.RecoveryServiceStub(channel)
    await recovery.stop()
    await discovery.stop()


@needs_root
async def test_operator_of_some_clusters_changes_no_other(theirs: recovery_pb2_grpc.RecoveryServiceAsyncStub) -> None:
    await theirs.StartSwitchover(recovery_pb2.StartSwitchoverRequest(cluster="shop1", successor=DB1))
    for request, says in (
        (recovery_pb2.StartSwitchoverRequest(cluster="billing"), "belongs to the cluster billing"),
        (recovery_pb2.StartSwitchoverRequest(cluster="shop1", successor=DB2), "db2:3306"),
        (recovery_pb2.StartSwitchoverRequest(), "names no cluster"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=says) as error:
            await theirs.StartSwitchover(request)
        assert parse_error(error.value).reason == "CLUSTER_NOT_ALLOWED"
    await theirs.CancelRecovery(recovery_pb2.CancelRecoveryRequest(recovery_id="shop1"))
    with pytest.raises(grpc.aio.AioRpcError, match="belongs to the cluster billing"):
        await theirs.CancelRecovery(recovery_pb2.CancelRecoveryRequest(recovery_id="billing"))
    await theirs.Acknowledge(policy_pb2.AcknowledgeRequest(recovery_id="shop1"))
    with pytest.raises(grpc.aio.AioRpcError, match="belongs to the cluster billing"):
        await theirs.Acknowledge(policy_pb2.AcknowledgeRequest(recovery_id="billing"))
    with pytest.raises(grpc.aio.AioRpcError, match='"StartRebuild needs the role admin'):
        await theirs.StartRebuild(recovery_pb2.StartRebuildRequest())
