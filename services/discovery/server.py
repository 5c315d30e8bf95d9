"""The gRPC servicer: parses requests, calls the app and encodes responses."""

from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from typing import Any, Final

import grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc
from primacy.topology.v1 import topology_pb2

from services.discovery import convert
from services.discovery.app import DiscoveryApp, HistoryQueries
from services.discovery.convert import (
    filter_from_proto,
    name_to_proto,
    refused_to_proto,
    status_to_proto,
)
from services.discovery.core.model import (
    AccountRefused,
    EndpointIgnored,
    InstanceNotRead,
    InstanceUnreachable,
    NameNotResolved,
    TopologyTooLarge,
)
from services.discovery.core.topology.feed import ClusterSubscription, NumberedDelta
from services.discovery.core.topology.history import HistoryExpired, HistoryQuery
from services.discovery.encoding import (
    EncodedInstances,
    change_in_parts,
    embedded,
    field_number,
    snapshot_in_parts,
    whole_snapshot,
)
from services.discovery.inspection import Inspector
from services.discovery.ports import Resolver
from services.shared.mapping import time_to_proto
from services.shared.runtime.errors import DependencyUnavailable, InvalidField
from services.shared.runtime.pacing import paced
from services.shared.runtime.rpc.authorization import RoleMissing
from services.shared.runtime.rpc.paging import Place, foreign_token, format_token, page_of
from services.shared.runtime.rpc.requests import fields_from_request, key_from_request
from services.shared.runtime.rpc.status import ErrorRule, ErrorTable
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.roles import Role
from services.shared.runtime.watching import WatchEnded, Watcher
from services.shared.topology.convert import cluster_to_proto, key_to_proto, snapshot_to_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

SERVICE: Final = pb.DESCRIPTOR.services_by_name["DiscoveryService"].full_name
DOMAIN: Final = "discovery.primacy"
ERRORS: Final[ErrorTable] = {
    InstanceUnreachable: ErrorRule(grpc.StatusCode.UNAVAILABLE, "INSTANCE_UNREACHABLE"),
    AccountRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "ACCESS_DENIED"),
    InstanceNotRead: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "INSTANCE_NOT_READ"),
    NameNotResolved: ErrorRule(grpc.StatusCode.UNAVAILABLE, "NAME_NOT_RESOLVED"),
    EndpointIgnored: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "ENDPOINT_IGNORED"),
    TopologyTooLarge: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "TOPOLOGY_TOO_LARGE"),
    HistoryExpired: ErrorRule(grpc.StatusCode.OUT_OF_RANGE, "HISTORY_EXPIRED"),
}
MAX_ENDPOINTS: Final = 10_000
"""Maximum number of endpoints in one call of `DiscoverMany`."""
MAX_SHARED: Final = 1000
"""Maximum number of instances in a change whose encoded messages are shared by all clients."""
SNAPSHOT: Final = field_number(pb.GetTopologyResponse, "snapshot")
WATCHED_SNAPSHOT: Final = field_number(pb.WatchTopologyResponse, "snapshot")
_PARTIAL: Final = pb.WatchTopologyResponse(partial=True).SerializeToString()
PROGRESS_S: Final = 0.8
"""Maximum time between two messages of a stream; the API guarantees one per second."""

Context = grpc.aio.ServicerContext[Any, Any]


