"""A gateway before a small discovery service."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from primacy.consensus.v1 import audit_pb2
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from lab.nodes.certificates import trust_of
from services.gateway.__main__ import serving
from services.gateway.settings import GatewaySettings
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import ClusterUnknown
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.security.callers import current_caller

DISCOVERY = "/primacy.discovery.v1.DiscoveryService"


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Knows one cluster, and notes who calls."""

    def __init__(self) -> None:
        self.callers: list[str] = []
        self.open_streams = 0

    async def GetCluster(self, request: Any, context: Any) -> discovery_pb2.GetClusterResponse:
        self.callers.append(current_caller().name)
        if request.cluster != "shop":
            raise ClusterUnknown(request.cluster)
        response = discovery_pb2.GetClusterResponse()
        response.cluster.alias = "shop"
        return response

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
        self.open_streams += 1
        try:
            for revision in (1, 2):
                yield discovery_pb2.WatchTopologyResponse(revision=revision)
            if request.cluster:
                raise ClusterUnknown(request.cluster)
        finally:
            self.open_streams -= 1

    async def ClearNames(self, request: Any, context: Any) -> discovery_pb2.ClearNamesResponse:
        self.callers.append(current_caller().name)
        return discovery_pb2.ClearNamesResponse()


@asynccontextmanager
async def gateway(
    discovery: Discovery,
    records: list[audit_pb2.AuditRecord] | None = None,
    trusted_proxies: Any = (),
    trust: TrustState | None = None,
    **tls: Path,
) -> AsyncIterator[tuple[int, int]]:
    """Run a gateway before a discovery service, and yield the ports of both."""

    async def send(found: Any) -> None:
        (records if records is not None else []).extend(found.records)

    of_service = ServiceSettings.model_validate(tls)
    server = GrpcServer(of_service, "discovery.primacy", {}, [], trust=trust_of(of_service, trust), audit=send)
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(discovery, server.grpc)
    behind = server.listen("127.0.0.1:0")
    await server.start()
    own = {"listen": "127.0.0.1:0", "discovery_endpoint": f"127.0.0.1:{behind}", "trusted_proxies": trusted_proxies}
    settings = GatewaySettings.model_validate({**own, **tls})
    async with serving(settings, trust_of(settings, trust)) as port:
        yield port, behind
    await server.stop()
