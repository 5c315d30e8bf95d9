"""Serves the metrics of a process to Prometheus over HTTP, and sends them to a collector or to Graphite.

The listener runs in the event loop of the service, so callbacks of instruments need no locks. It serves only
`GET /metrics`, which contains names and numbers, never a secret. Metrics that are sent are collected in the event
loop too, and sent from a thread.
"""

import asyncio
import contextlib
import time
from typing import Final, Self

from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.metrics import Meter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, MetricExporter
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from services.shared.runtime.config.common import METRICS_EXPORTERS, parse_graphite_url
from services.shared.runtime.config.settings import (
    ServiceSettings,
    load_exporter,
)
from services.shared.runtime.process import await_free
from services.shared.runtime.telemetry.graphite import Graphite
from services.shared.runtime.telemetry.tracing import resource_of

_READ_TIMEOUT_S: Final = 5.0
_FRESH_S: Final = 0.2


class Metrics:
    """The instruments of one process, and the HTTP listener for them."""

    def __init__(self, receiver: MetricExporter | Graphite | None = None, *, service: str = "", node: str = "") -> None:
        """Create the registry, with the metrics of the process itself (memory, files, CPU)."""
        self._receiver = receiver
        self._gathered = InMemoryMetricReader()
        self._registry = CollectorRegistry()
        ProcessCollector(namespace=f"primacy_{service}" if service else "", registry=self._registry)
        reader = PrometheusMetricReader(disable_target_info=True, scope_info_enabled=False, registry=self._registry)
        readers = [reader, self._gathered] if isinstance(receiver, MetricExporter) else [reader]
        self._provider = MeterProvider(metric_readers=readers, resource=resource_of(service, node))
        self._server: asyncio.Server | None = None
        self._told, self._told_until_s = b"", 0.0

    @classmethod
    def of(cls, settings: ServiceSettings, service: str) -> Self:
        """Return the metrics of a service, for the receiver in its settings."""
        if carbon := parse_graphite_url(name := settings.metrics_exporter):
            return cls(Graphite(*carbon, settings.node), service=service, node=settings.node)
        return cls(load_exporter(METRICS_EXPORTERS, name) if name else None, service=service, node=settings.node)

    def meter(self, service: str) -> Meter:
        """Return the meter that creates the instruments of a service."""
        return self._provider.get_meter(service)

    def text(self) -> bytes:
        """Return all metrics in the format of Prometheus."""
        return generate_latest(self._registry)

    def _recent(self) -> bytes:
        """Return the text, cached for a moment: it takes 10 ms of the event loop, and any client may request it."""
        now_s = time.monotonic()
        if now_s >= self._told_until_s:
            self._told, self._told_until_s = self.text(), now_s + _FRESH_S
        return self._told

    async def listen(self, host_port: str) -> int:
        """Serve the metrics and return the port; raise `OSError` if the address is in use or not local."""
        await asyncio.to_thread(await_free, host_port)
        host, _, port = host_port.rpartition(":")
        self._server = await asyncio.start_server(self._answer, host.strip("[]"), int(port))
        return int(self._server.sockets[0].getsockname()[1])

    async def push(self, every_s: float) -> None:
        """Send all metrics periodically until cancelled; return at once if there is no receiver.

        A failure is logged, and the next attempt sends all metrics again.
        """
        while self._receiver is not None:
            await asyncio.sleep(every_s)
            if isinstance(self._receiver, Graphite):
                await asyncio.to_thread(self._receiver.send, list(self._registry.collect()))
            elif (data := self._gathered.get_metrics_data()) is not None:
                await asyncio.to_thread(self._receiver.export, data, every_s * 1e3)

    def close(self) -> None:
        """Stop serving."""
        if isinstance(self._receiver, MetricExporter):
            self._receiver.shutdown()
        if self._server is not None:
            self._server.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Scrapers may disconnect at any time, which is not an error of this process.
        with contextlib.suppress(TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            async with asyncio.timeout(_READ_TIMEOUT_S):
                head = await reader.readuntil(b"\r\n\r\n")
                is_metrics = head.startswith((b"GET /metrics ", b"GET /metrics?"))
                writer.write(_response(self._recent()) if is_metrics else _NOT_FOUND)
                await writer.drain()
        writer.close()


_NOT_FOUND: Final = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def _response(body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 200 OK\r\nContent-Type: {CONTENT_TYPE_LATEST}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode("ascii") + body
