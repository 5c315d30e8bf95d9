"""HTTP requests and responses as values, for handlers that do not stream."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl

Scope = dict[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]

JSON: Final = "application/json"
MAX_BODY: Final = 1 << 20
"""Maximum size of a body in bytes; the longest request of an operator is half as long."""
SLICE: Final = 32 << 10
"""Bytes handed to a connection at once, so that a slow one keeps no more in memory."""
_SLICE_S: Final = 10.0
"""How long a client may take to read that many bytes of a long body."""
MAX_OF_VIEWER: Final = 8 << 10
"""The same for viewers. Parsing JSON takes 9 s for a megabyte of empty messages, and all clients wait meanwhile."""


class BodyTooLong(Exception):
    """The client sent more bytes than it may."""


@dataclass(frozen=True, slots=True)
class Request:
    """A request without its body.

    Attributes:
        query: Parameters; if a name is repeated, the last value.
        headers: Headers by lower-case name; if a name is repeated, the last value.
    """

    method: str
    path: str
    raw_path: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, scope: Scope) -> Request:
        query = scope["query_string"]
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        parameters = dict(parse_qsl(query.decode("latin-1"), keep_blank_values=True)) if query else {}
        return cls(scope["method"], scope["path"], scope["raw_path"].decode("latin-1"), parameters, headers)


@dataclass(frozen=True, slots=True)
class Response:
    """A response."""

    status: int
    body: bytes = b""
    content_type: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[bytes, bytes], ...] = ()

    @classmethod
    def of_json(cls, value: object, status: int = 200) -> Response:
        return cls(status, json.dumps(value, ensure_ascii=False).encode(), JSON)

    async def send(self, send: Send) -> None:
        """Send the response.

        Its headers keep browsers from guessing the content type, showing it in a frame, and caching it.
        """
        headers = [
            (b"content-type", self.content_type.encode()),
            (b"content-length", str(len(self.body)).encode()),
            (b"cache-control", b"no-store"),
            (b"x-content-type-options", b"nosniff"),
            (b"x-frame-options", b"DENY"),
            *self.headers,
        ]
        await send({"type": "http.response.start", "status": self.status, "headers": headers})
        await send({"type": "http.response.body", "body": self.body})


async def read_body(receive: Receive, longest: int = MAX_BODY) -> bytes:
    """Return the body of a request.

    Raises:
        BodyTooLong: It is longer than `longest`.
    """
    body = bytearray()
    while True:
        event = await receive()
        if event["type"] != "http.request":
            return b""  # The client is gone.
        body += event.get("body", b"")
        if len(body) > longest:
            raise BodyTooLong
        if not event.get("more_body", False):
            return bytes(body)


def sliced(send: Send) -> Send:
    """Return a function that sends long bodies in slices; each one waits until the client has read those before it.

    The function raises `TimeoutError` if the client stops reading.
    """

    async def pieces(event: Any) -> None:
        body = event.get("body", b"")
        if len(body) <= SLICE:
            await send(event)
            return
        for start in range(0, len(body), SLICE):
            more = start + SLICE < len(body) or event.get("more_body", False)
            async with asyncio.timeout(_SLICE_S):
                await send({**event, "body": body[start : start + SLICE], "more_body": more})

    return pieces


def received(body: bytes, receive: Receive) -> Receive:
    """Return the ASGI function for a request whose body was already read."""
    events = [{"type": "http.request", "body": body, "more_body": False}]

    async def again() -> Any:
        return events.pop() if events else await receive()

    return again


async def while_connected(receive: Receive, work: Coroutine[Any, Any, None]) -> None:
    """Run `work`, which sends a response, until it ends or the client disconnects. The request was read before."""
    running, gone = asyncio.create_task(work), asyncio.ensure_future(receive())
    try:
        await asyncio.wait((running, gone), return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
    finally:
        gone.cancel()
        running.cancel()
        await asyncio.wait((running,))
