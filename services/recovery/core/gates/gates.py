"""The ordered list of gates between a finding and an automatic recovery. Pure.

The first closed gate is reported, with what would open it: every action and every omission has a visible reason. A
requested recovery bypasses the gates that protect from automatic mistakes (the switch, maintenance, downtime, too few
observers, anti-flapping, the brake, a failed attempt), never those that prevent two writable servers (lease, policy, an
open recovery). Consensus checks some of them again when the recovery is registered; its refusals are reported alike.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from services.recovery.core.gates.earlier_recoveries import brake, flapping, grace, last_attempt, repetition, throttle
from services.recovery.core.gates.registry_gates import (
    BY_HAND,
    Closed,
    GateContext,
    Look,
    downtime,
    maintenance,
    observers,
    policy,
    seen_by,
    switch,
)
from services.recovery.core.model.errors import RecoveryForbidden
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding, GateState
from services.recovery.core.model.step import RecoveryKind
from services.shared.registry.policy import value_text


@dataclass(frozen=True, slots=True)
class RecoveryGate:
    """One possible reason not to recover.

    Attributes:
        passed: Returns the text that an open gate adds to the recovery's record.
    """

    name: str
    look: Look
    passed: Callable[[Finding, GateContext], str]


def _lease(_: Finding, seen: GateContext) -> Closed | None:
    leader = seen.leadership
    if seen.lease_live and leader.local:
        return None
    if leader.local:
        return Closed(
            BlockerKind.NOT_LEADER,
            "this node leads but does not hold the lease `recovery` yet",
            "wait: the node acquires the lease automatically",
        )
    if not leader.leader:
        return Closed(
            BlockerKind.NO_QUORUM,
            "the consensus group has no leader",
            "restore contact between a majority of the nodes; recovery then continues automatically",
        )
    where = f" at {leader.recovery_endpoint}" if leader.recovery_endpoint else ""
    return Closed(
        BlockerKind.NOT_LEADER,
        f"{leader.leader} is the leader{where} and runs all recoveries",
        "see the list of blockers on that node",
    )


def _actionable(finding: Finding, seen: GateContext) -> Closed | None:
    kind = finding.recovery
    # Recoveries that only improve the next analysis also run for findings that need no promotion.
    if kind is RecoveryKind.RECONNECT or (finding.actionable and kind is not None):
        if not seen.superseded:
            return None
        return Closed(
            BlockerKind.NOT_ACTIONABLE,
            seen.superseded,
            "repair that server; replicas that still replicate from it must be re-pointed",
        )
    reason = f"no recovery exists for {finding.orchestrator_code}"
    return Closed(BlockerKind.NOT_ACTIONABLE, reason, finding.way_out or "repair it by hand")


def _open_recovery(finding: Finding, seen: GateContext) -> Closed | None:
    record = seen.open_record(finding.cluster_id)
    if record is None:
        return None
    reason = f"recovery {record.recovery.recovery_id} of this cluster is running"
    return Closed(BlockerKind.RECOVERY_OPEN, reason, "wait until it ends", by=record.recovery.started_by)


def _hooks(_: Finding, seen: GateContext) -> Closed | None:
    if not seen.vetoed:
        return None
    return Closed(BlockerKind.DETECTION_HOOK, seen.vetoed, f"wait: the hook is called again later; {BY_HAND}")


def _forbidden(_: Finding, seen: GateContext) -> Closed | None:
    forbidden = seen.forbidden
    return (
        None if forbidden is None else Closed(forbidden.blocker, forbidden.reason, "change the setting that forbids it")
    )


GATES: Final = (  # The first closed gate is reported.
    RecoveryGate("lease", _lease, lambda _, seen: f"{seen.leadership.leader} is the leader and holds the lease"),
    RecoveryGate("policy", policy, lambda _, seen: f"{seen.policy.mode.value}, by {seen.policy.source_of('mode')}"),
    RecoveryGate("switch", switch, lambda *_: "automatic recoveries are enabled"),
    RecoveryGate("maintenance", maintenance, lambda *_: "it is not in maintenance"),
    RecoveryGate("downtime", downtime, lambda *_: "it is not in downtime"),
    RecoveryGate("actionable", _actionable, lambda finding, _: f"a recovery exists for {finding.orchestrator_code}"),
    RecoveryGate("open_recovery", _open_recovery, lambda *_: "no recovery of the cluster was running"),
    RecoveryGate("observers", observers, seen_by),
    RecoveryGate("grace", grace, lambda *_: "the IO threads of its replicas were not restarted recently"),
    RecoveryGate("throttle", throttle, lambda *_: "no IO thread was restarted there recently"),
    RecoveryGate("flapping", flapping, lambda _, seen: f"no promotion within {value_text(seen.policy.block_period)}"),
    RecoveryGate(
        "repetition", repetition, lambda _, seen: f"not repeated within {value_text(seen.policy.block_period)}"
    ),
    RecoveryGate(
        "brake",
        brake,
        lambda _, seen: f"fewer than {seen.brake.count} recoveries within {value_text(seen.brake.period)}",
    ),
    RecoveryGate("last_attempt", last_attempt, lambda *_: "no attempt had failed, or the next one was due"),
    RecoveryGate("hooks", _hooks, lambda *_: "no detection hook objected"),
    RecoveryGate("log", _forbidden, lambda *_: "no downtime, setting or policy forbade it"),
)


def first_blocker(finding: Finding, seen: GateContext, gates: Sequence[RecoveryGate] = GATES) -> BlockedFinding | None:
    closed = next((each for each in (gate.look(finding, seen) for gate in gates) if each is not None), None)
    return None if closed is None else blocked_by(finding, closed)


_HOLDS_BACK: Final = frozenset(("policy", "maintenance", "downtime", "flapping", "brake"))


def gate_ahead(finding: Finding, seen: GateContext) -> str:
    """Return the gate that would block a recovery for more than a moment if an instance failed now; empty = none.

    The off switch is not one of them, since it is reported for all clusters together.
    """
    gates = (gate for gate in GATES if gate.name in _HOLDS_BACK)
    return next((gate.name for gate in gates if gate.look(finding, seen) is not None), "")


def blocked_by(finding: Finding, closed: Closed) -> BlockedFinding:
    return BlockedFinding(
        finding.cluster_id,
        finding.instance,
        finding.orchestrator_code,
        closed.blocker,
        closed.reason,
        closed.unblocks,
        until_time=closed.until,
        by=closed.by,
    )


def passed_gates(finding: Finding, seen: GateContext) -> tuple[GateState, ...]:
    """Return the state of each gate for a recovery that starts: closed ones are bypassed by request."""
    states = gate_states(finding, seen)
    return tuple(each if each.open else replace(each, said=f"bypassed by request: {each.said}") for each in states)


def gate_states(finding: Finding, seen: GateContext) -> tuple[GateState, ...]:
    return tuple(_state(gate, finding, seen) for gate in GATES)


def _state(gate: RecoveryGate, finding: Finding, seen: GateContext) -> GateState:
    closed = gate.look(finding, seen)
    if closed is None:
        return GateState(gate.name, open=True, said=gate.passed(finding, seen))
    return GateState(gate.name, open=False, said=closed.reason, unblocks=closed.unblocks)


def forbidden_by(reason: str, facts: Mapping[str, str]) -> RecoveryForbidden | None:
    """Return the meaning of a refused `RegisterRecovery`; None if it has another cause."""
    match reason:
        case "DOWNTIMED":
            scope = facts.get("scope", "")
            target = scope.partition(":")[2] or scope
            blocker = BlockerKind.DOWNTIME
            sentence = (
                f"{target} is in downtime until {facts.get('until', 'it is ended')}, set by {_by(facts)}; "
                f"`primacy downtime end {target}` ends it, or start the recovery by hand"
            )
        case "RECOVERIES_DISABLED":
            blocker = BlockerKind.RECOVERIES_DISABLED
            sentence = (
                f"automatic recoveries are disabled by {_by(facts)}; "
                "`primacy setting set recoveries on --reason WHY` enables them, or start the recovery by hand"
            )
        case "POLICY_CHANGED":
            blocker = BlockerKind.POLICY
            sentence = (
                f"policies changed at log index {facts.get('newest', '?')}, after this node read them; "
                "the finding is checked again with the new policies; `primacy policy list` shows them"
            )
        case _:
            return None
    return RecoveryForbidden(blocker, sentence)


def _by(facts: Mapping[str, str]) -> str:
    owner = facts.get("owner") or "an unknown user"
    return f"{owner} ({facts['reason']})" if facts.get("reason") else owner
