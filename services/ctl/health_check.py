"""Health check without the gRPC library, whose import takes ten times the CPU time of everything else.

Containers check each service every few seconds. One call of `grpc.health.v1.Health/Check` over HTTP/2 without TLS takes
five frames; other frames from the server are ignored. The gateway has `/health` instead. Apart from sockets, this
module only imports what Python has loaded anyway.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable

SERVING = "serving"
NOT_SERVING = "not serving"
UNKNOWN = "does not know this name"
UNREACHABLE = "unreachable"
TIMEOUT_S = 2.0
EXIT_CODES = {SERVING: 0, NOT_SERVING: 5, UNKNOWN: 3, UNREACHABLE: 4}

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _GO_AWAY = 0, 1, 3, 4, 7
_END_STREAM, _END_HEADERS = 1, 4
_FRAME_HEAD = 9
_OTHER_PROTOCOL = b"HTTP/1.1 "
"""Start of the response of a server without HTTP/2; as long as the header of a frame."""
_HTTP_REQUEST = b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
_PREFIX = 5
"""A gRPC message starts with one byte for compression and four for its length."""
_IS_SERVING = b"\x08\x01"
"""`HealthCheckResponse` with the status `SERVING`."""


def probe(endpoint: str) -> int:
    """Print the health of an endpoint without TLS, and return the exit code: the whole of `health HOST:PORT`."""
    host, _, port = endpoint.rpartition(":")
    try:
        state = _ask(host.strip("[]"), int(port), time.monotonic() + TIMEOUT_S) or http_health(endpoint)
    except (OSError, EOFError):
        state = UNREACHABLE
    print(state)
    return EXIT_CODES[state]


def http_health(
    endpoint: str, timeout_s: float = TIMEOUT_S, secure: Callable[[socket.socket], socket.socket] | None = None
) -> str:
    """Return the health of a gateway; `secure` makes a TLS connection of a plain one, None = without TLS."""
    host, _, port = endpoint.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout_s) as plain:
            connection = plain if secure is None else secure(plain)
            connection.sendall(_HTTP_REQUEST)
            status = _read(connection, len(_OTHER_PROTOCOL) + 3, time.monotonic() + timeout_s)[-3:]
            return SERVING if status == b"200" else NOT_SERVING
    except (OSError, EOFError):
        return UNREACHABLE


def _ask(host: str, port: int, deadline: float) -> str:
    """Return the health of a gRPC server; empty = it speaks another protocol."""
    with socket.create_connection((host, port), TIMEOUT_S) as connection:
        connection.sendall(_REQUEST)
        message = b""
        while True:
            head = _read(connection, _FRAME_HEAD, deadline)
            if head == _OTHER_PROTOCOL:
                return ""
            kind, flags, payload = head[3], head[4], _read(connection, int.from_bytes(head[:3], "big"), deadline)
            if kind == _DATA:
                message += payload
                if len(message) >= _PREFIX + int.from_bytes(message[1:_PREFIX], "big"):
                    return SERVING if message[_PREFIX:] == _IS_SERVING else NOT_SERVING
            if kind in (_RESET, _GO_AWAY) or (kind == _HEADERS and flags & _END_STREAM):
                return UNREACHABLE


def _request() -> bytes:
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/grpc.health.v1.Health/Check",
        ":authority": "primacy",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    # Each header is a literal without compression: a zero, then both texts with their lengths.
    texts = (text.encode() for field in fields.items() for text in field)
    parts = [bytes([len(text)]) + text for text in texts]
    headers = b"".join(b"\0" + name + value for name, value in zip(parts[::2], parts[1::2], strict=True))
    return (
        _PREFACE
        + _packed(_SETTINGS, 0, 0, b"")
        + _packed(_HEADERS, _END_HEADERS, 1, headers)
        + _packed(_DATA, _END_STREAM, 1, bytes(_PREFIX))  # An empty `HealthCheckRequest`: the whole process.
    )


def _packed(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def _read(connection: socket.socket, size: int, deadline: float) -> bytes:
    data = b""
    while len(data) < size:
        connection.settimeout(max(deadline - time.monotonic(), 0.001))
        part = connection.recv(size - len(data))
        if not part:
            raise EOFError
        data += part
    return data


_REQUEST = _request()
