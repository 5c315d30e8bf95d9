"""Numbers the changes of the topology with revisions, so that a watching client can resume its stream. Pure.

The feed stores only the revision of the last change of each instance and cluster, not the changes themselves. A client
that resumes receives the current state of everything that has changed since. The feed therefore needs one number per
instance, regardless of the number of changes.
"""

from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass

from services.discovery.core.model import Delta
from services.shared.runtime.errors import RevisionCompacted
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster


@dataclass(frozen=True, slots=True)
class NumberedDelta:
    """A change of the topology with its revision: the sequence number after which a watching client can resume."""

    revision: int
    delta: Delta


class _LastChanges[Name: Hashable]:
    """The revision of the last change of each server or cluster, ordered from oldest to newest."""

    def __init__(self) -> None:
        self._revisions: OrderedDict[Name, int] = OrderedDict()

    def record_changes(self, names: Iterable[Name], revision: int) -> None:
        for name in names:
            self._revisions[name] = revision
            self._revisions.move_to_end(name)

    def drop(self, names: Iterable[Name]) -> None:
        for name in names:
            self._revisions.pop(name, None)

    def list_changed_since(self, revision: int) -> Iterator[Name]:
        for name, change_revision in reversed(self._revisions.items()):
            if change_revision <= revision:
                return
            yield name

    def trim(self, capacity: int) -> int:
        """Keep only the `capacity` most recently changed entries; return the newest revision that was dropped, or 0."""
        newest = 0
        while len(self._revisions) > capacity:
            _, newest = self._revisions.popitem(last=False)
        return newest


class Feed:
    """Tracks the revision at which each server and cluster last changed."""

    def __init__(self, first_revision: int, capacity: int) -> None:
        """Create an empty feed of topology changes, which are numbered by increasing revisions.

        Args:
            first_revision: The current revision. It must exceed all revisions of earlier runs, so that no client
                resumes with a revision of an earlier run.
            capacity: How many removed instances, and how many removed clusters, are remembered.
        """
        self._revision = first_revision
        self._oldest_revision = first_revision
        self._capacity = capacity
        self._changed: _LastChanges[InstanceKey] = _LastChanges()
        self._changed_in_full: _LastChanges[InstanceKey] = _LastChanges()  # Changes of more than positions and times.
        self._removed: _LastChanges[InstanceKey] = _LastChanges()
        self._changed_clusters: _LastChanges[str] = _LastChanges()
        self._removed_clusters: _LastChanges[str] = _LastChanges()

    @property
    def revision(self) -> int:
        """The sequence number of the latest change of the topology."""
        return self._revision

    def add(self, delta: Delta) -> NumberedDelta:
        """Record a topology change under the next revision, and return both; the oldest removals may be forgotten."""
        self._revision += 1
        self._changed.record_changes((*delta.changed, *delta.renewed), self._revision)
        self._changed.drop(delta.removed)
        self._changed_in_full.record_changes(
            (key for key in delta.changed if key not in delta.positions_only), self._revision
        )
        self._changed_in_full.drop(delta.removed)
        self._removed.record_changes(sorted(delta.removed), self._revision)
        self._removed.drop((*delta.changed, *delta.renewed))
        self._changed_clusters.record_changes(delta.changed_clusters, self._revision)
        self._changed_clusters.drop(delta.removed_clusters)
        self._removed_clusters.record_changes(sorted(delta.removed_clusters), self._revision)
        self._removed_clusters.drop(delta.changed_clusters)
        trimmed = max(self._removed.trim(self._capacity), self._removed_clusters.trim(self._capacity))
        self._oldest_revision = max(self._oldest_revision, trimmed)
        return NumberedDelta(self._revision, delta)

    def list_changes_after(
        self, revision: int, instances: Mapping[InstanceKey, Instance], clusters: Mapping[str, Cluster]
    ) -> list[NumberedDelta]:
        """Return the servers and clusters that were changed or removed after `revision`, for a client that resumes.

        Args:
            revision: The last revision that the client has received.

        Raises:
            RevisionCompacted: Some changes since then were dropped, or the revision never existed.
        """
        if not self._oldest_revision <= revision <= self._revision:
            raise RevisionCompacted(self._oldest_revision)
        changed = {key: instances[key] for key in self._changed.list_changed_since(revision)}
        delta = Delta(
            changed=changed,
            positions_only=frozenset(changed.keys() - set(self._changed_in_full.list_changed_since(revision))),
            removed=frozenset(self._removed.list_changed_since(revision)),
            changed_clusters={
                cluster_id: clusters[cluster_id] for cluster_id in self._changed_clusters.list_changed_since(revision)
            },
            removed_clusters=frozenset(self._removed_clusters.list_changed_since(revision)),
        )
        return [NumberedDelta(self._revision, delta)] if delta else []


