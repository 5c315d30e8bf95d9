"""Cooperation of the nodes, each of which probes the servers independently.

Requests that change the set of probed servers are forwarded to the other nodes. Otherwise only the node that received
the request would know the topology, and no recovery would start if another node is the leader.

A starting node learns the instances that its peers know. A server that is missing in the store may only be reachable
through a source that is now dead. Without the help of peers, this node would miss that failure, or ignore the replica
with the most transactions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc as pb_grpc
from primacy.topology.v1.topology_pb2 import TopologySnapshot

from services.discovery.convert import earlier_instance_from_proto
from services.discovery.core.model import StoredTopology
from services.shared.runtime.rpc.forwarding import NEVER
from services.shared.runtime.rpc.interceptors import HandlerInterceptor
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.callers import forwarded_caller
from services.shared.topology.convert import key_from_proto

log = logging.getLogger(__name__)

_TOLD: Final = frozenset({"Discover", "DiscoverMany", "Forget", "AcknowledgeSetback"})
"""Methods that change the set of probed servers, or what is recorded about them."""
_WITHIN_S: Final = 5.0
"""Maximum time that a client waits for the other nodes; they continue afterwards."""


class PeersInterceptor(HandlerInterceptor):
    """Forwards requests that succeeded on this node, except those with the metadata `primacy-forward: never`."""

    def __init__(self, peers: Callable[[], Awaitable[Mapping[str, grpc.aio.Channel]]]) -> None:
        """Create the interceptor; `peers` returns the channels to the other nodes, by endpoint."""
        self._peers = peers

    def wrap(self, handler: Any, method: str) -> Any:
        if method.rpartition("/")[2] not in _TOLD:
            return handler
        return handler._replace(unary_unary=self._broadcasting(handler.unary_unary, method))

    def _broadcasting(self, behaviour: Callable[..., Awaitable[Any]], method: str) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, context: Any) -> Any:
            response = await behaviour(request, context)
            if NEVER in tuple(context.invocation_metadata() or ()):
                return response
            payload = request.SerializeToString()
            peers = await self._peers()
            await asyncio.gather(*(self._send(*peer, method, payload) for peer in peers.items()))
            return response

        return call

    async def _send(self, endpoint: str, channel: grpc.aio.Channel, method: str, request: bytes) -> None:
        call: Any = channel.unary_unary(method)
        try:
            await call(request, timeout=_WITHIN_S, metadata=(NEVER, *forwarded_caller()))
        except grpc.aio.AioRpcError as error:
            remote = parse_error(error)
            problem = remote.reason or remote.code.name
            log.warning("discovery.forward_failed", extra={"endpoint": endpoint, "method": method, "problem": problem})


_BOOTSTRAP_WITHIN_S: Final = 2.0
"""Maximum time that the start waits for the other nodes."""


async def learn(remembered: StoredTopology, peers: Mapping[str, grpc.aio.Channel]) -> StoredTopology:
    """Return the stored instances and those that other nodes know; nodes that are also starting return none.

    Args:
        remembered: The content of the store, which takes precedence over other nodes.
        peers: Channels to the discovery services of the other nodes, by endpoint.
    """
    answers = await asyncio.gather(*(_known_at(endpoint, channel) for endpoint, channel in peers.items()))
    parts = [part for answer in answers for part in answer]
    instances = {key_from_proto(instance.endpoint): instance for part in parts for instance in part.instances}
    for own in remembered.instances:  # Usually all of them: only the rest is decoded.
        instances.pop(own.key, None)
    # An alias from the registry is not the original name of the cluster.
    aliases = {
        cluster.cluster_id: cluster.alias
        for part in parts
        for cluster in part.clusters
        if not cluster.alias_from_registry
    }
    return StoredTopology(
        (*remembered.instances, *map(earlier_instance_from_proto, instances.values())),
        {**aliases, **remembered.aliases},
    )


async def _known_at(endpoint: str, channel: grpc.aio.Channel) -> list[TopologySnapshot]:
    """Return the topology of a node, in parts."""
    parts: list[TopologySnapshot] = []
    call: Any = pb_grpc.DiscoveryServiceStub(channel).WatchTopology(
        pb.WatchTopologyRequest(snapshot_parts=True), timeout=_BOOTSTRAP_WITHIN_S
    )
    try:
        async for answer in call:
            parts.append(answer.snapshot_part.part)
            if answer.WhichOneof("event") != "snapshot_part" or answer.snapshot_part.last:
                break
    except grpc.aio.AioRpcError as error:
        remote = parse_error(error)
        problem = remote.reason or remote.code.name
        log.info("discovery.peer_unavailable", extra={"endpoint": endpoint, "problem": problem})
        return []
    finally:
        call.cancel()
    return parts
