"""Watches the calm clusters of a large fleet, without parsing what their servers return.

A cluster is *calm* if it is healthy, and has had no change for two poll periods. Its servers get their routine probes
as always, but an unchanged response (see `core/baseline.py`) only proves that the server is alive, and is kept. Kept
responses become readings, with the times at which they arrived:

- before any other probe of their server, so the last position of a primary is known when its failure is;
- when anything changes in their cluster, or a client asks for it;
- those of a primary as often as its replicas are probed, for the comparison with them and for the store;
- cluster by cluster in turn, for the streams.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from services.discovery.core.scheduling.baseline import Response, make_gtid_prefix, split_newest_gtid
from services.discovery.core.scheduling.schedule import SLOW_PROBE_S
from services.discovery.core.topology.feed import DeltaMerger
from services.discovery.core.topology.result_merger import ResultMerger
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock, Prober
from services.discovery.publisher import Publisher, needs_every_reading
from services.discovery.settings import DiscoverySettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import OF_APPLIER

log = logging.getLogger(__name__)

TURN_S: Final = 30.0
"""Clients get new readings of a calm cluster this often, as far as `MAX_READINGS_PER_S` allows."""
MAX_READINGS_PER_S: Final = 50
"""A reading costs more than a millisecond on its way through the services."""
MAX_ANNOTATED_AT_ONCE: Final = 25
"""Clusters that get new names, sites or rules in one message. A thousand would stall all services for a second."""


class Watch:
    """Sends the routine probes of calm clusters, and takes their results as a `ports.WatchListener`."""

    def __init__(
        self,
        settings: DiscoverySettings,
        clock: Clock,
        topology: Topology,
        merger: ResultMerger,
        publisher: Publisher,
        on_unchanged: Callable[[InstanceKey, Response], None],
        continue_probe: Callable[[InstanceKey], object],
    ) -> None:
        """Create a watch; each probe that `send` starts ends with one of the callbacks, or with `hand_over`."""
        self._settings = settings
        self._poll_ns = int(settings.poll.total_seconds() * 1e9)
        self.primary_period = settings.poll
        """How often the responses of a primary are parsed."""
        self._clock = clock
        self._topology = topology
        self._merger = merger
        self._publisher = publisher
        self.prober: Prober  # Set before the first `send`.
        self._on_unchanged = on_unchanged
        self._continue_probe = continue_probe
        self._sent: set[InstanceKey] = set()
        self._newest: dict[InstanceKey, int] = {}  # `Baseline.newest` of the servers that have kept responses.
        self._marks: dict[InstanceKey, tuple[bytes, int]] = {}  # Where the primary was at the last probe of a server.
        self._changed_ns: dict[str, int] = {}
        self._unsent: dict[str, None] = {}  # Clusters with readings that clients lack, the longest waiting first.
        self._credit = 0.0  # Number of readings that may be sent in turn.

    @property
    def is_on(self) -> bool:
        return len(self._topology.instances) >= self._settings.watch_from

    def defers(self, cluster_id: str) -> bool:
        """Return whether a cluster is calm; if so, its readings are sent at its next turn or change."""
        if not (self.is_on and self._topology.is_healthy(cluster_id)):
            return False
        if cluster_id in self._changed_ns:
            if self._clock.boottime_ns() < self._changed_ns[cluster_id] + 2 * self._poll_ns:
                return False
            del self._changed_ns[cluster_id]
        self._unsent[cluster_id] = None
        return True

    def send(self, key: InstanceKey) -> bool:
        """Start the routine probe of a server that has no running one; False: it needs a probe that is parsed."""
        topology = self._topology
        if (server := topology.instances.get(key)) is None or not self.defers(server.cluster_id):
            return False
        primary_key = topology.clusters[server.cluster_id].primary
        if primary_key is None or not self._is_plain(server):
            return False
        primary = topology.instances[primary_key]
        origin = make_gtid_prefix(primary)
        marked_origin, least = self._marks.get(key, (origin, 0))
        newest = self._newest.get(primary_key) or split_newest_gtid(primary.executed_gtid_set.encode(), origin)[1]
        self._marks[key] = origin, newest
        max_wait_s = SLOW_PROBE_S if topology.has_replicas(key) else self._settings.slow_after.total_seconds()
        if is_sent := self.prober.watch(key, origin, least if marked_origin == origin else 0, max_wait_s, self):
            self._sent.add(key)
        return is_sent

    def _is_plain(self, server: Instance) -> bool:
        """Return whether nothing but the values in a response depends on each probe of a server."""
        if server.grey or server.setback or server.read_only_write_time or server.group:
            return False
        if server.upstreams or server.other_endpoints or server.unread_endpoints or server.allows_anonymous:
            return False
        if any(shortfall.lack in OF_APPLIER for shortfall in server.shortfalls):
            return False
        if not server.channels:
            return not (self._settings.write_probe_table or needs_every_reading(server))
        is_simple = len(server.channels) == 1 and not server.channels[0].sql_delay and server.read_only is True
        return is_simple and not self._settings.lag_query

    def is_probing(self, key: InstanceKey) -> bool:
        return key in self._sent

    def hand_over(self, key: InstanceKey) -> None:
        """Prepare a server for a probe that is parsed."""
        self._sent.discard(key)
        self.parse((key,))

    def note_unchanged(self, key: InstanceKey, response: Response, newest: int) -> None:
        if (server := self._topology.instances.get(key)) is None:
            self._continue_probe(key)
            return
        self._newest[key] = newest
        self._publisher.publish(self._topology.record_unchanged_probe(key, response.finish_time), urgent=False)
        age = response.finish_time - (server.reading.last_seen_time or response.finish_time)
        is_due = self._topology.instances[key].reading.outdated or (not server.channels and age >= self.primary_period)
        if is_due or key not in self._sent or not self.defers(server.cluster_id):
            self.parse((key,))
        if key in self._sent:
            self._sent.remove(key)
            self._on_unchanged(key, response)

    def note_other(self, key: InstanceKey, *, has_changed: bool) -> None:
        # A replica that falls behind shows nothing in a single reading. A primary may only have become idle or busy.
        if has_changed and (server := self._topology.instances.get(key)) is not None and server.channels:
            self.wake(server.cluster_id)
        self._continue_probe(key)

    def parse(self, keys: Iterable[InstanceKey]) -> None:
        """Apply the kept responses of servers, in the order of their arrival."""
        kept = [key for key in sorted(keys) if self._newest.pop(key, None) is not None]
        results = [result for key in kept for result in self.prober.kept(key) if key in self._topology.instances]
        if not results:
            return
        changes = DeltaMerger()
        for result in sorted(results, key=lambda result: result.finished_ns):
            try:
                changes.add(self._topology.apply_deferred_result(self._merger.normalize_result(result)))
            except Exception:  # One unexpected result must not stop the probes of all other instances.
                log.exception("discovery.result_failed", extra={"instance": str(result.key)})
        self._publisher.publish(changes.build_delta(), urgent=False)

    def wake(self, cluster_id: str) -> None:
        """End the calm of a cluster, and send the readings that clients lack."""
        if self.is_on:
            self._changed_ns[cluster_id] = self._clock.boottime_ns()
        if cluster_id in self._unsent:
            self._send_readings(cluster_id)

    def take_turn(self, elapsed_s: float) -> None:
        """Send the readings of the clusters that have waited longest, as many as the budget for this time allows."""
        per_s = min(len(self._topology.instances) / TURN_S, MAX_READINGS_PER_S)
        self._credit = min(self._credit, 0.0) + per_s * elapsed_s
        while self._unsent and self._credit > 0:
            self._credit -= self._send_readings(next(iter(self._unsent)))

    def annotate_next(self) -> None:
        """Continue a large change of the registry. Its clusters stay calm."""
        delta = self._topology.annotate_next(MAX_ANNOTATED_AT_ONCE, self._clock.utc_now())
        self._publisher.publish(delta, urgent=False, routine=True)
        for cluster_id in sorted({server.cluster_id for server in delta.changed.values()} & self._unsent.keys()):
            self._send_readings(cluster_id)

    def _send_readings(self, cluster_id: str) -> int:
        """Send all readings of a cluster, so that clients compare positions of about one time; return their number."""
        members = self._topology.get_member_keys(cluster_id)
        self.parse(members)
        self._unsent.pop(cluster_id, None)
        self._publisher.send_readings(members)
        return len(members)

    def forget(self, key: InstanceKey) -> None:
        self._sent.discard(key)
        self._newest.pop(key, None)
        self._marks.pop(key, None)
