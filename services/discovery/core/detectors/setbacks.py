"""Detects lost transactions (a `Setback`) by comparing two readings of one server. Pure.

A server that is restored from a snapshot reuses the lost GTIDs for new transactions. For example, it had 1-100,
restarts with 1-90, and commits ten more: all GTID sets agree again, but the rows do not. However, each start opens a
new binary log file, whose header lists the transactions that the server had at that time.

In all functions, `old` and `new` are two successive readings of the same server.
"""

import re
from collections.abc import Iterable
from copy import replace
from datetime import datetime
from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.discovery.core.probes.statements import select_dynamic
from services.shared.mysql.binlog import EVENTS_UP_TO_FIRST_GTID, first_listed_gtid, listed_earlier_gtids
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.extra_transactions import applied_position, newest_by_server
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.gtid import GtidFormatError, MariadbGtidSet, MysqlGtidSet, difference, find_missing
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.process import has_restarted
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor

_MAX_GTID_SET_LENGTH: Final = 100_000
"""The longest GTID set, in characters, for which a probe reads the binary log's header; results are limited in size."""


def needs_log_sizes(old: Instance, new: Instance) -> bool:
    """Return whether `SHOW BINARY LOGS` is needed to detect lost transactions after a restart.

    The header of the current file is not enough if the server had no GTIDs, or the log may have rotated since.
    """
    old_position, new_position = old.binlog_position, new.binlog_position
    return bool(
        old_position
        and new_position
        and (not old.executed_gtid_set or new_position.file != _get_next_file_name(old_position.file))
    )


def find_truncated_log_end(old: Instance, log_rows: Rows) -> BinlogPosition | None:
    """Return the new end of the binary log file that was current before a restart, if the file has shrunk.

    `log_rows` are the rows of `SHOW BINARY LOGS`.
    """
    old_position = old.binlog_position
    ends = (BinlogPosition(str(row["Log_name"]), int(row["File_size"])) for row in log_rows)
    # A file that was deleted by hand has the size 0.
    return next(
        (
            end
            for end in ends
            if old_position and end.file == old_position.file and 0 < end.position < old_position.position
        ),
        None,
    )


def select_log_head(restarted: Instance) -> str:
    """Return the statement that lists a server's first binary log events since its restart, or "" if not needed."""
    start = _find_log_start(restarted)
    if start is None or len(restarted.executed_gtid_set) > _MAX_GTID_SET_LENGTH:
        return ""
    count = EVENTS_UP_TO_FIRST_GTID if restarted.flavor is Flavor.MARIADB else 3
    return f"SHOW BINLOG EVENTS IN {literal(start.file)} LIMIT {count}"


def _find_log_start(restarted: Instance) -> BinlogPosition | None:
    """Return the start of the earliest binary log file that a server is known to have created since its restart."""
    current, truncated = restarted.binlog_position, restarted.truncated_log_end
    if current is None:
        return None
    return BinlogPosition(
        _get_next_file_name(truncated.file) if truncated and truncated.file != current.file else current.file, 0
    )


def _get_next_file_name(file: str) -> str:
    return re.sub(r"(?<=\.)\d{1,19}$", lambda number: f"{int(number[0]) + 1:06d}", file)


def find_gtids_at_start(instance: Instance, log_head: Rows) -> str | None:
    """Return the GTID set that a server had at its restart, or None if the events in `log_head` do not show it."""
    state = instance.mariadb_gtid_state
    unlogged = instance.purged_gtid_set if state is None else _find_applied_at_start(instance, log_head)
    logged = listed_earlier_gtids(log_head)
    return None if logged is None else ",".join(filter(None, (logged, unlogged)))


