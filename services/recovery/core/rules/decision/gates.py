"""The preconditions (gates) that must hold before a detected problem gets an automatic recovery. Pure.

A gate is *open* if its precondition is met, and *closed* otherwise. The gates are checked in order, and the first
closed gate is reported with a remedy. Each `check_…` function returns `Closed`, or None if its gate is open.

An operator's request bypasses the gates that only guard against mistakes of automation: the global switch, a pause, a
downtime, confirmation by other nodes, the cooldowns, the circuit breaker, the backoff and the detection hooks. A
request never bypasses the gates that prevent two writable servers: the leader lease, the policy, and one recovery at a
time. The consensus service checks some gates again when it stores the new recovery.

The maintenance modes (the global switch, a pause and a downtime) stop changes of roles. They do not stop what keeps the
recorded primary writable: only primacy ends the wait of its commits, and opens it after a restart.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.errors import RecoveryForbidden
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding, GateState
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.decision import Action, Row
from services.recovery.core.rules.decision.directory import why_superseded
from services.recovery.core.rules.decision.earlier_recoveries import (
    check_back_off,
    check_circuit_breaker,
    check_cooldown,
    check_longer_timeout,
    check_repetition,
    check_throttle,
)
from services.recovery.core.rules.decision.registry_gates import (
    Check,
    Closed,
    GateContext,
    check_downtime,
    check_global_switch,
    check_mode,
    check_observers,
    check_pause,
    describe_observers,
)
from services.shared.advice.advice import NO_ADVICE, Advice, Request, WaitUntil, by_hand, manual_repair
from services.shared.registry.items import Scope
from services.shared.registry.policy import Mode
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Gate:
    """One precondition of an automatic recovery, such as "not in downtime".

    Attributes:
        passed: The text that an open gate adds to the recovery's record.
        is_bypassed: A recovery that an operator requests starts even if this gate is closed.
    """

    name: str
    check: Check
    passed: str | Callable[[Finding, GateContext], str]
    is_bypassed: bool = False

    def why_closed(self, finding: Finding, context: GateContext) -> Closed | None:
        """Return why this precondition blocks a recovery; None = it is met.

        If an operator's request would bypass the precondition, the advice in the result includes that command.
        """
        closed = self.check(finding, context)
        if closed is None or not self.is_bypassed or (request := build_request(finding)) is None:
            return closed
        gives_up = "its data, which a copy replaces" if finding.procedure is RecoveryKind.REBUILD else ""
        bypass = request.that("starts it now", gives_up=gives_up)
        # If opening the gate gives something up, as after a promotion by hand, bypassing it is no cheaper.
        cost = max([bypass.cost, *(option.cost for option in closed.advice.options)])
        return replace(closed, advice=closed.advice | Advice.of(replace(bypass, cost=cost)))


def build_request(finding: Finding) -> Request | None:
    """Return the command with which an operator can start the recovery for a detected problem; None = there is none."""
    match finding.procedure:
        case None if finding.actionable:
            return advised.recover(finding.instance)
        case RecoveryKind.REJOIN:
            return advised.rejoin(finding.instance)
        case RecoveryKind.REBUILD:
            return advised.rebuild(finding.instance)
        case RecoveryKind.STOPPED_REPLICA:
            return advised.start_replication(finding.instance)
        case _:
            return None


def _check_lease(_: Finding, context: GateContext) -> Closed | None:
    leader = context.leadership
    if context.lease_live and leader.local:
        return None
    if leader.local:
        return Closed(
            BlockerKind.NOT_LEADER,
            "this node leads but does not hold the lease `recovery` yet",
            Advice.of(WaitUntil("the node has acquired the lease")),
        )
    if not leader.leader:
        return Closed(
            BlockerKind.NO_QUORUM,
            "primacy's own consensus group has no leader",
            by_hand("see `primacy node status` for the cause; recovery continues when a leader is elected"),
        )
    where = f" at {leader.recovery_endpoint}" if leader.recovery_endpoint else ""
    return Closed(
        BlockerKind.NOT_LEADER,
        f"{leader.leader} is the leader{where} and runs all recoveries",
        Advice.of(WaitUntil("the leader has started it")),
    )


def _check_actionable(finding: Finding, context: GateContext) -> Closed | None:
    kind = finding.recovery
    # Recoveries that only improve the next analysis also run for findings that need no promotion.
    if kind is RecoveryKind.RECONNECT or (finding.actionable and kind is not None):
        if not (superseded := why_superseded(finding, context.cluster.snapshot, context.cluster.record)):
            return None
        return Closed(
            BlockerKind.NOT_ACTIONABLE,
            superseded,
            by_hand(f"bring {finding.instance} back, or re-point the replicas that still depend on it"),
        )
    is_unconfirmed = finding.kind.unreachable
    code = finding.kind.code
    reason = "its failure is not confirmed" if is_unconfirmed else f"there is no automatic recovery for {code}"
    return Closed(BlockerKind.NOT_ACTIONABLE, reason, finding.advice or by_hand("repair it by hand"))


def _check_open_recovery(finding: Finding, context: GateContext) -> Closed | None:
    record = context.open_record(finding.cluster_id)
    if record is None:
        return None
    reason = f"recovery {record.recovery.recovery_id} of this cluster is running"
    return Closed(BlockerKind.RECOVERY_OPEN, reason, Advice.of(WaitUntil("it ends")), by=record.recovery.started_by)


def _check_hooks(_: Finding, context: GateContext) -> Closed | None:
    if not context.hook_refusal:
        return None
    return Closed(BlockerKind.DETECTION_HOOK, context.hook_refusal, Advice.of(WaitUntil("the hook is called again")))


def _check_consensus_refusal(_: Finding, context: GateContext) -> Closed | None:
    forbidden = context.forbidden
    return (
        None
        if forbidden is None
        else Closed(
            forbidden.blocker, forbidden.reason, forbidden.advice or by_hand("change the setting that forbids it")
        )
    )


def _describe_mode(finding: Finding, context: GateContext) -> str:
    policy = context.cluster.policy_of(finding.instance)
    if policy.mode is Mode.ACT:
        return f"act, by {policy.source_of('mode')}"
    return f"repair-intermediates, by {policy.source_of('repair_intermediates')}"


GATES: Final = (  # The first closed gate is reported.
    Gate("lease", _check_lease, lambda _, context: f"{context.leadership.leader} is the leader and holds the lease"),
    Gate("policy", check_mode, _describe_mode),
    Gate("switch", check_global_switch, "automatic recoveries are enabled", is_bypassed=True),
    Gate("pause", check_pause, "the cluster is not paused", is_bypassed=True),
    Gate("downtime", check_downtime, "it is not in downtime", is_bypassed=True),
    Gate("actionable", _check_actionable, lambda finding, _: f"a recovery exists for {finding.kind.code}"),
    Gate("open_recovery", _check_open_recovery, "no recovery of the cluster was running"),
    Gate("observers", check_observers, describe_observers, is_bypassed=True),
    Gate("throttle", check_throttle, "no replication thread was started there recently"),
    Gate("flapping", check_cooldown, "no failover cooldown applied", is_bypassed=True),
    Gate("timeout", check_longer_timeout, "no recent failover required a longer wait", is_bypassed=True),
    Gate("repetition", check_repetition, "not repeated within the block period", is_bypassed=True),
    Gate("brake", check_circuit_breaker, lambda _, context: f"fewer than {context.circuit_breaker}", is_bypassed=True),
    Gate("last_attempt", check_back_off, "no attempt had failed, or the next one was due", is_bypassed=True),
    Gate("hooks", _check_hooks, "no detection hook objected", is_bypassed=True),
    Gate("log", _check_consensus_refusal, "no downtime, setting or policy forbade it"),
)
_PASSED_COOLDOWN: Final = Gate("flapping", lambda *_: None, "the cooldown was passed, because no write may be lost")
_MAINTENANCE: Final = ("switch", "pause", "downtime")


def select_gates(action: Action) -> list[Gate]:
    """Return the gates that must hold before an action starts.

    Confirmation by other nodes, the limit on repetitions and the detection hooks apply only to problems that the
    analysis service reports. Completing a manual promotion skips the limits on failovers. The caller has checked the
    maintenance modes for a reconciliation: see `must_reconcile_in_maintenance`.
    """
    exempt: tuple[str, ...] = () if action.is_reported else ("observers", "repetition", "hooks")
    exempt += ("flapping", "timeout", "brake") if action.row is Row.FAILOVER_BY_SQL else ()
    exempt += _MAINTENANCE if action.finding.keeps_primary_writable or action.kind is RecoveryKind.RECONCILE else ()
    gates = (gate for gate in GATES if gate.name not in exempt)
    return [_PASSED_COOLDOWN if action.passes_cooldown and gate.name == "flapping" else gate for gate in gates]


def find_first_blocker(finding: Finding, context: GateContext, gates: Sequence[Gate] = GATES) -> BlockedFinding | None:
    closed = next(
        (result for result in (gate.why_closed(finding, context) for gate in gates) if result is not None), None
    )
    return None if closed is None else build_blocked_finding(finding, closed)


def list_closed_gates(finding: Finding, context: GateContext) -> list[Closed]:
    """Return the closed gates of a finding's recovery, except those that block all clusters or only delay it."""
    exempt = ("lease", "switch", "brake", "timeout", *(_MAINTENANCE if finding.keeps_primary_writable else ()))
    cluster_gates = (gate for gate in GATES if gate.name not in exempt)
    return [closed for gate in cluster_gates if (closed := gate.check(finding, context)) is not None]


