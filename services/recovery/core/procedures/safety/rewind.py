"""Decides when transactions may be cut from the binary log of a former primary. Pure. See `docs/how-to/agent.md`.

The *tail* is the end of that log, with commits that no client saw succeed. A *rewind* cuts the tail before mysqld
starts, so that crash recovery rolls those commits back. Example:

1. db1 logs GTID 101, and waits for a semi-sync acknowledgement. It crashes before any replica receives 101.
2. The failover proves that db1 acknowledged at most 100, and promotes db2.
3. Crash recovery on db1 would commit 101, so db1 would have an errant transaction, and need a rebuild.
4. No client saw 101 committed, and no other member has it. The agent cuts it from the log, and db1 can rejoin.
"""

from copy import replace
from datetime import datetime
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import get_rewound_gtids
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.agents import TailSearch
from services.shared.mysql.extra_transactions import Same, compare, newest_by_server
from services.shared.registry.policy import Policy
from services.shared.topology.gtid import MariadbGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

_GTIDS_IN_INNODB: Final = (8, 0, 17)
_MAX_GTID_SET_LENGTH: Final = 200
"""The longest GTID set, in characters, that may be cut from a binary log. A valid tail is consecutive, and so short."""


def why_no_rewind(member: Member, policy: Policy, now: datetime) -> str:
    """Return why unacknowledged commits must not be cut from a former primary's binary log; empty = they may be.

    The failover must have proven that the member waited for semi-sync acknowledgements, and have recorded its binary
    log file. Each start begins a new file, so a log that still ends with that file has no commits of a later process.
    """
    acknowledged, server = member.record.acknowledged, member.instance
    if member.role is not Role.DEPOSED:
        return f"it has the role `{member.role}`"
    if not policy.rewind:
        return f"rewinds are switched off by {policy.source_of('rewind')}"
    if acknowledged is None or acknowledged.until_time is None or acknowledged.log_position is None:
        return "its failover has not proven by semi-sync which commits it had acknowledged"
    if now >= acknowledged.until_time:
        return "its wait for replicas may have timed out"
    if server is None or server.flavor is None or not server.server_id or not member.is_comparable:
        return "its history is not known"
    if server.semi_sync.wait_point != "AFTER_SYNC":
        return "its wait point is not AFTER_SYNC, so it has committed before it waited"
    if not server.semi_sync.is_active or _was_fenced(server):
        return "it has been seen not to wait for replicas, or with a fence that completes its commits"
    if acknowledged.unacknowledged_count not in (None, server.semi_sync.unacknowledged_count):
        return "it has completed commits without a replica since its failover"
    if not server.flushes_each_commit:  # Its tables could silently lack commits that stay in its log.
        return "it is not known to flush each commit"
    if server.settings is not None and server.settings.binlog_encryption:
        return "its binary log is encrypted"
    if server.traits.rewinds_only_rows:
        return "" if server.binlog_format == "ROW" else "on MariaDB, a rewind needs binlog_format = ROW"
    return "" if dialect_of(server).version >= _GTIDS_IN_INNODB else "a rewind needs MySQL 8.0.17 or later"


def _was_fenced(server: Instance) -> bool:
    """Return whether a server shows signs of fencing that may have completed commits which waited for semi-sync.

    The signs are `read_only`, or a partial fence on MariaDB. MySQL's `offline_mode` completes no commits.
    """
    return bool(server.read_only) or (server.traits.completes_killed_commits and server.is_partly_fenced)


