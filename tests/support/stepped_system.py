"""A system whose clocks move only when a test says so."""

from collections.abc import Iterator
from contextlib import contextmanager

from services.shared.runtime.system import SYSTEM, RealSystem


class SteppedSystem(RealSystem):
    """A process that has started at 2026-01-01 00:00:00 UTC, with its host."""

    def __init__(self) -> None:
        super().__init__()
        self._boottime_ns, self._origin_us = 0, 1_767_225_600 * 10**6
        self.steady_origin_us()

    def boottime_ns(self) -> int:
        return self._boottime_ns

    def wall_origin_us(self) -> int:
        return self._origin_us

    def pass_time(self, elapsed_s: float, *, step_s: float = 0) -> None:
        """Let time pass, and step the wall clock."""
        self._boottime_ns += round(elapsed_s * 1e9)
        self._origin_us += round(step_s * 1e6)


@contextmanager
def stepped_system() -> Iterator[SteppedSystem]:
    """Run the block, and the tasks that it starts, on a new `SteppedSystem`."""
    system = SteppedSystem()
    token = SYSTEM.set(system)
    try:
        yield system
    finally:
        SYSTEM.reset(token)
