"""The port to the operating system: clocks, randomness and threads.

Code above the adapters gets these only through this module and `clock.py`; ruff forbids the direct calls. The port is a
context variable, so a task inherits the system of the code that created it. That lets a simulation run several nodes in
one event loop, each with its own clocks, and repeat a run from its seed.
"""

from __future__ import annotations

import asyncio
import secrets
import time
import uuid
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, Protocol, TypeVar

T = TypeVar("T")


class System(Protocol):
    """Everything that differs between two runs with the same input."""

    def monotonic_s(self) -> float:
        """Return seconds since an arbitrary start, at the rate of the event loop's timers; never decreases."""

    def boottime_ns(self) -> int:
        """Return the nanoseconds since boot, including suspend; never decreases."""

    def boot_id(self) -> str:
        """Return the id of this boot of the host."""

    def utc_now(self) -> datetime:
        """Return the wall-clock time in UTC, timezone-aware."""

    def thread_cpu_s(self) -> float:
        """Return the processor time that the calling thread has used, in seconds."""

    def sleep(self, seconds: float) -> None:
        """Block the calling thread, which is not that of the event loop."""

    def random_bits(self, count: int) -> int:
        """Return a uniformly distributed number below `2**count`."""

    def in_thread(self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Start a blocking call outside the event loop, and return its future result."""


class RealSystem:
    """The system that this process runs on."""

    monotonic_s = staticmethod(time.monotonic)
    thread_cpu_s = staticmethod(time.thread_time)

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def boottime_ns(self) -> int:
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def boot_id(self) -> str:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()

    def utc_now(self) -> datetime:
        return datetime.now(UTC)

    def random_bits(self, count: int) -> int:
        return secrets.randbits(count)

    def in_thread(self, call: Callable[[], T]) -> asyncio.Future[T]:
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


def in_thread(call: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    """Start a blocking call outside the event loop, and return its future result; cancelling does not stop the call."""
    return SYSTEM.get().in_thread(partial(call, *arguments))
