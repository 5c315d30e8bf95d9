"""The clocks of the current `System`. Only the outer layers read them: pure code takes the time as an argument.

An administrator or NTP can step the wall clock at any moment, so a service does not compute with it. Every `datetime`
in a service is on the service's *steady clock*, `utc_now`: the wall-clock time at the start of the process, plus the
time that `CLOCK_BOOTTIME` has counted since. That clock includes suspend, is the same for all processes of a host, and
follows NTP's gradual corrections but no step (clock_gettime(2)). So a difference of two times is the elapsed time.

Everything outside a service has wall-clock times: the API, messages, stores and the replicated log. They differ from
the steady clock by `wall_clock_step`, which is zero unless the clock was stepped. `rpc/timestamps.py` converts
messages.
"""

from datetime import UTC, datetime, timedelta
from typing import Final

from services.shared.runtime.system import ORIGIN_TOLERANCE_US, SYSTEM

REAL_YEARS: Final = range(1970, 2800)
"""A time in another year stands for "always" or "never", and is the same on every clock."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def monotonic_s() -> float:
    """Return seconds since an arbitrary start, for pauses and timeouts within one process; never decreases."""
    return SYSTEM.get().monotonic_s()


def until_tick_s(period_s: float) -> float:
    """Return the time until the next multiple of a period, for periodic work.

    Work that waits for this long shares its wake-ups with all other such work on the host. On an idle node, waking up
    costs more than most of the work.
    """
    left_s = period_s - monotonic_s() % period_s
    return left_s if left_s > period_s / 100 else left_s + period_s  # A timer may fire a moment early.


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
    """Return the time on the steady clock of this process, in UTC; never decreases."""
    return SYSTEM.get().utc_now()


def wall_now() -> datetime:
    """Return the wall-clock time in UTC, to compare with a time from outside, such as the expiry of a certificate."""
    return utc_now() + wall_clock_step()


def wall_clock_ms() -> int:
    """Return the wall-clock time in Unix milliseconds."""
    return (wall_now() - _EPOCH) // _MILLISECOND


def wall_clock_step() -> timedelta:
    """Return how far the wall clock was stepped since this process started, in whole milliseconds; negative = back."""
    system = SYSTEM.get()
    return clock_offset(system.steady_origin_us(), system.wall_origin_us())


def clock_offset(origin_us: int, other_origin_us: int) -> timedelta:
    """Return how far the other of two clocks of a host is ahead, given the time that each shows for the boot."""
    offset_us = other_origin_us - origin_us
    return timedelta(milliseconds=0 if abs(offset_us) <= ORIGIN_TOLERANCE_US else round(offset_us / 1000))


def to_wall(time: datetime) -> datetime:
    """Return the wall-clock time for a time on the steady clock."""
    return time + wall_clock_step() if time.year in REAL_YEARS else time


def from_wall(time: datetime) -> datetime:
    """Return the time on the steady clock for a wall-clock time."""
    return time - wall_clock_step() if time.year in REAL_YEARS else time


def to_wall_us(time: datetime) -> int:
    """Return a time on the steady clock as stores have it: wall-clock time in Unix microseconds."""
    return (to_wall(time) - _EPOCH) // timedelta(microseconds=1)


def from_wall_us(unix_us: int) -> datetime:
    """Return the time on the steady clock for a result of `to_wall_us`."""
    return from_wall(_EPOCH + timedelta(microseconds=unix_us))


def boot_id() -> str:
    """Return the id of this boot of the host: values of `boottime_ns` are comparable only within one boot."""
    return SYSTEM.get().boot_id()
