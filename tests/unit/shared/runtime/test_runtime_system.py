"""The port to the operating system."""

import asyncio
import random
import threading
from datetime import UTC, datetime

from services.shared.runtime.clock import utc_now, wall_clock_ms
from services.shared.runtime.system import SYSTEM, RealSystem, in_thread, new_uuid, random_fraction

THEN = datetime(2001, 9, 9, 1, 46, 40, 123_999, UTC)


class SeededSystem(RealSystem):
    """A system with stopped clocks and seeded randomness."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._random = random.Random(seed)

    def random_bits(self, count: int) -> int:
        return self._random.getrandbits(count)

    def utc_now(self) -> datetime:
        return THEN


async def observed(seed: int) -> tuple[object, ...]:
    """Return what a task sees after its parent has set a system."""

    async def child() -> tuple[object, ...]:
        return utc_now(), wall_clock_ms(), new_uuid(), random_fraction()

    SYSTEM.set(SeededSystem(seed))
    return await asyncio.create_task(child())


async def test_tasks_inherit_their_system_and_other_tasks_keep_theirs() -> None:
    first, again, other = await asyncio.gather(observed(1), observed(1), observed(2))
    assert first == again != other
    assert first[:2] == (THEN, 1_000_000_000_123)
    assert utc_now() > THEN


def test_real_ids_are_distinct_uuids_of_version_4() -> None:
    ids = {new_uuid() for _ in range(100)}
    assert len(ids) == 100
    assert {one.version for one in ids} == {4}


async def test_real_system_runs_a_blocking_call_in_another_thread() -> None:
    assert await in_thread(threading.get_ident) != threading.get_ident()
