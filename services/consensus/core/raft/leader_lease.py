"""The leader lease, the clock rates that it relies on, and linearizable reads without it.

The lease (rules L1-L4) is the time in which no other member can be elected. Every response proves that its sender
promised, at some time after `sent_at`, to vote for no other member for a time P. The rates of its clock and of this one
differ by at most ρ, so on this clock the promise lasts at least until `sent_at + P * (1 - ρ) / (1 + ρ)`, less a margin
ε. The lease lasts as long as the promises of a majority.

The rates are compared with this bound continuously (L5). A peer reads its clock at some moment between the
sending of a heartbeat and the arrival of the answer. Two such readings half a minute apart bound its rate from both
sides; the shorter the round trips, the narrower.

A linearizable read (Raft thesis, section 6.4) records the commit index. It is answered once a majority has answered a
round of heartbeats that started after it: that proves that no other leader had committed anything before the read
arrived. One round confirms all waiting reads.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from services.consensus.core.raft.model import CoreSettings
from services.consensus.core.raft.outputs import LeaderLease, ReadOutcome, ReadResult

_MILLION: Final = 1_000_000


class LeaseClock:
    """Computes the lease of one term."""

    def __init__(self, settings: CoreSettings, term: int) -> None:
        """Start without a lease; its number begins with the term, so that it also grows across restarts (L3)."""
        self._settings = settings
        self.lease = LeaderLease(term, term << 32, 0)

    def end(self) -> LeaderLease:
        """End the lease; it may become valid again under a higher number (L3)."""
        self.lease = LeaderLease(self.lease.term, self.lease.seq, 0)
        return self.lease

    def promise_end(self, sent_at: int, promise_ns: int, now: int) -> int:
        """Return the end of the promise in a response. Its time of arrival, `now`, does not count as proof."""
        del now
        drift = self._settings.clock_drift_ppm
        return sent_at + promise_ns * (_MILLION - drift) // (_MILLION + drift) - self._settings.lease_margin

    def extend(self, valid_until: int, now: int) -> LeaderLease:
        """Extend the lease to the time up to which a majority has promised; it is never shortened."""
        if valid_until > max(now, self.lease.valid_until):
            seq = self.lease.seq if self.lease.valid_at(now) else self.lease.seq + 1  # It had lapsed (L3).
            self.lease = LeaderLease(self.lease.term, seq, valid_until)
        return self.lease


_SECOND: Final = 1_000_000_000
WINDOW_NS: Final = 30 * _SECOND
SETTLE_NS: Final = 2 * _SECOND
"""At both ends of a window the reading with the shortest round trip within this time counts."""


@dataclass(frozen=True, slots=True)
class ClockReading:
    """A reading of a peer's clock, made between `sent_at` and `arrived_at` of the local clock; all in nanoseconds."""

    sent_at: int
    arrived_at: int
    clock: int

    @property
    def width(self) -> int:
        """Uncertainty of the time of the reading."""
        return self.arrived_at - self.sent_at


class ClockRate:
    """The rate of one peer's clock in the newest window.

    Attributes:
        ppm: Estimate of how much faster it runs than the local clock, in millionths; None during the first window.
        differs_ppm: Lower bound of the difference, for any network delays; never negative.
    """

    def __init__(self) -> None:
        self.ppm: int | None = None
        self.differs_ppm = 0
        self._first: ClockReading | None = None
        self._last: ClockReading | None = None
        self._began = 0

    def observe(self, reading: ClockReading) -> None:
        """Add a reading; readings must be added in the order of their arrival."""
        if self._first is None or reading.clock < self._first.clock:  # Its host was restarted.
            self._begin(reading)
            return
        age = reading.arrived_at - self._began
        if age < SETTLE_NS:
            self._first = min(self._first, reading, key=lambda one: one.width)
        elif age >= WINDOW_NS:
            self._last = reading if self._last is None else min(self._last, reading, key=lambda one: one.width)
            if age >= WINDOW_NS + SETTLE_NS:
                self._fit(self._first, self._last)
                self._begin(reading)

    def interrupted(self) -> None:
        """Discard earlier readings, because the peer may return on another host; the last result is kept."""
        self._first = None

    def _begin(self, reading: ClockReading) -> None:
        self._first, self._last, self._began = reading, None, reading.arrived_at

    def _fit(self, first: ClockReading, last: ClockReading) -> None:
        elapsed = last.clock - first.clock
        slowest = elapsed * _MILLION // (last.arrived_at - first.sent_at) - _MILLION
        fastest = elapsed * _MILLION // max(1, last.sent_at - first.arrived_at) - _MILLION
        self.ppm = (slowest + fastest) // 2
        self.differs_ppm = max(0, slowest, -fastest)


class ReadRounds:
    """Reads that wait until the leader is confirmed."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int]] = []  # (waiter, commit index at its arrival), no round started since.
        self._in_round: deque[tuple[int, list[tuple[int, int]]]] = deque()

    @property
    def needs_round(self) -> bool:
        """True when a read waits for a round and no other round is running."""
        return bool(self._waiting) and not self._in_round

    def add(self, waiter: int, commit_index: int) -> None:
        self._waiting.append((waiter, commit_index))

    def round_begun(self, number: int) -> None:
        """Record the start of a round of heartbeats, which confirms every earlier read."""
        if self._waiting:
            self._in_round.append((number, self._waiting))
            self._waiting = []

    def confirmed(self, number: int) -> list[ReadResult]:
        """Return the reads that a majority's response to a round confirms."""
        ready: list[ReadResult] = []
        while self._in_round and self._in_round[0][0] <= number:
            reads = self._in_round.popleft()[1]
            ready.extend(ReadResult(waiter, ReadOutcome.READY, index) for waiter, index in reads)
        return ready

    def close(self) -> list[ReadResult]:
        """Return every waiting read as failed: leadership is lost."""
        reads = [read for _, batch in self._in_round for read in batch] + self._waiting
        self._in_round.clear()
        self._waiting = []
        return [ReadResult(waiter, ReadOutcome.NOT_LEADER) for waiter, _ in reads]
