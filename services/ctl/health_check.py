"""The health of one service: `grpc.health.v1`, or `/health` of a gateway.

Containers check each service every few seconds, so this module imports neither typer nor the stubs of the services.
"""

import asyncio
import contextlib
import ssl
from typing import Final
lazy import http.client  # Most callers need only gRPC.

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from services.shared.runtime.grpc_options import connection_options

SERVING: Final = "serving"
NOT_SERVING: Final = "not serving"
UNKNOWN: Final = "does not know this name"
UNREACHABLE: Final = "unreachable"
EXIT_CODES: Final = {SERVING: 0, NOT_SERVING: 5, UNKNOWN: 3, UNREACHABLE: 4}
_TIMEOUT_S: Final = 2.0


def probe(endpoint: str) -> int:
    """Print the health of an endpoint without TLS, and return the exit code: all of `node health HOST:PORT`."""

    async def ask() -> str:
        async with grpc.aio.insecure_channel(endpoint, connection_options()) as channel:
            return await grpc_health(channel, _TIMEOUT_S)

    state = asyncio.run(ask())
    if state == UNREACHABLE:
        state = http_health(endpoint, _TIMEOUT_S)
    print(state)
    return EXIT_CODES[state]


async def grpc_health(channel: grpc.aio.Channel, timeout_s: float, name: str = "") -> str:
    """Return `SERVING`, `NOT_SERVING`, `UNKNOWN` or `UNREACHABLE` for a health name; empty = the whole process."""
    request = health_pb2.HealthCheckRequest(service=name)
    try:
        answer = await health_pb2_grpc.HealthStub(channel).Check(request, timeout=timeout_s)  # type: ignore[attr-defined]
    except grpc.aio.AioRpcError as error:
        return UNKNOWN if error.code() is grpc.StatusCode.NOT_FOUND else UNREACHABLE
    return SERVING if answer.status == health_pb2.HealthCheckResponse.SERVING else NOT_SERVING


def http_health(endpoint: str, timeout_s: float, tls: ssl.SSLContext | None = None) -> str:
    """Return `SERVING`, `NOT_SERVING` or `UNREACHABLE` for a gateway; blocks."""
    try:
        connection = (
            http.client.HTTPConnection(endpoint, timeout=timeout_s)
            if tls is None
            else http.client.HTTPSConnection(endpoint, timeout=timeout_s, context=tls)
        )
        with contextlib.closing(connection):
            connection.request("GET", "/health")
            with connection.getresponse() as response:
                return SERVING if response.status == http.client.OK else NOT_SERVING
    except OSError, http.client.HTTPException:
        return UNREACHABLE