def build_blocked_finding(finding: Finding, closed: Closed) -> BlockedFinding:
    return BlockedFinding(
        finding.cluster_id,
        finding.instance,
        finding.kind.orchestrator_code,
        closed.blocker,
        closed.reason,
        closed.advice or manual_repair(finding.instance),
        until_time=closed.until,
        by=closed.by,
    )


def list_passed_gates(finding: Finding, context: GateContext, gates: Sequence[Gate] = GATES) -> tuple[GateState, ...]:
    """Return the state of each gate of a starting recovery, with closed gates marked as bypassed."""
    states = list_gate_states(finding, context, gates)
    return tuple(
        state if state.open else replace(state, description=f"bypassed by request: {state.description}")
        for state in states
    )


def list_gate_states(finding: Finding, context: GateContext, gates: Sequence[Gate] = GATES) -> tuple[GateState, ...]:
    return tuple(_build_gate_state(gate, finding, context) for gate in gates)


def _build_gate_state(gate: Gate, finding: Finding, context: GateContext) -> GateState:
    closed = gate.why_closed(finding, context)
    if closed is None:
        text = gate.passed if isinstance(gate.passed, str) else gate.passed(finding, context)
        return GateState(gate.name, open=True, description=text)
    return GateState(gate.name, open=False, description=closed.reason, advice=closed.advice)


