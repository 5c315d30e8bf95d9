"""Checks the GTIDs of MariaDB against file positions in the binary log of a primary. Pure.

A failover compares servers by sequence number. Without `gtid_strict_mode`, `mariadb-binlog | mariadb` logs old numbers
again, and the position of the primary stays that low until its next write. A replica that lacks the replay, and
everything before it, can then compare as complete. Only file positions still show the order.

Example:
1. The primary is at 0-1-5000. db2 has received only 0-1-3000.
2. An operator replays an old binary log on the primary, which logs 0-1-7. db3 receives it, and the primary dies.
3. By sequence number, db2 is ahead of db3. By file position db3 is ahead, so `find_lowered_gtid` returns 0-1-7, and the
   loss of the failover is unknown.
"""

from collections.abc import Iterator
from itertools import permutations

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.log_progress import LogProgress
from services.recovery.core.model.step import StepKind, StepState
from services.shared.topology.instance import Instance


def find_lowered_gtid(situation: Situation) -> str:
    """Return a GTID that the failed primary has logged after a higher number of its domain; empty = none is known."""
    if not situation.primary.traits.has_gtid_positions:
        return ""
    for earlier, later in _list_ordered_pairs(situation):
        if gtid := later.find_lowered_since(earlier):
            return gtid
    return ""


def _list_ordered_pairs(situation: Situation) -> Iterator[tuple[LogProgress, LogProgress]]:
    """Yield pairs of points in the primary's log, the earlier one first."""
    received = _list_received(situation)
    for earlier, later in permutations(received, 2):
        if later.follows(earlier):
            yield earlier, later
    # The two positions of a running applier are read at different times, so they do not compare with other replicas.
    for progress in received:
        applied = _get_applied(situation, progress.server)
        if applied is not None and progress.follows(applied):
            yield applied, progress
    if situation.fenced_gtids is not None:  # A lower GTID with its own server ID counts as a loss in a crash.
        for progress in received:
            yield progress, LogProgress.replayed_on(situation.primary)


def may_repeat_gtids(situation: Situation, successor: Instance) -> bool:
    """Return whether the failed primary's log continues after a successor's file position, with the same GTID position.

    The rest is nearly always an incomplete transaction, or the start of another file. But it could also be a replay.
    The same applies to a donor's log that the successor has not fetched to its end.
    """
    primary, channel = situation.primary, successor.channel_from(situation.failed)
    if not primary.traits.has_gtid_positions:
        return False
    if channel is None:
        return any(fetch.state is StepState.FAILED for fetch in situation.steps_on(successor, StepKind.CATCH_UP))
    received = _list_received(situation)
    reached = next((progress for progress in received if progress.server.key == successor.key), None)
    if not channel.is_applying or successor.key in situation.stuck:
        reached = _get_applied(situation, successor) or reached
    if reached is None:
        return False
    return any(
        point.follows(reached) and point.has_gtids_of(reached) for point in (*received, LogProgress.logged_by(primary))
    )


def _list_received(situation: Situation) -> list[LogProgress]:
    points = (LogProgress.received_by(replica, situation.failed) for replica in situation.direct_replicas)
    return list(filter(None, points))


def _get_applied(situation: Situation, replica: Instance) -> LogProgress | None:
    if situation.steps_on(replica, StepKind.RESCUE):  # Another channel has advanced its GTIDs without file positions.
        return None
    return LogProgress.applied_by(replica, situation.failed)
