"""Whether a primary may have acknowledged commits in a normal shutdown that no replica has received. Pure.

A shutdown ends the wait for semi-sync. MySQL then reports success to the clients of all waiting commits. MariaDB kills
its sessions one by one, and when it kills the one that waits for a commit group, the others of that group see success.
Both serve their replicas a little longer, so nothing is lost if a replica receives until the end.

Example:
1. The replicas stop receiving at GTID 100, so the commits of 101 to 110 wait on db1.
2. An operator shuts db1 down, and some of those clients see success.
3. No replica has their commits, although semi-sync was active.

MySQL reports its shutdown to primacy's session. MariaDB only closes it, as in a crash. So every end of a MariaDB
primary counts as a shutdown, unless a semi-sync replica was receiving until then, and had kept up.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.positions import get_received, get_received_position, has_applied_relay_log
from services.recovery.core.model.step import StepKind
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance

_TIME_TO_NOTICE: Final = timedelta(milliseconds=500)
"""A connected replica reports the end of its source within 10 ms."""
_MAX_HEARTBEAT_DELAY: Final = timedelta(seconds=1)
_MAX_UNSENT_BYTES: Final = 256 * 1024
"""The crash of any busy source leaves a little unsent, and must not prevent its failover."""


def why_shutdown_may_lose(situation: Situation, replicas: Iterable[Instance]) -> str:
    """Return why the semi-sync `replicas` may all lack commits that a shutdown has acknowledged; else empty."""
    primary = situation.primary
    if primary.traits.reports_shutdown:
        if not primary.reading.shutting_down or any(_has_later_heartbeat(replica, primary) for replica in replicas):
            return ""
        return "a normal shutdown acknowledges waiting commits, and no replica is known to have received them"
    if not _has_ended_before_failover(situation):
        return ""
    receivers = [replica for replica in replicas if _has_received_until_end(replica, situation)]
    if not receivers:
        gap = "no semi-sync replica was receiving when the primary ended"
    elif all(_was_left_behind(replica, primary) for replica in receivers):
        gap = "the primary ended before it had sent its last commits to a semi-sync replica"
    else:
        return ""
    return f"{gap}, and a normal shutdown, which on MariaDB looks like a crash, acknowledges waiting commits"


def _has_later_heartbeat(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica has received the whole binary log of a MySQL primary during its shutdown.

    MySQL serves its replicas for 8 s more while any session is idle, as the session of primacy's leader is.
    """
    channel, shutdown_time = replica.channel_from(primary.key), primary.reading.first_missed_time
    return bool(channel and channel.idle_time and shutdown_time and channel.idle_time > shutdown_time)


def _has_ended_before_failover(situation: Situation) -> bool:
    """Return whether the primary has refused connections since before this failover stopped any replica.

    If it had hung or was cut off then, its fence will tell whether it was shut down.
    """
    end_time = situation.primary.reading.first_refused_time
    if end_time is None:
        return False
    freezes = (step for step in situation.steps if step.kind is StepKind.FREEZE)
    return not any(step.start_time is not None and step.start_time < end_time for step in freezes)


def _has_received_until_end(replica: Instance, situation: Situation) -> bool:
    primary = situation.primary
    channel = replica.channel_from(primary.key)
    has_missed = situation.cluster.missed_ends.get(replica.key) == primary.reading.last_seen_time
    return channel is not None and _has_lost_source(channel) and not has_missed


def _was_left_behind(replica: Instance, primary: Instance) -> bool:
    """Return whether a MariaDB primary had more to send to a replica that has noticed its end.

    A shutdown waits neither for a large transaction in transit, nor for a replica whose connection was just reset.
    """
    channel, received = replica.channel_from(primary.key), get_received_position(replica, primary.key)
    received_gtids = get_received(replica, primary.key)
    # Only a later transaction shows that it has connected since a probe that found no replica.
    if primary.semi_sync.clients == 0 and not (received_gtids - primary.executed_gtids).or_empty():
        return True
    if primary.executed_gtids - received_gtids and _is_far_behind(received, primary.binlog_position):
        return True
    # An applier without a backlog stands at the beginning of a transaction that has arrived in part.
    if channel is None or not has_applied_relay_log(replica, primary.key):
        return False
    return _is_far_behind(channel.executed_position, received)


def _is_far_behind(position: BinlogPosition | None, end: BinlogPosition | None) -> bool:
    if position is None or end is None or not end.follows(position):
        return False
    start = position.position if position.file == end.file else 0
    return end.position - start > _MAX_UNSENT_BYTES


def _has_lost_source(channel: ReplicationChannel) -> bool:
    """Return whether a channel has noticed that its source is gone. MariaDB keeps the error when the thread stops."""
    return channel.is_connecting or channel.has_network_error


def has_missed_end(replica: Instance, source: Instance) -> bool:
    """Return whether a probe of a replica shows that it did not receive until its failed MariaDB source ended.

    The caller must remember that. After a timeout or a start, the replica looks like one that has received everything.
    """
    channel, probe_time = replica.channel_from(source.key), replica.reading.last_seen_time
    alive_time, end_time = source.reading.last_seen_time, source.reading.first_refused_time
    if channel is None or probe_time is None or alive_time is None or probe_time <= alive_time:
        return False
    if end_time is not None and probe_time > end_time + _TIME_TO_NOTICE and not _has_lost_source(channel):
        return True
    if not channel.heartbeat_period or channel.last_heartbeat_time is None:
        return False
    return channel.last_heartbeat_time + 2 * channel.heartbeat_period + _MAX_HEARTBEAT_DELAY < alive_time
