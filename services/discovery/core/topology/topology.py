"""The current topology: takes probe results and returns changes. No I/O, no clock.

Values that servers report are stored unchanged. Derived values (depth, co-primaries, cluster ids, roles, errant
GTIDs, clusters) are updated only for the instances that a result can affect: the instance and its replicas, or whole
trees if the instance is new, or its sources or identity have changed.

Every method that returns a `Delta` returns the changes that it has made, for the clients that watch the topology. A
variable `stored` is a server's entry in `Topology.instances` before the update.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import replace
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from typing import Final

from services.discovery.core.clusters.classification import Annotations, Classification, Classifiers
from services.discovery.core.clusters.clusters import Clusters
from services.discovery.core.clusters.membership import Membership
from services.discovery.core.clusters.replication_graph import Graph, LeftOverChannels, get_edges
from services.discovery.core.detectors.errant import ErrantDetector
from services.discovery.core.detectors.grey_failures import (
    LatencyTrend,
    build_grey_state,
    is_saturated,
    record_test_write,
)
from services.discovery.core.detectors.setbacks import find_lost_transactions, may_have_lost_transactions
from services.discovery.core.detectors.standstill import StallDetector
from services.discovery.core.detectors.suspicion import has_expired
from services.discovery.core.model import (
    Delta,
    DirectoryEntry,
    ProbeDepth,
    ProbeFailure,
    ProbeLimits,
    ProbeResult,
    StoredTopology,
)
from services.discovery.core.probes import freshness
from services.discovery.core.probes.observe import with_group_membership
from services.discovery.core.topology.change import (
    has_new_positions,
    has_only_new_positions,
    has_same_reported_fields,
    is_reading_update,
    is_urgent,
)
from services.discovery.core.topology.endpoints import Endpoints, is_overtaken
from services.discovery.core.topology.feed import DeltaMerger
from services.discovery.core.topology.naming import DnsCache, LookupResult, Naming, is_resolved_elsewhere
from services.shared.registry.items import FLEET, Registry
from services.shared.registry.policy import effective_policy
from services.shared.topology.identity import may_be_moved
from services.shared.topology.instance import Instance, Setback, UnreadEndpoint
from services.shared.topology.key import InstanceKey, is_address
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import Reading, ReadingGap, Suspicion
from services.shared.topology.reading_update import with_age, with_reading_of
from services.shared.topology.role import Role
from services.shared.topology.server import GreyState
from services.shared.topology.shortfall import OF_APPLIER, Shortfall
from services.shared.topology.snapshot import Cluster
from services.shared.topology.value import altered

MAX_EXPIRED: Final = 1000
"""The most servers whose probe results are marked as outdated in one pass.

