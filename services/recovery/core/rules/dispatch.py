"""Chooses which of the recoveries that a cluster needs starts now, and records why the others wait. Pure.

The first recovery starts whose preconditions (gates) are met and whose dry run succeeds. While a recovery runs, only
the fencing of a server may run in parallel. An urgent recovery, such as a failover, cancels a less urgent recovery,
such as a rebuild.
"""

from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.operations import Degrade
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.durability.semi_sync import find_awaited_servers, has_other_acknowledger
from services.recovery.core.rules.advice import refusal
from services.recovery.core.rules.decision.decision import Action, Decision, DecisionInput, Row, Wait
from services.recovery.core.rules.decision.directory import keeps_primary, why_superseded
from services.recovery.core.rules.decision.earlier_recoveries import check_cooldown
from services.recovery.core.rules.decision.evidence import is_finding_current
from services.recovery.core.rules.decision.gates import build_blocked_finding, find_first_blocker, select_gates
from services.shared.registry.policy import Mode

_LONG_TERM_BLOCKERS: Final = (
    BlockerKind.ANTI_FLAPPING,
    BlockerKind.PAUSED,
    BlockerKind.DOWNTIME,
    BlockerKind.RECOVERIES_DISABLED,
)
"""Reasons that block a recovery for minutes, so there is time for a dry run of the workaround before advising it."""
_REPLICA_REPAIRS: Final = (
    ChangeKind.START_REPLICATION,
    ChangeKind.SKIP_TRANSACTION,
    ChangeKind.REATTACH,
    ChangeKind.CHANGE_DELAY,
)
"""The changes with which an operator makes a replica promotable while its primary is down."""


@dataclass(frozen=True, slots=True)
class Refused:
    """Why a recovery cannot start: an unmet precondition (`blocked`), or a refused dry run (`plan` is set too).

    If both are None, the failure report is based on an outdated probe.
    """

    blocked: BlockedFinding | None = None
    plan: Plan | None = None


def dispatch_calls(calls: Iterable[Action | Wait], inputs: DecisionInput, decision: Decision) -> None:
    """Add to `decision` the first recovery in `calls` that can start, and the reason for each one that is blocked."""
    if inputs.open is not None and _suspends_needlessly(inputs.open, inputs):
        decision.cancels_repairs.append(inputs.primary.key)
    for call in (_with_cooldown_passed(call, inputs) for call in calls):
        decision.rows.add(call.row)
        if isinstance(call, Wait):
            decision.waits.append(call)
        elif inputs.open is not None:
            _handle_during_recovery(inputs.open, call, inputs, decision)
        elif (refused := find_refusal(call, inputs)) is not None:
            _add_wait(call, refused.blocked, inputs, decision)
        elif decision.procedure is None:
            decision.procedure = call
            if call.kind is not None and call.kind.counts_as_promotion:
                break  # Every further dry run would lengthen the outage.


def _with_cooldown_passed(call: Action | Wait, inputs: DecisionInput) -> Action | Wait:
    """Return a failover as one that passes the cooldown, if its dry run loses nothing; else `call`."""
    if isinstance(call, Wait) or call.kind is None or not call.kind.counts_as_promotion:
        return call
    if call.row is Row.FAILOVER_BY_SQL or check_cooldown(call.finding, inputs.gate_context(call.finding)) is None:
        return call
    lossless = replace(call, passes_cooldown=True)
    return lossless if lossless.is_met_by(inputs.plan(lossless)) else call


def find_refusal(action: Action, inputs: DecisionInput) -> Refused | None:
    """Return why an action cannot start, ignoring any running procedure; None = it can start."""
    if (blocked := _find_blocker(action, inputs, despite="open_recovery")) is not None:
        return Refused(blocked)
    if action.is_reported and not is_finding_current(action.finding, inputs):
        return Refused()
    if action.is_fence or action.kind is RecoveryKind.REWIND or (action.kind is not None and action.kind.reconciles):
        return None  # No dry run refuses these.
    plan = inputs.plan(action)
    if action.is_met_by(plan):
        return None
    return Refused(build_blocked_finding(action.finding, refusal.explain_refusal(inputs, action, plan)), plan)


def _find_blocker(action: Action, inputs: DecisionInput, *, despite: str = "") -> BlockedFinding | None:
    """Return the first gate that blocks an action, ignoring the one named `despite`; None = none."""
    gates = [gate for gate in select_gates(action) if gate.name != despite]
    blocked = find_first_blocker(action.finding, inputs.gate_context(action.finding), gates)
    if blocked is not None and blocked.blocker in _LONG_TERM_BLOCKERS:
        return replace(blocked, advice=refusal.drop_refused_bypass(inputs, action, blocked.advice))
    if blocked is None or blocked.blocker is not BlockerKind.LAST_ATTEMPT_FAILED:
        return blocked
    return replace(blocked, advice=refusal.advise_failed_attempt(inputs, action, blocked))


