"""Long work and waits on the event loop, in slices: a large read must not delay a failover, a probe or a lease."""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from typing import Final

from services.shared.runtime.clock import monotonic_s

SLICE_S: Final = 0.02
_PAUSE_S: Final = 0.001
"""Not zero, which allows only one turn of the loop: a call needs many."""


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield items, and let other tasks run after each slice of time. Those tasks must not change `items`."""
    due_s = monotonic_s() + SLICE_S
    for item in items:
        yield item
        if monotonic_s() >= due_s:
            await asyncio.sleep(_PAUSE_S)
            due_s = monotonic_s() + SLICE_S


async def finish_paced[T](stages: Generator[None, None, T]) -> T:
    """Return the result of a generator, and let other tasks run where it yields."""
    results = []

    def run() -> Generator[None]:
        results.append((yield from stages))

    async for _ in paced(run()):
        pass
    return results[0]


async def poll_until(condition: Callable[[], bool], within_s: float, interval_s: float) -> bool:
    """Wait for a condition that no event announces; return whether it was met in time."""
    deadline_s = monotonic_s() + within_s
    while not condition():
        if monotonic_s() >= deadline_s:
            return False
        await asyncio.sleep(interval_s)
    return True
