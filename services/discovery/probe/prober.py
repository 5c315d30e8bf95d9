"""Probes servers over one persistent connection each; an event loop watches all sockets, and pools limit the probes.

A probe that repeats the previous queries over an open connection needs no thread: the event loop sends them, and reads
the response when it has arrived. All other cases (a new connection, a partial response, an error, a second query) are
passed to a thread, which continues with the data received so far.

A probe always ends by its deadline: the deadline returns a result immediately and shuts down the socket, which ends the
wait of the thread. If the thread still hangs, for example in a name lookup, it keeps its slot in the pool until it
returns, and its server is not probed in the meantime.

The probes of `watch` have neither a task nor a timer of their own. One timer finds those that are overdue. It also
measures how late the event loop runs: that time is no evidence against a server, and does not count towards deadlines.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Final

from services.discovery.core.model import PoolState, ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.scheduling.baseline import Response
from services.discovery.core.scheduling.schedule import (
    MAX_SET_ASIDE,
    MAX_WAIT_S,
    SLOW_PROBE_S,
    NoSlot,
    Pool,
    ProbePools,
    ProbePriority,
)
from services.discovery.ports import Clock, WatchListener
from services.discovery.probe.idle_watch import IdleWatch
from services.discovery.probe.session import ServerReading, Session
from services.discovery.probe.threads import ProbeThreads
from services.shared.mysql.connect import AnswerPending, ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.topology.instance import Instance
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
class _Sent:
    """A probe of `watch`; `late_ns` is the lateness of the event loop at its start."""

    started_ns: int
    late_ns: int
    least: int
    max_wait_s: float
    listener: WatchListener
    is_polled: bool = False


@dataclass(eq=False, slots=True)
class _Running:
    """A running probe.

    Attributes:
        outcome: Done when the probe has ended or its deadline has passed.
        in_thread: A thread reads the response; otherwise the event loop waits for it.
        returned: Later probes of the same server, which wait for the thread.
        timer: The timer of its deadline; None = it was cancelled.
        progress: The progress of the session when the probe began, or its deadline was last extended.
        more: How often the deadline may still be extended, while the server responds or this node is late.
        late_ns: The lateness of the event loop when the probe began, or was last given more time for it.
    """

    session: Session
    depth: ProbeDepth
    outcome: asyncio.Future[ServerReading]
    in_thread: bool = False
    returned: list[asyncio.Future[ServerReading]] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None
    progress: int = 0
    more: int = 10
    late_ns: int = 0

    def end_timer(self) -> None:
        """Cancel the timer."""
        if self.timer is not None:
            self.timer.cancel()


_TICK_NS: Final = 20_000_000
_ON_TIME_NS: Final = 5_000_000
"""A timer may fire this late on an idle machine."""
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
        last_reading: Callable[[InstanceKey], Instance | None] = lambda _: None,
    ) -> None:
        """Create a prober without connections.

        Args:
            sizes: Maximum number of concurrent probes in each pool.
            on_signal: Called in the loop when a server closes an idle connection or sends data without a request.
            last_reading: Returns what is known about a server before its first probe, from the store or another node.
        """
        self._connection = connection
        self._clock = clock
        self._on_signal = on_signal
        self._last_reading = last_reading
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[InstanceKey, Session] = {}
        self._registered: dict[InstanceKey, tuple[int, int]] = {}  # Descriptor, and connection number in the session.
        self._reading: dict[InstanceKey, _Running] = {}
        self._idle = IdleWatch(self._loop, self._on_end, self._on_data)
        self._pools = ProbePools(sizes)
        self._columns = Columns()
        self._waits: dict[InstanceKey, _Wait] = {}
        self._threads: ProbeThreads[ServerReading] = ProbeThreads(sum(sizes.values()) + MAX_SET_ASIDE, "probe")
        self._sent: dict[InstanceKey, _Sent] = {}
        self._handed_over: dict[InstanceKey, _Sent] = {}  # Those that `probe` is about to continue.
        self._tick_ns: int | None = None  # When the timer is due; it runs only while probes do.
        self._earlier_late_ns = 0

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Probe a server; see `ports.Prober.probe`."""
        hung = self._reading.get(key)
        if key in self._sent:
            self._handed_over[key] = self._sent.pop(key)
        called_ns = self._clock.boottime_ns()
        if hung is None:
            await self._enter(key, slot)
        started_ns = self._clock.boottime_ns()
        late_ns, elapsed_s, deadline_s = self._late_ns(started_ns), 0.0, deadline.total_seconds()
        if (sent := self._handed_over.pop(key, None)) is not None:
            if started_ns - sent.started_ns > deadline_s * 1e9:  # Its response would pass for a recent one.
                self._sessions[key].close()
                sent = None
            else:
                depth, elapsed_s = ProbeDepth.ROUTINE, (started_ns - sent.started_ns) / 1e9
                started_ns, late_ns = sent.started_ns, sent.late_ns - (started_ns - called_ns)
        outcome: asyncio.Future[ServerReading] = self._loop.create_future()
        if hung is None:
            running = self._read(key, depth, outcome, None if sent is None else elapsed_s)
            running.late_ns = late_ns
            # The timer for a long probe later becomes that of the deadline; most probes end before.
            first_s = max(min(SLOW_PROBE_S, deadline_s), elapsed_s)
            on_timer = partial(self._on_long_running, running, first_s, deadline_s, on_long)
            running.timer = self._loop.call_later(first_s - elapsed_s, on_timer)
        else:
            on_long()
            running = _Running(hung.session, depth, outcome)
            hung.returned.append(outcome)
            running.timer = self._loop.call_later(deadline_s, _end, outcome, HANGS)
        try:
            reading = await outcome
        finally:
            running.end_timer()
        finished_ns = self._clock.boottime_ns()
        times, late_ns = (started_ns, finished_ns, self._clock.utc_now()), self._late_ns(finished_ns) - late_ns
        return ProbeResult(key, depth, reading.outcome, *times, reading.gaps, reading.peer, late_ns)

    def watch(self, key: InstanceKey, origin: bytes, least: int, max_wait_s: float, listener: WatchListener) -> bool:
        """Send a routine probe whose response is only compared; see `ports.Prober.watch`."""
        session, now_ns = self._sessions.get(key), self._clock.boottime_ns()
        if session is None or key in self._reading or key in self._handed_over or not session.watch(origin):
            return False
        self._sent[key] = _Sent(now_ns, self._late_ns(now_ns), least, max_wait_s, listener)
        return True

    def kept(self, key: InstanceKey) -> list[ProbeResult]:
        """Parse the kept responses of a server; see `ports.Prober.kept`."""
        session = self._sessions.get(key)
        return (
            []
            if session is None or session.baseline is None
            else list(map(session.parse, session.baseline.take_kept_responses()))
        )

    def _compare(self, session: Session) -> None:
        """End a probe of `watch` if its response is complete."""
        try:
            rows = session.peek()
        except AnswerPending:
            return
        sent, baseline, now_ns = self._sent[session.key], session.baseline, self._clock.boottime_ns()
        if rows is None or baseline is None:
            self._hand_over(session.key, has_changed=False)
            return
        response = Response(rows, sent.started_ns, now_ns, self._clock.utc_now(), self._late_ns(now_ns) - sent.late_ns)
        if baseline.keep_if_unchanged(response, sent.least):
            session.discard()
            del self._sent[session.key]
            sent.listener.note_unchanged(session.key, response, baseline.newest)
        else:
            self._hand_over(session.key, has_changed=True)

    def _hand_over(self, key: InstanceKey, *, has_changed: bool) -> None:
        sent = self._handed_over[key] = self._sent.pop(key)
        sent.listener.note_other(key, has_changed=has_changed)

    def _late_ns(self, now_ns: int) -> int:
        """Return for how long the event loop has been late in all, and continue to measure that while probes run."""
        if self._tick_ns is None:
            self._tick_ns = now_ns + _TICK_NS
            self._loop.call_later(_TICK_NS / 1e9, self._tick)
        return self._earlier_late_ns + max(now_ns - self._tick_ns - _ON_TIME_NS, 0)

    def _tick(self) -> None:
        now_ns = self._clock.boottime_ns()
        self._earlier_late_ns, self._tick_ns = self._late_ns(now_ns), None
        if not (self._sent or self._reading):
            return
        late_ns = self._late_ns(now_ns)
        for key, sent in list(self._sent.items()):
            waited_s = (now_ns - sent.started_ns - (late_ns - sent.late_ns)) / 1e9
            if key in self._sent and waited_s >= _TICK_NS / 1e9 and not sent.is_polled:
                sent.is_polled = True
                self._compare(self._sessions[key])  # A response shorter than the last one arrives without a callback.
            if key in self._sent and waited_s >= sent.max_wait_s:
                self._hand_over(key, has_changed=False)

    def _excused_s(self, running: _Running) -> float:
        """Return how much more time a probe gets because this node was late; 0 = none."""
        late_ns = self._late_ns(self._clock.boottime_ns())
        if running.more <= 0 or (excused_s := (late_ns - running.late_ns) / 1e9) < SLOW_PROBE_S / 2:
            return 0.0
        running.more, running.late_ns = running.more - 1, late_ns
        return min(excused_s, _EXTENSION_S)

    def prioritize(self, key: InstanceKey, slot: ProbePriority) -> None:
        """Raise the priority of a waiting probe; see `ports.Prober.prioritize`."""
        wait = self._waits.get(key)
        if wait is None or wait.turn.done():
            return
        if self._pools.request_slot(key, slot):
            wait.turn.set_result(None)
        ends = wait.limit.when()
        sooner = self._loop.time() + MAX_WAIT_S[slot.pool]
        if ends is not None and sooner < ends:
            wait.limit.reschedule(sooner)

    async def _enter(self, key: InstanceKey, slot: ProbePriority) -> None:
        if self._pools.request_slot(key, slot):
            return
        wait = _Wait(self._loop.create_future(), asyncio.timeout(MAX_WAIT_S[slot.pool]), self._loop.time())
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
        self._admit(self._pools.release_slot(key))

    def _admit(self, keys: Iterable[InstanceKey]) -> None:
        for admitted in keys:
            turn = self._waits[admitted].turn
            if not turn.done():
                turn.set_result(None)

    def _read(
        self, key: InstanceKey, depth: ProbeDepth, outcome: asyncio.Future[ServerReading], elapsed_s: float | None
    ) -> _Running:
        """Start a probe, or continue one that `watch` has sent `elapsed_s` ago."""
        session = self._sessions.get(key)
        if session is None:
            stored = self._last_reading(key)
            session = self._sessions[key] = Session(key, self._connection, self._clock, self._columns, stored)
        session.begin(elapsed_s or 0.0)
        running = self._reading[key] = _Running(session, depth, outcome, progress=session.progress)
        if elapsed_s is not None:
            self._on_data(session)
        elif not session.ask(depth):
            self._read_in_thread(running)
        return running

    def _read_in_thread(self, running: _Running) -> None:
        running.in_thread = True
        self._threads.submit(partial(running.session.read, running.depth), partial(self._note_end, running))

    def _on_data(self, session: Session) -> None:
        """Read data that a server has sent, unless a thread is already reading it."""
        if session.key in self._sent:
            self._compare(self._sessions[session.key])
            return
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

    def _on_long_running(
        self, running: _Running, first_s: float, deadline_s: float, on_long: Callable[[], None]
    ) -> None:
        self._on_data(running.session)  # A response shorter than the last one may have arrived without a callback.
        if running.outcome.done():
            return
        if excused_s := self._excused_s(running):
            on_timer = partial(self._on_long_running, running, first_s, deadline_s, on_long)
            running.timer = self._loop.call_later(min(excused_s, SLOW_PROBE_S), on_timer)
            return
        on_long()
        if self._reading.get(running.session.key) is running:
            key = running.session.key
            # Only probes that occupy a thread count outside the pools.
            self._admit(self._pools.set_aside(key) if running.in_thread else self._pools.release_slot(key))
        running.timer = self._loop.call_later(deadline_s - first_s, self._time_out, running, deadline_s)

    def _time_out(self, running: _Running, deadline_s: float) -> None:
        """Let a probe fail at its deadline, regardless of its thread, unless the server is responding."""
        progress = running.session.progress
        if running.more > 0 and progress > running.progress:
            running.more -= 1
            running.progress = progress
            running.timer = self._loop.call_later(_EXTENSION_S, self._time_out, running, deadline_s)
            return
        if excused_s := self._excused_s(running):
            running.timer = self._loop.call_later(excused_s, self._time_out, running, deadline_s)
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
            self._register(session)
        else:  # The server was forgotten during the probe.
            session.close()

    def pools(self) -> list[PoolState]:
        """Return the state of each pool."""
        now_s = self._loop.time()
        waited = {key: timedelta(seconds=now_s - wait.since_s) for key, wait in self._waits.items()}
        return [self._pools.get_state(pool, waited) for pool in Pool]

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server."""
        session = self._sessions.pop(key, None)
        if session is None:
            return
        self._sent.pop(key, None)
        self._handed_over.pop(key, None)
        self._unregister(session)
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

    def _register(self, session: Session) -> None:
        """Watch the connection of a session if it is new."""
        watched = (session.descriptor, session.connection_count)
        if watched != self._registered.get(session.key):
            self._registered[session.key] = watched
            if session.descriptor >= 0:
                self._idle.add(session.descriptor, session)

    def _unregister(self, session: Session) -> None:
        descriptor, number = self._registered.pop(session.key, (-1, 0))
        if number == session.connection_count and session.descriptor == descriptor:
            self._idle.drop(descriptor)

    def _on_end(self, session: Session, descriptor: int) -> None:
        """Handle a closed connection: discard an idle one; a running probe detects it itself."""
        if session.key in self._sent:
            self._hand_over(session.key, has_changed=False)
        if session.key in self._reading or session.key in self._handed_over:
            self._registered.pop(session.key, None)  # If the end was not read yet, it is reported again.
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
