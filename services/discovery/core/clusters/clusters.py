"""Builds the summary of each cluster that clients see: name, primary, and number of servers. No I/O, no clock."""

from collections.abc import Iterable, Mapping, Sequence
from copy import replace

from services.discovery.core.clusters.classification import Annotations
from services.discovery.core.clusters.membership import Membership
from services.discovery.core.model import DirectoryEntry
from services.shared.topology.instance import Instance, in_one_galera_cluster
from services.shared.topology.key import InstanceKey, is_endpoint
from services.shared.topology.role import Role
from services.shared.topology.server import GroupMemberRole, GroupMemberState
from services.shared.topology.snapshot import Cluster


class Clusters:
    """Maintains a summary of each cluster (name, primary, number of servers), computed from its servers.

    Attributes:
        all: The state of each cluster as clients see it, by id.
        healthy: The IDs of the clusters in which nothing needs attention.
    """

    def __init__(
        self, membership: Membership, annotations: Annotations, instances: Mapping[InstanceKey, Instance]
    ) -> None:
        self._membership = membership
        self._annotations = annotations
        self._instances = instances
        self.all: dict[str, Cluster] = {}
        self.healthy: set[str] = set()

    def update_summaries(self, cluster_ids: Iterable[str]) -> tuple[dict[str, Cluster], frozenset[str]]:
        """Recompute these clusters from their members; return the changed clusters and the IDs of removed ones."""
        changed: dict[str, Cluster] = {}
        removed: set[str] = set()
        for cluster_id in sorted(cluster_ids):
            member_keys = self._membership.get_member_keys(cluster_id)
            self.healthy.discard(cluster_id)
            if not member_keys:
                if self.all.pop(cluster_id, None) is not None:
                    removed.add(cluster_id)
                continue
            alias = self._membership.aliases.get(cluster_id, str(min(member_keys)))
            instances = [self._instances[key] for key in sorted(member_keys) if key in self._instances]
            cluster = build_cluster(cluster_id, alias, instances, self._membership.get_record(cluster_id))
            cluster = self._with_alias_and_domain(cluster, cluster.primary or _find_ring_head(instances))
            if is_healthy(cluster, instances):
                self.healthy.add(cluster_id)
            if self.all.get(cluster_id) != cluster:
                changed[cluster_id] = self.all[cluster_id] = cluster
        return changed, frozenset(removed)

    def _with_alias_and_domain(self, cluster: Cluster, primary_key: InstanceKey | None) -> Cluster:
        """Return the cluster with its domain and alias. An alias in the registry overrides the primary's label."""
        registry_alias = self._annotations.get_registry_alias(cluster.cluster_id)
        return replace(
            cluster,
            alias=registry_alias or self._annotations.get_label_alias(primary_key) or cluster.alias,
            alias_from_registry=bool(registry_alias),
            domain=self._annotations.get_cluster_domain(cluster.cluster_id, primary_key),
        )


def _find_ring_head(members: Sequence[Instance]) -> InstanceKey | None:
    """Return the co-primary whose labels name the cluster: the recorded primary, or else a writable member."""
    co_primaries = [
        member for member in members if member.co_primary or (member.role is Role.PRIMARY and member.sources)
    ]
    head = min(
        co_primaries, key=lambda member: (member.role is not Role.PRIMARY, member.read_only is not False), default=None
    )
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


def build_cluster(
    cluster_id: str, alias: str, members: Sequence[Instance], record: DirectoryEntry | None
) -> Cluster:  # fmt: skip
    """Build the summary of a cluster from its members: primary, alias, epoch and counts.

    Args:
        alias: The name to use if the cluster's record has none. A name of the form `host:port` is replaced by the
            address of the current primary.
        record: The cluster record, or None if the cluster has none.
    """
    primary = find_primary(members, record)
    original_alias = record.alias if record is not None and record.alias else alias
    alias = str(primary) if primary is not None and is_endpoint(original_alias) else original_alias
    return Cluster(
        cluster_id,
        alias,
        primary=primary,
        former_aliases=(original_alias,) if original_alias != alias else (),
        instance_count=len(members),
        suspect_count=sum(
            1 for member in members if member.suspicion is not None and member.suspicion.complete_time is None
        ),
        epoch=record.epoch if record is not None else 0,
        upstreams=record.upstreams if record is not None else (),
        writes_closed=record is not None and record.writes_closed,
        group_name=next((instance.group.name for instance in members if instance.group is not None), ""),
    )


def find_primary(members: Sequence[Instance], record: DirectoryEntry | None) -> InstanceKey | None:
    """Return the primary of a cluster, or None if there is none, or if it is ambiguous.

    If the cluster record names a primary, only that member qualifies, and only while it has no source.

    Without a record, or in a replication group (which elects its own primary), the candidates are the instances that
    were read and have no source. Among several, the recorded primary wins, then the only one that responds, then the
    first member of a Galera cluster.
    """
    tops = [
        instance
        for instance in members
        if not instance.sources and instance.server_uuid and _can_be_primary(instance, members)
    ]
    recorded_tops = [top for top in tops if top.role is Role.PRIMARY]
    has_record = record is not None and any(member.role is Role.PRIMARY for member in record.members)
    if has_record and all(member.group is None for member in members):
        return recorded_tops[0].key if len(recorded_tops) == 1 else None
    responding_tops = [top for top in tops if not top.reading.has_failed]
    first_galera_member = (
        sorted(responding_tops, key=lambda member: member.key)[:1] if in_one_galera_cluster(responding_tops) else []
    )
    # The first of these lists that has exactly one server decides.
    return next(
        (
            candidates[0].key
            for candidates in (tops, recorded_tops, responding_tops, first_galera_member)
            if len(candidates) == 1
        ),
        None,
    )


def _can_be_primary(instance: Instance, members: Sequence[Instance]) -> bool:
    """Return whether an instance is neither a secondary of a replication group nor expelled from its group."""
    group = instance.group
    if group is None:
        return True
    is_online_primary = group.role is GroupMemberRole.PRIMARY and group.state is GroupMemberState.ONLINE
    return is_online_primary and not _was_replaced(instance, members)


def _was_replaced(instance: Instance, members: Sequence[Instance]) -> bool:
    """Return whether a group member is down or isolated, and its group has elected another primary.

    Only the members that respond and belong to the majority are trusted to report the primary.
    """
    if instance.group is None or (not instance.reading.has_failed and instance.group.can_commit):
        return False
    group_views = (member.group for member in members if member.reading.last_check_valid and member.group is not None)
    majority_views = [group for group in group_views if group.name == instance.group.name and group.can_commit]
    if instance.group.is_wsrep:
        return any(group.state is GroupMemberState.ONLINE for group in majority_views)
    primary_uuids = {
        member.server_uuid
        for group in majority_views
        for member in group.members
        if member.role is GroupMemberRole.PRIMARY and member.state is GroupMemberState.ONLINE
    }
    return bool(primary_uuids) and instance.server_uuid not in primary_uuids
