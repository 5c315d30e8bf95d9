"""Detects grey failures: a server that responds but is impaired. Pure.

The error number of a write probe shows why a write fails. The latency trend of probes shows a slowdown. The number of
connections distinguishes a saturated server from a dead one.
"""

from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from services.shared.topology.server import GreyState, WriteProbeState
from services.shared.topology.value import Value

_DISK_FULL_ERRORS: Final = frozenset({28, 1021, 1114})
"""The errors of a test write that mean a full disk: ENOSPC, ER_DISK_FULL, ER_RECORD_FILE_FULL."""
_READ_ONLY_FILE_SYSTEM_ERRORS: Final = frozenset({30, 1036, 1874})
"""The errors of a test write that mean read-only storage: EROFS, ER_OPEN_AS_READONLY, ER_INNODB_READ_ONLY."""
_READ_ONLY_ERRORS: Final = frozenset({1290, 1792, 1836})
"""The errors of a test write that mean a read-only server.

They are ER_OPTION_PREVENTS_STATEMENT, ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION and ER_READ_ONLY_MODE.
"""
_BLOCKED_ERRORS: Final = frozenset({0, 1205, 1969, 2013, 3024})
"""The errors of a blocked test write: a probe, lock wait or statement timeout, or a connection lost after a timeout."""

_SATURATED_SHARE: Final = 0.95
_RECENT_WEIGHT: Final = 0.3
_BASELINE_WEIGHT: Final = 0.02
_MIN_PROBES_FOR_TREND: Final = 20
_RISING_FACTOR: Final = 4
_MIN_RISING_LATENCY_S: Final = 0.05
"""A probe latency below this value never counts as rising, however low the baseline is."""
_WRITE_REPORT_INTERVAL: Final = timedelta(seconds=60)


def classify_test_write(error_number: int | None, latency: timedelta, slow_threshold: timedelta) -> WriteProbeState:
    """Classify the result of a test write on a server, for example as OK, slow, blocked or disk full.

    Args:
        error_number: The error from MySQL or the operating system, 0 for a timeout, or None for a success.
    """
    if error_number is None:
        return WriteProbeState.SLOW if latency > slow_threshold else WriteProbeState.OK
    for error_numbers, state in (
        (_DISK_FULL_ERRORS, WriteProbeState.DISK_FULL),
        (_READ_ONLY_FILE_SYSTEM_ERRORS, WriteProbeState.READ_ONLY_FILE_SYSTEM),
        (_READ_ONLY_ERRORS, WriteProbeState.READ_ONLY),
        (_BLOCKED_ERRORS, WriteProbeState.BLOCKED),
    ):
        if error_number in error_numbers:
            return state
    return WriteProbeState.FAILED


def record_test_write(
    old_state: GreyState, error_number: int | None, latency: timedelta, slow_threshold: timedelta, now: datetime
) -> GreyState:  # fmt: skip
    """Return `old_state`, updated with the result of a test write; see `classify_test_write` for the arguments.

    While writes keep succeeding, their time and latency are updated only once a minute.
    """
    state = classify_test_write(error_number, latency, slow_threshold)
    last_write_time = old_state.last_write_time
    if (
        error_number is None
        and old_state.write_state is state
        and last_write_time is not None
        and now - last_write_time < _WRITE_REPORT_INTERVAL
    ):
        return old_state
    new_state = replace(old_state, write_state=state, error_number=error_number or 0)
    return new_state if error_number is not None else replace(new_state, last_write_time=now, write_latency=latency)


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

    def with_latency(self, latency: timedelta) -> LatencyTrend:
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
        return self.count >= _MIN_PROBES_FOR_TREND and self.recent_s > max(
            _RISING_FACTOR * self.baseline_s, _MIN_RISING_LATENCY_S
        )


def build_grey_state(
    instance: Instance, test_write_state: GreyState | None, trend: LatencyTrend | None
) -> GreyState | None:
    """Return the signs that an instance is impaired: write probe results, saturation, rising latency; or None."""
    saturated, rising = is_saturated(instance), trend is not None and trend.rising
    if not saturated and not rising and test_write_state is None:
        return None
    state = test_write_state or GreyState()
    if saturated:
        state = replace(state, saturated=True)
    if trend is not None and rising:
        recent, baseline = timedelta(seconds=trend.recent_s), timedelta(seconds=trend.baseline_s)
        state = replace(state, recent_latency=_round_latency(recent), baseline_latency=_round_latency(baseline))
    return state if state != GreyState() else None


def is_saturated(instance: Instance) -> bool:
    """Return whether almost all connections are in use."""
    if instance.reading.failure_kind is FailureKind.SATURATED:
        return True
    max_connections = instance.settings.max_connections if instance.settings is not None else None
    return bool(
        max_connections
        and instance.connection_count is not None
        and instance.connection_count >= max_connections * _SATURATED_SHARE
    )


def _round_latency(latency: timedelta) -> timedelta:
    """Return a rounded duration, so that it does not change with every probe."""
    step = timedelta(milliseconds=50)
    return round(latency / step) * step
