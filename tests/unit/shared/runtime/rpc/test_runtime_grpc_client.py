"""Channels of ours on networks that are not as quick as this machine."""

from pathlib import Path
from typing import Any

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from lab.proxy import TcpProxy
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_blocking_channel, open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer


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


def test_empty_key_file_is_an_error_and_not_an_abort(tmp_path: Path) -> None:
    (pem := tmp_path / "pem").write_text("any")
    (key := tmp_path / "key").touch()
    settings = ServiceSettings(tls_ca_file=pem, tls_cert_file=pem, tls_key_file=key)
    with pytest.raises(OSError, match="the file is empty") as refused:
        open_blocking_channel("127.0.0.1:1", settings)
    assert refused.value.filename == str(key)
