"""The use cases of discovery: keeps the topology up to date, and serves it and its history.

`Poller` probes servers, `ConfirmationProbes` examines suspected failures, and `Publisher` distributes changes;
this module contains the methods for clients. Everything runs in the event loop; only probes and the writer of the
store use threads.
"""

import asyncio
import math
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from copy import replace
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Final

from services.discovery.background_tasks import Classifier, NameRefresher, WriteProber
from services.discovery.comparisons import Comparer
from services.discovery.core.clusters.classification import Classifiers
from services.discovery.core.model import (
    AccountRefused,
    DirectoryEntry,
    EndpointIgnored,
    InstanceNotRead,
    InstanceUnreachable,
    ProbeDepth,
    ProbeFailure,
    Status,
    StoredTopology,
)
from services.discovery.core.scheduling.frontier import IgnoreFilters
from services.discovery.core.topology.feed import NumberedDelta
from services.discovery.core.topology.history import (
    HistoryEvent,
    HistoryExpired,
    HistoryQuery,
    build_past_topology,
    filter_snapshot,
)
from services.discovery.core.topology.naming import HostName, Naming
from services.discovery.core.topology.selection import InstanceFilter
from services.discovery.core.topology.topology import Topology
from services.discovery.polling import Poller
from services.discovery.ports import Clock, History, Prober, ProfileReader, QueryRunner, Resolver, Store
from services.discovery.publisher import GATHER_S, Publisher
from services.discovery.settings import DiscoverySettings
from services.discovery.watch import MAX_ANNOTATED_AT_ONCE
from services.shared.mysql.pins import KEY_REFUSED, TLS_WITHDRAWN
from services.shared.registry.items import Registry
from services.shared.replication.readiness import readiness_of
from services.shared.runtime.errors import AmbiguousCluster, ClusterUnknown, InstanceUnknown
from services.shared.runtime.system import in_thread
from services.shared.runtime.watching import Watcher
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, SuspicionCause
from services.shared.topology.shortfall import OF_SCHEMA
from services.shared.topology.snapshot import Cluster, TopologySnapshot, clusters_named

_PLACE: Final = attrgetter("place")
FOLLOW_UP_S: Final = 0.5
"""Delay after the publication of a new primary until its cluster is probed again."""


