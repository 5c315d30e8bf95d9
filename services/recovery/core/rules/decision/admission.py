"""Decides which newly discovered servers join a cluster's stored member list, and which members leave it. Pure."""

from copy import replace

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import list_sources_above
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.rules.decision.decision import DecisionInput
from services.recovery.core.rules.decision.notes import make_placeholder_uuid
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def with_admissions(inputs: DecisionInput) -> DecisionInput:
    """Return `inputs` with newly discovered replicas as members, and without members whose address was taken over."""
    record = inputs.cluster.record
    assert record is not None
    recorded = {member.server_uuid for member in record.members}
    unrecorded = (server for server in inputs.cluster.servers if server.server_uuid not in recorded)
    proposed = {server.server_uuid: server for server in unrecorded if not _is_known_otherwise(server, inputs.cluster)}
    admitted = (
        MemberRecord(
            uuid, server.key, role, drift=other_record.drift if (other_record := inputs.other_record(uuid)) else ()
        )
        for uuid, server in proposed.items()
        if uuid and (role := _choose_role_of_new(server, record, inputs)) is not None
    )
    inputs = inputs.with_members((*record.members, *admitted))

    cluster = inputs.cluster
    present = {member.key for member in cluster.members if member.instance is not None}
    # A member that discovery no longer finds leaves if another member is found at its address. The primary stays.
    staying = (
        member
        for member in cluster.members
        if member.role is Role.PRIMARY or member.instance is not None or member.key not in present
    )
    return inputs.with_members([_update_location(member, cluster) for member in staying])


def _is_known_otherwise(server: Instance, cluster: Cluster) -> bool:
    """Return whether a server is already a member, although discovery reports another UUID for it."""
    member = cluster.record_at(server.key)
    return member is not None and member.has_other_uuid_in_discovery(server)


def _choose_role_of_new(server: Instance, record: ClusterRecord, inputs: DecisionInput) -> Role | None:
    """Return the role with which a discovered server joins the cluster, or None if it does not join.

    - A former primary that was recorded without ever being read gets the role of its placeholder.
    - The primary of another cluster never joins.
    - A forgotten server that is writable and has members as replicas joins as a `rival`.
    - Any other forgotten server, or a member of another cluster, joins only while it replicates.
    - An unknown server joins if it has a source, or belongs to a replication group.
    """
    if (unread := record.member(make_placeholder_uuid(server.key))) is not None:
        return unread.role
    other_record = inputs.other_record(server.server_uuid)
    if other_record is not None and other_record.role is Role.PRIMARY:
        return None
    if other_record is None and server.server_uuid in record.forgotten and _leads_members(server, inputs.cluster):
        return Role.RIVAL  # Only an operator can tell a new cluster from a split brain.
    if other_record is not None or server.server_uuid in record.forgotten:
        return Role.REPLICA if inputs.cluster.is_current(server) and server.replicating else None
    return Role.REPLICA if server.sources or server.group is not None else None


def _leads_members(server: Instance, cluster: Cluster) -> bool:
    """Return whether a server is writable beside the primary, has no channel, and is the source of a member."""
    is_writer = cluster.is_current(server) and server.leads and not server.channels_in_use and server.group is None
    return is_writer and cluster.is_led and any(server.key in member.sources for member in cluster.others)


def _update_location(member: Member, cluster: Cluster) -> MemberRecord:
    """Return a member's record with its present address, and with a subcluster if the cluster has standbys.

    The primary keeps its recorded address.
    """
    record = member.record
    if cluster.subclusters and not record.subcluster:
        record = replace(record, subcluster=_choose_subcluster(member, cluster))
    server = member.instance
    if server is None:
        return record
    if server.traits.lacks_server_uuid:
        is_derived = server.server_uuid in ("", mariadb_server_uuid(server.key, server.server_id))
        if server.other_endpoints or not is_derived:
            record = replace(record, server_id=server.server_id)
    is_elsewhere = member.reading is not None or cluster.snapshot.known_as(record.endpoint) != member.key
    return replace(record, endpoint=member.key) if is_elsewhere and member.role is not Role.PRIMARY else record


def _choose_subcluster(member: Member, cluster: Cluster) -> str:
    """Return the subcluster for a new member.

    Try the members at the same address, then the replicas above the new member, then the members in its data center.
    The first of these sets that lies in exactly one subcluster decides. The default is the primary's subcluster.
    """
    placed = [other for other in cluster.members if other.record.subcluster]
    above = list_sources_above(cluster.snapshot, member.key)
    site = member.instance.data_center if member.instance is not None else ""
    for neighbours in (
        [other for other in placed if other.key == member.key],
        [other for other in placed if other.key in above and other.role is not Role.PRIMARY],
        [other for other in placed if other.instance is not None and site and other.instance.data_center == site],
    ):
        if len(names := {other.record.subcluster for other in neighbours}) == 1:
            return names.pop()
    return cluster.active_subcluster
