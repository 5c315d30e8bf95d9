"""Keeps the health verdict up to date: decides when each cluster is assessed, and publishes the result.

A cluster is assessed when its evidence changes. It is also assessed at a deadline, because gates open and alarms begin
without an event. A new replication position does not count as a change.

Dry runs for advice have their own budget, which limits how long they block the event loop.
"""

import asyncio
import enum
import heapq
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice
from typing import Final, NoReturn

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.health.assessment import Assessor
from services.recovery.health.budget import Budget
from services.recovery.health.dry_runs import DryRuns
from services.recovery.health.evidence import Evidence
from services.recovery.health.group import GroupView, restrict_advice_without_quorum
from services.recovery.health.incidents.status import classify_effect
from services.recovery.health.observations import Recorder, Vantage, state_of_effect
from services.recovery.health.readiness import NOT_CHECKED_YET
from services.recovery.health.replicas import count_transactions_behind
from services.recovery.health.routers import list_routers
from services.recovery.health.verdict import build_cluster_health, build_fleet_health, list_causes
from services.shared.advice.advice import Advice, WaitUntil
from services.shared.mapping import duration_to_proto, time_to_proto
from services.shared.runtime.clock import monotonic_s, to_wall_us, until_tick_s, utc_now
from services.shared.runtime.watching import WatchEnded, Watchers
from services.shared.topology.snapshot import Cluster, TopologySnapshot

_TICK_S: Final = 0.5
_LATE_S: Final = 0.05
"""If a pause ends later than this, the dry runs of a fleet of more than a few clusters wait for the next one."""
_TURNS_PER_TICK: Final = 8
_SLICE_S: Final = 0.003
"""Time after which other tasks may run."""
_LONG_PAUSE_S: Final = 0.03
"""The minimum pause after a slice while more urgent work is running. On a starved node, a slice takes much longer."""
_MAX_UNREAD: Final = 120
_WATCH_WAIT_S: Final = 5.0
_LARGE_FLEET: Final = 100
_PATIENCE_S: Final = 0.25
"""How long a client waits for the verdict on more clusters. After a change of all, it can take half a minute."""
_NOT_ASSESSED: Final = pb.Story(now="not assessed yet: primacy is assessing many clusters that have just changed.")


class _Interval(float, enum.Enum):
    """The longest time in seconds for which an assessment stands while its evidence does not change."""

    CHANGING = 0.0
    """Until the next tick: an alarm is about to begin, or the summary counts seconds or steps."""
    TROUBLED = 5.0
    """A failover cooldown may end, or a drain become overdue."""
    HEALTHY = 50.0
    """The history of the lag needs a sample in each minute."""


@dataclass(frozen=True, slots=True)
class _Assessed:
    """An assessment's evidence, the time since which that is unchanged, and its deadline. Times are monotonic."""

    evidence: object
    since_s: float
    interval: _Interval
    due_s: float


