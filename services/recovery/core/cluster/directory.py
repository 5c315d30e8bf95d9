"""Compares the directory of primaries with the topology. Pure.

The comparison has four results: a healthy cluster that is missing in the directory is published; so is a new primary
chosen by an operator or a replication group; a former primary that is writable beside the current one is fenced; and no
server is promoted to replace an instance that is no longer the primary. For clusters that cannot be published, it finds
the reason.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.cluster.earlier_recoveries import both_are_meant_to_write, fenced_time
from services.recovery.core.model.errors import PlanRefused
from services.recovery.core.model.finding import Finding, PublishedPrimary
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import Record
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.situation import instance_of
from services.shared.mysql.extra_transactions import extra_of
from services.shared.topology.instance import Instance, endpoint_in, in_one_galera_cluster, is_endpoint
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberRole, GroupMemberState
from services.shared.topology.snapshot import Cluster, TopologySnapshot

SETTLED: Final = timedelta(seconds=10)
"""A reading contradicts an entry only if it is newer by this much: a poll interval plus usual clock differences."""
_JUST_RESTARTED: Final = timedelta(minutes=1)
"""A primary that has been in use for longer since its return is not fenced in favor of another server."""


def _leads(instance: Instance | None) -> bool:
    return instance is not None and instance.leads


def found_primaries(
    snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary], busy: Collection[str]
) -> Iterator[PublishedPrimary]:
    """Return the entries to publish for clusters with one writable primary that has replicas.

    Either the directory does not know the cluster, or an operator, another tool or a replication group moved the role:
    applications that use the directory would keep writing to an instance that is read-only or gone.

    Args:
        busy: IDs of clusters with an open recovery.

    Returns:
        Entries with the epoch of the entry that they replace; 0 = there is none.
    """
    right = {key for key, primary in primaries.items() if _leads(snapshot.instances.get(primary.endpoint))}
    for cluster_id, instance in _sole_primaries(snapshot, snapshot.clusters.keys() - right - set(busy)):
        entry = primaries.get(cluster_id)
        if entry is None or _gave_way(snapshot, entry, instance):
            alias = snapshot.clusters[cluster_id].alias
            if entry is not None and is_endpoint(alias):
                alias = entry.alias  # It changes with each new primary; the directory keeps the first one.
            yield PublishedPrimary(cluster_id, alias, instance.key, instance.server_uuid, entry.epoch if entry else 0)


def _sole_primaries(snapshot: TopologySnapshot, clusters: Collection[str]) -> Iterator[tuple[str, Instance]]:
    """Return the only writable instance with replicas of each of these clusters, by cluster ID."""
    for cluster_id in sorted(clusters):
        leaders = [member for member in snapshot.members(cluster_id) if _leads(member)]
        if in_one_galera_cluster(leaders):
            # Any member is sufficient: the directory has its name.
            leaders = [min(leaders, key=lambda member: member.key)]
        if len(leaders) == 1 and leaders[0].server_uuid and _is_followed(snapshot, leaders[0]):
            yield cluster_id, leaders[0]


def _is_followed(snapshot: TopologySnapshot, primary: Instance) -> bool:
    group = primary.group
    if group is not None and group.role is GroupMemberRole.PRIMARY and group.state is GroupMemberState.ONLINE:
        return True
    replicas = snapshot.direct_replicas(primary.key)
    return any(replica.reading.last_check_valid and replica.replicating for replica in replicas)


def _gave_way(snapshot: TopologySnapshot, entry: PublishedPrimary, successor: Instance) -> bool:
    """Return whether the instance of an entry lost its role to this one, by readings newer than the entry."""
    before = snapshot.at(entry.endpoint)
    if before is successor:  # The server is reachable at another one of its endpoints.
        return True
    if successor.server_uuid == entry.server_uuid or not _contradicts(successor, entry.publish_time):
        return False
    if before is None:
        return True
    if before.reading.last_check_valid and not _contradicts(before, entry.publish_time):
        return False
    same_group = before.group is not None and successor.group is not None and before.group.name == successor.group.name
    replicas = snapshot.direct_replicas(before.key)
    alone = not any(replica.reading.last_check_valid for replica in replicas)
    return same_group or successor.key in before.sources or alone


def _contradicts(instance: Instance, publish_time: datetime | None) -> bool:
    seen = instance.reading.last_seen_time
    return publish_time is not None and seen is not None and seen > publish_time + SETTLED


def is_present(entry: PublishedPrimary, snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary]) -> bool:
    """Return whether the primary of an entry was not replaced since the entry was read, not even manually.

    A call to a hung server may be answered late: by then the same server may have been promoted again.
    """
    newest = primaries.get(entry.cluster_id)
    if newest is None or newest.epoch != entry.epoch:
        return False
    named = snapshot.at(newest.endpoint)
    gave_way = named is not None and named.reading.last_check_valid and named.read_only is True
    return not (named is not None and gave_way and _contradicts(named, newest.publish_time))


def returned_primaries(
    snapshot: TopologySnapshot,
    primaries: Mapping[str, PublishedPrimary],
    passed_over: Collection[tuple[str, InstanceKey]] = (),
    records: Collection[Record] = (),
) -> Iterator[tuple[PublishedPrimary, Instance]]:
    """Return former primaries that are writable although the directory names another writable server.

    It does not matter whether such a server replicates: its channel may have started automatically, and writes of
    applications there are not replicated to the cluster. Only co-primaries that are both writable on purpose are
    excluded. If the directory's primary is not writable, an operator may have moved the role, so the result is empty.

    Args:
        passed_over: Servers that may have been promoted without being published, with the cluster.
        records: Recoveries, which show when a server was made read-only.
    """
    published = {primary.server_uuid for primary in primaries.values()}
    for cluster_id, key in sorted(passed_over):
        entry, returned = primaries.get(cluster_id), snapshot.instances.get(key)
        if entry is None or returned is None or returned.server_uuid in published:
            continue
        if returned.takes_writes and _leads(snapshot.at(entry.endpoint)):
            yield entry, returned
    former: dict[str, PublishedPrimary] = {}
    for primary in primaries.values():
        if primary.former and _leads(snapshot.at(primary.endpoint)):
            former.update(dict.fromkeys(sorted(primary.former_uuids), primary))
    for server_uuid, present in former.items():
        named = snapshot.at(present.endpoint)
        for instance in _with_uuid(snapshot, server_uuid):
            if named is None or instance.key == named.key or not instance.takes_writes:
                continue
            if not both_are_meant_to_write(instance, named, records):
                yield present, instance


def locked_out_primaries(
    snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary], records: Collection[Record]
) -> Iterator[tuple[PublishedPrimary, Instance]]:
    """Return replaced primaries that a lock-out made read-only, but that were not fenced afterwards.

    The server carried out the statement, but its answer came too late, or the leader was lost before it registered the
    fence. Applications are still connected there, and errant transactions are not recorded. A server that has restarted
    since is read-only by its configuration; it is included if it has errant transactions to record.
    """
    for record in records:
        recovery = record.recovery
        present, former = primaries.get(recovery.cluster_id), snapshot.instances.get(recovery.failed)
        if record.open or present is None or former is None or present.epoch != recovery.epoch:
            continue
        began = recovery.start_time
        locked_out = former.reading.last_check_valid and former.read_only is True and not former.channels_in_use
        if recovery.last_step(StepKind.LOCK_OUT) is None or not locked_out:
            continue
        fenced = fenced_time(former.key, records)
        if began is None or (fenced is not None and fenced >= began):
            continue
        primary = snapshot.at(present.endpoint)
        if former.started_before(began) or (primary is not None and primary.leads and extra_of(former, primary)):
            yield present, former


def is_unfenced(former: Instance, records: Collection[Record]) -> bool:
    """Return whether the last attempt to fence a server did not succeed, and it has not restarted since.

    The origin of its `read_only` then proves nothing: its own promotion has set it, or the attempt, which MariaDB
    reports as the origin even if the statement fails.
    """
    fences = (record.recovery.last_step(StepKind.FENCE, former.key) for record in records)
    attempted = max((fence.start_time for fence in fences if fence and fence.start_time), default=None)
    fenced = fenced_time(former.key, records)
    return attempted is not None and former.started_before(attempted) and (fenced is None or fenced < attempted)


def _with_uuid(snapshot: TopologySnapshot, server_uuid: str) -> list[Instance]:
    return [snapshot.instances[key] for key in sorted(snapshot.with_uuid(server_uuid))] if server_uuid else []


def without_writer(
    snapshot: TopologySnapshot,
    primaries: Mapping[str, PublishedPrimary],
    is_outdated: Callable[[PublishedPrimary, Instance], bool],
) -> Iterator[tuple[PublishedPrimary, tuple[Instance, ...]]]:
    """Yield primaries that are not writable, with the writable former primaries of their clusters.

    Either the primary responds and is read-only, or it does not respond and its replicas still have it, or its
    successor, as source. In both cases an operator may have moved the role, so the startup configuration of the servers
    decides. An outdated former primary is included whatever replicates from it; any other one with replicas may be
    published instead.
    """
    for primary in primaries.values():
        present = snapshot.instances.get(primary.endpoint)
        if present is None or present.leads or present.server_uuid != primary.server_uuid or present.group is not None:
            continue
        if present.reading.last_check_valid:
            may_have_moved = present.read_only is True
        else:
            may_have_moved = any(replica.reading.last_check_valid for replica in snapshot.direct_replicas(present.key))
        writers = tuple(
            server
            for uuid in sorted(primary.former_uuids)
            for server in _with_uuid(snapshot, uuid)
            if server.takes_writes
            and (
                (may_have_moved and not _is_followed(snapshot, server))
                or (not server.sources and is_outdated(primary, server))
            )
        )
        if may_have_moved or writers:
            yield primary, writers


def deserted_primaries(
    snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary]
) -> Iterator[tuple[PublishedPrimary, Instance]]:
    """Yield failed primaries that have no reachable replica left, each with a member that is writable instead.

    An operator may have promoted the only replica. No finding starts the failover that adopts it, because no replica
    can confirm the failure; so the primary must have ended, or have been silent for a while.
    """
    for entry in primaries.values():
        failed = snapshot.instances.get(entry.endpoint)
        if failed is None or not failed.reading.has_failed or failed.group is not None:
            continue
        if any(replica.reading.last_check_valid for replica in snapshot.direct_replicas(failed.key)):
            continue
        has_ended = failed.reading.error_number == errno.ECONNREFUSED
        for member in snapshot.members(entry.cluster_id):
            if (
                member.leads
                and not _is_followed(snapshot, member)
                and (has_ended or _contradicts(member, failed.reading.last_seen_time))
            ):
                yield entry, member


@dataclass(frozen=True, slots=True)
class _ManualPromotion:
    """A server that acted as a primary during an outage, in which it had been read-only before.

    Attributes:
        lost_time: The last response of the published primary before the outage.
        seen_time: When this was last seen to be so.
    """

    instance: InstanceKey
    epoch: int
    lost_time: datetime
    seen_time: datetime


class ManualPromotions:
    """Remembers which servers became primaries during an outage of the published one, and not by a failover."""

    def __init__(self) -> None:
        self._read_only_in: dict[InstanceKey, datetime] = {}
        """The last outage in which a server was read-only, by the time at which the primary was lost."""
        self._by_cluster: dict[str, _ManualPromotion] = {}

    def observe(self, snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary], now: datetime) -> None:
        for entry in primaries.values():
            failed = snapshot.instances.get(entry.endpoint)
            if failed is None or not failed.reading.has_failed or (lost_time := failed.reading.last_seen_time) is None:
                continue
            for member in snapshot.members(entry.cluster_id):
                if member.read_only:
                    self._read_only_in[member.key] = lost_time
                elif member.leads and member.group is None and self._read_only_in.get(member.key) == lost_time:
                    self._by_cluster[entry.cluster_id] = _ManualPromotion(member.key, entry.epoch, lost_time, now)

    def successor(self, entry: PublishedPrimary, snapshot: TopologySnapshot, now: datetime) -> Instance | None:
        """Return the server that has taken the place of a published primary, if that has failed or just restarted."""
        promotion = self._by_cluster.get(entry.cluster_id)
        if promotion is None or promotion.epoch != entry.epoch or now > promotion.seen_time + _JUST_RESTARTED:
            return None
        primary, promoted = instance_of(snapshot, entry.endpoint), instance_of(snapshot, promotion.instance)
        has_restarted = primary.started_after(promotion.lost_time)
        return promoted if promoted.leads and (primary.reading.has_failed or has_restarted) else None

    def forget(self, cluster_id: str) -> None:
        self._by_cluster.pop(cluster_id, None)


def absent_formers(
    snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary]
) -> list[tuple[PublishedPrimary, Instance]]:
    """Return former primaries that do not respond, with the current one; the most recently replaced first."""
    formers = [
        (former.epoch, primary, instance)
        for primary in primaries.values()
        for former in primary.former
        if former.server_uuid != primary.server_uuid
        for instance in _with_uuid(snapshot, former.server_uuid)
    ]
    absent = [
        entry
        for entry in formers
        if not entry[2].reading.last_check_valid and not _are_group_members(entry[2], snapshot.at(entry[1].endpoint))
    ]
    ordered = sorted(absent, key=lambda entry: (-entry[0], entry[2].key))
    return [(primary, instance) for _, primary, instance in ordered]


def keeps_primary(finding: Finding, snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary]) -> bool:
    """Return whether a cluster still has its primary because the failed server is the other co-primary.

    Right after a promotion the result is False: discovery's data may be older.
    """
    entry = primaries.get(finding.cluster_id)
    present = snapshot.at(entry.endpoint) if entry is not None else None
    if entry is None or present is None or not _contradicts(present, entry.publish_time):
        return False
    return _is_other_of_pair(finding, entry, present)


def _is_other_of_pair(finding: Finding, entry: PublishedPrimary, present: Instance) -> bool:
    """Return whether an instance is a co-primary, and the other one is the writable primary."""
    if finding.recovery is not RecoveryKind.DEAD_CO_PRIMARY:
        return False
    other = finding.instance != entry.endpoint and finding.server_uuid != entry.server_uuid
    return other and finding.instance in present.sources and _leads(present)


def _others_read(snapshot: TopologySnapshot, failed: InstanceKey, present: InstanceKey) -> bool:
    return any(replica.key != present for replica in snapshot.direct_replicas(failed))


def _are_group_members(former: Instance, present: Instance | None) -> bool:
    """Return whether both are in a group whose members are all writable: a returning member may be so too."""
    return former.group is not None and present is not None and former.group.both_may_write(present.group)


def why_superseded(finding: Finding, snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary]) -> str:
    """Return why an instance is no longer the primary of its cluster, in one sentence; empty if it may be.

    Replicas that a failover lost still have the dead former primary as source, so it looks like a dead primary with
    replicas: promoting one of them would create a second primary. An entry that is outdated because an operator moved
    the role proves nothing while its instance is read-only. An instance that never was a primary cannot be superseded.
    """
    kind = finding.recovery
    if kind is not None and kind.about_replica:
        return ""
    primary = primaries.get(finding.cluster_id)
    if primary is None or primary.endpoint == finding.instance or primary.server_uuid == finding.server_uuid:
        return ""
    present = snapshot.at(primary.endpoint)
    if present is not None and finding.instance in present.sources:
        if not _is_other_of_pair(finding, primary, present) or _others_read(snapshot, finding.instance, present.key):
            return ""  # Its replicas need another source; or an operator moved the role back to it.
        return f"{present.key}, its co-primary, is the primary, and no other server replicates from {finding.instance}"
    endpoints = {former.endpoint for former in primary.former}
    if finding.server_uuid in primary.former_uuids or finding.instance in endpoints:
        return f"{finding.instance} is a former primary: {primary.endpoint} took over in epoch {primary.epoch}"
    if _leads(present):
        return f"{primary.endpoint} is the primary of this cluster and is writable"
    return ""


def primary_to_replace(
    name: str, cluster: Cluster, snapshot: TopologySnapshot, listed: PublishedPrimary | None
) -> Instance:
    """Return the primary of a cluster: from the directory, else from discovery, else the dead source of its replicas.

    Args:
        name: The cluster as named in the request: its ID, its alias, or a member.

    Raises:
        PlanRefused: The primary is not known; or a dead or replaced one was named that is no longer the primary.
    """
    endpoint = endpoint_in(name)
    named = None if endpoint is None else snapshot.known_as(endpoint)
    known = (listed.endpoint if listed is not None else None, cluster.primary)
    servers = (snapshot.at(key) for key in known if key is not None)
    primary = next((server for server in servers if server is not None), None)
    dead = _dead_sources(cluster.cluster_id, snapshot)
    formers = (snapshot.at(former.endpoint) for former in (listed.former if listed is not None else ()))
    replaced = [former.key for former in formers if former is not None and not former.sources]
    if primary is not None and named in (*dead, *replaced) and named != primary.key:
        reason = f"{named} is not the primary of its cluster: {primary.key} is; name {primary.key} to replace it"
        raise PlanRefused(name, PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if primary is not None:
        return primary
    roots = [key for key in dead if not instance_of(snapshot, key).sources]
    if named in roots or len(roots) == 1:
        return replace(instance_of(snapshot, named if named in roots else roots[0]), cluster_id=cluster.cluster_id)
    which = f"name one of {', '.join(map(str, roots))}" if roots else f"`primacy topology {name}` shows what is known"
    raise PlanRefused(name, PlanRefusal.PRIMARY_NOT_FOUND, f"the primary of {name} is not known; {which}")


def _dead_sources(cluster_id: str, snapshot: TopologySnapshot) -> list[InstanceKey]:
    sources = sorted({source for member in snapshot.members(cluster_id) for source in member.sources})
    return [key for key in sources if not instance_of(snapshot, key).reading.last_check_valid]


_PATIENCE: Final = timedelta(seconds=10)
"""An unpublished cluster is logged only after this time: a newly discovered one has no primary yet."""
_AGAIN: Final = timedelta(minutes=5)


def why_unpublished(
    snapshot: TopologySnapshot, primaries: Mapping[str, PublishedPrimary], *, may_publish: bool
) -> Mapping[str, int]:
    """Return how many clusters are missing in the directory, by reason.

    Args:
        may_publish: Whether this node holds the lease.
    """
    missing = sorted(snapshot.clusters.keys() - primaries.keys())
    return Counter(
        _reason(snapshot, cluster_id) if may_publish else "this node does not hold the lease" for cluster_id in missing
    )


def _reason(snapshot: TopologySnapshot, cluster_id: str) -> str:
    leading = [member for member in snapshot.members(cluster_id) if member.leads]
    if not leading:
        return "no server is writable"
    return "several servers are writable" if len(leading) > 1 else "the writable server has no replicas"


class UnpublishedNotes:
    """Decides when to log unpublished clusters: after a while, and then every few minutes."""

    def __init__(self) -> None:
        self._since: datetime | None = None
        self._last_logged: datetime | None = None

    def due(self, reasons: Mapping[str, int], now: datetime) -> bool:
        """Return whether these reasons should be logged now; empty = everything is published."""
        if not reasons:
            self._since = self._last_logged = None
            return False
        self._since = self._since or now
        if now < self._since + _PATIENCE or (self._last_logged is not None and now < self._last_logged + _AGAIN):
            return False
        self._last_logged = now
        return True
