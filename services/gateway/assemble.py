"""Connects the gateway's routing to its ports. `__main__` adds the HTTP server, and what only relays calls."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import grpc

from services.gateway.clusters import Clusters
from services.gateway.directory import DirectoryFollower
from services.gateway.known_routers import store_routers
from services.gateway.quorum import QuorumCheck
from services.gateway.routing import Routing
from services.gateway.settings import GatewaySettings
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.peers import Peers
from services.shared.runtime.rpc.timestamps import on_steady_clock


@dataclass(frozen=True, slots=True)
class GatewayPorts:
    """The outside of the routing."""

    open_channel: OpenChannel


@dataclass(frozen=True, slots=True)
class GatewayService:
    """The assembled routing.

    Attributes:
        channels: To the other services of this node, by name.
    """

    channels: Mapping[str, grpc.aio.Channel]
    directory: DirectoryFollower
    clusters: Clusters
    routing: Routing

    async def run(self) -> None:
        """Follow the directory of primaries and the clusters in use, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.directory.run())
            tasks.create_task(self.clusters.run())
            tasks.create_task(store_routers(self.routing.routers, self.directory, self.channels["consensus"]))


@asynccontextmanager
async def assemble(settings: GatewaySettings, ports: GatewayPorts) -> AsyncIterator[GatewayService]:
    """Yield the routing, which does not run yet; close its channels afterwards."""
    endpoints = {
        "discovery": settings.discovery_endpoint,
        "analysis": settings.analysis_endpoint,
        "recovery": settings.recovery_endpoint,
        "consensus": settings.consensus_endpoint,
    }
    async with AsyncExitStack() as stack:
        channels = {
            name: await stack.enter_async_context(ports.open_channel(endpoint)) for name, endpoint in endpoints.items()
        }
        directory = DirectoryFollower(channels["consensus"])
        voters = await stack.enter_async_context(Peers(Service.CONSENSUS, ports.open_channel, consensus_endpoint=""))
        quorum = QuorumCheck(channels["consensus"], voters.channel)
        clusters = Clusters(directory, quorum, on_steady_clock(channels["discovery"]))
        routing = Routing(directory, clusters)
        yield GatewayService(channels, directory, clusters, routing)
