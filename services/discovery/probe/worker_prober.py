"""Lets several processes probe a large fleet, while this one keeps the topology.

Each server belongs to one process. While that is not ready (it starts, or it has ended and is started again), its
servers are probed in this process, as in a small fleet. So the end of a process never counts as a failure of servers.

Servers that were read before the fleet needed processes move at their next full probe. A move takes a new login and a
full probe, and would repeat a fifth of the first round of 10,000 servers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from typing import Final

from services.discovery.core.model import PoolState, ProbeDepth, ProbeResult
from services.discovery.core.schedule import NoSlot, Slot
from services.discovery.ports import Clock, Prober
from services.discovery.probe.worker_messages import (
    Alive,
    Forget,
    Hurry,
    Link,
    Long,
    NotStarted,
    Order,
    Probe,
    Report,
    Result,
    SetClock,
    Signal,
    decode_instance,
)
from services.shared.runtime.interpreter import PYTHON
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, SuspicionCause

log = logging.getLogger(__name__)

MANY_SERVERS: Final = 2000
"""From this size of the fleet on, processes are started automatically. Below, one process needs less in total."""
MOST_AUTOMATIC: Final = 4
"""Maximum number of processes that are started automatically: enough for 20,000 servers."""
_PAUSED_NS: Final = 1_000_000_000
"""After a longer silence a process was stopped, or got no processor time. Deadlines that passed meanwhile say nothing
about the servers."""
_DEAD_AFTER_S: Final = 5.0
"""A process that has been silent for this long is killed."""
_STARTED_AFTER_S: Final = 60.0
"""The same for a process that is starting, which takes a second on an idle machine."""
_CLOSED_AFTER_S: Final = 2.0
"""Time for a process to close its connections to the servers; otherwise each server logs an aborted connection."""
_RESTART_S: Final = 1.0
_CHECK_S: Final = 0.5
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class _WorkerEnded(Exception):
    """The process did not return a result, or one that says nothing about the server."""


class _Worker:
    """A process that probes, and its running probes."""

    def __init__(self, clock: Clock, on_signal: Callable[[InstanceKey, SuspicionCause], None]) -> None:
        self._clock = clock
        self._on_signal = on_signal
        self._number = 0
        self._running: dict[int, tuple[asyncio.Future[Result], Callable[[], None]]] = {}
        self._link: Link[Order, Report] | None = None
        self._heard_ns = 0
        self._paused_ns = 0  # Boot time at the end of its last pause.
        self.pools: Sequence[PoolState] = ()
        self.ready = False

    async def run(self) -> None:
        """Start the process again and again until cancelled."""
        while True:
            try:
                await self._run_once()
            except OSError:
                log.exception("discovery.worker_not_started")
            await asyncio.sleep(_RESTART_S)

    async def _run_once(self) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            command = (*PYTHON, "-m", "services.discovery.probe.worker")
            process = await asyncio.create_subprocess_exec(*command, stdin=theirs.fileno())
        ended = asyncio.Event()
        link: Link[Order, Report] = Link(Report, self._take, ended.set)  # type: ignore[arg-type]
        try:
            await asyncio.get_running_loop().create_unix_connection(lambda: link, sock=ours)
            self._link, self._heard_ns = link, self._clock.boottime_ns()
            await self._watch(link, ended)
            log.warning("discovery.worker_ended", extra={"worker": process.pid})
        finally:
            self._end()
            link.close()
            await _end_process(process)

    async def _watch(self, link: Link[Order, Report], ended: asyncio.Event) -> None:
        """Wait until the process has ended, or has been silent for too long."""
        while not ended.is_set():
            now_ns = self._clock.boottime_ns()
            if now_ns - self._heard_ns > (_DEAD_AFTER_S if self.ready else _STARTED_AFTER_S) * 1e9:
                return
            link.send(SetClock((self._clock.utc_now() - _EPOCH) // timedelta(microseconds=1) - now_ns // 1000))
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_S):
                    await ended.wait()

    def _end(self) -> None:
        self.ready, self._link, self.pools = False, None, ()
        running, self._running = self._running, {}
        for outcome, _ in running.values():
            if not outcome.done():
                outcome.set_exception(_WorkerEnded())

    def _take(self, report: Report) -> None:
        now_ns = self._clock.boottime_ns()
        if now_ns - self._heard_ns > _PAUSED_NS:
            self._paused_ns = now_ns
        self._heard_ns = now_ns
        match report:
            case Result():
                outcome, _ = self._running.pop(report.number, (None, None))
                if outcome is not None and not outcome.done():
                    outcome.set_result(report)
            case Alive():
                self.ready, self.pools = True, report.pools
            case Long():
                if report.number in self._running:
                    self._running[report.number][1]()
            case NotStarted():
                outcome, _ = self._running.pop(report.number, (None, None))
                if outcome is not None and not outcome.done():
                    outcome.set_exception(NoSlot(InstanceKey("", 0)))
            case Signal():
                self._on_signal(report.key, report.cause)

    def send(self, order: Order) -> None:
        """Send an order, unless the process has ended."""
        if self._link is not None:
            self._link.send(order)

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: Slot, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Probe a server; see `ports.Prober.probe`.

        Raises:
            _WorkerEnded: Nothing is known about the server.
        """
        self._number += 1
        number = self._number
        outcome: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._running[number] = (outcome, on_long)
        self.send(Probe(number, key, depth, deadline.total_seconds(), slot))
        try:
            result = await outcome
        finally:
            self._running.pop(number, None)
        failure = result.failure
        if failure is not None and failure.kind is FailureKind.TIMEOUT and result.started_ns < self._paused_ns:
            raise _WorkerEnded
        return ProbeResult(
            key,
            depth,
            failure or decode_instance(result.instance),
            result.started_ns,
            result.finished_ns,
            result.finish_time,
            result.gaps,
            result.peer,
        )


