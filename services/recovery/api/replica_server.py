"""gRPC servicer of the replicas that are fit for reads, for applications."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from typing import Any, Final

from primacy.recovery.v1 import replica_pb2 as pb
from primacy.recovery.v1 import replica_pb2_grpc

from services.recovery.controller.cluster_cache import ClusterCache
from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.integrations.readers import Readers
from services.shared.replication.data_age import DEFAULT_MAX_LAG
from services.shared.runtime.clock import until_tick_s, utc_now
from services.shared.runtime.errors import ClusterUnknown, DependencyUnavailable, InvalidField
from services.shared.runtime.rpc.progress import PROGRESS_S
from services.shared.runtime.rpc.requests import words_from_request
from services.shared.topology.reading import STALE_AFTER

REPLICA_SERVICE_NAME: Final = "primacy.recovery.v1.ReplicaService"
_VALID_FOR: Final = timedelta(seconds=PROGRESS_S / 2)
"""All streams wake up together, and share the result for their cluster."""
_MAX_SECONDS: Final = 10**9


class ReplicaServicer(replica_pb2_grpc.ReplicaServiceServicer):
    """Answers from the readings of this node; no call is forwarded to the leader."""

    def __init__(self, state: NodeState, policies: Policies) -> None:
        self._state = state
        self._policies = policies
        self._readers = ClusterCache[Readers](state, _VALID_FOR)

    async def GetReplicas(self, request: pb.GetReplicasRequest, context: Any) -> pb.GetReplicasResponse:
        return pb.GetReplicasResponse(route=self._read_route(request))

    async def WatchReplicas(
        self, request: pb.WatchReplicasRequest, context: Any
    ) -> AsyncIterator[pb.WatchReplicasResponse]:
        while True:
            yield pb.WatchReplicasResponse(route=self._read_route(request))
            await asyncio.sleep(until_tick_s(PROGRESS_S))

    def _read_route(self, request: pb.GetReplicasRequest | pb.WatchReplicasRequest) -> pb.ReadRoute:
        state, name = self._state, words_from_request(request.cluster, "cluster")
        if not 0 <= request.max_lag.ToNanoseconds() < _MAX_SECONDS * 10**9:
            raise InvalidField("max_lag", "is negative, or too long")
        max_lag = request.max_lag.ToTimedelta() if request.HasField("max_lag") else DEFAULT_MAX_LAG
        # Old readings would list replicas that have fallen behind since.
        if not state.ready or state.staleness is None or state.staleness > STALE_AFTER:
            raise DependencyUnavailable("discovery", "this node has no recent readings of the servers")
        cluster_id = state.cluster_or_standby(name)
        if (record := state.primaries.get(cluster_id)) is None:
            if cluster_id not in state.snapshot.clusters:
                raise ClusterUnknown(name)
            return pb.ReadRoute(cluster_id=cluster_id, read_from_primary=True)  # A single server has no record.
        policy = self._policies.policy(cluster_id)
        readers = self._readers.get(cluster_id, cluster_id, utc_now(), partial(Readers.of, state.snapshot, record))
        route = pb.ReadRoute(cluster_id=cluster_id, epoch=record.epoch, read_from_primary=policy.read_from_primary)
        standby = name if name in record.standbys and name != state.alias_of(record) else ""
        for key, lag in sorted(readers.list_fit(max_lag, standby).items()):
            route.replicas.add(endpoint=str(key), host=key.host, port=key.port, lag=lag)
        return route