def parse_consensus_refusal(reason: str, facts: Mapping[str, str]) -> RecoveryForbidden | None:
    """Return the blocker and advice for the error code `reason`, with which the Raft group refused a new recovery.

    `facts` has the details of the error. Return None if the code stands for no known blocker.
    """
    match reason:
        case "DOWNTIMED":
            scope = facts.get("scope", "")
            target = scope.partition(":")[2] or scope
            blocker = BlockerKind.DOWNTIME
            sentence = (
                f"{target} is in downtime until {facts.get('until', 'it is ended')}, set by {_describe_owner(facts)}"
            )
            subject = Scope(instance=InstanceKey.parse(target)) if scope.startswith("instance:") else Scope(target)
            advice = Advice.of(advised.end_downtime(subject, target)) if target else NO_ADVICE
        case "PAUSED":
            blocker, sentence = BlockerKind.PAUSED, f"the cluster was paused by {_describe_owner(facts)}"
            advice = Advice.of(advised.resume(facts.get("cluster_id", "CLUSTER")))
        case "RECOVERIES_DISABLED":
            blocker = BlockerKind.RECOVERIES_DISABLED
            sentence = f"automatic recoveries are disabled by {_describe_owner(facts)}"
            advice = Advice.of(advised.enable_recoveries())
        case "POLICY_CHANGED":
            blocker = BlockerKind.POLICY
            sentence = f"policies changed at log index {facts.get('newest', '?')}, after this node read them"
            advice = Advice.of(WaitUntil("the finding has been checked with the new policies"))
        case _:
            return None
    return RecoveryForbidden(blocker, sentence, advice)


def _describe_owner(facts: Mapping[str, str]) -> str:
    owner = facts.get("owner") or "an unknown user"
    return f"{owner} ({facts['reason']})" if facts.get("reason") else owner
