"""Several processes that probe: a process that ends or hangs is never taken for a failure of its servers."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta

import pytest

from lab.eventually import eventually
from lab.nodes.processes import children_of
from services.discovery.core.model import PoolState, ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.schedule import Pool, Rank, Slot
from services.discovery.probe.worker_prober import MANY_SERVERS, WorkerProber
from services.shared.runtime.clock import boottime_ns, utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

SERVERS = [InstanceKey("127.0.0.1", port) for port in (1, 2, 3, 4)]
"""Nothing listens there: a probe by another process fails, and one by `Local` succeeds."""


class ShiftedClock:
    """The real clock, which a test can set forward."""

    def __init__(self) -> None:
        self.ahead_s = 0

    def boottime_ns(self) -> int:
        return boottime_ns() + self.ahead_s * 10**9

    def utc_now(self) -> datetime:
        return utc_now() + timedelta(seconds=self.ahead_s)


class Local:
    """Stands for the probes of this process: every server responds."""

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: Slot, on_long: Callable[[], None]
    ) -> ProbeResult:
        return ProbeResult(key, depth, Instance(key), boottime_ns(), boottime_ns(), utc_now())

    def prioritize(self, key: InstanceKey, slot: Slot) -> None: ...
    def forget(self, key: InstanceKey) -> None: ...
    def pools(self) -> list[PoolState]:
        return []

    async def close(self) -> None: ...


async def failures(
    prober: WorkerProber, servers: Sequence[InstanceKey] = SERVERS, depth: ProbeDepth = ProbeDepth.ROUTINE
) -> int:
    """Probe servers at once; return how many probes failed, which are those of another process."""
    slot, deadline = Slot(Pool.ROUTINE, Rank.LEAF), timedelta(seconds=5)
    probes = (prober.probe(key, depth, deadline, slot, lambda: None) for key in servers)
    return sum(isinstance(each.outcome, ProbeFailure) for each in await asyncio.gather(*probes))


@asynccontextmanager
async def probing(clock: ShiftedClock) -> AsyncIterator[WorkerProber]:
    prober = WorkerProber(Local(), clock, lambda *_: None, 1)
    try:
        await eventually(lambda: all_fail(prober), within=20)
        yield prober
    finally:
        await prober.close()


async def all_fail(prober: WorkerProber) -> bool:
    return await failures(prober) == len(SERVERS)


@pytest.mark.parametrize("by", [signal.SIGKILL, signal.SIGSTOP])
async def test_servers_of_a_process_that_ends_or_hangs_are_probed_here_until_it_is_replaced(
    by: signal.Signals,
) -> None:
    clock = ShiftedClock()
    async with probing(clock) as prober:
        (first,) = children_of(os.getpid(), "probe.worker")
        os.kill(first, by)
        pending = asyncio.create_task(failures(prober))
        await asyncio.sleep(0)
        clock.ahead_s += 6
        # A last sign of life may be read after the shift; then the silence has to pass in real time.
        assert await asyncio.wait_for(pending, 30) == 0
        await eventually(lambda: all_fail(prober), within=20)
        assert children_of(os.getpid(), "probe.worker") not in ([first], [])
    assert children_of(os.getpid(), "probe.worker") == []


async def test_servers_that_were_read_before_the_fleet_needed_processes_move_at_their_next_full_probe() -> None:
    first = [InstanceKey(f"127.1.{number // 250}.{1 + number % 250}", 1) for number in range(MANY_SERVERS)]
    prober = WorkerProber(Local(), ShiftedClock(), lambda *_: None, None)
    try:
        assert await failures(prober, first, ProbeDepth.FULL) == 0
        await eventually(lambda: all_fail(prober), within=20)
        assert await failures(prober, first) == 0
        await eventually(lambda: failures(prober, first[:1], ProbeDepth.FULL), within=20)
        assert await failures(prober, first) == 1
    finally:
        await prober.close()
