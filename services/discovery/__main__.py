"""`python -m services.discovery`: reads the settings, builds the service and serves until SIGTERM."""

from __future__ import annotations

import asyncio
import logging
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from primacy.discovery.v1 import discovery_pb2_grpc

from services.discovery.app import DiscoveryApp, HistoryQueries
from services.discovery.core.classification import LABELS, LAG, Classifiers
from services.discovery.core.frontier import IgnoreFilters, parse_allowed
from services.discovery.core.model import Remembered
from services.discovery.core.naming import Naming
from services.discovery.group_stream import follow_consensus
from services.discovery.inspection import Inspector
from services.discovery.metrics import make_gauges
from services.discovery.own_host import OwnHost
from services.discovery.peers import PeersInterceptor, learn
from services.discovery.ports import Prober
from services.discovery.probe.operator_queries import OperatorQueries
from services.discovery.probe.prober import PymysqlProber
from services.discovery.probe.worker_prober import WorkerProber
from services.discovery.resolver import SystemResolver
from services.discovery.server import DOMAIN, ERRORS, SERVICE, DiscoveryServicer
from services.discovery.settings import DiscoverySettings
from services.discovery.store import SqlStore, StoreWriter
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.audit_trail import to_consensus
from services.shared.runtime.clock import SteadyClock
from services.shared.runtime.grpc_server import GrpcServer, UnsafeListener, stop_signal
from services.shared.runtime.nodes import Service
from services.shared.runtime.peers import Peers
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.settings import start_service
from services.shared.runtime.sql_store import EXIT_STORE, StoreUnusable
from services.shared.runtime.telemetry import Telemetry
from services.shared.runtime.values import EXIT_CONFIG

log = logging.getLogger(__name__)

HEALTH_PERIOD_S: Final = 1.0
DIRECTORY_WAIT_S: Final = 2.0
"""How long the start waits for the directory of primaries, which contains the permanent ids of clusters."""


def classifiers(settings: DiscoverySettings) -> Classifiers:
    """Return the queries and patterns that classify instances."""
    queries = {LABELS: settings.labels_query, LAG: settings.lag_query}
    return Classifiers({name: query for name, query in queries.items() if query}, re.compile(settings.host_pattern))


def filters(settings: DiscoverySettings) -> IgnoreFilters:
    """Return the filters for ignored endpoints."""
    return IgnoreFilters(
        allowed=tuple(map(parse_allowed, settings.allow_instances)),
        is_genuine=None if settings.allow_instances or settings.verifies_servers else OwnHost().runs,
        instances=tuple(map(re.compile, settings.ignore_instances)),
        replicas=tuple(map(re.compile, settings.ignore_replicas)),
        accounts=tuple(map(re.compile, settings.ignore_accounts)),
    )


