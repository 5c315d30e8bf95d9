"""A node for the command line to talk to: real gRPC servers whose answers are set by the test."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.consensus.v1 import (
    audit_pb2,
    audit_pb2_grpc,
    consensus_pb2,
    consensus_pb2_grpc,
    primary_pb2,
    primary_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
)
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    health_pb2,
    health_pb2_grpc,
    incident_pb2,
    incident_pb2_grpc,
    planned_work_pb2,
    planned_work_pb2_grpc,
    policy_pb2,
    recovery_pb2,
    recovery_pb2_grpc,
    topology_pb2,
    topology_pb2_grpc,
)

from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import DomainError
from services.shared.runtime.rpc.grpc_server import GrpcServer

SILENCE = object()
FOLLOWER = consensus_pb2.GetStatusResponse(
    term=2, leader=consensus_pb2.Member(name="node9"), applied_index=9, group_version=MAX_GROUP_VERSION
)
"""The default status of a node."""


@dataclass
class FakeNode:
    """What a node responds.

    Attributes:
        answers: By name of the RPC: a message, a function of the request, an error to raise, for a stream a list of
            messages, or for a change a future.
        asked: Every request except `GetStatus`, with the name of its RPC, in order.
        down: Services that do not run.
    """

    node: NodeAddress
    answers: dict[str, Any] = field(default_factory=dict)
    asked: list[tuple[str, Any]] = field(default_factory=list)
    down: frozenset[Service] = frozenset()

    def answer(self, name: str, request: Any) -> Any:
        """Return what is set for an RPC, or raise it."""
        self.asked.append((name, request))
        value = self.answers[name]
        if isinstance(value, DomainError):
            raise value
        return value(request) if callable(value) else value

    async def stream(self, name: str, request: Any) -> AsyncIterator[Any]:
        """Yield what is set for a stream; at `SILENCE` say nothing any more."""
        for message in self.answer(name, request):
            if message is SILENCE:
                await asyncio.Event().wait()
            yield message


@contextlib.asynccontextmanager
async def running(node: FakeNode) -> AsyncIterator[FakeNode]:
    """Serve a node's services on its ports."""
    async with contextlib.AsyncExitStack() as stack:
        for service in Service:
            if service not in node.down:
                await stack.enter_async_context(_serving(node, service))
        yield node


@contextlib.asynccontextmanager
async def _serving(node: FakeNode, service: Service) -> AsyncIterator[None]:
    if service is Service.GATEWAY:
        async with await asyncio.start_server(_serve_health, node.node.host, node.node.base_port + service.value):
            yield
        return
    server = GrpcServer(ServiceSettings(), f"{service.label}.primacy", {}, [])
    _SERVICERS[service](node, server)
    server.listen(node.node.endpoint(service))
    await server.start()
    await server.set_all_serving(serving=True)
    try:
        yield
    finally:
        await server.grpc.stop(0)


