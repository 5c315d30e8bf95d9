"""Schedules probes: when each instance is due, and which waiting probe gets the next free slot. Pure.

The intervals have jitter, and backoff for instances that fail, except for primaries and for members that may be down.
If probes start late, this node is overloaded: servers are slow or CPU time is short. Then the intervals of all healthy
replicas grow equally, so that primaries are still probed on time.

Each pool has its own slots, so probes in different pools never wait for each other. Within a pool, a free slot goes to
the probe with the highest rank, then to the one that has waited longest; among healthy replicas, to the one with the
oldest reading, so that an overload delays all of them equally. The last slots are reserved for higher ranks: a hanging
server occupies its slot until the deadline, and a pool full of hanging replicas must still have a slot for a primary. A
probe that takes long gives its slot to the next one and continues outside the pool. Otherwise, servers that start to
hang would block all others in their pool until their deadlines.
"""

from __future__ import annotations

import enum
import heapq
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import islice
from typing import Final

from services.discovery.core.model import PoolState, ProbeFailure
from services.discovery.core.topology.topology import Topology
from services.shared.registry.policy import Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind

_NS: Final = 1_000_000_000
DEAD_POLL_FIRST_NS: Final = _NS
"""First interval after a failed probe: short, to detect a restarted server or a returned former primary soon."""
_GROWTH: Final = 1.5
MAX_STRETCH: Final = 4.0
"""The largest factor by which an overloaded node lengthens the probe interval of healthy replicas."""
_LATE_SHARE: Final = 0.1
"""A probe is late if it starts more than this share of a poll interval after its due time."""
_FASTER, _SLOWER = 0.2, 0.5
"""The rates at which the probe interval of replicas shrinks or grows per round of all on-time or all late probes."""
_AT_EASE: Final = 2.0
"""The faster rate at which lengthened probe intervals return to normal once an overload is clearly over.

It applies when a tenth of the fleet has been probed on time in a row. At the usual rate, `_FASTER`, probe results
stayed old for a minute after an event such as the loss of a data centre.
"""
_MANY: Final = 1000
"""With more servers than this, repeat probes are delayed at startup, so that every server gets its first one sooner."""
MAX_PRIMARIES_PER_S: Final = 300
"""Maximum number of routine probes of healthy primaries per second; with more primaries, their interval grows. A killed
primary is detected by its closed connections, so this delays only the detection of one that hangs."""
MAX_AWAITED_PER_S: Final = 50
"""The total probes per second for cluster members that do not respond.

They get no backoff, because one that restarts writable is a second writer until a probe notices. If there are too many
of them for this rate, their interval grows, at most to that of the usual backoff.
"""
_BATCH, _EARLY_NS, _BATCHED_FLEET = 32, 60_000_000, 200
"""In fleets of 200 servers or more, probes may start up to 60 ms early, to form batches of up to 32.

Batched probes cost less than one wake-up each. Batching never delays a probe.
"""
_DEFAULT_FAILURE_TIMEOUT: Final = Policy().failure_timeout
_FEW: Final = 50
"""The smallest fleet size assumed when late probes lengthen the probe interval, so that one cannot weigh too much."""


_Heap = list[tuple[int, InstanceKey]]


@dataclass(frozen=True, slots=True)
class Pace:
    """The intervals between probes.

    Attributes:
        poll_ns: The interval for an instance that responds.
        primary_poll_ns: The interval for an instance that accepted writes when it was last read, even if it does not
            respond: a hung primary and a returned former primary must be detected soon.
        jitter: Share of an interval by which it varies, 0 to 0.5.
        dead_poll_max_ns: The maximum interval for an instance that does not respond.
    """

    poll_ns: int
    primary_poll_ns: int
    jitter: float
    dead_poll_max_ns: int


