"""`python -m services.discovery`: reads the settings, creates the adapters, and serves until SIGTERM."""

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import replace
from functools import partial

from services.discovery.assemble import DiscoveryPorts, LastReading, OnSignal, assemble
from services.discovery.core.model import StoredTopology
from services.discovery.metrics import make_gauges
from services.discovery.own_host import OwnHost
from services.discovery.ports import Prober
from services.discovery.probe.operator_queries import OperatorQueries
from services.discovery.probe.prober import PymysqlProber
from services.discovery.probe.profiles import MysqlProfiles
from services.discovery.resolver import SystemResolver
from services.discovery.settings import DiscoverySettings
from services.discovery.store import SqlStore, StoreWriter
from services.shared.group.server_keys import ServerKeys
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.tcp import ADDRESSES
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.runtime.rpc.audit_trail import to_consensus
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.trust_source import TrustFollower
from services.shared.runtime.service import Serve, ServiceFailed, run_alone
from services.shared.runtime.sql_store import loaded_store
from services.shared.runtime.system import SYSTEM
from services.shared.runtime.telemetry.providers import Telemetry
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


def genuine_servers(settings: DiscoverySettings) -> Callable[[InstanceKey], bool] | None:
    """Return the check of an endpoint before a password is sent to it; None = the settings make it unnecessary."""
    return None if settings.allow_instances or settings.verifies_servers else OwnHost().runs


async def serve(
    settings: DiscoverySettings,
    probing: ConnectionSettings,
    store: SqlStore,
    remembered: StoredTopology,
    stop: asyncio.Event,
) -> None:
    clock = SYSTEM.get()
    keys = ServerKeys() if settings.consensus_endpoint else None
    probing = replace(probing, pins=keys)
    writer = StoreWriter(store, settings.store_delay, history=settings.history)
    connection = replace(probing, read_timeout=settings.preflight_timeout, program_name="primacy-preflight")
    inspections = OperatorQueries(connection, settings.query_pool_size, server_defaults=False)
    profiles = MysqlProfiles(replace(connection, program_name="primacy-comparison"), settings.query_pool_size)
    connection = replace(probing, read_timeout=settings.query_timeout, program_name="primacy-query")
    queries = OperatorQueries(connection, settings.query_pool_size)
    connection = replace(connection, read_timeout=settings.write_probe_timeout, program_name="primacy-write-probe")
    writes = OperatorQueries(connection, settings.query_pool_size)

    def open_prober(on_signal: OnSignal, last_reading: LastReading) -> Prober:
        return PymysqlProber(probing, settings.pool_sizes, clock, on_signal, last_reading)

    resolver, resolver_of_callers = SystemResolver(settings.name_timeout), SystemResolver(settings.name_timeout)
    ports = DiscoveryPorts(
        open_channel=partial(open_channel, settings=settings),
        set_serving=lambda serving: server.set_all_serving(serving=serving),
        clock=clock,
        open_prober=open_prober,
        queries=queries,
        writes=writes,
        inspections=inspections,
        resolver=resolver,
        resolver_of_callers=resolver_of_callers,
        is_genuine=genuine_servers(settings),
        store=writer,
        history=store,
        remembered=remembered,
        profiles=profiles,
        keys=keys,
    )
    telemetry = Telemetry(settings, "discovery")
    writer.start()
    try:
        async with assemble(settings, ports) as discovery:
            api = discovery.api
            ADDRESSES.known_server = discovery.app.last_reading
            await telemetry.listen()
            make_gauges(telemetry.meter, discovery.app, settings.metrics_server_limit)
            server: GrpcServer = GrpcServer(
                settings,
                api.domain,
                api.errors,
                api.services,
                interceptors=[*api.interceptors, *telemetry.interceptors],
                trust=TrustFollower(settings.consensus_endpoint, settings) if settings.consensus_endpoint else None,
                audit=to_consensus(settings.consensus_endpoint, settings) if settings.consensus_endpoint else None,
            )
            api.add_servicers(server.grpc)
            port = server.listen_or_fail(settings.listen)
            async with asyncio.TaskGroup() as tasks:
                await server.start()
                log.info("discovery.serving", extra={"port": port, "remembered": len(remembered.instances)})
                running = [tasks.create_task(part) for part in (discovery.run(), telemetry.run())]
                await stop.wait()
                discovery.app.end_watches()
                await server.stop()
                for task in running:
                    task.cancel()
    finally:
        await queries.close()
        await writes.close()
        await inspections.close()
        profiles.close()
        resolver.close()
        resolver_of_callers.close()
        telemetry.close()
        await asyncio.to_thread(writer.close)


@contextmanager
def prepared(settings: DiscoverySettings) -> Iterator[Serve]:
    try:
        probing = settings.probe_connection()
    except (OSError, ValueError) as error:
        raise ServiceFailed(EXIT_CONFIG, str(error)) from None
    with loaded_store(settings, Service.DISCOVERY, SqlStore.open, SqlStore.load) as (store, remembered):
        yield partial(serve, settings, probing, store, remembered)


def main(internal: Mapping[str, object] | None = None) -> int:
    return run_alone("discovery", DiscoverySettings, prepared, internal)


if __name__ == "__main__":
    sys.exit(main())
