"""Keeps the health verdict up to date. The rules are in the other modules of this package.

A cluster is assessed when its evidence changes. It is also assessed at a deadline, because gates open and alarms begin
without an event. A new replication position does not count as a change.

A failover dry run takes milliseconds, so dry runs have a CPU budget, and pause during failovers and first publications.
A cluster is not `FailoverReady` while it waits for its dry run. Dry runs for advice have a separate budget, which
limits how long they block the event loop.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
import logging
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from copy import copy, deepcopy
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import islice
from types import MappingProxyType
from typing import Final, NoReturn

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.node_report_pb2 import RouterReport

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.cluster.errant import has_only_harmless_errant
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockedFinding
from services.recovery.core.model.hooks import HookPoint, list_hooks_after, list_parallel_hooks
from services.recovery.core.model.servers.positions import get_failover_source
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision.decision import Wait
from services.recovery.core.rules.decision.standbys import describe_standbys
from services.recovery.health import readiness
from services.recovery.health.agents import (
    Reports,
    find_agent_problems,
    find_unwatched_servers,
    summarize_agents,
    why_no_copy,
)
from services.recovery.health.apply_time import MIN_NOTABLE_WAIT, ApplierSpeed, get_applier_lag
from services.recovery.health.budget import BURST_S, Budget
from services.recovery.health.disks import (
    add_full_disk_advice,
    find_disk_problems,
    find_given_up_members,
    find_missing_purge_grants,
)
from services.recovery.health.group import (
    NO_QUORUM,
    GroupView,
    advise_quorum,
    assess_group,
    mark_cut_off_sites,
    report_not_ready,
    restrict_advice_without_quorum,
)
from services.recovery.health.history import ClusterHistory
from services.recovery.health.next_step import Installation, advise_next_step
from services.recovery.health.own_stops import explain_own_stops
from services.recovery.health.protection import add_missing_protection
from services.recovery.health.readiness import DryRun
from services.recovery.health.replicas import list_replica_verdicts
from services.recovery.health.routers import find_misrouted, list_routers, select_doubtful_routes
from services.recovery.health.story import ClusterFacts, summarize_cluster
from services.recovery.health.verdict import (
    accept_harmless_errant,
    add_degradation,
    add_transition_time,
    build_cluster_health,
    build_fleet_health,
    complete_analysis_conditions,
    list_causes,
)
from services.recovery.messages.convert import (
    planned_work_to_proto,
    promotion_to_proto,
    rehearsal_to_proto,
    roles_to_proto,
    standby_to_proto,
)
from services.shared.advice.advice import Advice, WaitUntil
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.group.convert import closure_to_proto, pause_to_proto
from services.shared.mapping import duration_to_proto, time_to_proto
from services.shared.registry.observers import Observation, Observer, ObserverStanding
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import monotonic_s, thread_cpu_s, until_tick_s, utc_now
from services.shared.runtime.watching import WatchEnded, Watchers
from services.shared.topology.convert import upstream_to_proto
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster as DiscoveredCluster
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)

_TICK_S: Final = 0.5
_LATE_S: Final = 0.05
"""If a pause ends later than this, the dry runs of a fleet of more than a few clusters wait for the next one."""
_TURNS_PER_TICK: Final = 8
_SLICE_S: Final = 0.003
"""Time after which other tasks may run."""
_LONG_PAUSE_S: Final = 0.03
"""The minimum pause after a slice while more urgent work is running. On a starved node, a slice takes much longer."""
_DRY_RUN_INTERVAL_S, _DRY_RUN_INTERVAL_S_PER_SERVER = 5.0, 0.18
"""The minimum interval between dry runs while only positions change: for a small fleet, and for a large one."""
_FAILOVER: Final = RecoveryKind.DEAD_PRIMARY
_MAX_UNREAD: Final = 120
_NO_DRY_RUN: Final = Advice.of(WaitUntil("primacy has worked out what to advise"))


class _Interval(float, enum.Enum):
    """The longest time in seconds for which an assessment stands while its evidence does not change."""

    CHANGING = 0.0
    """Until the next tick: an alarm is about to begin, or the summary counts seconds or steps."""
    TROUBLED = 5.0
    """A failover cooldown may end, or a drain become overdue."""
    HEALTHY = 50.0
    """The history of the lag needs a sample in each minute."""


@dataclass(frozen=True, slots=True)
class _SharedEvidence:
    """The inputs that the assessments of all clusters share."""

    blindness: Condition | None = None
    refusals: Sequence[Condition] = ()
    observers: Sequence[Observer] = ()
    nodes_without_fencing_hook: Sequence[str] = ()
    is_ready: bool = False
    restore_quorum: Advice | None = None
    """How to restore the quorum; None = this node has one."""
    voter_count: int | None = None


@dataclass(frozen=True, slots=True)
class _Assessed:
    """An assessment's evidence, the time since which that is unchanged, and its deadline. Times are monotonic."""

    evidence: object
    since_s: float
    interval: _Interval
    due_s: float


