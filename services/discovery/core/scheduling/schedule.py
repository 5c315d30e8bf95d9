"""Schedules probes: when each instance is due, and which waiting probe gets the next free slot. Pure.

The intervals have jitter, and backoff for instances that fail, except for primaries and for members that may be down.
If probes start late, this node is overloaded: servers are slow or CPU time is short. Then the intervals of all healthy
replicas grow equally, so that primaries are still probed on time.

Each pool has its own slots, so probes in different pools never wait for each other. Within a pool, a free slot goes to
the probe with the highest rank, then to the probe that has waited longest. Among healthy replicas, it goes to the
replica with the oldest reading, so that an overload delays all of them equally. The last slots are reserved for higher
ranks: a hanging server occupies its slot until the deadline, and a pool full of hanging replicas must still have a slot
for a primary. A probe that takes long gives its slot to the next one and continues outside the pool. Otherwise, servers
that start to hang would block all others in their pool until their deadlines.
"""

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

_NS_PER_S: Final = 1_000_000_000
DEAD_POLL_FIRST_NS: Final = _NS_PER_S
"""First interval after a failed probe: short, to detect a restarted server or a returned former primary soon."""
_BACKOFF_FACTOR: Final = 1.5
MAX_STRETCH: Final = 4.0
"""The largest factor by which an overloaded node lengthens the probe interval of healthy replicas."""
_LATE_SHARE: Final = 0.1
"""A probe is late if it starts more than this share of a poll interval after its due time."""
_SHRINK_RATE, _GROWTH_RATE = 0.2, 0.5
"""The rates at which the probe interval of replicas shrinks or grows per round of all on-time or all late probes."""
_FAST_SHRINK_RATE: Final = 2.0
"""The faster rate at which lengthened probe intervals return to normal once an overload is clearly over.

It applies when a tenth of the fleet has been probed on time in a row. At the usual rate, `_SHRINK_RATE`, probe results
stayed old for a minute after an event such as the loss of a data centre.
"""
_LARGE_FLEET_SIZE: Final = 1000
"""In larger fleets, repeat probes are delayed at startup, so that every server gets its first probe sooner."""
MAX_PRIMARIES_PER_S: Final = 300
"""Maximum number of routine probes of healthy primaries per second; with more primaries, their interval grows. A killed
primary is detected by its closed connections, so this delays only the detection of a hanging primary."""
MAX_AWAITED_PER_S: Final = 50
"""The total probes per second for cluster members that do not respond.

They get no backoff, because a member that restarts writable is a second writer until a probe notices. If there are too
many of them for this rate, their interval grows, at most to that of the usual backoff.
"""
_MAX_BATCH_SIZE, _EARLY_NS, _BATCHED_FLEET = 32, 60_000_000, 200
"""In fleets of 200 servers or more, probes may start up to 60 ms early, to form batches of up to 32.

Batched probes cost less than one wake-up each. Batching never delays a probe.
"""
_DEFAULT_FAILURE_TIMEOUT: Final = Policy().failure_timeout
_MIN_FLEET_SIZE: Final = 50
"""Smaller fleets count as this size, so that a single late probe cannot lengthen the probe interval too much."""


type _Heap = list[tuple[int, InstanceKey]]


