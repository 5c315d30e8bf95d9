"""Clusters and snapshots of the topology as immutable values, and the newest snapshot of a stream of changes."""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from services.shared.topology.channel import Upstream
from services.shared.topology.instance import Instance, cluster_of_member
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Cluster:
    """One replication topology under one primary. The fields are those of `topology.proto`."""

    cluster_id: str
    alias: str
    primary: InstanceKey | None = None
    instance_count: int = 0
    epoch: int = 0
    domain: str = ""
    former_aliases: tuple[str, ...] = ()
    alias_from_registry: bool = False
    group_name: str = ""
    suspect_count: int = 0
    upstreams: tuple[Upstream, ...] = ()
    writes_closed: bool = False

    @property
    def scope_argument(self) -> str:
        """How `primacy policy set` names it. An alias that a server reports may also be that of another cluster."""
        return scope_argument(self.cluster_id, self.alias if self.alias_from_registry else "")


def scope_argument(cluster_id: str, name: str) -> str:
    """Return the name of a cluster if `primacy policy set` would read it as that cluster, else its id."""
    return name if name != "fleet" and re.fullmatch(r"\w[\w.-]*", name) else cluster_id


@dataclass(frozen=True)  # No slots: the cached indexes are stored in `__dict__`.
class TopologySnapshot:
    """The whole topology at one revision."""

    revision: int = 0
    snapshot_time: datetime | None = None
    clusters: Mapping[str, Cluster] = field(default_factory=dict)
    instances: Mapping[InstanceKey, Instance] = field(default_factory=dict)

    @cached_property
    def _replicas(self) -> Index:
        """The direct replicas, by source."""
        return _index("_replicas", self.instances.values())

    @cached_property
    def _names(self) -> Index:
        """Instances by their additional endpoints, and by their address."""
        return _index("_names", self.instances.values())

    @cached_property
    def _uuids(self) -> Index:
        """Instances by server UUID."""
        return _index("_uuids", self.instances.values())

    @cached_property
    def _members(self) -> Index:
        """Instances by cluster id."""
        return _index("_members", self.instances.values())

    def direct_replicas(self, source: InstanceKey) -> tuple[Instance, ...]:
        """Return the instances that are configured to replicate from `source`, by endpoint, running or not."""
        return tuple(map(self.instances.__getitem__, self._replicas.get(source, ())))

    def members(self, cluster_id: str) -> tuple[Instance, ...]:
        """Return the instances of a cluster, by endpoint."""
        return tuple(map(self.instances.__getitem__, self._members.get(cluster_id, ())))

    def scope_argument(self, cluster_id: str) -> str:
        """Return how `primacy policy set` names a cluster."""
        return self.clusters[cluster_id].scope_argument if cluster_id in self.clusters else cluster_id

    def known_as(self, endpoint: InstanceKey) -> InstanceKey:
        """Return the endpoint under which a server is listed; the given one if it is unknown."""
        return endpoint if endpoint in self.instances else min(self._names.get(endpoint, ()), default=endpoint)

    def at(self, endpoint: InstanceKey) -> Instance | None:
        """Return the instance at an endpoint; None = unknown."""
        return self.instances.get(self.known_as(endpoint))

    def uuid_of(self, key: InstanceKey) -> str:
        """Return the server UUID of an instance; empty = never read."""
        known = self.instances.get(key)
        return known.server_uuid if known is not None else ""

    def find_by_uuid(self, server_uuid: str) -> Collection[InstanceKey]:
        """Return the instances with a server UUID: one, unless a data directory was copied."""
        return self._uuids.get(server_uuid, ())

    def with_instances(
        self,
        changed: Iterable[Instance],
        removed: Collection[InstanceKey] = (),
        renewed: Mapping[InstanceKey, Instance] | None = None,
        **facts: Any,
    ) -> TopologySnapshot:
        """Return the snapshot with newer readings of some instances, without removed ones, and with changed facts.

        Args:
            renewed: Instances with the same place in each index, such as those with only newer times and positions.
        """
        newer = {instance.key: instance for instance in changed}
        kept = (
            {key: instance for key, instance in self.instances.items() if key not in removed}
            if removed
            else self.instances
        )
        snapshot = replace(self, instances={**kept, **(renewed or {}), **newer}, **facts)
        changes = [(self.instances.get(key), newer.get(key)) for key in newer.keys() | removed]
        if len(changes) <= _FEW + len(kept) // 10:  # Otherwise it is faster to rebuild the indexes.
            # Dry runs derive many snapshots from one. Its indexes are built once here, and not in each of those.
            names = [name for name in _PLACES if name in vars(self) or len(kept) > _LARGE]
            vars(snapshot).update({name: _moved(name, getattr(self, name), changes) for name in names})
        return snapshot


Index = Mapping[object, tuple[InstanceKey, ...]]
"""Keys of instances by a property that several of them may have. They are sorted here, and not at each lookup."""

