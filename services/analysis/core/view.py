"""The topology in memory, indexed by source, updated by deltas, and divided into clusters.

Every update returns the instances whose finding it may affect, so that only those are evaluated again.

In a topology file that does not define clusters, instances belong to one cluster if they replicate from each other,
share a replication group, or are the same server under two endpoints. The cluster is named after its primary, as in
orchestrator.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from operator import attrgetter
from typing import Final, NamedTuple

from services.analysis.core.model import TopologyDelta
from services.analysis.core.progress import Progress
from services.analysis.core.registry import EndedRecovery
from services.analysis.core.replica import is_binlog_server, is_primary
from services.shared.advice.advice import NO_ADVICE, Advice
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown, compare
from services.shared.registry.durability import never_falls_back
from services.shared.registry.observers import Observer
from services.shared.registry.policy import Durability
from services.shared.replication.upstreams import written_by
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.findings import FindingKind
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import GroupMemberState
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from services.shared.wording import first_few

_PLACE = attrgetter("place")
_IDENTITY = attrgetter("alias", "primary", "epoch", "writes_closed")


class TopologyView:
    """Instances and clusters by key, and the replicas of each source."""

    def __init__(self) -> None:
        self.instances: dict[InstanceKey, Instance] = {}
        self.clusters: dict[str, Cluster] = {}
        self._replicas: defaultdict[InstanceKey, set[InstanceKey]] = defaultdict(set)
        self._importers: defaultdict[InstanceKey, set[InstanceKey]] = defaultdict(set)
        self._owners: defaultdict[InstanceKey, set[InstanceKey]] = defaultdict(set)
        """The instances that each additional endpoint leads to."""
        self._members: defaultdict[str, set[InstanceKey]] = defaultdict(set)

    def replace(self, snapshot: TopologySnapshot) -> set[InstanceKey]:
        """Replace everything with a snapshot; return all previous and current instances."""
        gone = self.instances.keys() - snapshot.instances.keys()
        return self.change(
            TopologyDelta(
                changed_instances=tuple(snapshot.instances.values()),
                removed_instances=tuple(sorted(gone)),
                changed_clusters=tuple(snapshot.clusters.values()),
                removed_cluster_ids=tuple(self.clusters.keys() - snapshot.clusters.keys()),
            )
        )

    def change(self, delta: TopologyDelta) -> set[InstanceKey]:
        """Apply a delta; return the instances that it may affect: the changed ones, and their old and new sources."""
        touched: set[InstanceKey] = set()
        for key in delta.removed_instances:
            touched |= self._remove(key)
        for instance in delta.changed_instances:
            touched |= self._remove(instance.key) | self._add(instance)
        for cluster_id in delta.removed_cluster_ids:
            self.clusters.pop(cluster_id, None)
            touched |= self._members.get(cluster_id, set())
        for cluster in delta.changed_clusters:
            if self._rename(cluster):
                touched |= self._members.get(cluster.cluster_id, set())
        return touched

    def renew(self, newer: Iterable[Instance]) -> set[InstanceKey]:
        """Apply readings in which only times and positions are new; return the instances that they may affect."""
        touched: set[InstanceKey] = set()
        for instance in newer:
            self.instances[instance.key] = instance
            touched |= self._reached(instance)
        return touched

    def _rename(self, cluster: Cluster) -> bool:
        before = self.clusters.get(cluster.cluster_id)
        self.clusters[cluster.cluster_id] = cluster
        return before is None or _IDENTITY(before) != _IDENTITY(cluster)

    def _remove(self, key: InstanceKey) -> set[InstanceKey]:
        before = self.instances.pop(key, None)
        if before is None:
            return {key}
        _discard(self._members, before.cluster_id, key)
        for name in before.other_endpoints:
            _discard(self._owners, name, key)
        for source in before.sources:
            _discard(self._replicas, source, key)
        for channel in before.upstreams:
            _discard(self._importers, channel.source, key)
        return self._reached(before)

    def _add(self, instance: Instance) -> set[InstanceKey]:
        self.instances[instance.key] = instance
        self._members[instance.cluster_id].add(instance.key)
        for name in instance.other_endpoints:
            self._owners[name].add(instance.key)
        for source in instance.sources:
            self._replicas[source].add(instance.key)
        for channel in instance.upstreams:
            self._importers[channel.source].add(instance.key)
        return self._reached(instance)

    def _reached(self, instance: Instance) -> set[InstanceKey]:
        """Return the instances whose finding may depend on this one: itself, its sources, others at its endpoint."""
        owners = (self._owners.get(name, ()) for name in (instance.key, *instance.sources))
        return {instance.key, *instance.sources, *(key for keys in owners for key in keys)}

    def known_as(self, endpoint: InstanceKey) -> InstanceKey:
        """Return the main endpoint of the server at an endpoint; the same endpoint if the server is unknown."""
        return endpoint if endpoint in self.instances else min(self._owners.get(endpoint, ()), default=endpoint)

    def at(self, endpoint: InstanceKey) -> Instance | None:
        return self.instances.get(self.known_as(endpoint))

    def guests(self, cluster_id: str) -> list[Instance]:
        """Return the members of other clusters that replicate or import from the servers of a cluster."""
        members = self._members.get(cluster_id, set())
        guests = {key for member in members for key in (*self._replica_keys(member), *self._importers.get(member, ()))}
        return [self.instances[key] for key in sorted(guests - members)]

    def direct_replicas(self, source: InstanceKey) -> tuple[Instance, ...]:
        """Return the instances that have `source` as a source, by endpoint, even if their threads are stopped."""
        return tuple(self.instances[key] for key in sorted(self._replica_keys(source), key=_PLACE))

    def fed_by(self, source: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the direct replicas, including those behind binlog servers, at any depth."""
        replicas: dict[InstanceKey, None] = {}
        sources = [source]
        while sources:
            readers = [replica for replica in self.direct_replicas(sources.pop()) if replica.key not in replicas]
            replicas.update(dict.fromkeys(replica.key for replica in readers))
            sources += [replica.key for replica in readers if is_binlog_server(replica)]
        return tuple(replicas)

    def replica_count(self, source: InstanceKey) -> int:
        return len(self._replica_keys(source))

    def _replica_keys(self, source: InstanceKey) -> set[InstanceKey]:
        """Return the replicas of an instance over all its endpoints, except endpoints of other instances."""
        keys = self._replicas.get(source, set())
        instance = self.instances.get(source)
        if instance is None or not instance.other_endpoints:
            return keys
        names = (name for name in instance.other_endpoints if name not in self.instances)
        return keys.union(*(self._replicas.get(name, ()) for name in names)) - {source}

    def members(self, cluster_id: str) -> tuple[InstanceKey, ...]:
        return tuple(sorted(self._members.get(cluster_id, ())))

    def alias(self, cluster_id: str) -> str:
        """Return the alias of a cluster; empty if the cluster is unknown."""
        cluster = self.clusters.get(cluster_id)
        return cluster.alias if cluster is not None else ""

    def domain(self, cluster_id: str) -> str:
        """Return the domain name of a cluster; empty if it has none or is unknown."""
        cluster = self.clusters.get(cluster_id)
        return cluster.domain if cluster is not None else ""

    def is_replaced(self, instance: Instance) -> bool:
        """Return whether the record keeps an instance from being the primary: by its role, or by that of another."""
        cluster = self.clusters.get(instance.cluster_id)
        has_other_primary = cluster is not None and cluster.epoch > 0 and cluster.primary not in (None, instance.key)
        return instance.role in REPLACED or has_other_primary

    def is_closed(self, cluster_id: str) -> bool:
        """Return whether an operator has closed the writes of a cluster."""
        cluster = self.clusters.get(cluster_id)
        return cluster is not None and cluster.writes_closed

    def primary_of(self, cluster_id: str) -> InstanceKey | None:
        """Return the primary of a cluster; None if there is none, or more than one."""
        cluster = self.clusters.get(cluster_id)
        return cluster.primary if cluster is not None else None


