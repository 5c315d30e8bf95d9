"""Client of the discovery service on this node, which passes each request on to the other nodes."""

from collections.abc import Sequence
from typing import Final

import grpc
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.topology.v1.topology_pb2 import Cluster, SchemaComparison

from services.recovery.core.model.errors import DeclarationRefused
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.paging import MAX_PAGE_SIZE
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.callers import forwarded_caller
from services.shared.topology.convert import instance_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_SCHEMAS_TIMEOUT_S: Final = 18.0
"""With a wait of 10 s for the rows, this is below the default timeout of `primacy verify`."""
_TIMEOUT_S: Final = 8.0
"""Discovery waits up to 5 s for the other nodes."""
_CLUSTER_TIMEOUT_S: Final = 30.0
_REFRESH_TIMEOUT_S: Final = 2.0


class DiscoveryClient:
    """Implements `Monitoring` and `Refresh`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)

    async def forget(self, endpoint: InstanceKey) -> bool:
        request = discovery_pb2.ForgetRequest(instance=str(endpoint))
        try:
            await self._stub.Forget(request, timeout=_TIMEOUT_S, metadata=forwarded_caller())
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return False
            raise DependencyUnavailable("discovery", parse_error(error).message) from None
        return True

    async def list_clusters(self) -> Sequence[Cluster]:
        request, clusters = discovery_pb2.ListClustersRequest(page_size=MAX_PAGE_SIZE), list[Cluster]()
        while True:
            try:
                page = await self._stub.ListClusters(request, timeout=_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                raise DependencyUnavailable("discovery", parse_error(error).message) from None
            clusters += page.clusters
            if not page.next_page_token:
                return clusters
            request.page_token = page.next_page_token

    async def read_schemas(self, cluster_id: str) -> Sequence[SchemaComparison]:
        """Compare the schemas of a cluster now. After a timeout, discovery still completes that for its readiness."""
        request = discovery_pb2.InspectRequest(cluster=cluster_id)
        try:
            return list((await self._stub.Inspect(request, timeout=_SCHEMAS_TIMEOUT_S)).schemas)
        except grpc.aio.AioRpcError:
            return []

    async def discover(self, endpoint: InstanceKey) -> str:
        try:
            await self._stub.Discover(discovery_pb2.DiscoverRequest(instance=str(endpoint)), timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return parse_error(error).message
        return ""

    async def find_cluster(self, seed: InstanceKey) -> str:
        """Discover a server for the caller, and return the ID of its cluster; or raise `DeclarationRefused`."""
        request = discovery_pb2.DiscoverRequest(instance=str(seed))
        try:
            response = await self._stub.Discover(request, timeout=_CLUSTER_TIMEOUT_S, metadata=forwarded_caller())
        except grpc.aio.AioRpcError as error:
            raise DeclarationRefused(parse_error(error).message) from None
        return str(response.instance.cluster_id)

    async def check_seed(self, seed: InstanceKey) -> str | None:
        """Implement `CheckSeed` for the caller."""
        request = discovery_pb2.CheckSeedRequest(instance=str(seed))
        try:
            response = await self._stub.CheckSeed(request, timeout=_CLUSTER_TIMEOUT_S, metadata=forwarded_caller())
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                return None
            raise DependencyUnavailable("discovery", parse_error(error).message) from None
        return str(response.problem)

    async def refresh(self, endpoint: InstanceKey) -> Instance | None:
        request = discovery_pb2.RefreshRequest(instance=str(endpoint))
        try:
            return instance_from_proto((await self._stub.Refresh(request, timeout=_REFRESH_TIMEOUT_S)).instance)
        except grpc.aio.AioRpcError:
            return None
