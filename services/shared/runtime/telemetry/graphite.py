"""Sends metrics to Graphite, as `PREFIX.NODE.METRIC.LABEL.VALUE…`, through the bridge of the Prometheus client."""

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from prometheus_client import Metric
from prometheus_client.bridge.graphite import GraphiteBridge

log = logging.getLogger(__name__)

_TIMEOUT_S: Final = 2.0
"""For the connection, and for sending. A service that stops waits for a transfer that has begun."""


@dataclass(frozen=True, slots=True)
class _Collected:
    """Metrics that were read earlier: the bridge would call the instruments in its own thread."""

    metrics: Sequence[Metric]

    def collect(self) -> Iterator[Metric]:
        """Yield them without empty labels, which Prometheus ignores too. A path cannot have an empty part."""
        for metric in self.metrics:
            copy = Metric(metric.name, metric.documentation, metric.type)
            for sample in metric.samples:
                labels = {name: value for name, value in sample.labels.items() if value}
                copy.add_sample(sample.name, labels, sample.value)
            yield copy


class Graphite:
    """A plaintext receiver of carbon at `host:port`."""

    def __init__(self, address: str, prefix: str, node: str) -> None:
        self._address = address
        self._prefix = f"{prefix}.{node.replace('.', '_')}"
        self._has_failed = False

    def send(self, metrics: Sequence[Metric]) -> None:
        """Send metrics on a new connection; this blocks. Only the first of consecutive failures is logged."""
        host, _, port = self._address.rpartition(":")
        try:
            GraphiteBridge((host.strip("[]"), int(port)), _Collected(metrics), _TIMEOUT_S).push(self._prefix)
        except (OSError, UnicodeError) as error:  # The latter for an invalid host name.
            if not self._has_failed:
                log.warning("metrics.not_sent", extra={"address": self._address, "problem": str(error)})
            self._has_failed = True
        else:
            self._has_failed = False
