"""Combines the metrics of all services of this node, so that Prometheus needs only one target per node."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from services.gateway.http import Response

log = logging.getLogger(__name__)

PATH: Final = "/metrics"
_TIMEOUT_S: Final = 2.0
_REQUEST: Final = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
_TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"


async def metrics_of(sources: Sequence[str]) -> Response:
    """Return the metrics of all services that respond, and which of them do."""
    if not sources:
        return Response(404, b"metrics are off: set metrics = true in the file of the node\n")
    texts = await asyncio.gather(*map(_read, sources))
    name = "primacy_gateway_metrics_up"
    lines = [f"# HELP {name} Whether a service of this node returned its metrics.", f"# TYPE {name} gauge"]
    lines += [f'{name}{{source="{source}"}} {int(bool(text))}' for source, text in zip(sources, texts, strict=True)]
    return Response(200, b"".join(texts) + "\n".join(lines).encode() + b"\n", _TEXT)


async def _read(source: str) -> bytes:
    """Return the metrics of a service; empty = it does not respond."""
    host, _, port = source.rpartition(":")
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
            try:
                writer.write(_REQUEST)
                head, _, body = (await reader.read(-1)).partition(b"\r\n\r\n")
            finally:
                writer.close()
    except OSError as error:  # TimeoutError is one.
        log.warning("gateway.metrics_missing", extra={"source": source, "problem": str(error) or type(error).__name__})
        return b""
    return body if b" 200 " in head.partition(b"\r\n")[0] else b""
