"""Detects servers that falsely claim to belong to another cluster. No I/O, no clock.

An attacker may control a known server. It could then claim to be the primary or a replica of any cluster, and so
prevent the failover of that cluster, or be published or promoted there. Therefore a server changes its cluster only if
a server of the new cluster confirms the change.

For example, db9 of cluster B reports a new channel from db1 of cluster A. The reading is rejected unless db1 lists db9
among its replicas.

The functions `why_...` return the reason for rejecting the reading `probed`, or "" if it is accepted.
`expected_cluster_ids` are the server's current cluster and, for a new or stray server, the clusters of the servers that
report it.
"""

from collections.abc import Collection, Iterable
from typing import Final

from services.discovery.core.probes.replica_reports import is_reported_as
from services.discovery.core.topology.endpoints import get_identity
from services.discovery.core.topology.topology import Topology
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

_REPLICA_LIST_STATEMENTS: Final = frozenset({"replicas", "dump_threads"})
"""If one of these probe statements fails, the source cannot confirm or deny a replica."""


def why_foreign(topology: Topology, probed: Instance) -> str:
    """Return a refusal if the identity, the source or the group that a server reports belongs to another cluster.

    A server that was never read is compared with the clusters of the servers that report it, and is accepted if no
    server that was read reports it. For a known server, only a new identity, a new source or a new group is checked.

    Args:
        topology: The known topology, without this reading.
        probed: The reading, with the main endpoints of its sources.
    """
    old = topology.instances.get(topology.endpoints.known_as(probed.key))
    if old is None or not old.server_uuid:
        reporters = [reporter for reporter in topology.get_reporters(probed.key) if reporter.server_uuid]
        expected_cluster_ids = {reporter.cluster_id for reporter in reporters}
        # The UUID is not checked if the server has a source. A replica that was made from a copied data directory has
        # the UUID of another server by mistake.
        refusals = () if not expected_cluster_ids else (
            _why_foreign_uuid(topology, probed, expected_cluster_ids) if not probed.sources else "",
            _why_foreign_identity(
                topology, probed, expected_cluster_ids, (topology.endpoints.find_same_server(probed),), reporters
            ),
            _why_foreign_source(topology, probed, expected_cluster_ids, probed.sources),
            _why_foreign_upstream(topology, probed),
            _why_foreign_group(topology, probed, expected_cluster_ids),
        )  # fmt: skip
        return next(filter(None, refusals), "")
    expected_cluster_ids = {old.cluster_id}
    if _is_stray(topology, old):
        expected_cluster_ids |= {reporter.cluster_id for reporter in topology.get_reporters(old.key)}
    has_new_identity = get_identity(old) != get_identity(probed)
    if has_new_identity and (reason := _why_foreign_uuid(topology, probed, expected_cluster_ids)):
        return reason
    if has_new_identity:
        keys = (
            *sorted(topology.endpoints.find_by_uuid(probed.server_uuid)),
            topology.endpoints.find_same_server(probed),
        )
        if reason := _why_foreign_identity(topology, probed, expected_cluster_ids, keys, ()):
            return reason
    if old.sources != probed.sources:
        new_sources = [key for key in probed.sources if key not in old.sources]
        if reason := _why_foreign_source(topology, probed, expected_cluster_ids, new_sources):
            return reason
        new_source_uuids = {channel.source_uuid for channel in probed.channels if channel.source in new_sources}
        if any(
            topology.find_recorded_cluster_id(uuid) not in ("", *expected_cluster_ids)
            for uuid in new_source_uuids
            if not topology.endpoints.find_by_uuid(uuid)
        ):
            return f"it claims to replicate from an unknown member of another cluster; {_advise_rediscovery(probed)}"
    if probed.group is not None and (old.group is None or old.group.name != probed.group.name):
        return _why_foreign_group(topology, probed, expected_cluster_ids)
    return ""


def _is_stray(topology: Topology, server: Instance) -> bool:
    """Return whether a server is alone in a cluster without a record, so that it has no more standing than a new one.

    Example: an alias moves to db2, and its first probe is too slow to show that this is the known MariaDB process. The
    alias is listed as another server. The next probe recognizes db2, which is no claim to a foreign cluster.
    """
    is_alone = len(topology.get_member_keys(server.cluster_id)) == 1
    return is_alone and not topology.find_recorded_cluster_id(server.server_uuid)


def _advise_rediscovery(probed: Instance) -> str:
    return f"if this is right: `primacy server forget {probed.key}`, then `primacy discover {probed.key}`"