class DeltaMerger:
    """Merges consecutive changes of the topology into one, which has the newest state of each server and cluster."""

    def __init__(self) -> None:
        self._changed: dict[InstanceKey, Instance] = {}
        self._renewed: dict[InstanceKey, Instance] = {}
        self._removed: set[InstanceKey] = set()
        self._positions_only: set[InstanceKey] = set()
        self._changed_clusters: dict[str, Cluster] = {}
        self._removed_clusters: set[str] = set()

    def __contains__(self, key: InstanceKey) -> bool:
        """Return whether a server has a pending change. A reading with only new timestamps does not count."""
        return key in self._changed

    def add(self, delta: Delta) -> None:
        """Merge one more topology change, in time proportional to the size of that change alone."""
        for key in delta.removed:
            self._changed.pop(key, None)
            self._renewed.pop(key, None)
        self._removed |= delta.removed
        # A server whose earlier change is pending in full must still be sent in full. A set difference with
        # `self._changed.keys()` would copy all keys, which takes half of the time while 10,000 servers start.
        self._positions_only.update(key for key in delta.positions_only if key not in self._changed)
        self._positions_only -= delta.removed | (delta.changed.keys() - delta.positions_only)
        for key, instance in delta.changed.items():
            self._renewed.pop(key, None)
            self._removed.discard(key)
            self._changed[key] = instance
        for key, instance in delta.renewed.items():
            (self._changed if key in self._changed else self._renewed)[key] = instance
        for cluster_id in delta.removed_clusters:
            self._changed_clusters.pop(cluster_id, None)
        self._removed_clusters |= delta.removed_clusters
        self._changed_clusters.update(delta.changed_clusters)
        self._removed_clusters.difference_update(delta.changed_clusters)

    def __len__(self) -> int:
        return len(self._changed) + len(self._renewed)

    def take(self, cluster_ids: Collection[str]) -> Delta:
        """Remove and return the pending changes of these clusters, plus all removals of servers and clusters."""
        changed = {key: server for key, server in self._changed.items() if server.cluster_id in cluster_ids}
        renewed = {key: server for key, server in self._renewed.items() if server.cluster_id in cluster_ids}
        clusters = {
            cluster_id: self._changed_clusters.pop(cluster_id)
            for cluster_id in sorted(self._changed_clusters.keys() & cluster_ids)
        }
        positions_only = frozenset(self._positions_only.intersection(changed))
        taken = Delta(
            changed, frozenset(self._removed), clusters, frozenset(self._removed_clusters), renewed, positions_only
        )
        # Merging a removal drops the taken servers from `_changed`, `_renewed` and `_positions_only`. They are not
        # really removed, so the next line discards these removals together with the real ones, which are in `taken`.
        self.add(Delta(removed=frozenset((*changed, *renewed))))
        self._removed, self._removed_clusters = set(), set()
        return taken

    def build_delta(self) -> Delta:
        """Return all topology changes added so far as a single change.

        The result shares its dicts with this merger, so do not add further changes while the result is in use.
        """
        return Delta(
            self._changed,
            frozenset(self._removed),
            self._changed_clusters,
            frozenset(self._removed_clusters),
            self._renewed,
            frozenset(self._positions_only),
        )


class VisibleTopology:
    """The part of the topology that clients see during the first round of probes: the completely read clusters."""

    def __init__(self) -> None:
        self.cluster_ids: set[str] = set()
        self.keys: set[InstanceKey] = set()

    def add(self, cluster: Cluster, members: Iterable[Instance]) -> Delta:
        """Make a cluster visible to clients; return the cluster and members that they have not received yet."""
        new_members = {member.key: member for member in members if member.key not in self.keys}
        clusters = {} if cluster.cluster_id in self.cluster_ids else {cluster.cluster_id: cluster}
        self.keys.update(new_members)
        self.cluster_ids.update(clusters)
        return Delta(new_members, changed_clusters=clusters)

    def filter_delta(self, delta: Delta) -> Delta:
        """Return a topology change without the clusters that are hidden from clients until they are fully probed.

        A server that moves to such a cluster is reported as removed.
        """
        hidden_keys = (key for key, instance in delta.changed.items() if instance.cluster_id not in self.cluster_ids)
        removed, removed_cluster_ids = (
            delta.removed.union(hidden_keys) & self.keys,
            delta.removed_clusters & self.cluster_ids,
        )
        self.keys -= removed
        self.cluster_ids -= removed_cluster_ids
        return Delta(
            {key: instance for key, instance in delta.changed.items() if key in self.keys},
            removed,
            {
                cluster_id: cluster
                for cluster_id, cluster in delta.changed_clusters.items()
                if cluster_id in self.cluster_ids
            },
            removed_cluster_ids,
            {key: instance for key, instance in delta.renewed.items() if key in self.keys},
            delta.positions_only & self.keys,
        )


class ClusterSubscription:
    """Filters topology changes for a client that watches one cluster; a server that leaves it is sent as removed."""

    def __init__(self, cluster_id: str, members: Iterable[InstanceKey]) -> None:
        """Create the filter of topology changes for one watching client.

        Args:
            cluster_id: The watched cluster, or "" if the client watches all clusters.
            members: The instances of the cluster that the client already has.
        """
        self._cluster_id = cluster_id
        self._members = set(members)

    def filter_change(self, change: NumberedDelta) -> NumberedDelta:
        """Return the part of a topology change that concerns the cluster which this client watches; it may be empty."""
        if not self._cluster_id:
            return change
        delta = change.delta
        changed_members = {key: instance for key, instance in delta.changed.items() if self._is_member(instance)}
        former_members = self._members & (delta.removed | (delta.changed.keys() - changed_members.keys()))
        self._members = (self._members | changed_members.keys()) - former_members
        watched_ids = {self._cluster_id}
        filtered_delta = Delta(
            changed=changed_members,
            positions_only=delta.positions_only & changed_members.keys(),
            renewed={key: instance for key, instance in delta.renewed.items() if self._is_member(instance)},
            removed=frozenset(former_members),
            changed_clusters={
                cluster_id: cluster
                for cluster_id, cluster in delta.changed_clusters.items()
                if cluster_id in watched_ids
            },
            removed_clusters=delta.removed_clusters & watched_ids,
        )
        return replace(change, delta=filtered_delta)

    def _is_member(self, instance: Instance) -> bool:
        return instance.cluster_id == self._cluster_id


def merge_changes(changes: Sequence[NumberedDelta]) -> NumberedDelta:
    """Merge consecutive topology changes into one, which has the revision of the last. There must be at least one."""
    merger = DeltaMerger()
    for change in changes:
        merger.add(change.delta)
    return NumberedDelta(changes[-1].revision, merger.build_delta())
