"""Metrics of discovery, computed at each scrape from the current topology and the state of the prober."""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from opentelemetry.metrics import Meter, Observation

from services.discovery.app import DiscoveryApp
from services.shared.runtime.telemetry.providers import add_gauge
from services.shared.topology.instance import Instance

PREFIX: Final = "primacy_discovery_"

type Values = Iterable[Observation]


def make_gauges(meter: Meter, app: DiscoveryApp, server_limit: int) -> None:
    """Register the gauges of an app.

    Args:
        server_limit: Up to this number of servers, each has its own series.
    """

    def servers() -> list[Instance]:
        instances = app.instances()
        return instances if len(instances) <= server_limit else []

    def add(name: str, description: str, read: Callable[[], Values]) -> None:
        add_gauge(meter, PREFIX + name, description, read)

    add("instances", "Monitored servers, by state: up, down, or outdated (not read in time).", lambda: _states(app))
    add("failing", "Servers whose last probe failed, by reason.", lambda: _failures(app))
    add("probe_latency_seconds", "Duration of the last probe of each server, by percentile.", lambda: _latencies(app))
    add("probes_waiting", "Probes that wait for a free slot, by pool.", lambda: _waiting(app))
    add("poll_seconds", "Current interval between two probes of a replica.", lambda: _poll(app))
    add("instance_up", "Whether a server responds (1) or not (0).", lambda: map(_up, servers()))
    add("replication_lag_seconds", "Lag of a replica, by server and channel.", lambda: _lags(servers()))


def _states(app: DiscoveryApp) -> Values:
    counts = Counter({"up": 0, "down": 0, "outdated": 0})
    for instance in app.instances():
        reading = instance.reading
        counts["up" if reading.last_check_valid else "outdated" if reading.outdated else "down"] += 1
    return [Observation(count, {"state": state}) for state, count in counts.items()]


def _failures(app: DiscoveryApp) -> Values:
    kinds = Counter(
        instance.reading.failure_kind.value
        for instance in app.instances()
        if instance.reading.failure_kind is not None and instance.reading.has_failed
    )
    return [Observation(count, {"reason": kind}) for kind, count in sorted(kinds.items())]


def _latencies(app: DiscoveryApp) -> Values:
    known = sorted(
        instance.reading.latency.total_seconds() for instance in app.instances() if instance.reading.latency is not None
    )
    if not known:
        return []
    return [
        Observation(known[int(share * (len(known) - 1))], {"percentile": f"{share * 100:g}"}) for share in (0.5, 0.99)
    ]


def _waiting(app: DiscoveryApp) -> Values:
    return [Observation(pool.waiting, {"pool": pool.name}) for pool in app.status().pools]


def _poll(app: DiscoveryApp) -> Values:
    return [Observation(app.status().poll.total_seconds())]


def _up(instance: Instance) -> Observation:
    return Observation(int(instance.responds), _names(instance))


def _lags(instances: Iterable[Instance]) -> Values:
    for instance in instances:
        for channel in instance.channels_in_use:
            if (lag := channel.known_lag) is not None and instance.responds:
                yield Observation(lag.total_seconds(), {**_names(instance), "channel": channel.name})


def _names(instance: Instance) -> dict[str, str]:
    return {"server": str(instance.key), "cluster_id": instance.cluster_id}