def _why_foreign_uuid(topology: Topology, probed: Instance, expected_cluster_ids: Collection[str]) -> str:
    if topology.find_recorded_cluster_id(probed.server_uuid) in ("", *expected_cluster_ids):
        return ""
    return f"it has the server UUID of a member of another cluster; {_advise_rediscovery(probed)}"


def _why_foreign_identity(
    topology: Topology,
    probed: Instance,
    expected_cluster_ids: Collection[str],
    twin_keys: Iterable[InstanceKey | None],
    reporters: Collection[Instance],
) -> str:
    """Return a refusal if `probed` reports the identity of a known server in another cluster.

    Args:
        twin_keys: The endpoints of the known servers with the same identity.
        reporters: The servers that refer to `probed`. The identity is accepted if the twin sends its binary log to one
            of them, or if the twin's replicas could not be listed.
    """
    own_endpoints = (probed.key, topology.endpoints.known_as(probed.key))
    twins = (topology.instances.get(key) for key in twin_keys if key is not None and key not in own_endpoints)
    for twin in twins:
        if (
            twin is not None
            and twin.cluster_id not in expected_cluster_ids
            and not any(_is_replica_confirmed(twin, reporter) for reporter in reporters)
        ):
            return f"it claims to be {twin.key}, a server of another cluster; {_advise_rediscovery(probed)}"
    return ""


def _why_foreign_source(
    topology: Topology, probed: Instance, expected_cluster_ids: Collection[str], sources: Iterable[InstanceKey]
) -> str:
    for key in sources:
        source = topology.instances.get(key)
        if source is None or not source.server_uuid or source.cluster_id in expected_cluster_ids:
            continue
        if not _is_replica_confirmed(source, probed):
            claim = f"it claims to replicate from {key}, in another cluster, which does not send it a binary log"
            return f"{claim}; {_advise_channel_removal(probed)}"
    return ""


def _why_foreign_upstream(topology: Topology, probed: Instance) -> str:
    """Return a refusal if a new MariaDB replica seems to be a member of another cluster at a new address.

    The identity of a MariaDB server includes its address, so a moved server looks new. It is recognized by having the
    server ID and the upstream (external source) of that member: two replicas of one source cannot share a server ID.
    """
    if probed.flavor is not Flavor.MARIADB or topology.endpoints.find_same_server(probed) is not None:
        return ""
    clusters_with_upstreams = (cluster_id for cluster_id, cluster in topology.clusters.items() if cluster.upstreams)
    for key in sorted(key for cluster_id in clusters_with_upstreams for key in topology.get_member_keys(cluster_id)):
        member = topology.instances[key]
        if member.server_id == probed.server_id and any(
            channel.source in probed.sources for channel in member.upstreams
        ):
            return (
                f"it has the server ID and the upstream of {key}, a server of another cluster;"
                f" {_advise_channel_removal(probed)}"
            )
    return ""


def _advise_channel_removal(probed: Instance) -> str:
    return f"if the channel is left over, make {probed.key} read-only and remove its channel by SQL"


def _why_foreign_group(topology: Topology, probed: Instance, expected_cluster_ids: Collection[str]) -> str:
    peers = topology.get_other_group_members(probed)
    foreign_peer = next((peer for peer in peers if peer.cluster_id not in expected_cluster_ids), None)
    if foreign_peer is None or _is_listed_by_group(
        probed, peers, (probed.key.host, *topology.names.get_addresses(probed.key.host))
    ):
        return ""
    return (
        f"it claims to be in the group of {foreign_peer.key}, whose members do not list it;"
        f" {_advise_rediscovery(probed)}"
    )


def _is_replica_confirmed(source: Instance, replica: Instance) -> bool:
    """Return whether a source sends its binary log to a replica; also true if its replicas could not be listed."""
    if any(gap.what in _REPLICA_LIST_STATEMENTS for gap in source.reading.gaps):
        return True
    reports = [report for report in source.replica_reports if not report.idle]
    # MariaDB reports no server UUID: then the endpoint is sufficient, too.
    is_listed_by_endpoint = any(not report.server_uuid and report.key == replica.key for report in reports)
    return is_listed_by_endpoint or any(is_reported_as(replica, report) for report in reports)


def _is_listed_by_group(probed: Instance, peers: Collection[Instance], hosts: Collection[str]) -> bool:
    """Return whether the other members of a replication group (`peers`) list `probed`, or list no members at all.

    Args:
        hosts: The host name and addresses of `probed`. Galera members list each other by address, not by UUID.
    """
    listed_members = [member for peer in peers if peer.group is not None for member in peer.group.members]
    return not listed_members or any(
        member.server_uuid == probed.server_uuid or (member.key.host in hosts and member.key.port == probed.key.port)
        for member in listed_members
    )
