"""Finds what blocks the recovery of each finding, and since when."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.controller.state import ClusterCache, NodeState
from services.recovery.core.cluster.gates import GATES, blocked_by, first_blocker, gate_states
from services.recovery.core.cluster.registry_gates import Closed, GateContext
from services.recovery.core.engine.dry_run import plan
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding, GateState
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.plan.failover import refused
from services.recovery.core.situation import Situation
from services.shared.registry.policy import Mode
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

SituationOf = Callable[[InstanceKey], Situation]

_PLAN_LIFETIME: Final = timedelta(seconds=5)
"""Longest time that a plan is cached: downtimes and ages change without an event."""


class Blockers:
    """Evaluates the gates for all findings that this node knows.

    Attributes:
        postponed: Instances whose recovery waits until others have started; nothing is computed for them before.
    """

    def __init__(
        self, node_state: NodeState, gate_context: Callable[[Finding], GateContext], situation_of: SituationOf
    ) -> None:
        """Create the evaluation.

        Args:
            gate_context: Returns the input of the gates for a finding.
            situation_of: Returns the situation in which a recovery of a finding would start.
        """
        self._node_state = node_state
        self._gate_context = gate_context
        self._situation_of = situation_of
        self._since: dict[tuple[InstanceKey, BlockerKind], datetime] = {}
        self._plans = ClusterCache[Plan](node_state, _PLAN_LIFETIME)
        self.postponed: set[InstanceKey] = set()

    def blocked(self, now: datetime) -> list[BlockedFinding]:
        """Return the blocked findings with the start of each block, sorted by cluster and endpoint."""
        return self.dated(map(self.explain, self._node_state.findings.values()), now)

    def dated(self, explained: Iterable[BlockedFinding | None], now: datetime) -> list[BlockedFinding]:
        """Return the same as `blocked` from results of `explain`, which a caller can compute one at a time."""
        self._plans.keep(self._node_state.findings.keys())
        entries = [entry for entry in explained if entry is not None]
        self._since = {
            (entry.instance, entry.blocker): self._since.get((entry.instance, entry.blocker), now) for entry in entries
        }
        dated = (replace(entry, since_time=self._since[entry.instance, entry.blocker]) for entry in entries)
        return sorted(dated, key=lambda entry: (entry.cluster_id, entry.instance))

    def gates(self, instance: InstanceKey) -> tuple[GateState, ...]:
        """Return the state of every gate for the finding of an instance; empty if it has none."""
        finding = self._node_state.findings.get(instance)
        return () if finding is None else gate_states(finding, self._gate_context(finding))

    def waits_to_promote(self, finding: Finding) -> bool:
        """Return whether only an open recovery blocks a promotion, the connection test before one, or a reopening."""
        closed = {gate.name for gate in gate_states(finding, self._gate_context(finding)) if not gate.open}
        kind = finding.recovery
        published = self._node_state.primaries.get(finding.cluster_id)
        is_primary = published is not None and published.endpoint == finding.instance
        # Not for commits that wait for a replica: the open recovery may be about to provide one.
        is_urgent = is_primary and kind in (RecoveryKind.RECONNECT, RecoveryKind.READ_ONLY_PRIMARY)
        return kind is not None and (kind.counts_as_promotion or is_urgent) and closed == {"open_recovery"}

    def explain(self, finding: Finding) -> BlockedFinding | None:
        """Return what blocks a finding's recovery; None: nothing does, or it needs none."""
        if finding.instance in self.postponed:
            return None
        record = self._node_state.open_record(finding.cluster_id)
        if record is not None and record.recovery.failed == finding.instance:
            return None  # Its recovery is running.
        return self.blocker(finding) if finding.calls_for_recovery else None

    def blocker(self, finding: Finding) -> BlockedFinding | None:
        """Return what blocks the automatic recovery of a finding; None if nothing does."""
        context = self._gate_context(finding)
        blocked = first_blocker(finding, context)
        if blocked is not None:
            advised = blocked.blocker is BlockerKind.POLICY and context.policy.mode is Mode.ADVISE
            return (
                replace(blocked, reason=f"{blocked.reason}; {self._advice(finding, context.now)}")
                if advised
                else blocked
            )
        planned = self._planned(finding, context.now)
        if planned.chosen is not None:
            return None
        if planned.refusal is PlanRefusal.NOT_ENABLED:
            unblocks = "enable it with `primacy policy set`, or recover by hand"
            return blocked_by(finding, Closed(BlockerKind.POLICY, planned.refusal_reason, unblocks))
        if planned.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
            unblocks = "decide which server is the primary, and make the others read-only"
            return blocked_by(finding, Closed(BlockerKind.NOT_ACTIONABLE, planned.refusal_reason, unblocks))
        unblocks = "repair or add a replica, or change the policy; `primacy plan` shows why each replica is refused"
        return blocked_by(finding, Closed(BlockerKind.NO_PROMOTION_CANDIDATE, planned.refusal_reason, unblocks))

    def on_any_node(self, blocked: BlockedFinding) -> BlockedFinding:
        """Return what blocks a finding apart from the lease; the same blocker if nothing else does."""
        finding = self._node_state.findings.get(blocked.instance)
        if blocked.blocker is not BlockerKind.NOT_LEADER or finding is None:
            return blocked
        others = [gate for gate in GATES if gate.name != "lease"]
        return first_blocker(finding, self._gate_context(finding), others) or blocked

    def _planned(self, finding: Finding, now: datetime) -> Plan:
        kind = finding.recovery
        assert kind is not None
        return self._plans.get(
            finding.instance,
            finding.cluster_id,
            kind,
            now,
            lambda: _plan_or_refusal(replace(self._situation_of(finding.instance), kind=kind)),
        )

    def _advice(self, finding: Finding, now: datetime) -> str:
        if not finding.actionable or finding.recovery is None:
            return "and no recovery exists for it"
        planned = self._planned(finding, now)
        if planned.chosen is None:
            return f"the recovery is also impossible at the moment: {planned.refusal_reason}"
        return f"planned: {planned.kind.value} to {planned.chosen}, loss {planned.loss.state.value}"


def _plan_or_refusal(situation: Situation) -> Plan:
    """Return the plan of a recovery, or a refusal after an error: data of one server must not stop other recoveries."""
    try:
        return plan(situation, until_writable=True)
    except Exception as error:
        log.exception("recovery.not_planned", extra={"cluster": situation.cluster_id, "failed": str(situation.failed)})
        reason = f"an internal error prevents a plan: {type(error).__name__}, see the log of recovery"
        return refused(situation, (), PlanRefusal.NO_PROMOTION_CANDIDATE, reason)
