"""The highest lag of a cluster in each minute of the last day. Pure."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Final

from services.shared.topology.instance import Instance

_MINUTES: Final = 24 * 60


def highest_lag(servers: Iterable[Instance]) -> timedelta | None:
    """Return the highest lag beyond a configured delay among the replicas that report one; None if none does."""
    channels = (channel for server in servers if server.reading.last_check_valid for channel in server.channels_in_use)
    lags = [channel.lag - channel.sql_delay for channel in channels if channel.lag is not None]
    return max(timedelta(), *lags) if lags else None


class LagHistory:
    """A ring of 6 KB, so that a thousand clusters cost 6 MB. A minute without a known lag has no sample."""

    def __init__(self) -> None:
        self._lags_s = array("f", [math.nan]) * _MINUTES
        self._newest = 0

    def note(self, now: datetime, lag: timedelta | None) -> None:
        """Record a lag; ignored if the clock has gone back."""
        minute = int(now.timestamp() // 60)
        if minute < self._newest:
            return
        for skipped in range(max(self._newest, minute - _MINUTES) + 1, minute + 1):
            self._lags_s[skipped % _MINUTES] = math.nan
        self._newest, before_s = minute, self._lags_s[minute % _MINUTES]
        if lag is not None and (math.isnan(before_s) or lag.total_seconds() > before_s):
            self._lags_s[minute % _MINUTES] = lag.total_seconds()

    def samples(self) -> Iterator[tuple[datetime, timedelta]]:
        """Yield the start of each minute with its lag, oldest first."""
        for minute in range(self._newest - _MINUTES + 1, self._newest + 1):
            if not math.isnan(lag_s := self._lags_s[minute % _MINUTES]):
                yield datetime.fromtimestamp(minute * 60, UTC), timedelta(seconds=lag_s)
