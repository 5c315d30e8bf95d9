"""The gRPC servicers that serve the verdict and the events of this node."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from copy import deepcopy
from typing import Any, Final

import grpc
from primacy.consensus.v1.cluster_pb2 import TableResult
from primacy.discovery.v1.discovery_pb2 import ListClustersRequest, ListClustersResponse
from primacy.recovery.v1 import event_pb2, event_pb2_grpc, health_pb2, health_pb2_grpc
from primacy.topology.v1.topology_pb2 import Cluster

from services.recovery.health.events import EventLog
from services.recovery.health.monitor import HealthMonitor
from services.recovery.health.verdict import format_present
from services.recovery.messages import convert_requests
from services.shared.advice.convert import advice_to_proto
from services.shared.registry.labels import LabelSelector
from services.shared.runtime.errors import ClusterUnknown
from services.shared.runtime.rpc.contract import LIST_CLUSTERS
from services.shared.runtime.rpc.paging import MAX_PAGE_SIZE, page_of
from services.shared.runtime.rpc.requests import words_from_request
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.roles import Role

EVENT_SERVICE_NAME: Final = "primacy.recovery.v1.EventService"
HEALTH_SERVICE_NAME: Final = "primacy.recovery.v1.HealthService"


class HealthServicer(health_pb2_grpc.HealthServiceServicer):
    """Serves the verdict of this node; no call is forwarded to the leader."""

    def __init__(
        self,
        monitor: HealthMonitor,
        cluster_of: Callable[[str], str],
        forget_router: Callable[[str], Awaitable[None]],
        preview_proxysql: Callable[[health_pb2.PreviewProxysqlRequest], Awaitable[health_pb2.PreviewProxysqlResponse]],
        check_logins: Callable[[str], Awaitable[None]],
    ) -> None:
        self._monitor = monitor
        self._cluster_of = cluster_of
        self._forget_router = forget_router
        self._preview_proxysql = preview_proxysql
        self._check_logins = check_logins

    async def Advise(self, request: health_pb2.AdviseRequest, context: Any) -> health_pb2.AdviseResponse:
        problems = convert_requests.problems_from_request(request)
        await self._monitor.read()
        advice = await self._monitor.advise(problems)
        return health_pb2.AdviseResponse(advice=map(advice_to_proto, advice))

    async def ForgetRouter(
        self, request: health_pb2.ForgetRouterRequest, context: Any
    ) -> health_pb2.ForgetRouterResponse:
        await self._forget_router(words_from_request(request.name, "name"))
        return health_pb2.ForgetRouterResponse()

    async def PreviewProxysql(
        self, request: health_pb2.PreviewProxysqlRequest, context: Any
    ) -> health_pb2.PreviewProxysqlResponse:
        return await self._preview_proxysql(request)

    async def GetHealth(self, request: health_pb2.GetHealthRequest, context: Any) -> health_pb2.GetHealthResponse:
        fleet, known = await self._monitor.read()
        if request.check_logins and request.cluster:
            await self._check_logins(self._named(request.cluster, known)[0].cluster_id)
            fleet, known = await self._monitor.read()
        clusters = self._named(request.cluster, known) if request.cluster else list(known.values())
        selector = LabelSelector.parse(request.labels)
        selected = (cluster for cluster in clusters if selector.matches(cluster.labels))
        matches = [cluster for cluster in selected if cluster.verdict >= request.min_verdict]
        size = request.page_size or MAX_PAGE_SIZE
        page, following = page_of(matches, lambda cluster: (cluster.cluster_id,), size, request.page_token)
        response = health_pb2.GetHealthResponse(fleet=fleet, next_page_token=following)
        if request.view == health_pb2.HEALTH_VIEW_BASIC:
            del response.fleet.conditions[:]
            page = list(map(_in_basic_view, page))
        response.clusters.extend(page)
        if not current_caller().role.includes(Role.OPERATOR):
            _remove_row_keys(response.clusters)
        if request.with_routers:
            response.routers.extend(self._monitor.routers())
        if request.with_transactions_behind and request.cluster:
            response.transactions_behind.update(self._monitor.transactions_behind(clusters[0].cluster_id))
        if request.with_lag_history and request.cluster:
            response.lag_history.extend(self._monitor.lag_history(clusters[0].cluster_id))
            response.write_history.extend(self._monitor.write_history(clusters[0].cluster_id))
        return response

    def _named(self, name: str, clusters: Mapping[str, health_pb2.ClusterHealth]) -> list[health_pb2.ClusterHealth]:
        if named := [cluster for cluster in clusters.values() if cluster.name == name]:
            return list(map(self._monitor.complete, named))
        if (cluster := clusters.get(self._cluster_of(name))) is None:
            raise ClusterUnknown(name)
        return [self._monitor.complete(cluster)]

    async def WatchHealth(
        self, request: health_pb2.WatchHealthRequest, context: Any
    ) -> AsyncIterator[health_pb2.WatchHealthResponse]:
        async with aclosing(self._monitor.watch()) as changes:
            async for change in changes:
                if request.view == health_pb2.HEALTH_VIEW_FULL:
                    yield _without_row_keys(change)  # The console shows one stream to all its users.
                    continue
                basic = health_pb2.WatchHealthResponse(
                    fleet=change.fleet,
                    changed=map(_in_basic_view, change.changed),
                    removed_cluster_ids=change.removed_cluster_ids,
                )
                del basic.fleet.conditions[:]
                yield basic


def _without_row_keys(change: health_pb2.WatchHealthResponse) -> health_pb2.WatchHealthResponse:
    """Return a change of health without the keys of rows that differ, as a copy if it has any."""
    if not any(result.keys for result in _list_table_results(change.changed)):
        return change
    change = deepcopy(change)
    _remove_row_keys(change.changed)
    return change


def _remove_row_keys(clusters: Iterable[health_pb2.ClusterHealth]) -> None:
    """Keys are application data, such as e-mail addresses, so they are only for those who may start a verification."""
    for result in _list_table_results(clusters):
        result.ClearField("keys")


def _list_table_results(clusters: Iterable[health_pb2.ClusterHealth]) -> Iterator[TableResult]:
    verifications = (verification for cluster in clusters for verification in cluster.planned_work.verifications)
    return (result for verification in verifications for result in verification.results)


def _in_basic_view(cluster: health_pb2.ClusterHealth) -> health_pb2.ClusterHealth:
    """Return a shortened copy: all callers share the original."""
    return health_pb2.ClusterHealth(
        cluster_id=cluster.cluster_id,
        name=cluster.name,
        labels=cluster.labels,
        primary=cluster.primary,
        verdict=cluster.verdict,
        cause=cluster.cause,
        story=cluster.story if cluster.HasField("story") else None,
    )


class EventServicer(event_pb2_grpc.EventServiceServicer):
    """Streams events."""

    def __init__(self, events: EventLog) -> None:
        self._events = events

    async def WatchEvents(
        self, request: event_pb2.WatchEventsRequest, context: Any
    ) -> AsyncIterator[event_pb2.WatchEventsResponse]:
        async with aclosing(self._events.watch(request.cluster, request.resume_token)) as responses:
            async for response in responses:
                yield response


def cluster_list_handler(
    monitor: HealthMonitor, list_clusters: Callable[[], Awaitable[Sequence[Cluster]]]
) -> grpc.GenericRpcHandler:
    """Return the handler of `DiscoveryService.ListClusters`, which adds the verdicts to the clusters of discovery."""

    async def list_with_verdicts(request: ListClustersRequest, _context: Any) -> ListClustersResponse:
        selector, clusters = LabelSelector.parse(request.labels), await list_clusters()
        _, known = await monitor.read()
        labels = {cluster_id: health.labels for cluster_id, health in known.items()}
        clusters = [cluster for cluster in clusters if selector.matches(labels.get(cluster.cluster_id, {}))]
        for cluster in clusters:
            health = known.get(cluster.cluster_id)
            cluster.verdict = Cluster.Verdict.ValueType(health.verdict if health else health_pb2.VERDICT_UNKNOWN)
            if cluster.verdict != Cluster.VERDICT_HEALTHY:
                cluster.problem = format_present(health) if health else "not assessed yet."
        matches = [cluster for cluster in clusters if cluster.verdict >= request.min_verdict]
        page, following = page_of(
            matches, lambda cluster: (cluster.alias, cluster.cluster_id), request.page_size, request.page_token
        )
        return ListClustersResponse(clusters=page, next_page_token=following)

    _, service, method = LIST_CLUSTERS.split("/")
    handler: Any = grpc.unary_unary_rpc_method_handler(
        list_with_verdicts, ListClustersRequest.FromString, ListClustersResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler(service, {method: handler})
