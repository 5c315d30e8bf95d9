"""Metrics, and the telemetry of a process as its settings say.

Metrics are OpenTelemetry instruments that the process serves to Prometheus over HTTP. The listener runs in the event
loop of the service, so callbacks of instruments need no locks. It serves only `GET /metrics`, which contains names and
numbers, never a secret. Metrics can also be sent to a collector; they are collected in the event loop, and sent from a
thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from typing import Final

import grpc
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.metrics import Meter, Observation
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, MetricExporter
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from services.shared.runtime.process import await_free
from services.shared.runtime.settings import METRICS_EXPORTERS, ServiceSettings, load_exporter
from services.shared.runtime.tracing import Tracing, resource_of

log = logging.getLogger(__name__)

SECONDS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Buckets for durations in seconds: from an fsync to a stalled disk."""
COUNTS: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
"""Buckets for counts."""
_READ_TIMEOUT_S: Final = 5.0
_FRESH_S: Final = 0.2


class Metrics:
    """The instruments of one process, and the HTTP listener for them."""

    def __init__(self, exporter: MetricExporter | None = None, *, service: str = "", node: str = "") -> None:
        """Create the registry, with the metrics of the process itself (memory, files, CPU), sent by an exporter."""
        self._exporter = exporter
        self._gathered = None if exporter is None else InMemoryMetricReader()
        self._registry = CollectorRegistry()
        ProcessCollector(namespace=f"primacy_{service}" if service else "", registry=self._registry)
        reader = PrometheusMetricReader(disable_target_info=True, scope_info_enabled=False, registry=self._registry)
        readers = [reader] if self._gathered is None else [reader, self._gathered]
        self._provider = MeterProvider(metric_readers=readers, resource=resource_of(service, node))
        self._server: asyncio.Server | None = None
        self._told, self._told_until_s = b"", 0.0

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
        """Send all metrics periodically until cancelled; return at once if there is no exporter."""
        if self._exporter is None or self._gathered is None:
            return
        while True:
            await asyncio.sleep(every_s)
            data = self._gathered.get_metrics_data()
            if data is not None:
                # The exporter logs a failure; the next attempt sends all metrics again.
                await asyncio.to_thread(self._exporter.export, data, every_s * 1e3)

    def close(self) -> None:
        """Stop serving."""
        if self._exporter is not None:
            self._exporter.shutdown()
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


def conventional(name: str) -> dict[str, str]:
    """Return name and unit of an instrument by OpenTelemetry's conventions, from its name in Prometheus.

    `primacy_recovery_phase_seconds` is `primacy.recovery.phase` with the unit `s`; exporters for Prometheus undo this.
    """
    stem = name.removesuffix("_seconds")
    return {"name": ".".join(stem.split("_", 2)), "unit": "s" if stem != name else ""}


def add_gauge(meter: Meter, name: str, description: str, read: Callable[[], Iterable[Observation]]) -> None:
    """Create a gauge whose values are read at each scrape; `name` is that in Prometheus."""
    meter.create_observable_gauge(**conventional(name), callbacks=[lambda _: read()], description=description)


class Telemetry:
    """The metrics and traces of one process, as its settings say."""

    def __init__(self, settings: ServiceSettings, service: str) -> None:
        """Create the instruments for the listener and exporters in the settings; nothing is served or sent yet."""
        self._settings = settings
        exporter = settings.metrics_exporter
        self._metrics = Metrics(
            load_exporter(METRICS_EXPORTERS, exporter) if exporter else None, service=service, node=settings.node
        )
        self.meter = self._metrics.meter(service)
        self.tracing = Tracing.of(settings, service)

    @property
    def interceptors(self) -> list[grpc.aio.ServerInterceptor]:
        """The interceptors for a server whose calls are traced."""
        return [] if self.tracing is None else [self.tracing.interceptor()]

    async def listen(self) -> None:
        """Serve the metrics, if an address is set; raise `OSError` with its name if it is in use or not local."""
        address = self._settings.metrics_listen
        try:
            if address:
                await self._metrics.listen(address)
        except OSError as error:
            raise OSError(f"cannot serve metrics on {address}: {error.strerror or error}") from None

    async def run(self) -> None:
        """Send the metrics periodically until cancelled; return at once if there is no exporter."""
        await self._metrics.push(self._settings.metrics_interval.total_seconds())

    def close(self) -> None:
        """Send the remaining spans, and stop."""
        self._metrics.close()
        if self.tracing is not None:
            self.tracing.close()


_NOT_FOUND: Final = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def _response(body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 200 OK\r\nContent-Type: {CONTENT_TYPE_LATEST}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode("ascii") + body
