"""`python -m services.gateway`: reads the settings, connects to the services of this node and serves until SIGTERM."""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Final

from services.gateway.app import Gateway
from services.gateway.assemble import GatewayPorts, assemble
from services.gateway.authentication import Authentication
from services.gateway.console.console import Console
from services.gateway.enrollment import Enrollments
from services.gateway.listener import HttpListener
from services.gateway.orchestrator.api import OrchestratorApi
from services.gateway.orchestrator.client import ServiceClient
from services.gateway.rpc import Calls, public_methods
from services.gateway.settings import GatewaySettings
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import EXIT_CONFIG, config_path
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import UnsafeListener
from services.shared.runtime.rpc.peers import Peers
from services.shared.runtime.rpc.trust_source import TrustFollower, TrustSource
from services.shared.runtime.service import Serve, ServiceFailed, run_alone
from services.shared.runtime.telemetry.providers import tracing_of

log = logging.getLogger(__name__)

_NICENESS: Final = 5
"""The other services have priority when all cores of the node are busy."""


@asynccontextmanager
async def serving(settings: GatewaySettings, trust: TrustSource) -> AsyncIterator[int]:
    """Serve in the running loop, and yield the port.

    Raises:
        UnsafeListener: Off loopback without TLS, or a certificate is unusable.
        OSError: The address is in use, or does not belong to this host.
    """
    problem = settings.listener_problem(settings.listen) or trust.problem
    if problem:
        raise UnsafeListener(problem)
    listener = HttpListener(settings, settings.listen)
    async with AsyncExitStack() as stack:
        ports = GatewayPorts(partial(open_channel, settings=settings))
        service = await stack.enter_async_context(assemble(settings, ports))
        channels, routing = service.channels, service.routing
        authentication = Authentication(settings, listener.port, trust)
        tracing = tracing_of(settings, "gateway")
        if tracing is not None:
            stack.callback(tracing.close)
        calls, methods = Calls(channels, tracing.tracer if tracing is not None else None), public_methods()
        orchestrator = OrchestratorApi(ServiceClient(calls, methods), service.directory)
        console = Console(settings, channels)
        enrollments = None
        if settings.tls_enabled:
            enrollments = Enrollments(settings, config_path(os.environ), channels["consensus"])
        app = Gateway(settings, authentication, calls, methods, routing, orchestrator, console, enrollments)
        peers = Peers(Service.GATEWAY, ports.open_channel, settings.consensus_endpoint, settings.peers)
        stack.push_async_callback(peers.close)
        async with asyncio.TaskGroup() as tasks:
            followers = list(map(tasks.create_task, (service.run(), trust.run(), peers.follow(console.set_peers))))
            if enrollments is not None:
                followers.append(tasks.create_task(enrollments.keep_certificate()))
            tasks.create_task(listener.serve(app))
            try:
                yield listener.port
            finally:
                console.stop()
                routing.stop()
                listener.stop()
                for follower in followers:
                    follower.cancel()


async def serve(settings: GatewaySettings, stop: asyncio.Event) -> None:
    try:
        async with serving(settings, TrustFollower(settings.consensus_endpoint, settings)) as port:
            log.info("gateway.serving", extra={"port": port})
            await stop.wait()
    except (UnsafeListener, OSError) as error:
        raise ServiceFailed(EXIT_CONFIG, f"cannot listen on {settings.listen}: {error}") from None
    log.info("gateway.stopped")


@contextmanager
def prepared(settings: GatewaySettings) -> Iterator[Serve]:
    yield partial(serve, settings)


def main(internal: Mapping[str, object] | None = None) -> int:
    os.nice(_NICENESS)
    return run_alone("gateway", GatewaySettings, prepared, internal)


if __name__ == "__main__":
    sys.exit(main())
