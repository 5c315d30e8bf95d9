"""Detects stalled replicas: they apply nothing but report no error, as with a full disk. No I/O, no clock."""

from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.detectors.missed_transactions import MissedTransactions
from services.shared.topology.channel import REASONABLE_LAG, BinlogPosition
from services.shared.topology.gtid import find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import Lack, Shortfall

_NO_LAG: Final = timedelta(seconds=1)
_STANDSTILL: Final = Shortfall(Lack.STANDSTILL, "it has stopped applying transactions without an error")


class StallDetector:
    """Tracks stalled replicas. A replica stays marked if its source fails, until it applies transactions again."""

    def __init__(self) -> None:
        self._behind_since: dict[InstanceKey, datetime] = {}
        self._stalled: set[InstanceKey] = set()
        self._missed = MissedTransactions()

    def get_shortfalls(self, key: InstanceKey) -> tuple[Shortfall, ...]:
        stall = (_STANDSTILL,) if key in self._stalled else ()
        return (missed, *stall) if (missed := self._missed.get_shortfall(key)) else stall

    def record_reading(self, previous: Instance, replica: Instance, source: Instance | None, now: datetime) -> bool:
        """Record a new reading of a replica with one source. Return whether its shortfalls have changed.

        A stall begins when the replica has been behind for `REASONABLE_LAG`, without progress and without a visible
        cause. While commits wait for a replica, the cause may be a link that is about to heal. That time counts, but
        the stall begins only if the replica still stands when the wait has ended.

        `source` is None if the server does not have exactly one channel, or if its source is unknown. That ends a
        stall.
        """
        key, before = replica.key, self.get_shortfalls(replica.key)
        self._missed.record_reading(replica, source, now)
        has_advanced = _get_applied_position(previous) != _get_applied_position(replica)
        if source is None or not _is_behind(replica, replica.channels[0].executed_position, source):
            self._end_stall(key)
        elif has_advanced:
            self._end_stall(key)
            if _is_unexplained(previous, replica, source):  # The applier may have stopped just before this reading.
                self._behind_since[key] = now
        elif not _is_unexplained(previous, replica, source):
            self._behind_since.pop(key, None)
        else:
            since = self._behind_since.setdefault(key, source.reading.last_seen_time or now)
            if now - since >= REASONABLE_LAG and source.commit_wait is None:
                self._stalled.add(key)
        return before != self.get_shortfalls(key)

    def forget(self, key: InstanceKey) -> None:
        self._end_stall(key)
        self._missed.forget(key)

    def _end_stall(self, key: InstanceKey) -> None:
        self._behind_since.pop(key, None)
        self._stalled.discard(key)


def _get_applied_position(replica: Instance) -> object:
    positions = [channel.executed_position for channel in replica.channels]
    has_gtids = replica.executed_gtid_set and not replica.allows_anonymous
    return replica.process, replica.executed_gtid_set if has_gtids else positions


def _is_behind(replica: Instance, position: BinlogPosition | None, source: Instance) -> bool:
    """Return whether the source is ahead of a replica both by binary log position and, where comparable, by GTIDs.

    Neither is enough alone: replication filters leave gaps in GTID sets, and some events have no GTID.
    """
    if position is None or source.binlog_position is None or not source.binlog_position.follows(position):
        return False
    if source.allows_anonymous or source.flavor is not replica.flavor:
        return True
    return bool(find_missing(source.flavor, source.served_gtid_set, replica.executed_gtid_set).or_empty())


def _is_unexplained(previous: Instance, replica: Instance, source: Instance) -> bool:
    """Return whether a replica's lack of progress has no visible cause.

    Visible causes are stopped threads, a configured delay, a long transaction, and a stalled or unreachable source.
    """
    channel = replica.channels[0]
    if not (previous.replicating and channel.replicating) or channel.sql_delay:
        return False
    if source.has_local_commit_wait or not source.reading.last_check_valid:
        return False
    # A long transaction would show as lag. With lag, only an IO thread that stands still behind the source counts.
    if channel.lag is not None and channel.lag <= _NO_LAG:
        return True
    return channel.read_position == previous.channels[0].read_position and _is_behind(
        replica, channel.read_position, source
    )