_FEW: Final = 10
_LARGE: Final = 100
_PLACES: Final[Mapping[str, Callable[[Instance], Iterable[object]]]] = {
    "_replicas": lambda instance: instance.sources,
    "_names": lambda instance: (*instance.other_endpoints, *filter(None, [instance.address])),
    "_uuids": lambda instance: (instance.server_uuid,) if instance.server_uuid else (),
    "_members": lambda instance: (instance.cluster_id,),
}
"""The indexes of a snapshot, with the function that returns the keys of an instance in each."""


def _index(name: str, instances: Iterable[Instance]) -> Index:
    places, keys_by_place = _PLACES[name], defaultdict[object, set[InstanceKey]](set)
    for instance in instances:
        for place in places(instance):
            keys_by_place[place].add(instance.key)
    return {place: tuple(sorted(keys)) for place, keys in keys_by_place.items()}


def _moved(name: str, index: Index, changes: Iterable[tuple[Instance | None, Instance | None]]) -> Index:
    """Return an index after instances have changed; the same object if their places in it are unchanged.

    Rebuilding it takes 25 ms at 10,000 instances, and while many clusters fail, there are dozens of changes a second.
    """
    places, moved = _PLACES[name], dict[object, set[InstanceKey]]()
    for before, after in changes:
        left = () if before is None else tuple(places(before))
        taken = () if after is None else tuple(places(after))
        if left == taken:
            continue
        moved |= {place: set(index.get(place, ())) for place in (*left, *taken) if place not in moved}
        if before is not None:
            for place in left:
                moved[place].discard(before.key)
        if after is not None:
            for place in taken:
                moved[place].add(after.key)
    return {**index, **{place: tuple(sorted(keys)) for place, keys in moved.items()}} if moved else index


class SnapshotChanges:
    """Collects changes, and builds a snapshot when one is requested.

    Positions move all the time: at 10,000 instances there are thousands of changes a second, and each snapshot copies
    all keys.
    """

    def __init__(self) -> None:
        self._snapshot = TopologySnapshot()
        self._changed: dict[InstanceKey, Instance] = {}
        self._renewed: dict[InstanceKey, Instance] = {}
        self._removed: set[InstanceKey] = set()
        self._clusters: dict[str, Cluster] | None = None
        self._facts: dict[str, Any] = {}

    @property
    def snapshot(self) -> TopologySnapshot:
        """The topology with all changes; the same value as long as nothing has changed."""
        if self._changed or self._renewed or self._removed or self._clusters is not None or self._facts:
            facts = self._facts if self._clusters is None else {**self._facts, "clusters": self._clusters}
            changed = self._changed.values()
            self._snapshot = self._snapshot.with_instances(changed, self._removed, self._renewed, **facts)
            self._forget()
        return self._snapshot

    def _forget(self) -> None:
        self._changed, self._renewed, self._removed, self._clusters, self._facts = {}, {}, set(), None, {}

    def instance(self, key: InstanceKey) -> Instance | None:
        """Return an instance as it is now; None = it is not known."""
        newer = self._changed.get(key) or self._renewed.get(key)
        if newer is not None:
            return newer
        return None if key in self._removed else self._snapshot.instances.get(key)

    def replace(self, snapshot: TopologySnapshot) -> None:
        self._snapshot = snapshot
        self._forget()

    def change(self, changed: Iterable[Instance], removed: Collection[InstanceKey] = (), **facts: Any) -> None:
        """Apply newer readings, remove instances, and change other facts of the snapshot except its clusters."""
        for key in removed:
            self._changed.pop(key, None)
            self._renewed.pop(key, None)
        self._removed.update(removed)
        self._changed.update((instance.key, instance) for instance in changed)
        self._facts.update(facts)

    def renew(self, newer: Iterable[Instance]) -> None:
        """Apply readings of known instances in which only times and positions differ."""
        for instance in newer:
            (self._changed if instance.key in self._changed else self._renewed)[instance.key] = instance

    def change_clusters(self, changed: Iterable[Cluster], removed: Collection[str]) -> None:
        """Apply new and changed clusters, and remove others."""
        newer = {cluster.cluster_id: cluster for cluster in changed}
        if not newer and not removed:
            return
        known = dict(self._snapshot.clusters) if self._clusters is None else self._clusters
        self._clusters = {name: cluster for name, cluster in known.items() if name not in removed} | newer


def clusters_named(
    name: str, clusters: Mapping[str, Cluster], instances: Mapping[InstanceKey, Instance]
) -> tuple[str, ...]:
    """Return the ids of the clusters that a request names: by id, else by exact alias, else by a server's `host:port`.

    There are several if the servers of two clusters report the same alias, as a restored copy of a database does.
    """
    if name in clusters:
        return (name,)
    named = sorted(cluster.cluster_id for cluster in clusters.values() if cluster.alias == name)
    return tuple(named or filter(None, (cluster_of_member(name, instances),)))