class WorkerProber:
    """A `Prober` that distributes servers to processes. Bound to the running event loop."""

    def __init__(
        self,
        local: Prober,
        clock: Clock,
        on_signal: Callable[[InstanceKey, SuspicionCause], None],
        processes: int | None,
    ) -> None:
        """Create a prober.

        Args:
            on_signal: Called when a server closes an idle connection or sends data without a request.
            processes: The number of processes; 0 = none; None = depends on the size of the fleet, and on the
                processors.
        """
        self._local = local
        self._clock = clock
        self._on_signal = on_signal
        self._automatic = processes is None
        self._workers: list[_Worker] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._places: dict[InstanceKey, _Worker | None] = {}  # Where each server was probed last; None = here.
        self._staying: set[InstanceKey] = set()  # Those that are probed here until their next full probe.
        self._start(processes or 0)

    def _start(self, count: int) -> None:
        for _ in range(count):
            worker = _Worker(self._clock, self._on_signal)
            self._workers.append(worker)
            self._tasks.append(asyncio.create_task(worker.run()))

    def _place(self, key: InstanceKey, depth: ProbeDepth) -> _Worker | None:
        """Return the process that probes a server now; one that did so before closes its connection."""
        before = self._places.get(key)
        if not self._workers:
            self._places[key] = None
            if self._automatic and len(self._places) >= MANY_SERVERS:
                self._start(min(max(len(os.sched_getaffinity(0)) - 1, 1), MOST_AUTOMATIC))
                self._staying = set(self._places)
            return None
        if key in self._staying and depth is not ProbeDepth.FULL:
            return None
        self._staying.discard(key)
        worker: _Worker | None = self._workers[
            zlib.crc32(b"%b:%d" % (key.host.encode(), key.port)) % len(self._workers)
        ]
        if worker is not None and not worker.ready:
            worker = None
        if worker is not before or key not in self._places:
            self._forget_at(before, key)
            self._places[key] = worker
        return worker

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: Slot, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Probe a server; see `ports.Prober.probe`."""
        while (worker := self._place(key, depth)) is not None:
            try:
                return await worker.probe(key, depth, deadline, slot, on_long)
            except _WorkerEnded:
                continue
        return await self._local.probe(key, depth, deadline, slot, on_long)

    def prioritize(self, key: InstanceKey, slot: Slot) -> None:
        """Raise the priority of a waiting probe; see `ports.Prober.prioritize`."""
        worker = self._places.get(key)
        if worker is None:
            self._local.prioritize(key, slot)
        else:
            worker.send(Hurry(key, slot))

    def pools(self) -> Sequence[PoolState]:
        """Return the state of each pool, summed over all processes."""
        states = (self._local.pools(), *(worker.pools for worker in self._workers))
        return [_sum_pools([state for state in pool if state is not None]) for pool in zip_longest(*states)]

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server."""
        self._staying.discard(key)
        self._forget_at(self._places.pop(key, None), key)

    def _forget_at(self, worker: _Worker | None, key: InstanceKey) -> None:
        if worker is None:
            self._local.forget(key)
        else:
            worker.send(Forget(key))

    async def close(self) -> None:
        """Stop all probes and processes, and close all connections."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._local.close()


async def _end_process(process: asyncio.subprocess.Process) -> None:
    """Wait until a process has ended after its socket was closed, or kill it."""
    try:
        async with asyncio.timeout(_CLOSED_AFTER_S):
            await process.wait()
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _sum_pools(pools: Sequence[PoolState]) -> PoolState:
    return PoolState(
        pools[0].name,
        sum(pool.places for pool in pools),
        sum(pool.running for pool in pools),
        sum(pool.waiting for pool in pools),
        max((pool.longest_wait for pool in pools if pool.longest_wait is not None), default=None),
    )
