"""Runs the recovery rules on each cluster with this node's data, and tracks since when each action is blocked."""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from services.recovery.controller.cluster_cache import ClusterCache
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.situation import (
    Situation,
    as_read_before_primary,
    as_read_bottom_up,
    instance_of,
)
from services.recovery.core.model.cluster.starts import Start
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.engine.dry_run import plan
from services.recovery.core.rules.advice.advise import advise_problem
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.advice.rejoin import list_rejoining_servers
from services.recovery.core.rules.decide import build_first_members, decide
from services.recovery.core.rules.decision.decision import Action, Decision, DecisionInput, Row, Wait
from services.recovery.core.rules.decision.directory import mark_passive_co_primary
from services.recovery.core.rules.decision.gates import list_gate_states, select_gates
from services.recovery.core.rules.decision.registry_gates import GateContext
from services.shared.advice.advice import Advice
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)

_PLAN_LIFETIME: Final = timedelta(seconds=5)
"""How long the dry run of a recovery is cached. It must expire, because replication positions change silently."""
_REPAIR_PLAN_LIFETIME: Final = timedelta(seconds=1)
"""Longest time that the dry run of a repair, such as a rejoin, is cached: the server may still be catching up."""


def urgency(finding: Finding) -> tuple[bool, bool]:
    """Return the sort key of findings: a dead primary first, because its cluster has no writable server."""
    kind = finding.recovery
    return kind is None or not kind.counts_as_promotion, kind is None or kind.about_replica