async def _serve_health(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # A client that has timed out leaves without a request.
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


def _discovery(node: FakeNode, server: GrpcServer) -> None:
    class Servicer(discovery_pb2_grpc.DiscoveryServiceServicer):
        async def Discover(self, request: Any, _: Any) -> discovery_pb2.DiscoverResponse:
            return node.answer("Discover", request)  # type: ignore[no-any-return]

        async def GetTopology(self, request: Any, _: Any) -> discovery_pb2.GetTopologyResponse:
            return node.answer("GetTopology", request)  # type: ignore[no-any-return]

        async def ListClusters(self, request: Any, _: Any) -> discovery_pb2.ListClustersResponse:
            return node.answer("ListClusters", request)  # type: ignore[no-any-return]

        async def ListNames(self, request: Any, _: Any) -> discovery_pb2.ListNamesResponse:
            return node.answer("ListNames", request)  # type: ignore[no-any-return]

        async def ClearNames(self, request: Any, _: Any) -> discovery_pb2.ClearNamesResponse:
            return node.answer("ClearNames", request)  # type: ignore[no-any-return]

        async def Resolve(self, request: Any, _: Any) -> discovery_pb2.ResolveResponse:
            return node.answer("Resolve", request)  # type: ignore[no-any-return]

        async def WatchTopology(self, request: Any, _: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
            async for message in node.stream("WatchTopology", request):
                yield message

    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(Servicer(), server.grpc)  # type: ignore[abstract]


def _analysis(node: FakeNode, server: GrpcServer) -> None:
    class Servicer(analysis_pb2_grpc.AnalysisServiceServicer):
        async def Preflight(self, request: Any, _: Any) -> analysis_pb2.PreflightResponse:
            return node.answer("Preflight", request)  # type: ignore[no-any-return]

        async def ListFindings(self, request: Any, _: Any) -> analysis_pb2.ListFindingsResponse:
            return node.answer(f"ListFindings{request.page_token}", request)  # type: ignore[no-any-return]

        async def Explain(self, request: Any, _: Any) -> analysis_pb2.ExplainResponse:
            return node.answer(f"Explain {request.WhichOneof('subject')}", request)  # type: ignore[no-any-return]

    analysis_pb2_grpc.add_AnalysisServiceServicer_to_server(Servicer(), server.grpc)  # type: ignore[abstract]


def _recovery(node: FakeNode, server: GrpcServer) -> None:
    class Servicer(recovery_pb2_grpc.RecoveryServiceServicer):
        async def Plan(self, request: Any, _: Any) -> recovery_pb2.PlanResponse:
            return node.answer("Plan", request)  # type: ignore[no-any-return]

        async def GetEpoch(self, request: Any, _: Any) -> recovery_pb2.GetEpochResponse:
            return recovery_pb2.GetEpochResponse(epoch=3)

        async def StartRecovery(self, request: Any, _: Any) -> recovery_pb2.StartRecoveryResponse:
            return node.answer("StartRecovery", request)  # type: ignore[no-any-return]

        async def StartRejoin(self, request: Any, _: Any) -> recovery_pb2.StartRejoinResponse:
            return node.answer("StartRejoin", request)  # type: ignore[no-any-return]

        async def StartRebuild(self, request: Any, _: Any) -> recovery_pb2.StartRebuildResponse:
            return node.answer("StartRebuild", request)  # type: ignore[no-any-return]

        async def StartFailover(self, request: Any, _: Any) -> recovery_pb2.StartFailoverResponse:
            return node.answer("StartFailover", request)  # type: ignore[no-any-return]

        async def StartSwitchover(self, request: Any, _: Any) -> recovery_pb2.StartSwitchoverResponse:
            return node.answer("StartSwitchover", request)  # type: ignore[no-any-return]

        async def CancelRecovery(self, request: Any, _: Any) -> recovery_pb2.CancelRecoveryResponse:
            return node.answer("CancelRecovery", request)  # type: ignore[no-any-return]

        async def GetRecovery(self, request: Any, _: Any) -> recovery_pb2.GetRecoveryResponse:
            return node.answer("GetRecovery", request)  # type: ignore[no-any-return]

        async def ListRecoveries(self, request: Any, _: Any) -> recovery_pb2.ListRecoveriesResponse:
            return node.answer("ListRecoveries", request)  # type: ignore[no-any-return]

        async def Acknowledge(self, request: Any, _: Any) -> policy_pb2.AcknowledgeResponse:
            return node.answer("Acknowledge", request)  # type: ignore[no-any-return]

        async def GetPolicy(self, request: Any, _: Any) -> policy_pb2.GetPolicyResponse:
            return node.answer("GetPolicy", request)  # type: ignore[no-any-return]

        async def ListBlockers(self, request: Any, _: Any) -> recovery_pb2.ListBlockersResponse:
            return node.answer("ListBlockers", request)  # type: ignore[no-any-return]

        async def WatchRecovery(self, request: Any, _: Any) -> AsyncIterator[recovery_pb2.WatchRecoveryResponse]:
            async for message in node.stream("WatchRecovery", request):
                yield message

    class Health(health_pb2_grpc.HealthServiceServicer):
        async def GetHealth(self, request: Any, _: Any) -> health_pb2.GetHealthResponse:
            return node.answer(f"GetHealth{request.page_token}", request)  # type: ignore[no-any-return]

        async def Advise(self, request: Any, _: Any) -> health_pb2.AdviseResponse:
            return health_pb2.AdviseResponse(advice=[finding.advice for finding in request.findings])

    health_pb2_grpc.add_HealthServiceServicer_to_server(Health(), server.grpc)  # type: ignore[abstract]
    recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(Servicer(), server.grpc)  # type: ignore[abstract]
    incident_pb2_grpc.add_IncidentServiceServicer_to_server(_all_methods(node, incident_pb2.DESCRIPTOR), server.grpc)
    topology_pb2_grpc.add_TopologyServiceServicer_to_server(_all_methods(node, topology_pb2.DESCRIPTOR), server.grpc)
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(_all_methods(node, cluster_pb2.DESCRIPTOR), server.grpc)
    planned_work = _all_methods(node, planned_work_pb2.DESCRIPTOR)
    planned_work_pb2_grpc.add_PlannedWorkServiceServicer_to_server(planned_work, server.grpc)


def _all_methods(node: FakeNode, file: Any) -> Any:
    """Return a servicer of the only service in a proto file."""

    def method(name: str) -> Any:
        async def call(request: Any, _: Any) -> Any:
            answer = node.answer(name, request)
            return await answer if isinstance(answer, asyncio.Future) else answer

        return call

    (service,) = file.services_by_name.values()
    names = service.methods_by_name
    return SimpleNamespace(**{name: method(name) for name in names})


def _consensus(node: FakeNode, server: GrpcServer) -> None:
    class Group(consensus_pb2_grpc.GroupServiceServicer):
        async def GetStatus(self, request: Any, _: Any) -> consensus_pb2.GetStatusResponse:
            return node.answers.get("GetStatus", FOLLOWER)  # type: ignore[no-any-return]

    class Registry(registry_pb2_grpc.RegistryServiceServicer):
        async def ListPolicies(self, request: Any, _: Any) -> registry_pb2.ListPoliciesResponse:
            return node.answer("ListPolicies", request)  # type: ignore[no-any-return]

    class Primaries(primary_pb2_grpc.PrimaryServiceServicer):
        async def GetPrimary(self, request: Any, _: Any) -> primary_pb2.GetPrimaryResponse:
            return node.answer("GetPrimary", request)  # type: ignore[no-any-return]

        async def ListPrimaries(self, request: Any, _: Any) -> primary_pb2.ListPrimariesResponse:
            return node.answer("ListPrimaries", request)  # type: ignore[no-any-return]

        async def WatchPrimaries(self, request: Any, _: Any) -> AsyncIterator[primary_pb2.WatchPrimariesResponse]:
            async for message in node.stream("WatchPrimaries", request):
                yield message

    audit_pb2_grpc.add_AuditServiceServicer_to_server(_all_methods(node, audit_pb2.DESCRIPTOR), server.grpc)
    consensus_pb2_grpc.add_GroupServiceServicer_to_server(Group(), server.grpc)  # type: ignore[abstract]
    primary_pb2_grpc.add_PrimaryServiceServicer_to_server(Primaries(), server.grpc)  # type: ignore[abstract]
    registry_pb2_grpc.add_RegistryServiceServicer_to_server(Registry(), server.grpc)  # type: ignore[abstract]


_SERVICERS = {
    Service.DISCOVERY: _discovery,
    Service.ANALYSIS: _analysis,
    Service.RECOVERY: _recovery,
    Service.CONSENSUS: _consensus,
}