After a pause of this process, as on a suspended machine, all results are outdated. New probes then finish sooner than
that many changes could be sent to clients.
"""
_NEVER: Final = datetime.min.replace(tzinfo=UTC)
_NO_CHANGE: Final = Delta()
_NO_TREND: Final = LatencyTrend()


class Topology:
    """All instances and clusters. `instances` and `clusters` are what clients see; treat them as read-only."""

    def __init__(
        self,
        limits: ProbeLimits,
        stored_topology: StoredTopology | None = None,
        classifiers: Classifiers | None = None,
        naming: Naming | None = None,
    ) -> None:
        """Create the topology from the stored instances, which stay as last read until their first probe."""
        self.names = DnsCache(naming or Naming())
        self._peer_addresses: dict[InstanceKey, str] = {}
        self._resolved_elsewhere: set[InstanceKey] = set()
        self._annotations = Annotations(classifiers or Classifiers())
        stored_topology = stored_topology or StoredTopology()
        self._limits = limits
        # A new reading is put into the graph first. `instances` gets it once `_publish` has derived its other fields.
        self._graph = Graph()
        self._membership = Membership(self._graph, stored_topology.aliases)
        self.with_upstreams = self._membership.with_upstreams
        self.find_mariadb_uuid = self._membership.find_mariadb_uuid
        self._errant_detector = ErrantDetector(self._graph)
        self._suspicions: dict[InstanceKey, Suspicion] = {}
        self._trends: dict[InstanceKey, LatencyTrend] = {}
        self._test_writes: dict[InstanceKey, GreyState] = {}
        # None means that the loss was cleared. Without an entry, the `setback` of the stored instance applies.
        self._setbacks: dict[InstanceKey, Setback | None] = {}
        self._unread_endpoints: dict[InstanceKey, tuple[UnreadEndpoint, ...]] = {}
        self._stall_detector = StallDetector()
        self._shortfalls: dict[InstanceKey, tuple[Shortfall, ...]] = {}
        self._next_registry_change: datetime | None = None  # When the next downtime begins or ends.
        self._left_over_channels = LeftOverChannels(self._graph, self._get_recorded_primary_uuid)
        self.instances: dict[InstanceKey, Instance] = {}
        self._keys_by_host_name: dict[str, dict[InstanceKey, None]] = {}  # Without IP addresses.
        self._response_times: dict[InstanceKey, datetime] = {}  # Of each server's last response, oldest first.
        self._valid_until: dict[InstanceKey, datetime] = {}  # Replaces a response time that is older than `poll`.
        self._expired: set[InstanceKey] = set()  # Servers with an outdated response, even if it is parsed later.
        self._clusters = Clusters(self._membership, self._annotations, self.instances)
        for stored in stored_topology.instances:
            instance = altered(stored, verified_address="") if stored.verified_address else stored
            self._graph.put_instance(instance)
            self._membership.add_to_cluster(instance.key, instance.cluster_id)
            self._add_instance(instance)
            self._response_times[instance.key] = instance.reading.last_seen_time or _NEVER
            self._annotations.restore_labels(instance)
        self._unannotated: dict[str, None] = {}
        # The servers whose data center comes from the store. It is discarded when the registry arrives.
        self._with_stored_site = {instance.key for instance in stored_topology.instances if instance.data_center}
        self.endpoints = Endpoints(self.instances, self.get_reporters)
        self._membership.assign_clusters(set(self.instances))
        self._clusters.update_summaries(self._membership.cluster_ids)

    @property
    def clusters(self) -> Mapping[str, Cluster]:
        """The state of all clusters as clients see it, by id."""
        return self._clusters.all

    @property
    def host_names(self) -> Collection[str]:
        """The hosts of all instances, except IP addresses."""
        return self._keys_by_host_name.keys()

    def _add_instance(self, instance: Instance) -> None:
        """Add an instance, unless its endpoint is known."""
        key = instance.key
        self.instances.setdefault(key, instance)
        if not is_address(key.host):
            self._keys_by_host_name.setdefault(key.host, {})[key] = None

    def apply(self, result: ProbeResult) -> Delta:
        """Update the topology from a probe result, adding the server if it is new."""
        if isinstance(result.outcome, Instance):
            self._record_response(result.key, result.finish_time)
        return self._apply_result(result)

    def _record_response(self, key: InstanceKey, now: datetime) -> None:
        """Record that a server has responded at `now`, which postpones the expiry of its last probe result."""
        self._response_times.pop(key, None)
        self._response_times[key] = now
        self._valid_until.pop(key, None)
        self._expired.discard(key)

    def record_unchanged_probe(self, key: InstanceKey, now: datetime) -> Delta:
        """Record that a probe found a server unchanged, so that its reading is current again."""
        self._record_response(key, now)
        if (refreshed := self._without_outdated_mark(self.instances[key])) is self.instances[key]:
            return _NO_CHANGE
        self.instances[key] = refreshed
        self._graph.update_reading(refreshed)
        return self._build_age_delta((key,))

    def apply_deferred_result(self, result: ProbeResult) -> Delta:
        """Apply an earlier probe result that was left unparsed because it showed nothing new.

        If the instance's reading has expired since, it stays expired.
        """
        delta = self._apply_result(result)
        if result.key not in self._expired or isinstance(result.outcome, ProbeFailure):
            return delta
        changes = DeltaMerger()
        changes.add(delta)
        changes.add(self._expire_reading(self.instances[result.key], result.finish_time))
        return changes.build_delta()

    def _apply_result(self, result: ProbeResult) -> Delta:
        """Update the topology from a probe result, without postponing the expiry of the server's reading.

        A failed probe changes only the probe status, and a result that a newer one has overtaken is ignored. A routine
        probe of a healthy server that shows only new times and positions takes the fast path, `_store_routine_reading`.
        Every other result goes through `_store_reading`, which recomputes the derived fields.
        """
        key, now = result.key, result.finish_time
        old = self.instances.get(key) or Instance(key)
        if isinstance(result.outcome, ProbeFailure):
            reading = freshness.record_failure(old.reading, now, result.outcome, self._limits, result.latency)
            return self._store_reading(old, now, reading)
        if is_overtaken(old, result):
            return Delta()
        if (group_member := with_group_membership(old, result.outcome)) is not result.outcome:
            return self._apply_result(replace(result, outcome=group_member))
        self._errant_detector.record_probe_times(key, result.started_ns, result.finished_ns)
        has_same_peer = self._peer_addresses.get(key) == result.peer
        if key in self._peer_addresses and (not has_same_peer or has_restarted(old, result.outcome)):
            self.names.expire(key.host, now)
        if not has_same_peer:
            self._peer_addresses[key] = result.peer
            self._check_peer_address(key)
        if result.depth is not ProbeDepth.FULL:  # A full probe reads more, possibly over a new connection.
            self._trends[key] = self._trends.get(key, _NO_TREND).with_latency(result.server_latency)
        slow = result.server_latency > self._limits.slow
        gaps = (*result.gaps, *self._annotations.get_query_errors(key))
        reading = freshness.record_success(old.reading, now, result.latency, slow=slow, gaps=gaps)
        channels = result.outcome.channels
        source = self.instances.get(channels[0].source) if len(channels) == 1 else None
        has_stall_changed = self._stall_detector.record_reading(old, result.outcome, source, now)
        if may_have_lost_transactions(old, result.outcome):
            was_primary = old.co_primary or self._is_primary(old)
            self._setbacks[key] = find_lost_transactions(
                old, result.outcome, self.get_replicas(key), now, was_primary=was_primary
            )
            return self._store_reading(result.outcome, now, reading)
        stored = self._without_outdated_mark(old)
        is_routine = has_same_peer and result.depth is not ProbeDepth.FULL and self._is_still_healthy(stored, reading)
        if is_routine and not has_stall_changed and has_same_reported_fields(stored, result.outcome):
            updated = with_reading_of(stored, result.outcome, reading)
            delta = self._store_routine_reading(stored, updated, has_advanced=has_new_positions(stored, updated))
            if stored is not old and key in delta.positions_only | delta.renewed.keys():
                # The reading was marked as outdated until now, and clients must learn that it is current again.
                return self._build_age_delta((key,))
            return delta
        return self._store_reading(result.outcome, now, reading)

    def clear_setback(self, key: InstanceKey, now: datetime) -> Delta:
        self._setbacks[key] = None
        return self._publish((key,), now)

    def _is_primary(self, instance: Instance) -> bool:
        """Return whether an instance counts as a primary for the detection of lost transactions.

        A standalone server without a role does not: its data may be about to be replaced by a copy. While the recorded
        primary has a source, the record may lag behind a switchover, so a writable member without a source counts too.
        """
        cluster = self.clusters.get(instance.cluster_id)
        if cluster is None or instance.role is Role.PRIMARY:
            return cluster is not None
        if cluster.primary is None:
            return instance.role is not None and instance.read_only is False and not instance.sources
        return cluster.instance_count > 1 and cluster.primary == instance.key

    def _without_outdated_mark(self, instance: Instance) -> Instance:
        """Return a server's state without the mark "outdated", because the server has just responded again.

        The mark stays, until the response is fully processed, if the state showed anything unusual, or if it may decide
        whether another server with a left-over replication channel counts as a primary.
        """
        if not (instance.reading.outdated and instance.steady):
            return instance
        return instance if self._left_over_channels.is_affected_by(instance) else with_age(instance, outdated=False)

    def _build_age_delta(self, keys: Collection[InstanceKey]) -> Delta:
        """Return the topology change that reports these servers' probe results as outdated, or as current again."""
        return Delta({key: self.instances[key] for key in keys}, positions_only=frozenset(keys))

    def _is_still_healthy(self, stored: Instance, reading: Reading) -> bool:
        """Return whether an instance showed nothing unusual before, and its new probe was complete and not slow."""
        if not stored.steady or stored.grey or not stored.reading.last_check_valid or reading.slow or reading.gaps:
            return False
        return not self._trends[stored.key].rising

    def _store_routine_reading(self, stored: Instance, updated: Instance, *, has_advanced: bool) -> Delta:
        """Store a reading in which only times and replication positions are new.

        This is the fast path: derived fields are recomputed only if they may be affected, as errant transactions may.
        """
        key, now = stored.key, updated.reading.last_seen_time
        assert now is not None
        self._graph.update_reading(updated)
        affected_replicas = self._errant_detector.find_affected_replicas(stored, updated)
        affects_replicas = any(
            self._errant_detector.has_outdated_result(self.instances[replica_key]) for replica_key in affected_replicas
        )
        if affects_replicas or (
            has_advanced and (is_saturated(updated) or self._errant_detector.has_outdated_result(updated))
        ):
            return self._store_reading(updated, now, updated.reading)
        self.instances[key] = updated
        return (
            Delta(changed={key: updated}, positions_only=frozenset((key,)))
            if has_advanced
            else Delta(renewed={key: updated})
        )

    def record_hanging_probe(self, key: InstanceKey, now: datetime) -> Delta:
        """Record that a probe has been hanging for a second; ignored for an unknown instance."""
        old = self.instances.get(key)
        if old is None:
            return Delta()
        return self._store_reading(old, now, freshness.record_hang(old.reading, now, self._limits))

    def record_test_write(self, key: InstanceKey, error_number: int | None, latency: timedelta, now: datetime) -> Delta:
        """Record the result of a test write on an instance; ignored for an unknown instance.

        `error_number` is the error from MySQL or the operating system, 0 for a timeout, or None for a success.
        """
        if key not in self.instances:
            return Delta()
        old_state = self._test_writes.get(key, GreyState())
        self._test_writes[key] = record_test_write(old_state, error_number, latency, self._limits.slow, now)
        return self._publish((key,), now) if self._test_writes[key] != old_state else Delta()

    def record_unread_endpoints(self, key: InstanceKey, endpoints: tuple[UnreadEndpoint, ...], now: datetime) -> Delta:
        """Record the sources, replicas and group members that an instance reports but discovery does not know."""
        self._unread_endpoints[key] = endpoints
        return self._publish((key,), now)

    def get_ignored_tables(self, cluster_id: str, key: InstanceKey) -> tuple[str, ...]:
        """Return the patterns of the tables in which, according to its policy, a replica differs on purpose."""
        return effective_policy(self._annotations.registry, cluster_id, key).verify_ignore_tables

    def record_shortfalls(self, shortfalls: Mapping[InstanceKey, tuple[Shortfall, ...]], now: datetime) -> Delta:
        """Record the mismatches in accounts, settings and schema that were found for known instances."""
        changed = {
            key: mismatches
            for key, mismatches in shortfalls.items()
            if mismatches != self._get_mismatches(self.instances[key])
        }
        self._shortfalls.update(changed)
        return self._publish(changed, now)

    def _get_mismatches(self, stored: Instance) -> tuple[Shortfall, ...]:
        """Return a server's last known mismatches with its primary in accounts, settings and schema."""
        reported = tuple(shortfall for shortfall in stored.shortfalls if shortfall.lack not in OF_APPLIER)
        return self._shortfalls.get(stored.key, reported)

    def record_dns_result(self, host: str, result: LookupResult, now: datetime) -> Delta:
        """Record the DNS result of a host."""
        self.names.record_lookup(host, result, now)
        keys = list(self._keys_by_host_name.get(host, ()))
        for key in keys:
            self._check_peer_address(key)
        return self._publish(keys, now)

    def _check_peer_address(self, key: InstanceKey) -> None:
        """Record whether the name of an endpoint still resolves to the address of its connection."""
        if is_resolved_elsewhere(self.names.get_addresses(key.host), self._peer_addresses.get(key, "")):
            self._resolved_elsewhere.add(key)
        else:
            self._resolved_elsewhere.discard(key)

    def record_suspicion(self, key: InstanceKey, suspicion: Suspicion, now: datetime) -> Delta:
        """Store the progress and the evidence of the burst of probes that checks a suspected failure."""
        if key not in self.instances:
            return Delta()
        self._suspicions[key] = suspicion
        return self._publish((key,), now)

    def advance_time(self, now: datetime) -> Delta:
        """Drop expired suspicions of failure, and apply downtimes that have begun or ended."""
        expired_keys = [key for key, suspicion in self._suspicions.items() if has_expired(suspicion, now)]
        for key in expired_keys:
            del self._suspicions[key]
        changes = DeltaMerger()
        changes.add(self._publish([key for key in expired_keys if key in self.instances], now))
        if self._next_registry_change is not None and self._next_registry_change <= now:
            changes.add(self.apply_registry(self._annotations.registry, now))
        return changes.build_delta()

    def expire_readings(
        self, now: datetime, get_pause: Callable[[InstanceKey], timedelta], unread: Collection[InstanceKey] = ()
    ) -> Delta:
        """Mark a server's reading as outdated if its next probe result is overdue.

        A result is overdue after the probe interval plus a grace period, whatever has delayed the probe.

        Args:
            get_pause: Returns the planned interval between the last and the next probe of an instance, which is longer
                than `poll` while this node is overloaded.
            unread: Instances that wait for their first probe.
        """
        grace = self._limits.grace
        cutoff_time = now - self._limits.poll - grace
        # Only the responses that are older than the usual interval need their own deadline, which may be later.
        for key, time in list(takewhile(lambda item: item[1] < cutoff_time, self._response_times.items())):
            del self._response_times[key]
            if key not in unread:
                self._valid_until[key] = time + get_pause(key) + grace
        changes = DeltaMerger()
        for key in [key for key, time in self._valid_until.items() if time < now][:MAX_EXPIRED]:
            del self._valid_until[key]
            if (instance := self.instances.get(key)) is not None and instance.reading.last_check_valid:
                changes.add(self._expire_reading(instance, now))
        return changes.build_delta()

    def _expire_reading(self, instance: Instance, now: datetime) -> Delta:
        """Mark a reading as outdated, or as failed if a probe hangs. Derived fields are recomputed only if needed."""
        self._expired.add(instance.key)
        reading = freshness.mark_outdated(instance.reading)
        if not instance.steady or not reading.outdated or self._left_over_channels.is_affected_by(instance):
            return self._store_reading(instance, now, reading)
        updated = self.instances[instance.key] = with_age(instance, outdated=True)
        self._graph.update_reading(updated)
        return self._build_age_delta((instance.key,))

    def forget(self, key: InstanceKey, now: datetime) -> Delta:
        """Remove a server and all its state from the topology."""
        old = self.instances.pop(key, None)
        if old is None:
            return Delta()
        if (keys_of_host := self._keys_by_host_name.get(key.host)) is not None:
            del keys_of_host[key]
            if not keys_of_host:
                del self._keys_by_host_name[key.host]
        affected_keys = {*self._graph.build_tree(key).depths, *self._graph.find_by_uuid(old.server_uuid)} - {key}
        former_cluster_ids = self._membership.forget(key)
        self._graph.remove(key)
        self._errant_detector.forget(key)
        self._left_over_channels.forget(key)
        self._annotations.forget(key)
        self._suspicions.pop(key, None)
        self._trends.pop(key, None)
        self._test_writes.pop(key, None)
        self._setbacks.pop(key, None)
        self._unread_endpoints.pop(key, None)
        self._shortfalls.pop(key, None)
        self._stall_detector.forget(key)
        self._peer_addresses.pop(key, None)
        self._response_times.pop(key, None)
        self._valid_until.pop(key, None)
        self._expired.discard(key)
        self._resolved_elsewhere.discard(key)
        changed_cluster_ids = self._membership.assign_clusters(affected_keys)
        return replace(
            self._publish(affected_keys, now, changed_cluster_ids={*former_cluster_ids, *changed_cluster_ids}),
            removed=frozenset({key}),
        )

    def set_directory(self, entries: Iterable[DirectoryEntry], now: datetime) -> Delta:
        """Apply new or changed cluster records."""
        entries = tuple(entries)
        affected_keys = self._membership.store_entries(entries)
        affected_keys |= self._annotations.update_drains(entries) & self.instances.keys()
        affected_keys |= self._left_over_channels.update_flags(affected_keys & self.instances.keys())
        changed_cluster_ids = self._membership.assign_clusters(affected_keys)
        return self._publish(
            affected_keys, now, changed_cluster_ids={*changed_cluster_ids, *(entry.cluster_id for entry in entries)}
        )

    def get_classification(self, key: InstanceKey) -> Classification:
        """Return the labels of an instance, such as its site, from the configured queries and host name pattern."""
        return self._annotations.get_classification(key)

    def set_classification(
        self, key: InstanceKey, classification: Classification, gaps: tuple[ReadingGap, ...], now: datetime
    ) -> Delta:  # fmt: skip
        """Store the labels of a known instance from the configured queries; `gaps` describes the failed queries."""
        old_classification = self._annotations.get_classification(key)
        self._annotations.set_classification(key, classification, gaps)
        # The set has two elements if the alias or the domain has changed.
        cluster_names = {
            (labels.cluster_alias, labels.cluster_domain) for labels in (old_classification, classification)
        }
        return self._publish(
            (key,), now, changed_cluster_ids=[self._membership.get_cluster_id(key)] if len(cluster_names) > 1 else ()
        )

    def apply_registry(self, registry: Registry, now: datetime, max_clusters: float = math.inf) -> Delta:
        """Apply the operators' new settings, such as downtimes and tags, to the affected servers.

        If they affect more than `max_clusters`, these are left to `annotate_next`, or to their next change.
        """
        old_registry, self._annotations.registry = self._annotations.registry, registry
        self._next_registry_change = registry.next_change(now)
        # If no item has changed, a downtime began or ended.
        scopes = set(registry.downtimes) if registry is old_registry else registry.scopes_changed_since(old_registry)
        cluster_ids = self._membership.cluster_ids if FLEET in scopes else {scope.cluster_id for scope in scopes}
        affected_keys = {self.endpoints.known_as(scope.instance) for scope in scopes if scope.instance is not None}
        affected_keys &= self.instances.keys()
        changed_cluster_ids = {*cluster_ids, *map(self._membership.get_cluster_id, affected_keys)}
        if len(changed_cluster_ids) > max_clusters and not self._with_stored_site:
            self._unannotated |= dict.fromkeys(sorted(changed_cluster_ids - {""}))
            return Delta()
        for key in sorted(affected_keys):
            if registry.rule_of(key) != old_registry.rule_of(key):
                members = (self.instances[member] for member in self.get_member_keys(self.instances[key].cluster_id))
                affected_keys.update(member.key for member in members if may_be_moved(self.instances[key], member))
        if registry is not old_registry:
            for key in sorted(self._with_stored_site & self.instances.keys()):
                self._annotations.drop_stored_site(key)
                affected_keys.add(key)
            self._with_stored_site.clear()
        return self._publish(
            affected_keys.union(*map(self.get_member_keys, cluster_ids)), now, changed_cluster_ids=changed_cluster_ids
        )

    @property
    def has_unannotated(self) -> bool:
        return bool(self._unannotated)

    def annotate_next(self, count: int, now: datetime) -> Delta:
        """Apply the operators' settings to up to `count` of the clusters that `apply_registry` has left."""
        cluster_ids = list(islice(self._unannotated, count))
        for cluster_id in cluster_ids:
            del self._unannotated[cluster_id]
        keys = (key for cluster_id in cluster_ids for key in self.get_member_keys(cluster_id))
        return self._publish(keys, now, changed_cluster_ids=cluster_ids)

    def get_vicinity(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the addresses of a server, its sources and its direct replicas, as far as they are monitored."""
        instance = self.instances.get(key)
        keys = {key, *(instance.sources if instance is not None else ()), *self._graph.get_replicas(key)}
        return frozenset(keys & self.instances.keys())

    @property
    def recorded_primary_endpoints(self) -> Collection[InstanceKey]:
        """The endpoints of the primaries that the cluster records name."""
        return self._membership.recorded_primary_endpoints

    def find_recorded_endpoint(self, server_uuid: str) -> InstanceKey | None:
        """Return the endpoint under which a cluster record lists a server, or None if no record lists the server."""
        return self._membership.find_recorded_endpoint(server_uuid)

    def refresh_derived_fields(self, key: InstanceKey, now: datetime) -> Delta:
        """Recompute the derived fields of an instance after a change that no probe shows, such as a new endpoint."""
        return self._publish((key,), now) if key in self.instances else Delta()

    def update_sources(self, replica: Instance, now: datetime) -> Delta:
        """Store `replica` if its channels now name other source endpoints."""
        stored = self.instances[replica.key]
        return Delta() if replica.channels == stored.channels else self._store_reading(replica, now, replica.reading)

    def prepare_new_key(self, new_key: InstanceKey, old_key: InstanceKey) -> None:
        """Prepare to list the server at `old_key` under `new_key`, by copying its cluster and labels there."""
        if new_key not in self.instances:
            stored = self.instances[old_key]
            self._membership.add_to_cluster(new_key, stored.cluster_id)
            self._annotations.restore_labels(
                altered(stored, key=new_key, data_center=self.get_classification(old_key).data_center or "")
            )
            self._add_instance(Instance(new_key, first_seen_time=stored.first_seen_time, setback=stored.setback))

    def copy_reading(self, new_key: InstanceKey, old_key: InstanceKey, now: datetime) -> Delta:
        """List the last reading of the server at `old_key` under `new_key`."""
        stored = self.instances[old_key]
        self._response_times[new_key] = stored.reading.last_seen_time or _NEVER
        return self._store_reading(altered(stored, key=new_key, addresses=()), now, stored.reading)

    def has_replicas(self, key: InstanceKey) -> bool:
        """Return whether any known instance replicates from an endpoint."""
        return bool(self._graph.get_replicas(key))

    def get_replicas(self, key: InstanceKey) -> list[Instance]:
        """Return the known replicas of an endpoint."""
        return [self.instances[replica] for replica in sorted(self._graph.get_replicas(key))]

    def get_neighbours(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the addresses of the sources, replicas and group members that a server reports."""
        return self._graph.get_neighbours(key)

    def get_reporters(self, key: InstanceKey) -> list[Instance]:
        """Return the known instances that refer to an endpoint as their source, replica or group member."""
        return [
            self.instances[reporter]
            for reporter in sorted(self._graph.get_reporters(key))
            if reporter in self.instances
        ]

    def get_other_group_members(self, instance: Instance) -> list[Instance]:
        """Return the other known members of the replication group that an instance reports."""
        keys = self._graph.get_group_members(instance.group.name) if instance.group is not None else frozenset()
        return [self.instances[key] for key in sorted(keys - {instance.key}) if key in self.instances]

    def get_member_keys(self, cluster_id: str) -> frozenset[InstanceKey]:
        """Return the instances of a cluster. An unknown cluster has none."""
        return self._membership.get_member_keys(cluster_id)

    def get_record(self, cluster_id: str) -> DirectoryEntry | None:
        """Return the record of a cluster, or None if the cluster has no record."""
        return self._membership.get_record(cluster_id)

    def find_recorded_cluster_id(self, server_uuid: str) -> str:
        """Return the ID of the cluster whose record lists this server UUID, or "" if no record lists it."""
        return self._membership.find_recorded_cluster_id(server_uuid)

    def find_unread_primaries(self) -> Mapping[InstanceKey, str]:
        """Return the endpoints and UUIDs of primaries that cluster records name, but this node has never read."""
        return self._membership.find_unread_primaries()

    def find_failure_timeout(self, key: InstanceKey) -> timedelta | None:
        """Return how long a server may be silent before it counts as failed, or None if the server is unknown."""
        if (instance := self.instances.get(key)) is None:
            return None
        return effective_policy(self._annotations.registry, instance.cluster_id, key).failure_timeout

    def is_healthy(self, cluster_id: str) -> bool:
        """Return whether a cluster's primary is writable, the others replicate, and none shows a warning sign."""
        return cluster_id in self._clusters.healthy

    @property
    def aliases(self) -> Mapping[str, str]:
        """By cluster ID, the name that each cluster got when it was discovered: its topmost server's `host:port`."""
        return self._membership.aliases

    def _store_reading(self, instance: Instance, now: datetime, reading: Reading) -> Delta:
        """Store any reading. If the server's sources, UUID or group changed, assign its trees to clusters again."""
        key = instance.key
        old = self._graph.get(key)
        left_over = old is not None and old.channels_left_over
        instance = altered(instance, reading=reading, channels_left_over=left_over)
        affected_keys: set[InstanceKey] = set()
        if (old is None or get_edges(old) != get_edges(instance)) and self._is_leaf(old) and self._is_leaf(instance):
            return self._store_leaf_reading(old, instance, now, reading)
        if old is None or get_edges(old) != get_edges(instance):
            # Both the tree that the server leaves and the tree that it joins are affected.
            affected_keys = {*self._graph.build_tree(key).depths, *self._graph.get_group_peers(key)}
            affected_keys |= self._graph.find_by_uuid(old.server_uuid) if old is not None else set()
            self._graph.put_instance(instance)
            affected_keys |= {
                key,
                *self._graph.build_tree(key).depths,
                *self._graph.get_replicas(key),
                *self._graph.get_group_peers(key),
            }
            affected_keys |= self._graph.find_by_uuid(instance.server_uuid)
            self._add_instance(Instance(key))
        else:
            self._graph.update_reading(instance)
        affected_keys |= self._left_over_channels.update_flags((key,))
        if affected_keys:
            changed_cluster_ids = self._membership.assign_clusters(affected_keys)
            return self._publish(
                {key, *affected_keys}, now, probed=instance, reading=reading, changed_cluster_ids=changed_cluster_ids
            )
        replicas_to_compare = (
            replica_key
            for replica_key in self._graph.get_replicas(key)
            if self._errant_detector.has_outdated_result(self.instances[replica_key])
        )
        return self._publish((key, *replicas_to_compare), now, probed=instance, reading=reading)

    def _is_leaf(self, instance: Instance | None) -> bool:
        """Return whether a server has no replicas and is in no replication group; True for None."""
        return instance is None or (instance.group is None and not self._graph.get_replicas(instance.key))

    def _store_leaf_reading(self, old: Instance | None, instance: Instance, now: datetime, reading: Reading) -> Delta:
        """Store a server without replicas that is new, or has a new source or UUID.

        Only the instances whose cluster or depth changes are derived again, because a cluster can have a thousand
        replicas, and a hostile replica can report another identity in each reading.
        """
        key = instance.key
        twins = self._graph.find_by_uuid(old.server_uuid) if old is not None else frozenset()
        self._graph.put_instance(instance)
        twins |= self._graph.find_by_uuid(instance.server_uuid)
        self._add_instance(Instance(key))
        keys_to_assign = {key, *twins, *(() if old is None else old.sources)} & self.instances.keys()
        changed_cluster_ids = self._membership.assign_clusters(keys_to_assign)
        if left_over_keys := self._left_over_channels.update_flags((key,)):
            changed_cluster_ids |= self._membership.assign_clusters(left_over_keys)
        affected_keys = {key, *twins, *left_over_keys, *filter(self._is_misplaced, keys_to_assign)}
        return self._publish(
            affected_keys, now, probed=instance, reading=reading, changed_cluster_ids=changed_cluster_ids
        )

    def _is_misplaced(self, key: InstanceKey) -> bool:
        """Return whether the computed cluster or replication depth of an instance differs from what clients see."""
        stored, membership = self.instances[key], self._membership
        return stored.cluster_id != membership.get_cluster_id(key) or stored.depth != membership.get_depth(key)

    def _get_recorded_primary_uuid(self, key: InstanceKey) -> str:
        """Return the UUID of the recorded primary in a server's cluster, or "" if there is none."""
        entry = self._membership.get_record(self._membership.get_cluster_id(key))
        return entry.server_uuid if entry is not None else ""

    def _has_responding_twin(self, instance: Instance) -> bool:
        """Return whether another responding server has the same server UUID."""
        if len(keys_with_uuid := self._graph.find_by_uuid(instance.server_uuid)) < 2:
            return False
        twins = (self.instances[key] for key in keys_with_uuid - {instance.key} if key in self.instances)
        return any(twin.reading.last_check_valid for twin in twins)

    def _publish(
        self,
        keys: Iterable[InstanceKey],
        now: datetime,
        *,
        probed: Instance | None = None,
        reading: Reading | None = None,
        changed_cluster_ids: Iterable[str] = (),
    ) -> Delta:
        """Recompute and store the derived fields of the servers `keys` and of their clusters.

        Args:
            probed: The only server with a new reading, still without derived fields.
            reading: The outcome and the times of the probe that has read `probed`.
            changed_cluster_ids: The clusters whose members have changed.
        """
        cluster_ids = set(changed_cluster_ids)
        changed: dict[InstanceKey, Instance] = {}
        renewed: dict[InstanceKey, Instance] = {}
        positions_only: set[InstanceKey] = set()
        ordered_keys = sorted(keys)
        if probed is not None and len(ordered_keys) > 1:
            # The probed server comes first, because the state of the others depends on whether it responds.
            ordered_keys.sort(key=lambda key: key != probed.key)
        for key in ordered_keys:
            old = self.instances[key]
            is_probed = probed is not None and probed.key == key
            derived = self._with_derived_fields(
                probed if is_probed and probed is not None else old, now, reading if is_probed else None
            )
            if derived != old:
                if is_reading_update(old, derived):
                    renewed[key] = derived
                else:
                    changed[key] = derived
                    if has_only_new_positions(old, derived):
                        positions_only.add(key)
                    elif is_urgent(old, derived):  # Positions and lag do not affect the cluster.
                        cluster_ids.add(derived.cluster_id)
                self.instances[key] = derived
                self._graph.update_reading(derived)
        changed_clusters, removed_clusters = (
            self._clusters.update_summaries(cluster_ids - {""}) if cluster_ids else ({}, frozenset())
        )
        return Delta(changed, frozenset(), changed_clusters, removed_clusters, renewed, frozenset(positions_only))

    def _with_derived_fields(self, instance: Instance, now: datetime, reading: Reading | None = None) -> Instance:
        """Return a server with the fields that no probe reads, such as its cluster, role and errant GTIDs.

        `reading` replaces the probe status of `instance`, unless it is None.
        """
        in_graph = self._graph.get(instance.key)
        left_over = in_graph is not None and in_graph.channels_left_over
        if left_over != instance.channels_left_over:
            instance = altered(instance, channels_left_over=left_over)
        cluster_id = self._membership.get_cluster_id(instance.key)
        other_endpoints = self.endpoints.list_other_endpoints(instance.key)
        former_keys = self._list_former_keys(instance, cluster_id)
        annotation_fields = self._annotations.build_instance_fields(
            instance, other_endpoints, former_keys, cluster_id, now
        )
        co_primary = self._graph.is_co_primary(instance.key)
        stored = self.instances.get(instance.key, instance)
        errant = self._errant_detector.find_errant(instance, stored, co_primary=co_primary)
        role = self._membership.find_role(instance)
        if role is Role.COPYING:  # A rebuild replaces the data. If the rebuild fails, the record keeps the drift.
            self._setbacks[instance.key] = None
        derived = altered(
            instance,
            reading=reading or instance.reading,
            suspicion=self._suspicions.get(instance.key),
            first_seen_time=self._get_first_seen_time(instance, now),
            cluster_id=cluster_id,
            role=role,
            drift=self._membership.get_drift(instance),
            shortfalls=(*self._stall_detector.get_shortfalls(instance.key), *self._get_mismatches(stored)),
            depth=self._membership.get_depth(instance.key),
            co_primary=co_primary,
            errant_gtid_set=errant.gtids,
            errant_gtid_unknown_reason=errant.unknown_reason,
            other_cluster_ids=self._membership.find_other_source_clusters(instance),
            other_endpoints=other_endpoints,
            addresses=self._choose_addresses(stored),
            verified_address=self._peer_addresses.get(instance.key, ""),
            setback=self._setbacks.get(instance.key, stored.setback),
            unread_endpoints=self._unread_endpoints.get(instance.key, stored.unread_endpoints),
            shares_uuid=(reading or instance.reading).last_check_valid and self._has_responding_twin(instance),
            moved=self.endpoints.has_moved(instance.key, self.find_recorded_endpoint(instance.server_uuid)),
            resolves_elsewhere=instance.key in self._resolved_elsewhere,
            **annotation_fields,
        )
        grey = build_grey_state(derived, self._test_writes.get(instance.key), self._trends.get(instance.key))
        return derived if grey == derived.grey else altered(derived, grey=grey)

    def _list_former_keys(self, server: Instance, cluster_id: str) -> list[InstanceKey]:
        """Return the members with a promotion rule as which a MariaDB server was listed before it moved."""
        if not (rules := self._annotations.registry.rules) or not server.traits.lacks_server_uuid:
            return []
        ruled = (self.instances.get(key) for key in self.get_member_keys(cluster_id) if key in rules)
        return sorted(other.key for other in ruled if other is not None and may_be_moved(other, server))

    def _choose_addresses(self, stored: Instance) -> tuple[str, ...]:
        """Return a server's IP addresses from DNS, or else its stored addresses, unless it is connected elsewhere."""
        if resolved := self.names.get_addresses(stored.key.host):
            return resolved
        has_moved = is_resolved_elsewhere(stored.addresses, self._peer_addresses.get(stored.key, ""))
        return () if has_moved else stored.addresses

    def _get_first_seen_time(self, instance: Instance, now: datetime) -> datetime | None:
        stored = self.instances.get(instance.key)
        first_seen_time = stored.first_seen_time if stored is not None else None
        return first_seen_time or (now if instance.server_uuid else None)
