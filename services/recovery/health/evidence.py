"""Collects what the assessments of clusters need from the group, the agents, the routers and the control loop."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from datetime import datetime

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.node_report_pb2 import RouterReport

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.finding import BlockedFinding
from services.recovery.core.procedures.repair.forced_writes import ForcedWrites
from services.recovery.core.rules.decision.decision import Wait
from services.recovery.health import readiness
from services.recovery.health.agents import Reports
from services.recovery.health.group import (
    NO_QUORUM,
    GroupView,
    advise_quorum,
    assess_group,
    mark_cut_off_sites,
    report_not_ready,
)
from services.recovery.health.routers import select_doubtful_routes
from services.recovery.health.verdict import add_transition_time, list_causes
from services.shared.advice.advice import Advice
from services.shared.advice.convert import advice_from_proto
from services.shared.registry.observers import Observer, ObserverStanding
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster as DiscoveredCluster
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class SharedEvidence:
    """The inputs that the assessments of all clusters share."""

    blindness: Condition | None = None
    refusals: Sequence[Condition] = ()
    observers: Sequence[Observer] = ()
    nodes_without_fencing_hook: Sequence[str] = ()
    is_ready: bool = False
    restore_quorum: Advice | None = None
    """How to restore the quorum; None = this node has one."""
    voter_count: int | None = None


class Evidence:
    """The inputs of the assessments, as of the last `assess_group`. The mappings are by cluster ID."""

    def __init__(self, app: RecoveryApp, view: Callable[[], GroupView], hook_failures: Mapping[str, str]) -> None:
        self._state = app.node.state
        self._app = app
        self._view = view
        self.hook_failures = hook_failures
        self.router_reports: Sequence[RouterReport] = ()
        self.shared = SharedEvidence()
        self.peers_responding: Mapping[str, bool] = {}
        self._group_conditions: tuple[Sequence[Condition], Sequence[Condition]] = (), ()
        """The last conditions of the group, without and with their transition times."""
        self.logins: Mapping[str, Condition] = {}
        self.rebuild_refusals: Mapping[str, str] = {}
        self.blocked: Mapping[str, Sequence[BlockedFinding]] = {}
        """By cluster ID, the entries of `waits` that raise an alarm and are not obsolete. For `FailoverReady`."""
        self.held: Mapping[str, Sequence[BlockedFinding]] = {}
        """The entries of `blocked` that have a recovery or need a decision, and are not about to be handled."""
        self.waits: Mapping[str, Sequence[Wait]] = {}
        """By cluster ID, all recoveries that cannot start now, including those without an alarm. Advice uses them."""
        self.agents: Mapping[str, Reports] = {}
        self.routes: Mapping[str, Sequence[RouterReport]] = {}
        self.forced: Mapping[str, ForcedWrites] = {}
        self.withdrawn: Collection[str] = ()

    def assess_group(self, topology: TopologySnapshot, now: datetime) -> Sequence[Condition]:
        """Return the conditions of the group, and update the inputs that the assessments of clusters share."""
        state, view = self._state, mark_cut_off_sites(self._view(), topology.instances.values())
        paused_until = self._app.node.policies.circuit_breaker.compute_reset_time(state.journal.records.values(), now)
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
        self.peers_responding = {name: report is not None for name, report in view.peers.items()}
        without_hook = [report.node for report in view.reports if not report.has_fencing_hook]
        restore_quorum = advise_quorum(view) if any(cause.reason == NO_QUORUM for cause in conditions) else None
        shared = SharedEvidence(
            blindness, refusals, observers, without_hook, state.ready, restore_quorum, view.voter_count
        )
        if shared != self.shared:
            self.shared = shared  # An unchanged value keeps its identity, which is quick to compare for each cluster.
        # A node without readings does not lead, and the group's conditions report it.
        leaders = [report for report in view.reports if report.has_readings and view.may_lead(report.node)]
        self.logins = readiness.find_login_problems(leaders, topology.clusters)
        self.rebuild_refusals = {**self.hook_failures, **view.rebuild_refusals}
        self.router_reports = [router for report in view.reports for router in report.routers]
        self.routes = select_doubtful_routes(view.routers)
        leaderless = self._app.node.leaderless
        self.forced = {order.cluster_id: order for order in leaderless.list_unrecorded(state.journal.records)}
        self.withdrawn = leaderless.withdrawn
        self.blocked = blocked = defaultdict[str, list[BlockedFinding]](list)
        self.held = held = defaultdict[str, list[BlockedFinding]](list)
        self.waits = waits = defaultdict[str, list[Wait]](list)
        for wait in self._app.waits:
            if wait.is_alarm and not wait.is_obsolete:
                blocked[wait.blocked.cluster_id].append(wait.on_leader)
                if wait.is_held:
                    held[wait.blocked.cluster_id].append(wait.on_leader)
            waits[wait.blocked.cluster_id].append(wait)
        self.agents = agents = defaultdict[str, dict[InstanceKey, pb.AgentReport]](dict)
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

    def of_cluster(self, cluster: DiscoveredCluster) -> object:
        """Return a value that changes when a cluster must be assessed again."""
        state, cluster_id = self._state, cluster.cluster_id
        return (
            cluster,
            state.shape_version_of(cluster_id),
            state.conditions.get(cluster_id),
            state.registry.durability.get(cluster_id),
            state.registry.labels.get(cluster_id),
            self.shared,
            self.logins.get(cluster_id),
            self.rebuild_refusals.get(cluster_id),
            self.blocked.get(cluster_id),
            [wait.on_leader for wait in self.waits.get(cluster_id, ())],
            self.agents.get(cluster_id),
            [state.log_usage.get(server.key) for server in state.snapshot.members(cluster_id)]
            if state.log_usage
            else [],
            self.routes.get(cluster_id),
            self.forced.get(cluster_id),
            cluster_id in self.withdrawn,
            list(filter(None, map(state.errant_content, state.snapshot.members(cluster_id))))
            if state.errant_contents
            else [],
        )