@dataclass(frozen=True, slots=True)
class ProbeIntervals:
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

    def __init__(self, intervals: ProbeIntervals) -> None:
        self._intervals = intervals
        self._due_ns: dict[InstanceKey, int] = {}
        self._pause_ns: dict[InstanceKey, int] = {}
        self._failure_counts: dict[InstanceKey, int] = {}
        # `_primaries` get the short interval. `_awaited` are the members that do not respond, and get no backoff.
        self._primaries: set[InstanceKey] = set()
        self._awaited: set[InstanceKey] = set()
        self._heaps: tuple[_Heap, _Heap] = ([], [])  # Index 1 has the primaries, index 0 all other servers.
        self._on_time_count = 0  # Successive probes that started on time.
        self.stretch = 1.0
        """The factor by which the probe interval of healthy replicas is lengthened under overload, normally 1."""
        self._is_starting = True  # Some instances have never been probed: in a large fleet, these come first.

    def get_pause_ns(self, key: InstanceKey) -> int:
        """Return the planned interval between the last and the next probe of an instance; 0 before the first."""
        return self._pause_ns.get(key, 0)

    def is_primary(self, key: InstanceKey) -> bool:
        """Return whether a server is probed at the shorter interval that is used for primaries."""
        return key in self._primaries

    def end_startup(self, now_ns: int) -> None:
        """End the startup phase, in which probe intervals are longer, and move far-off probes to an earlier time."""
        self._is_starting = False
        for key, due_ns in list(self._due_ns.items()):
            if due_ns - now_ns > self._intervals.poll_ns:
                self.schedule_at(key, now_ns + int((due_ns - now_ns) / MAX_STRETCH))

    def record_probe_start(self, key: InstanceKey, begin_ns: int, *, is_overloaded: bool = False) -> None:
        """Record when the probe of a healthy replica began, and adjust `stretch`: a late start lengthens the intervals.

        Call this before `schedule_next_probe`. First probes do not count, because all servers are due at once at
        startup.

        Args:
            is_overloaded: True if the event loop keeps running late. The probe then counts as late in any case.
        """
        if key not in self._pause_ns:
            return
        is_late = is_overloaded or begin_ns - self._due_ns.get(key, begin_ns) > _LATE_SHARE * self._intervals.poll_ns
        self._on_time_count = 0 if is_late else self._on_time_count + 1
        fleet_size = max(len(self._due_ns), _MIN_FLEET_SIZE)
        shrink_rate = _FAST_SHRINK_RATE if self._on_time_count > fleet_size // 10 else _SHRINK_RATE
        self.stretch = min(
            max(self.stretch * (1 + (_GROWTH_RATE if is_late else -shrink_rate) / fleet_size), 1.0), MAX_STRETCH
        )

    def schedule_at(self, key: InstanceKey, due_ns: int) -> None:
        """Schedule the next probe of a server for `due_ns`, replacing any earlier schedule."""
        self._due_ns[key] = due_ns
        heapq.heappush(self._heaps[key in self._primaries], (due_ns, key))

    def schedule_next_probe(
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
        failure_count = 0 if answered else self._failure_counts.get(key, 0) + 1
        self._failure_counts[key] = failure_count
        (self._primaries.add if primary else self._primaries.discard)(key)
        (self._awaited.add if awaited else self._awaited.discard)(key)
        wait_ns = self._compute_wait_ns(failure_count)
        if awaited:
            wait_ns = min(wait_ns, max(self._compute_wait_ns(1), len(self._awaited) * _NS_PER_S // MAX_AWAITED_PER_S))
        if primary:
            shared_ns = len(self._primaries) * _NS_PER_S // MAX_PRIMARIES_PER_S
            wait_ns = min(wait_ns, max(self._compute_primary_poll_ns(failure_timeout if answered else None), shared_ns))
        if answered and self._is_starting and len(self._due_ns) > _LARGE_FLEET_SIZE:
            wait_ns *= MAX_STRETCH
        self._pause_ns[key] = int(wait_ns * (1 + self._intervals.jitter * (2 * chance - 1)))
        self.schedule_at(key, now_ns + self._pause_ns[key])

    def _compute_primary_poll_ns(self, failure_timeout: timedelta | None) -> float:
        """Return the probe interval of a primary, which adds to the time needed to detect a failure.

        A failure timeout below 6 s shortens it in proportion: with 2.5 s, a primary is probed every 0.42 s.
        """
        share = 1.0 if failure_timeout is None else min(failure_timeout / _DEFAULT_FAILURE_TIMEOUT, 1.0)
        return self._intervals.primary_poll_ns * share

    def _compute_wait_ns(self, failure_count: int) -> float:
        if failure_count == 0:
            return self._intervals.poll_ns * self.stretch
        # The exponent is limited, because the power would overflow for a server that stays down.
        backoff_ns = min(DEAD_POLL_FIRST_NS, self._intervals.poll_ns) * _BACKOFF_FACTOR ** min(failure_count - 1, 40)
        return min(backoff_ns, max(self._intervals.dead_poll_max_ns, self._intervals.poll_ns))

    def remove(self, key: InstanceKey) -> None:
        """Stop scheduling probes of a server; do nothing if it is not scheduled."""
        self._due_ns.pop(key, None)
        self._failure_counts.pop(key, None)
        self._pause_ns.pop(key, None)
        self._primaries.discard(key)
        self._awaited.discard(key)

    def take_due(self, now_ns: int, room: int) -> list[InstanceKey]:
        """Return the servers that are due for a probe, primaries first; the caller must reschedule or remove each.

        Args:
            room: The maximum number of primaries to return, and likewise of other servers. The rest stays due.
        """
        others, primaries = self._heaps
        # A dict keeps the order and drops duplicates: a heap may have several entries for one server.
        due_keys = dict.fromkeys(islice(iter(lambda: self._pop_due(primaries, now_ns), None), room))
        while room > 0 and (key := self._pop_due(others, now_ns)) is not None:
            if key not in due_keys:
                due_keys[key] = None
                room -= 1
        if due_keys and len(self._due_ns) >= _BATCHED_FLEET:
            batch_size = min(_MAX_BATCH_SIZE, len(due_keys) + room)
            for heap in (primaries, others):
                while len(due_keys) < batch_size and (key := self._pop_due(heap, now_ns + _EARLY_NS)) is not None:
                    due_keys[key] = None
        return list(due_keys)

    def _pop_due(self, heap: _Heap, now_ns: int) -> InstanceKey | None:
        next_ns = self._peek_due_ns(heap)
        return heapq.heappop(heap)[1] if next_ns is not None and next_ns <= now_ns else None

    def find_next_due_ns(self) -> int | None:
        """Return when the next probe of any server is due, or None if no probe is scheduled."""
        other_ns, primary_ns = map(self._peek_due_ns, self._heaps)
        if other_ns is None or primary_ns is None:
            return primary_ns if other_ns is None else other_ns
        return min(other_ns, primary_ns)

    def _peek_due_ns(self, heap: _Heap) -> int | None:
        while heap and self._due_ns.get(heap[0][1]) != heap[0][0]:  # The probe was rescheduled or removed.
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


SLOW_PROBE_S: Final = 0.1
"""After this many seconds, 100 times the usual duration, a probe no longer counts against the concurrency limit."""
MAX_SET_ASIDE: Final = 64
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
class ProbePriority:
    """The pool and the rank of a queued probe. A smaller value is more urgent.

    Attributes:
        read_s: When the server was last read, in seconds on the steady clock, or 0 if it was never read.
    """

    pool: Pool
    rank: Rank
    read_s: float = field(default=0.0, compare=False)


class NoSlot(Exception):
    """A probe never started, because too many others were running for too long. This says nothing about the server."""

    def __init__(self, key: InstanceKey) -> None:
        super().__init__(f"the pool for a probe of {key} was full for too long; it will be probed later")


class ProbePools:
    """Limits the number of concurrent probes in each pool, and queues the other probes by priority."""

    def __init__(self, sizes: Mapping[Pool, int]) -> None:
        """Create empty pools. `sizes` has the number of slots in each pool, at least 1."""
        self._sizes = dict(sizes)
        self._running_counts = dict.fromkeys(Pool, 0)
        self._set_aside: set[InstanceKey] = set()
        self._running: dict[InstanceKey, Pool] = {}
        self._waiting: dict[InstanceKey, tuple[ProbePriority, int]] = {}
        self._queues: dict[Pool, dict[Rank, list[tuple[float, int, InstanceKey]]]] = {
            pool: {rank: [] for rank in Rank} for pool in Pool
        }
        self._request_count = 0

    def request_slot(self, key: InstanceKey, priority: ProbePriority) -> bool:
        """Return whether the probe of a server may start now; if the concurrency limit is reached, queue it instead.

        A probe that is already waiting keeps the higher of both priorities.
        """
        queued = self._waiting.get(key)
        if queued is not None and queued[0] <= priority:
            return False
        self._waiting.pop(key, None)
        if self._has_room(priority.pool, priority.rank):
            self._occupy_slot(key, priority.pool)
            return True
        self._request_count += 1
        self._waiting[key] = (priority, self._request_count)
        since_s = priority.read_s if priority.pool is Pool.ROUTINE else 0.0
        heapq.heappush(self._queues[priority.pool][priority.rank], (since_s, self._request_count, key))
        return False

    def get_state(self, pool: Pool, wait_times: Mapping[InstanceKey, timedelta]) -> PoolState:
        """Return the size, the running and queued probes, and the longest wait of a pool."""
        waiting_keys = [key for key, (priority, _) in self._waiting.items() if priority.pool is pool]
        max_wait = max((wait_times[key] for key in waiting_keys if key in wait_times), default=None)
        return PoolState(pool.name.lower(), self._sizes[pool], self._running_counts[pool], len(waiting_keys), max_wait)

    def set_aside(self, key: InstanceKey) -> list[InstanceKey]:
        """Stop counting a slow routine probe against its pool's concurrency limit; return the probes that can start.

        At most `MAX_SET_ASIDE` probes are exempt at a time.
        """
        pool = self._running.get(key)
        if pool not in (Pool.PRIMARY, Pool.ROUTINE) or len(self._set_aside) >= MAX_SET_ASIDE:
            return []
        admitted = self.release_slot(key)
        self._set_aside.add(key)
        return admitted

    def release_slot(self, key: InstanceKey) -> list[InstanceKey]:
        """Remove a server's finished or cancelled probe; return the servers whose queued probes can start now."""
        self._waiting.pop(key, None)
        self._set_aside.discard(key)
        pool = self._running.pop(key, None)
        if pool is None:
            return []
        self._running_counts[pool] -= 1
        return self._admit_waiting(pool) if self._waiting else []

    def _admit_waiting(self, pool: Pool) -> list[InstanceKey]:
        """Start queued probes while a pool has room, and return their servers.

        In the routine pool, the server with the oldest reading comes first. In the others, the highest rank does.
        """
        admitted: list[InstanceKey] = []
        while heads := [(*self._peek_queue(pool, rank), rank) for rank in Rank if self._can_admit(pool, rank)]:
            _, _, key, rank = min(heads) if pool is Pool.ROUTINE else heads[0]
            heapq.heappop(self._queues[pool][rank])
            del self._waiting[key]
            self._occupy_slot(key, pool)
            admitted.append(key)
        return admitted

    def _peek_queue(self, pool: Pool, rank: Rank) -> tuple[float, int, InstanceKey]:
        return self._queues[pool][rank][0]

    def _can_admit(self, pool: Pool, rank: Rank) -> bool:
        """Return whether a probe of this pool and rank is queued and could start. Drop cancelled queue entries."""
        queue = self._queues[pool][rank]
        if not queue or not self._has_room(pool, rank):
            return False
        # An entry is (time of the last reading, request number, key). It is obsolete if its probe was cancelled or
        # queued again. `ProbePriority` ignores `read_s` in comparisons.
        while queue and self._waiting.get(queue[0][2]) != (ProbePriority(pool, rank), queue[0][1]):
            heapq.heappop(queue)
        return bool(queue)

    def _occupy_slot(self, key: InstanceKey, pool: Pool) -> None:
        self._running[key] = pool
        self._running_counts[pool] += 1

    def _has_room(self, pool: Pool, rank: Rank) -> bool:
        """Return whether one more probe of priority `rank` may run within the concurrency limit of `pool`.

        An eighth of the limit is reserved for each higher priority: of 16, primaries may use all, other sources 14, and
        the remaining servers 12.
        """
        size = self._sizes[pool]
        return self._running_counts[pool] < max(1, size - size * rank // 8)


def rank_server(topology: Topology, key: InstanceKey) -> Rank:
    """Return the probe priority of an instance: that of a primary, of another source, or of any other server."""
    instance = topology.instances.get(key)
    has_replicas = topology.has_replicas(key)
    if instance is not None and (is_cluster_primary(topology, instance) or _looks_like_primary(instance, has_replicas)):
        return Rank.PRIMARY
    return Rank.SOURCE if has_replicas else Rank.LEAF


def is_cluster_primary(topology: Topology, instance: Instance) -> bool:
    """Return whether discovery reports an instance as the primary of its cluster."""
    cluster = topology.clusters.get(instance.cluster_id)
    return cluster is not None and cluster.primary == instance.key


def _looks_like_primary(instance: Instance, has_replicas: bool) -> bool:
    if instance.channels_in_use:
        return instance.co_primary and instance.read_only is False
    return instance.read_only is False or has_replicas


def prioritize_probe(rank: Rank, failure: ProbeFailure | None, read_time: datetime | None = None) -> ProbePriority:
    """Return the pool and the rank for the next routine probe of a server.

    Args:
        failure: The failure of the server's last probe, or None if that probe succeeded.
        read_time: When the server was last read, or None if it was never read.
    """
    replica_pool = Pool.ROUTINE if failure is None else Pool.SUSPECT
    read_s = 0.0 if read_time is None else read_time.timestamp()
    return ProbePriority(
        Pool.PRIMARY if rank is Rank.PRIMARY else replica_pool, lower_rank_after_timeout(rank, failure), read_s
    )


def lower_rank_after_timeout(rank: Rank, failure: ProbeFailure | None) -> Rank:
    """Return `rank`, or the next lower rank if the last probe timed out, because the next probe may hang too."""
    has_timed_out = failure is not None and failure.kind is FailureKind.TIMEOUT
    return Rank(min(rank + 1, Rank.LEAF)) if has_timed_out else rank
