"""Detects servers that falsely claim to belong to another cluster. No I/O, no clock.

An attacker may control a known server. It could then claim to be the primary or a replica of any cluster, and so
prevent the failover of that cluster, or be published or promoted there. Therefore a server changes its cluster only if
a server of the new one confirms this.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from services.discovery.core.probes.replica_reports import is_reported_as
from services.discovery.core.topology.endpoints import identity_of
from services.discovery.core.topology.topology import Topology
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

_UNCONFIRMED: Final = frozenset({"replicas", "dump_threads"})
"""The probe statements that list replicas. If one fails, the source cannot confirm or deny a replica."""


def why_foreign(topology: Topology, probed: Instance) -> str:
    """Return why the identity, source or group that a server reports is rejected; empty if accepted or unchanged.

    Args:
        topology: The known topology, without this reading.
        probed: The reading, with the main endpoints of its sources.
    """
    old = topology.instances.get(topology.endpoints.known_as(probed.key))
    if old is None or not old.server_uuid:
        named_by = [reporter for reporter in topology.named_by(probed.key) if reporter.server_uuid]
        homes = {reporter.cluster_id for reporter in named_by}
        # A copied data directory has the UUID of another server: that is a mistake, not a claim.
        claims = () if not homes else (
            _why_not_this_member(topology, probed, homes) if not probed.sources else "",
            _why_not_this_server(topology, probed, homes, (topology.endpoints.server_at(probed),), named_by),
            _why_no_replica(topology, probed, homes, probed.sources),
            _why_importer(topology, probed),
            _why_no_member(topology, probed, homes),
        )  # fmt: skip
        return next(filter(None, claims), "")
    homes = {old.cluster_id}
    is_other = identity_of(old) != identity_of(probed)
    if is_other and (reason := _why_not_this_member(topology, probed, homes)):
        return reason
    if is_other:
        keys = (*sorted(topology.endpoints.with_uuid(probed.server_uuid)), topology.endpoints.server_at(probed))
        if reason := _why_not_this_server(topology, probed, homes, keys, ()):
            return reason
    if old.sources != probed.sources:
        new = [key for key in probed.sources if key not in old.sources]
        if reason := _why_no_replica(topology, probed, homes, new):
            return reason
        named = {channel.source_uuid for channel in probed.channels if channel.source in new}
        if any(
            topology.recorded_cluster(uuid) not in ("", *homes)
            for uuid in named
            if not topology.endpoints.with_uuid(uuid)
        ):
            return f"it claims to replicate from an unknown member of another cluster; {_remedy(probed)}"
    if probed.group is not None and (old.group is None or old.group.name != probed.group.name):
        return _why_no_member(topology, probed, homes)
    return ""


def _remedy(probed: Instance) -> str:
    return f"if this is right: `primacy server forget {probed.key}`, then `primacy discover {probed.key}`"


def _why_not_this_member(topology: Topology, probed: Instance, homes: Collection[str]) -> str:
    if topology.recorded_cluster(probed.server_uuid) in ("", *homes):
        return ""
    return f"it has the server UUID of a member of another cluster; {_remedy(probed)}"


def _why_not_this_server(
    topology: Topology,
    probed: Instance,
    homes: Collection[str],
    keys: Iterable[InstanceKey | None],
    named_by: Collection[Instance],
) -> str:
    """Return a refusal if `probed` reports the identity of a known server in another cluster; else empty.

    Args:
        homes: The IDs of the clusters in which `probed` is expected.
        keys: The endpoints of the known servers with the same identity.
        named_by: The instances that refer to `probed`. The identity is accepted if the known server sends its binary
            log to one of them, or its replicas could not be listed.
    """
    own = (probed.key, topology.endpoints.known_as(probed.key))
    twins = (topology.instances.get(key) for key in keys if key is not None and key not in own)
    for twin in twins:
        if (
            twin is not None
            and twin.cluster_id not in homes
            and not any(_confirms(twin, reporter) for reporter in named_by)
        ):
            return f"it claims to be {twin.key}, a server of another cluster; {_remedy(probed)}"
    return ""


def _why_no_replica(
    topology: Topology, probed: Instance, homes: Collection[str], sources: Iterable[InstanceKey]
) -> str:
    for key in sources:
        source = topology.instances.get(key)
        if source is None or not source.server_uuid or source.cluster_id in homes:
            continue
        if not _confirms(source, probed):
            claim = f"it claims to replicate from {key}, in another cluster, which does not send it a binary log"
            return f"{claim}; {_removal(probed)}"
    return ""


def _why_importer(topology: Topology, probed: Instance) -> str:
    """Return a refusal if a new MariaDB replica seems to be a member of another cluster at a new address.

    The identity of a MariaDB server includes its address, so a moved server looks new. It is recognized by having the
    server ID and the upstream (external source) of that member: two replicas of one source cannot share a server ID.
    """
    if probed.flavor is not Flavor.MARIADB or topology.endpoints.server_at(probed) is not None:
        return ""
    importing = (cluster_id for cluster_id, cluster in topology.clusters.items() if cluster.upstreams)
    for key in sorted(key for cluster_id in importing for key in topology.members(cluster_id)):
        member = topology.instances[key]
        if member.server_id == probed.server_id and any(one.source in probed.sources for one in member.upstreams):
            return f"it has the server ID and the upstream of {key}, a server of another cluster; {_removal(probed)}"
    return ""


def _removal(probed: Instance) -> str:
    return f"if the channel is left over, make {probed.key} read-only and remove its channel by SQL"


def _why_no_member(topology: Topology, probed: Instance, homes: Collection[str]) -> str:
    mates = topology.in_group(probed)
    other = next((mate for mate in mates if mate.cluster_id not in homes), None)
    if other is None or _is_listed(probed, mates, (probed.key.host, *topology.names.addresses(probed.key.host))):
        return ""
    return f"it claims to be in the group of {other.key}, whose members do not list it; {_remedy(probed)}"


def _confirms(source: Instance, replica: Instance) -> bool:
    """Return whether a source sends its binary log to a replica; also true if its replicas could not be listed."""
    if any(gap.what in _UNCONFIRMED for gap in source.reading.gaps):
        return True
    reports = [report for report in source.replica_reports if not report.idle]
    # MariaDB reports no server UUID: then the endpoint is sufficient, too.
    named = any(not report.server_uuid and report.key == replica.key for report in reports)
    return named or any(is_reported_as(replica, report) for report in reports)


def _is_listed(probed: Instance, mates: Collection[Instance], hosts: Collection[str]) -> bool:
    """Return whether the other members of a replication group (`mates`) list `probed`, or list no members at all.

    Args:
        hosts: The host name and addresses of `probed`. Galera members list each other by address, not by UUID.
    """
    listed = [member for mate in mates if mate.group is not None for member in mate.group.members]
    return not listed or any(
        member.server_uuid == probed.server_uuid or (member.key.host in hosts and member.key.port == probed.key.port)
        for member in listed
    )
