"""Decides which servers primacy may change, from the operators' stored policies and the mode of this node.

Policy is checked three times: before a recovery starts, when a new primary is chosen, and before each step that changes
a server. The modes `observe` and `advise` allow no such step, even if the recovery was requested. The one
exception is the release with which a cluster enters them: see `jobs/release.py`.

Operators set policies and acknowledge recoveries through `OperatorActions`, for all nodes at once.
"""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from primacy.consensus.v1 import registry_pb2 as pb

from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import ObserveOnly
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import RecoverySelection
from services.recovery.core.model.step import RecoveryKind, Step, StepKind
from services.recovery.core.rules.decision.registry_gates import (
    CircuitBreaker,
    advise_allowing_changes,
    is_allowed_by_mode,
    parse_circuit_breaker,
)
from services.recovery.ports import Consensus
from services.shared.registry.items import Registry, Scope, author
from services.shared.registry.policy import (
    DEFAULT_POLICY,
    Mode,
    Policy,
    effective_policy,
    values_of,
)
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

HARMLESS: Final = frozenset({StepKind.PREFLIGHT, StepKind.CHOOSE, StepKind.PUBLISH, StepKind.VERIFY})
"""Steps that change no server."""
_FINISHING: Final = frozenset({StepKind.REPOINT, StepKind.RESTORE})
"""Steps that are allowed while recoveries are disabled: a promotion or a rollback must not remain incomplete."""


@dataclass(frozen=True, slots=True)
class _CachedTopology:
    """A cached topology with operators' settings, such as downtimes, applied to it; with its inputs and expiry."""

    snapshot: TopologySnapshot
    registry: Registry
    until: datetime | None
    result: TopologySnapshot


def _as_observing(policy: Policy, **cause: Any) -> Policy:
    """Return a policy in the mode `observe`, which then comes from `cause` and not from a stored policy."""
    sources = {name: source for name, source in policy.sources.items() if name != "mode"}
    return replace(policy, mode=Mode.OBSERVE, sources=sources, **cause)


