"""The clocks of the current `System`. Only the outer layers read them: pure code takes the time as an argument.

Durations and deadlines use `CLOCK_BOOTTIME`, which includes suspend and is the same for all processes of a host
(clock_gettime(2)). Wall-clock time is for display, and for ordering probes and changes within a node.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from services.shared.runtime.system import SYSTEM

SLEW: Final = 0.05
"""Fraction of the elapsed time by which a `SteadyClock` is adjusted towards the wall clock."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def monotonic_s() -> float:
    """Return seconds since an arbitrary start, for pauses and timeouts within one process; never decreases."""
    return SYSTEM.get().monotonic_s()


def sleep(seconds: float) -> None:
    """Block the calling thread, which must not be that of the event loop."""
    SYSTEM.get().sleep(seconds)


def thread_cpu_s() -> float:
    """Return the processor time that the calling thread has used, in seconds."""
    return SYSTEM.get().thread_cpu_s()


def boottime_ns() -> int:
    """Return the nanoseconds since boot, including suspend; never decreases."""
    return SYSTEM.get().boottime_ns()


def utc_now() -> datetime:
    """Return the wall-clock time in UTC, timezone-aware."""
    return SYSTEM.get().utc_now()


def wall_clock_ms() -> int:
    """Return the wall-clock time in Unix milliseconds."""
    return (utc_now() - _EPOCH) // _MILLISECOND


def boot_id() -> str:
    """Return the id of this boot of the host: values of `boottime_ns` are comparable only within one boot."""
    return SYSTEM.get().boot_id()


class SteadyClock:
    """Wall-clock time that never jumps: it follows the boot-time clock, and is gradually adjusted to the wall clock.

    The difference between two of its times is the elapsed time, even if the wall clock was set in between (with an
    error of at most `SLEW` during an adjustment). Thread-safe.
    """

    def __init__(
        self, boottime: Callable[[], int] = boottime_ns, wall_time: Callable[[], datetime] = utc_now
    ) -> None:  # fmt: skip
        """Start with the current wall-clock time; `boottime` returns the nanoseconds since boot."""
        self._boottime = boottime
        self._wall_time = wall_time
        self._lock = threading.Lock()
        self._last_ns = boottime()
        self._last = wall_time()

    def boottime_ns(self) -> int:
        return self._boottime()

    def utc_now(self) -> datetime:
        """Return the time; never earlier than a previous result."""
        with self._lock:
            if (elapsed_us := (self._boottime() - self._last_ns) // 1000) > 0:
                # In plain numbers: a probe reads this clock several times, and scaling a `timedelta` is slow.
                ahead_us = round((self._wall_time() - self._last).total_seconds() * 1e6) - elapsed_us
                self._last += timedelta(0, 0, elapsed_us + self._adjustment_us(ahead_us, round(elapsed_us * SLEW)))
                self._last_ns += elapsed_us * 1000
            return self._last

    def _adjustment_us(self, ahead_us: int, slew_us: int) -> int:
        return min(max(ahead_us, -slew_us), slew_us)


class ForwardClock(SteadyClock):
    """Wall-clock time that never goes back: a step forward is followed at once, and a step back gradually.

    For times that other processes compare with their wall clock. Behind that clock, each new probe would seem older
    than the last change of its server, for twenty times the length of the step.
    """

    def _adjustment_us(self, ahead_us: int, slew_us: int) -> int:
        return max(ahead_us, -slew_us)
