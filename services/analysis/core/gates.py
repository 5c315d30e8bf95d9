"""The gates that a verdict passes before it is reported or starts a recovery.

The gates form an ordered table. A closed gate has one of four effects. `OMITS`: there is no finding. `SKIPS`: the
finding is marked, recovery ignores it, and lists show it only on request. `DISARMS`: the finding stays, but has no
recovery. `HOLDS`: the finding is unchanged; recovery checks the same registry entries before it acts, and the gate
shows the result.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from primacy.consensus.v1 import registry_pb2 as pb

from services.analysis.core.description import way_out
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import FindingKind, StructureWarning
from services.analysis.core.model import GateTrace
from services.shared.registry.items import author
from services.shared.registry.observers import Observation
from services.shared.registry.policy import Mode, Policy


@dataclass(frozen=True, slots=True)
class Automation:
    """The registry entries that determine whether automation may act on an instance.

    Attributes:
        known: Entries were received from consensus; otherwise all other attributes are unknown.
        policy: The effective policy; None = not evaluated.
    """

    known: bool = False
    policy: Policy | None = None
    off: pb.Setting | None = None
    observation: Observation = field(default_factory=Observation)

    @property
    def held_back(self) -> str:
        """Why too few nodes agree with the finding; empty = enough do."""
        if self.policy is None:
            return self.observation.reason_to_wait(None, None)
        return self.observation.reason_to_wait(self.policy.min_observers, self.policy.without_observers)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the tables for one instance; `automation` is only set when gates are shown."""

    instance_facts: InstanceFacts
    kind: FindingKind
    warnings: tuple[StructureWarning, ...] = ()
    automation: Automation = field(default_factory=Automation)

    @property
    def clean(self) -> bool:
        return self.kind is FindingKind.NO_PROBLEM and not self.warnings


class Effect(enum.Enum):
    """The effect of a closed gate on a finding."""

    OMITS = "omits"
    SKIPS = "skips"
    DISARMS = "disarms"
    HOLDS = "holds"


@dataclass(frozen=True, slots=True)
class Gate:
    """One possible reason not to report a finding or not to recover from it.

    Attributes:
        seen: Returns the observed values in words.
        opens: What opens the gate; a function if that depends on the verdict.
    """

    name: str
    effect: Effect
    closed: Callable[[Verdict], bool]
    seen: Callable[[Verdict], str]
    opens: str | Callable[[Verdict], str]

    def trace(self, verdict: Verdict) -> GateTrace:
        opens = self.opens if isinstance(self.opens, str) else self.opens(verdict)
        return GateTrace(self.name, self.closed(verdict), self.seen(verdict), opens)


def _ignored_by(verdict: Verdict) -> str | None:
    return verdict.instance_facts.limits.ignoring(verdict.instance_facts.instance.host)


def _ignored(verdict: Verdict) -> str:
    pattern = _ignored_by(verdict)
    return "no filter matches its host name" if pattern is None else f"the filter {pattern!r} matches its host name"


def _all_replicas_downtimed(verdict: Verdict) -> bool:
    counts = verdict.instance_facts.counts
    return verdict.kind.consequence.about_replicas and counts.replicas == counts.downtimed


def _downtimed_replicas(verdict: Verdict) -> str:
    counts = verdict.instance_facts.counts
    about = "is" if verdict.kind.consequence.about_replicas else "is not"
    return f"{counts.downtimed} of {counts.replicas} replicas are in downtime, and the finding {about} only about them"


def _restarted(verdict: Verdict) -> str:
    if not verdict.instance_facts.restarted:
        return "the replication of its replicas was not restarted recently"
    limit_s = verdict.instance_facts.limits.grace.total_seconds()
    return f"the replication of its replicas was restarted less than {limit_s:g} s ago"


def _recovery(verdict: Verdict) -> str:
    if verdict.clean:
        return "there is nothing to recover"
    recovery = verdict.kind.consequence.recovery
    return f"the recovery for {verdict.kind.value} is: {recovery.value}" if recovery else "no recovery exists for it"


_UNHEARD: Final = "not known: consensus has not responded yet, and no recovery starts without it"