def _discard[Index](index: MutableMapping[Index, set[InstanceKey]], at: Index, key: InstanceKey) -> None:
    keys = index.get(at)
    if keys is None:
        return
    keys.discard(key)
    if not keys:
        del index[at]


_NAMED: Final = 10
"""Maximum number of endpoints that a text lists."""


@dataclass(frozen=True, slots=True)
class ClusterContext:
    """Facts about a cluster that do not come from its servers.

    Attributes:
        lag: A replica with a higher lag counts as lagging.
        judged: Findings of the decision table for its servers; healthy servers are left out.
        disagreements: Instances on which the nodes disagree, with the finding of each node.
        recoveries: Recoveries of the cluster that have ended, oldest first.
        progress: What the positions of its replicas prove.
        guests: Members of other clusters that have one of its servers as a further source, or as an upstream.
        durability: That of its policy; None: none is set.
        usual_wait_count: The number of acknowledgements per commit that the registry remembers.
        may_degrade: Its policy lets commits continue while no replica acknowledges.
        log_retention: The minimum age of the binary logs that its policy purges; None = it purges none.
        why_released: Why primacy has undone the strict durability of its policy; empty = it has not.
    """

    now: datetime
    lag: timedelta = timedelta(seconds=10)
    judged: Mapping[InstanceKey, FindingKind] = field(default_factory=dict)
    disagreements: Mapping[InstanceKey, Sequence[Observer]] = field(default_factory=dict)
    recoveries: Sequence[EndedRecovery] = ()
    progress: Mapping[InstanceKey, Progress] = field(default_factory=dict)
    guests: Sequence[Instance] = ()
    durability: Durability | None = None
    usual_wait_count: int = 0
    may_degrade: bool = False
    log_retention: timedelta | None = None
    why_released: str = ""