def _find_applied_at_start(instance: Instance, log_head: Rows) -> str:
    """Return a MariaDB server's replica position, minus the transactions that it has applied since its start.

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


def select_after_reset(dialect: Dialect, old: Instance, new: Instance, *, has_position: bool) -> dict[str, str]:
    """Return the statement, by name, that completes a primary's reading which shows only half of a log reset.

    A reset is recognized if the GTIDs and the log position go back in the same reading. But a probe reads the GTIDs
    first, and the position then waits for `RESET MASTER`. A burst probe reads no position (`has_position` is False).
    """
    if (new.read_only and new.sources) or has_restarted(old, new):
        return {}
    if has_position:
        return {"dynamic": select_dynamic(dialect)} if _has_log_gone_back(old, new) else {}
    has_lost = find_missing(new.flavor, old.executed_gtid_set, new.executed_gtid_set).or_empty()
    return {"binary_log": dialect.show_binary_log_status} if has_lost else {}


def may_have_lost_transactions(old: Instance, new: Instance) -> bool:
    """Return whether a server may have lost transactions. This is a cheap check before `find_lost_transactions`."""
    return old.setback is not None or _has_log_gone_back(old, new) or has_restarted(old, new)


def find_lost_transactions(
    old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime, *, was_primary: bool
) -> Setback | None:
    """Return the transactions that a server has lost, or None if there is no unresolved loss.

    `was_primary` is True if the server was the primary of its cluster until now.
    """
    if old.server_uuid != new.server_uuid or new.group is not None:
        return None
    replicas = list(replicas)
    try:
        if (setback := _merge_losses(old, new, replicas, now, was_primary=was_primary)) is None:
            return None
        return _update_loss(setback, old, new, replicas, was_primary=was_primary) or setback.earlier
    except GtidFormatError:
        return old.setback


def _update_loss(
    setback: Setback, old: Instance, new: Instance, replicas: Iterable[Instance], *, was_primary: bool
) -> Setback | None:
    """Return a known loss of transactions, updated from the reading `new`, or None if it is resolved.

    Once the server has reused a lost GTID, equal GTID sets prove nothing, so the loss stays. Otherwise, a replica's
    loss ends when it has the transactions again, or when it is read-only and has started replication or is being
    rebuilt. A primary's loss ends only after it has become a replica, or was restored by hand while it was not the
    primary.
    """
    if setback.reused:
        return setback
    if _has_reused_gtids(new, setback.gtid_set) and not (setback.of_replica and _only_replicates(old, new)):
        return replace(setback, reused=True)
    is_still_missing = bool(difference(new.flavor, setback.gtid_set, new.executed_gtid_set))
    if setback.of_replica:
        # The loss is harmless once a read-only replica fetches the transactions again. It stays reported until
        # replication was started, so that primacy does not start replication on such a replica.
        is_unstarted = (
            any(channel.never_started for channel in new.channels)
            if new.channels
            else _is_loss_without_rebuild(old, new)
        )
        return setback if is_still_missing and (is_unstarted or not new.read_only) else None
    is_in_ring = old.co_primary or any(replica.key in new.sources and replica.read_only for replica in replicas)
    # A power cut can restore the channel of a primary, which then writes and replicates at once.
    may_have_written = was_primary and (not new.read_only or (old.setback is not None and not old.read_only))
    if new.replicating and not is_in_ring and not may_have_written:
        return None  # The former primary receives the original transactions from its successor.
    if new.read_only and not was_primary and has_restarted(old, new) and old.read_only:
        return setback if is_still_missing else None  # The server was restored by hand.
    return replace(setback, reused=_has_skipped_lost_gtids(new, setback.gtid_set))


def _only_replicates(old: Instance, new: Instance) -> bool:
    """Return whether a MySQL replica can have received GTIDs with its own UUID only through replication.

    For example, a replica receives empty transactions with its own UUID after a rebuild.
    """
    was_seen_writable = old.setback is not None and not old.read_only
    has_started = any(not channel.never_started for channel in new.channels)
    return new.flavor is Flavor.MYSQL and bool(new.super_read_only) and has_started and not was_seen_writable


def _is_loss_without_rebuild(old: Instance, new: Instance) -> bool:
    """Return whether transactions missing on a member without a channel are a real loss, and not due to a rebuild.

    A rebuild removes errant transactions on purpose.
    """
    is_empty = not new.executed_gtid_set
    return old.role is Role.REPLICA or (is_empty and old.role in (Role.LEFT, Role.FENCED, Role.DEPOSED))


def _merge_losses(
    old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime, *, was_primary: bool
) -> Setback | None:
    """Return the known lost transactions of a server, plus any that it lost between the two readings.

    An earlier loss whose GTIDs were reused is kept separately, because the cluster record may already have resolved it.
    """
    old_loss, is_new_process = old.setback, has_restarted(old, new)
    # A primary is checked whenever no loss is known yet, and after each restart. Any other server is checked only if it
    # is a member and has restarted, and only lost GTIDs count.
    if was_primary:
        new_loss = _detect_loss(old, new, replicas, now) if old_loss is None or is_new_process else None
    else:
        new_loss = _detect_loss(old, new, replicas, now) if old.role is not None and is_new_process else None
        new_loss = replace(new_loss, of_replica=True) if new_loss is not None and new_loss.gtid_set else None
    if old_loss is None or new_loss is None:
        return old_loss or new_loss
    if old_loss.reused:
        # With only one set, `difference` returns that set in its canonical form. Here and below, that merges a list of
        # sets.
        earlier_gtids = difference(new.flavor, old_loss.whole.gtid_set)
        return replace(new_loss, earlier_gtid_set=earlier_gtids, earlier_process=old_loss.process)
    lost_gtids = difference(new.flavor, ",".join(filter(None, (old_loss.gtid_set, new_loss.gtid_set))))
    of_replica = old_loss.of_replica and new_loss.of_replica
    return replace(old_loss, gtid_set=lost_gtids, process=new_loss.process, of_replica=of_replica)


def _has_reused_gtids(server: Instance, lost_gtids: str) -> bool:
    """Return whether a server has reused the GTID of a lost transaction for a transaction of its own."""
    if server.flavor is not Flavor.MARIADB:
        own_lost_gtids = MysqlGtidSet.parse(lost_gtids).only_uuids([server.server_uuid])
        return bool(own_lost_gtids & MysqlGtidSet.parse(server.executed_gtid_set))
    logged_gtids = server.mariadb_gtid_state.binlog_state if server.mariadb_gtid_state else server.executed_gtid_set
    own_positions = ",".join(gtid for gtid in logged_gtids.split(",") if f"-{server.server_id}-" in gtid)
    return bool(MariadbGtidSet.parse(lost_gtids) & MariadbGtidSet.parse(own_positions))


def _has_skipped_lost_gtids(server: Instance, lost_gtids: str) -> bool:
    """Return whether a MariaDB server's position has moved past lost transactions in a domain in which it writes.

    Its applier skips transactions with its own server ID, so they may still be missing. Transactions from upstreams
    have other domains, and arrive again unchanged.
    """
    state, settings = server.mariadb_gtid_state, server.settings
    if state is None:
        return False
    own_domains = {domain for domain, writer in newest_by_server(state.binlog_state) if writer == server.server_id}
    passed_gtids = MariadbGtidSet.parse(lost_gtids) & MariadbGtidSet.parse(server.executed_gtid_set)
    return any(
        domain in own_domains or (settings and domain == settings.gtid_domain_id) for domain in passed_gtids.domains()
    )


def _detect_loss(old: Instance, new: Instance, replicas: Iterable[Instance], now: datetime) -> Setback | None:
    """Return the loss between two readings, or None. Without GTIDs, only the log position shows a loss."""
    if not old.executed_gtid_set:
        is_truncated = has_restarted(old, new) and new.truncated_log_end is not None
        return Setback(now, process=new.process) if is_truncated or _has_log_gone_back(old, new) else None
    earlier_gtid_sets, kept_gtids = [old.executed_gtid_set], new.executed_gtid_set
    if has_restarted(old, new) and new.restart_gtid_set is not None and (file_start := _find_log_start(new)):
        kept_gtids = new.restart_gtid_set
        # The last transactions before a crash may be known only from replicas that have not reconnected yet.
        earlier_gtid_sets += [
            _get_received_gtids(replica, channel)
            for replica in replicas
            for channel in replica.channels
            if channel.source == new.key and channel.read_position and file_start.follows(channel.read_position)
        ]
    lost_gtids = difference(new.flavor, ",".join(filter(None, earlier_gtid_sets)), kept_gtids)
    return Setback(now, lost_gtids, process=new.process) if lost_gtids or _has_reused_log_name(old, new) else None


def _get_received_gtids(replica: Instance, channel: ReplicationChannel) -> str:
    """Return the GTIDs that a replica has retrieved on a channel, which prove that its source once had them.

    On MySQL, the replica's errant transactions are left out. They may come from an earlier source, because MySQL keeps
    the retrieved set when the source changes while the applier runs.
    """
    if replica.flavor is Flavor.MARIADB:
        return channel.received_gtid_set
    return difference(replica.flavor, channel.received_gtid_set, replica.errant_gtid_set)


def _has_log_gone_back(old: Instance, new: Instance) -> bool:
    old_position, new_position = old.binlog_position, new.binlog_position
    if old_position is None or new_position is None:
        return False
    if old_position.file == new_position.file:
        return new_position.position < old_position.position or _has_reused_log_name(old, new)
    return old_position.follows(new_position)


def _has_reused_log_name(old: Instance, new: Instance) -> bool:
    """Return whether a restart has created a binary log file with the same name as the last file before the restart."""
    old_position, new_position = old.binlog_position, new.binlog_position
    if old_position is None or new_position is None or old.binlog_position_time == new.binlog_position_time:
        return False
    return old_position.file == new_position.file and has_restarted(old, new)
