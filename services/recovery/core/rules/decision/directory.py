"""Determines which server is the primary of a cluster, from the recorded primary and the discovered topology. Pure."""

from collections import Counter
from collections.abc import Iterable, Mapping
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.errors import PlanRefused
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance, in_one_galera_cluster, responding
from services.shared.topology.key import InstanceKey, endpoint_in
from services.shared.topology.reading import FailureKind
from services.shared.topology.server import GroupMemberState
from services.shared.topology.snapshot import Cluster, TopologySnapshot

_SILENT_INTERMEDIATE: Final = (
    FindingKind.UNREACHABLE_INTERMEDIATE,
    FindingKind.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS,
)


def find_sole_writer(snapshot: TopologySnapshot, cluster_id: str) -> Instance | None:
    """Return the only server that acts as a cluster's primary, if it has a replica or replication group; else None."""
    leaders = [member for member in snapshot.members(cluster_id) if member.leads]
    if in_one_galera_cluster(leaders):  # Any member is sufficient.
        leaders = leaders[:1]
    if len(leaders) == 1 and leaders[0].server_uuid and _is_followed(snapshot, leaders[0]):
        return leaders[0]
    return None


def find_unfollowed_writer(
    snapshot: TopologySnapshot, cluster_id: str, restored: Iterable[MemberRecord]
) -> Instance | None:
    """Return the only writable server of a new cluster in which no replica works; None if it may not be the primary.

    A single server counts only once an operator has named its cluster. Until then it may be a blank server that is
    about to become a replica elsewhere, and a record would keep it from joining that cluster.

    Args:
        restored: The members in a backup of primacy's state. One that is not seen here may be the real primary.
    """
    cluster, members = snapshot.clusters.get(cluster_id), snapshot.members(cluster_id)
    writers = [member for member in members if member.read_only is False]
    if cluster is None or len(writers) != 1 or (len(members) == 1 and not cluster.alias_from_registry):
        return None
    (writer,) = writers
    if not writer.leads or writer.is_group_member or not writer.server_uuid:
        return None
    is_complete = {record.server_uuid for record in restored} <= {member.server_uuid for member in responding(members)}
    # An abandoned primary reports the same alias as its successor, and must not attract the applications.
    has_twin = any(other.alias == cluster.alias and other is not cluster for other in snapshot.clusters.values())
    return writer if is_complete and not has_twin else None


def find_importing_writer(snapshot: TopologySnapshot, cluster_id: str) -> Instance | None:
    """Return the only writable server of a new cluster, if it has a replica and replicates only from external sources.

    A source is external if it is excluded from discovery, or has always denied primacy's login. A server of the same
    cluster would accept that login, because accounts are replicated.
    """
    writers = [member for member in snapshot.members(cluster_id) if member.writable]
    if len(writers) != 1 or not writers[0].replicating or not _is_followed(snapshot, writers[0]):
        return None
    (writer,) = writers
    excluded = {endpoint.key for endpoint in writer.unread_endpoints if endpoint.excluded}
    sources = (instance_of(snapshot, key) for key in writer.sources if key not in excluded)
    are_foreign = all(
        not source.server_uuid and source.reading.failure_kind is FailureKind.ACCESS_DENIED for source in sources
    )
    return writer if are_foreign else None


def find_closed_primary(snapshot: TopologySnapshot, restored: ClusterRecord) -> Instance | None:
    """Return the read-only primary of a cluster whose writes are closed in a backup of primacy's state, or None."""
    members = snapshot.members(restored.cluster_id)
    if restored.closure is None or any(member.writable for member in members):
        return None
    tops = [member for member in responding(members) if member.is_top and member.server_uuid]
    followed = [top for top in tops if _is_followed(snapshot, top)]
    if len(members) == 1 or any(top.co_primary for top in followed):  # Replication does not show the primary then.
        followed = [top for top in tops if top.server_uuid == restored.server_uuid]
    return followed[0] if len(followed) == 1 else None


def _is_followed(snapshot: TopologySnapshot, primary: Instance) -> bool:
    """Return whether a server is the online primary of a replication group, or has a replica that replicates."""
    if primary.is_group_primary and primary.group and primary.group.state is GroupMemberState.ONLINE:
        return True
    return any(replica.is_replicating for replica in snapshot.direct_replicas(primary.key))


def keeps_primary(finding: Finding, snapshot: TopologySnapshot, record: ClusterRecord | None) -> bool:
    """Return whether a failed server is a co-primary, and the other one is the writable primary."""
    primary = snapshot.at(record.endpoint) if record is not None else None
    if primary is None or finding.recovery is not RecoveryKind.DEAD_CO_PRIMARY:
        return False
    return finding.instance != primary.key and finding.instance in primary.sources and primary.leads


def mark_passive_co_primary(finding: Finding, snapshot: TopologySnapshot, record: ClusterRecord | None) -> Finding:
    """Return a finding, marked if it is about a passive co-primary that has replicas besides the primary.

    Such a server has taken no writes, so its death loses none, and is recovered like that of an intermediate primary.
    """
    if not keeps_primary(finding, snapshot, record) or not instance_of(snapshot, finding.instance).read_only:
        return finding
    assert record is not None
    primary = snapshot.known_as(record.endpoint)
    return replace(
        finding, is_passive=any(replica.key != primary for replica in snapshot.direct_replicas(finding.instance))
    )