class DiscoveryApp:
    """The topology as this node sees it. Run `run` in a task; the other methods serve requests."""

    def __init__(
        self,
        settings: DiscoverySettings,
        clock: Clock,
        store: Store,
        remembered: StoredTopology,
        classifiers: Classifiers | None = None,
        filters: IgnoreFilters | None = None,
        naming: Naming | None = None,
        known: StoredTopology | None = None,
    ) -> None:
        """Create an app with the stored instances, and those of other nodes if any; nothing is probed before `run`.

        Instances that are missing in the store are saved like newly discovered ones.
        """
        classifiers = classifiers or Classifiers()
        self._clock = clock
        self._store = store
        self._ready = asyncio.Event()
        self._topology = Topology(settings.limits, known or remembered, classifiers, naming)
        self._publisher = Publisher(self._topology, clock, store, remembered, self._ready)
        self._classifier = Classifier(settings, classifiers, clock, self._topology, self._publisher)
        self._writing = WriteProber(settings, clock, self._topology, self._publisher)
        self._name_keeping = NameRefresher(clock, self._topology, self._publisher)
        self.comparer = Comparer(settings, clock, self._topology, self._publisher)
        guarded = (self._classifier, self._writing)
        self.filters = filters or IgnoreFilters()
        self._poller = Poller(settings, clock, self._topology, self._publisher, self._ready, *guarded, filters)

    async def run(
        self,
        prober: Prober,
        queries: QueryRunner | None = None,
        writes: QueryRunner | None = None,
        resolver: Resolver | None = None,
        profiles: ProfileReader | None = None,
    ) -> None:
        """Probe the fleet until cancelled.

        Args:
            queries: Runs the queries that operators configured; None = none are run.
            writes: Runs write probes on primaries; None = none are run.
            resolver: Resolves host names; None = names are not resolved.
            profiles: None = replicas are not compared with their primary.
        """
        async with asyncio.TaskGroup() as tasks:
            if resolver is not None:
                tasks.create_task(self._name_keeping.run(resolver))
            if profiles is not None:
                self.comparer.start(tasks, profiles, self._ready, lambda: self._poller.is_overloaded)
            if queries is not None:
                self._classifier.start(tasks, queries)
            if writes is not None:
                self._writing.start(tasks, writes)
            await self._poller.run(prober)

    @property
    def ready(self) -> bool:
        """Whether all instances reachable from the stored ones and the seeds have been probed since the start."""
        return self._ready.is_set()

    async def wait_ready(self, cluster_id: str = "") -> None:
        """Wait until `ready`, unless this cluster has been read: stored readings would appear as current ones."""
        if (shown := self._publisher.shown) is None or cluster_id not in shown.cluster_ids:
            await self._ready.wait()

    async def wait_ready_for(self, seconds: float, *, in_part: bool) -> bool:
        """Wait at most `seconds` until `ready`, or `in_part` until any cluster has been read; return whether it is."""
        event = self._publisher.has_shown if in_part else self._ready
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()
        return event.is_set()

    def is_partial(self, revision: int) -> bool:
        """Return whether the topology lacks clusters at a revision, because they had not been read yet."""
        return self._publisher.is_partial(revision)

    @property
    def serving(self) -> bool:
        """Whether the service is healthy: it is ready, the store works, and not every server rejects the account."""
        refused = [failure.kind is FailureKind.ACCESS_DENIED for failure in self._poller.failures.values()]
        everywhere = bool(refused) and all(refused) and len(refused) >= len(self._topology.instances)
        return self.ready and self._store.healthy and not everywhere

    def set_directory(self, entries: Sequence[DirectoryEntry]) -> None:
        """Apply new or changed records of clusters; probe a cluster at once if its primary has changed."""
        clusters = self._topology.clusters
        before = {
            entry.cluster_id: clusters[entry.cluster_id].epoch for entry in entries if entry.cluster_id in clusters
        }
        are_first = self._poller.watch.is_on and all(
            self._topology.is_healthy(entry.cluster_id) and not before.get(entry.cluster_id) for entry in entries
        )
        delta = self._topology.set_directory(entries, self._clock.utc_now())
        self._publisher.publish(delta, urgent=True, routine=are_first)
        for entry in entries:
            for member in entry.forgotten:
                self._poller.end_membership(member)
            if 0 < before.get(entry.cluster_id, entry.epoch) < entry.epoch:
                self._probe_cluster(entry.cluster_id)
                # The replicas are re-pointed shortly after the new primary is published.
                asyncio.get_running_loop().call_later(FOLLOW_UP_S, self._probe_cluster, entry.cluster_id)

    def note_changed(self, keys: Iterable[InstanceKey]) -> None:
        """Read known servers that a recovery has changed now, with all their settings."""
        known = {self.known_under(key) for key in keys}
        self._poller.probe_soon(known & self._topology.instances.keys(), in_full=True)

    def retry_refused_keys(self) -> None:
        """Probe the servers whose keys were refused at once, because the pins have changed."""
        failures = self._poller.failures
        refused = {key for key, failure in failures.items() if failure.number in (KEY_REFUSED, TLS_WITHDRAWN)}
        self._poller.probe_soon(refused, in_full=True)

    def apply_registry(self, registry: Registry) -> None:
        """Apply the registry entries about instances and clusters."""
        max_clusters = MAX_ANNOTATED_AT_ONCE if self.ready and self._poller.watch.is_on else math.inf
        was_annotating = self._topology.has_unannotated
        delta = self._topology.apply_registry(registry, self._clock.utc_now(), max_clusters)
        self._publisher.publish(delta, urgent=True)
        if not was_annotating:
            self._annotate_gradually()

    def _annotate_gradually(self) -> None:
        if self._topology.has_unannotated and not self._poller.is_failing_over:
            self._poller.watch.annotate_next()
        if self._topology.has_unannotated:
            asyncio.get_running_loop().call_later(GATHER_S, self._annotate_gradually)

    def _probe_cluster(self, cluster_id: str) -> None:
        self._poller.probe_soon(self._topology.get_member_keys(cluster_id))

    def on_signal(self, key: InstanceKey, cause: SuspicionCause) -> None:
        """Handle an idle connection that was closed, or on which the server sent data without a request."""
        self._poller.suspect(key, cause)

    async def discover(self, key: InstanceKey) -> tuple[Instance, frozenset[InstanceKey]]:
        """Probe a server and all servers reachable from it; return it, with its labels, and every instance found.

        Raises:
            InstanceUnreachable, AccountRefused, InstanceNotRead: The server is unknown and cannot be read.
        """
        await self._poller.wait_started()
        self._poller.request_endpoint(key)
        first = await self._poller.probe(key, ProbeDepth.FULL)
        if first is None:
            self._refuse_unless_seen(key, ProbeFailure(FailureKind.TIMEOUT, 0, "too many probes are queued; try again"))
        elif isinstance(first.outcome, ProbeFailure):
            self._refuse_unless_seen(key, first.outcome)
        key = self.known_under(key)  # It may have been known by another name.
        crawled, frontier = {key}, self._known_neighbours(key)
        while frontier - crawled:
            batch = sorted(frontier - crawled)
            crawled.update(batch)
            await asyncio.wait([self._poller.probe(one, ProbeDepth.FULL) for one in batch])
            frontier = set().union(*(self._known_neighbours(one) for one in batch))
        await self._classifier.wait_for(key)
        return self.instance(key), frozenset(crawled & self._topology.instances.keys())

    def refused_around(self, keys: Iterable[InstanceKey]) -> dict[InstanceKey, str]:
        """Return the ignored endpoints that some instances report, with the reason."""
        reported = {neighbour for key in keys for neighbour in self._topology.get_neighbours(key)}
        return {key: reason for key, reason in self.status().refused.items() if key in reported}

    def _refuse_unless_seen(self, key: InstanceKey, failure: ProbeFailure) -> None:
        known = self._topology.instances.get(key)
        if known is not None and known.reading.last_seen_time is not None:
            return
        self._poller.give_up(key)
        if failure.kind is FailureKind.ACCESS_DENIED:
            raise AccountRefused(str(key), failure.number, failure.problem)
        if failure.kind in (FailureKind.REFUSED, FailureKind.SATURATED):
            raise InstanceNotRead(str(key), failure.number, failure.problem)
        raise InstanceUnreachable(str(key), failure.problem)

    def _known_neighbours(self, key: InstanceKey) -> set[InstanceKey]:
        near = {*self._topology.get_neighbours(key), *(replica.key for replica in self._topology.get_replicas(key))}
        return {one for one in near if self._poller.is_followed(one)}

    def discover_many(self, keys: Iterable[InstanceKey]) -> tuple[int, dict[InstanceKey, str]]:
        """Schedule probes of many servers; return how many were accepted, and why the others were not."""
        refused: dict[InstanceKey, str] = {}
        wanted = set(keys)
        for key in sorted(wanted):
            try:
                self._poller.add(key)
            except EndpointIgnored as error:
                refused[key] = error.reason
        return len(wanted) - len(refused), refused

    async def refresh(self, key: InstanceKey) -> Instance:
        """Probe a known instance now; the probe starts after the call.

        It is also compared with its primary if it has mismatches, which an operator may just have corrected.

        Raises:
            InstanceUnknown: It is not known.
        """
        await self._poller.wait_started()
        self.instance(key)
        await self._poller.probe_again(self.known_under(key))
        if readiness_of(instance := self.instance(key)).mismatches:
            with_schemas = any(shortfall.lack in OF_SCHEMA for shortfall in instance.shortfalls)
            await self.comparer.compare(instance.cluster_id, with_schemas=with_schemas)
        instance = self.instance(key)
        self._publisher.send_readings([instance.key])  # That of a calm cluster would wait for its turn.
        self._publisher.flush()
        return instance

    async def refresh_all(self, keys: Sequence[InstanceKey]) -> None:
        """Probe known instances now. Clients get the readings together, because they judge a cluster at each change."""
        await self._poller.wait_started()
        await asyncio.gather(*map(self._poller.probe_again, keys))
        self._publisher.send_readings(keys & self._topology.instances.keys())
        self._publisher.flush()

    def forget(self, key: InstanceKey) -> None:
        """Forget an instance, for at least three poll periods.

        Raises:
            InstanceUnknown: It is not known.
        """
        if not self._poller.is_followed(key):
            raise InstanceUnknown(str(key))
        self._poller.forget(key)

    def acknowledge_setback(self, key: InstanceKey) -> None:
        """Clear the record that the position of a server went backwards, or raise `InstanceUnknown`."""
        self._publisher.publish(
            self._topology.clear_setback(self.instance(key).key, self._clock.utc_now()), urgent=True
        )

    def cluster(self, cluster: str) -> Cluster:
        """Return a cluster by its id or exact alias.

        Raises:
            ClusterUnknown, AmbiguousCluster: No such cluster, or several.
        """
        return self._topology.clusters[self._cluster_id(cluster)]

    def cluster_id(self, cluster: str) -> str:
        """Return the id of a cluster, or raise `ClusterUnknown`. Any UUID may be the id of a former cluster."""
        try:
            return str(uuid.UUID(cluster))
        except ValueError:
            return self._cluster_id(cluster) if cluster else ""

    def status(self) -> Status:
        """Return the status of the prober and the store of this node."""
        return replace(self._poller.status(), store_failing=not self._store.healthy)

    def instance(self, key: InstanceKey) -> Instance:
        """Return a known instance as last read.

        Raises:
            InstanceUnknown: It is not known.
        """
        self._poller.watch.parse((self.known_under(key),))
        try:
            return self._topology.instances[self.known_under(key)]
        except KeyError:
            raise InstanceUnknown(str(key)) from None

    def instances(self, cluster: str = "", *, wanted: InstanceFilter | None = None) -> list[Instance]:
        """Return the instances of one cluster (id or exact alias) or of all (empty), in the order of their endpoints.

        Kept responses are parsed only for one cluster: for 10,000 servers, that would take seconds.

        Raises:
            ClusterUnknown, AmbiguousCluster: No such cluster, or several.
        """
        by_key = self._topology.instances
        keys = self._topology.get_member_keys(self._cluster_id(cluster)) if cluster else by_key.keys()
        if cluster:
            self._poller.watch.parse(keys)
        instances = (by_key[key] for key in sorted(keys, key=_PLACE))
        return [
            instance
            for instance in instances
            if (
                wanted is None
                or wanted.matches_instance(instance, has_replicas=bool(self._topology.get_replicas(instance.key)))
            )
        ]

    @property
    def clusters_by_id(self) -> Mapping[str, Cluster]:
        """All clusters by id."""
        return self._topology.clusters

    def known_under(self, key: InstanceKey) -> InstanceKey:
        """Return the main endpoint of the server at an endpoint; the same endpoint if the server is unknown."""
        return self._topology.endpoints.known_as(key)

    def last_reading(self, key: InstanceKey) -> Instance | None:
        """Return the instance with a main endpoint, without parsing a kept response; callable in any thread."""
        return self._topology.instances.get(key)

    def names(self) -> list[HostName]:
        """Return the cached DNS results of all hosts, by name."""
        return self._topology.names.list_entries()

    def clear_names(self, host: str) -> int:
        """Clear the cached DNS result of one host, or of all hosts if `host` is empty; return the number cleared."""
        return self._topology.names.clear(host)

    def clusters(self) -> list[Cluster]:
        """Return all clusters, by alias, then id."""
        return sorted(self._topology.clusters.values(), key=lambda cluster: (cluster.alias, cluster.cluster_id))

    def _cluster_id(self, cluster: str) -> str:
        named = clusters_named(cluster, self._topology.clusters, self._topology.instances)
        if len(named) > 1:
            raise AmbiguousCluster(cluster, ", ".join(named))
        if not named:
            raise ClusterUnknown(cluster)
        return named[0]

    def snapshot(self, cluster: str = "") -> TopologySnapshot:
        """Return the current topology of one cluster (id or exact alias) or of all (empty).

        Raises:
            ClusterUnknown: No such cluster.
        """
        instances = self.instances(cluster)
        self._publisher.flush()
        chosen = [self._cluster_id(cluster)] if cluster else list(self._topology.clusters)
        if (shown := self._publisher.shown) is not None:
            chosen = [cluster_id for cluster_id in chosen if cluster_id in shown.cluster_ids]
            instances = [instance for instance in instances if instance.key in shown.keys]
        return TopologySnapshot(
            revision=self._publisher.revision,
            snapshot_time=self._clock.utc_now(),
            clusters={cluster_id: self._topology.clusters[cluster_id] for cluster_id in chosen},
            instances={instance.key: instance for instance in instances},
        )

    def watch(self, after_revision: int) -> AbstractContextManager[Watcher[NumberedDelta]]:
        """Watch the changes after a revision.

        Raises:
            RevisionCompacted: They are no longer available.
        """
        self._publisher.flush()
        return self._publisher.join(after_revision)

    def end_watches(self) -> None:
        """End all streams, because the process is about to stop."""
        self._publisher.end()

    @property
    def staleness(self) -> timedelta:
        """Time since the end of the last probe of any server."""
        return timedelta(microseconds=(self._clock.boottime_ns() - self._poller.last_probe_ns) / 1000)