class ClusterView:
    """One cluster, as input of the checks.

    Attributes:
        instances: Its instances, by endpoint and in that order.
        primary: The primary that the cluster is named after, if it is known; it may be dead.
    """

    def __init__(self, cluster: Cluster, members: Iterable[Instance], context: ClusterContext) -> None:
        self.cluster = cluster
        self.context = context
        self.instances = {instance.key: instance for instance in sorted(members, key=lambda instance: instance.key)}
        self.primary = self.instances.get(cluster.primary) if cluster.primary is not None else None
        self.sources = {instance.key: instance.sources for instance in self.instances.values()}  # Cached.
        self._owners = {name: instance.key for instance in self.instances.values() for name in instance.other_endpoints}
        self._replicas: defaultdict[InstanceKey, list[Instance]] = defaultdict(list)
        for instance in self.instances.values():
            for source in dict.fromkeys(map(self._known_as, self.sources[instance.key])):
                self._replicas[source].append(instance)

    @property
    def name(self) -> str:
        """The name by which commands refer to the cluster."""
        return self.cluster.alias or self.cluster.cluster_id

    def _known_as(self, name: InstanceKey) -> InstanceKey:
        """Return the main endpoint of the instance that is reachable at `name`."""
        return name if name in self.instances else self._owners.get(name, name)

    def at(self, name: InstanceKey) -> Instance | None:
        """Return the instance that is reachable at an endpoint; None if it is unknown."""
        return self.instances.get(self._known_as(name))

    def replicas_of(self, key: InstanceKey) -> Sequence[Instance]:
        return self._replicas.get(key, ())

    def waits_strictly(self, primary: Instance) -> bool:
        """Return whether the commits of a primary wait for replicas without end, as strict durability requires."""
        durability = self.context.durability
        return durability is not None and durability.is_strict and never_falls_back(primary.semi_sync)

    def is_in_place(self, server: Instance) -> bool:
        """Return whether a server works as a primary: it is writable, or is the recorded one of a closed cluster."""
        is_closed = self.cluster.writes_closed and server.role is Role.PRIMARY and server.responds
        return (server.writable or is_closed) and server.is_top

    @cached_property
    def recorded_primary(self) -> Instance | None:
        """The primary, or else the member with that role although it has a source, as after a power cut."""
        return self.primary or next((server for server in self.in_order() if server.role is Role.PRIMARY), None)

    @cached_property
    def active_primary(self) -> Instance | None:
        """The server that imports, and below which others rejoin: the primary, or else a writable co-primary.

        Of two writable co-primaries, it is the one with the role, or else the one with an upstream, or else the first.
        """
        writers = (server for server in self.in_order() if server.co_primary and self.is_in_place(server))
        return self.primary or max(
            writers, key=lambda server: (server.role is Role.PRIMARY, bool(server.upstreams)), default=None
        )

    def in_order(self) -> Iterable[Instance]:
        return self.instances.values()

    @cached_property
    def following(self) -> list[tuple[Instance, ReplicationChannel]]:
        """The channels of all replicas that respond."""
        return [
            (instance, channel)
            for instance in self.in_order()
            if self.sources[instance.key] and instance.responds
            for channel in instance.channels
            if channel.names_source
        ]

    @cached_property
    def writers(self) -> list[Instance]:
        """The servers that are in place and should be: the primary, co-primaries, members of a multi-primary group."""
        return [
            server
            for server in self.in_order()
            if self.is_in_place(server)
            and (server is self.primary or server.co_primary or (server.group and server.group.single_primary is False))
        ]

    @property
    def reference(self) -> Instance | None:
        """The server that members of a group are compared with: the primary, or the first of several."""
        return self.primary or next(iter(self.writers), None)

    def only_on(self, server: Instance) -> Comparison:
        """Return the transactions of a server without a source that the primary lacks, apart from imported ones."""
        primary = self.primary
        if primary is None or primary is server or self.sources[server.key] or not server.responds:
            return Unknown(
                f"not compared: {server.key} must respond, have no source, and be in a cluster with another primary"
            )
        if server.group is not None and server.group.state is GroupMemberState.ONLINE:
            return Unknown(
                "replication group members cannot be compared: whichever is probed last appears to be ahead"
            )  # See `progress`.
        match compare(server, primary):
            case Has(extra) if _may_have_written_since(primary, server, extra):
                return Unknown(f"{primary.key} was read before {server.key}")
            case Has(extra):
                return Has(written) if (written := self.without_imports(extra)) else Same()
            case comparison:
                return comparison

    def without_imports(self, transactions: GtidSet) -> GtidSet:
        """Return the transactions that exist only in the cluster: a primary gets imported ones from its upstream."""
        return written_by(self.instances.values(), transactions) if self.cluster.upstreams else transactions

    def feeds(self, key: InstanceKey) -> list[InstanceKey]:
        """Return the direct replicas that still receive from an instance, whatever their other channels do.

        Until its timeout, an IO thread reports a connection to a dead source: the decision table has examined that.
        """
        judged = self.context.judged.get(key)
        if judged is not None and judged.dead:
            return []
        return [
            replica.key
            for replica in self.replicas_of(key)
            if replica.reading.succeeded
            and any(self._known_as(channel.source) == key and channel.is_receiving for channel in replica.channels)
        ]

    def ancestors_of(self, instance: Instance) -> Sequence[Instance] | None:
        """Return all direct and indirect sources over all channels; None if one of them is unknown."""
        ancestors: dict[InstanceKey, Instance] = {}
        ahead = list(instance.sources)
        while ahead:
            key = self._known_as(ahead.pop())
            if key in ancestors or key == instance.key:
                continue
            ancestor = self.instances.get(key)
            if ancestor is None or ancestor.reading.last_seen_time is None:
                return None
            ancestors[key] = ancestor
            ahead += ancestor.sources
        return list(ancestors.values())