class DiscoveryServicer(discovery_pb2_grpc.DiscoveryServiceServicer):
    """`primacy.discovery.v1.DiscoveryService`."""

    def __init__(self, app: DiscoveryApp, past: HistoryQueries, resolver: Resolver, inspection: Inspector) -> None:
        self._app = app
        self._inspection = inspection
        self._past = past
        self._resolver = resolver
        self._message_cache: dict[tuple[bool, bool], tuple[NumberedDelta, list[bytes]]] = {}
        self._encoded = EncodedInstances()

    async def Discover(self, request: pb.DiscoverRequest, context: Context) -> pb.DiscoverResponse:
        """Probe a server and all servers reachable from it."""
        instance, discovered = await self._app.discover(key_from_request(request.instance, "instance"))
        return pb.DiscoverResponse(
            instance=convert.answered_instance_to_proto(instance),
            found=convert.endpoints_to_proto(discovered),
            refused=refused_to_proto(self._app.refused_around(discovered)),
        )

    async def CheckSeed(self, request: pb.CheckSeedRequest, context: Context) -> pb.CheckSeedResponse:
        """Log in to a server without monitoring it."""
        key, caller = key_from_request(request.instance, "instance"), current_caller()
        if not caller.role.includes(Role.OPERATOR) and not self._app.filters.is_vouched_for(key):
            # Otherwise a viewer could scan ports from this host, and have the password sent to a server of their own.
            raise RoleMissing(caller.name, "a seed outside of allow_instances", caller.role.word, Role.OPERATOR.word)
        return pb.CheckSeedResponse(problem=await self._inspection.why_unreadable(key))

    async def DiscoverMany(self, request: pb.DiscoverManyRequest, context: Context) -> pb.DiscoverManyResponse:
        """Schedule probes of many servers."""
        if len(request.instances) > MAX_ENDPOINTS:
            raise InvalidField("instances", f"are more than {MAX_ENDPOINTS}: use several requests")
        accepted, refused = self._app.discover_many(fields_from_request(request).get("instances", ()))
        return pb.DiscoverManyResponse(accepted_count=accepted, refused=refused_to_proto(refused))

    async def Refresh(self, request: pb.RefreshRequest, context: Context) -> pb.RefreshResponse:
        """Probe one known instance."""
        instance = await self._app.refresh(key_from_request(request.instance, "instance"))
        return pb.RefreshResponse(instance=convert.answered_instance_to_proto(instance))

    async def Forget(self, request: pb.ForgetRequest, context: Context) -> pb.ForgetResponse:
        """Forget an instance."""
        self._app.forget(key_from_request(request.instance, "instance"))
        return pb.ForgetResponse()

    async def AcknowledgeSetback(
        self, request: pb.AcknowledgeSetbackRequest, context: Context
    ) -> pb.AcknowledgeSetbackResponse:
        self._app.acknowledge_setback(fields_from_request(request, "instance")["instance"])
        return pb.AcknowledgeSetbackResponse()

    async def GetInstance(self, request: pb.GetInstanceRequest, context: Context) -> pb.GetInstanceResponse:
        """Return one instance."""
        instance = self._app.instance(key_from_request(request.instance, "instance"))
        return pb.GetInstanceResponse(instance=convert.answered_instance_to_proto(instance))

    async def ListInstances(self, request: pb.ListInstancesRequest, context: Context) -> pb.ListInstancesResponse:
        """Return one page of instances."""
        instances = self._app.instances(request.cluster, wanted=filter_from_proto(request.filter))
        page, next_token = page_of(
            instances, lambda instance: _key_order(instance.key), request.page_size, request.page_token
        )
        to_proto = (
            convert.answered_instance_to_proto
            if request.view == pb.INSTANCE_VIEW_FULL
            else convert.basic_instance_to_proto
        )
        return pb.ListInstancesResponse(
            instances=[to_proto(instance) async for instance in paced(page)], next_page_token=next_token
        )

    async def GetCluster(self, request: pb.GetClusterRequest, context: Context) -> pb.GetClusterResponse:
        """Return one cluster."""
        return pb.GetClusterResponse(cluster=cluster_to_proto(self._app.cluster(_required_cluster(request.cluster))))

    async def Resolve(self, request: pb.ResolveRequest, context: Context) -> pb.ResolveResponse:
        """Return the addresses of a host name."""
        key = key_from_request(request.instance, "instance")
        if request.connect and current_caller().role is Role.VIEWER:
            self._app.instance(key)  # Otherwise a viewer could scan ports of the network from this host.
        response = await self._resolver.resolve(key, connect=request.connect)
        response.endpoint = key_to_proto(self._app.known_under(key))
        return response

    async def ListNames(self, request: pb.ListNamesRequest, context: Context) -> pb.ListNamesResponse:
        """Return one page of cached DNS results."""
        page, next_token = page_of(
            self._app.names(), lambda name: (name.host,), request.page_size, request.page_token
        )  # fmt: skip
        return pb.ListNamesResponse(names=[name_to_proto(name) for name in page], next_page_token=next_token)

    async def ClearNames(self, request: pb.ClearNamesRequest, context: Context) -> pb.ClearNamesResponse:
        """Clear cached DNS results."""
        return pb.ClearNamesResponse(cleared_count=self._app.clear_names(request.host))

    async def ListHistory(self, request: pb.ListHistoryRequest, context: Context) -> pb.ListHistoryResponse:
        """Return one page of the history."""
        given = fields_from_request(request)
        size = given["page_size"]
        query = HistoryQuery(
            key=given.get("instance"),
            cluster_id=self._app.cluster_id(request.cluster),
            begin_time=given.get("begin_time"),
            end_time=given.get("end_time"),
            before_number=_number_of(given["page_token"]),
            limit=size + 1,
        )
        events, oldest = await self._past.events(query)
        page = events[:size]
        return pb.ListHistoryResponse(
            events=[convert.event_to_proto(event) for _, event in page],
            next_page_token=format_token((page[-1][0],)) if len(events) > size else "",
            oldest_time=time_to_proto(oldest),
        )

    async def Inspect(self, request: pb.InspectRequest, context: Context) -> pb.InspectResponse:
        """Return the variables and accounts of the servers of a cluster."""
        return await self._inspection.inspect(_required_cluster(request.cluster), variables_only=request.variables_only)

    async def GetDiscoveryStatus(
        self, request: pb.GetDiscoveryStatusRequest, context: Context
    ) -> pb.GetDiscoveryStatusResponse:
        """Return the status of the prober."""
        return status_to_proto(self._app.status())

    async def ListClusters(self, request: pb.ListClustersRequest, context: Context) -> pb.ListClustersResponse:
        """Return one page of clusters, without verdicts: recovery adds them."""
        if request.labels:
            raise InvalidField("labels", "are selected by recovery: call its port, normally 14053")
        if request.min_verdict:
            raise InvalidField("min_verdict", "needs the verdicts of recovery: call its port, normally 14053")
        page, next_token = page_of(
            self._app.clusters(),
            lambda cluster: (cluster.alias, cluster.cluster_id),
            request.page_size,
            request.page_token,
        )
        clusters: list[topology_pb2.Cluster] = [cluster_to_proto(cluster) for cluster in page]
        return pb.ListClustersResponse(clusters=clusters, next_page_token=next_token)

    async def GetTopology(self, request: pb.GetTopologyRequest, context: Context) -> Any:
        """Return the whole topology or one cluster."""
        at_time = fields_from_request(request).get("at_time")
        if at_time is not None:
            return await self._topology_at(at_time, request.cluster)
        await self._app.wait_ready(request.cluster)
        return embedded(SNAPSHOT, await whole_snapshot(self._app.snapshot(request.cluster), self._encoded))

    async def _topology_at(self, at_time: datetime, cluster: str) -> pb.GetTopologyResponse:
        snapshot, as_of = await self._past.topology_at(at_time, self._app.cluster_id(cluster), self._app.clusters_by_id)
        return pb.GetTopologyResponse(
            snapshot=snapshot_to_proto(snapshot), reconstructed=True, as_of_time=time_to_proto(as_of)
        )

    async def WatchTopology(self, request: pb.WatchTopologyRequest, context: Context) -> AsyncIterator[Any]:
        """Stream a snapshot, then changes."""
        if request.snapshot_parts:
            wait_s, in_part = 0.0, request.accept_partial and not (request.cluster or request.after_revision)
            while not await self._app.wait_ready_for(wait_s, in_part=in_part):
                yield convert.starting_to_response(self._app.status().pending_count)
                wait_s = PROGRESS_S
        else:
            await self._app.wait_ready()
        cluster_id = self._app.cluster(request.cluster).cluster_id if request.cluster else ""
        revision = request.after_revision
        snapshot = None if revision and not cluster_id else self._app.snapshot(cluster_id)
        view = ClusterSubscription(cluster_id, snapshot.instances if snapshot is not None else ())
        if snapshot is not None and not revision:
            revision = snapshot.revision
            async for part in self._snapshot_messages(snapshot, request):
                yield part + self._mark(revision)
        # Changes made while the snapshot was sent follow once, in their current state, so no queue grows for a slow
        # client.
        with self._app.watch(revision) as watcher:
            while True:
                revised = await _next(watcher)
                mark = self._mark(revision)
                if revised is None:
                    yield convert.progress_to_response(revision, self._app.staleness).SerializeToString() + mark
                    continue
                revision = revised.revision
                for message in self._messages(view.filter_change(revised), request):
                    yield message + mark

    def _mark(self, revision: int) -> bytes:
        """Return the field `partial` for a client that has a revision."""
        return _PARTIAL if self._app.is_partial(revision) else b""

    async def _snapshot_messages(
        self, snapshot: TopologySnapshot, request: pb.WatchTopologyRequest
    ) -> AsyncIterator[bytes]:
        """Yield the messages of a snapshot; the event loop continues with probes while each is sent."""
        if not request.snapshot_parts:
            whole = embedded(WATCHED_SNAPSHOT, await whole_snapshot(snapshot, self._encoded))
            yield pb.WatchTopologyResponse(revision=snapshot.revision).SerializeToString() + whole
            return
        for part in snapshot_in_parts(snapshot, self._encoded, with_readings=request.separate_positions):
            yield part
        if not request.cluster:
            self._encoded.retain(snapshot.instances)

    def _messages(self, revised: NumberedDelta, request: pb.WatchTopologyRequest) -> Iterable[bytes]:
        """Return the messages of a change, encoded once for all clients that use the same format."""
        accepted = (request.separate_readings, request.separate_readings and request.separate_positions)
        cached = self._message_cache.get(accepted)
        if cached is None or cached[0] is not revised:
            messages = change_in_parts(
                revised, self._app.staleness, self._encoded, with_readings=accepted[0], with_positions=accepted[1]
            )
            if len(revised.delta.changed) + len(revised.delta.renewed) > MAX_SHARED:
                return (
                    messages  # The missed changes of one client: not shared, and too large to encode without a pause.
                )
            cached = self._message_cache[accepted] = (revised, list(messages))
        return cached[1]


def _number_of(place: Place | None) -> int | None:
    match place:
        case None:
            return None
        case (int(number),):
            return number
        case _:
            raise foreign_token()


async def _next(watcher: Watcher[NumberedDelta]) -> NumberedDelta | None:
    try:
        return await watcher.next(PROGRESS_S)
    except WatchEnded:
        raise DependencyUnavailable("discovery", "it is stopping") from None


def _key_order(key: InstanceKey) -> Place:
    return key.host, key.port


def _required_cluster(cluster: str) -> str:
    if not cluster:
        raise InvalidField("cluster", "is required: the id of a cluster, or its exact alias")
    return cluster
