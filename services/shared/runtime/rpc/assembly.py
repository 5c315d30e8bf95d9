"""What the `assemble` modules of all services have in common.

`assemble(settings, ports)` connects the parts of a service. It opens no socket, file or thread itself, so `__main__`
runs it on real adapters, and a simulation runs the same code on its own.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import grpc

from services.shared.runtime.rpc.status import ErrorTable

type OpenChannel = Callable[[str], grpc.aio.Channel]
"""Returns a new channel to `host:port`, which connects when needed; the caller closes it."""

type SetServing = Callable[[bool], Awaitable[None]]
"""Sets the health (`grpc.health.v1`) of a process and all its services."""


@dataclass(frozen=True, slots=True)
class Api:
    """The gRPC services of a process.

    Attributes:
        domain: `ErrorInfo.domain` of its errors.
        errors: The status of each domain error.
        services: Full names of the services, for reflection and health.
        add_servicers: Registers the servicers with a server.
        interceptors: Those that are part of the service's behaviour, outermost first.
    """

    domain: str
    errors: ErrorTable
    services: Sequence[str]
    add_servicers: Callable[[grpc.aio.Server], None]
    interceptors: Sequence[grpc.aio.ServerInterceptor] = ()
