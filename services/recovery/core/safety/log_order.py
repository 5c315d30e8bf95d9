"""Checks the GTIDs of MariaDB against file positions in the binary log of a primary. Pure.

A failover compares servers by sequence number. Without `gtid_strict_mode`, `mariadb-binlog | mariadb` logs old numbers
again, and the position of the primary stays that low until its next write. A replica that lacks the replay, and
everything before it, can then compare as complete. Only file positions still show the order.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from itertools import permutations

from services.recovery.core.cluster.situation import Situation
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.servers.positions import channel_from
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor


@dataclass(frozen=True, slots=True)
class _Progress:
    """How far a replica has got in the primary's log, as a file position and as a GTID position."""

    replica: Instance
    position: BinlogPosition
    gtids: str


def lowered_gtid(situation: Situation) -> str:
    """Return a GTID that the failed primary has logged after a higher number of its domain; empty = none is known."""
    if situation.primary.flavor is not Flavor.MARIADB:
        return ""
    received = _received(situation)
    pairs = [(one, other.gtids) for one, other in permutations(received, 2) if other.position.follows(one.position)]
    # The two positions of a running applier are read at different times, so they do not compare with other replicas.
    pairs += (
        (applied, one.gtids)
        for one in received
        if (applied := _applied(situation, one.replica)) and one.position.follows(applied.position)
    )
    if situation.fenced_gtids is not None:  # A lower GTID with its own server ID counts as a loss in a crash.
        pairs += ((one, foreign_writes(situation.primary)) for one in received)
    with suppress(ValueError):  # Comparisons report a malformed position.
        return next(filter(None, (_lowered(earlier, later) for earlier, later in pairs)), "")
    return ""


def may_repeat_gtids(situation: Situation, successor: Instance) -> bool:
    """Return whether the failed primary's log continues after a successor's file position, with the same GTID position.

    The rest is nearly always an incomplete transaction, or the start of another file. It could also be a replay. So
    could the rest of a donor's log that the successor has not fetched to its end.
    """
    primary, channel = situation.primary, channel_from(successor, situation.failed)
    if primary.flavor is not Flavor.MARIADB:
        return False
    if channel is None:
        return any(fetch.state is StepState.FAILED for fetch in situation.steps_on(successor, StepKind.CATCH_UP))
    received = _received(situation)
    reached = next((one for one in received if one.replica.key == successor.key), None)
    if channel.sql_state is not ThreadState.ON or successor.key in situation.stuck:
        reached = _applied(situation, successor) or reached
    known = (*((one.position, one.gtids) for one in received), (primary.binlog_position, primary.binlog_gtid_position))
    return reached is not None and any(
        position and position.follows(reached.position) and set(gtids.split(",")) == set(reached.gtids.split(","))
        for position, gtids in known
    )


def _received(situation: Situation) -> list[_Progress]:
    """Return what each replica has received from the failed primary."""
    channels = ((replica, channel_from(replica, situation.failed)) for replica in situation.direct_replicas)
    return [
        _Progress(replica, channel.read_position, channel.received_gtid_set)
        for replica, channel in channels
        if channel and channel.read_position
    ]


def _applied(situation: Situation, replica: Instance) -> _Progress | None:
    """Return what a replica that no longer receives has applied of the failed primary's log; None = not known."""
    channel, state = channel_from(replica, situation.failed), replica.mariadb_gtid_state
    if channel is None or state is None or channel.executed_position is None or channel.io_state is not ThreadState.OFF:
        return None
    if len(replica.channels) > 1 or situation.steps_on(replica, StepKind.RESCUE):
        return None  # Another channel has advanced its GTIDs without these file positions.
    return _Progress(replica, channel.executed_position, state.replica_position)


def _lowered(earlier: _Progress, later_gtids: str) -> str:
    """Return the first of the later GTIDs that does not follow the earlier one of its domain; empty = none.

    A channel starts at the local writes of its replica, which are not in the primary's log.
    """
    before = {
        domain: (writer, number)
        for (domain, writer), number in newest_by_server(earlier.gtids).items()
        if writer != earlier.replica.server_id
    }
    for (domain, writer), number in newest_by_server(later_gtids).items():
        if domain in before and (writer, number) != before[domain] and number <= before[domain][1]:
            return f"{domain}-{writer}-{number}"
    return ""