class HistoryQueries:
    """Reads the history from the store, in threads."""

    def __init__(self, history: History) -> None:
        self._history = history

    async def events(self, query: HistoryQuery) -> tuple[list[tuple[int, HistoryEvent]], datetime | None]:
        """Return events with their numbers, newest first, and the time of the oldest stored event.

        Raises:
            HistoryExpired: The query starts before the oldest stored event.
            DependencyUnavailable: The store cannot be read.
        """
        oldest = await in_thread(self._history.oldest_time)
        if query.begin_time is not None and (oldest is not None and query.begin_time < oldest):
            raise HistoryExpired(oldest)
        return await in_thread(self._history.events, query), oldest

    async def topology_at(
        self, time: datetime, cluster_id: str, clusters: Mapping[str, Cluster]
    ) -> tuple[TopologySnapshot, datetime | None]:
        """Return the topology of a past time, and the time of the last change in it.

        Args:
            cluster_id: Return only this cluster; empty = all.
            clusters: The current clusters, for their aliases.

        Raises:
            HistoryExpired: The time is before the oldest stored event.
            ClusterUnknown: The cluster did not exist at that time.
            DependencyUnavailable: The store cannot be read.
        """
        oldest = await in_thread(self._history.oldest_time)
        if oldest is not None and time < oldest:
            raise HistoryExpired(oldest)
        states, as_of = await in_thread(self._history.states_at, time)
        snapshot = build_past_topology(states, time, dict(clusters))
        if cluster_id:
            snapshot = filter_snapshot(snapshot, cluster_id)
            if not snapshot.clusters:
                raise ClusterUnknown(cluster_id)
        return replace(snapshot, revision=0), as_of
