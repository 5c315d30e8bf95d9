"""Whether a server and the clients of the suite agree on how often they may ask for a sign of life."""

import asyncio
import struct
from collections.abc import Sequence

import pytest

from services.consensus.transport.peers import _OPTIONS
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc import grpc_client
from services.shared.runtime.rpc.grpc_client import SERVER_PINGS
from services.shared.runtime.rpc.grpc_server import GrpcServer

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_PINGS = 6
"""A server ends the connection at the third ping that comes too soon."""
_SETTINGS, _PING, _GOAWAY = 0x4, 0x6, 0x7
_ACK = 0x1


def _frame(kind: int, payload: bytes = b"", flags: int = 0) -> bytes:
    """Return an HTTP/2 frame of the connection (RFC 9113, 4.1)."""
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + bytes(4) + payload


async def _next_of(reader: asyncio.StreamReader, kinds: Sequence[int]) -> tuple[int, int, bytes]:
    """Return kind, flags and payload of the next frame of these kinds."""
    while True:
        head = await reader.readexactly(9)
        payload = await reader.readexactly(int.from_bytes(head[:3], "big"))
        if head[3] in kinds:
            return head[3], head[4], payload


async def test_server_permits_pings_while_no_call_is_open() -> None:
    # Without the least interval nothing but the permission decides, so the pings need not be minutes apart.
    at_once = (("grpc.http2.min_ping_interval_without_data_ms", 0),)
    server = GrpcServer(ServiceSettings(), "example.primacy", {}, (), options=at_once)
    port = server.listen("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(_PREFACE + _frame(_SETTINGS))
        for number in range(_PINGS):
            ping = number.to_bytes(8, "big")
            writer.write(_frame(_PING, ping))
            kind, flags, payload = (0, 0, b"")
            while (kind, flags) != (_PING, _ACK):
                kind, flags, payload = await asyncio.wait_for(_next_of(reader, (_PING, _GOAWAY)), 5)
                assert kind == _PING, f"the server ended the connection: {payload[8:]!r}"
            assert payload == ping
    finally:
        writer.close()
        await server.grpc.stop(None)


@pytest.mark.parametrize(
    "options", [pytest.param(grpc_client._OPTIONS, id="services"), pytest.param(_OPTIONS, id="peers")]
)
def test_clients_ping_no_more_often_than_servers_permit(options: Sequence[tuple[str, int]]) -> None:
    client, server = dict(options), dict(SERVER_PINGS)
    # Twice: of two pings the first may come late and the second in time.
    assert client["grpc.keepalive_time_ms"] >= 2 * server["grpc.http2.min_ping_interval_without_data_ms"]
    assert client["grpc.keepalive_permit_without_calls"] <= server["grpc.keepalive_permit_without_calls"]