class Decisions:
    """Decides which automatic action each cluster needs, by applying the rule table to this node's data.

    Attributes:
        count: How often a cluster was decided.
        row_counts: How often each row of the rule table has applied.
    """

    def __init__(self, node: RecoveryNode, gate_context: Callable[[Finding], GateContext]) -> None:
        self._node = node
        self._state = node.state
        self._gate_context = gate_context
        self._plans = ClusterCache[Plan](node.state, _PLAN_LIFETIME)
        self._repair_plans = ClusterCache[Plan](node.state, _REPAIR_PLAN_LIFETIME)
        self._findings: tuple[int, dict[str, list[Finding]]] = (-1, {})
        self._answers: dict[InstanceKey, Instance] = {}
        self._settled: dict[str, tuple[int, int]] = {}
        self._since: dict[tuple[InstanceKey, BlockerKind], datetime] = {}
        self.count = 0
        self.row_counts = Counter[Row]()

    def note_answer(self, server: Instance) -> None:
        """Use this reading of a present or former primary in decisions, until discovery has a newer one."""
        self._answers[server.key] = server

    def reading_of(self, server: InstanceKey) -> Instance:
        return self._answers.get(server) or instance_of(self._state.snapshot, server)

    def has_findings(self, cluster_id: str) -> bool:
        """Return whether analysis calls for a recovery in a cluster."""
        return any(finding.recovery is not None for finding in self._findings_by_cluster().get(cluster_id, ()))

    def unsettled(self) -> list[str]:
        """Return the IDs of the clusters that may need an action, those with the most urgent findings first."""
        state, findings = self._state, self._findings_by_cluster()
        self._plans.drop_expired(utc_now())
        self._repair_plans.drop_expired(utc_now())
        changed = (key for key in state.snapshot.clusters if self._settled.get(key) != state.version_of(key))
        stalled = (
            server.cluster_id for server in map(state.snapshot.at, state.semi_sync.stall_times) if server is not None
        )
        return list(dict.fromkeys((*sorted(findings, key=lambda key: urgency(findings[key][0])), *changed, *stalled)))

    def basis_of(self, cluster_id: str) -> object:
        """Return a value that changes whenever the input of the recovery rules for a cluster does, apart from time.

        The control loop uses it to skip unchanged clusters. None means that the cluster has a reported problem, and
        must always be evaluated.
        """
        if cluster_id in self._findings_by_cluster():
            return None
        return self._state.version_of(cluster_id), self._state.renewals[cluster_id], self._node.may_act

    def _known_about(self, cluster_id: str, *, durability_differs: bool = False) -> DecisionInput:
        state = self._state
        cluster = self._node.cluster(cluster_id, self._topology(cluster_id))
        findings = self._findings_by_cluster().get(cluster_id, ())
        return DecisionInput(
            cluster,
            [mark_passive_co_primary(finding, cluster.snapshot, cluster.record) for finding in findings],
            state.journal.open_recovery(cluster_id),
            utc_now(),
            state.gate_time(cluster_id),
            durability_differs,
            other_record=partial(state.member_of_other, cluster_id),
            gate_context=self._gate_context,
            situation=self._situation,
            plan=self._plan,
            tails=self._node.agents.tails(),
        )

    def _situation(self, server: InstanceKey) -> Situation:
        """Return the input for planning, with the reading of a stalled primary that discovery cannot read."""
        situation = self._node.situation(server, automatic=True)
        answer = self._answers.get(server) if server in self._state.commit_stalls else None
        return situation if answer is None else situation.with_readings([answer])

    def advice_for(self, cluster_id: str, problems: Sequence[Problem], waits: Sequence[Wait]) -> list[Advice]:
        """Return the advice for each problem of a cluster; `waits` are the blockers of its automatic actions."""
        known = self._known_about(cluster_id)
        try:
            return [advise_problem(self._with_errant(problem), known, waits) for problem in problems]
        except Exception:  # What one server reports must not end the health reports of other clusters.
            log.exception("recovery.not_advised", extra={"cluster": cluster_id})
            return [problem.manual for problem in problems]

    def _with_errant(self, problem: Problem) -> Problem:
        return replace(problem, errant=self._state.errant_content(instance_of(self._state.snapshot, problem.server)))

    def rejoining(self, cluster_id: str) -> list[InstanceKey]:
        """Return the servers of a cluster that are down, and that primacy would rejoin once they run."""
        try:
            return list_rejoining_servers(self._known_about(cluster_id))
        except Exception:  # What one server reports must not end the health reports of other clusters.
            log.exception("recovery.not_advised", extra={"cluster": cluster_id})
            return []

    def first_members(self, record: ClusterRecord) -> list[MemberRecord]:
        """Return the members, with their roles, to store in the first record of a newly discovered cluster."""
        try:
            return build_first_members(self._known_about(record.cluster_id), record)
        except Exception:  # What one server reports must not keep its cluster from being published.
            log.exception("recovery.not_decided", extra={"cluster": record.cluster_id})
            return list(record.members)

    def decision_for(self, cluster_id: str, *, durability_differs: bool = False) -> Decision:
        self.count += 1
        state, known = self._state, self._known_about(cluster_id, durability_differs=durability_differs)
        try:
            decision = decide(known)
        except Exception:  # What one server reports must not end the recoveries of other clusters.
            log.exception("recovery.not_decided", extra={"cluster": cluster_id})
            return Decision()
        self.row_counts.update(decision.rows)
        if (action := decision.procedure) is not None and action.kind is RecoveryKind.FENCE:
            fenced = known.cluster.member_at(action.server)
            if fenced and fenced.has_restarted and fenced.reading and fenced.reading.read_only is False:
                start = Start(fenced.reading.process, is_read_only=False)
                # A server that was seen to start read-only has been made writable by a statement.
                if state.starts.get(fenced.key) != replace(start, is_read_only=True):
                    state.note_start(fenced.key, start)
        if decision.is_settled:
            self._settled[cluster_id] = state.version_of(cluster_id)
        else:
            self._settled.pop(cluster_id, None)
        return decision

    def _findings_by_cluster(self) -> dict[str, list[Finding]]:
        if self._findings[0] != self._state.judgements:
            by_cluster = defaultdict[str, list[Finding]](list)
            for finding in sorted(self._state.findings.values(), key=urgency):
                if finding.recovery is not None or finding.calls_for_recovery:
                    by_cluster[finding.cluster_id].append(finding)
            self._findings = self._state.judgements, by_cluster
        return self._findings[1]

    def _topology(self, cluster_id: str) -> TopologySnapshot:
        topology = self._node.policies.topology()
        for key, answer in list(self._answers.items()):
            known, read_time = topology.instances.get(key), answer.reading.last_seen_time
            newer = (known and known.reading.last_checked_time, self._state.changed_times.get(key))
            if known is None or read_time is None or any(time and time > read_time for time in newer):
                del self._answers[key]
        answers = [answer for answer in self._answers.values() if answer.cluster_id == cluster_id]
        return topology.with_instances(answers) if answers else topology

    def _plan(self, action: Action) -> Plan:
        cache = self._plans if action.is_reported or action.is_requested else self._repair_plans
        key = action.server, action.kind, action.target, action.is_requested, action.options
        return cache.get(key, action.finding.cluster_id, utc_now(), partial(self._dry_run, action))

    def _dry_run(self, action: Action) -> Plan:
        """Return the plan of an action without running it. An internal error yields a refused plan."""
        assert action.kind is not None
        situation = self._node.situation(action.server, automatic=not action.is_requested)
        situation = replace(situation, kind=action.kind, target=action.target, options=action.options)
        try:
            if action.is_requested and action.kind in (RecoveryKind.REJOIN, RecoveryKind.REBUILD):
                situation = replace(situation, cluster=as_read_before_primary(situation.cluster, action.server))
            if action.kind is RecoveryKind.STANDBY and action.target is not None:
                cluster = as_read_bottom_up(situation.cluster, action.server, action.target)
                situation = replace(situation, cluster=cluster)
            return plan(situation, until_writable=True)
        except Exception as error:
            log.exception("recovery.not_planned", extra={"cluster": situation.cluster_id, "failed": str(action.server)})
            reason = f"an internal error prevents a plan: {type(error).__name__}, see the log of recovery"
            return refuse_plan(situation, (), PlanRefusal.NO_PROMOTION_CANDIDATE, reason)

    def dated(self, waits: Iterable[Wait], now: datetime) -> list[Wait]:
        """Return the blockers of all clusters with the time each was first seen, sorted by cluster and endpoint."""
        ordered = sorted(waits, key=lambda wait: (wait.blocked.cluster_id, wait.blocked.instance))
        keys = [(wait.blocked.instance, wait.blocked.blocker) for wait in ordered]
        self._since = {key: self._since.get(key, now) for key in keys}
        return [
            replace(wait, blocked=replace(wait.blocked, since_time=self._since[key]))
            for wait, key in zip(ordered, keys, strict=True)
        ]

    def with_gates(self, waits: Sequence[Wait]) -> list[BlockedFinding]:
        """Return the blockers, each with the state of the gates (preconditions) of the blocked action."""
        return [
            replace(
                wait.blocked,
                gates=list_gate_states(action.finding, self._gate_context(action.finding), select_gates(action)),
            )
            if (action := wait.action) is not None
            else wait.blocked
            for wait in waits
        ]
