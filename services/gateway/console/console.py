"""Serves the pages of the console and their feed.

The pages are static and hold no data, so they need no sign-in. All data comes from the feed and the RPCs, with the
permissions of the reader.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib import resources
from typing import Final
from urllib.parse import quote

import grpc

from services.gateway.console.upstream import BoardFeed
from services.gateway.http import Receive, Request, Response, Send, read_body, while_connected
from services.gateway.rpc import public_methods
from services.gateway.settings import GatewaySettings
from services.shared.runtime.security.callers import Caller
from services.shared.runtime.security.roles import Role

FEED: Final = "/console/feed"
_FILES: Final = "/console/"
_START: Final = ("/", "/console", _FILES)
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_DIALOG_FIELDS: Final = ("request_id", "owner", "reason", "expected_epoch", "confirmed")
_HEARTBEAT_S: Final = 0.7
"""A page without data for 1.8 s reports that the node does not respond."""


class Console:
    """The web console of a node."""

    def __init__(self, settings: GatewaySettings, channels: Mapping[str, grpc.aio.Channel]) -> None:
        self._scheme = "https" if settings.tls_enabled else "http"
        self._peers: list[str] = []
        self._trace_url = settings.trace_url
        self._upstream = BoardFeed(channels)
        self._stopping = False
        self._files = {
            file.name: file.read_bytes()
            for file in resources.files(__package__).joinpath("static").iterdir()
            if file.name.rpartition(".")[2] in _TYPES
        }

    def set_peers(self, endpoints: Sequence[str]) -> None:
        """Name the gateways of the other nodes, where an open page continues when this node does not respond."""
        self._peers = [f"{self._scheme}://{endpoint}" for endpoint in endpoints]

    def page(self, request: Request) -> Response | None:
        """Return a file of the console, or a redirect from a page of orchestrator; None for any other path."""
        if request.method in ("GET", "HEAD") and f"{request.path}/".startswith("/web/"):
            view = "/".join(quote(part, safe="") for part in _view_for(request.path))
            return Response(302, headers=((b"location", f"/#/{view}".encode()),))
        name = "index.html" if request.path in _START else request.path.removeprefix(_FILES)
        if request.method not in ("GET", "HEAD") or name not in self._files:
            return None
        headers = [(b"referrer-policy", b"no-referrer")]
        if name == "index.html":
            headers.append((b"content-security-policy", _policy(self._peers)))
        return Response(200, self._files[name], _TYPES[name.rpartition(".")[2]], tuple(headers))

    async def feed(self, caller: Callable[[], Caller | None], receive: Receive, send: Send) -> Response | None:
        """Send the whole state, then every change, one JSON object a line; `{}` when there is none.

        Args:
            caller: Returns the reader with its current role; None if its access was revoked. The feed ends when
                that changes.

        Returns:
            A refusal to send; None if the feed was sent.
        """
        if (reader := caller()) is None:
            return Response.of_json({"code": "unauthenticated", "message": "your access was revoked"}, 401)
        await read_body(receive)
        headers = [(b"content-type", b"application/x-ndjson"), (b"cache-control", b"no-store")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await while_connected(receive, self._send_changes(reader, caller, send))
        return None

    async def _send_changes(self, reader: Caller, caller: Callable[[], Caller | None], send: Send) -> None:
        async def write(data: bytes) -> None:
            await send({"type": "http.response.body", "body": data, "more_body": True})

        about = {
            "caller": _shown(reader),
            "methods": _describe_methods(reader.role),
            "peers": self._peers,
            "trace_url": self._trace_url,
        }
        await write(json.dumps(about).encode() + b"\n")
        async with self._upstream.read() as board:
            seen: int | None = None
            while caller() == reader and not self._stopping:
                newest = board.newest
                for line in board.lines(seen):
                    await write(line)
                seen = newest
                if not await board.wait(seen, _HEARTBEAT_S):
                    await write(b"{}\n")
        await send({"type": "http.response.body", "body": b""})

    def stop(self) -> None:
        self._stopping = True
        self._upstream.stop()


def _view_for(path: str) -> tuple[str, ...]:
    """Return the view of the console, with its arguments, that replaces a page of orchestrator."""
    match path.strip("/").split("/")[1:]:
        case ["audit-recovery" | "audit-recovery-steps", "uid", recovery_id] | ["audit-recovery-steps", recovery_id]:
            return "recovery", recovery_id
        case ["audit-recovery" | "audit-failure-detection", *_]:
            return ("recoveries",)
        case ["cluster", "instance", host, port]:
            return "cluster", f"{host}:{port}"
        case ["cluster", "alias", name] | ["cluster", name]:
            return "cluster", name
        case ["audit", *_]:
            return ("audit",)
        case _:
            return ()


def _shown(caller: Caller) -> dict[str, object]:
    return {"name": caller.name, "role": caller.role.word, "clusters": caller.clusters}


@cache
def _describe_methods(role: Role) -> dict[str, object]:
    """Return the methods that change something: which fields a dialog fills in, and whether the role may call them."""
    return {
        path.lstrip("/"): {
            "fields": [name for name in _DIALOG_FIELDS if name in method.request.DESCRIPTOR.fields_by_name],
            "isAllowed": role.includes(method.role),
        }
        for path, method in public_methods().items()
        if method.role > Role.VIEWER
    }


def _policy(peers: list[str]) -> bytes:
    """Return the Content-Security-Policy: no content of other sites, and requests only to the gateways."""
    reachable = " ".join(("'self'", *peers))
    return "; ".join(
        (
            "default-src 'none'",
            "script-src 'self'",
            "style-src 'self'",
            "img-src 'self'",
            f"connect-src {reachable}",
            "base-uri 'none'",
            "form-action 'none'",
            "frame-ancestors 'none'",
        )
    ).encode()