class HealthMonitor:
    """This node's health verdict.

    Attributes:
        clusters: The health of each cluster by ID. It changes together with `fleet` and the message to watchers.
    """

    def __init__(
        self,
        app: RecoveryApp,
        view: Callable[[], GroupView],
        now: Callable[[], datetime] = utc_now,
        hook_failures: Mapping[str, str] = frozendict(),
        recorder: Recorder | None = None,
    ) -> None:
        """Create the monitor. `hook_failures` is `RebuildHookChecks.failures`."""
        self._app = app
        self._state = app.node.state
        self._now = now
        self.fleet = pb.FleetHealth(verdict=pb.VERDICT_UNKNOWN)
        self.clusters: dict[str, pb.ClusterHealth] = {}
        self._watchers = Watchers[pb.WatchHealthResponse](_MAX_UNREAD)
        self.recorder = recorder or Recorder()
        self._is_late = False
        self._refreshing = asyncio.Lock()
        self._assessed: dict[str, _Assessed] = {}
        """The last assessment of each cluster, oldest first."""
        self._unpublished: dict[str, tuple[object, pb.ClusterHealth]] = {}
        """The evidence and the result of each assessment of the running refresh."""
        self._advice_budget = Budget(monotonic_s)
        self._evidence = Evidence(app, view, hook_failures)
        self.dry_runs = DryRuns(app, self._must_wait)
        self.assessor = Assessor(app, self._evidence, self.dry_runs, self._must_wait)

    async def run(self) -> NoReturn:
        """Refresh the verdict until cancelled."""
        has_skipped = True
        while True:
            # A few healthy clusters need only every second turn. A client's request always refreshes the verdict.
            is_calm = self.fleet.verdict == pb.VERDICT_HEALTHY and len(self.clusters) <= _TURNS_PER_TICK
            has_skipped = is_calm and not has_skipped
            if not has_skipped:
                await self.refresh(is_requested=False)
            self._watchers.publish(pb.WatchHealthResponse(fleet=self.fleet))
            await self._pause(until_tick_s(_TICK_S))

    async def _pause(self, pause_s: float) -> None:
        due_s = monotonic_s() + pause_s
        await asyncio.sleep(pause_s)
        self._is_late = monotonic_s() - due_s > _LATE_S and len(self._state.primaries) > _TURNS_PER_TICK

    async def watch(self) -> AsyncGenerator[pb.WatchHealthResponse]:
        """Yield the whole verdict, then its changes. Nothing is sent while the verdict cannot be refreshed."""
        await self.refresh()
        everything = pb.WatchHealthResponse(fleet=self.fleet, changed=self.clusters.values())
        with self._watchers.join([everything]) as watcher:
            try:
                while True:
                    if (change := await watcher.next(_WATCH_WAIT_S)) is not None:
                        yield change
            except WatchEnded:
                return

    def routers(self) -> list[pb.Router]:
        """Return the routers that any node knows, by name."""
        return list(list_routers(self._evidence.router_reports, self._state.registry.routers))

    def transactions_behind(self, cluster_id: str) -> dict[str, int]:
        return count_transactions_behind(self._app.node.cluster(cluster_id))

    def lag_history(self, cluster_id: str) -> list[pb.LagSample]:
        """Return the lag of a known cluster in each minute of the last day, oldest first."""
        history = self.assessor.histories[cluster_id]
        samples = {
            begin: pb.LagSample(begin_time=time_to_proto(begin), lag=duration_to_proto(timedelta(seconds=lag_s)))
            for begin, lag_s in history.highest_lag_s.samples()
        }
        for key, series in history.replica_lags_s.items():
            for begin, lag_s in series.samples():
                samples[begin].replica_lags[str(key)].FromTimedelta(timedelta(seconds=lag_s))
        return list(samples.values())

    def write_history(self, cluster_id: str) -> list[pb.WriteSample]:
        """Return the write rate of a known cluster in each minute of the last day, oldest first."""
        rates = self.assessor.histories[cluster_id].transactions_per_s.samples()
        return [pb.WriteSample(begin_time=time_to_proto(begin), transactions_per_second=rate) for begin, rate in rates]

    async def advise(self, problems: Sequence[tuple[str, Problem]]) -> list[Advice]:
        """Return the advice for each problem. Its cluster ID may be "", which stands for the cluster of its server.

        While no dry run is possible, the advice is the manual work that analysis suggests, or else to wait.
        """
        advice = []
        for given_cluster_id, problem in problems:
            server = self._state.snapshot.at(problem.server)
            cluster_id = given_cluster_id or (server.cluster_id if server is not None else "")
            if cluster_id not in self.clusters:
                advice.append(problem.manual or Advice.of(WaitUntil("primacy has probed the server's cluster")))
            elif self._state.is_failing_over(self._now()):
                advice.append(problem.manual or Advice.of(WaitUntil("the running recovery has finished")))
            else:
                advice += self._app.decisions.advice_for(
                    cluster_id, [problem], self._evidence.waits.get(cluster_id, ())
                )
            await asyncio.sleep(0)
        restore = self._evidence.shared.restore_quorum
        return advice if restore is None else [restrict_advice_without_quorum(options, restore) for options in advice]

    def end_watches(self) -> None:
        self._watchers.end()

    async def read(self) -> tuple[pb.FleetHealth, Mapping[str, pb.ClusterHealth]]:
        """Return the present verdict for a client.

        In a large fleet, a refresh may take too long. A cluster whose evidence has changed since its last assessment is
        then unknown, unless it was critical; `complete` assesses a single one.
        """
        try:
            async with asyncio.timeout(_PATIENCE_S if len(self._state.snapshot.clusters) > _LARGE_FLEET else None):
                await self.refresh()
        except TimeoutError:
            topology = self._app.node.policies.topology()
            conditions = self._evidence.assess_group(topology, self._now())
            clusters = {cluster_id: self._health_so_far(cluster) for cluster_id, cluster in topology.clusters.items()}
            return self._build_fleet_health(conditions, clusters), clusters
        return self.fleet, self.clusters

    def complete(self, health: pb.ClusterHealth) -> pb.ClusterHealth:
        """Return a cluster that `read` has just returned, assessed if it was left out."""
        if health.story != _NOT_ASSESSED:
            return health
        return self._assess(health.cluster_id, self._app.node.policies.topology(), Budget(monotonic_s))

    def _health_so_far(self, cluster: Cluster) -> pb.ClusterHealth:
        cluster_id, evidence = cluster.cluster_id, self._evidence.of_cluster(cluster)
        if (newest := self._unpublished.get(cluster_id)) is not None and newest[0] == evidence:
            return newest[1]
        last = self.clusters.get(cluster_id)
        if last and (last.verdict == pb.VERDICT_CRITICAL or self._assessed[cluster_id].evidence == evidence):
            return last
        name = self._state.stable_alias(cluster_id, cluster.alias) or cluster_id
        unknown = build_cluster_health(cluster_id, name, [NOT_CHECKED_YET])
        unknown.story.CopyFrom(_NOT_ASSESSED)
        unknown.labels.update(self._state.registry.labels_of(cluster_id))
        return unknown

    async def refresh(self, *, is_requested: bool = True) -> None:
        """Bring the verdict up to date.

        Args:
            is_requested: True if a client is waiting. A few clusters are then assessed before their deadlines, and get
                advice regardless of the budget. In a small fleet, that covers all clusters.
        """
        async with self._refreshing:
            try:
                await self._refresh(list(islice(self._assessed, _TURNS_PER_TICK)) if is_requested else ())
            except Exception:  # Metrics and messages must not keep showing the last verdict.
                self.fleet = pb.FleetHealth(verdict=pb.VERDICT_UNKNOWN)
                raise
            finally:
                self._unpublished.clear()

    async def _refresh(self, requested: Sequence[str]) -> None:
        """Assess the clusters that are requested, due or changed, pausing for other tasks, and publish the result."""
        state = self._state
        state.note_time(self._now())
        topology = self._app.node.policies.topology()
        conditions = self._evidence.assess_group(topology, self._now())
        clusters = topology.clusters if "topology" in state.synced else {}  # Until then the verdict is unknown anyway.
        evidence = {cluster_id: self._evidence.of_cluster(cluster) for cluster_id, cluster in clusters.items()}
        unchanged = {key: last for key, last in self._assessed.items() if last.evidence == evidence.get(key)}
        affected = (cluster_id for cluster_id in evidence if cluster_id not in unchanged)
        lagging = self.dry_runs.find_newly_lagging(_TURNS_PER_TICK)
        due = [
            key
            for key in dict.fromkeys((*requested, *self._pick_due_clusters(), *lagging, *affected))
            if key in evidence
        ]

        changed, slice_start_s = [], monotonic_s()
        for cluster_id in due:
            budget = Budget(monotonic_s) if cluster_id in requested else self._advice_budget
            health = self._assess(cluster_id, topology, budget)
            self._unpublished[cluster_id] = evidence[cluster_id], health
            if health != self.clusters.get(cluster_id):
                changed.append(health)
            if (slice_s := monotonic_s() - slice_start_s) > _SLICE_S:
                await self._pause(min(max(_LONG_PAUSE_S, 2 * slice_s), _TICK_S) if self._must_wait() else _SLICE_S)
                slice_start_s = monotonic_s()

        removed = sorted(self.clusters.keys() - evidence.keys())
        for cluster_id in removed:
            self._forget(cluster_id)
        self.clusters.update((health.cluster_id, health) for health in changed)
        for cluster_id in due:
            self._set_deadline(cluster_id, evidence[cluster_id], unchanged.get(cluster_id))
        self._record((*due, *removed), topology)
        self.fleet = self._build_fleet_health(conditions, self.clusters)
        if changed or removed:
            self._watchers.publish(
                pb.WatchHealthResponse(fleet=self.fleet, changed=changed, removed_cluster_ids=removed)
            )

    def _assess(self, cluster_id: str, topology: TopologySnapshot, budget: Budget) -> pb.ClusterHealth:
        earlier = self.clusters[cluster_id].conditions if cluster_id in self.clusters else ()
        return self.assessor.assess(topology.clusters[cluster_id], topology, earlier, budget, self._now())

    def _build_fleet_health(
        self, of_group: Sequence[Condition], clusters: Mapping[str, pb.ClusterHealth]
    ) -> pb.FleetHealth:
        fleet = build_fleet_health(of_group, clusters.values())
        fleet.node = self._app.node.name
        fleet.peers_responding.update(self._evidence.peers_responding)
        if self._state.staleness is not None:
            fleet.staleness.FromTimedelta(self._state.staleness)
        return fleet

    def _record(self, changed_ids: Sequence[str], topology: TopologySnapshot) -> None:
        shared, vantage = self._evidence.shared, Vantage.LEADER if self._state.leadership.local else Vantage.FOLLOWER
        is_blind = shared.blindness is not None or shared.restore_quorum is not None or not shared.is_ready
        self.recorder.record(
            to_wall_us(self._now()) // 1000,
            Vantage.BLIND if is_blind else vantage,
            self.clusters,
            changed_ids,
            lambda cluster_id: state_of_effect(
                classify_effect(self.clusters[cluster_id], topology.members(cluster_id))
            ),
        )

    def _must_wait(self) -> bool:
        """Return whether dry runs must pause, for a failover, a first publication, or an overloaded processor."""
        return self._is_late or self._app.has_new_clusters or self._state.is_failing_over(self._now())

    def _forget(self, cluster_id: str) -> None:
        for results in (self.clusters, self._assessed):
            results.pop(cluster_id, None)
        self.assessor.forget(cluster_id)
        self.dry_runs.forget(cluster_id)

    def _set_deadline(self, cluster_id: str, evidence: object, unchanged: _Assessed | None) -> None:
        """Record an assessment. The older its evidence is, the later it is due again, up to its `_Interval`."""
        now_s, health = monotonic_s(), self.clusters[cluster_id]
        interval = _Interval.CHANGING if self._state.journal.open_record(cluster_id) else _choose_interval(health)
        since_s = now_s if unchanged is None else unchanged.since_s
        wait_s = min(interval.value, max(_Interval.TROUBLED.value, now_s - since_s))
        self._assessed.pop(cluster_id, None)
        self._assessed[cluster_id] = _Assessed(evidence, since_s, interval, now_s + wait_s)

    def _pick_due_clusters(self) -> Iterator[str]:
        """Yield a few clusters of each kind that are due although their evidence has not changed."""
        if (self.dry_runs.awaiting or self.assessor.awaiting_advice) and not self._must_wait():
            for queue, budget in (
                (self.dry_runs.awaiting, self.dry_runs.budget),
                (self.assessor.awaiting_advice, self._advice_budget),
            ):
                yield from islice(queue, _TURNS_PER_TICK if budget.has_more_than(0) else 0)
        now_s, overdue = monotonic_s(), defaultdict[_Interval, list[tuple[float, str]]](list)
        for cluster_id, last in self._assessed.items():
            if last.due_s <= now_s:
                overdue[last.interval].append((last.due_s, cluster_id))
        for interval in sorted(overdue):
            yield from (cluster_id for _, cluster_id in heapq.nsmallest(_TURNS_PER_TICK, overdue[interval]))


def _choose_interval(health: pb.ClusterHealth) -> _Interval:
    causes = list_causes(health.conditions)
    has_outage = health.story.writes not in (pb.Story.WRITES_WORK, pb.Story.WRITES_CLOSED)
    if has_outage or any(cause.pending for cause in causes):
        return _Interval.CHANGING
    is_troubled = causes or health.planned_work.drained or health.standbys or health.rehearsal.HasField("successor_lag")
    return _Interval.TROUBLED if is_troubled else _Interval.HEALTHY
