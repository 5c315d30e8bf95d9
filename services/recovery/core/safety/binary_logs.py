"""Decides which binary logs a server may lose. Pure. See `docs/how-to/binary-logs.md`.

A server may lose a file once every member of its cluster has executed the transactions in it. An unreachable member
counts with its last reading. The comparison is by GTID, so a replica also keeps the files that a sibling would need:

1. db3 goes down at GTID 100. The primary db1 and the replica db2 continue to 500.
2. No server reads from db2, so a comparison of file positions would let db2 purge everything.
3. db1 dies, and db2 is promoted. db3 returns and cannot get 101, so db2 has no replica, and commits wait.

A server also keeps its logs from its first errant or lost transaction on, because an export reads them there.

A purge is described by a *count*: the number of files that it deletes, oldest first.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from services.recovery.core.model.binary_logs import LogFile, RunningCopy
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.servers.missing import count_shared_logs
from services.recovery.core.model.servers.positions import find_gtids_from_other_sources
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import NO_GTIDS, UNKNOWN_GTIDS, GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.role import Role

_LACKS_TRANSACTIONS: Final = "lacks transactions in them, such as errant ones"


@dataclass(frozen=True, slots=True)
class Need:
    """A server needs the binary logs of another server, except for the oldest `count` files.

    Attributes:
        cause: Why, as a clause about the server in need.
        may_give_up: The server is not a primary and is not known to replicate, so rebuilding it is better than a full
            disk.
    """

    server: InstanceKey
    count: int
    cause: str
    may_give_up: bool = False

    def __str__(self) -> str:
        return f"{self.server}, which {self.cause}"


def find_needs(
    cluster: Cluster, server: Instance, logs: Sequence[LogFile], copy: RunningCopy | None = None
) -> list[Need]:
    """Return the servers that need a closed binary log of `server`, ordered by the oldest file that each needs.

    These are the other members of its cluster, and any server that replicates from it. If the position of such a server
    is unknown, it needs all files.
    """
    gtids_before_files = _parse_earlier_gtids(server, logs)
    needs = [
        *_find_needs_of_discovered(cluster, server, logs, gtids_before_files),
        *_find_needs_of_undiscovered(cluster, server),
        *_find_needs_of_other_histories(cluster, server, logs[: len(gtids_before_files)]),
    ]
    if copy is not None and copy.server != server.key:  # Its last reading describes data that the copy replaces.
        needs = [need for need in needs if need.server != copy.server]
        needs.append(_find_need_of_copy(copy, server, gtids_before_files))
    needs_of_closed_files = (need for need in needs if need.count < len(logs) - 1)
    # All members lack an errant transaction, and the primary's need explains that.
    return sorted(
        needs_of_closed_files,
        key=lambda need: (need.count, cluster.role_of(need.server) is not Role.PRIMARY, need.server),
    )


def find_backlog(replica: Instance, source_logs: Sequence[LogFile]) -> Sequence[LogFile]:
    """Return the binary logs of its source that a replica has yet to apply; none if it cannot catch up from them."""
    heads, applied = _parse_earlier_gtids(replica, source_logs), _get_applied_gtids(replica, None)
    if not heads or not applied.has_reached(heads[0]):
        return ()
    return source_logs[_count_by_gtid(applied, heads) :]


def _parse_earlier_gtids(server: Instance, logs: Sequence[LogFile]) -> list[GtidSet]:
    """Return the GTID set before each file, up to the first file for which it is unknown."""
    heads = (UNKNOWN_GTIDS if log.earlier_gtids is None else server.gtids_in(log.earlier_gtids) for log in logs)
    return list(takewhile(lambda head: head.is_known, heads))


def _find_need_of_copy(copy: RunningCopy, server: Instance, heads: Sequence[GtidSet]) -> Need:
    """Return the need of a running copy.

    A copy by agents reads its position from a file of the donor. So the file that ends at `donor_gtids` is kept, too.

    Giving up a copy often costs nothing, because it takes its snapshot at the end of the transfer.
    """
    copied = UNKNOWN_GTIDS if copy.donor_gtids is None else server.gtids_in(copy.donor_gtids)
    earlier = [head for head in heads if not head.has_reached(copied)]
    return Need(copy.server, _count_by_gtid(copied, earlier), "is being rebuilt", may_give_up=True)


def _find_needs_of_discovered(
    cluster: Cluster, server: Instance, logs: Sequence[LogFile], gtids_before_files: Sequence[GtidSet]
) -> Iterator[Need]:
    """Yield the needs of the other members, and of the discovered servers that may replicate from `server`.

    A replica without GTIDs needs the files from its applied file position on. Any other server needs the files from its
    first unapplied GTID on. A server that these files cannot help has no need.
    """
    members = {member.key: member for member in cluster.members if member.record.server_uuid != server.server_uuid}
    foreign_gtids = _find_foreign_gtids(cluster, server)
    for unread in (member for member in members.values() if member.instance is None):
        yield Need(unread.key, 0, "has an unknown position", _may_give_up(unread))
    for other in cluster.snapshot.instances.values():
        member, channel = members.get(other.key), _find_channel(other, server.key)
        if member is not None and member.instance is None:
            continue
        if other.key == server.key or not (member or channel or other.cluster_id == server.cluster_id):
            continue
        if channel is not None and (not channel.gtid_positioning or server.allows_anonymous):
            count = _count_by_position(channel, logs)
        elif other.flavor is not None and not other.has_flavor_of(server):
            continue  # It could never follow this server by GTID.
        elif channel is None and other.group is not None and other.group.is_wsrep:
            continue  # Galera does not replicate through binary logs.
        elif server.allows_anonymous:  # Without GTIDs, its position in the logs of this server is unknown.
            count = len(logs) if _is_working(other) else 0
        elif _is_stranded(cluster, other, member, gtids_before_files[0] if gtids_before_files else UNKNOWN_GTIDS):
            continue
        else:
            unneeded = _get_applied_gtids(other, member).including(foreign_gtids if channel is None else NO_GTIDS)
            count = _count_by_gtid(unneeded, gtids_before_files)
        may_give_up = not _is_working(other) if member is None else _may_give_up(member)
        yield Need(other.key, count, _describe_need(cluster, other), may_give_up)


def _find_needs_of_other_histories(cluster: Cluster, server: Instance, logs: Sequence[LogFile]) -> Iterator[Need]:
    """Yield a need for each primary that lacks transactions of a server, although its position may be past them.

    Example on MariaDB, whose positions are compared by sequence number alone:
    1. db1 writes up to 0-1-500, and dies. db2 is promoted at 0-1-100, and writes up to 0-2-900.
    2. db1 returns. Its files with 101 to 500 are the only copy of the lost writes, although 900 is the higher number.

    On both flavors, a server that has reused GTIDs keeps all its logs, because no comparison finds the difference.
    """
    writers = (Role.PRIMARY, Role.CLAIMED, Role.RIVAL)
    for other in cluster.servers:
        role = cluster.role_of(other.key)
        if other.key == server.key or not (role in writers or (other.writable and not other.sources)):
            continue
        if not cluster.is_comparable(server) and cluster.role_of(server.key) is not Role.PRIMARY:
            yield Need(other.key, 0, "may have other transactions under the same GTIDs")
        elif server.traits.has_gtid_positions and other.has_flavor_of(server) and other.group is None and logs:
            is_replica = cluster.role_of(server.key) is Role.REPLICA and server.replicating
            is_in_service, foreign = is_replica and not cluster.drift_of(server), _find_foreign_gtids(cluster, server)
            count = count_shared_logs(server, other, logs, foreign.domains(), is_in_service=is_in_service)
            yield Need(other.key, count, _LACKS_TRANSACTIONS, may_give_up=role is Role.RIVAL and not _is_working(other))


def _find_foreign_gtids(cluster: Cluster, server: Instance) -> GtidSet:
    """Return what a replica of several clusters has from the others; empty if it has one source.

    The members of this cluster never get these transactions, so waiting for them would keep the logs for ever. The
    replica's own transactions are not included: they are errant, and their logs are kept.
    """
    primary = cluster.primary.instance if cluster.primary is not None else None
    source = next((member.key for member in cluster.members if member.key in server.sources), None)
    if len(server.channels) < 2 or primary is None or source is None or primary.key == server.key:
        return NO_GTIDS
    return find_gtids_from_other_sources(server, source, [primary.executed_gtids]).without_writer(server)


def _is_working(server: Instance) -> bool:
    return server.responds and (server.replicating or server.writable)


def _find_needs_of_undiscovered(cluster: Cluster, server: Instance) -> Iterator[Need]:
    """Yield the replicas that the server reports and primacy has not read.

    They may be given up, because they are connected, and a server keeps the file that a connection reads.
    """
    readers = [other for other in cluster.snapshot.instances.values() if _find_channel(other, server.key)]
    # A replica without `report_host` is reported under the name or address of its connection, so its ID decides.
    reader_ids = {reader.server_id for reader in readers if reader.server_id}
    known_reports = [report for report in server.replica_reports if report.server_id in reader_ids or report.log_reader]
    # Several connections can have one address, which is explained only if all of them are.
    unexplained = {report.key for report in server.replica_reports if report not in known_reports}
    explained = {report.key for report in known_reports} - unexplained
    for key in server.reported_replicas:
        if key not in {reader.key for reader in readers} and key not in explained:
            yield Need(key, 0, "replicates from it and is not discovered", may_give_up=True)


def _find_channel(replica: Instance, source: InstanceKey) -> ReplicationChannel | None:
    """Return the channel from a source, even if it is detached."""
    for channel in (*replica.channels, *replica.upstreams):
        if (channel.source.host.removeprefix(DETACHED), channel.source.port) == (source.host, source.port):
            return channel
    return None


def _count_by_position(channel: ReplicationChannel, logs: Sequence[LogFile]) -> int:
    """Return how many files precede a replica's applied position. Its relay log is ignored, because it may be lost."""
    position = channel.executed_position
    return next((index for index, log in enumerate(logs) if position and log.name == position.file), 0)


