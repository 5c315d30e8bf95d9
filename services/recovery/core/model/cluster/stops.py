"""Determines why the replication of a member has stopped, and whether an operator stopped it. Pure.

primacy restarts replication only after a transient stop, so a cause counts as transient only if the server's status
proves that.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.classify import find_new_setback
from services.recovery.core.model.operations import NO_THREADS, Threads
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.recovery.core.model.servers.replicate_from import has_missed_start
from services.shared.topology.channel import NO_CONFLICT_ERRORS, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.role import Role
from services.shared.topology.sources import SLOWEST_RETRY

STOPPED: Final = "an operator has stopped its replication"
_BY_HAND: Final = (StopCause.OPERATOR, StopCause.BACKUP)
_MIN_LAG_OF_BLOCKED_APPLIER: Final = timedelta(seconds=2)
"""Well below the 8 s that a change has waited for the applier when it gives up its stop."""


def has_conflict(replica: Instance) -> bool:
    """Return whether an applier has stopped at a transaction that conflicts with its data, as with error 1062."""
    return any(channel.applier_errors - NO_CONFLICT_ERRORS for channel in replica.channels)


def has_passed_conflict(record: MemberRecord, replica: Instance) -> bool:
    """Return whether a replica's SQL thread runs again after it had stopped at a data conflict, such as error 1062.

    The transaction may have been skipped; the replication status does not show whether it was.
    """
    if record.stop_cause is not StopCause.CONFLICT or not replica.channels:
        return False
    return all(channel.is_applying for channel in replica.channels)


def classify_stop(record: MemberRecord, replica: Instance) -> StopCause | None:
    """Return why the replication of a member has stopped; None: no thread is stopped.

    A restart erases the replication errors, so the cause stored in `record` is also used. A permanent cause stays until
    all threads run again. A missing channel is permanent, because `START REPLICA` cannot fix it.
    """
    if has_conflict(replica) or (record.stop_cause is StopCause.CONFLICT and not has_passed_conflict(record, replica)):
        return StopCause.CONFLICT
    if not replica.channels:
        return StopCause.PERMANENT
    if own_cause := _classify_own_stop(record, replica):
        return own_cause
    if any(is_held_back(record, replica, channel) for channel in replica.channels):
        return StopCause.OPERATOR if has_stop_order(record, replica) else StopCause.BACKUP
    if not replica.has_stopped_thread:
        return None
    channel, *others = replica.channels
    if others or record.stop_cause in (StopCause.PERMANENT, *_BY_HAND):
        return StopCause.PERMANENT
    if channel.never_started:  # After a restart, but also after `CHANGE REPLICATION SOURCE`.
        has_restarted = match_process(replica, record.process) is ProcessMatch.OTHER
        is_restart = has_restarted or record.stop_cause is StopCause.RESTART
        # A file position can be older than the data after a crash, and an operator may be at work on a restored server.
        is_intact = channel.gtid_positioning and find_new_setback(record, replica) is None
        return StopCause.RESTART if is_restart and is_intact else StopCause.PERMANENT
    io_thread_may_run = not channel.is_receiver_stopped or channel.has_given_up_connecting
    sql_thread_may_run = not channel.is_applier_stopped or channel.has_given_up_lock
    return StopCause.TRANSIENT_ERROR if io_thread_may_run and sql_thread_may_run else StopCause.PERMANENT


def _classify_own_stop(record: MemberRecord, replica: Instance) -> StopCause | None:
    """Return how far the stop of a failed step has got; None: there is no such stop, or it is over.

    Both threads are shown as running while the stop waits for the applier, which lags meanwhile. If it no longer lags,
    replication was started again between two probes.
    """
    if record.stop_cause not in (StopCause.STOPPING, StopCause.FAILED_CHANGE) or len(replica.channels) != 1:
        return None
    (channel,) = replica.channels
    has_restarted = channel.never_started or match_process(replica, record.process) is ProcessMatch.OTHER
    if has_restarted or channel.applier_errors or channel.runs_until or channel.sql_delay:
        return None
    if channel.is_applier_stopped and not channel.is_connecting:
        return StopCause.FAILED_CHANGE
    if record.stop_cause is StopCause.FAILED_CHANGE and channel.is_receiver_stopped:
        return StopCause.FAILED_CHANGE
    backlog = channel.applier_backlog
    has_caught_up = channel.replicating and backlog is not None and backlog < _MIN_LAG_OF_BLOCKED_APPLIER
    is_stopping = record.stop_cause is StopCause.STOPPING and not channel.is_receiver_stopped
    return StopCause.STOPPING if is_stopping and not has_caught_up else None


def is_held_back(record: MemberRecord, replica: Instance, channel: ReplicationChannel) -> bool:
    """Return whether an operator keeps a replica from applying further transactions, such as a `DROP TABLE`.

    The signs are a SQL thread stopped without an error, `START REPLICA UNTIL`, or any stop of a delayed replica, also
    by `skip_replica_start`. If the member's role is not `replica`, primacy itself may have stopped the threads, so the
    stored cause of the stop decides.
    """
    if record.role in (Role.PRIMARY, Role.COPYING) or _classify_own_stop(record, replica):
        return False
    if channel.runs_until:
        return True
    is_recorded, is_replica = record.stop_cause in _BY_HAND, record.role is Role.REPLICA
    if not channel.is_applier_stopped:
        return bool(channel.sql_delay) and channel.is_receiver_stopped_cleanly and (is_replica or is_recorded)
    # The SQL thread is stopped. A recorded stop by hand remains one; otherwise an error explains the stop.
    if is_recorded or channel.applier_errors:
        return is_recorded
    if channel.sql_delay and channel.names_source:
        return True
    # A thread that has not run since mysqld started, as with `skip_replica_start`, is no sign of an operator. The
    # exception is a process in which primacy has seen replication run.
    is_same_process = record.stop_cause is None and match_process(replica, record.process) is ProcessMatch.SAME
    return is_replica and (is_same_process or not channel.never_started)


def find_threads_stopped_by_operator(record: MemberRecord, replica: Instance, channel: ReplicationChannel) -> Threads:
    """Return the threads of a channel that count as stopped by an operator, so that procedures leave them stopped."""
    if not is_held_back(record, replica, channel):
        is_only_io_stopped = channel.is_applying and channel.is_receiver_stopped_cleanly
        return Threads.IO if is_only_io_stopped and record.role is Role.REPLICA else NO_THREADS
    sql_thread = Threads.SQL if channel.runs_until or channel.is_applier_stopped else NO_THREADS
    # A long outage of the source ends the IO thread. That must not make a backup look like an operator's stop.
    has_given_up = record.stop_cause is StopCause.BACKUP and channel.has_given_up_connecting
    return sql_thread | (Threads.IO if channel.is_receiver_stopped and not has_given_up else NO_THREADS)


def is_backup_stop(record: MemberRecord, channel: ReplicationChannel, stopped_threads: Threads) -> bool:
    """Return whether threads that were stopped by hand may belong to a backup, so that a failover may start them.

    `mysqldump --dump-replica` and `--safe-slave-backup` stop only the SQL thread. Any other stop counts as an
    operator's decision to keep the replica where it is.
    """
    is_ordered = record.stop_cause in (StopCause.OPERATOR, StopCause.CONFLICT) or channel.runs_until
    return stopped_threads == Threads.SQL and not (is_ordered or channel.sql_delay)


def has_stop_order(record: MemberRecord, replica: Instance) -> bool:
    """Return whether an operator holds a replica back in a way that no backup tool does, such as with `UNTIL`."""
    return any(
        not is_backup_stop(record, channel, find_threads_stopped_by_operator(record, replica, channel))
        for channel in replica.channels
        if is_held_back(record, replica, channel)
    )


def is_slow_to_reconnect(replica: Instance, source: Instance) -> bool:
    """Return whether a replica's source has restarted, but the IO thread may wait long before it reconnects.

    `SOURCE_CONNECT_RETRY` is a minute by default, and semi-synchronous commits on the source wait for as long.
    """
    if len(replica.channels) != 1 or source.uptime is None:
        return False
    (channel,) = replica.channels
    if not channel.is_connecting or not channel.is_applying:
        return False
    retry_interval = channel.settings.connect_retry if channel.settings is not None else None
    is_long = retry_interval is not None and retry_interval - source.uptime > SLOWEST_RETRY
    return has_missed_start(channel, source) and is_long
