"""The lag and the write rate of a cluster in each minute, for the charts of the console. Pure."""

import math
from array import array
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_DAY_MINUTES: Final = 24 * 60
_HOUR_MINUTES: Final = 60
_MAX_READING_GAP: Final = timedelta(minutes=3)
"""An average over a longer time would show writes during an outage."""


class MinuteSeries:
    """One value for each of the last minutes, in a ring of four bytes per minute. An unknown minute has no sample."""

    def __init__(self, minute_count: int) -> None:
        self._values = array("f", [math.nan]) * minute_count
        self._newest_minute = 0

    def record(self, now: datetime, value: float | None, *, keep_highest: bool = True) -> None:
        """Record a value for the minute of `now`. None only lets older minutes expire.

        A minute keeps its highest value, or its last value if `keep_highest` is False.
        """
        minute, size = _to_minute(now), len(self._values)
        if minute < self._newest_minute:
            return
        for skipped in range(max(self._newest_minute, minute - size) + 1, minute + 1):
            self._values[skipped % size] = math.nan
        self._newest_minute = minute
        # An unknown minute is NaN. A comparison with NaN is false, so the first value is always stored.
        if value is not None and not (keep_highest and self._values[minute % size] > value):
            self._values[minute % size] = value

    def samples(self) -> Iterator[tuple[datetime, float]]:
        """Yield the start of each minute with its value, oldest first."""
        size = len(self._values)
        for minute in range(self._newest_minute - size + 1, self._newest_minute + 1):
            if not math.isnan(value := self._values[minute % size]):
                yield datetime.fromtimestamp(minute * 60, UTC), value


class ClusterHistory:
    """The history of one cluster. It takes 12 KB, and 0.4 KB more per replica: 16 MB for 10,000 servers.

    Attributes:
        highest_lag_s: The highest lag of any replica beyond its configured delay, for a day.
        replica_lags_s: The same for each present replica, for an hour.
        transactions_per_s: The average rate at which the primary's GTID set has grown, for a day.
    """

    def __init__(self) -> None:
        self.highest_lag_s = MinuteSeries(_DAY_MINUTES)
        self.replica_lags_s: dict[InstanceKey, MinuteSeries] = {}
        self.transactions_per_s = MinuteSeries(_DAY_MINUTES)
        self._baseline: tuple[datetime, int] | None = None
        """The time and the transaction count of the last reading of an earlier minute."""
        self._last_reading: tuple[datetime, int] | None = None

    def record(self, now: datetime, members: Sequence[Instance], primary: Instance | None) -> None:
        """Record the present readings."""
        lags_s = {member.key: _get_lag_s(member) for member in members}
        known_lags_s = [lag_s for lag_s in lags_s.values() if lag_s is not None]
        self.highest_lag_s.record(now, max(known_lags_s, default=None))
        self.replica_lags_s = {
            key: self.replica_lags_s.get(key) or MinuteSeries(_HOUR_MINUTES)
            for key, lag_s in lags_s.items()
            if lag_s is not None or key in self.replica_lags_s
        }
        for key, series in self.replica_lags_s.items():
            series.record(now, lags_s[key])
        self.transactions_per_s.record(now, self._measure_write_rate(primary), keep_highest=False)

    def _measure_write_rate(self, primary: Instance | None) -> float | None:
        """Return the transactions per second since the baseline. A promotion keeps the count, so it needs no reset."""
        if primary is None or not primary.responds or primary.allows_anonymous:
            return None
        read_time, served_gtids = primary.reading.last_seen_time, primary.gtids_in(primary.served_gtid_set)
        if read_time is None or not served_gtids.is_known:
            return None
        count = served_gtids.count()
        if self._last_reading is None or _to_minute(self._last_reading[0]) < _to_minute(read_time):
            self._baseline = self._last_reading or (read_time, count)
        self._last_reading = read_time, count
        assert self._baseline is not None
        elapsed, written = read_time - self._baseline[0], count - self._baseline[1]
        return written / elapsed.total_seconds() if timedelta() < elapsed <= _MAX_READING_GAP and written >= 0 else None


def _get_lag_s(server: Instance) -> float | None:
    """Return the highest lag of a server's channels beyond their configured delay; None if it reports none."""
    channels = server.channels_in_use if server.responds else ()
    return max((lag.total_seconds() for channel in channels if (lag := channel.excess_lag) is not None), default=None)


def _to_minute(moment: datetime) -> int:
    return int(moment.timestamp() // 60)
