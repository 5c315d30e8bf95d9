"""The metrics and traces of a process, according to its settings.

Instruments need only the API of OpenTelemetry. Its SDK takes 5 MB, and is imported only if something is served or sent.
"""

from collections.abc import Callable, Iterable
from typing import Final, TypedDict

import grpc
from opentelemetry.metrics import Meter, NoOpMeter, Observation

from services.shared.runtime.config.common import EXPORTERS
from services.shared.runtime.config.settings import ServiceSettings, load_exporter
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.runtime.service import ServiceFailed
lazy from services.shared.runtime.telemetry.metrics import Metrics
lazy from services.shared.runtime.telemetry.tracing import Tracing

SECONDS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Buckets for durations in seconds: from an fsync to a stalled disk."""
COUNTS: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
"""Buckets for counts."""


class _Naming(TypedDict):
    name: str
    unit: str


def conventional(name: str) -> _Naming:
    """Return name and unit of an instrument by OpenTelemetry's conventions, from its name in Prometheus.

    `primacy_recovery_phase_seconds` is `primacy.recovery.phase` with the unit `s`; exporters for Prometheus undo this.
    """
    stem = name.removesuffix("_seconds")
    return {"name": ".".join(stem.split("_", 2)), "unit": "s" if stem != name else ""}


def add_gauge(meter: Meter, name: str, description: str, read: Callable[[], Iterable[Observation]]) -> None:
    """Create a gauge whose values are read at each scrape; `name` is that in Prometheus."""
    meter.create_observable_gauge(**conventional(name), callbacks=[lambda _: read()], description=description)


def tracing_of(settings: ServiceSettings, service: str) -> Tracing | None:
    """Return the tracer that the settings of a service name; None = they name none."""
    if not settings.spans_exporter:
        return None

    return Tracing(load_exporter(EXPORTERS, settings.spans_exporter), service, settings.node, settings.spans_of_reads)


def _metrics_of(settings: ServiceSettings, service: str) -> Metrics | None:
    if not settings.has_metrics:
        return None

    return Metrics.of(settings, service)


class Telemetry:
    """The metrics and traces of one process, as its settings say."""

    def __init__(self, settings: ServiceSettings, service: str) -> None:
        """Create the instruments for the listener and exporters in the settings; nothing is served or sent yet."""
        self._settings = settings
        self._metrics = _metrics_of(settings, service)
        self.meter = NoOpMeter(service) if self._metrics is None else self._metrics.meter(service)
        self.tracing = tracing_of(settings, service)

    @property
    def interceptors(self) -> list[grpc.aio.ServerInterceptor]:
        """The interceptors for a server whose calls are traced."""
        return [] if self.tracing is None else [self.tracing.interceptor()]

    async def listen(self) -> None:
        """Serve the metrics, if an address is set; raise `ServiceFailed` if it is in use or not local."""
        address = self._settings.metrics_listen
        try:
            if address and self._metrics is not None:
                await self._metrics.listen(address)
        except OSError as error:
            raise ServiceFailed(EXIT_CONFIG, f"cannot serve metrics on {address}: {error.strerror or error}") from None

    async def run(self) -> None:
        """Send the metrics periodically until cancelled; return at once if there is no receiver."""
        if self._metrics is not None:
            await self._metrics.push(self._settings.metrics_interval.total_seconds())

    def close(self) -> None:
        """Send the remaining spans, and stop."""
        if self._metrics is not None:
            self._metrics.close()
        if self.tracing is not None:
            self.tracing.close()
