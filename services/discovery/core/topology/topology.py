"""The current topology: takes probe results and returns changes. No I/O, no clock.

Values that servers report are stored unchanged. Derived values (depth, co-primaries, cluster ids, roles, errant
GTIDs, clusters) are updated only for the instances that a result can affect: the instance and its replicas, or whole
trees if the instance is new, or its sources or identity have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Final

from services.discovery.core.clusters.classification import Annotations, Classification, Classifiers
from services.discovery.core.clusters.clusters import Clusters
from services.discovery.core.clusters.membership import Membership
from services.discovery.core.clusters.replication_graph import Graph, LeftOverChannels, edges
from services.discovery.core.detectors.errant import Comparison
from services.discovery.core.detectors.grey_failures import LatencyTrend, after_write, grey_state, is_saturated
from services.discovery.core.detectors.setbacks import may_be_set_back, setback_of
from services.discovery.core.detectors.standstill import Standstills
from services.discovery.core.detectors.suspicion import is_over
from services.discovery.core.model import (
    Delta,
    DirectoryEntry,
    Limits,
    ProbeDepth,
    ProbeFailure,
    ProbeResult,
    Remembered,
)
from services.discovery.core.probes import freshness
from services.discovery.core.probes.observe import with_membership
from services.discovery.core.topology.change import (
    has_only_moved,
    is_reading_update,
    is_urgent,
    shows_new_positions,
    shows_same_shape,
)
from services.discovery.core.topology.endpoints import Endpoints, is_overtaken
from services.discovery.core.topology.feed import Gathered
from services.discovery.core.topology.naming import LookupResult, Names, Naming, leads_elsewhere
from services.shared.registry.items import FLEET, Registry, scopes_of
from services.shared.registry.policy import DEFAULT_POLICY, effective_policy
from services.shared.topology.instance import Instance, Setback, UnreadEndpoint
from services.shared.topology.key import InstanceKey, is_address
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import Reading, ReadingGap, Suspicion
from services.shared.topology.reading_update import with_age, with_reading_of
from services.shared.topology.role import Role
from services.shared.topology.server import GreyState
from services.shared.topology.shortfall import Lack, Shortfall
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
        limits: Limits,
        remembered: Remembered | None = None,
        classifiers: Classifiers | None = None,
        naming: Naming | None = None,
    ) -> None:
        """Create the topology from the stored instances, which stay as last read until their first probe."""
        self.names = Names(naming or Naming())
        self._peers: dict[InstanceKey, str] = {}
        self._elsewhere: set[InstanceKey] = set()
        self._annotations = Annotations(classifiers or Classifiers())
        remembered = remembered or Remembered()
        self._limits = limits
        self._graph = Graph()
        self._membership = Membership(self._graph, remembered.aliases)
        self.with_upstreams = self._membership.with_upstreams
        self.mariadb_identity = self._membership.mariadb_identity
        self._comparison = Comparison(self._graph)
        self._suspicions: dict[InstanceKey, Suspicion] = {}
        self._trends: dict[InstanceKey, LatencyTrend] = {}
        self._writes: dict[InstanceKey, GreyState] = {}
        self._setbacks: dict[InstanceKey, Setback | None] = {}
        self._unread: dict[InstanceKey, tuple[UnreadEndpoint, ...]] = {}
        self._standstills = Standstills()
        self._shortfalls: dict[InstanceKey, tuple[Shortfall, ...]] = {}
        self._next_registry_change: datetime | None = None  # When the next downtime begins or ends.
        self._left_over = LeftOverChannels(self._graph, self._published)
        self.instances: dict[InstanceKey, Instance] = {}
        self._by_name: dict[str, dict[InstanceKey, None]] = {}  # The instances whose host is no address.
        self._read: dict[InstanceKey, datetime] = {}  # When each instance last responded, the oldest first.
        self._valid_until: dict[InstanceKey, datetime] = {}  # In its place, once that is more than `poll` ago.
        self._expired: set[InstanceKey] = set()  # Those whose last response is outdated, even if it is parsed later.
        self._clusters = Clusters(self._membership, self._annotations, self.instances)
        for stored in remembered.instances:
            instance = altered(stored, verified_address="") if stored.verified_address else stored
            self._graph.put(instance)
            self._membership.enter(instance.key, instance.cluster_id)
            self._enter(instance)
            self._read[instance.key] = instance.reading.last_seen_time or _NEVER
            self._annotations.remember(instance)
        self._with_stored_site = {instance.key for instance in remembered.instances if instance.data_center}
        self.endpoints = Endpoints(self.instances, self.named_by)
        self._membership.place(set(self.instances))
        self._clusters.derive(self._membership.cluster_ids)

    @property
    def clusters(self) -> Mapping[str, Cluster]:
        """The state of all clusters as clients see it, by id."""
        return self._clusters.all

    @property
    def host_names(self) -> Collection[str]:
        """The hosts of all instances, except IP addresses."""
        return self._by_name.keys()

    def _enter(self, instance: Instance) -> None:
        """Add an instance, unless its endpoint is known."""
        key = instance.key
        self.instances.setdefault(key, instance)
        if not is_address(key.host):
            self._by_name.setdefault(key.host, {})[key] = None

    def apply(self, result: ProbeResult) -> Delta:
        """Update the topology from a probe result, adding the server if it is new; return what has changed."""
        if isinstance(result.outcome, Instance):
            self._note_response(result.key, result.finish_time)
        return self._apply(result)

    def _note_response(self, key: InstanceKey, now: datetime) -> None:
        """Record that a server has responded at `now`, which postpones the expiry of its last probe result."""
        self._read.pop(key, None)
        self._read[key] = now
        self._valid_until.pop(key, None)
        self._expired.discard(key)

    def note_unchanged(self, key: InstanceKey, now: datetime) -> Delta:
        """Record that a probe found a server unchanged, so that its data is current again; return any change."""
        self._note_response(key, now)
        if (recent := self._as_recent(self.instances[key])) is self.instances[key]:
            return _NO_CHANGE
        self.instances[key] = recent
        self._graph.renew(recent)
        return self._aged((key,))

    def apply_kept(self, result: ProbeResult) -> Delta:
        """Apply an earlier probe result that was left unparsed because it showed nothing new; return the changes.

        If the instance's reading has expired since, it stays expired.
        """
        delta = self._apply(result)
        if result.key not in self._expired or isinstance(result.outcome, ProbeFailure):
            return delta
        changes = Gathered()
        changes.add(delta)
        changes.add(self._expire(self.instances[result.key], result.finish_time))
        return changes.delta()

    def _apply(self, result: ProbeResult) -> Delta:
        key, now = result.key, result.finish_time
        old = self.instances.get(key) or Instance(key)
        if isinstance(result.outcome, ProbeFailure):
            reading = freshness.after_failure(old.reading, now, result.outcome, self._limits, result.latency)
            return self._update(old, now, reading)
        if is_overtaken(old, result):
            return Delta()
        if (continued := with_membership(old, result.outcome)) is not result.outcome:
            return self._apply(replace(result, outcome=continued))
        self._comparison.note_read(key, result.started_ns, result.finished_ns)
        same_place = self._peers.get(key) == result.peer
        if key in self._peers and (not same_place or has_restarted(old, result.outcome)):
            self.names.expire(key.host, now)
        if not same_place:
            self._peers[key] = result.peer
            self._note_where(key)
        if result.depth is not ProbeDepth.FULL:  # A full probe reads more, possibly over a new connection.
            self._trends[key] = self._trends.get(key, _NO_TREND).after(result.server_latency)
        slow = result.server_latency > self._limits.slow
        gaps = (*result.gaps, *self._annotations.gaps(key))
        reading = freshness.after_success(old.reading, now, result.latency, slow=slow, gaps=gaps)
        channels = result.outcome.channels
        source = self.instances.get(channels[0].source) if len(channels) == 1 else None
        has_stall_changed = self._standstills.note(old, result.outcome, source, now)
        if may_be_set_back(old, result.outcome):
            primary = old.co_primary or self._is_primary(old)
            self._setbacks[key] = setback_of(old, result.outcome, self.replicas(key), now, primary=primary)
            return self._update(result.outcome, now, reading)
        known = self._as_recent(old)
        is_routine = same_place and result.depth is not ProbeDepth.FULL and self._stays_healthy(known, reading)
        if is_routine and not has_stall_changed and shows_same_shape(known, result.outcome):
            newer = with_reading_of(known, result.outcome, reading)
            delta = self._renew(known, newer, moved=shows_new_positions(known, newer))
            return delta if known is old or key not in delta.moved | delta.renewed.keys() else self._aged((key,))
        return self._update(result.outcome, now, reading)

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

    def _as_recent(self, instance: Instance) -> Instance:
        """Return a server's state without the mark "outdated", because the server has just responded again.

        The mark stays, until the response is fully processed, if the state showed anything unusual, or if it may decide
        whether another server with a left-over replication channel counts as a primary.
        """
        if not (instance.reading.outdated and instance.steady):
            return instance
        return instance if self._left_over.depend_on(instance) else with_age(instance, outdated=False)

    def _aged(self, keys: Collection[InstanceKey]) -> Delta:
        """Return the topology change that reports these servers' probe results as outdated, or as current again."""
        return Delta({key: self.instances[key] for key in keys}, moved=frozenset(keys))

    def _stays_healthy(self, known: Instance, reading: Reading) -> bool:
        """Return whether an instance showed nothing unusual before, and its new probe was complete and not slow."""
        if not known.steady or known.grey or not known.reading.last_check_valid or reading.slow or reading.gaps:
            return False
        return not self._trends[known.key].rising

    def _renew(self, known: Instance, newer: Instance, *, moved: bool) -> Delta:
        """Store a probe result in which only times and replication positions are new; return the topology change.

        This is the fast path: derived fields are recomputed only if they may be affected, as errant transactions may.
        """
        key, now = known.key, newer.reading.last_seen_time
        assert now is not None
        self._graph.renew(newer)
        concerned = self._comparison.concerned(known, newer)
        others = any(self._comparison.can_change(self.instances[one]) for one in concerned)
        if others or (moved and (is_saturated(newer) or self._comparison.can_change(newer))):
            return self._update(newer, now, newer.reading)
        self.instances[key] = newer
        return Delta(changed={key: newer}, moved=frozenset((key,))) if moved else Delta(renewed={key: newer})

    def note_hanging(self, key: InstanceKey, now: datetime) -> Delta:
        """Record that a probe has been hanging for a second; ignored for an unknown instance."""
        old = self.instances.get(key)
        if old is None:
            return Delta()
        return self._update(old, now, freshness.while_hanging(old.reading, now, self._limits))

    def note_write(self, key: InstanceKey, number: int | None, latency: timedelta, now: datetime) -> Delta:
        """Record the result of a test write on an instance; ignored for an unknown instance.

        `number` is the error number of MySQL or the operating system; 0 = timeout; None = success.
        """
        if key not in self.instances:
            return Delta()
        before = self._writes.get(key, GreyState())
        self._writes[key] = after_write(before, number, latency, self._limits.slow, now)
        return self._publish((key,), now) if self._writes[key] != before else Delta()

    def note_unread(self, key: InstanceKey, endpoints: tuple[UnreadEndpoint, ...], now: datetime) -> Delta:
        """Record the sources, replicas and group members that an instance reports but discovery does not know."""
        self._unread[key] = endpoints
        return self._publish((key,), now)

    def ignored_tables(self, cluster_id: str, key: InstanceKey) -> tuple[str, ...]:
        """Return the patterns of the tables in which, according to its policy, a replica differs on purpose."""
        return effective_policy(
            self._annotations.registry.policies, DEFAULT_POLICY, cluster_id, key
        ).verify_ignore_tables

    def note_shortfalls(self, shortfalls: Mapping[InstanceKey, tuple[Shortfall, ...]], now: datetime) -> Delta:
        """Record the mismatches in accounts, settings and schema that were found for known instances."""
        changed = {key: found for key, found in shortfalls.items() if found != self._compared(self.instances[key])}
        self._shortfalls.update(changed)
        return self._publish(changed, now)

    def _compared(self, published: Instance) -> tuple[Shortfall, ...]:
        """Return a server's last known mismatches with its primary in accounts, settings and schema."""
        stored = tuple(shortfall for shortfall in published.shortfalls if shortfall.lack is not Lack.STANDSTILL)
        return self._shortfalls.get(published.key, stored)

    def note_name(self, host: str, answer: LookupResult, now: datetime) -> Delta:
        """Record the DNS result of a host."""
        self.names.note(host, answer, now)
        named = list(self._by_name.get(host, ()))
        for key in named:
            self._note_where(key)
        return self._publish(named, now)

    def _note_where(self, key: InstanceKey) -> None:
        """Record whether the name of an endpoint still resolves to the address of its connection."""
        if leads_elsewhere(self.names.addresses(key.host), self._peers.get(key, "")):
            self._elsewhere.add(key)
        else:
            self._elsewhere.discard(key)

    def suspect(self, key: InstanceKey, suspicion: Suspicion, now: datetime) -> Delta:
        """Store the progress and evidence of checking a server's suspected failure; return the topology change."""
        if key not in self.instances:
            return Delta()
        self._suspicions[key] = suspicion
        return self._publish((key,), now)

    def note_time(self, now: datetime) -> Delta:
        """Drop expired suspicions of failure, and apply downtimes that have begun or ended; return the changes."""
        over = [key for key, suspicion in self._suspicions.items() if is_over(suspicion, now)]
        for key in over:
            del self._suspicions[key]
        changes = Gathered()
        changes.add(self._publish([key for key in over if key in self.instances], now))
        if self._next_registry_change is not None and self._next_registry_change <= now:
            changes.add(self.apply_registry(self._annotations.registry, now))
        return changes.delta()

    def expire_readings(
        self, now: datetime, pause: Callable[[InstanceKey], timedelta], unread: Collection[InstanceKey] = ()
    ) -> Delta:
        """Mark the servers whose next probe result is overdue as having outdated data; return the topology change.

        A result is overdue after the probe interval plus a grace period, whatever has delayed the probe.

        Args:
            pause: Returns the planned interval between the last and the next probe of an instance, which is longer than
                `poll` while this node is overloaded.
            unread: Instances that wait for their first probe.
        """
        grace = self._limits.grace
        oldest = now - self._limits.poll - grace
        for key, time in list(takewhile(lambda read: read[1] < oldest, self._read.items())):
            del self._read[key]
            if key not in unread:
                self._valid_until[key] = time + pause(key) + grace
        changes = Gathered()
        for key in [key for key, time in self._valid_until.items() if time < now][:MAX_EXPIRED]:
            del self._valid_until[key]
            if (instance := self.instances.get(key)) is not None and instance.reading.last_check_valid:
                changes.add(self._expire(instance, now))
        return changes.delta()

    def _expire(self, instance: Instance, now: datetime) -> Delta:
        self._expired.add(instance.key)
        reading = freshness.outdated(instance.reading)
        if not instance.steady or not reading.outdated or self._left_over.depend_on(instance):
            return self._update(instance, now, reading)
        newer = self.instances[instance.key] = with_age(instance, outdated=True)
        self._graph.renew(newer)
        return self._aged((instance.key,))

    def forget(self, key: InstanceKey, now: datetime) -> Delta:
        """Remove a server and all its state from the topology; return the resulting changes."""
        old = self.instances.pop(key, None)
        if old is None:
            return Delta()
        if (named := self._by_name.get(key.host)) is not None:
            del named[key]
            if not named:
                del self._by_name[key.host]
        affected = {*self._graph.tree(key).depths, *self._graph.known_under(old.server_uuid)} - {key}
        left = self._membership.forget(key)
        self._graph.remove(key)
        self._comparison.forget(key)
        self._left_over.forget(key)
        self._annotations.forget(key)
        self._suspicions.pop(key, None)
        self._trends.pop(key, None)
        self._writes.pop(key, None)
        self._setbacks.pop(key, None)
        self._unread.pop(key, None)
        self._shortfalls.pop(key, None)
        self._standstills.forget(key)
        self._peers.pop(key, None)
        self._read.pop(key, None)
        self._valid_until.pop(key, None)
        self._expired.discard(key)
        self._elsewhere.discard(key)
        placed = self._membership.place(affected)
        return replace(self._publish(affected, now, touched={*left, *placed}), removed=frozenset({key}))

    def set_directory(self, entries: Iterable[DirectoryEntry], now: datetime) -> Delta:
        """Apply new or changed cluster records (primary, members, roles); return the resulting topology changes."""
        entries = tuple(entries)
        affected = self._membership.take_entries(entries)
        affected |= self._annotations.take_drains(entries) & self.instances.keys()
        affected |= self._left_over.take(affected & self.instances.keys())
        placed = self._membership.place(affected)
        return self._publish(affected, now, touched={*placed, *(entry.cluster_id for entry in entries)})

    def classification(self, key: InstanceKey) -> Classification:
        """Return the labels of an instance, such as its site, from the configured queries and host name pattern."""
        return self._annotations.classification(key)

    def classify(
        self, key: InstanceKey, classification: Classification, gaps: tuple[ReadingGap, ...], now: datetime
    ) -> Delta:  # fmt: skip
        """Store the labels of a known instance from the configured queries; `gaps` describes the failed queries."""
        before = self._annotations.classification(key)
        self._annotations.classify(key, classification, gaps)
        names = {(labels.cluster_alias, labels.cluster_domain) for labels in (before, classification)}
        return self._publish((key,), now, touched=[self._membership.cluster_id(key)] if len(names) > 1 else ())

    def apply_registry(self, registry: Registry, now: datetime) -> Delta:
        """Apply operators' new settings, such as downtimes and tags, to the affected servers; return the changes."""
        before, self._annotations.registry = self._annotations.registry, registry
        self._next_registry_change = registry.next_change(now)
        # If no item has changed, a downtime began or ended.
        scopes = set(registry.downtimes) if registry is before else registry.scopes_changed_since(before)
        clusters = self._membership.cluster_ids if FLEET in scopes else {scope.cluster_id for scope in scopes}
        named = {scope.instance for scope in scopes if scope.instance in self.instances}
        touched = {*clusters, *map(self._membership.cluster_id, named)}
        if registry is not before:
            for key in sorted(self._with_stored_site & self.instances.keys()):
                self._annotations.drop_stored_site(key)
                named.add(key)
            self._with_stored_site.clear()
        return self._publish(named.union(*map(self.members, clusters)), now, touched=touched)

    def around(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the addresses of a server, its sources and its direct replicas, as far as they are monitored."""
        instance = self.instances.get(key)
        near = {key, *(instance.sources if instance is not None else ()), *self._graph.replicas(key)}
        return frozenset(near & self.instances.keys())

    @property
    def published_endpoints(self) -> Collection[InstanceKey]:
        """The endpoints of the primaries that the cluster records name."""
        return self._membership.published_endpoints

    def recorded_endpoint(self, server_uuid: str) -> InstanceKey | None:
        """Return the address under which a server is stored in its cluster's record; None = it is in no record."""
        return self._membership.recorded_endpoint(server_uuid)

    def renew(self, key: InstanceKey, now: datetime) -> Delta:
        """Recompute the derived fields of an instance after a change that no probe shows, such as a new endpoint."""
        return self._publish((key,), now) if key in self.instances else Delta()

    def point(self, replica: Instance, now: datetime) -> Delta:
        """Store `replica` if its channels now name other source addresses; return the resulting topology change."""
        known = self.instances[replica.key]
        return Delta() if replica.channels == known.channels else self._update(replica, now, replica.reading)

    def enter_as(self, key: InstanceKey, old: InstanceKey) -> None:
        """Prepare to list the server at `old` under the new address `key`, by copying its cluster and labels there."""
        if key not in self.instances:
            known = self.instances[old]
            self._membership.enter(key, known.cluster_id)
            self._annotations.remember(altered(known, key=key, data_center=self.classification(old).data_center or ""))
            self._enter(Instance(key, first_seen_time=known.first_seen_time, setback=known.setback))

    def copy_reading(self, key: InstanceKey, old: InstanceKey, now: datetime) -> Delta:
        """List the last reading of the server at `old` under its new address `key`; return the changes."""
        known = self.instances[old]
        self._read[key] = known.reading.last_seen_time or _NEVER
        return self._update(altered(known, key=key, addresses=()), now, known.reading)

    def has_replicas(self, key: InstanceKey) -> bool:
        """Return whether any known instance replicates from an endpoint."""
        return bool(self._graph.replicas(key))

    def replicas(self, key: InstanceKey) -> list[Instance]:
        """Return the known replicas of an endpoint."""
        return [self.instances[replica] for replica in sorted(self._graph.replicas(key))]

    def neighbours(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the addresses of the sources, replicas and group members that a server reports."""
        return self._graph.neighbours(key)

    def named_by(self, key: InstanceKey) -> list[Instance]:
        """Return the known instances that refer to an endpoint as their source, replica or group member."""
        return [
            self.instances[reporter] for reporter in sorted(self._graph.named_by(key)) if reporter in self.instances
        ]

    def in_group(self, instance: Instance) -> list[Instance]:
        """Return the other known members of the replication group that an instance reports."""
        keys = self._graph.in_group(instance.group.name) if instance.group is not None else frozenset()
        return [self.instances[key] for key in sorted(keys - {instance.key}) if key in self.instances]

    def members(self, cluster_id: str) -> frozenset[InstanceKey]:
        """Return the instances of a cluster; empty for an unknown one."""
        return self._membership.members(cluster_id)

    def record(self, cluster_id: str) -> DirectoryEntry | None:
        """Return the stored record of a cluster, with its primary and members; None = it has none."""
        return self._membership.published(cluster_id)

    def recorded_cluster(self, server_uuid: str) -> str:
        """Return the ID of the cluster whose stored record lists this server UUID; empty = none."""
        return self._membership.recorded_cluster(server_uuid)

    def missing_primaries(self) -> Mapping[InstanceKey, str]:
        """Return the endpoints and UUIDs of primaries that cluster records name, but this node has never read."""
        return self._membership.missing_primaries()

    def failure_timeout(self, key: InstanceKey) -> timedelta | None:
        """Return how long a server may be silent before it counts as failed, by policy; None = no policy sets that."""
        instance, policies = self.instances.get(key), self._annotations.registry.policies
        for scope in scopes_of(instance.cluster_id, key) if instance is not None and policies else ():
            if scope in policies and policies[scope].HasField("failure_timeout"):
                return policies[scope].failure_timeout.ToTimedelta()
        return None

    def is_healthy(self, cluster_id: str) -> bool:
        """Return whether a cluster's primary is writable, the others replicate, and none shows a warning sign."""
        return cluster_id in self._clusters.healthy

    @property
    def aliases(self) -> Mapping[str, str]:
        """By cluster ID, the name that each cluster got when it was discovered: its topmost server's `host:port`."""
        return self._membership.aliases

    def _update(self, instance: Instance, now: datetime, reading: Reading) -> Delta:
        key = instance.key
        old = self._graph.get(key)
        left_over = old is not None and old.channels_left_over
        instance = altered(instance, reading=reading, channels_left_over=left_over)
        moved: set[InstanceKey] = set()
        if (old is None or edges(old) != edges(instance)) and self._is_leaf(old) and self._is_leaf(instance):
            return self._update_leaf(old, instance, now, reading)
        if old is None or edges(old) != edges(instance):
            moved = {*self._graph.tree(key).depths, *self._graph.group_members(key)}
            moved |= self._graph.known_under(old.server_uuid) if old is not None else set()
            self._graph.put(instance)
            moved |= {key, *self._graph.tree(key).depths, *self._graph.replicas(key), *self._graph.group_members(key)}
            moved |= self._graph.known_under(instance.server_uuid)
            self._enter(Instance(key))
        else:
            self._graph.renew(instance)
        moved |= self._left_over.take((key,))
        if moved:
            touched = self._membership.place(moved)
            return self._publish({key, *moved}, now, raw=instance, reading=reading, touched=touched)
        compared = (one for one in self._graph.replicas(key) if self._comparison.can_change(self.instances[one]))
        return self._publish((key, *compared), now, raw=instance, reading=reading)

    def _is_leaf(self, instance: Instance | None) -> bool:
        """Return whether a server has no replicas and is in no replication group; True for None."""
        return instance is None or (instance.group is None and not self._graph.replicas(instance.key))

    def _update_leaf(self, old: Instance | None, instance: Instance, now: datetime, reading: Reading) -> Delta:
        """Store a server without replicas that is new, or has a new source or UUID; return the topology change.

        Only the instances whose cluster or depth changes are derived again, because a cluster can have a thousand
        replicas, and a hostile one can report another identity in each reading.
        """
        key = instance.key
        twins = self._graph.known_under(old.server_uuid) if old is not None else frozenset()
        self._graph.put(instance)
        twins |= self._graph.known_under(instance.server_uuid)
        self._enter(Instance(key))
        places = {key, *twins, *(() if old is None else old.sources)} & self.instances.keys()
        touched = self._membership.place(places)
        if moved := self._left_over.take((key,)):
            touched |= self._membership.place(moved)
        affected = {key, *twins, *moved, *filter(self._is_misplaced, places)}
        return self._publish(affected, now, raw=instance, reading=reading, touched=touched)

    def _is_misplaced(self, key: InstanceKey) -> bool:
        """Return whether the computed cluster or replication depth of an instance differs from what clients see."""
        known, placed = self.instances[key], self._membership
        return known.cluster_id != placed.cluster_id(key) or known.depth != placed.depth(key)

    def _published(self, key: InstanceKey) -> str:
        """Return the server UUID of the recorded primary in the cluster of an instance; empty = none."""
        entry = self._membership.published(self._membership.cluster_id(key))
        return entry.server_uuid if entry is not None else ""

    def _others_valid(self, instance: Instance) -> bool:
        """Return whether another responding server has the same server UUID."""
        if len(same := self._graph.known_under(instance.server_uuid)) < 2:
            return False
        others = (self.instances[key] for key in same - {instance.key} if key in self.instances)
        return any(other.reading.last_check_valid for other in others)

    def _publish(
        self,
        keys: Iterable[InstanceKey],
        now: datetime,
        *,
        raw: Instance | None = None,
        reading: Reading | None = None,
        touched: Iterable[str] = (),
    ) -> Delta:
        """Recompute and store the derived fields of instances and their clusters; return the changes for clients.

        Args:
            raw: The one instance with a new reading, without derived values; the others are unchanged.
            reading: The outcome and the times of the probe that has read `raw`.
            touched: Clusters whose members have changed.
        """
        clusters = set(touched)
        changed: dict[InstanceKey, Instance] = {}
        renewed: dict[InstanceKey, Instance] = {}
        moved: set[InstanceKey] = set()
        ordered = sorted(keys)
        if raw is not None and len(ordered) > 1:  # The state of the others depends on whether this one responds.
            ordered.sort(key=lambda key: key != raw.key)
        for key in ordered:
            old = self.instances[key]
            mine = raw is not None and raw.key == key
            derived = self._derived(raw if mine and raw is not None else old, now, reading if mine else None)
            if derived != old:
                if is_reading_update(old, derived):
                    renewed[key] = derived
                else:
                    changed[key] = derived
                    if has_only_moved(old, derived):
                        moved.add(key)
                    elif is_urgent(old, derived):  # Positions and lag do not affect the cluster.
                        clusters.add(derived.cluster_id)
                self.instances[key] = derived
                self._graph.renew(derived)
        changed_clusters, removed_clusters = self._clusters.derive(clusters - {""}) if clusters else ({}, frozenset())
        return Delta(changed, frozenset(), changed_clusters, removed_clusters, renewed, frozenset(moved))

    def _derived(self, instance: Instance, now: datetime, reading: Reading | None = None) -> Instance:
        placed = self._graph.get(instance.key)
        left_over = placed is not None and placed.channels_left_over
        if left_over != instance.channels_left_over:
            instance = altered(instance, channels_left_over=left_over)
        cluster_id = self._membership.cluster_id(instance.key)
        other_endpoints = self.endpoints.others(instance.key)
        facts = self._annotations.of_instance(instance, other_endpoints, cluster_id, now)
        co_primary = self._graph.is_co_primary(instance.key)
        published = self.instances.get(instance.key, instance)
        errant = self._comparison.errant(instance, published, co_primary=co_primary)
        role = self._membership.role(instance)
        if role is Role.COPYING:  # Its data is replaced. If that fails, the record still has its drift.
            self._setbacks[instance.key] = None
        derived = altered(
            instance,
            reading=reading or instance.reading,
            suspicion=self._suspicions.get(instance.key),
            first_seen_time=self._first_seen(instance, now),
            cluster_id=cluster_id,
            role=role,
            drift=self._membership.drift(instance),
            shortfalls=(*self._standstills.of(instance.key), *self._compared(published)),
            depth=self._membership.depth(instance.key),
            co_primary=co_primary,
            errant_gtid_set=errant.gtids,
            errant_gtid_unknown_reason=errant.unknown_reason,
            other_cluster_ids=self._membership.other_clusters(instance),
            other_endpoints=other_endpoints,
            addresses=self._addresses(published),
            verified_address=self._peers.get(instance.key, ""),
            setback=self._setbacks.get(instance.key, published.setback),
            unread_endpoints=self._unread.get(instance.key, published.unread_endpoints),
            shares_uuid=(reading or instance.reading).last_check_valid and self._others_valid(instance),
            moved=self.endpoints.is_left(instance.key),
            resolves_elsewhere=instance.key in self._elsewhere,
            **facts,
        )
        grey = grey_state(derived, self._writes.get(instance.key), self._trends.get(instance.key))
        return derived if grey == derived.grey else altered(derived, grey=grey)

    def _addresses(self, published: Instance) -> tuple[str, ...]:
        """Return the addresses of a server's name. Stored ones stay until DNS responds, or it is found elsewhere."""
        if resolved := self.names.addresses(published.key.host):
            return resolved
        has_moved = leads_elsewhere(published.addresses, self._peers.get(published.key, ""))
        return () if has_moved else published.addresses

    def _first_seen(self, instance: Instance, now: datetime) -> datetime | None:
        published = self.instances.get(instance.key)
        known = published.first_seen_time if published is not None else None
        return known or (now if instance.server_uuid else None)
