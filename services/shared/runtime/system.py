"""The port to the operating system: clocks, randomness and threads.

Code above the adapters gets these only through this module and `clock.py`; ruff forbids the direct calls. The port is a
context variable, so a task inherits the system of the code that created it. That lets a simulation run several nodes in
one event loop, each with its own clocks, and repeat a run from its seed.
"""

import time
import uuid
from collections.abc import Callable
from concurrent.futures import Executor
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final, Protocol
lazy import asyncio
lazy import secrets

ORIGIN_TOLERANCE_US: Final = 1000
"""Two measurements of the time of the boot that differ by no more than this show no step of the wall clock."""
_MEASUREMENTS: Final = 10
"""The thread can be interrupted between reading two clocks, so the fastest of several measurements counts."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class System(Protocol):
    """Everything that differs between two runs with the same input."""

    def monotonic_s(self) -> float:
        """Return seconds since an arbitrary start, at the rate of the event loop's timers; never decreases."""

    def boottime_ns(self) -> int:
        """Return the nanoseconds since boot, including suspend; never decreases."""

    def boot_id(self) -> str:
        """Return the id of this boot of the host."""

    def utc_now(self) -> datetime:
        """Return the time on the steady clock, which `clock.py` explains, in UTC."""

    def steady_origin_us(self) -> int:
        """Return the time of the boot on the steady clock, in Unix microseconds; never changes."""

    def wall_origin_us(self) -> int:
        """Return the time of the boot on the wall clock, in Unix microseconds; changes only with a step."""

    def thread_cpu_s(self) -> float:
        """Return the processor time that the calling thread has used, in seconds."""

    def sleep(self, seconds: float) -> None:
        """Block the calling thread, which is not that of the event loop."""

    def random_bits(self, count: int) -> int:
        """Return a uniformly distributed number below `2**count`."""

    def in_thread[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Start a blocking call outside the event loop, and return its future result."""


class RealSystem:
    """The system that this process runs on."""

    monotonic_s = staticmethod(time.monotonic)
    thread_cpu_s = staticmethod(time.thread_time)

    def __init__(self) -> None:
        self._steady_origin_us: int | None = None
        self._wall_origin_us: int | None = None

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def boottime_ns(self) -> int:
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def boot_id(self) -> str:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()

    def utc_now(self) -> datetime:
        return _EPOCH + timedelta(0, 0, self.steady_origin_us() + self.boottime_ns() // 1000)

    def steady_origin_us(self) -> int:
        if self._steady_origin_us is None:
            self._steady_origin_us = self.wall_origin_us()
        return self._steady_origin_us

    def wall_origin_us(self) -> int:
        # The result must not vary with the error of a measurement, because converted times are compared for equality.
        known_us = self._wall_origin_us
        error_us, origin_us = self._measure_origin()
        if known_us is None or abs(origin_us - known_us) > error_us + ORIGIN_TOLERANCE_US:
            _, known_us = min(self._measure_origin() for _ in range(_MEASUREMENTS))
            self._wall_origin_us = known_us
        return known_us

    def _measure_origin(self) -> tuple[int, int]:
        """Return the largest possible error, and the time of the boot on the wall clock, in microseconds."""
        before_ns, wall_ns, after_ns = self.boottime_ns(), time.time_ns(), self.boottime_ns()
        return (after_ns - before_ns) // 2000, (wall_ns - (before_ns + after_ns) // 2) // 1000

    def random_bits(self, count: int) -> int:
        return secrets.randbits(count)

    def in_thread[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(None, copy_context().run, call)


_REAL: Final = RealSystem()
SYSTEM: Final[ContextVar[System]] = ContextVar("system", default=_REAL)
"""The system of the running task. Only a simulation sets it."""


def random_bits(count: int) -> int:
    """Return a uniformly distributed number below `2**count`, for ids. Secrets come from `secrets`."""
    return SYSTEM.get().random_bits(count)


def random_fraction() -> float:
    """Return a uniformly distributed number from 0 to below 1, for jitter."""
    return random_bits(53) / (1 << 53)


def new_uuid() -> uuid.UUID:
    """Return a random UUID (version 4)."""
    return uuid.UUID(int=random_bits(128), version=4)


def in_thread[T](call: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    """Start a blocking call outside the event loop, and return its future result; cancelling does not stop the call."""
    return SYSTEM.get().in_thread(partial(call, *arguments))


def in_pool[T](pool: Executor, call: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    """Like `in_thread`, for calls that may hang and so must not take the threads of others. It is not simulated."""
    return asyncio.wrap_future(pool.submit(call, *arguments))
