"""`python -m services.analysis`: reads the settings, creates the adapters, and serves until SIGTERM."""

import asyncio
import logging
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from services.analysis.assemble import AnalysisPorts, assemble
from services.analysis.core.changelog import Past, Unwritten
from services.analysis.metrics import make_gauges
from services.analysis.settings import AnalysisSettings
from services.analysis.store import ChangelogStore
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.audit_trail import to_consensus
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.trust_source import TrustFollower
from services.shared.runtime.service import Serve, run_alone
from services.shared.runtime.sql_store import loaded_store
from services.shared.runtime.telemetry.providers import Telemetry

log = logging.getLogger(__name__)


async def serve(settings: AnalysisSettings, store: ChangelogStore, past: Past, stop: asyncio.Event) -> None:
    telemetry = Telemetry(settings, "analysis")
    thread = ThreadPoolExecutor(1, thread_name_prefix="changelog")

    async def write(news: Unwritten) -> None:
        await asyncio.get_running_loop().run_in_executor(thread, store.write, news, utc_now())

    ports = AnalysisPorts(
        open_channel=partial(open_channel, settings=settings),
        set_serving=lambda serving: server.set_all_serving(serving=serving),
        write_changelog=write,
        past=past,
    )
    async with assemble(settings, ports) as analysis:
        api, app = analysis.api, analysis.app
        server: GrpcServer = GrpcServer(
            settings,
            api.domain,
            api.errors,
            api.services,
            interceptors=[*telemetry.interceptors, *api.interceptors],
            trust=TrustFollower(settings.consensus_endpoint, settings),
            audit=to_consensus(settings.consensus_endpoint, settings),
        )
        api.add_servicers(server.grpc)
        port = server.listen_or_fail(settings.listen)
        await telemetry.listen()
        make_gauges(telemetry.meter, app)
        await server.start()
        log.info("analysis.serving", extra={"port": port, "discovery": settings.discovery_endpoint})
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(part) for part in (analysis.run(), telemetry.run())]
            await stop.wait()
            app.end_watches()
            await server.stop()
            for task in running:
                task.cancel()
        await app.write_changelog()
        thread.shutdown()
        telemetry.close()
    log.info("analysis.stopped")


@contextmanager
def prepared(settings: AnalysisSettings) -> Iterator[Serve]:
    with loaded_store(settings, Service.ANALYSIS, ChangelogStore.open, ChangelogStore.load) as (store, past):
        yield partial(serve, settings, store, past)


def main(internal: Mapping[str, object] | None = None) -> int:
    return run_alone("analysis", AnalysisSettings, prepared, internal)


if __name__ == "__main__":
    sys.exit(main())