def why_superseded(finding: Finding, snapshot: TopologySnapshot, record: ClusterRecord | None) -> str:
    """Return why a server that analysis treats as a primary is not the primary of its cluster; empty if it may be.

    Replicas that a failover lost still have the dead former primary as source, so it looks like a dead primary with
    replicas: promoting one of them would create a second primary.
    """
    kind, server = finding.recovery, finding.instance
    if record is None or finding.procedure is not None or (kind is not None and kind.about_replica):
        return ""
    if finding.kind in _SILENT_INTERMEDIATE and not finding.co_primary:
        return ""  # Its replicas only test their connections.
    primary = snapshot.known_as(record.endpoint)
    if server == primary or finding.server_uuid == record.server_uuid:
        return ""
    if keeps_primary(finding, snapshot, record):
        if any(replica.key != primary for replica in snapshot.direct_replicas(server)):
            return ""  # Its replicas need another source.
        return f"{primary}, its co-primary, is the primary, and no other server replicates from {server}"
    if finding.server_uuid in record.former_uuids or any(former.endpoint == server for former in record.former):
        return f"{server} is a former primary, and {primary} took over in epoch {record.epoch}"
    return f"{primary} is the primary of this cluster"


def find_primary_to_replace(
    name: str, cluster: Cluster, snapshot: TopologySnapshot, record: ClusterRecord | None
) -> Instance:
    """Return the primary that a requested failover or switchover of a cluster would replace.

    That is the recorded primary (`record`), else the primary that discovery reports, else the dead source of the
    replicas.

    Args:
        name: The cluster as named in the request: its ID, its alias, or a member.

    Raises:
        PlanRefused: The primary is not known; or the request names a dead or replaced server that is not the primary.
    """
    endpoint = endpoint_in(name)
    named = None if endpoint is None else snapshot.known_as(endpoint)
    primary_keys = (record.endpoint if record is not None else None, cluster.primary)
    servers = (snapshot.at(key) for key in primary_keys if key is not None)
    primary = next((server for server in servers if server is not None), None)
    dead_sources = _find_dead_sources(cluster.cluster_id, snapshot)
    formers = (snapshot.at(former.endpoint) for former in (record.former if record is not None else ()))
    replaced = [former.key for former in formers if former is not None and not former.sources]
    if primary is not None and named in (*dead_sources, *replaced) and named != primary.key:
        reason = f"{named} is not the primary of its cluster: {primary.key} is; name {primary.key} to replace it"
        raise PlanRefused(name, PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if primary is not None:
        return primary
    roots = [key for key in dead_sources if not instance_of(snapshot, key).sources]
    if named in roots or len(roots) == 1:
        return replace(instance_of(snapshot, named if named in roots else roots[0]), cluster_id=cluster.cluster_id)
    hint = f"name one of {', '.join(map(str, roots))}" if roots else "no server of it is without a source"
    raise PlanRefused(name, PlanRefusal.PRIMARY_NOT_FOUND, f"the primary of {name} is not known; {hint}")


def _find_dead_sources(cluster_id: str, snapshot: TopologySnapshot) -> list[InstanceKey]:
    sources = sorted({source for member in snapshot.members(cluster_id) for source in member.sources})
    return [key for key in sources if not instance_of(snapshot, key).responds]


_LOG_DELAY: Final = timedelta(seconds=10)
"""How long a cluster may have no recorded primary before that is logged; a newly discovered one has none yet."""
_LOG_INTERVAL: Final = timedelta(minutes=5)


def count_unpublished_by_reason(
    snapshot: TopologySnapshot, primaries: Mapping[str, ClusterRecord], *, may_publish: bool
) -> Mapping[str, int]:
    """Return how many discovered clusters have no recorded primary in `primaries`, by reason.

    `may_publish` is whether this node holds the leader lease, which it needs to record a primary.
    """
    missing = sorted(snapshot.clusters.keys() - primaries.keys())
    return Counter(
        _why_no_primary(snapshot, cluster_id) if may_publish else "this node does not hold the lease"
        for cluster_id in missing
    )


def _why_no_primary(snapshot: TopologySnapshot, cluster_id: str) -> str:
    leading = [member for member in snapshot.members(cluster_id) if member.leads]
    if not leading:
        return "no server is writable"
    if sum(member.writable for member in snapshot.members(cluster_id)) > 1:
        return "several servers are writable"
    return "the writable server has no replicas"


class UnpublishedNotes:
    """Decides when to log clusters that have no recorded primary: after a while, and then every few minutes."""

    def __init__(self) -> None:
        self._since: datetime | None = None
        self._last_logged: datetime | None = None

    def is_due(self, reasons: Mapping[str, int], now: datetime) -> bool:
        """Return whether to log now why some clusters have no recorded primary; `reasons` is empty if all have one."""
        if not reasons:
            self._since = self._last_logged = None
            return False
        self._since = self._since or now
        if now < self._since + _LOG_DELAY or (
            self._last_logged is not None and now < self._last_logged + _LOG_INTERVAL
        ):
            return False
        self._last_logged = now
        return True
