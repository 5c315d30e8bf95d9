"""Runs bursts (see `suspicion`): starts them, probes their targets, and ends them.

The number of concurrent bursts is limited. Further suspicions wait in a queue: primaries first, then intermediate
primaries, then other replicas. A burst on a more important instance preempts one on a less important instance, which
returns to the queue.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from services.discovery.core.detectors.suspicion import Burst, extract_evidence, is_equivalent, with_evidence
from services.discovery.core.model import ProbeFailure, ProbeResult
from services.discovery.core.scheduling.schedule import Rank, rank_server
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock
from services.discovery.settings import DiscoverySettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Suspicion, SuspicionCause

log = logging.getLogger(__name__)

BURST_GAP_NS: Final = 200_000_000
"""Minimum time between the starts of two bursts on one instance, in case a server repeatedly closes its connections."""
MAX_AT_PACE: Final = 32
"""Maximum number of servers that all bursts together probe at the usual pauses; with more, the pauses grow. The loss of
a data centre affects hundreds of servers, and any account with `REPLICATION SLAVE` can register as many: probed 50
times a second each, they would delay the failovers of all clusters."""
_MAX_SLOWED: Final = 4.0
"""Maximum factor by which the other bursts slow down a burst."""
_NS: Final = 1_000_000_000


@dataclass(eq=False)
class _Running:
    """A running burst.

    Attributes:
        rank: The rank of its subject when it started.
        suspicion: The suspicion with the evidence so far.
        ended: Set when the burst has ended.
    """

    burst: Burst
    rank: Rank
    targets: frozenset[InstanceKey]
    suspicion: Suspicion
    ended: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _Waiting:
    """A suspicion in the queue.

    Attributes:
        since_ns: Boot time at which it was queued.
    """

    since_ns: int
    suspicion: Suspicion


class ConfirmationProbes:
    """The running bursts, and the queue of suspicions."""

    def __init__(
        self,
        settings: DiscoverySettings,
        clock: Clock,
        topology: Topology,
        probe: Callable[[InstanceKey, Rank], asyncio.Task[ProbeResult | None]],
        is_followed: Callable[[InstanceKey], bool],
        on_suspicion: Callable[[InstanceKey, Suspicion], None],
    ) -> None:
        """Create the manager of bursts; none starts before `start`.

        Args:
            settings: Contains the length and the maximum number of bursts.
            topology: Provides the sources and replicas of a suspect.
            probe: Returns the running probe of an instance, or starts one with the rank of the subject.
            is_followed: Returns whether an endpoint is probed at all.
            on_suspicion: Called when a suspicion starts, when its evidence changes, and when it is complete.
        """
        self._on_suspicion = on_suspicion
        self._settings = settings
        self._clock = clock
        self._topology = topology
        self._probe = probe
        self._is_followed = is_followed
        self._tasks: asyncio.TaskGroup | None = None
        self._running: dict[InstanceKey, _Running] = {}
        self._by_target: dict[InstanceKey, set[_Running]] = {}
        self._waiting: dict[InstanceKey, _Waiting] = {}  # Queued suspicions, oldest first.
        self._start_ns: dict[InstanceKey, int] = {}
        self._later: set[InstanceKey] = set()
        self._looked_ns: dict[str, int] = {}  # When the whole of each cluster was last probed.

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Allow bursts, and run them in this task group."""
        self._tasks = tasks

    def stop(self) -> None:
        """End all bursts and start no new ones, because their task group is about to end."""
        self._tasks = None
        self._waiting.clear()
        for subject, running in list(self._running.items()):
            self._end(subject, running)

    @property
    def subjects(self) -> tuple[InstanceKey, ...]:
        """The subjects of the running bursts, by endpoint."""
        return tuple(sorted(self._running))

    def suspect(self, key: InstanceKey, cause: SuspicionCause) -> None:
        """Start a burst on an instance, its sources and its replicas, unless one is running; queue it at the limit."""
        now_ns = self._clock.boottime_ns()
        if self._tasks is None or key in self._running or key in self._waiting or key in self._later:
            return
        if not self._is_followed(key):
            return
        early_ns = self._start_ns[key] + BURST_GAP_NS - now_ns if key in self._start_ns else 0
        if early_ns > 0:
            self._later.add(key)
            asyncio.get_running_loop().call_later(early_ns / _NS, self._suspect_later, key, cause)
            return
        self._waiting[key] = _Waiting(now_ns, Suspicion(self._clock.utc_now(), cause=cause))
        self._preempt(rank_server(self._topology, key))
        self._start_waiting()
        if key in self._waiting:
            log.info("discovery.burst_queued", extra={"instance": str(key), "running": len(self._running)})

    def _suspect_later(self, key: InstanceKey, cause: SuspicionCause) -> None:
        self._later.discard(key)
        self.suspect(key, cause)

    def forget(self, key: InstanceKey) -> None:
        """Remove an instance; a running burst on it ends by itself."""
        self._waiting.pop(key, None)
        self._start_ns.pop(key, None)

    # Limits.

    def _preempt(self, rank: Rank) -> None:
        """At the limit, stop and queue the least important burst if the new subject is more important."""
        if len(self._running) < self._settings.burst_limit:
            return
        subject, least = max(self._running.items(), key=lambda item: item[1].rank)  # The oldest of equal rank.
        if rank < least.rank:
            self._end(subject, least)
            self._waiting[subject] = _Waiting(self._clock.boottime_ns(), least.suspicion)
            log.info("discovery.burst_preempted", extra={"instance": str(subject), "running": len(self._running)})

    def _start_waiting(self) -> None:
        while self._waiting and len(self._running) < self._settings.burst_limit:
            key = min(self._waiting, key=lambda waiting: rank_server(self._topology, waiting))
            self._start(key, self._waiting.pop(key).suspicion)

    def _start(self, subject: InstanceKey, suspicion: Suspicion) -> None:
        assert self._tasks is not None
        now_ns = self._clock.boottime_ns()
        self._start_ns[subject] = now_ns
        length = self._settings.burst_length
        lengths = (length, max(length, self._settings.hung_burst_length))
        burst = Burst(subject, now_ns, *(int(length.total_seconds() * _NS) for length in lengths))
        targets = frozenset(
            {subject, *self._topology.endpoints.list_other_endpoints(subject), *self._topology.get_vicinity(subject)}
        )
        running = _Running(burst, rank_server(self._topology, subject), targets, suspicion)
        self._running[subject] = running
        for target in targets:
            self._by_target.setdefault(target, set()).add(running)
        self._tasks.create_task(self._burst(running))
        self._on_suspicion(subject, suspicion)
        if not suspicion.evidence:  # A server may have become its replica since its last probe.
            self._probe_rest_of_cluster(subject, targets)

    def note_restart(self, key: InstanceKey) -> None:
        """Probe the cluster of a restarted server: a power cut may have hit others, and closes no idle connection."""
        if self._tasks is not None:
            self._probe_rest_of_cluster(key, frozenset({key}))

    def _probe_rest_of_cluster(self, subject: InstanceKey, targets: frozenset[InstanceKey]) -> None:
        """Probe the cluster of an instance apart from `targets`, unless that was done a moment ago."""
        instance, now_ns = self._topology.instances.get(subject), self._clock.boottime_ns()
        cluster_id = instance.cluster_id if instance is not None else ""
        members = self._topology.get_member_keys(cluster_id)
        # Repeatedly failing servers must not cause constant probes of hundreds of others.
        pause_ns = _NS * max(len(members) // MAX_AT_PACE, 1)
        if cluster_id and now_ns - self._looked_ns.get(cluster_id, -pause_ns) >= pause_ns:
            self._looked_ns[cluster_id] = now_ns
            for key in sorted(members - targets):
                self._probe(key, Rank.LEAF)  # With burst priority, because the burst may need the result.

    def _end(self, subject: InstanceKey, running: _Running) -> None:
        running.ended.set()
        if self._running.get(subject) is running:
            del self._running[subject]
            for target in running.targets:
                self._by_target[target].discard(running)
                if not self._by_target[target]:
                    del self._by_target[target]

    # Probing.

    async def _burst(self, running: _Running) -> None:
        async with asyncio.TaskGroup() as targets:
            for target in sorted(running.targets):
                targets.create_task(self._probe_repeatedly(target, running))
        self._complete(running)  # No target is left to probe.

    async def _probe_repeatedly(self, target: InstanceKey, running: _Running) -> None:
        for probed in range(1, 1000):
            await asyncio.wait((self._probe(target, running.rank),))
            self._end_when_over(running)
            others = 1.0 if target == running.burst.subject else self._slowdown(running)
            with suppress(TimeoutError):
                async with asyncio.timeout(running.burst.compute_wait_ms(target, probed) * others / 1000):
                    await running.ended.wait()
            if running.ended.is_set() or not self._is_followed(target):
                return

    async def read_after(self, key: InstanceKey, after_ns: int) -> ProbeResult | None:
        """Return the result of an urgent probe; a success counts only if the probe started after `after_ns`."""
        for _ in range(2):
            result = await self._probe(key, Rank.PRIMARY)
            if result is None or isinstance(result.outcome, ProbeFailure) or result.started_ns >= after_ns:
                return result
        return None

    def _slowdown(self, running: _Running) -> float:
        """Return the factor by which the pauses of a burst grow because of other bursts; it is limited."""
        together = min(len(self._by_target) / MAX_AT_PACE, _MAX_SLOWED)
        return max(len(running.targets) / MAX_AT_PACE, together, 1.0)

    def note(self, result: ProbeResult) -> None:
        """Record the result of any probe, even one that no burst has requested."""
        waiting = self._waiting.get(result.key)
        if waiting is not None and isinstance(result.outcome, Instance) and result.started_ns >= waiting.since_ns:
            del self._waiting[result.key]  # A running burst would end with this result, too.
        if not self._running:  # The usual case.
            return
        for running in sorted(self._concerned(result.key), key=lambda running: running.burst.subject):
            running.burst.record_result(result)
            self._note_evidence(running, result)
            self._end_when_over(running)

    def _note_evidence(self, running: _Running, result: ProbeResult) -> None:
        subject = running.burst.subject
        if result.started_ns < running.burst.started_ns:
            return
        evidence = extract_evidence(result, subject, self._topology.instances.get(result.key))
        if evidence is not None:
            before, running.suspicion = running.suspicion, with_evidence(running.suspicion, evidence)
            if not is_equivalent(before, running.suspicion):
                self._on_suspicion(subject, running.suspicion)

    def _concerned(self, key: InstanceKey) -> set[_Running]:
        instance = self._topology.instances.get(key)
        sources = instance.sources if instance is not None else ()
        upon_sources = {self._running[source] for source in sources if source in self._running}
        return upon_sources | self._by_target.get(key, set())

    def _end_when_over(self, running: _Running) -> None:
        if running.ended.is_set():
            return
        subject = running.burst.subject
        replicas = [replica.key for replica in self._topology.get_replicas(subject)]
        if running.burst.is_over(self._clock.boottime_ns(), replicas):
            self._complete(running)

    def _complete(self, running: _Running) -> None:
        subject = running.burst.subject
        if self._running.get(subject) is running:
            running.suspicion = replace(running.suspicion, complete_time=self._clock.utc_now())
            self._on_suspicion(subject, running.suspicion)
        self._end(subject, running)
        self._start_waiting()
