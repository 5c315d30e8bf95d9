"""Limits the time of dry runs, which take milliseconds each."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from services.shared.runtime.clock import monotonic_s

SHARE: Final = 0.05
"""The share of the elapsed time by which a budget grows."""
BURST_S: Final = 0.5
"""The capacity of a budget. A new budget is full."""


class Budget:
    """A token bucket of time. Work may overdraw it, because its cost is known only afterwards."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        """Create a full budget; `clock_s` measures the cost of work."""
        self._clock_s = clock_s
        self._left_s, self._refill_time_s = BURST_S, monotonic_s()

    def has_more_than(self, reserve_s: float) -> bool:
        """Return whether more than `reserve_s` is left."""
        now_s = monotonic_s()
        self._left_s = min(BURST_S, self._left_s + (now_s - self._refill_time_s) * SHARE)
        self._refill_time_s = now_s
        return self._left_s > reserve_s

    @contextmanager
    def charged(self) -> Iterator[None]:
        """Charge the time of a block, which must not await."""
        start_s = self._clock_s()
        try:
            yield
        finally:
            self._left_s -= self._clock_s() - start_s
