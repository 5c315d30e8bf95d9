"""Connects the parts of analysis to each other and to its ports."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
from primacy.analysis.v1 import analysis_pb2_grpc, verdict_pb2_grpc

from services.analysis.app import AnalysisApp
from services.analysis.clients import DiscoveryClient, PeerClients
from services.analysis.core.changelog import Past, Unwritten
from services.analysis.server import ERROR_DOMAIN, ERRORS, SERVICE_NAME, AnalysisServicer, VerdictServicer
from services.analysis.settings import AnalysisSettings
from services.shared.group.follower import ConsensusFollower
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.assembly import Api, OpenChannel, SetServing
from services.shared.runtime.rpc.peers import Peers
from services.shared.runtime.rpc.timestamps import ClockInterceptor, on_steady_clock, steady_channels


@dataclass(frozen=True, slots=True)
class AnalysisPorts:
    """The outside of analysis.

    Attributes:
        write_changelog: Stores changes of findings.
        past: The content of that store at startup.
    """

    open_channel: OpenChannel
    set_serving: SetServing
    write_changelog: Callable[[Unwritten], Awaitable[None]]
    past: Past


@dataclass(frozen=True, slots=True)
class AnalysisService:
    """The assembled service."""

    api: Api
    app: AnalysisApp

    async def run(self) -> None:
        """Analyse until cancelled."""
        await self.app.run()


@dataclass(frozen=True, slots=True)
class _Health:
    set_serving: SetServing

    async def set_all_serving(self, *, serving: bool) -> None:
        await self.set_serving(serving)


@asynccontextmanager
async def assemble(settings: AnalysisSettings, ports: AnalysisPorts) -> AsyncIterator[AnalysisService]:
    """Yield the service, which does not run yet; close its channels afterwards."""
    async with (
        # If a data centre fails, it lets hundreds of servers be read at the same time.
        on_steady_clock(ports.open_channel(settings.discovery_endpoint)) as discovery,
        on_steady_clock(ports.open_channel(settings.consensus_endpoint)) as consensus,
        Peers(
            Service.ANALYSIS, steady_channels(ports.open_channel), settings.consensus_endpoint, settings.peers
        ) as peers,
    ):
        app = AnalysisApp(
            DiscoveryClient(discovery, settings.discovery_endpoint, settings.discovery_silence),
            _Health(ports.set_serving),
            utc_now,
            settings.limits,
            settings.watcher_limit,
            consensus=ConsensusFollower(consensus),
            peers=PeerClients(peers, settings.node, settings.peer_silence),
            node=settings.node,
            write=ports.write_changelog,
            past=ports.past,
        )

        def add_servicers(server: grpc.aio.Server) -> None:
            analysis_pb2_grpc.add_AnalysisServiceServicer_to_server(AnalysisServicer(app), server)
            verdict_pb2_grpc.add_VerdictServiceServicer_to_server(VerdictServicer(app, settings.node), server)

        yield AnalysisService(Api(ERROR_DOMAIN, ERRORS, [SERVICE_NAME], add_servicers, [ClockInterceptor()]), app)
