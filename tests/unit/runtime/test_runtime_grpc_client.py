"""Channels of ours on networks that are not as quick as this machine."""

from __future__ import annotations

from typing import Any

from grpc_health.v1 import health_pb2, health_pb2_grpc

from lab.proxy import TcpProxy
from services.shared.runtime.grpc_client import open_channel
from services.shared.runtime.grpc_server import GrpcServer
from services.shared.runtime.settings import ServiceSettings


async def test_first_call_reaches_a_service_on_another_continent() -> None:
    server = GrpcServer(ServiceSettings(), "example.primacy", {}, ())
    port = server.listen("127.0.0.1:0")
    await server.start()
    async with TcpProxy("127.0.0.1", port) as far:
        await far.delay(0.2)
        async with open_channel(far.endpoint) as channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            answer = await stub.Check(health_pb2.HealthCheckRequest(), timeout=10)
    await server.grpc.stop(None)
    assert answer.status == health_pb2.HealthCheckResponse.NOT_SERVING