def _switched_off(verdict: Verdict) -> str:
    automation = verdict.automation
    if not automation.known:
        return _UNHEARD
    if automation.off is None:
        return "automatic recoveries are on"
    return f"automatic recoveries are off in the whole fleet, set by {author(automation.off.written)}"


def _mode_forbids(verdict: Verdict) -> bool:
    policy = verdict.automation.policy
    return policy is None or policy.mode is not Mode.ACT


def _mode(verdict: Verdict) -> str:
    policy = verdict.automation.policy
    if not verdict.automation.known or policy is None:
        return _UNHEARD
    return f"the mode is {policy.mode.value}, from {policy.source_of('mode')}"


def _observed(verdict: Verdict) -> str:
    observation = verdict.automation.observation
    if not observation.observers:
        return "no agreement of other nodes is needed, because the finding has no recovery"
    return verdict.automation.held_back or f"enough nodes ({observation.agreeing}) agree: {observation}"


GATES: Final[tuple[Gate, ...]] = (
    Gate(
        "maintenance",
        Effect.OMITS,
        lambda v: v.instance_facts.in_maintenance,
        lambda v: "it is in maintenance" if v.instance_facts.in_maintenance else "it is not in maintenance",
        "wait until the maintenance ends, or end it",
    ),
    Gate(
        "ignored_host",
        Effect.OMITS,
        lambda v: _ignored_by(v) is not None,
        _ignored,
        "remove the filter from the setting recovery_ignore_hostname_filters",
    ),
    Gate(
        "replaced",
        Effect.OMITS,
        # Without replicas it is only a server that is down. With replicas it stays a finding: they need a new source.
        lambda v: v.instance_facts.replaced and v.kind is FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS,
        lambda v: f"{'another' if v.instance_facts.replaced else 'no other'} server is the published primary",
        "nothing to do: `primacy findings` lists it as a server that is down",
    ),
    Gate(
        "downtime",
        Effect.SKIPS,
        lambda v: v.instance_facts.downtimed,
        lambda v: "it is in downtime" if v.instance_facts.downtimed else "it is not in downtime",
        "wait until the downtime ends, or start a recovery by hand",
    ),
    Gate(
        "replicas_downtime",
        Effect.SKIPS,
        _all_replicas_downtimed,
        _downtimed_replicas,
        "end the downtime of one replica",
    ),
    Gate(
        "recovery",
        Effect.DISARMS,
        lambda v: not v.kind.actionable,
        _recovery,
        lambda v: "" if v.clean else way_out(v.kind),
    ),
    Gate(
        "never_read",
        Effect.DISARMS,
        lambda v: not v.instance_facts.read_before,
        lambda v: "it was read before" if v.instance_facts.read_before else "it was never read: its role is not known",
        "wait for a successful probe, or recover it by hand",
    ),
    Gate(
        "grace",
        Effect.DISARMS,
        lambda v: v.kind.consequence.graced and v.instance_facts.restarted,
        _restarted,
        "wait until the grace period ends",
    ),
    Gate(
        "off_switch",
        Effect.HOLDS,
        lambda v: not v.automation.known or v.automation.off is not None,
        _switched_off,
        "primacy setting set recoveries on --reason WHY, or start a recovery by hand",
    ),
    Gate("policy", Effect.HOLDS, _mode_forbids, _mode, "primacy policy set SCOPE --mode act --reason WHY"),
    Gate(
        "observers",
        Effect.HOLDS,
        lambda v: bool(v.automation.held_back),
        _observed,
        "wait for the same finding on enough nodes, start a recovery by hand,"
        " or primacy policy set SCOPE --observers N --without act --reason WHY",
    ),
)


def closed_gates(verdict: Verdict, effect: Effect, gates: Sequence[Gate] = GATES) -> tuple[str, ...]:
    return tuple(gate.name for gate in gates if gate.effect is effect and gate.closed(verdict))


def trace_gates(verdict: Verdict) -> tuple[GateTrace, ...]:
    """Return the state of every gate, in order, with the observed values."""
    return tuple(gate.trace(verdict) for gate in GATES)
