"""`python -m services.discovery.probe.worker`: probes servers for the process that started it, over a socket.

The socket is the standard input; the process ends when it is closed. Settings and the password come from the same
environment and files as those of discovery.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from services.discovery.core.model import ProbeFailure
from services.discovery.core.schedule import NoSlot
from services.discovery.probe.prober import PymysqlProber
from services.discovery.probe.worker_messages import (
    ALIVE_S,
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
    encode,
)
from services.discovery.probe_calls import not_understood
from services.discovery.settings import DiscoverySettings
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.settings import start_service

log = logging.getLogger(__name__)

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_NOTHING: Final = msgspec.Raw(encode(None))


class _SetClock:
    """The clock of the process that started this one."""

    def __init__(self) -> None:
        self.offset_us = 0

    def boottime_ns(self) -> int:
        return boottime_ns()

    def utc_now(self) -> datetime:
        return _EPOCH + timedelta(microseconds=boottime_ns() // 1000 + self.offset_us)


class ProbeWorker:
    """Executes the orders of discovery. Bound to the running event loop."""

    def __init__(self, settings: DiscoverySettings) -> None:
        """Create the prober; raise `OSError` if the password or a certificate cannot be read."""
        self._clock = _SetClock()
        self._prober = PymysqlProber(
            settings.probe_connection(),
            settings.pool_sizes,
            self._clock,
            lambda key, cause: self._link.send(Signal(key, cause)),
        )
        self._ended = asyncio.Event()
        self._link: Link[Report, Order] = Link(Order, self._execute, self._ended.set)  # type: ignore[arg-type]
        self._running: set[asyncio.Task[None]] = set()

    async def serve(self, orders: socket.socket) -> None:
        """Probe until the socket is closed."""
        await asyncio.get_running_loop().create_unix_connection(lambda: self._link, sock=orders)
        while not self._ended.is_set():
            self._link.send(Alive(tuple(self._prober.pools())))
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ended.wait(), ALIVE_S)
        await self._prober.close()

    def _execute(self, order: Order) -> None:
        match order:
            case Probe():
                running = asyncio.create_task(self._probe(order))
                self._running.add(running)
                running.add_done_callback(self._running.discard)
            case Hurry():
                self._prober.prioritize(order.key, order.slot)
            case Forget():
                self._prober.forget(order.key)
            case SetClock():
                self._clock.offset_us = order.offset_us

    async def _probe(self, order: Probe) -> None:
        number, started_ns = order.number, self._clock.boottime_ns()
        failure: ProbeFailure | None = None
        try:
            deadline = timedelta(seconds=order.deadline_s)
            result = await self._prober.probe(
                order.key, order.depth, deadline, order.slot, lambda: self._link.send(Long(number))
            )
            times = (result.started_ns, result.finished_ns, result.finish_time)
            if not isinstance(result.outcome, ProbeFailure):
                instance = msgspec.Raw(encode(result.outcome))
                self._link.send(Result(number, instance, None, *times, result.gaps, result.peer))
                return
            failure = result.outcome
        except NoSlot:
            self._link.send(NotStarted(number))
            return
        except Exception as error:
            log.exception("discovery.probe_broken", extra={"instance": str(order.key)})
            failure, times = not_understood(error), (started_ns, self._clock.boottime_ns(), self._clock.utc_now())
        self._link.send(Result(number, _NOTHING, failure, *times, (), ""))


async def _serve(settings: DiscoverySettings) -> None:
    await ProbeWorker(settings).serve(socket.socket(fileno=os.dup(sys.stdin.fileno())))


def main() -> int:
    """Probe until the standard input is closed; return the exit code."""
    # An interrupt from the keyboard is for discovery, which then ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    settings = start_service(DiscoverySettings, "discovery")
    tune_for_latency()
    asyncio.run(_serve(settings))
    return 0


if __name__ == "__main__":
    sys.exit(main())