class Seen(NamedTuple):
    """The result of a check.

    Attributes:
        instance: The server; for a result about a whole cluster, the server to examine first.
        advice: Only work by hand. Recovery advises what primacy can do, because it can check that by a dry run.
    """

    instance: InstanceKey
    text: str
    advice: Advice = NO_ADVICE
    gtid_set: str = ""
    channel: str = ""


Check = Callable[[ClusterView], Iterator[Seen]]


def names_of(keys: Sequence[InstanceKey]) -> str:
    """Return a readable list of endpoints: the first few, and the number of the others."""
    return first_few(keys, _NAMED)


def with_clusters(snapshot: TopologySnapshot) -> TopologySnapshot:
    """Return the snapshot with a cluster for each instance, and with all clusters listed; depths must be known."""
    instances = dict(snapshot.instances)
    for members in _families(snapshot.instances):
        named = next((member.cluster_id for member in members if member.cluster_id), "")
        top = min(members, key=lambda instance: (instance.depth != 0, instance.key))
        for member in members:
            if not member.cluster_id:
                instances[member.key] = replace(member, cluster_id=named or str(top.key))
    primaries: defaultdict[str, list[InstanceKey]] = defaultdict(list)
    for instance in instances.values():
        primaries[instance.cluster_id] += [instance.key] if is_primary(instance) else []
    derived = {
        cluster_id: Cluster(cluster_id, cluster_id, keys[0] if len(keys) == 1 else None)
        for cluster_id, keys in primaries.items()
    }
    return replace(snapshot, instances=instances, clusters={**derived, **snapshot.clusters})


def _families(instances: Mapping[InstanceKey, Instance]) -> Iterator[Sequence[Instance]]:
    """Yield each set of connected instances once."""
    related: defaultdict[InstanceKey | str, set[InstanceKey | str]] = defaultdict(set)
    for key, instance in instances.items():
        group = instance.group.name if instance.group is not None else ""
        names = [name for name in (group, instance.server_uuid) if name]
        others: list[InstanceKey | str] = [*instance.sources, *names]
        for other in others:
            related[key].add(other)
            related[other].add(key)
    seen: set[InstanceKey | str] = set()
    for key in instances:
        family: list[Instance] = []
        ahead: list[InstanceKey | str] = [key]
        while ahead:
            at = ahead.pop()
            if at in seen:
                continue
            seen.add(at)
            family += [instances[at]] if isinstance(at, InstanceKey) and at in instances else []
            ahead += related[at]
        if family:
            yield sorted(family, key=lambda instance: instance.key)


def _may_have_written_since(primary: Instance, server: Instance, extra: GtidSet) -> bool:
    """Return whether transactions may be those that a working primary sent to a server since its own last reading."""
    primary_time, server_time = primary.reading.last_seen_time, server.reading.last_seen_time
    is_older = primary_time is not None and server_time is not None and primary_time < server_time
    is_working = primary.responds and primary.writable and primary.setback is None
    return is_older and is_working and not extra.without_writer(primary)
