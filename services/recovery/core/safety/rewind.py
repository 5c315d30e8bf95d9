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
from services.recovery.core.model.servers.missing import find_received_from, may_have_any
from services.shared.mysql.extra_transactions import Same, compare
from services.shared.registry.policy import Policy
from services.shared.topology.gtid import GtidSet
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
    is_confirmed = primary is not None and cluster.is_led and primary.is_comparable and not primary.has_restarted
    if primary is None or primary.reading is None or not is_confirmed:
        return "the cluster has no confirmed primary"
    doubt_time = cluster.waits_in_doubt.get(member.key)
    if doubt_time is not None and (acknowledged.found_time is None or doubt_time >= acknowledged.found_time):
        return "an interrupted step may have ended its wait for replicas"
    if not acknowledged.gtids.is_known:
        return "its history is not known"
    server_at_bound = replace(server.with_executed(acknowledged.gtids), mariadb_gtid_state=None)
    if not isinstance(compare(server_at_bound, primary.reading), Same):
        return f"{primary.key} is not known to have all that it may have acknowledged"
    # On MariaDB, the new primary has reused the sequence numbers of the tail.
    if not (gtids := acknowledged.gtids | find_received_from(primary.reading, server)).is_known:
        return "its history is not known"
    return TailSearch(str(gtids), acknowledged.log_position, server.server_id, server.server_uuid)


def why_tail_stays(member: Member, cluster: Cluster, named_tail: str) -> str:
    """Return why the tail that an agent has named must not be cut from its server's binary log; empty = it may be.

    No other member may have these transactions: empty transactions later take their GTIDs, which would hide that
    member's different rows.
    """
    if isinstance(search := build_tail_search(member, cluster), str):
        return search
    assert member.instance is not None
    assert cluster.primary is not None
    tail = member.instance.gtids_in(named_tail)
    if len(named_tail) > _MAX_GTID_SET_LENGTH or not tail or tail & search.gtids:
        return "its agent has not named transactions that only it has"
    # This check is for MySQL only, because MariaDB's GTID position also includes waiting commits.
    if member.instance.traits.has_gtid_sets and may_have_any(member.instance, tail):
        return f"it was seen to have committed some of {tail}"
    if get_rewound_gtids(member.record) not in ("", named_tail):
        return f"another rewind has been ordered, of {get_rewound_gtids(member.record)}"
    for other in cluster.others:
        is_other_server = other.record.server_uuid != member.record.server_uuid
        if is_other_server and (reason := why_may_have(other, cluster.primary.key, tail)):
            return reason
    return ""


def why_may_have(member: Member, primary: InstanceKey, gtids: GtidSet) -> str:
    """Return why a member may have received some of these transactions, which the primary lacks; else empty."""
    last_reading = member.instance
    # An old reading is enough only if it shows the member below the new primary, which cannot send these GTIDs.
    has_followed = last_reading is not None and member.role is Role.REPLICA and primary in last_reading.sources
    if last_reading is None or not (member.reading is not None or has_followed):
        return f"{member.key} does not respond, and may have received {gtids}"
    return f"{member.key} has received some of {gtids}" if may_have_any(last_reading, gtids) else ""
