"""Posts events to URLs, through the proxy that the environment names.

Redirects are not followed, because only configured addresses may receive events. No result contains the path of a URL,
where chat services keep their secret.
"""

import asyncio
import contextlib
import http.client
import socket
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cached_property
from typing import Final
from urllib.parse import unquote

from services.recovery.core.model.hooks import HookOutcome, with_output
from services.shared.runtime.web_route import WebRoute

_THREADS: Final = 8
_KEPT_BYTES: Final = 8192


class WebPoster:
    """Posts in its own threads; the connection of an abandoned call is closed, so that its thread ends."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="webhook")

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Loading the system's authorities takes 15 ms, and most nodes have no such hook."""
        return ssl.create_default_context()

    async def post(self, url: str, headers: Mapping[str, str], body: bytes, timeout: timedelta) -> HookOutcome:
        try:
            route = WebRoute.to(url)
        except ValueError as error:
            return HookOutcome(False, str(error))
        connection = self._connection(route, timeout.total_seconds())
        work = asyncio.get_running_loop().run_in_executor(self._threads, _post, connection, route, headers, body)
        try:
            async with asyncio.timeout(timeout.total_seconds()):
                return await asyncio.shield(work)
        except TimeoutError:
            return HookOutcome(False, f"{route} did not respond within {timeout.total_seconds():g} s")
        finally:
            _abort(connection)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _connection(self, route: WebRoute, timeout_s: float) -> http.client.HTTPConnection:
        if route.url.scheme == "http":
            return http.client.HTTPConnection(*route.first_hop, timeout=timeout_s)
        connection = http.client.HTTPSConnection(*route.first_hop, timeout=timeout_s, context=self._tls)
        if route.proxy:
            connection.set_tunnel(*route.address, route.proxy_headers)
        return connection


def _post(
    connection: http.client.HTTPConnection, route: WebRoute, headers: Mapping[str, str], body: bytes
) -> HookOutcome:
    started, target = time.monotonic(), route.path
    if route.proxy and route.url.scheme == "http":
        target, headers = route.origin + route.path, {**headers, **route.proxy_headers}
    try:
        connection.request("POST", target, body, {**headers, "Content-Type": "application/json"})
        response = connection.getresponse()
        answer = response.read(_KEPT_BYTES).decode(errors="replace")
    except (http.client.InvalidURL, ValueError) as error:  # Their texts quote the path, or the value of a header.
        problem = error if isinstance(error, ssl.SSLError) else "the URL or a header has a character that HTTP forbids"
        return HookOutcome(False, f"{route}: {problem}")
    except (OSError, http.client.HTTPException, AttributeError) as error:
        # AttributeError: the connection was closed during the call because of the timeout.
        return HookOutcome(False, _without_path(f"{route}: {str(error) or type(error).__name__}", route))
    elapsed_ms = (time.monotonic() - started) * 1000
    how = f"status {response.status} after {elapsed_ms:.0f} ms"
    return HookOutcome(200 <= response.status < 300, with_output(how, _without_path(answer, route).encode()))


def _without_path(text: str, route: WebRoute) -> str:
    """Return a server's text without the path and the query, which error pages repeat: `Cannot POST /hooks/…`."""
    for secret in (route.url.path, unquote(route.url.path), route.url.query):
        if secret.strip("/"):
            text = text.replace(secret, "/…" if secret.startswith("/") else "…")
    return text


def _abort(connection: http.client.HTTPConnection) -> None:
    """Abort the blocked call of a thread; the thread then closes the connection."""
    if connection.sock is not None:
        with contextlib.suppress(OSError):
            connection.sock.shutdown(socket.SHUT_RDWR)
    connection.close()
