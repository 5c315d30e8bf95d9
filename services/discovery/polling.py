"""The main loop of discovery: probes due instances, applies the results, adds reported endpoints, and detects suspects.

After each probe, in this order: the next probe is scheduled, the result is applied to the topology, changes are
published, reported endpoints are added, and bursts start on new suspects. Routine probes of calm clusters take
a shorter way: see `watch.py`.

A sign of a failure needs several iterations of the event loop to reach analysis, so routine work must keep them short.
While the loop runs late, fewer routine probes run at a time; full probes and turns of calm clusters are put off.
"""

import asyncio
import itertools
import logging
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.background_tasks import Classifier, WriteProber, guarded
from services.discovery.confirmation_probes import ConfirmationProbes
from services.discovery.core.detectors.suspicion import find_suspects
from services.discovery.core.model import Delta, ProbeDepth, ProbeFailure, ProbeResult, Status
from services.discovery.core.probes.freshness import find_unseen_since
from services.discovery.core.scheduling.baseline import Response
from services.discovery.core.scheduling.first_round import FirstRound
from services.discovery.core.scheduling.frontier import Frontier, IgnoreFilters
from services.discovery.core.scheduling.schedule import (
    DEAD_POLL_FIRST_NS,
    MAX_STRETCH,
    NoSlot,
    Pool,
    ProbeIntervals,
    ProbePriority,
    Rank,
    Schedule,
    is_cluster_primary,
    lower_rank_after_timeout,
    prioritize_probe,
    rank_server,
)
from services.discovery.core.topology.change import is_urgent
from services.discovery.core.topology.endpoints import is_result_from
from services.discovery.core.topology.identity import why_foreign
from services.discovery.core.topology.result_merger import ResultMerger
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock, Prober
from services.discovery.probe_calls import ProbeCalls, log_refused, not_understood
from services.discovery.publisher import Publisher
from services.discovery.settings import DiscoverySettings
from services.discovery.watch import Watch
from services.shared.group.record import ForgottenMember
from services.shared.runtime.system import random_fraction
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import NO_RESPONSE, FailureKind, Suspicion, SuspicionCause
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor

log = logging.getLogger(__name__)

TOGETHER_NS: Final = 20_000_000
"""Instances that are due within this interval are probed together, because a wake-up costs as much as a probe."""
_NS: Final = 1_000_000_000
LEAST_ROUTINE: Final = 8
MAX_ROUTINE: Final = 128
"""Limits of the number of simultaneous routine probes that are parsed. It is halved whenever the loop runs late."""
_LATE_NS: Final = 20_000_000
_PAUSES, _PAUSE_S = 10, 0.001
"""An overloaded node pauses this often before it starts further probes. A gRPC call needs about 20 iterations of the
event loop; if each had probes to handle, analysis and recovery would time out and subscribe again for ever."""
MAX_DUE: Final = 48
"""Maximum number of due primaries, and of due replicas, that one iteration of the event loop handles; fewer if late."""
_FAILOVER_NS, _FAILOVER_EVERY_NS = _NS, 5 * _NS
"""For how long work that can be put off leaves the processor to the failover of a suspect primary, and how often."""
_FEW_UNREAD: Final = 32
"""With no more first probes left than this, clients wait for the whole topology."""
_MAX_RETRIED_SEEDS: Final = 100
"""With more seeds that have never responded, a new endpoint does not wait for them: that would multiply the probes."""
EXPIRE_S: Final = 1.0
"""Interval between checks for outdated readings."""