def build_tail_search(member: Member, cluster: Cluster) -> TailSearch | str:
    """Return the GTIDs and the position to keep when unacknowledged commits are cut from an old primary's binary log.

    If they cannot be determined safely, return the reason as a string.
    """
    acknowledged, server, primary = member.record.acknowledged, member.instance, cluster.primary
    if acknowledged is None or acknowledged.log_position is None or server is None:
        return "its history is not known"
    if (
        primary is None
        or primary.reading is None
        or not cluster.is_led
        or primary.has_restarted
        or not primary.is_comparable
    ):
        return "the cluster has no confirmed primary"
    doubt_time = cluster.waits_in_doubt.get(member.key)
    if doubt_time is not None and (acknowledged.found_time is None or doubt_time >= acknowledged.found_time):
        return "an interrupted step may have ended its wait for replicas"
    server_at_bound = replace(server, executed_gtid_set=acknowledged.gtid_set, mariadb_gtid_state=None)
    if not isinstance(compare(server_at_bound, primary.reading), Same):
        return f"{primary.key} is not known to have all that it may have acknowledged"
    kept_gtids = [primary.reading.executed_gtid_set]
    if server.traits.has_gtid_positions:  # The new primary has reused the sequence numbers of the tail.
        newest = _get_newest_sequence_numbers(primary.reading).items()
        kept_gtids = [f"{domain}-{writer}-{last}" for (domain, writer), last in newest if writer == server.server_id]
    if not (gtids := server.gtids_in(acknowledged.gtid_set, *kept_gtids)).is_known:
        return "its history is not known"
    return TailSearch(str(gtids), acknowledged.log_position, server.server_id, server.server_uuid)


def why_tail_stays(member: Member, cluster: Cluster, gtid_set: str) -> str:
    """Return why `gtid_set` must not be cut from the end of a former primary's binary log; empty = it may be.

    No other member may have these transactions: empty transactions later take their GTIDs, which would hide that
    member's different rows.
    """
    if isinstance(search := build_tail_search(member, cluster), str):
        return search
    assert member.instance is not None
    assert cluster.primary is not None
    tail, kept_gtids = member.instance.gtids_in(gtid_set), member.instance.gtids_in(search.gtid_set)
    if len(gtid_set) > _MAX_GTID_SET_LENGTH or not tail or tail & kept_gtids:
        return "its agent has not named transactions that only it has"
    # This check is for MySQL only, because MariaDB's GTID position also includes waiting commits.
    if member.instance.traits.has_gtid_sets and _may_have_any(member.instance, gtid_set):
        return f"it was seen to have committed some of {gtid_set}"
    if get_rewound_gtids(member.record) not in ("", gtid_set):
        return f"another rewind has been ordered, of {get_rewound_gtids(member.record)}"
    others = (other for other in cluster.others if other.record.server_uuid != member.record.server_uuid)
    return next(filter(None, (why_may_have(other, cluster.primary.key, gtid_set) for other in others)), "")


def why_may_have(member: Member, primary: InstanceKey, gtid_set: str) -> str:
    """Return why a member may have received part of `gtid_set`, which the primary lacks; empty if it has none."""
    last_reading = member.instance
    # An old reading is enough only if it shows the member below the new primary, which cannot send these GTIDs.
    has_followed = last_reading is not None and member.role is Role.REPLICA and primary in last_reading.sources
    if last_reading is None or not (member.reading is not None or has_followed):
        return f"{member.key} does not respond, and may have received {gtid_set}"
    return f"{member.key} has received some of {gtid_set}" if _may_have_any(last_reading, gtid_set) else ""


def _may_have_any(server: Instance, gtid_set: str) -> bool:
    """Return whether a server has executed or received any of `gtid_set`; True if a set cannot be parsed.

    On MariaDB only GTIDs of the same domain and server ID count, because a new primary reuses the sequence numbers.
    """
    tail = server.gtids_in(gtid_set)
    if not isinstance(common_gtids := tail & server.gtids_in(_join_received_gtids(server)), MariadbGtidSet):
        return bool(common_gtids)
    newest = _get_newest_sequence_numbers(server)
    written = (f"{origin[0]}-{origin[1]}-{newest[origin]}" for origin in newest_by_server(gtid_set) if origin in newest)
    return bool(tail & server.gtids_in(*written))


def _join_received_gtids(server: Instance) -> str:
    relayed = (channel.received_gtid_set for channel in server.channels)
    return ",".join(filter(None, (server.executed_gtid_set, *relayed)))


def _get_newest_sequence_numbers(server: Instance) -> dict[tuple[int, int], int]:
    """Return the highest GTID sequence number that a MariaDB server has, by domain ID and server ID."""
    state = server.mariadb_gtid_state
    return newest_by_server(f"{_join_received_gtids(server)},{state.binlog_state if state else ''}")