def _handle_during_recovery(running: Recovery, action: Action, inputs: DecisionInput, decision: Decision) -> None:
    """Add to `decision` what to do about `action` while the recovery `running` occupies the cluster.

    A more urgent action cancels the running recovery, a fence runs in parallel, and any other action waits.
    """
    is_own = running.failed == action.server and running.kind is action.kind
    cancels = not is_own and _is_more_urgent(action, running, inputs)
    fences = action.is_fence and instance_of(inputs.cluster.snapshot, action.server).admits_writes
    if (cancels or fences) and find_refusal(action, inputs) is None:
        (decision.cancels_repairs if cancels else decision.fences).append(action.server)
    if action.is_reported:
        blocked = _find_blocker(action, inputs)
        is_next = blocked is not None and blocked.blocker is BlockerKind.RECOVERY_OPEN
        # A running topology change may be the reason why a failover is refused, so even a refused failover cancels it,
        # unless it repairs a replica. If any other recovery is refused, the change may be the repair, and continues.
        is_repair = running.change_kind in _REPLICA_REPAIRS
        cancels_anyway = action.kind is not None and action.kind.counts_as_promotion and not is_repair
        if is_next and action.kind and (cancels_anyway or find_refusal(action, inputs) is None):
            decision.cancels_changes.append(action.server)
        if running.failed != action.server:
            _add_wait(action, blocked, inputs, decision)


def _suspends_needlessly(running: Recovery, inputs: DecisionInput) -> bool:
    """Return whether a running rebuild of a replica keeps the primary read-only without need.

    A rebuild suspends writes if only that replica could send semi-sync acknowledgements. The need ends once another
    replica can send them, or the policy allows commits without them.
    """
    if running.kind is not RecoveryKind.REBUILD or running.suspended is None:
        return False
    situation = inputs.situation(running.suspended)
    may_degrade = situation.policy.may_degrade and not inputs.cluster.contenders
    return may_degrade or not situation.policy.is_strict or has_other_acknowledger(situation, running.failed)


def _is_more_urgent(action: Action, running: Recovery, inputs: DecisionInput) -> bool:
    """Return whether an action should preempt the running procedure, because writes depend more on the action.

    Only a preemptible procedure gives way, and only to these actions:
    - A failover.
    - A degradation, unless the running rebuild has a degradation of its own.
    - A rejoin that would unblock the primary's commits, if the rebuild of another server is running.
    - A fence or a repair of the primary, unless an operator is changing the primary. A repair does not preempt a
      switchover, and does not reopen a primary that the running procedure has suspended.
    """
    primary = inputs.cluster.primary
    if not running.is_preemptible:
        return False
    if action.kind is RecoveryKind.REJOIN and running.kind is RecoveryKind.REBUILD and primary is not None:
        awaited = find_awaited_servers(inputs.situation(primary.key))
        return action.server != running.failed and any(server.key == action.server for server in awaited)
    if action.kind is RecoveryKind.DEGRADE:  # A rebuild may have ended the wait itself, after the last reading.
        return not (
            running.kind is RecoveryKind.REBUILD and any(step.get_operations(Degrade) for step in running.steps)
        )
    if action.kind is None or action.kind.counts_as_promotion:
        return action.kind is not None
    if primary is None or action.server != primary.key or (running.change and running.failed == action.server):
        return False
    if action.kind is RecoveryKind.READ_ONLY_PRIMARY and running.suspended:
        return False
    # No procedure fences the primary that it relies on. A switchover makes it read-only on purpose.
    repairs = (RecoveryKind.RECONNECT, RecoveryKind.READ_ONLY_PRIMARY, RecoveryKind.RESTARTED_PRIMARY)
    return action.is_fence or (action.kind in repairs and running.kind is not RecoveryKind.SWITCHOVER)


def _add_wait(action: Action, blocked: BlockedFinding | None, inputs: DecisionInput, decision: Decision) -> None:
    """Add to `decision.waits` why an action is blocked, unless it needs no recovery or its server is already listed."""
    finding = action.finding
    is_waiting = any(wait.blocked.instance == action.server for wait in decision.waits)
    if blocked is None or is_waiting or not finding.calls_for_recovery:
        return
    # A follower also reports what would block the leader. In the mode `advise`, the reason includes the plan.
    on_leader, mode = blocked, inputs.cluster.policy_of(action.server).mode
    if blocked.blocker is BlockerKind.NOT_LEADER:
        on_leader = _find_blocker(action, inputs, despite="lease") or blocked
    elif blocked.blocker is BlockerKind.POLICY and mode is Mode.ADVISE and action.is_reported:
        plan = inputs.plan(action) if finding.actionable and action.kind is not None else None
        on_leader = blocked = replace(blocked, reason=f"{blocked.reason}; {refusal.describe_planned_recovery(plan)}")
    decision.waits.append(Wait(action.row, blocked, on_leader, action, _is_obsolete(finding, inputs.cluster)))


def _is_obsolete(finding: Finding, cluster: Cluster) -> bool:
    """Return whether a finding mistakes a replaced server or a passive co-primary for the primary."""
    has_no_claim = finding.instance in cluster.replaced or keeps_primary(finding, cluster.snapshot, cluster.record)
    return has_no_claim and bool(why_superseded(finding, cluster.snapshot, cluster.record))