class Schedule:
    """Tracks when each server is next due for a probe, in nanoseconds of `CLOCK_BOOTTIME`."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._due_ns: dict[InstanceKey, int] = {}
        self._pause_ns: dict[InstanceKey, int] = {}
        self._failures: dict[InstanceKey, int] = {}
        self._primaries: set[InstanceKey] = set()
        self._awaited: set[InstanceKey] = set()
        self._heaps: tuple[_Heap, _Heap] = ([], [])  # Of other instances, and of primaries.
        self._on_time = 0  # Successive probes that started on time.
        self.stretch = 1.0
        """The factor by which the probe interval of healthy replicas is lengthened under overload; 1 = none."""
        self._starting = True  # Some instances have never been probed: in a large fleet, these come first.

    def pause_ns(self, key: InstanceKey) -> int:
        """Return the planned interval between the last and the next probe of an instance; 0 before the first."""
        return self._pause_ns.get(key, 0)

    def is_primary(self, key: InstanceKey) -> bool:
        """Return whether a server is probed at the shorter interval that is used for primaries."""
        return key in self._primaries

    def note_started(self, now_ns: int) -> None:
        """End the startup phase, in which probe intervals are longer, and move far-off probes to an earlier time."""
        self._starting = False
        for key, due_ns in list(self._due_ns.items()):
            if due_ns - now_ns > self._pace.poll_ns:
                self.at(key, now_ns + int((due_ns - now_ns) / MAX_STRETCH))

    def note_begin(self, key: InstanceKey, begin_ns: int, *, is_overloaded: bool = False) -> None:
        """Record when the probe of a healthy replica began: late starts lengthen probe intervals, others shorten them.

        Call it before `after_probe`. First probes do not count: at startup, all instances are due at once.

        Args:
            is_overloaded: The event loop keeps running late, so the probe counts as late in any case.
        """
        if key not in self._pause_ns:
            return
        late = is_overloaded or begin_ns - self._due_ns.get(key, begin_ns) > _LATE_SHARE * self._pace.poll_ns
        self._on_time = 0 if late else self._on_time + 1
        fleet = max(len(self._due_ns), _FEW)
        faster = _AT_EASE if self._on_time > fleet // 10 else _FASTER
        self.stretch = min(max(self.stretch * (1 + (_SLOWER if late else -faster) / fleet), 1.0), MAX_STRETCH)

    def at(self, key: InstanceKey, due_ns: int) -> None:
        """Schedule the next probe of a server for `due_ns`, replacing any earlier schedule."""
        self._due_ns[key] = due_ns
        heapq.heappush(self._heaps[key in self._primaries], (due_ns, key))

    def after_probe(
        self,
        key: InstanceKey,
        now_ns: int,
        *,
        answered: bool,
        chance: float,
        primary: bool = False,
        awaited: bool = False,
        failure_timeout: timedelta | None = None,
    ) -> None:
        """Schedule the next probe of an instance after a probe.

        Args:
            now_ns: When the probe ended.
            answered: Whether the probe succeeded.
            chance: A uniform random number in 0..1, for the jitter.
            primary: Whether the instance accepted writes when it was last read.
            awaited: Whether the instance is a member of a cluster, and has not responded.
            failure_timeout: For a primary, the failure timeout of its policy.
        """
        failures = 0 if answered else self._failures.get(key, 0) + 1
        self._failures[key] = failures
        (self._primaries.add if primary else self._primaries.discard)(key)
        (self._awaited.add if awaited else self._awaited.discard)(key)
        wait_ns = self._wait_ns(failures)
        if awaited:
            wait_ns = min(wait_ns, max(self._wait_ns(1), len(self._awaited) * _NS // MAX_AWAITED_PER_S))
        if primary:
            shared_ns = len(self._primaries) * _NS // MAX_PRIMARIES_PER_S
            wait_ns = min(wait_ns, max(self._primary_poll_ns(failure_timeout if answered else None), shared_ns))
        if answered and self._starting and len(self._due_ns) > _MANY:
            wait_ns *= MAX_STRETCH
        self._pause_ns[key] = int(wait_ns * (1 + self._pace.jitter * (2 * chance - 1)))
        self.at(key, now_ns + self._pause_ns[key])

    def _primary_poll_ns(self, failure_timeout: timedelta | None) -> float:
        """Return the probe interval of a primary, which adds to the time needed to detect a failure.

        A failure timeout below the default shortens it in proportion: half the timeout gives half the interval.
        """
        share = 1.0 if failure_timeout is None else min(failure_timeout / _DEFAULT_FAILURE_TIMEOUT, 1.0)
        return self._pace.primary_poll_ns * share

    def _wait_ns(self, failures: int) -> float:
        if failures == 0:
            return self._pace.poll_ns * self.stretch
        grown = min(DEAD_POLL_FIRST_NS, self._pace.poll_ns) * _GROWTH ** min(failures - 1, 40)
        return min(grown, max(self._pace.dead_poll_max_ns, self._pace.poll_ns))

    def remove(self, key: InstanceKey) -> None:
        """Stop scheduling probes of a server; do nothing if it is not scheduled."""
        self._due_ns.pop(key, None)
        self._failures.pop(key, None)
        self._pause_ns.pop(key, None)
        self._primaries.discard(key)
        self._awaited.discard(key)

    def take_due(self, now_ns: int, room: int) -> list[InstanceKey]:
        """Return the servers that are due for a probe, primaries first; the caller must reschedule or remove each.

        Args:
            room: Maximum number of primaries, and of other instances; the rest remains due.
        """
        others, primaries = self._heaps
        due = dict.fromkeys(islice(iter(lambda: self._pop_due(primaries, now_ns), None), room))
        while room > 0 and (key := self._pop_due(others, now_ns)) is not None:
            if key not in due:
                due[key] = None
                room -= 1
        if due and len(self._due_ns) >= _BATCHED_FLEET:
            most = min(_BATCH, len(due) + room)
            for heap in (primaries, others):
                while len(due) < most and (key := self._pop_due(heap, now_ns + _EARLY_NS)) is not None:
                    due[key] = None
        return list(due)

    def _pop_due(self, heap: _Heap, now_ns: int) -> InstanceKey | None:
        next_ns = self._first_ns(heap)
        return heapq.heappop(heap)[1] if next_ns is not None and next_ns <= now_ns else None

    def next_due_ns(self) -> int | None:
        """Return when the next probe of any server is due; None = no probe is scheduled."""
        other_ns, primary_ns = map(self._first_ns, self._heaps)
        if other_ns is None or primary_ns is None:
            return primary_ns if other_ns is None else other_ns
        return min(other_ns, primary_ns)

    def _first_ns(self, heap: _Heap) -> int | None:
        while heap and self._due_ns.get(heap[0][1]) != heap[0][0]:  # It was rescheduled or removed.
            heapq.heappop(heap)
        return heap[0][0] if heap else None


class Pool(enum.IntEnum):
    """The classes of server probes, in order of importance, each with its own limit on concurrent probes.

    With separate limits, probes that hang on dead replicas cannot delay the probes of primaries.
    """

    BURST = 0
    """The rapid probes that confirm or refute a suspected failure."""
    PRIMARY = 1
    """Routine probes of primaries, even if the last probe failed."""
    ROUTINE = 2
    """Routine probes of servers other than primaries whose last probe succeeded."""
    SUSPECT = 3
    """Routine probes of servers other than primaries whose last probe failed."""


class Rank(enum.IntEnum):
    """The priority of a server's probe when probes must queue: primaries, then other sources, then the rest."""

    PRIMARY = 0
    """The primary of a cluster, or a server that appears to be one."""
    SOURCE = 1
    """A server that has replicas, but is not a primary."""
    LEAF = 2
    """An instance without replicas."""


