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

from contextlib import suppress
from dataclasses import dataclass
from itertools import permutations

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.step import StepKind, StepState
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance


@dataclass(frozen=True, slots=True)
class _Progress:
    """How far a replica has got in the primary's log, as a file position and as a GTID position."""

    replica: Instance
    position: BinlogPosition
    gtids: str


def find_lowered_gtid(situation: Situation) -> str:
    """Return a GTID that the failed primary has logged after a higher number of its domain; empty = none is known."""
    if not situation.primary.traits.has_gtid_positions:
        return ""
    received = _list_received_progress(situation)
    # Each pair has a point in the primary's log, and the GTIDs at a later point.
    pairs = [
        (progress, later_progress.gtids)
        for progress, later_progress in permutations(received, 2)
        if later_progress.position.follows(progress.position)
    ]
    # The two positions of a running applier are read at different times, so they do not compare with other replicas.
    pairs += (
        (applied, progress.gtids)
        for progress in received
        if (applied := _get_applied_progress(situation, progress.replica))
        and progress.position.follows(applied.position)
    )
    if situation.fenced_gtids is not None:  # A lower GTID with its own server ID counts as a loss in a crash.
        pairs += ((progress, foreign_writes(situation.primary)) for progress in received)
    with suppress(ValueError):  # Comparisons report a malformed position.
        return next(filter(None, (_find_first_lowered(earlier, later) for earlier, later in pairs)), "")
    return ""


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
    received = _list_received_progress(situation)
    reached = next((progress for progress in received if progress.replica.key == successor.key), None)
    if not channel.is_applying or successor.key in situation.stuck:
        reached = _get_applied_progress(situation, successor) or reached
    known_positions = (
        *((progress.position, progress.gtids) for progress in received),
        (primary.binlog_position, primary.binlog_gtid_position),
    )
    # Look for a later file position that has the same GTID position as the successor.
    return reached is not None and any(
        position and position.follows(reached.position) and set(gtids.split(",")) == set(reached.gtids.split(","))
        for position, gtids in known_positions
    )


def _list_received_progress(situation: Situation) -> list[_Progress]:
    """Return how far each replica has received the failed primary's binary log."""
    channels = ((replica, replica.channel_from(situation.failed)) for replica in situation.direct_replicas)
    return [
        _Progress(replica, channel.read_position, channel.received_gtid_set)
        for replica, channel in channels
        if channel and channel.read_position
    ]


def _get_applied_progress(situation: Situation, replica: Instance) -> _Progress | None:
    """Return how far a replica with a stopped IO thread has applied the failed primary's log; None if unknown."""
    channel, state = replica.channel_from(situation.failed), replica.mariadb_gtid_state
    if channel is None or state is None or channel.executed_position is None or not channel.is_receiver_stopped:
        return None
    if len(replica.channels) > 1 or situation.steps_on(replica, StepKind.RESCUE):
        return None  # Another channel has advanced its GTIDs without these file positions.
    return _Progress(replica, channel.executed_position, state.replica_position)


def _find_first_lowered(earlier: _Progress, later_gtids: str) -> str:
    """Return the first of `later_gtids` whose sequence number has not risen since `earlier`, or "" if there is none.

    A channel starts at the local writes of its replica, which are not in the primary's log.
    """
    earlier_by_domain = {
        domain: (writer, number)
        for (domain, writer), number in newest_by_server(earlier.gtids).items()
        if writer != earlier.replica.server_id
    }
    for (domain, writer), number in newest_by_server(later_gtids).items():
        if (
            domain in earlier_by_domain
            and (writer, number) != earlier_by_domain[domain]
            and number <= earlier_by_domain[domain][1]
        ):
            return f"{domain}-{writer}-{number}"
    return ""