@dataclass(frozen=True, slots=True)
class _CachedDryRun:
    """A dry run, with the cluster's version and the monotonic time at which it was made.

    Attributes:
        subject: The policy, the primary and its responding replicas at that time.
    """

    version: tuple[int, int]
    subject: object
    time_s: float
    dry_run: DryRun
    summary: pb.Rehearsal | None


class HealthMonitor:
    """This node's health verdict.

    Attributes:
        clusters: The health of each cluster by ID. It changes together with `fleet` and the message to watchers.
        assessment_count, dry_run_count: The numbers of assessments and of failover dry runs so far.
    """

    def __init__(
        self,
        app: RecoveryApp,
        view: Callable[[], GroupView],
        now: Callable[[], datetime] = utc_now,
        hook_failures: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """Create the monitor. `hook_failures` is `RebuildHookChecks.failures`."""
        self._hook_failures = hook_failures
        self._app = app
        self._state = app.node.state
        self._view = view
        self._now = now
        self.fleet = pb.FleetHealth(verdict=pb.VERDICT_UNKNOWN)
        self.clusters: dict[str, pb.ClusterHealth] = {}
        self._router_reports: Sequence[RouterReport] = ()
        self.assessment_count = self.dry_run_count = 0
        self._watchers = Watchers[pb.WatchHealthResponse](_MAX_UNREAD)
        self._is_late = False
        self._refreshing = asyncio.Lock()
        self._shared = _SharedEvidence()
        self._group_conditions: tuple[Sequence[Condition], Sequence[Condition]] = (), ()
        """The last conditions of the group, without and with their transition times."""
        self._logins: Mapping[str, Condition] = {}
        self._rebuild_refusals: Mapping[str, str] = {}
        self._blocked: Mapping[str, Sequence[BlockedFinding]] = {}
        """By cluster ID, the entries of `_waits` that raise an alarm and are not obsolete. For `FailoverReady`."""
        self._held: Mapping[str, Sequence[BlockedFinding]] = {}
        """The entries of `_blocked` that have a recovery or need a decision, and are not about to be handled."""
        self._waits: Mapping[str, Sequence[Wait]] = {}
        """By cluster ID, all recoveries that cannot start now, including those without an alarm. Advice uses them."""
        self._awaiting_advice: dict[str, None] = {}
        """Clusters whose advice had no dry run, because a failover was running or the budget was spent."""
        self._rejoining: dict[str, tuple[object, Sequence[InstanceKey]]] = {}
        """The servers whose rejoin has passed its last dry run, with the version of their cluster."""
        self._agents: Mapping[str, Reports] = {}
        self._routes: Mapping[str, Sequence[RouterReport]] = {}
        self._assessed: dict[str, _Assessed] = {}
        """The last assessment of each cluster, oldest first."""
        self._dry_runs: dict[str, _CachedDryRun] = {}
        self._histories = defaultdict[str, ClusterHistory](ClusterHistory)
        self._speeds: dict[str, ApplierSpeed] = {}
        """The apply rate in each cluster whose promotion candidate lags."""
        self._lag_turns: deque[str] = deque()
        self._awaiting_dry_run: dict[str, None] = {}
        """Clusters that wait for a dry run, longest first."""
        self._dry_run_budget, self._advice_budget = Budget(thread_cpu_s), Budget(monotonic_s)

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

    async def watch(self) -> AsyncGenerator[pb.WatchHealthResponse, None]:
        """Yield the whole verdict, then its changes. Nothing is sent while the verdict cannot be refreshed."""
        await self.refresh()
        everything = pb.WatchHealthResponse(fleet=self.fleet, changed=self.clusters.values())
        with self._watchers.join([everything]) as watcher:
            try:
                while True:
                    if (change := await watcher.next(_DRY_RUN_INTERVAL_S)) is not None:
                        yield change
            except WatchEnded:
                return

    def routers(self) -> list[pb.Router]:
        """Return the routers that any node knows, by name."""
        return list(list_routers(self._router_reports, self._state.registry.routers))

    def lag_history(self, cluster_id: str) -> list[pb.LagSample]:
        """Return the lag of a known cluster in each minute of the last day, oldest first."""
        history = self._histories[cluster_id]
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
        rates = self._histories[cluster_id].transactions_per_s.samples()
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
                advice += self._app.decisions.advice_for(cluster_id, [problem], self._waits.get(cluster_id, ()))
            await asyncio.sleep(0)
        restore = self._shared.restore_quorum
        return advice if restore is None else [restrict_advice_without_quorum(options, restore) for options in advice]

    def end_watches(self) -> None:
        self._watchers.end()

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

    async def _refresh(self, requested: Sequence[str]) -> None:
        """Assess the clusters that are requested, due or changed, pausing for other tasks, and publish the result."""
        state = self._state
        state.note_time(self._now())
        topology = self._app.node.policies.topology()
        conditions = self._assess_group(topology)
        clusters = topology.clusters if "topology" in state.synced else {}  # Until then the verdict is unknown anyway.
        evidence = {cluster_id: self._collect_evidence(cluster) for cluster_id, cluster in clusters.items()}
        unchanged = {key: last for key, last in self._assessed.items() if last.evidence == evidence.get(key)}
        affected = (cluster_id for cluster_id in evidence if cluster_id not in unchanged)
        due = [
            key
            for key in dict.fromkeys((*requested, *self._pick_due_clusters(), *self._find_newly_lagging(), *affected))
            if key in evidence
        ]

        changed, slice_start_s = [], monotonic_s()
        for cluster_id in due:
            budget = Budget(monotonic_s) if cluster_id in requested else self._advice_budget
            health = self._assess(topology.clusters[cluster_id], topology, budget)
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
        self.fleet = build_fleet_health(conditions, self.clusters.values())
        self.fleet.node = self._app.node.name
        if state.staleness is not None:
            self.fleet.staleness.FromTimedelta(state.staleness)
        if changed or removed:
            self._watchers.publish(
                pb.WatchHealthResponse(fleet=self.fleet, changed=changed, removed_cluster_ids=removed)
            )

    def _must_wait(self) -> bool:
        """Return whether dry runs must pause, for a failover, a first publication, or an overloaded processor."""
        return self._is_late or self._app.has_new_clusters or self._state.is_failing_over(self._now())

    def _forget(self, cluster_id: str) -> None:
        for results in (self.clusters, self._assessed, self._dry_runs, self._rejoining, self._histories):
            results.pop(cluster_id, None)
        self._speeds.pop(cluster_id, None)
        for queue in (self._awaiting_dry_run, self._awaiting_advice):
            queue.pop(cluster_id, None)

    def _set_deadline(self, cluster_id: str, evidence: object, unchanged: _Assessed | None) -> None:
        """Record an assessment. The older its evidence is, the later it is due again, up to its `_Interval`."""
        now_s, health = monotonic_s(), self.clusters[cluster_id]
        interval = _Interval.CHANGING if self._state.open_record(cluster_id) else _choose_interval(health)
        since_s = now_s if unchanged is None else unchanged.since_s
        wait_s = min(interval.value, max(_Interval.TROUBLED.value, now_s - since_s))
        self._assessed.pop(cluster_id, None)
        self._assessed[cluster_id] = _Assessed(evidence, since_s, interval, now_s + wait_s)

    def _pick_due_clusters(self) -> Iterator[str]:
        """Yield a few clusters of each kind that are due although their evidence has not changed."""
        if (self._awaiting_dry_run or self._awaiting_advice) and not self._must_wait():
            for queue, budget in (
                (self._awaiting_dry_run, self._dry_run_budget),
                (self._awaiting_advice, self._advice_budget),
            ):
                yield from islice(queue, _TURNS_PER_TICK if budget.has_more_than(0) else 0)
        now_s, overdue = monotonic_s(), defaultdict[_Interval, list[tuple[float, str]]](list)
        for cluster_id, last in self._assessed.items():
            if last.due_s <= now_s:
                overdue[last.interval].append((last.due_s, cluster_id))
        for interval in sorted(overdue):
            yield from (cluster_id for _, cluster_id in heapq.nsmallest(_TURNS_PER_TICK, overdue[interval]))

    def _find_newly_lagging(self) -> Iterator[str]:
        """Yield the clusters whose promotion candidate has begun to lag. Lag sends no event, so this polls a few."""
        self._lag_turns = self._lag_turns or deque(self._dry_runs)
        for _ in range(min(_TURNS_PER_TICK, len(self._lag_turns))):
            if (cluster_id := self._lag_turns.popleft()) not in self._speeds and self._find_lagging_successor(
                cluster_id
            ):
                yield cluster_id

    def _find_lagging_successor(self, cluster_id: str) -> tuple[Instance, InstanceKey] | None:
        """Return the replica that the last dry run has promoted, and its source, if its lag is notable."""
        cached = self._dry_runs.get(cluster_id)
        plan = cached.dry_run.plan if cached else None
        successor = self._state.snapshot.at(plan.successor) if plan and plan.successor else None
        if plan is None or successor is None or not successor.responds:
            return None
        source = get_failover_source(successor, plan.failed)
        return (successor, source) if get_applier_lag(successor, source) > MIN_NOTABLE_WAIT else None

    def _add_apply_time(self, health: pb.ClusterHealth) -> None:
        if (lagging := self._find_lagging_successor(health.cluster_id)) is None:
            self._speeds.pop(health.cluster_id, None)
            return
        estimate = self._speeds.setdefault(health.cluster_id, ApplierSpeed()).estimate_apply_time(*lagging)
        if health.rehearsal.successor:
            health.rehearsal.successor_lag.FromTimedelta(get_applier_lag(*lagging))
            if estimate is not None:
                health.rehearsal.apply_duration.FromTimedelta(estimate)

    def _assess_group(self, topology: TopologySnapshot) -> Sequence[Condition]:
        """Return the conditions of the group, and update the inputs that the assessments of clusters share."""
        state, view, now = self._state, mark_cut_off_sites(self._view(), topology.instances.values()), self._now()
        paused_until = self._app.node.policies.circuit_breaker.compute_reset_time(state.records.values(), now)
        conditions = assess_group(view, state.leadership.leader, topology.clusters, state.registry, paused_until)
        refusals = [cause for cause in conditions if cause.type == Condition.TYPE_FAILOVER_READY and cause.reason]
        if (blindness := view.blindness) is not None:
            refusals.append(
                report_not_ready(
                    blindness.reason, blindness.evidence, advice_from_proto(blindness.advice), unknown=True
                )
            )
        observers = [
            Observer(name, ObserverStanding.AGREES if report and report.has_readings else ObserverStanding.SILENT)
            for name, report in sorted({**view.peers, view.local.node: view.local}.items())
        ]
        without_hook = [report.node for report in view.reports if not report.has_fencing_hook]
        restore_quorum = advise_quorum(view) if any(cause.reason == NO_QUORUM for cause in conditions) else None
        shared = _SharedEvidence(
            blindness, refusals, observers, without_hook, state.ready, restore_quorum, view.voter_count
        )
        if shared != self._shared:
            self._shared = shared  # An unchanged value keeps its identity, which is quick to compare for each cluster.
        # A node without readings does not lead, and the group's conditions report it.
        leaders = [report for report in view.reports if report.has_readings and view.may_lead(report.node)]
        self._logins = readiness.find_login_problems(leaders, topology.clusters)
        self._rebuild_refusals = {**self._hook_failures, **view.rebuild_refusals}
        self._router_reports = [router for report in view.reports for router in report.routers]
        self._routes = select_doubtful_routes(view.routers)
        self._blocked = blocked = defaultdict[str, list[BlockedFinding]](list)
        self._held = held = defaultdict[str, list[BlockedFinding]](list)
        self._waits = waits = defaultdict[str, list[Wait]](list)
        for wait in self._app.waits:
            if wait.is_alarm and not wait.is_obsolete:
                blocked[wait.blocked.cluster_id].append(wait.on_leader)
                if wait.is_held:
                    held[wait.blocked.cluster_id].append(wait.on_leader)
            waits[wait.blocked.cluster_id].append(wait)
        self._agents = agents = defaultdict[str, dict[InstanceKey, pb.AgentReport]](dict)
        for key, report in self._app.node.agents.reports().items():
            agents[topology.instances[key].cluster_id][key] = copy(report)
        undated, earlier = self._group_conditions
        # A pending condition becomes an alarm with time alone, so it is dated again even if nothing has changed.
        if conditions != undated or any(cause.pending for cause in list_causes(earlier)):
            self._group_conditions = (
                conditions,
                [add_transition_time(condition, earlier, now) for condition in conditions],
            )
        return self._group_conditions[1]

    def _collect_evidence(self, cluster: DiscoveredCluster) -> object:
        """Return a value that changes when a cluster must be assessed again."""
        state, cluster_id = self._state, cluster.cluster_id
        return (
            cluster,
            state.shape_version_of(cluster_id),
            state.conditions.get(cluster_id),
            state.registry.durability.get(cluster_id),
            self._shared,
            self._logins.get(cluster_id),
            self._rebuild_refusals.get(cluster_id),
            self._blocked.get(cluster_id),
            [wait.on_leader for wait in self._waits.get(cluster_id, ())],
            self._agents.get(cluster_id),
            [state.log_usage.get(server.key) for server in state.snapshot.members(cluster_id)]
            if state.log_usage
            else [],
            self._routes.get(cluster_id),
            list(filter(None, map(state.errant_content, state.snapshot.members(cluster_id))))
            if state.errant_contents
            else [],
        )

    def _assess(
        self, discovered: DiscoveredCluster, topology: TopologySnapshot, advice_budget: Budget
    ) -> pb.ClusterHealth:
        """Return the health of one cluster: its conditions with advice, its failover dry run, and its summary.

        This also updates the cached dry run, the history, and the queues of clusters that wait for a dry run.
        """
        self.assessment_count += 1
        state, shared, cluster_id, now = self._state, self._shared, discovered.cluster_id, self._now()
        cluster = self._app.node.cluster(cluster_id, topology)
        published, members = cluster.record, cluster.servers
        endpoint = published.endpoint if published else discovered.primary
        primary = topology.at(endpoint) if endpoint else None
        policy = self._app.node.policies.policy(cluster_id, primary.key if primary else None)
        gates = self._app.gates_ahead(primary, Observation(shared.observers)) if primary else ()
        refusals = (
            *(find_misrouted(self._routes.get(cluster_id, ()), published.endpoint) if published else ()),
            *filter(None, [self._logins.get(cluster_id)]),
            *readiness.find_gate_problems(self._blocked.get(cluster_id, ()), gates),
            *shared.refusals,
            *(readiness.find_overdue_drains(published.planned_work, now) if published else ()),
            *readiness.find_fence_problems(policy, shared.nodes_without_fencing_hook),
            *readiness.find_rebuild_hook_problems(self._hook_failures.get(cluster_id, "")),
        )
        cached = None
        if primary and len(members) > 1 and not primary.is_group_member and state.ready and shared.blindness is None:
            cached = self._get_dry_run(cluster_id, primary, policy, topology)
        else:
            self._awaiting_dry_run.pop(cluster_id, None)
        dry_run = cached.dry_run if cached else None
        reports = self._agents.get(cluster_id, {})
        if primary and reports:
            candidate = dry_run.plan.successor if dry_run and dry_run.plan else None
            refusals += (
                *find_agent_problems(reports, primary.key, candidate),
                *find_unwatched_servers(reports, members),
            )
        for server in members if reports or state.log_usage else ():
            report, server_policy = (
                reports.get(server.key, pb.AgentReport()),
                self._app.node.policies.policy(cluster_id, server.key),
            )
            refusals += tuple(find_disk_problems(server, report, state.log_usage.get(server.key), server_policy))
        refusals += (*find_missing_purge_grants(members, state.log_usage), *find_given_up_members(cluster))
        ready = readiness.assess_failover_readiness(cluster, primary, policy, refusals, dry_run)

        earlier = self.clusters[cluster_id].conditions if cluster_id in self.clusters else ()
        analysed = complete_analysis_conditions(state.conditions.get(cluster_id, ()), shared.blindness, earlier, now)
        harmless = [
            str(server.key) for server in members if has_only_harmless_errant(server, state.errant_content(server))
        ]
        analysed = [accept_harmless_errant(condition, harmless) for condition in analysed]
        analysed = [add_degradation(condition, cluster, earlier, now) for condition in analysed]
        history = state.history_of(cluster_id)
        analysed = [explain_own_stops(condition, cluster, history) for condition in analysed]
        if primary and shared.blindness is None:
            situation = Situation(cluster, primary.key, now)
            analysed = [add_missing_protection(cause, situation, history, refusals, earlier) for cause in analysed]
        self._awaiting_advice.pop(cluster_id, None)
        # The budget is checked once for both uses, or the dry runs of rejoins might never get a turn.
        budget = advice_budget if advice_budget.has_more_than(0) else None
        analysed = self._add_advice(cluster_id, analysed, earlier, budget)
        analysed = add_full_disk_advice(analysed, reports, members)
        name = state.stable_alias(cluster_id, discovered.alias) or cluster_id
        ready = readiness.add_restart_advice(ready, cluster, state.snapshot.scope_argument(cluster_id))
        health = build_cluster_health(cluster_id, name, [*analysed, add_transition_time(ready, earlier, now, analysed)])
        health.rebuild_obstacle = self._rebuild_refusals.get(cluster_id, "")
        if primary and not (health.rebuild_obstacle or self._app.node.side_effects.hooks.at(HookPoint.REBUILD)):
            health.rebuild_obstacle = why_no_copy(reports, self._app.node.agents.copy_host, primary, members, policy)
        if published:
            health.primary, health.partner = str(published.endpoint), published.partner
            health.members.extend(roles_to_proto(published.members))
            health.upstreams.extend(map(upstream_to_proto, published.upstreams))
            health.standbys.extend(map(standby_to_proto, describe_standbys(published, topology)))
            if (planned_work := planned_work_to_proto(published.planned_work)).ByteSize():
                health.planned_work.CopyFrom(planned_work)
            if published.closure is not None:
                health.closure.CopyFrom(closure_to_proto(published.closure))
            if published.degrade_time is not None:
                health.degrade_time.FromDatetime(published.degrade_time)
            if published.recovery_id:
                health.last_promotion.CopyFrom(promotion_to_proto(published, state.records.get(published.recovery_id)))
        if (pause := state.pause_of(cluster_id, now)) is not None:
            health.pause.CopyFrom(pause_to_proto(pause))
        for key, report in reports.items():
            health.agents[str(key)].CopyFrom(report)
        if primary:
            health.replicas.extend(list_replica_verdicts(cluster, primary))
            health.agents_summary = summarize_agents(reports, primary.key, members, policy)
        if shared.blindness is None:
            self._histories[cluster_id].record(now, members, primary)
        if cached and cached.summary:
            health.rehearsal.CopyFrom(cached.summary)
            outages = (recovery.outage for recovery in reversed(history) if recovery.counts_as_promotion)
            if outage := next(filter(None, outages), None):
                health.rehearsal.expected_outage.FromTimedelta(outage)
        self._add_apply_time(health)
        rejoining = self._dry_run_rejoins(cluster_id, budget) if cluster.replaced else ()
        held, has_account = self._held.get(cluster_id, ()), self._app.node.has_replication_account
        if (restore := shared.restore_quorum) is not None:
            held = [replace(wait, advice=restrict_advice_without_quorum(wait.advice, restore)) for wait in held]
            for cause in list_causes(health.conditions):
                cause.advice.CopyFrom(
                    advice_to_proto(restrict_advice_without_quorum(advice_from_proto(cause.advice), restore))
                )
        facts = ClusterFacts(cluster, policy, history, held, now, rejoining, has_account, state.findings)
        health.story.CopyFrom(summarize_cluster(health, facts))
        if primary and (
            step := advise_next_step(
                health, Situation(cluster, primary.key, now), self._describe_installation(cluster_id)
            )
        ):
            health.next_step.CopyFrom(advice_to_proto(step))
        return health

    def _describe_installation(self, cluster_id: str) -> Installation:
        handlers = self._app.node.side_effects
        hooks = (
            *list_parallel_hooks(handlers.hooks, _FAILOVER),
            *list_hooks_after(handlers.hooks, _FAILOVER, succeeded=True),
        )
        return Installation(
            self._shared.voter_count, bool(hooks or handlers.stores or handlers.routers.exist(cluster_id))
        )

    def _add_advice(
        self, cluster_id: str, conditions: list[Condition], earlier: Sequence[Condition], budget: Budget | None
    ) -> list[Condition]:
        """Return the conditions with primacy's commands in their advice. Without a dry run, the old advice stays."""
        if not any(cause.instance for cause in list_causes(conditions)):
            return conditions
        conditions = deepcopy(conditions)
        causes = [cause for cause in list_causes(conditions) if cause.instance]
        if budget is None or self._must_wait():
            self._awaiting_advice[cluster_id] = None
            earlier_advice = {
                (cause.type, cause.reason, cause.instance): cause.advice for cause in list_causes(earlier)
            }
            for cause in causes:
                cause.advice.CopyFrom(earlier_advice.get((cause.type, cause.reason, cause.instance), cause.advice))
                if cause.severity == SEVERITY_CRITICAL and not cause.advice.options:  # It always has an action.
                    cause.advice.CopyFrom(advice_to_proto(_NO_DRY_RUN))
            return conditions
        problems = [
            Problem(
                FindingKind.from_code(cause.reason),
                InstanceKey.parse(cause.instance),
                cause.channel,
                advice_from_proto(cause.advice),
            )
            for cause in causes
        ]
        with budget.charged():
            advised = self._app.decisions.advice_for(cluster_id, problems, self._waits.get(cluster_id, ()))
        for cause, advice in zip(causes, advised, strict=True):
            cause.advice.CopyFrom(advice_to_proto(advice))
        return conditions

    def _dry_run_rejoins(self, cluster_id: str, budget: Budget | None) -> Sequence[InstanceKey]:
        """Return the servers that would rejoin automatically. An earlier result expires when the cluster changes."""
        version = self._state.shape_version_of(cluster_id)
        if budget is not None:
            with budget.charged():
                self._rejoining[cluster_id] = version, self._app.decisions.rejoining(cluster_id)
        else:
            self._awaiting_advice[cluster_id] = None
        dry_run_version, servers = self._rejoining.get(cluster_id, (None, ()))
        return servers if dry_run_version == version else ()

    def _get_dry_run(
        self, cluster_id: str, primary: Instance, policy: Policy, topology: TopologySnapshot
    ) -> _CachedDryRun | None:
        """Return the failover dry run of a cluster, after renewing it if it is due and the budget allows.

        A dry run is due after an interval, or as soon as the cluster has changed. If it cannot be renewed:

        - The last result is returned if the cluster is unchanged, for up to three intervals (at least 150 s).
        - Otherwise the cluster is queued, and the result is None. Only a refusal stays, without its summary, as long as
          the policy, the primary and its responding replicas are the same.
        """
        version, now_s = self._state.shape_version_of(cluster_id), monotonic_s()
        interval_s = max(_DRY_RUN_INTERVAL_S, len(topology.instances) * _DRY_RUN_INTERVAL_S_PER_SERVER)
        last = self._dry_runs.get(cluster_id)
        age_s = now_s - last.time_s if last and last.version == version else float("inf")
        if age_s < interval_s:
            return last
        replicas = topology.direct_replicas(primary.key)
        subject = policy, primary.key, {replica.key for replica in replicas if not replica.reading.has_failed}
        is_valid = age_s < 3 * max(interval_s, _Interval.HEALTHY.value)
        reserve_s = BURST_S / 2 if is_valid else 0  # Clusters that have changed come first.
        if self._dry_run_budget.has_more_than(reserve_s) and not self._must_wait():
            self.dry_run_count += 1
            earlier = last.dry_run if last and last.version == version else None
            with self._dry_run_budget.charged():
                dry_run = self._run_dry_run(cluster_id, primary, earlier)
                summary = rehearsal_to_proto(dry_run.plan) if dry_run.plan else None
            self._awaiting_dry_run.pop(cluster_id, None)
            self._dry_runs[cluster_id] = _CachedDryRun(version, subject, now_s, dry_run, summary)
            return self._dry_runs[cluster_id]
        if is_valid:
            return last
        self._awaiting_dry_run[cluster_id] = None
        return replace(last, summary=None) if last and last.dry_run.refusal and last.subject == subject else None

    def _run_dry_run(self, cluster_id: str, primary: Instance, earlier: DryRun | None) -> DryRun:
        try:
            situation = self._app.node.situation(primary.key, automatic=True)
            return readiness.dry_run_failover(situation, earlier)
        except Exception as error:  # The data of one cluster must not end the verdict on the others.
            log.exception("recovery.no_dry_run", extra={"cluster": cluster_id})
            evidence = f"the dry run of a failover ended with an internal error: {type(error).__name__}"
            return DryRun(None, report_not_ready("rehearsal-failed", evidence, "see the log of the recovery service"))


def _choose_interval(health: pb.ClusterHealth) -> _Interval:
    causes = list_causes(health.conditions)
    has_outage = health.story.writes not in (pb.Story.WRITES_WORK, pb.Story.WRITES_CLOSED)
    if has_outage or any(cause.pending for cause in causes):
        return _Interval.CHANGING
    is_troubled = causes or health.planned_work.drained or health.standbys or health.rehearsal.HasField("successor_lag")
    return _Interval.TROUBLED if is_troubled else _Interval.HEALTHY
