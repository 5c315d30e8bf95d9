"""Connects the parts of discovery to each other and to its ports."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import grpc
from primacy.discovery.v1 import discovery_pb2_grpc

from services.discovery.app import DiscoveryApp, HistoryQueries
from services.discovery.core.clusters.classification import LAG, Classifiers, split_label_queries
from services.discovery.core.model import StoredTopology
from services.discovery.core.scheduling.frontier import IgnoreFilters
from services.discovery.core.topology.naming import Naming
from services.discovery.group_stream import follow_consensus
from services.discovery.inspection import Inspector
from services.discovery.peers import PeersInterceptor, learn
from services.discovery.ports import Clock, History, Prober, ProfileReader, QueryRunner, Resolver, Store
from services.discovery.server import DOMAIN, ERRORS, SERVICE, DiscoveryServicer
from services.discovery.settings import DiscoverySettings
from services.shared.group.server_keys import ServerKeys
from services.shared.runtime.clock import until_tick_s
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.patterns import as_python_regex, compile_host_regex, parse_allowed
from services.shared.runtime.rpc.assembly import Api, OpenChannel, SetServing
from services.shared.runtime.rpc.peers import Peers
from services.shared.runtime.rpc.timestamps import ClockInterceptor, steady_channels
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import SuspicionCause

log = logging.getLogger(__name__)

HEALTH_PERIOD_S: Final = 1.0
DIRECTORY_WAIT_S: Final = 2.0
"""How long the start waits for the pins, and for the directory of primaries, with the ids of clusters."""

type OnSignal = Callable[[InstanceKey, SuspicionCause], None]
"""Takes a server when its idle connection closes or receives data; called in the event loop."""
type LastReading = Callable[[InstanceKey], Instance | None]


@dataclass(frozen=True, slots=True)
class DiscoveryPorts:
    """The outside of discovery.

    Attributes:
        open_prober: Returns the prober; the service closes it.
        queries: Runs the queries that operators configured.
        writes: Runs write probes on primaries.
        inspections: Runs the queries of preflights.
        resolver_of_callers: Resolves names for calls of the API, because a lookup for a caller may hang.
        is_genuine: Returns whether the password may be sent to an endpoint; None = to all that the settings allow.
        remembered: The content of the store at startup.
        profiles: None = replicas are not compared with their primary.
        keys: The pins that the connections check; None = they check none.
    """

    open_channel: OpenChannel
    set_serving: SetServing
    clock: Clock
    open_prober: Callable[[OnSignal, LastReading], Prober]
    queries: QueryRunner
    writes: QueryRunner
    inspections: QueryRunner
    resolver: Resolver
    resolver_of_callers: Resolver
    is_genuine: Callable[[InstanceKey], bool] | None
    store: Store
    history: History
    remembered: StoredTopology
    profiles: ProfileReader | None = None
    keys: ServerKeys | None = None


@dataclass(frozen=True, slots=True)
class DiscoveryService:
    """The assembled service.

    Attributes:
        run: Probes the fleet until cancelled.
    """

    api: Api
    app: DiscoveryApp
    run: Callable[[], Coroutine[Any, Any, None]]


def classifiers(settings: DiscoverySettings) -> Classifiers:
    """Return the queries and patterns that classify instances."""
    queries = {**split_label_queries(settings.labels_query), LAG: settings.lag_query}
    return Classifiers(
        {name: query for name, query in queries.items() if query}, compile_host_regex(settings.host_pattern)
    )


def filters(settings: DiscoverySettings, is_genuine: Callable[[InstanceKey], bool] | None) -> IgnoreFilters:
    """Return the filters for ignored endpoints."""
    return IgnoreFilters(
        allowed=tuple(map(parse_allowed, settings.allow_instances)),
        is_genuine=is_genuine,
        instances=settings.ignore_instances,
        replicas=settings.ignore_replicas,
        accounts=tuple(map(as_python_regex, settings.ignore_accounts)),
    )


@asynccontextmanager
async def assemble(settings: DiscoverySettings, ports: DiscoveryPorts) -> AsyncIterator[DiscoveryService]:
    """Yield the service, which does not run yet; close its prober and channels afterwards.

    It first asks the other nodes for the servers that they know, for up to three seconds.
    """
    async with Peers(Service.DISCOVERY, ports.open_channel, settings.consensus_endpoint, settings.peers) as peers:
        channels = await peers.current()
        learns_later = peers.endpoints is None
        app = DiscoveryApp(
            settings,
            ports.clock,
            ports.store,
            ports.remembered,
            classifiers(settings),
            filters(settings, ports.is_genuine),
            Naming(settings.name_method, settings.name_expiry),
            await learn(ports.remembered, channels),
        )
        recovery_user = settings.mysql_user if settings.mysql_reader_user else ""
        inspection = Inspector(app, ports.inspections, recovery_user, settings.mysql_replication_user)
        servicer = DiscoveryServicer(app, HistoryQueries(ports.history), ports.resolver_of_callers, inspection)

        def add_servicers(server: grpc.aio.Server) -> None:
            discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer, server)

        async def run() -> None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(_keep_health(ports.set_serving, app))
                if learns_later:
                    tasks.create_task(_learn_later(app, peers))
                if endpoint := settings.consensus_endpoint:
                    is_read, open_channel = asyncio.Event(), steady_channels(ports.open_channel)
                    tasks.create_task(follow_consensus(endpoint, open_channel, app, is_read, ports.keys))
                    with suppress(TimeoutError):
                        async with asyncio.timeout(DIRECTORY_WAIT_S):
                            await is_read.wait()
                tasks.create_task(app.run(prober, ports.queries, ports.writes, ports.resolver, ports.profiles))

        api = Api(DOMAIN, ERRORS, (SERVICE,), add_servicers, [PeersInterceptor(peers.current), ClockInterceptor()])
        prober = ports.open_prober(app.on_signal, app.last_reading)
        try:
            yield DiscoveryService(api, app, run)
        finally:
            await prober.close()


async def _learn_later(app: DiscoveryApp, peers: Peers) -> None:
    """Probe the servers that the other nodes know, on a node that started before it knew the members of its group."""
    await peers.known()
    learned = await learn(StoredTopology(), await peers.current())
    await app.wait_ready()
    app.discover_many(instance.key for instance in learned.instances)


async def _keep_health(set_serving: SetServing, app: DiscoveryApp) -> None:
    was_serving: bool | None = None
    while True:
        if app.serving != was_serving:
            was_serving = app.serving
            await set_serving(was_serving)
            log.info("discovery.health", extra={"serving": was_serving})
        await asyncio.sleep(until_tick_s(HEALTH_PERIOD_S))