LONG_S: Final = 0.1
"""After this many seconds, 100 times the usual duration, a probe no longer counts against the concurrency limit."""
PLACES_ASIDE: Final = 64
"""The most slow probes that may run beyond the concurrency limits: enough if 40 servers per second start to hang."""

MAX_WAIT_S: Final[Mapping[Pool, float]] = {
    Pool.BURST: 0.5,
    Pool.PRIMARY: 5.0,
    Pool.ROUTINE: 60.0,
    Pool.SUSPECT: 15.0,
}
"""By class of probe, the most seconds that a probe queues for its turn before it is given up.

Routine probes may queue for longer than the probe interval: while 10,000 servers are discovered, giving up and queueing
again would cost more CPU time than the probes themselves.
"""


@dataclass(frozen=True, slots=True, order=True)
class Slot:
    """The class (pool) and priority of a probe that queues for its turn to run; of two, the smaller is more urgent.

    Attributes:
        read_s: When the instance was last read, in seconds of wall time; 0 = never.
    """

    pool: Pool
    rank: Rank
    read_s: float = field(default=0.0, compare=False)


class NoSlot(Exception):
    """A probe never started, because too many others were running for too long. This says nothing about the server."""

    def __init__(self, key: InstanceKey) -> None:
        super().__init__(f"the pool for a probe of {key} was full for too long; it will be probed later")


