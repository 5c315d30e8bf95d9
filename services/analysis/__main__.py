"""`python -m services.analysis`: reads the settings, builds the service and serves until SIGTERM."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import grpc
from primacy.analysis.v1 import analysis_pb2_grpc, verdict_pb2_grpc

from services.analysis.app import AnalysisApp
from services.analysis.clients import DiscoveryClient, JournalClient, PeerClients
from services.analysis.core.changelog import Past, Unwritten
from services.analysis.metrics import make_gauges
from services.analysis.server import ERROR_DOMAIN, ERRORS, SERVICE_NAME, AnalysisServicer, VerdictServicer
from services.analysis.settings import AnalysisSettings
from services.analysis.store import ChangelogStore
from services.shared.registry.client import RegistryClient
from services.shared.runtime.audit_trail import to_consensus
from services.shared.runtime.clock import utc_now
from services.shared.runtime.grpc_client import open_channel, open_wide_channel
from services.shared.runtime.grpc_server import GrpcServer, UnsafeListener, stop_signal
from services.shared.runtime.nodes import Service
from services.shared.runtime.peers import Peers
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.settings import start_service
from services.shared.runtime.sql_store import EXIT_STORE, StoreUnusable
from services.shared.runtime.telemetry import Telemetry
from services.shared.runtime.values import EXIT_CONFIG

log = logging.getLogger(__name__)


async def serve(settings: AnalysisSettings, store: ChangelogStore, past: Past) -> int:
    stop = stop_signal()
    telemetry = Telemetry(settings, "analysis")
    server = GrpcServer(
        settings,
        ERROR_DOMAIN,
        ERRORS,
        [SERVICE_NAME],
        interceptors=telemetry.interceptors,
        audit=to_consensus(settings.consensus_endpoint, settings),
    )
    try:
        port = server.listen(settings.listen)
    except (UnsafeListener, RuntimeError, OSError) as error:
        sys.stderr.write(f"cannot listen on {settings.listen}: {error}\n")
        return EXIT_CONFIG
    try:
        await telemetry.listen()
    except OSError as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFIG
    async with AsyncExitStack() as channels:

        async def channel_to(endpoint: str) -> grpc.aio.Channel:
            return await channels.enter_async_context(open_channel(endpoint, settings))

        # If a data centre fails, it lets hundreds of servers be read at the same time.
        discovery = await channels.enter_async_context(open_wide_channel(settings.discovery_endpoint, settings))
        source = DiscoveryClient(discovery, settings.discovery_endpoint, settings.discovery_silence)
        consensus = await channel_to(settings.consensus_endpoint)
        registry = RegistryClient(consensus, settings.consensus_endpoint, settings.peer_silence)
        recoveries = JournalClient(consensus, settings.consensus_endpoint, settings.peer_silence)
        peers = Peers(Service.ANALYSIS, settings, settings.consensus_endpoint, settings.peers)
        channels.push_async_callback(peers.close)
        thread = ThreadPoolExecutor(1, thread_name_prefix="changelog")

        async def write(news: Unwritten) -> None:
            await asyncio.get_running_loop().run_in_executor(thread, store.write, news, utc_now())

        app = AnalysisApp(
            source,
            server,
            utc_now,
            settings.limits,
            settings.watcher_limit,
            registry=registry,
            recoveries=recoveries,
            peers=PeerClients(peers, settings.node, settings.peer_silence),
            node=settings.node,
            write=write,
            past=past,
        )
        analysis_pb2_grpc.add_AnalysisServiceServicer_to_server(AnalysisServicer(app), server.grpc)
        verdict_pb2_grpc.add_VerdictServiceServicer_to_server(VerdictServicer(app, settings.node), server.grpc)
        make_gauges(telemetry.meter, app)
        await server.start()
        log.info("analysis.serving", extra={"port": port, "discovery": settings.discovery_endpoint})
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(part) for part in (app.run(), telemetry.run())]
            await stop.wait()
            app.end_watches()
            await server.stop()
            for task in running:
                task.cancel()
        await app.write_changelog()
        thread.shutdown()
        telemetry.close()
    log.info("analysis.stopped")
    return 0


def main(internal: Mapping[str, object] | None = None) -> int:
    settings = start_service(AnalysisSettings, "analysis", internal)
    try:
        store = ChangelogStore.open(settings.store_of(Service.ANALYSIS))
        past = store.load()
    except StoreUnusable as error:
        sys.stderr.write(f"analysis: {error}\n")
        return EXIT_STORE
    try:
        tune_for_latency()
        return asyncio.run(serve(settings, store, past))
    finally:
        store.close()


if __name__ == "__main__":
    sys.exit(main())
