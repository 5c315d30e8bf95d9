"""Detects lost transactions (a `Setback`) by comparing two readings of one server. Pure.

A server that is restored from a snapshot reuses the lost GTIDs for new transactions. For example, it had 1-100,
restarts with 1-90, and commits ten more: all GTID sets agree again, but the rows do not. However, each start opens a
new binary log file, whose header lists the transactions that the server had at that time.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.binlog import first_listed_gtid, listed_earlier_gtids
from services.shared.mysql.dialect import literal
from services.shared.mysql.extra_transactions import applied_position, newest_by_server
from services.shared.mysql.gtid import GtidFormatError, MariadbGtidSet, MysqlGtidSet, difference
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.process import has_restarted
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor

_MAX_SET: Final = 100_000
"""The longest GTID set, in characters, for which a probe reads the binary log's header; results are limited in size."""


def needs_log_sizes(old: Instance, new: Instance) -> bool:
    """Return whether `SHOW BINARY LOGS` is needed to detect lost transactions after a restart.

    The header of the current file is not enough if the server had no GTIDs, or the log may have rotated since.
    """
    before, after = old.binlog_position, new.binlog_position
    return bool(before and after and (not old.executed_gtid_set or after.file != _next_file(before.file)))


def truncated_log_end(old: Instance, logs: Rows) -> BinlogPosition | None:
    """Return the new end of the binary log file that was current before a restart, if the file has shrunk.

    `logs` are the rows of `SHOW BINARY LOGS`.
    """
    before = old.binlog_position
    ends = (BinlogPosition(str(row["Log_name"]), int(row["File_size"])) for row in logs)
    # A file that was deleted by hand has the size 0.
    return next(
        (end for end in ends if before and end.file == before.file and 0 < end.position < before.position), None
    )


def select_log_head(restarted: Instance) -> str:
    """Return the statement that lists a server's first binary log events since its restart; empty if not needed."""
    start = _log_start(restarted)
    if start is None or len(restarted.executed_gtid_set) > _MAX_SET:
        return ""
    count = 4 if restarted.flavor is Flavor.MARIADB else 3  # MariaDB: with the GTID of the first transaction.
    return f"SHOW BINLOG EVENTS IN {literal(start.file)} LIMIT {count}"


def _log_start(restarted: Instance) -> BinlogPosition | None:
    """Return the start of the earliest binary log file that a server is known to have created since its restart."""
    current, truncated = restarted.binlog_position, restarted.truncated_log_end
    if current is None:
        return None
    return BinlogPosition(
        _next_file(truncated.file) if truncated and truncated.file != current.file else current.file, 0
    )


def _next_file(file: str) -> str:
    return re.sub(r"(?<=\.)\d{1,19}$", lambda number: f"{int(number[0]) + 1:06d}", file)


def gtids_at_start(instance: Instance, log_head: Rows) -> str | None:
    """Return the GTID set that a server had at its restart, from its first binary log events since; None = unknown."""
    state = instance.mariadb_gtid_state
    unlogged = instance.purged_gtid_set if state is None else _applied_at_start(instance, log_head)
    logged = listed_earlier_gtids(log_head)
    return None if logged is None else ",".join(filter(None, (logged, unlogged)))


def _applied_at_start(instance: Instance, log_head: Rows) -> str:
    """Return the replica position of a MariaDB server, without what it is known to have applied since its start.

    A power cut can leave the tables ahead of the binary log. So only the first transaction of the new file shows where
    the applier has continued.
    """
    applied, first = applied_position(instance), first_listed_gtid(log_head)
    if first is None:
        return applied
    return ",".join(
        f"{domain}-{writer}-{min(last, first.number - 1) if first.origin.startswith(f'{domain}-') else last}"
        for (domain, writer), last in newest_by_server(applied).items()
    )


def may_be_set_back(old: Instance, new: Instance) -> bool:
    """Return whether a server may have lost transactions between two readings; a cheap check before the exact one."""
    return old.setback is not None or _log_went_back(old, new) or has_restarted(old, new)


def setback_of(
    old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime, *, primary: bool
) -> Setback | None:
    """Return the transactions that a server has lost, as of a new reading; None if there is no unresolved loss.

    `primary` means that the server was the primary of its cluster until now.
    """
    if old.server_uuid != new.server_uuid or new.group is not None:
        return None
    replicas = list(replicas)
    try:
        if (newest := _newest(old, new, replicas, now, primary=primary)) is None:
            return None
        return _remaining(newest, old, new, replicas, primary=primary) or newest.earlier
    except GtidFormatError:
        return old.setback


def _remaining(
    setback: Setback, old: Instance, new: Instance, replicas: Iterable[Instance], *, primary: bool
) -> Setback | None:
    """Update a known loss of transactions, such as by marking its GTIDs as reused; None if it is resolved."""
    if setback.reused:
        return setback
    if _has_written(new, setback.gtid_set) and not (setback.of_replica and _only_replicates(old, new)):
        return replace(setback, reused=True)
    lacks_some = bool(difference(new.flavor, setback.gtid_set, new.executed_gtid_set))
    if setback.of_replica:
        # It is harmless once a read-only replica fetches the transactions again, but no reason to start that.
        is_unstarted = any(one.never_started for one in new.channels) if new.channels else _is_no_copy(old, new)
        return setback if lacks_some and (is_unstarted or not new.read_only) else None
    is_in_circle = old.co_primary or any(replica.key in new.sources and replica.read_only for replica in replicas)
    # A power cut can restore the channel of a primary, which then writes and replicates at once.
    may_have_written = primary and (not new.read_only or (old.setback is not None and not old.read_only))
    if new.replicating and not is_in_circle and not may_have_written:
        return None  # It receives the original transactions from its successor.
    if new.read_only and not primary and has_restarted(old, new) and old.read_only:
        return setback if lacks_some else None  # It was restored by hand.
    return replace(setback, reused=_has_skipped(new, setback.gtid_set))


