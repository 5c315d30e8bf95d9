"""The clusters as clients see them: name, primary, and number of instances. No I/O, no clock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from services.discovery.core.clusters.classification import Annotations
from services.discovery.core.clusters.membership import Membership
from services.discovery.core.model import DirectoryEntry
from services.shared.topology.instance import Instance, in_one_galera_cluster, is_endpoint
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import GroupMemberRole, GroupMemberState
from services.shared.topology.snapshot import Cluster


class Clusters:
    """Maintains a summary of each cluster (name, primary, number of servers), computed from its servers.

    Attributes:
        all: The state of each cluster as clients see it, by id.
        healthy: The ids of those in which nothing needs attention.
    """

    def __init__(
        self, membership: Membership, annotations: Annotations, instances: Mapping[InstanceKey, Instance]
    ) -> None:
        self._membership = membership
        self._annotations = annotations
        self._instances = instances
        self.all: dict[str, Cluster] = {}
        self.healthy: set[str] = set()

    def derive(self, cluster_ids: Iterable[str]) -> tuple[dict[str, Cluster], frozenset[str]]:
        """Recompute these clusters from their members; return the changed clusters and the IDs of removed ones."""
        changed: dict[str, Cluster] = {}
        removed: set[str] = set()
        for cluster_id in sorted(cluster_ids):
            members = self._membership.members(cluster_id)
            self.healthy.discard(cluster_id)
            if not members:
                if self.all.pop(cluster_id, None) is not None:
                    removed.add(cluster_id)
                continue
            alias = self._membership.aliases.get(cluster_id, str(min(members)))
            instances = [self._instances[key] for key in sorted(members) if key in self._instances]
            cluster = cluster_of(cluster_id, alias, instances, self._membership.published(cluster_id))
            cluster = self._named(cluster, cluster.primary or _head_of_ring(instances))
            if is_healthy(cluster, instances):
                self.healthy.add(cluster_id)
            if self.all.get(cluster_id) != cluster:
                changed[cluster_id] = self.all[cluster_id] = cluster
        return changed, frozenset(removed)

    def _named(self, cluster: Cluster, head: InstanceKey | None) -> Cluster:
        """Return a cluster with the alias from the operator, or else from the labels of `head`, or else unchanged."""
        given = self._annotations.cluster_alias(cluster.cluster_id)
        return replace(
            cluster,
            alias=given or self._annotations.found_alias(head) or cluster.alias,
            alias_from_registry=bool(given),
            domain=self._annotations.cluster_domain(cluster.cluster_id, head),
        )


def _head_of_ring(members: Sequence[Instance]) -> InstanceKey | None:
    """Return the server whose labels name a cluster of co-primaries: the recorded primary, or else a writable one."""
    heads = [member for member in members if member.co_primary or (member.role is Role.PRIMARY and member.sources)]
    head = min(heads, key=lambda member: (member.role is not Role.PRIMARY, member.read_only is not False), default=None)
    return None if head is None else head.key


def is_healthy(cluster: Cluster, members: Sequence[Instance]) -> bool:
    """Return whether a cluster's primary is writable, all other members replicate, and none shows a warning sign.

    Such signs include a suspected failure, a slow or incomplete probe, errant transactions, and too few
    semi-synchronous replicas.
    """
    return (
        not cluster.suspect_count
        and all(member.steady for member in members)
        and all(
            member.read_only is False and not member.channels and not member.semi_sync.lacks_replicas
            if member.key == cluster.primary
            else member.replicating
            for member in members
        )
    )


def cluster_of(
    cluster_id: str, alias: str, members: Sequence[Instance], published: DirectoryEntry | None
) -> Cluster:  # fmt: skip
    """Build the summary of a cluster from its members: primary, alias, epoch and counts.

    Args:
        alias: The name to use if the cluster's record has none. A name of the form `host:port` is replaced by the
            address of the current primary.
        published: The stored record of the cluster; None = it has none.
    """
    primary = primary_of(members, published)
    first = published.alias if published is not None and published.alias else alias
    alias = str(primary) if primary is not None and is_endpoint(first) else first
    return Cluster(
        cluster_id,
        alias,
        primary=primary,
        former_aliases=(first,) if first != alias else (),
        instance_count=len(members),
        suspect_count=sum(1 for one in members if one.suspicion is not None and one.suspicion.complete_time is None),
        epoch=published.epoch if published is not None else 0,
        upstreams=published.upstreams if published is not None else (),
        writes_closed=published is not None and published.writes_closed,
        group_name=next((instance.group.name for instance in members if instance.group is not None), ""),
    )


def primary_of(members: Sequence[Instance], published: DirectoryEntry | None) -> InstanceKey | None:
    """Return the primary of a cluster; None if there is none, or if it is ambiguous.

    If the cluster record names a primary, only that member qualifies, and only while it has no source.

    Without a record, or in a replication group (which elects its own primary), the candidates are the instances that
    were read and have no source. Among several, the recorded primary wins, then the only one that responds, then the
    first member of a Galera cluster.
    """
    tops = [
        instance
        for instance in members
        if not instance.sources and instance.server_uuid and _may_lead(instance, members)
    ]
    named = [top for top in tops if top.role is Role.PRIMARY]
    has_record = published is not None and any(member.role is Role.PRIMARY for member in published.members)
    if has_record and all(member.group is None for member in members):
        return named[0].key if len(named) == 1 else None
    valid = [top for top in tops if not top.reading.has_failed]
    first = sorted(valid, key=lambda member: member.key)[:1] if in_one_galera_cluster(valid) else []
    return next((candidates[0].key for candidates in (tops, named, valid, first) if len(candidates) == 1), None)


def _may_lead(instance: Instance, members: Sequence[Instance]) -> bool:
    """Return whether an instance is neither a secondary of a replication group nor expelled from its group."""
    group = instance.group
    if group is None:
        return True
    led = group.role is GroupMemberRole.PRIMARY and group.state is GroupMemberState.ONLINE
    return led and not _was_replaced(instance, members)


def _was_replaced(instance: Instance, members: Sequence[Instance]) -> bool:
    """Return whether the group of a member that is down, or isolated from its group, has another primary.

    Only members that respond and belong to the majority know this.
    """
    if instance.group is None or (not instance.reading.has_failed and instance.group.can_commit):
        return False
    groups = (one.group for one in members if one.reading.last_check_valid and one.group is not None)
    of_group = [group for group in groups if group.name == instance.group.name and group.can_commit]
    if instance.group.is_wsrep:
        return any(group.state is GroupMemberState.ONLINE for group in of_group)
    leading = {
        member.server_uuid
        for group in of_group
        for member in group.members
        if member.role is GroupMemberRole.PRIMARY and member.state is GroupMemberState.ONLINE
    }
    return bool(leading) and instance.server_uuid not in leading
