"""Detects grey failures: a server that responds but is impaired. Pure.

The error number of a write probe shows why a write fails. The latency trend of probes shows a slowdown. The number of
connections distinguishes a saturated server from a dead one.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from services.shared.topology.server import GreyState, WriteProbeState
from services.shared.topology.value import Value

_DISK_FULL: Final = frozenset({28, 1021, 1114})
"""The errors of a test write that mean a full disk: ENOSPC, ER_DISK_FULL, ER_RECORD_FILE_FULL."""
_READ_ONLY_FILE_SYSTEM: Final = frozenset({30, 1036, 1874})
"""The errors of a test write that mean read-only storage: EROFS, ER_OPEN_AS_READONLY, ER_INNODB_READ_ONLY."""
_READ_ONLY: Final = frozenset({1290, 1792, 1836})
"""The errors of a test write that mean a read-only server.

They are ER_OPTION_PREVENTS_STATEMENT, ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION and ER_READ_ONLY_MODE.
"""
_WAITED: Final = frozenset({0, 1205, 1969, 2013, 3024})
"""The errors of a blocked test write: a probe, lock wait or statement timeout, or a connection lost after one."""

_FULL_SHARE: Final = 0.95
_RECENT_WEIGHT: Final = 0.3
_BASELINE_WEIGHT: Final = 0.02
_ENOUGH_PROBES: Final = 20
_RISEN: Final = 4
_NOTICEABLE_S: Final = 0.05
"""A probe latency below this value never counts as rising, however low the baseline is."""
_SHOWN_EVERY: Final = timedelta(seconds=60)


def write_state(number: int | None, latency: timedelta, slow: timedelta) -> WriteProbeState:
    """Classify the result of a test write on a server, for example as OK, slow, blocked or disk full.

    Args:
        number: Error number of MySQL or the operating system; 0 = timeout; None = it succeeded.
        slow: The duration from which it counts as slow.
    """
    if number is None:
        return WriteProbeState.SLOW if latency > slow else WriteProbeState.OK
    for numbers, state in (
        (_DISK_FULL, WriteProbeState.DISK_FULL),
        (_READ_ONLY_FILE_SYSTEM, WriteProbeState.READ_ONLY_FILE_SYSTEM),
        (_READ_ONLY, WriteProbeState.READ_ONLY),
        (_WAITED, WriteProbeState.BLOCKED),
    ):
        if number in numbers:
            return state
    return WriteProbeState.FAILED


def after_write(
    before: GreyState, number: int | None, latency: timedelta, slow: timedelta, now: datetime
) -> GreyState:  # fmt: skip
    """Return `before`, a server's signs of impairment, updated with the result of a test write.

    `number` is the error number; 0 = timeout; None = success. While writes keep succeeding, their time and latency are
    updated only once a minute.
    """
    state = write_state(number, latency, slow)
    written = before.last_write_time
    if number is None and before.write_state is state and written is not None and now - written < _SHOWN_EVERY:
        return before
    after = replace(before, write_state=state, error_number=number or 0)
    return after if number is not None else replace(after, last_write_time=now, write_latency=latency)


class LatencyTrend(Value, frozen=True):
    """The current and the usual latency of probes, as moving averages.

    Attributes:
        recent_s: Average of the last few probes.
        baseline_s: Average of about the last hundred probes.
        count: Number of probes.
    """

    recent_s: float = 0.0
    baseline_s: float = 0.0
    count: int = 0

    def after(self, latency: timedelta) -> LatencyTrend:
        """Return the moving averages, updated with the latency of one more successful probe."""
        latency_s = latency.total_seconds()
        if self.count == 0:
            return LatencyTrend(latency_s, latency_s, 1)
        recent_s = self.recent_s + (latency_s - self.recent_s) * _RECENT_WEIGHT
        weight = max(_BASELINE_WEIGHT, 1 / (self.count + 1))
        return LatencyTrend(recent_s, self.baseline_s + (latency_s - self.baseline_s) * weight, self.count + 1)

    @property
    def rising(self) -> bool:
        """Whether the latency is much higher than usual."""
        return self.count >= _ENOUGH_PROBES and self.recent_s > max(_RISEN * self.baseline_s, _NOTICEABLE_S)


def grey_state(instance: Instance, writes: GreyState | None, trend: LatencyTrend | None) -> GreyState | None:
    """Return the signs that an instance is impaired: write probe results, saturation, rising latency; or None."""
    saturated, rising = is_saturated(instance), trend is not None and trend.rising
    if not saturated and not rising and writes is None:
        return None
    state = writes or GreyState()
    if saturated:
        state = replace(state, saturated=True)
    if trend is not None and rising:
        recent, baseline = timedelta(seconds=trend.recent_s), timedelta(seconds=trend.baseline_s)
        state = replace(state, recent_latency=_rounded(recent), baseline_latency=_rounded(baseline))
    return state if state != GreyState() else None


def is_saturated(instance: Instance) -> bool:
    """Return whether almost all connections are in use."""
    if instance.reading.failure_kind is FailureKind.SATURATED:
        return True
    most = instance.settings.max_connections if instance.settings is not None else None
    return bool(most and instance.connection_count is not None and instance.connection_count >= most * _FULL_SHARE)


def _rounded(span: timedelta) -> timedelta:
    """Return a rounded duration, so that it does not change with every probe."""
    step = timedelta(milliseconds=50)
    return round(span / step) * step
