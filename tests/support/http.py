"""A small HTTP client for tests."""

import asyncio
import http.client
import json
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lab.nodes.certificates import Certificate


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """A response.

    Attributes:
        status: HTTP status.
        headers: Headers by lower-case name.
        body: Its content.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """Its content as a JSON value."""
        return json.loads(self.body)


async def fetch(
    port: int,
    path: str,
    body: Any = None,
    headers: Mapping[str, str] | None = None,
    *,
    tls: ssl.SSLContext | None = None,
    timeout_s: float = 10,
) -> HttpAnswer:
    """Send a request to a port of this host and return the response.

    Args:
        port: The port.
        path: Path and query.
        body: Sent with POST, as JSON unless it is bytes; None = GET.
        headers: Headers of the request.
        tls: For HTTPS.
        timeout_s: Longest silence of the server.
    """
    return await asyncio.to_thread(_fetch, port, path, body, dict(headers or {}), tls, timeout_s)


def _fetch(
    port: int, path: str, body: Any, headers: dict[str, str], tls: ssl.SSLContext | None, timeout_s: float
) -> HttpAnswer:
    connection = (
        http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)
        if tls is None
        else http.client.HTTPSConnection("127.0.0.1", port, timeout=timeout_s, context=tls)
    )
    try:
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection.request("GET" if body is None else "POST", path, content, headers)
        response = connection.getresponse()
        return HttpAnswer(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())
    finally:
        connection.close()


def client_tls(certificate: Certificate, *, shown: bool = True) -> ssl.SSLContext:
    """Return a context that trusts the authority of a certificate, and shows the certificate if `shown`."""
    context = ssl.create_default_context(cafile=str(certificate.ca))
    context.check_hostname = False
    if shown:
        context.load_cert_chain(certificate.cert, certificate.key)
    return context
