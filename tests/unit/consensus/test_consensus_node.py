"""What a member is made of runs as long as the member does."""

import asyncio

from lab.eventually import eventually
from services.consensus.node import run_part


async def _fail() -> None:
    raise KeyError("a mistake")


async def test_part_that_fails_stops_the_member() -> None:
    """C4: without its chores a leader would go on leading, and end no lease."""
    halted: list[tuple[int, str]] = []
    run_part(_fail(), lambda exit_code, why: halted.append((exit_code, why)))
    await eventually(lambda: halted, within=5)
    assert halted == [(70, "a task failed: KeyError('a mistake')")]


async def test_part_that_is_ended_or_has_nothing_to_do_stops_nothing() -> None:
    halted: list[tuple[int, str]] = []
    ended = run_part(asyncio.sleep(60), lambda *why: halted.append(why))
    done = run_part(asyncio.sleep(0), lambda *why: halted.append(why))
    ended.cancel()
    await asyncio.wait((ended, done))
    await asyncio.sleep(0)
    assert halted == []
