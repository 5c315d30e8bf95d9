"""Probes servers over one persistent connection each; an event loop watches all sockets, and pools limit the probes.

A probe that repeats the previous queries over an open connection needs no thread: the event loop sends them, and reads
the response when it has arrived. All other cases (a new connection, a partial response, an error, a second query) are
passed to a thread, which continues with the data received so far.

A probe always ends by its deadline: the deadline returns a result immediately and shuts down the socket, which ends the
wait of the thread. If the thread still hangs, for example in a name lookup, it keeps its slot in the pool until it
returns, and its server is not probed in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Final

from services.discovery.core.model import PoolState, ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.schedule import LONG_S, LONGEST_WAIT_S, PLACES_ASIDE, NoSlot, Pool, ProbePools, Slot
from services.discovery.ports import Clock
from services.discovery.probe.idle_watch import IdleWatch
from services.discovery.probe.session import ServerReading, Session
from services.discovery.probe.threads import ProbeThreads
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, SuspicionCause


@dataclass(eq=False)
class _Wait:
    """A probe that waits for a slot.

    Attributes:
        turn: Done when it has a slot.
        limit: The timeout of the wait.
        since_s: Loop time at the start of the wait.
    """

    turn: asyncio.Future[None]
    limit: asyncio.Timeout
    since_s: float


@dataclass(eq=False, slots=True)
class _Running:
    """A running probe.

    Attributes:
        outcome: Done when the probe has ended or its deadline has passed.
        in_thread: A thread reads the response; otherwise the event loop waits for it.
        returned: Later probes of the same server, which wait for the thread.
        timer: The timer of its deadline; None = it was cancelled.
        progress: The progress of the session when the probe began, or its deadline was last extended.
        more: How often the deadline may still be extended while the server responds.
    """

    session: Session
    depth: ProbeDepth
    outcome: asyncio.Future[ServerReading]
    in_thread: bool = False
    returned: list[asyncio.Future[ServerReading]] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None
    progress: int = 0
    more: int = 10

    def end_timer(self) -> None:
        """Cancel the timer."""
        if self.timer is not None:
            self.timer.cancel()


_EXTENSION_S: Final = 0.5
"""A server that has completed a response, or sent 64 KiB of a long one, since the last extension is not hanging. A GTID
set of 5 MB is part of four responses of a probe, and costs MySQL 9.7 0.07 s of CPU time each, which takes several times
longer on a busy machine. A server that sends a few bytes now and then may do so in order to delay a verdict."""
HANGS: Final = ServerReading(ProbeFailure(FailureKind.TIMEOUT, 0, "an earlier probe still hangs"))
"""The result of a probe while the previous one still occupies the thread of the same server."""


class PymysqlProber:
    """A `Prober` that uses PyMySQL. Bound to the running event loop."""

    def __init__(
        self,
        connection: ConnectionSettings,
        sizes: Mapping[Pool, int],
        clock: Clock,
        on_signal: Callable[[InstanceKey, SuspicionCause], None],
    ) -> None:
        """Create a prober without connections.

        Args:
            sizes: Maximum number of concurrent probes in each pool.
            on_signal: Called in the loop when a server closes an idle connection or sends data without a request.
        """
        self._connection = connection
        self._clock = clock
        self._on_signal = on_signal
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[InstanceKey, Session] = {}
        self._watched: dict[InstanceKey, tuple[int, int]] = {}  # Descriptor, and connection number in the session.
        self._reading: dict[InstanceKey, _Running] = {}
        self._idle = IdleWatch(self._loop, self._on_end, self._on_data)
        self._pools = ProbePools(sizes)
        self._columns = Columns()
        self._waits: dict[InstanceKey, _Wait] = {}
        self._threads: ProbeThreads[ServerReading] = ProbeThreads(sum(sizes.values()) + PLACES_ASIDE, "probe")

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: Slot, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Probe a server; see `ports.Prober.probe`."""
        hung = self._reading.get(key)
        if hung is None:
            await self._enter(key, slot)
        started_ns = self._clock.boottime_ns()
        outcome: asyncio.Future[ServerReading] = self._loop.create_future()
        deadline_s = deadline.total_seconds()
        if hung is None:
            self._limit(running := self._read(key, depth, outcome), deadline_s, on_long)
        else:
            on_long()
            running = _Running(hung.session, depth, outcome)
            hung.returned.append(outcome)
            running.timer = self._loop.call_later(deadline_s, _end, outcome, HANGS)
        try:
            reading = await outcome
        finally:
            running.end_timer()
        times = (started_ns, self._clock.boottime_ns(), self._clock.utc_now())
        return ProbeResult(key, depth, reading.outcome, *times, gaps=reading.gaps, peer=reading.peer)

    def prioritize(self, key: InstanceKey, slot: Slot) -> None:
        """Raise the priority of a waiting probe; see `ports.Prober.prioritize`."""
        wait = self._waits.get(key)
        if wait is None or wait.turn.done():
            return
        if self._pools.ask(key, slot):
            wait.turn.set_result(None)
        ends = wait.limit.when()
        sooner = self._loop.time() + LONGEST_WAIT_S[slot.pool]
        if ends is not None and sooner < ends:
            wait.limit.reschedule(sooner)

    async def _enter(self, key: InstanceKey, slot: Slot) -> None:
        if self._pools.ask(key, slot):
            return
        wait = _Wait(self._loop.create_future(), asyncio.timeout(LONGEST_WAIT_S[slot.pool]), self._loop.time())
        self._waits[key] = wait
        try:
            async with wait.limit:
                await wait.turn
        except BaseException as error:
            self._leave(key)
            if isinstance(error, TimeoutError):
                raise NoSlot(key) from None
            raise
        finally:
            del self._waits[key]

    def _leave(self, key: InstanceKey) -> None:
        self._admit(self._pools.leave(key))

    def _admit(self, keys: Iterable[InstanceKey]) -> None:
        for admitted in keys:
            turn = self._waits[admitted].turn
            if not turn.done():
                turn.set_result(None)

    def _read(self, key: InstanceKey, depth: ProbeDepth, outcome: asyncio.Future[ServerReading]) -> _Running:
        session = self._sessions.get(key)
        if session is None:
            session = self._sessions[key] = Session(key, self._connection, self._clock, self._columns)
        session.begin()
        running = self._reading[key] = _Running(session, depth, outcome, progress=session.progress)
        if not session.ask(depth):
            self._read_in_thread(running)
        return running

    def _read_in_thread(self, running: _Running) -> None:
        running.in_thread = True
        self._threads.submit(partial(running.session.read, running.depth), partial(self._note_end, running))

    def _on_data(self, session: Session) -> None:
        """Read data that a server has sent, unless a thread is already reading it."""
        running = self._reading.get(session.key)
        if running is None or running.in_thread or running.session is not session:
            return
        try:
            reading: ServerReading | Exception | None = session.answer(running.depth)
        except Exception as error:  # noqa: BLE001  It is reported like that of a thread.
            reading = error
        if reading is not None:
            self._note_end(running, reading)
        elif not session.is_unanswered:
            self._read_in_thread(running)

    def _limit(self, running: _Running, deadline_s: float, on_long: Callable[[], None]) -> None:
        """Start the timer for a long probe, which later becomes that of the deadline; most probes end before."""
        first_s = min(LONG_S, deadline_s)
        running.timer = self._loop.call_later(first_s, self._on_long_running, running, first_s, deadline_s, on_long)

    def _on_long_running(
        self, running: _Running, first_s: float, deadline_s: float, on_long: Callable[[], None]
    ) -> None:
        self._on_data(running.session)  # A response shorter than the last one may have arrived without a callback.
        if running.outcome.done():
            return
        on_long()
        if self._reading.get(running.session.key) is running:
            key = running.session.key
            # Only probes that occupy a thread count outside the pools.
            self._admit(self._pools.set_aside(key) if running.in_thread else self._pools.leave(key))
        running.timer = self._loop.call_later(deadline_s - first_s, self._time_out, running, deadline_s)

    def _time_out(self, running: _Running, deadline_s: float) -> None:
        """Let a probe fail at its deadline, regardless of its thread, unless the server is responding."""
        progress = running.session.progress
        if running.more > 0 and progress > running.progress:
            running.more -= 1
            running.progress = progress
            running.timer = self._loop.call_later(_EXTENSION_S, self._time_out, running, deadline_s)
            return
        problem = f"no answer within {deadline_s * 1000:.0f} ms"
        _end(running.outcome, ServerReading(ProbeFailure(FailureKind.TIMEOUT, 0, problem)))
        if self._reading.get(running.session.key) is running:
            self._abort(running)

    def _abort(self, running: _Running) -> None:
        """Abort a probe; its thread, if any, returns shortly afterwards."""
        if running.in_thread:
            running.session.abort()
        else:
            running.session.close()
            self._note_end(running, HANGS)

    def _note_end(self, running: _Running, reading: ServerReading | Exception) -> None:
        """Finish a probe: release its slot, and watch its connection."""
        session = running.session
        self._leave(session.key)
        del self._reading[session.key]
        _end(running.outcome, reading)
        for waiting in running.returned:
            _end(waiting, HANGS)
        if self._sessions.get(session.key) is session:
            self._watch(session)
        else:  # The server was forgotten during the probe.
            session.close()

    def pools(self) -> list[PoolState]:
        """Return the state of each pool."""
        now_s = self._loop.time()
        waited = {key: timedelta(seconds=now_s - wait.since_s) for key, wait in self._waits.items()}
        return [self._pools.state(pool, waited) for pool in Pool]

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server."""
        session = self._sessions.pop(key, None)
        if session is None:
            return
        self._unwatch(session)
        running = self._reading.get(key)
        if running is not None:
            self._abort(running)
        else:
            session.close(politely=True)

    async def close(self) -> None:
        """Stop all probes and close all connections."""
        for key in list(self._sessions):
            self.forget(key)
        self._threads.close()
        self._idle.close()

    def _watch(self, session: Session) -> None:
        """Watch the connection of a session if it is new."""
        watched = (session.descriptor, session.connection_count)
        if watched != self._watched.get(session.key):
            self._watched[session.key] = watched
            if session.descriptor >= 0:
                self._idle.add(session.descriptor, session)

    def _unwatch(self, session: Session) -> None:
        descriptor, number = self._watched.pop(session.key, (-1, 0))
        if number == session.connection_count and session.descriptor == descriptor:
            self._idle.drop(descriptor)

    def _on_end(self, session: Session, descriptor: int) -> None:
        """Handle a closed connection: discard an idle one; a running probe detects it itself."""
        if session.key in self._reading:
            self._watched.pop(session.key, None)  # If the end was not read yet, it is reported again.
            self._on_data(session)
            return
        if session.descriptor != descriptor:
            return
        cause = session.why_readable()
        session.close()
        self._on_signal(session.key, cause)


def _end(outcome: asyncio.Future[ServerReading], reading: ServerReading | Exception) -> None:
    if outcome.done():
        return
    if isinstance(reading, Exception):
        outcome.set_exception(reading)
    else:
        outcome.set_result(reading)