async def serve(
    settings: DiscoverySettings, probing: ConnectionSettings, store: SqlStore, remembered: Remembered
) -> None:
    """Serve until SIGTERM.

    Raises:
        UnsafeListener, RuntimeError: The listener cannot be opened.
    """
    stopped, clock = stop_signal(), SteadyClock()
    writer = StoreWriter(store, settings.store_delay, history=settings.history)
    peers = Peers(Service.DISCOVERY, settings, settings.consensus_endpoint, settings.peers)
    channels = await peers.current()
    learns_later = peers.endpoints is None
    app = DiscoveryApp(
        settings,
        clock,
        writer,
        remembered,
        classifiers(settings),
        filters(settings),
        Naming(settings.name_method, settings.name_expiry),
        await learn(remembered, channels),
    )
    resolver = SystemResolver(settings.name_timeout)
    resolver_of_callers = SystemResolver(settings.name_timeout)  # They may name hosts whose lookup hangs.
    telemetry = Telemetry(settings, "discovery")
    await telemetry.listen()
    make_gauges(telemetry.meter, app, settings.metrics_server_limit)
    audit = to_consensus(settings.consensus_endpoint, settings) if settings.consensus_endpoint else None
    interceptors = [PeersInterceptor(peers.current), *telemetry.interceptors]
    server = GrpcServer(settings, DOMAIN, ERRORS, (SERVICE,), interceptors=interceptors, audit=audit)
    connection = replace(probing, read_timeout=settings.preflight_timeout, program_name="primacy-preflight")
    reading = OperatorQueries(connection, settings.query_pool_size)
    recovery_user = settings.mysql_user if settings.mysql_reader_user else ""
    inspection = Inspector(app, reading, recovery_user, settings.mysql_replication_user)
    servicer = DiscoveryServicer(app, HistoryQueries(store), resolver_of_callers, inspection)
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer, server.grpc)
    port = server.listen(settings.listen)
    writer.start()
    local = PymysqlProber(probing, settings.pool_sizes, clock, app.on_signal)
    prober = WorkerProber(local, clock, app.on_signal, settings.probe_processes)
    connection = replace(probing, read_timeout=settings.query_timeout, program_name="primacy-query")
    queries = OperatorQueries(connection, settings.query_pool_size)
    connection = replace(connection, read_timeout=settings.write_probe_timeout, program_name="primacy-write-probe")
    writes = OperatorQueries(connection, settings.query_pool_size)
    directory_read = asyncio.Event()
    try:
        async with asyncio.TaskGroup() as tasks:
            await server.start()
            log.info("discovery.serving", extra={"port": port, "remembered": len(remembered.instances)})
            running = [tasks.create_task(_keep_health(server, app)), tasks.create_task(telemetry.run())]
            if learns_later:
                running.append(tasks.create_task(_learn_later(app, peers)))
            if settings.consensus_endpoint:
                group = follow_consensus(settings.consensus_endpoint, settings, app, directory_read)
                running.append(tasks.create_task(group))
            else:
                directory_read.set()
            running.append(tasks.create_task(_run(app, prober, queries, writes, resolver, directory_read)))
            await stopped.wait()
            app.end_watches()
            await server.stop()
            for task in running:
                task.cancel()
    finally:
        await prober.close()
        await queries.close()
        await writes.close()
        await reading.close()
        resolver.close()
        resolver_of_callers.close()
        telemetry.close()
        await peers.close()
        await asyncio.to_thread(writer.close)


async def _run(
    app: DiscoveryApp,
    prober: Prober,
    queries: OperatorQueries,
    writes: OperatorQueries,
    resolver: SystemResolver,
    directory_read: asyncio.Event,
) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(DIRECTORY_WAIT_S):
            await directory_read.wait()
    await app.run(prober, queries, writes, resolver)


async def _learn_later(app: DiscoveryApp, peers: Peers) -> None:
    """Probe the servers that the other nodes know, on a node that started before it knew the members of its group."""
    await peers.known()
    learned = await learn(Remembered(), await peers.current())
    await app.wait_ready()
    app.discover_many(instance.key for instance in learned.instances)


async def _keep_health(server: GrpcServer, app: DiscoveryApp) -> None:
    was_serving: bool | None = None
    while True:
        if app.serving != was_serving:
            was_serving = app.serving
            await server.set_all_serving(serving=was_serving)
            log.info("discovery.health", extra={"serving": was_serving})
        await asyncio.sleep(HEALTH_PERIOD_S)


def main(internal: Mapping[str, object] | None = None) -> int:
    """Run the service; return its exit code."""
    settings = start_service(DiscoverySettings, "discovery", internal)
    try:
        probing = settings.probe_connection()
    except (OSError, ValueError) as error:
        sys.stderr.write(f"discovery: {error}\n")
        return EXIT_CONFIG
    try:
        store = SqlStore.open(settings.store_of(Service.DISCOVERY))
        remembered = store.load()
    except StoreUnusable as error:
        sys.stderr.write(f"discovery: {error}\n")
        return EXIT_STORE
    tune_for_latency()
    try:
        asyncio.run(serve(settings, probing, store, remembered))
    except (UnsafeListener, RuntimeError, OSError) as error:
        sys.stderr.write(f"discovery: cannot listen on {settings.listen}: {error}\n")
        return EXIT_CONFIG
    finally:
        store.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
