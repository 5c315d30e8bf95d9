"""Estimates how long a failover would wait for the new primary to apply its relay log. Pure.

Lag does not predict that: it is the age of a transaction, and a lagging applier is slower than the primary was.
So the estimate is the backlog divided by the measured speed. Example:

1. The primary commits 100 transactions per second, and db2 applies 30.
2. After 17 s, db2 is 12 s behind, with a backlog of 1,190 transactions.
3. A failover would wait for 40 s.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.servers.positions import get_unapplied
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

MIN_NOTABLE_WAIT: Final = timedelta(seconds=3)
"""A shorter wait is not mentioned."""
_MIN_WINDOW: Final = timedelta(seconds=2)


def get_applier_lag(replica: Instance, source: InstanceKey) -> timedelta:
    """Return the lag that a replica reports, without its configured delay; zero if it reports none."""
    channel = replica.channel_from(source)
    return (channel.applier_backlog if channel else None) or timedelta()


class ApplierSpeed:
    """Measures the apply rate of a cluster's promotion candidate while it has a backlog."""

    def __init__(self) -> None:
        self._earlier: Instance | None = None
        self._per_s = 0.0

    def estimate_apply_time(self, replica: Instance, source: InstanceKey) -> timedelta | None:
        """Record a lagging replica's reading, and return its catch-up time, or None if its rate is unknown."""
        backlog, earlier, read_time = get_unapplied(replica, source), self._earlier, replica.reading.last_seen_time
        if not backlog.is_known or read_time is None:
            return None
        if not backlog:
            self._earlier = None
            return timedelta()
        # A new candidate starts a new measurement. After that, the rate is measured over at least `_MIN_WINDOW`.
        if earlier is None or earlier.key != replica.key or earlier.reading.last_seen_time is None:
            self._earlier, self._per_s = replica, 0.0
        elif (window := read_time - earlier.reading.last_seen_time) >= _MIN_WINDOW and replica.executed_gtids:
            applied_count = replica.executed_gtids.without(earlier.executed_gtids).count()
            self._earlier, self._per_s = replica, applied_count / window.total_seconds()
        # The limit keeps a very slow applier from overflowing `timedelta`.
        return timedelta(seconds=min(backlog.count() / self._per_s, 1e9)) if self._per_s else None
