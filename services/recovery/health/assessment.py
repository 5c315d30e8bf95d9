"""Assesses one cluster: applies the rules of the other modules of this package to the evidence."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from copy import deepcopy, replace
from datetime import datetime
from typing import Final

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.cluster.errant import has_only_harmless_errant
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.hooks import HookPoint, list_hooks_after, list_parallel_hooks
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision.standbys import describe_standbys
from services.recovery.health import readiness
from services.recovery.health.agents import find_agent_problems, find_unwatched_servers, summarize_agents, why_no_copy
from services.recovery.health.budget import Budget
from services.recovery.health.disks import (
    add_full_disk_advice,
    find_disk_problems,
    find_given_up_members,
    find_missing_purge_grants,
)
from services.recovery.health.dry_runs import DryRuns
from services.recovery.health.evidence import Evidence
from services.recovery.health.group import restrict_advice_without_quorum
from services.recovery.health.history import ClusterHistory
from services.recovery.health.next_step import Installation, advise_next_step
from services.recovery.health.own_stops import explain_own_stops
from services.recovery.health.protection import add_missing_flushes, add_missing_protection, add_protection_advice
from services.recovery.health.replicas import list_replica_verdicts
from services.recovery.health.routers import find_misrouted
from services.recovery.health.sentences import Sentence
from services.recovery.health.story import ClusterFacts, summarize_cluster
from services.recovery.health.verdict import (
    accept_harmless_errant,
    add_degradation,
    add_transition_time,
    build_cluster_health,
    complete_analysis_conditions,
    list_causes,
)
from services.recovery.health.without_quorum import add_withdrawn_route, advise_forcing, describe_forced_rivals
from services.recovery.messages.convert import (
    planned_work_to_proto,
    promotion_to_proto,
    roles_to_proto,
    standby_to_proto,
)
from services.shared.advice.advice import Advice, WaitUntil
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.group.convert import closure_to_proto, pause_to_proto
from services.shared.registry.observers import Observation
from services.shared.topology.convert import upstream_to_proto
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster as DiscoveredCluster
from services.shared.topology.snapshot import TopologySnapshot

_FAILOVER: Final = RecoveryKind.DEAD_PRIMARY
_NO_DRY_RUN: Final = Advice.of(WaitUntil("primacy has worked out what to advise"))


class Assessor:
    """Assesses clusters. `count` is the number of assessments so far."""

    def __init__(self, app: RecoveryApp, evidence: Evidence, dry_runs: DryRuns, must_wait: Callable[[], bool]) -> None:
        self._app, self._state, self._must_wait = app, app.node.state, must_wait
        self._evidence, self._dry_runs = evidence, dry_runs
        self.count = 0
        self.histories = defaultdict[str, ClusterHistory](ClusterHistory)
        self.awaiting_advice: dict[str, None] = {}
        """Clusters whose advice had no dry run, because a failover was running or the budget was spent."""
        self._rejoining: dict[str, tuple[object, Sequence[InstanceKey]]] = {}
        """The servers whose rejoin has passed its last dry run, with the version of their cluster."""

    def forget(self, cluster_id: str) -> None:
        for results in (self.histories, self.awaiting_advice, self._rejoining):
            results.pop(cluster_id, None)

    def assess(
        self,
        discovered: DiscoveredCluster,
        topology: TopologySnapshot,
        earlier: Sequence[Condition],
        advice_budget: Budget,
        now: datetime,
    ) -> pb.ClusterHealth:
        """Return the health of one cluster: its conditions with advice, its failover dry run, and its summary.

        This also updates the cached dry run, the history, and the queues of clusters that wait for a dry run.

        Args:
            earlier: The conditions of its last assessment.
        """
        self.count += 1
        state, shared, cluster_id = self._state, self._evidence.shared, discovered.cluster_id
        cluster = self._app.node.cluster(cluster_id, topology)
        published, members = cluster.record, cluster.servers
        endpoint = published.endpoint if published else discovered.primary
        primary = topology.at(endpoint) if endpoint else None
        policy = self._app.node.policies.policy(cluster_id, primary.key if primary else None)
        gates = self._app.gates_ahead(primary, Observation(shared.observers)) if primary else ()
        refusals = (
            *(find_misrouted(self._evidence.routes.get(cluster_id, ()), published.endpoint) if published else ()),
            *filter(None, [self._evidence.logins.get(cluster_id)]),
            *readiness.find_gate_problems(self._evidence.blocked.get(cluster_id, ()), gates),
            *shared.refusals,
            *(readiness.find_overdue_drains(published.planned_work, now) if published else ()),
            *readiness.find_fence_problems(policy, shared.nodes_without_fencing_hook),
            *readiness.find_rebuild_hook_problems(self._evidence.hook_failures.get(cluster_id, "")),
        )
        cached = None
        if primary and len(members) > 1 and not primary.is_group_member and state.ready and shared.blindness is None:
            cached = self._dry_runs.get(cluster_id, primary, policy, topology)
        else:
            self._dry_runs.awaiting.pop(cluster_id, None)
        dry_run = cached.dry_run if cached else None
        reports = self._evidence.agents.get(cluster_id, {})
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

        analysed = complete_analysis_conditions(state.conditions.get(cluster_id, ()), shared.blindness, earlier, now)
        harmless = [
            str(server.key) for server in members if has_only_harmless_errant(server, state.errant_content(server))
        ]
        analysed = [accept_harmless_errant(condition, harmless) for condition in analysed]
        analysed = [add_degradation(condition, cluster, earlier, now) for condition in analysed]
        history = state.journal.history_of(cluster_id)
        analysed = [explain_own_stops(condition, cluster, history) for condition in analysed]
        if primary and shared.blindness is None:
            situation = Situation(cluster, primary.key, now)
            analysed = [add_missing_protection(cause, situation, history, refusals, earlier) for cause in analysed]
            analysed = [add_missing_flushes(cause, situation, earlier) for cause in analysed]
        restore, is_routed = shared.restore_quorum, cluster_id not in self._evidence.withdrawn
        if published and restore is not None and not is_routed:
            analysed = [add_withdrawn_route(cause, published.endpoint, restore, earlier, now) for cause in analysed]
        self.awaiting_advice.pop(cluster_id, None)
        # The budget is checked once for both uses, or the dry runs of rejoins might never get a turn.
        budget = advice_budget if advice_budget.has_more_than(0) else None
        analysed = self._add_advice(cluster_id, analysed, earlier, budget)
        analysed = add_full_disk_advice(analysed, reports, members)
        name = state.stable_alias(cluster_id, discovered.alias) or cluster_id
        ready = add_protection_advice(ready, analysed)
        ready = readiness.add_restart_advice(ready, cluster, state.snapshot.scope_argument(cluster_id))
        health = build_cluster_health(cluster_id, name, [*analysed, add_transition_time(ready, earlier, now, analysed)])
        health.labels.update(state.registry.labels_of(cluster_id))
        health.rebuild_obstacle = self._evidence.rebuild_refusals.get(cluster_id, "")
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
                health.last_promotion.CopyFrom(
                    promotion_to_proto(published, state.journal.records.get(published.recovery_id))
                )
        if (pause := state.pause_of(cluster_id, now)) is not None:
            health.pause.CopyFrom(pause_to_proto(pause))
        for key, report in reports.items():
            health.agents[str(key)].CopyFrom(report)
        if primary:
            health.replicas.extend(list_replica_verdicts(cluster, primary))
            health.agents_summary = summarize_agents(reports, primary.key, members, policy)
        if shared.blindness is None:
            self.histories[cluster_id].record(now, members, primary)
        if cached and cached.summary:
            health.rehearsal.CopyFrom(cached.summary)
            outages = (recovery.outage for recovery in reversed(history) if recovery.counts_as_promotion)
            if outage := next(filter(None, outages), None):
                health.rehearsal.expected_outage.FromTimedelta(outage)
        self._dry_runs.add_apply_time(health)
        rejoining = self._dry_run_rejoins(cluster_id, budget) if cluster.replaced else ()
        held = self._evidence.held.get(cluster_id, ())
        if restore is not None:
            held = [replace(wait, advice=restrict_advice_without_quorum(wait.advice, restore)) for wait in held]
            for cause in list_causes(health.conditions):
                cause.advice.CopyFrom(
                    advice_to_proto(restrict_advice_without_quorum(advice_from_proto(cause.advice), restore))
                )
        facts = ClusterFacts(cluster, policy, history, held, now, rejoining)
        health.story.CopyFrom(summarize_cluster(health, facts))
        health.story.why[:0] = describe_forced_rivals(facts)
        if (order := self._evidence.forced.get(cluster_id)) is not None:
            health.story.why.insert(0, Sentence.WRITES_FORCED(owner=order.owner, time=order.since))
        elif published and primary and restore is not None:
            situation, argument = Situation(cluster, primary.key, now), state.snapshot.scope_argument(cluster_id)
            advise_forcing(
                health.story, situation, state.journal.open_recovery(cluster_id), argument, is_routed=is_routed
            )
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
            self._evidence.shared.voter_count, bool(hooks or handlers.stores or handlers.routers.exist(cluster_id))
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
            self.awaiting_advice[cluster_id] = None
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
            advised = self._app.decisions.advice_for(cluster_id, problems, self._evidence.waits.get(cluster_id, ()))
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
            self.awaiting_advice[cluster_id] = None
        dry_run_version, servers = self._rejoining.get(cluster_id, (None, ()))
        return servers if dry_run_version == version else ()