def _count_by_gtid(applied: GtidSet, gtids_before_files: Sequence[GtidSet]) -> int:
    """Return how many files have only applied transactions; `gtids_before_files` has the GTIDs before each file."""
    if not gtids_before_files or not (unneeded_gtids := applied | gtids_before_files[0]).is_known:
        return 0
    # The sets only grow, so a binary search finds the first one with a needed GTID. The file before that set is the
    # first needed file.
    return bisect_left(gtids_before_files, True, key=lambda gtids: not unneeded_gtids.has_reached(gtids)) - 1


def _get_applied_gtids(server: Instance, member: Member | None) -> GtidSet:
    """Return the transactions that a server will not request from a source again.

    MariaDB's position is one number for each domain, which a server's own writes also raise. A former primary at 105,
    whose successor continued from 100, needs the successor's 101.
    """
    applied = server.executed_gtids
    if not isinstance(applied, MariadbGtidSet) or (member is not None and member.role is Role.PRIMARY):
        return applied
    if member is not None and member.role in (Role.DEPOSED, Role.FENCED) and member.record.position:
        return applied & server.gtids_in(member.record.position)
    if server.mariadb_gtid_state is None or not server.sources or server.writable:
        return applied
    return applied.without_writer(server) | server.replicated_gtids


def _is_stranded(cluster: Cluster, server: Instance, member: Member | None, purged: GtidSet) -> bool:
    """Return whether a server already lacks purged transactions, so that the remaining files cannot help it.

    The last reading of an unreachable server may be much older than its data, for example after a restart of all nodes.
    So such a server counts as stranded only if a purge has given it up.
    """
    primary = cluster.primary.instance if cluster.primary is not None else None
    is_given_up = member is not None and member.record.is_given_up
    may_be_stranded = not server.replicating if server.responds else is_given_up
    if primary is None or not may_be_stranded:
        return False
    # Purged errant transactions do not count: every other member lacks them.
    return bool(((purged & primary.executed_gtids) - _get_applied_gtids(server, member)).or_empty())


def _may_give_up(member: Member) -> bool:
    """Return whether a purge may give up a member: it is no primary, and is absent or a stopped replica."""
    is_stopped = member.reading is not None and not (member.replicates or member.reading.writable)
    return member.role not in (Role.PRIMARY, Role.CLAIMED) and (member.is_absent or is_stopped)


def _describe_need(cluster: Cluster, server: Instance) -> str:
    role = cluster.role_of(server.key)
    if role is Role.COPYING:
        return "is being rebuilt"
    if not server.responds:
        return "does not respond"
    if role is Role.PRIMARY or server.writable:
        return _LACKS_TRANSACTIONS
    if not server.replicating:
        return "does not replicate"
    if any(channel.sql_delay for channel in server.channels):
        return "is a delayed replica"
    standby = cluster.standby_of(server.key)
    return f"lags in the standby {standby}" if standby else "has not applied them yet"