class Poller:
    """Keeps a topology up to date. Run `run` in a task."""

    def __init__(
        self,
        settings: DiscoverySettings,
        clock: Clock,
        topology: Topology,
        publishing: Publisher,
        ready: asyncio.Event,
        classifying: Classifier | None = None,
        write_probing: WriteProber | None = None,
        filters: IgnoreFilters | None = None,
    ) -> None:
        """Create the loop with the known instances and the seeds; nothing is probed before `run`.

        Args:
            ready: Set here when all reachable instances have been probed once.
            classifying: Notified of every probe; None = instances are not classified.
            write_probing: Notified of every probe; None = there are no write probes.
            filters: Endpoints that are ignored; None = none.
        """
        self._background_tasks = [task for task in (classifying, write_probing) if task is not None]
        self._frontier = Frontier(topology, filters or IgnoreFilters(), settings.seed_keys, log_refused)
        self._settings = settings
        self._clock = clock
        self._topology = topology
        self._merger = ResultMerger(topology, settings.seed_keys)
        self._publisher = publishing
        self._prober: Prober | None = None
        poll_ns = int(settings.poll.total_seconds() * _NS)
        dead_ns = int(settings.dead_poll_max.total_seconds() * _NS)
        primary_ns = int(settings.primary_poll.total_seconds() * _NS)
        self._schedule = Schedule(ProbeIntervals(poll_ns, primary_ns, settings.poll_jitter, dead_ns))
        self._bursts = ConfirmationProbes(
            settings, clock, topology, self._probe_for_burst, self.is_followed, self._note_suspicion
        )
        self._probe_calls = ProbeCalls(
            settings, clock, self._note_long, self._note_slow, self._note_hanging, self._timeout_of_primary
        )
        self._running: dict[InstanceKey, asyncio.Task[ProbeResult | None]] = {}
        self._routine: set[InstanceKey] = set()  # Those that count towards `_max_routine`.
        self._max_routine = 4 * LEAST_ROUTINE
        self._waiting: dict[InstanceKey, None] = {}  # Due replicas beyond that number, the longest waiting first.
        self._failover_ns = -_FAILOVER_EVERY_NS  # When work was last put off for a suspect primary.
        self.watch = publishing.calm = Watch(
            settings, clock, topology, self._merger, publishing, self._note_unchanged, self._continue_watched
        )
        self._repeated: set[InstanceKey] = set()  # Instances that are probed again when their running probe ends.
        self._without_place: set[InstanceKey] = set()  # Instances whose last probe found no slot, which is logged once.
        self._wake = asyncio.Event()
        self._wake_ns: int | None = None  # Boot time of the next planned wake-up.
        wanted = {*settings.seed_keys, *self._topology.instances}
        self._first_round = FirstRound(topology, (key for key in wanted if not self._frontier.is_filtered(key)))
        self._ready = ready
        self._started = asyncio.Event()
        self._tasks: asyncio.TaskGroup | None = None
        self._is_stopping = False
        self._last_probe_ns = clock.boottime_ns()

    async def run(self, prober: Prober) -> None:
        """Probe the fleet until cancelled."""
        self._prober = self.watch.prober = prober
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            self._bursts.start(tasks)
            self._started.set()
            for key in self._first_round.unread:
                self._frontier.add(key)
            self._first_round.queue_initial_probes()
            self._check_ready()
            tasks.create_task(self._age())
            try:
                await self._probe_when_due()
            finally:
                self._bursts.stop()
                self._is_stopping = True

    async def _probe_when_due(self) -> None:
        while True:
            self._wake.clear()
            now_ns = self._clock.boottime_ns()
            is_late = self._wake_ns is not None and now_ns - self._wake_ns > _LATE_NS
            most = self._max_routine // 2 if is_late else self._max_routine + 1
            self._max_routine = min(max(most, LEAST_ROUTINE), MAX_ROUTINE)
            if is_late and self.is_overloaded:
                for _ in range(_PAUSES):
                    await asyncio.sleep(_PAUSE_S)
                now_ns = self._clock.boottime_ns()
            for key in self._schedule.take_due(now_ns, min(self._max_routine, MAX_DUE)):
                self._start_due(key, now_ns)
            self._start_waiting(now_ns)
            next_ns, now_ns = self._schedule.find_next_due_ns(), self._clock.boottime_ns()
            self._wake_ns = None if next_ns is None else max(next_ns + TOGETHER_NS, now_ns)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if self._wake_ns is None else (self._wake_ns - now_ns) / _NS):
                    await self._wake.wait()

    def _start_due(self, key: InstanceKey, now_ns: int) -> None:
        if key in self._first_round.unread:
            self._first_round.queue_reported_server(key)
        elif self._frontier.is_given_up(key):
            self._drop_unseen(key)
        elif not self.watch.is_probing(key):
            depth, is_primary = self._probe_calls.routine_depth(key, now_ns), self._schedule.is_primary(key)
            is_busy = self._room <= len(self._waiting) or self.is_failing_over or not self._ready.is_set()
            may_watch = depth is ProbeDepth.ROUTINE or (is_busy and self._probe_calls.may_put_off_full(key, now_ns))
            if may_watch and key not in self._running and self.watch.send(key):
                return
            if is_primary or key in self.failures or self._room > len(self._waiting):
                self.probe(key, depth)
            else:
                self._waiting[key] = None

    def _start_waiting(self, now_ns: int) -> None:
        """Start first probes and routine ones in turn, as far as there is room."""
        while self._room > 0 and self._has_waiting:
            if self._has_first_probe and (key := self._first_round.pop_next_key()) in self._first_round.unread:
                self._routine.add(key)
                self.probe(key, ProbeDepth.FULL)
            if self._waiting:
                key = next(iter(self._waiting))
                self.probe(key, self._probe_calls.routine_depth(key, now_ns))

    @property
    def _has_waiting(self) -> bool:
        return bool(self._waiting) or self._has_first_probe

    @property
    def _has_first_probe(self) -> bool:
        return self._first_round.has_next and not self.is_failing_over

    @property
    def is_overloaded(self) -> bool:
        """Whether the event loop of a node with a large fleet keeps running late."""
        return self.watch.is_on and self._max_routine < 2 * LEAST_ROUTINE

    @property
    def is_failing_over(self) -> bool:
        return self._clock.boottime_ns() < self._failover_ns + _FAILOVER_NS

    async def _age(self) -> None:
        poll_s = self._settings.poll.total_seconds()
        ticks = math.ceil(poll_s / EXPIRE_S)
        for tick in itertools.count(1):
            await asyncio.sleep(poll_s / ticks)
            if self._publisher.has_shown.is_set():
                expired = self._topology.expire_readings(self._clock.utc_now(), self._pause, self._first_round.unread)
                self._publisher.publish(expired, urgent=True)
            if self._ready.is_set() and not self.is_failing_over:
                self.watch.take_turn(poll_s / ticks * min(self._max_routine / (4 * LEAST_ROUTINE), 1))
            self.watch.primary_period = self._settings.poll * (
                self._schedule.stretch if self._ready.is_set() else MAX_STRETCH
            )
            if tick % ticks == 0:
                self._update_all()

    def _pause(self, key: InstanceKey) -> timedelta:
        return timedelta(microseconds=self._schedule.get_pause_ns(key) / 1000)

    def _update_all(self) -> None:
        """Apply changes that depend only on time, and add published primaries that are unknown here."""
        now = self._clock.utc_now()
        for key in list(find_unseen_since(self._topology.instances.values(), now - self._settings.forget_after)):
            log.info("discovery.instance_expired", extra={"instance": str(key)})
            self.forget(key)
        self._publisher.publish(self._topology.advance_time(now), urgent=True)
        if self._ready.is_set():  # Before that, the first round may still find the same servers under other names.
            now_ns = self._clock.boottime_ns()
            for key in self._frontier.find_primaries_to_probe(now_ns):
                self._add(key, now_ns)

    async def wait_started(self) -> None:
        """Wait until probes can be requested."""
        await self._started.wait()

    @property
    def failures(self) -> Mapping[InstanceKey, ProbeFailure]:
        """The endpoints whose last probe failed, with the failure."""
        return self._probe_calls.failures

    def status(self) -> Status:
        """Return the status of the prober; before `run`, it has no pools."""
        return Status(
            ready=self._ready.is_set(),
            pending_count=len(self._first_round.unread),
            instance_count=len(self._topology.instances),
            pools=tuple(self._prober.pools()) if self._prober is not None else (),
            trying=tuple(sorted(self._frontier.trying)),
            refused=dict(self._frontier.refused),
            bursts=self._bursts.subjects,
            watcher_count=self._publisher.watcher_count,
            poll=self._settings.poll * self._schedule.stretch,
            poll_setting=self._settings.poll,
            outdated_count=sum(one.reading.outdated for one in self._topology.instances.values()),
        )

    @property
    def last_probe_ns(self) -> int:
        """Boot time at which the last probe of any server ended."""
        return self._last_probe_ns

    def is_followed(self, key: InstanceKey) -> bool:
        """Return whether an endpoint is probed, known or not."""
        return self._frontier.is_followed(key)

    # The set of probed endpoints.

    def _add(self, key: InstanceKey, now_ns: int) -> None:
        self._frontier.add(key)
        self._schedule.schedule_at(key, now_ns)
        self._wake_if_due()

    @property
    def _room(self) -> int:
        """Number of routine probes that may start now."""
        return self._max_routine - len(self._routine)

    def _wake_if_due(self) -> None:
        """Wake the loop if a waiting probe can start, or an instance is due before its next planned wake-up."""
        next_ns = self._schedule.find_next_due_ns()
        is_due = next_ns is not None and (self._wake_ns is None or next_ns < self._wake_ns - TOGETHER_NS)
        if not self._wake.is_set() and (is_due or (self._has_waiting and self._room > 0)):
            now_ns = self._clock.boottime_ns()
            self._wake_ns = min(self._wake_ns or now_ns, now_ns)
            self._wake.set()

    def _drop_unseen(self, key: InstanceKey) -> None:
        if self._topology.endpoints.known_as(key) != key:
            self._publisher.publish(self._merger.forget(key, self._clock.utc_now()), urgent=True)
        self._frontier.drop(key)
        self._schedule.remove(key)
        self._waiting.pop(key, None)
        self.watch.forget(key)
        self._probe_calls.forget(key)
        self._without_place.discard(key)
        self._bursts.forget(key)
        for task in self._background_tasks:
            task.forget(key)
        if self._prober is not None:
            self._prober.forget(key)

    def request_endpoint(self, key: InstanceKey) -> None:
        """Accept results of an endpoint even if it is unknown or was forgotten.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        self._frontier.request_endpoint(key)  # Not scheduled: routine probes drop endpoints without references.

    def add(self, key: InstanceKey) -> None:
        """Start to probe an endpoint that an operator requested, until it is dropped.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        if self.is_followed(key):
            return
        self._frontier.request_with_retries(key)
        self._add(key, self._clock.boottime_ns())

    def give_up(self, key: InstanceKey) -> None:
        """Drop an endpoint that was tried out and is still unknown, unless an instance refers to it."""
        if key not in self._topology.instances and not self._frontier.is_wanted(key):
            self._drop_unseen(key)

    def forget(self, key: InstanceKey) -> None:
        """Forget an instance with all its endpoints, for at least three poll periods."""
        now_ns = self._clock.boottime_ns()
        self._frontier.dismiss_primary(key)
        others = self._topology.endpoints.list_other_endpoints(key)
        self._publisher.publish(self._merger.forget(key, self._clock.utc_now()), urgent=True)
        for endpoint in (key, *others):
            self._frontier.forget(endpoint, now_ns + int(3 * self._settings.poll.total_seconds() * _NS))
            self._drop_unseen(endpoint)
            self._first_round.unread.discard(endpoint)
        self._check_ready()

    def end_membership(self, member: ForgottenMember) -> None:
        """Forget a server for good, also on a node that was down at the time; not if it was discovered again since."""
        key = self._topology.endpoints.known_as(member.key)
        was_seed, known = self._frontier.remove_seed(member.key), self._topology.instances.get(key)
        if known is None or not known.server_uuid:
            if was_seed:
                self.forget(key)
        elif (
            known.server_uuid == member.server_uuid
            and (known.first_seen_time or member.forget_time) <= member.forget_time
        ):
            self.forget(key)

    # Probing.

    def probe(self, key: InstanceKey, depth: ProbeDepth) -> asyncio.Task[ProbeResult | None]:
        """Return the running probe of an instance, or start one; the result is None if it cannot start (`NoSlot`)."""
        known = self._topology.instances.get(key)
        read_time = known.reading.last_seen_time if known is not None else None
        return self._probe_at(
            key,
            depth,
            prioritize_probe(rank_server(self._topology, key), self._probe_calls.failures.get(key), read_time),
        )

    def _probe_for_burst(self, target: InstanceKey, subject_rank: Rank) -> asyncio.Task[ProbeResult | None]:
        rank = lower_rank_after_timeout(
            min(subject_rank, rank_server(self._topology, target)), self._probe_calls.failures.get(target)
        )
        return self._probe_at(target, ProbeDepth.BURST, ProbePriority(Pool.BURST, rank))

    def _probe_at(self, key: InstanceKey, depth: ProbeDepth, slot: ProbePriority) -> asyncio.Task[ProbeResult | None]:
        assert self._tasks is not None
        assert self._prober is not None
        self._waiting.pop(key, None)
        running = self._running.get(key)
        if running is None:
            if self.watch.is_probing(key):  # That is the running probe.
                depth = ProbeDepth.ROUTINE
            self.watch.hand_over(key)
            if slot.pool is Pool.ROUTINE:
                self._routine.add(key)
            running = self._tasks.create_task(self._probe_once(self._prober, key, depth, slot))
            self._running[key] = running
        else:
            self._prober.prioritize(key, slot)
        return running

    def _continue_watched(self, key: InstanceKey) -> None:
        """Let a running probe of the watch continue as one that is parsed."""
        if self.watch.is_probing(key) and not self._is_stopping:
            self.probe(key, ProbeDepth.ROUTINE)

    def _note_request(self, key: InstanceKey) -> None:
        """Prepare for a probe whose result a client waits for."""
        if (known := self._topology.instances.get(key)) is not None:
            self.watch.wake(known.cluster_id)
        self._continue_watched(key)

    async def probe_again(self, key: InstanceKey) -> None:
        """Run a full probe of an instance that starts after the call."""
        self._note_request(key)
        running = self._running.get(key)
        if running is not None:
            await asyncio.wait((running,))
        await asyncio.wait((self.probe(key, ProbeDepth.FULL),))

    def probe_soon(self, keys: Iterable[InstanceKey], *, in_full: bool = False) -> None:
        """Probe instances now instead of at their due time; before `run`, all are due anyway.

        A running probe may have read its server before the reason for this call, so another one follows it.

        Args:
            in_full: Their settings may have changed, too.
        """
        if self._tasks is None or self._is_stopping:
            return
        for key in sorted(keys):
            self._note_request(key)
            if in_full:
                self._probe_calls.expire_settings(key)
            if key in self._running:
                self._repeated.add(key)
            else:
                self.probe(key, self._probe_calls.routine_depth(key, self._clock.boottime_ns()))

    async def _probe_once(
        self, prober: Prober, key: InstanceKey, depth: ProbeDepth, slot: ProbePriority
    ) -> ProbeResult | None:
        try:
            result = await self._probe_calls.result(prober, key, depth, slot)
        except NoSlot as error:
            if key not in self._without_place:
                self._without_place.add(key)
                fields = {"instance": str(key), "pool": slot.pool.name, "error": str(error)}
                log.warning("discovery.pool_full", extra=fields)
            if self.is_followed(key):
                self._schedule.schedule_at(key, self._clock.boottime_ns() + DEAD_POLL_FIRST_NS)
                self._wake_if_due()
            return None
        finally:
            del self._running[key]
            self._routine.discard(key)
            is_repeated = key in self._repeated
            self._repeated.discard(key)
        self._without_place.discard(key)
        try:
            self._absorb(result)
        except Exception:  # One unexpected result must not stop the probes of all other instances.
            log.exception("discovery.result_failed", extra={"instance": str(key)})
        finally:
            self._note_read(key)
            self._wake_if_due()
        if is_repeated and self.is_followed(key):
            self.probe_soon([key])
        return result

    def _note_long(self, key: InstanceKey) -> None:
        """Probe the MariaDB replicas of a server that may be down: they do not report when they last received data.

        Their silence is measured from the first probe that shows no progress, so an early probe detects it sooner.
        """
        self._routine.discard(key)
        self._wake_if_due()
        if key not in self._probe_calls.failures:
            for replica in self._topology.get_replicas(key):
                if replica.flavor is Flavor.MARIADB:
                    self._probe_for_burst(replica.key, Rank.LEAF)

    def _timeout_of_primary(self, key: InstanceKey) -> timedelta | None:
        return self._topology.find_failure_timeout(key) if self._schedule.is_primary(key) else None

    def _note_slow(self, key: InstanceKey) -> None:
        if key not in self._probe_calls.failures:
            self.suspect(key, SuspicionCause.SLOW)

    def _note_hanging(self, key: InstanceKey) -> None:
        self._publisher.publish(self._topology.record_hanging_probe(key, self._clock.utc_now()), urgent=False)

    def suspect(self, key: InstanceKey, cause: SuspicionCause) -> None:
        """Start a burst on an instance, its sources and its replicas, unless one is running."""
        now_ns = self._clock.boottime_ns()
        may_fail_over = self.watch.is_on and cause is not SuspicionCause.SLOW and self._schedule.is_primary(key)
        if may_fail_over and now_ns >= self._failover_ns + _FAILOVER_EVERY_NS:
            self._failover_ns = now_ns
        self._bursts.suspect(key, cause)

    def _note_suspicion(self, key: InstanceKey, suspicion: Suspicion) -> None:
        self._publisher.publish(self._topology.record_suspicion(key, suspicion, self._clock.utc_now()), urgent=True)

    # Results.

    def _absorb(self, result: ProbeResult, *, asked: bool = False) -> None:
        """Apply a result; `asked`: the other endpoints at which the server may respond have just been probed."""
        key, result = result.key, self._as_confirmed(self._merger.normalize_result(result))
        if not self.is_followed(key):  # Forgotten during the probe or its wait for a slot.
            if self._prober is not None:
                self._prober.forget(key)
            return
        if not asked and isinstance(result.outcome, ProbeFailure) and self._tasks is not None:
            others = self._topology.endpoints.list_responding_endpoints(key)
            if others and not self._merger.is_abandoned(key, result.outcome.number):
                self._tasks.create_task(guarded(self._probe_other_endpoints(result, others), str(key)))
                return
        if not asked and self._tasks is not None and (seeds := self._seeds_to_retry_before(result)):
            self._tasks.create_task(guarded(self._absorb_after_seeds(result, seeds), str(key)))
            return
        old = self._topology.instances.get(key)
        further = self._topology.endpoints.known_as(key) != key
        known = old is not None or further
        if not known and isinstance(result.outcome, Instance) and self._refuse_unexpected(result.outcome, result):
            return
        self._note_outcome(result)
        if known or self._should_track(result):
            self._frontier.remove_pending(key)
            result, delta = self._apply(result)
            for gone in sorted(delta.removed):
                self._frontier.add(gone)  # The server has another main endpoint; this one is still probed.
            if key not in self._topology.instances:
                self._frontier.add(key)
                self._publisher.publish(delta, urgent=bool(delta.changed))
                return
            urgent = not delta.is_quiet and is_urgent(old, self._topology.instances[key])
            is_delayed = any(channel.sql_delay for channel in self._topology.instances[key].channels)
            self._publisher.publish(delta, urgent=urgent, routine=is_delayed and not urgent)  # Its lag always varies.
            self._follow(self._topology.instances[key], result)
            self._bursts.note(result)
            for task in self._background_tasks:
                task.note(result)
            if old is not None and has_restarted(old, self._topology.instances[key]):
                self._bursts.note_restart(key)
            if old is not None:
                self._find_new_acknowledger(old, self._topology.instances[key])
            for suspect, cause in sorted(find_suspects(old, self._topology.instances[key]).items()):
                self.suspect(suspect, cause)

    def _seeds_to_retry_before(self, result: ProbeResult) -> list[InstanceKey]:
        """Return the seeds that have refused every probe so far, if a result may be of such a seed under an alias.

        Example: the accounts are created after `primacy init`. A replica is retried first, and names its source by an
        alias. The cluster record would keep that name if it responded before the seed of the same server.
        """
        probed, endpoints = result.outcome, self._topology.endpoints
        if isinstance(probed, ProbeFailure) or not self._ready.is_set() or endpoints.uuid_of(result.key):
            return []
        if self._frontier.is_requested(result.key) or endpoints.find_same_server(probed) is not None:
            return []
        seeds = [
            key
            for key, failure in self.failures.items()
            if failure.kind is not FailureKind.TIMEOUT and self._frontier.is_seed(key) and not endpoints.uuid_of(key)
        ]
        return sorted(seeds) if len(seeds) <= _MAX_RETRIED_SEEDS else []

    async def _absorb_after_seeds(self, result: ProbeResult, seeds: Iterable[InstanceKey]) -> None:
        await asyncio.gather(*map(self.probe_again, seeds))
        self._absorb(result, asked=True)

    def _find_new_acknowledger(self, old: Instance, source: Instance) -> None:
        """Read the replicas of a source that has gained a semi-sync client: only a full probe shows which one it is."""
        if (source.semi_sync.clients or 0) > (old.semi_sync.clients or 0):
            replicas = self._topology.get_replicas(source.key)
            self.probe_soon(
                (replica.key for replica in replicas if not replica.semi_sync.replica_enabled), in_full=True
            )

    def _as_confirmed(self, result: ProbeResult) -> ProbeResult:
        """Return a result, or a failure if the server claims a place in another cluster that nobody there confirms."""
        if isinstance(result.outcome, ProbeFailure) or self._frontier.is_requested(result.key):
            return result
        reason = why_foreign(self._topology, result.outcome)
        if not reason:
            return result
        for source in result.outcome.sources:  # It may have changed since its source was read.
            if source in self._topology.instances and source not in self._running:
                self.probe(source, ProbeDepth.ROUTINE)
        return replace(result, outcome=ProbeFailure(FailureKind.NOT_UNDERSTOOD, 0, reason))

    async def _probe_other_endpoints(self, failed: ProbeResult, others: Iterable[InstanceKey]) -> None:
        """Apply the failure of an instance only if it does not respond at its other endpoints either."""
        answers = await asyncio.gather(*(self._bursts.read_after(endpoint, failed.finished_ns) for endpoint in others))
        known = self._topology.instances.get(failed.key)
        answer = next((answer for answer in answers if answer is not None and is_result_from(answer, known)), None)
        if answer is None or failed.key not in self._topology.instances:
            self._absorb(failed, asked=True)
            return
        self._note_outcome(failed)
        answer = self._merger.normalize_result(answer)
        self._publisher.publish(self._merger.apply_from_other_endpoint(failed.key, answer), urgent=True)

    def _refuse_unexpected(self, probed: Instance, result: ProbeResult) -> bool:
        """Drop a server that is unexpected or filtered; return whether it was."""
        if not self._frontier.is_unexpected(probed):
            return False
        again_ns = result.finished_ns + int(self._settings.full_probe_period.total_seconds() * _NS)
        self._frontier.forget(probed.key, again_ns)
        self._drop_unseen(probed.key)
        return True

    def _apply(self, result: ProbeResult) -> tuple[ProbeResult, Delta]:
        """Apply a result to the topology; if that raises, the probe counts as failed with this reason."""
        try:
            return result, self._merger.apply(result)
        except Exception as error:
            log.exception("discovery.result_invalid", extra={"instance": str(result.key)})
            failed = replace(result, outcome=not_understood(error))
            self._probe_calls.failures[result.key] = not_understood(error)
            return failed, self._topology.apply(failed)

    def _note_outcome(self, result: ProbeResult) -> None:
        key, outcome = result.key, result.outcome
        self._last_probe_ns = result.finished_ns
        self._probe_calls.note(result)
        answered = isinstance(outcome, Instance)
        last = outcome if isinstance(outcome, Instance) else self._topology.instances.get(key)
        primary = last is not None and (last.read_only is False or is_cluster_primary(self._topology, last))
        # Beside a rival, the recorded primary may be read-only and look like no primary, while clients write there.
        primary |= (known := self._topology.instances.get(key)) is not None and known.role is Role.PRIMARY
        if answered and not primary:
            self._schedule.record_probe_start(key, result.started_ns, is_overloaded=self.is_overloaded)
        is_silent = isinstance(outcome, ProbeFailure) and outcome.kind in NO_RESPONSE
        # Refused logins back off on a primary, too: they count towards a lock of the account, and slow later ones down.
        is_refused = isinstance(outcome, ProbeFailure) and outcome.kind is FailureKind.ACCESS_DENIED
        awaited = is_silent and not primary and last is not None and last.role is not None
        timeout = self._topology.find_failure_timeout(key) if primary else None
        self._schedule.schedule_next_probe(
            key,
            result.finished_ns,
            answered=answered,
            chance=random_fraction(),
            primary=primary and not is_refused,
            awaited=awaited,
            failure_timeout=timeout,
        )
        self._wake_if_due()

    def _note_unchanged(self, key: InstanceKey, response: Response) -> None:
        self._last_probe_ns, primary = response.finished_ns, self._schedule.is_primary(key)
        if not primary:
            self._schedule.record_probe_start(key, response.started_ns, is_overloaded=self.is_overloaded)
        timeout = self._topology.find_failure_timeout(key) if primary else None
        # Without jitter: probes that were sent together stay together, and share a wake-up.
        self._schedule.schedule_next_probe(
            key, response.finished_ns, answered=True, chance=0.5, primary=primary, failure_timeout=timeout
        )
        self._wake_if_due()

    def _should_track(self, result: ProbeResult) -> bool:
        """Return whether an endpoint becomes known: it responded, is a seed, or is the source of a replica."""
        key = result.key
        return isinstance(result.outcome, Instance) or self._frontier.is_seed(key) or self._topology.has_replicas(key)

    def _follow(self, instance: Instance, result: ProbeResult) -> None:
        if isinstance(result.outcome, ProbeFailure):
            return
        for key in self._frontier.admit_neighbours(instance, result.finished_ns):
            self._add(key, result.finished_ns)
            if not self._ready.is_set():
                self._first_round.unread.add(key)
        self._update_unread(instance, result.finish_time)

    def _update_unread(self, instance: Instance, now: datetime) -> None:
        unread = self._frontier.list_unread_neighbours(instance, self.failures)
        if unread != instance.unread_endpoints:
            self._publisher.publish(self._topology.record_unread_endpoints(instance.key, unread, now), urgent=False)

    def _note_read(self, key: InstanceKey) -> None:
        """Record the end of a probe; during a long first round, show its cluster to clients if it is complete."""
        self._first_round.unread.discard(key)
        shown, server = self._publisher.shown, self._topology.instances.get(key)
        is_new = shown is not None and key not in shown.keys
        is_long = self._publisher.has_shown.is_set() or len(self._first_round.unread) > _FEW_UNREAD
        if is_new and is_long and server is not None and self._first_round.has_read_cluster(server.cluster_id):
            for member in sorted(self._topology.get_member_keys(server.cluster_id)):
                if (instance := self._topology.instances[member]).unread_endpoints and instance.reading.succeeded:
                    self._update_unread(instance, self._clock.utc_now())
            self._publisher.show(server.cluster_id)
        self._check_ready()

    def _check_ready(self) -> None:
        if not self._first_round.unread and not self._ready.is_set():
            self._schedule.end_startup(self._clock.boottime_ns())
            self._wake_if_due()
            self._publisher.show_all()