class ProbePools:
    """Limits the number of concurrent server probes in each class (pool), and queues the others by priority."""

    def __init__(self, sizes: Mapping[Pool, int]) -> None:
        """Create the concurrency limits for server probes, with no probe running or queued.

        Args:
            sizes: The most concurrent probes in each class (pool), at least 1.
        """
        self._sizes = dict(sizes)
        self._taken = dict.fromkeys(Pool, 0)
        self._aside: set[InstanceKey] = set()
        self._placed: dict[InstanceKey, Pool] = {}
        self._waiting: dict[InstanceKey, tuple[Slot, int]] = {}
        self._queues: dict[Pool, dict[Rank, list[tuple[float, int, InstanceKey]]]] = {
            pool: {rank: [] for rank in Rank} for pool in Pool
        }
        self._asked = 0

    def ask(self, key: InstanceKey, slot: Slot) -> bool:
        """Return whether the probe of a server may start now; if the concurrency limit is reached, queue it instead.

        A probe that is already waiting keeps the higher of both priorities.
        """
        before = self._waiting.get(key)
        if before is not None and before[0] <= slot:
            return False
        self._waiting.pop(key, None)
        if self._has_room(slot.pool, slot.rank):
            self._take(key, slot.pool)
            return True
        self._asked += 1
        self._waiting[key] = (slot, self._asked)
        since_s = slot.read_s if slot.pool is Pool.ROUTINE else 0.0
        heapq.heappush(self._queues[slot.pool][slot.rank], (since_s, self._asked, key))
        return False

    def state(self, pool: Pool, waited: Mapping[InstanceKey, timedelta]) -> PoolState:
        """Return the concurrency limit, the running and queued probes, and the longest wait of one class of probes.

        Args:
            waited: The waiting time of each waiting probe.
        """
        waiting = [key for key, (slot, _) in self._waiting.items() if slot.pool is pool]
        longest = max((waited[key] for key in waiting if key in waited), default=None)
        return PoolState(pool.name.lower(), self._sizes[pool], self._taken[pool], len(waiting), longest)

    def set_aside(self, key: InstanceKey) -> list[InstanceKey]:
        """Stop counting a slow routine probe against its pool's concurrency limit; return the probes that can start.

        At most `PLACES_ASIDE` probes are exempt at a time.
        """
        pool = self._placed.get(key)
        if pool not in (Pool.PRIMARY, Pool.ROUTINE) or len(self._aside) >= PLACES_ASIDE:
            return []
        admitted = self.leave(key)
        self._aside.add(key)
        return admitted

    def leave(self, key: InstanceKey) -> list[InstanceKey]:
        """Remove a server's finished or cancelled probe; return the servers whose queued probes can start now."""
        self._waiting.pop(key, None)
        self._aside.discard(key)
        pool = self._placed.pop(key, None)
        if pool is None:
            return []
        self._taken[pool] -= 1
        return self._admit(pool) if self._waiting else []

    def _admit(self, pool: Pool) -> list[InstanceKey]:
        admitted: list[InstanceKey] = []
        while heads := [(*self._first(pool, rank), rank) for rank in Rank if self._is_awaited(pool, rank)]:
            _, _, key, rank = min(heads) if pool is Pool.ROUTINE else heads[0]
            heapq.heappop(self._queues[pool][rank])
            del self._waiting[key]
            self._take(key, pool)
            admitted.append(key)
        return admitted

    def _first(self, pool: Pool, rank: Rank) -> tuple[float, int, InstanceKey]:
        return self._queues[pool][rank][0]

    def _is_awaited(self, pool: Pool, rank: Rank) -> bool:
        """Return whether a probe of this class and priority is queued and could start; drop cancelled queue entries."""
        queue = self._queues[pool][rank]
        if not queue or not self._has_room(pool, rank):
            return False
        while queue and self._waiting.get(queue[0][2]) != (Slot(pool, rank), queue[0][1]):
            heapq.heappop(queue)
        return bool(queue)

    def _take(self, key: InstanceKey, pool: Pool) -> None:
        self._placed[key] = pool
        self._taken[pool] += 1

    def _has_room(self, pool: Pool, rank: Rank) -> bool:
        """Return whether one more probe of priority `rank` may run within the concurrency limit of `pool`.

        An eighth of the limit is reserved for each higher priority: of 16, primaries may use all, other sources 14, and
        the remaining servers 12.
        """
        size = self._sizes[pool]
        return self._taken[pool] < max(1, size - size * rank // 8)


def rank_of(topology: Topology, key: InstanceKey) -> Rank:
    """Return the probe priority of an instance: that of a primary, of another source, or of any other server."""
    instance = topology.instances.get(key)
    has_replicas = topology.has_replicas(key)
    if instance is not None and (is_published(topology, instance) or _looks_primary(instance, has_replicas)):
        return Rank.PRIMARY
    return Rank.SOURCE if has_replicas else Rank.LEAF


def is_published(topology: Topology, instance: Instance) -> bool:
    """Return whether discovery reports an instance as the primary of its cluster."""
    cluster = topology.clusters.get(instance.cluster_id)
    return cluster is not None and cluster.primary == instance.key


def _looks_primary(instance: Instance, has_replicas: bool) -> bool:
    if instance.channels_in_use:
        return instance.co_primary and instance.read_only is False
    return instance.read_only is False or has_replicas


def place_of(rank: Rank, failure: ProbeFailure | None, read_time: datetime | None = None) -> Slot:
    """Return the concurrency class (pool) and the queue priority for the next routine probe of a server.

    Args:
        failure: The failure of its last probe; None = it succeeded.
        read_time: When it was last read; None = never.
    """
    suspect = Pool.ROUTINE if failure is None else Pool.SUSPECT
    read_s = 0.0 if read_time is None else read_time.timestamp()
    return Slot(Pool.PRIMARY if rank is Rank.PRIMARY else suspect, after_hanging(rank, failure), read_s)


def after_hanging(rank: Rank, failure: ProbeFailure | None) -> Rank:
    """Return a probe's priority: `rank`, or one lower if the last probe timed out, as this one may hang too."""
    hung = failure is not None and failure.kind is FailureKind.TIMEOUT
    return Rank(min(rank + 1, Rank.LEAF)) if hung else rank