def _only_replicates(old: Instance, new: Instance) -> bool:
    """Return whether a MySQL replica can have received GTIDs with its own UUID only through replication.

    An example is the empty transactions that it receives after a rebuild.
    """
    was_seen_writable = old.setback is not None and not old.read_only
    has_started = any(not channel.never_started for channel in new.channels)
    return new.flavor is Flavor.MYSQL and bool(new.super_read_only) and has_started and not was_seen_writable


def _is_no_copy(old: Instance, new: Instance) -> bool:
    """Return whether transactions missing on a member without a channel are a real loss, and not due to a rebuild.

    A rebuild removes errant transactions on purpose.
    """
    is_empty = not new.executed_gtid_set
    return old.role is Role.REPLICA or (is_empty and old.role in (Role.LEFT, Role.FENCED, Role.DEPOSED))


def _newest(
    old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime, *, primary: bool
) -> Setback | None:
    """Return the known lost transactions of a server, plus any that it lost between the two readings.

    An earlier loss whose GTIDs were reused is kept separately, because the cluster record may already have resolved it.
    """
    known, is_new_process = old.setback, has_restarted(old, new)
    if primary:
        detected = _detect(old, new, replicas, now) if known is None or is_new_process else None
    else:
        detected = _detect(old, new, replicas, now) if old.role is not None and is_new_process else None
        detected = replace(detected, of_replica=True) if detected is not None and detected.gtid_set else None
    if known is None or detected is None:
        return known or detected
    if known.reused:
        earlier = difference(new.flavor, known.whole.gtid_set)
        return replace(detected, earlier_gtid_set=earlier, earlier_process=known.process)
    lost = difference(new.flavor, ",".join(filter(None, (known.gtid_set, detected.gtid_set))))
    of_replica = known.of_replica and detected.of_replica
    return replace(known, gtid_set=lost, process=detected.process, of_replica=of_replica)


def _has_written(server: Instance, lost: str) -> bool:
    """Return whether a server has reused the GTID of a lost transaction for a transaction of its own."""
    if server.flavor is not Flavor.MARIADB:
        own = MysqlGtidSet.parse(lost).only_uuids([server.server_uuid])
        return bool(own & MysqlGtidSet.parse(server.executed_gtid_set))
    logged = server.mariadb_gtid_state.binlog_state if server.mariadb_gtid_state else server.executed_gtid_set
    positions = ",".join(gtid for gtid in logged.split(",") if f"-{server.server_id}-" in gtid)
    return bool(MariadbGtidSet.parse(lost) & MariadbGtidSet.parse(positions))


def _has_skipped(server: Instance, lost: str) -> bool:
    """Return whether a MariaDB server's position has moved past lost transactions in a domain in which it writes.

    Its applier skips transactions with its own server ID, so they may still be missing. Transactions from upstreams
    have other domains, and arrive again unchanged.
    """
    state, settings = server.mariadb_gtid_state, server.settings
    if state is None:
        return False
    own = {domain for domain, writer in newest_by_server(state.binlog_state) if writer == server.server_id}
    passed = MariadbGtidSet.parse(lost) & MariadbGtidSet.parse(server.executed_gtid_set)
    return any(domain in own or (settings and domain == settings.gtid_domain_id) for domain in passed.domains())


def _detect(old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime) -> Setback | None:
    if not old.executed_gtid_set:
        is_truncated = has_restarted(old, new) and new.truncated_log_end is not None
        return Setback(now, process=new.process) if is_truncated or _log_went_back(old, new) else None
    had, kept = [old.executed_gtid_set], new.executed_gtid_set
    if has_restarted(old, new) and new.restart_gtid_set is not None and (file_start := _log_start(new)):
        kept = new.restart_gtid_set
        # The last transactions before a crash may be known only from replicas that have not reconnected yet.
        had += [
            _received_from_source(replica, channel)
            for replica in replicas
            for channel in replica.channels
            if channel.source == new.key and channel.read_position and file_start.follows(channel.read_position)
        ]
    lost = difference(new.flavor, ",".join(filter(None, had)), kept)
    return Setback(now, lost, process=new.process) if lost or _reopened_log(old, new) else None


def _received_from_source(replica: Instance, channel: ReplicationChannel) -> str:
    """Return the GTIDs that a replica has retrieved on a channel, as evidence of what its current source once had.

    On MySQL, the replica's errant transactions are left out. They may come from an earlier source, because MySQL keeps
    the retrieved set when the source changes while the applier runs.
    """
    if replica.flavor is Flavor.MARIADB:
        return channel.received_gtid_set
    return difference(replica.flavor, channel.received_gtid_set, replica.errant_gtid_set)


def _log_went_back(old: Instance, new: Instance) -> bool:
    before, after = old.binlog_position, new.binlog_position
    if before is None or after is None:
        return False
    if before.file == after.file:
        return after.position < before.position or _reopened_log(old, new)
    return before.follows(after)


def _reopened_log(old: Instance, new: Instance) -> bool:
    """Return whether a restart has created a binary log file with the name of one that the server had already."""
    before, after = old.binlog_position, new.binlog_position
    if before is None or after is None or old.binlog_position_time == new.binlog_position_time:
        return False
    return before.file == after.file and has_restarted(old, new)
