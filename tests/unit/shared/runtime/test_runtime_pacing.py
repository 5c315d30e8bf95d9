"""Long work lets other tasks run."""

import asyncio
from collections.abc import Generator

from services.shared.runtime.pacing import SLICE_S, finish_paced, paced
from services.shared.runtime.system import SYSTEM, RealSystem


async def test_other_tasks_run_after_each_slice_and_not_in_between() -> None:
    system, order = RealSystem(), []
    system.monotonic_s = lambda: sum(isinstance(entry, int) for entry in order) * 0.6 * SLICE_S
    token = SYSTEM.set(system)
    try:
        async for number in paced(range(4)):
            order.append(number)
            if number % 2 == 0:
                asyncio.get_running_loop().call_soon(order.append, "other")
    finally:
        SYSTEM.reset(token)

    assert order == [0, 1, "other", 2, 3, "other"]


async def test_other_tasks_run_between_the_stages_of_a_generator() -> None:
    system, order = RealSystem(), []
    system.monotonic_s = lambda: len(order) * SLICE_S

    def stages() -> Generator[None, None, str]:
        order.append("first")
        asyncio.get_running_loop().call_soon(order.append, "other")
        yield
        order.append("second")
        return "result"

    token = SYSTEM.set(system)
    try:
        assert await finish_paced(stages()) == "result"
    finally:
        SYSTEM.reset(token)

    assert order == ["first", "other", "second"]