class Policies:
    """Computes the effective policy of a server, a cluster or the fleet, and checks which changes it allows.

    Attributes:
        unreleased: The IDs of the clusters that have just left the mode `act` and still have the settings of primacy,
            each with the error of its release; "" = that is due or running.
    """

    def __init__(self, node_state: NodeState, defaults: Policy = DEFAULT_POLICY) -> None:
        """Use `defaults` for fields that no policy sets. No policy can allow more than the mode of `defaults`."""
        self._node_state = node_state
        self._defaults = defaults
        self.unreleased: dict[str, str] = {}
        self._topology: _CachedTopology | None = None
        self._hands_off_cache: tuple[Registry, Mapping[InstanceKey, str]] | None = None

    def policy(self, cluster_id: str = "", instance: InstanceKey | None = None) -> Policy:
        """Return the policy of a cluster, or of an instance of it; without both, of all clusters."""
        policy = self.declared_policy(cluster_id, instance)
        other = self._node_state.other_groups.get(cluster_id)
        return policy if other is None else _as_observing(policy, other_group=str(other))

    def declared_policy(self, cluster_id: str = "", instance: InstanceKey | None = None) -> Policy:
        """Return the policy that applies unless another group acts on the cluster."""
        policy = effective_policy(self._node_state.registry, cluster_id, instance, self._defaults)
        if self._node_state.has_shared_backend(cluster_id):
            # A switchover there would make the backend read-only, and then lose the lease that it needs to continue.
            return _as_observing(policy, is_shared_backend=True)
        return replace(policy, mode=Mode.OBSERVE) if self._node_state.awaits_policy(cluster_id) else policy

    @property
    def circuit_breaker(self) -> CircuitBreaker:
        return parse_circuit_breaker(self._node_state.registry.settings, len(self._node_state.primaries))

    def topology(self) -> TopologySnapshot:
        """Return the discovered topology, with operators' settings such as downtimes applied to its servers."""
        now = utc_now()
        snapshot = self._node_state.snapshot
        registry = self._node_state.registry
        cached = self._topology
        if cached is None or cached.registry is not registry or (cached.until is not None and now >= cached.until):
            cached = self._topology = _CachedTopology(
                snapshot, registry, registry.next_change(now), registry.over(snapshot, now)
            )
        elif cached.snapshot is not snapshot:
            result = registry.over(snapshot, now, (cached.snapshot, cached.result))
            cached = self._topology = replace(cached, snapshot=snapshot, result=result)
        return cached.result

    def require(self, cluster_id: str, instance: InstanceKey | None = None, kind: RecoveryKind | None = None) -> None:
        """Raise `ObserveOnly` unless the effective policy lets primacy change this cluster, or this server of it."""
        policy = self.policy(cluster_id, instance)
        if not is_allowed_by_mode(policy, kind):
            advice = advise_allowing_changes(policy, self._node_state.registry)
            raise ObserveOnly(policy.mode.value, policy.source_of("mode"), advice)

    def is_ours(self, cluster_id: str) -> bool:
        """Return whether only stored policies can keep this node from changing a cluster."""
        policy = self.policy(cluster_id)
        return self._defaults.mode is Mode.ACT and not (policy.other_group or policy.is_shared_backend)

    def is_releasing(self, cluster_id: str) -> bool:
        return self.unreleased.get(cluster_id) == ""

    def allows_changes(self, cluster_id: str, instance: InstanceKey) -> bool:
        return self.policy(cluster_id, instance).mode is Mode.ACT

    def why_not_reconciled(self, primary: Instance, *, despite_drain: bool = False) -> str:
        """Return what blocks automatic changes of a server, such as a pause or a downtime; empty = nothing."""
        policy = self.policy(primary.cluster_id, primary.key)
        if policy.mode is not Mode.ACT:
            return f"the mode is `{policy.mode.value}`, and not `act`"
        if (switch := self._node_state.registry.recoveries_off) is not None:
            return f"recoveries are disabled by {author(switch.written)}"
        if (pause := self._node_state.pause_of(primary.cluster_id, utc_now())) is not None:
            return f"the cluster is paused by {pause.owner}"
        if primary.downtime is not None and not (despite_drain and primary.downtime.is_drain):
            return f"{primary.key} is in downtime by {primary.downtime.owner}"
        return ""

    def forbids(
        self,
        step: Step,
        instance: Instance | None,
        cluster_id: str,
        kind: RecoveryKind | None = None,
        *,
        automatic: bool,
    ) -> str:
        """Return why the policy forbids a recovery step now; empty if the step may run.

        Args:
            instance: The server that the step changes; None = none.
            kind: The kind of the recovery; None = the step belongs to no recovery.
            automatic: The off switch applies to the step.
        """
        if step.kind in HARMLESS or instance is None:
            return ""
        if kind is RecoveryKind.TOPOLOGY_CHANGE and self.is_releasing(cluster_id):
            return ""
        policy = self.policy(cluster_id, instance.key)
        if not is_allowed_by_mode(policy, kind):
            return f"the mode is `{policy.mode.value}`, from {policy.source_of('mode')}"
        switch = self._node_state.registry.recoveries_off
        if automatic and switch is not None and step.kind not in _FINISHING:
            return f"automatic recoveries are disabled by {author(switch.written)}"
        return ""

    def refused_in(self, planned: Plan) -> Plan:
        """Return a plan that marks the steps whose statements policy forbids."""
        return replace(planned, steps=tuple(self._marked(step, planned.cluster_id) for step in planned.steps))

    def _marked(self, step: Step, cluster_id: str) -> Step:
        if step.instance is None or not step.statements:
            return step
        policy = self.policy(cluster_id, step.instance)
        if policy.mode is Mode.ACT or policy.scope_of("mode") != Scope(instance=step.instance):
            return step
        refused = f"not sent: the mode is `{policy.mode.value}`, from {policy.source_of('mode')}"
        return replace(step, outcome="; ".join(filter(None, (step.outcome, refused))))

    def hands_off(self) -> Mapping[InstanceKey, str]:
        """Return the servers whose own policy forbids changes, each with the reason."""
        registry = self._node_state.registry
        if self._hands_off_cache is None or self._hands_off_cache[0] is not registry:
            reasons = {
                scope.instance: f"policy of {scope} is `{mode.value}`, set by {author(policy.written)}"
                for scope, policy in registry.policies.items()
                if scope.instance is not None and (mode := values_of(policy).get("mode", Mode.ACT)) is not Mode.ACT
            }
            self._hands_off_cache = registry, reasons
        return self._hands_off_cache[1]


@dataclass(frozen=True, slots=True)
class EffectiveState:
    """The policy, global recovery switch and circuit breaker that apply to a server, a cluster or the fleet.

    Attributes:
        switch: The setting that disables all automatic recoveries; None = they are enabled.
        paused_until: Until when the circuit breaker is tripped; None = automatic promotions are not paused.
    """

    policy: Policy
    switch: pb.Setting | None
    circuit_breaker: CircuitBreaker
    paused_until: datetime | None


class OperatorActions:
    """Stores operators' acknowledgements of recoveries, and returns the effective policy of a scope."""

    def __init__(self, node_state: NodeState, policies: Policies, consensus: Consensus) -> None:
        self._node_state = node_state
        self._policies = policies
        self._consensus = consensus

    async def acknowledge(self, owner: str, reason: str, which: RecoverySelection) -> int:
        """Mark recoveries as reviewed by an operator, which ends their cooldown; return how many were newly marked.

        Args:
            which: The recoveries to mark. A cluster may be named by its exact alias.
        """
        resolved = replace(which, cluster_id=self._node_state.cluster_of(which.cluster_id))
        return await self._consensus.acknowledge(owner, reason, resolved)

    def standing(self, cluster: str, instance: InstanceKey | None) -> EffectiveState:
        """Return the effective settings of a cluster (ID or exact alias) or an instance, else global ones."""
        scope = Scope(self._node_state.cluster_of(cluster), instance)
        circuit_breaker = self._policies.circuit_breaker
        return EffectiveState(
            self._policies.policy(self._cluster_of(scope), instance).as_intended(),
            self._node_state.registry.recoveries_off,
            circuit_breaker,
            circuit_breaker.compute_reset_time(self._node_state.journal.records.values(), utc_now()),
        )

    def _cluster_of(self, scope: Scope) -> str:
        known = self._node_state.snapshot.instances.get(scope.instance) if scope.instance is not None else None
        return scope.cluster_id or (known.cluster_id if known is not None else "")
