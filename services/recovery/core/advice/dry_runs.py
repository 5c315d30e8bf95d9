"""The requests that the advice of several subjects has in common, each tried before it is given. Pure.

A request is advised only if its dry run or its check passes on the last readings, or after steps that are known to end
its refusal. Otherwise its option is dropped.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.decision import declarations
from services.recovery.core.decision.decision import DecisionInput, Row
from services.recovery.core.decision.gates import closed_gates
from services.recovery.core.decision.registry_gates import allowing_changes
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.safety.durability import RECOMMENDED_DEGRADE_AFTER, enforced
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    AdviceStep,
    Cost,
    Request,
    StartServer,
    WaitUntil,
    by_hand,
)
from services.shared.group_version import GroupVersion
from services.shared.registry.durability import NO_FALLBACK
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

CHANNEL: Final = "its replication channel and the stored credentials"


def forgetting(server: InstanceKey, when: str = "it is permanently gone") -> Advice:
    return Advice.of(advised.forget(server), when=when)


def start_with_data(member: Member) -> StartServer:
    if member.instance is None:
        return StartServer(member.key, with_data=True)
    return StartServer.of(member.instance, with_data=True)


def cluster_name(known: DecisionInput) -> str:
    listed = known.cluster.snapshot.clusters.get(known.cluster.cluster_id)
    return (listed.alias if listed is not None else "") or known.cluster.cluster_id


def policy_change(known: DecisionInput, **values: object) -> Request:
    cluster = known.cluster
    return advised.set_policy(Scope(cluster.cluster_id), cluster.snapshot.scope_argument(cluster.cluster_id), **values)


def without_durability(known: DecisionInput) -> Request:
    request = policy_change(known, durability=Durability.ASYNC)
    return request.that(gives_up="semi-sync for new writes", cost=Cost.PROTECTION)


def degradation(known: DecisionInput) -> Advice:
    """Return how a strict primary comes to commit without a replica; nothing if the cluster cannot be degraded."""
    cluster, primary = known.cluster, known.cluster.primary
    if primary is None or primary.has_restarted or cluster.contenders or cluster.group_version < GroupVersion.V0_2:
        return NO_ADVICE
    if not (cluster.policy.is_strict and enforced(known.situation(primary.key))):
        return NO_ADVICE
    if (delay := cluster.policy.degrade_after) and delay <= RECOMMENDED_DEGRADE_AFTER:
        gate = gate_before(known, RecoveryKind.DEGRADE, primary.key)
        return gate or Advice.of(WaitUntil("primacy lets commits continue without a replica"))
    request = policy_change(known, degrade_after=RECOMMENDED_DEGRADE_AFTER)
    effect = "lets commits continue while no replica is in sync"
    return Advice.of(request.that(effect, gives_up="the second copy of those writes", cost=Cost.PROTECTION))


def present_durability(known: DecisionInput) -> Durability:
    """Return the durability of the policy; without one, that which keeps the primary's own settings."""
    if (durability := known.cluster.policy.durability) is not None:
        return durability
    primary = None if known.cluster.primary is None else known.cluster.primary.instance
    if primary is None or not primary.semi_sync.source_enabled:
        return Durability.ASYNC
    timeout = primary.semi_sync.timeout
    return Durability.STRICT if timeout is not None and timeout >= NO_FALLBACK else Durability.SEMI_SYNC


def restoring(known: DecisionInput, *fields: str) -> tuple[AdviceStep, ...]:
    """Return the last steps of an option that lowers these fields of the policy, which give them their values back."""
    present = {field: getattr(known.cluster.policy, field) for field in fields}
    if "durability" in present:
        present["durability"] = present_durability(known)
    if not (values := {field: value for field, value in present.items() if value not in (None, Durability.ASYNC)}):
        return ()
    request = policy_change(known, **values).that("restores the policy")
    return WaitUntil("the cluster has a working primary with a replica"), request


def allowed(known: DecisionInput, server: InstanceKey, advice: Advice) -> Advice:
    """Return advice that changes a server, after the change of mode without which every such request is refused."""
    policy = known.policy_of(server)
    if policy.mode is Mode.ACT:
        return advice
    finding = Finding(known.cluster.cluster_id, "", server, FindingKind.UNKNOWN, actionable=False)
    (option,) = allowing_changes(policy, known.gate_context(finding).registry).options
    return advice.after(*option.steps)


def gate_before(known: DecisionInput, kind: RecoveryKind, server: InstanceKey) -> Advice:
    """Return how to open the first permanent gate of an automatic procedure; none if all are open."""
    context = known.gate_context(finding := known.action(Row.OTHER_FINDING, kind, server, "").finding)
    if context.registry.recoveries_off is not None:
        return Advice.of(advised.enable_recoveries())
    long_term = (BlockerKind.POLICY, BlockerKind.PAUSED, BlockerKind.DOWNTIME, BlockerKind.LAST_ATTEMPT_FAILED)
    return next((gate.advice for gate in closed_gates(finding, context) if gate.blocker in long_term), NO_ADVICE)


# Topology changes.


def why_refused(known: DecisionInput, request: ChangeRequest) -> str:
    """Return why a topology change would be refused; empty if it would not."""
    return plan_change(ChangeContext(known.cluster, request)).refusal_reason


def change(known: DecisionInput, checked: ChangeRequest, request: Request) -> Advice:
    """Return the request for a topology change, which its planner gets as `checked`; nothing if it refuses."""
    return NO_ADVICE if why_refused(known, checked) else allowed(known, checked.instance, Advice.of(request))


def channel_argument(channel: str, server: Instance) -> str:
    """Return the name of a channel for a request, which needs it only for an upstream, or for one of several."""
    return "" if len(server.channels) == 1 and not server.upstreams else channel


def on_channel(
    kind: ChangeKind, request: Callable[[InstanceKey, str], Request], name: str, server: Instance, known: DecisionInput
) -> Advice:
    name = channel_argument(name, server)
    return change(known, ChangeRequest(kind, server.key, channel=name or None), request(server.key, name))


def start_channel(name: str, server: Instance, known: DecisionInput) -> Advice:
    return on_channel(ChangeKind.START_REPLICATION, advised.start_replication, name, server, known)


def writes(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a cluster gets a writer while its primary is read-only: that one if it may, else a replica."""
    opening = ChangeRequest(ChangeKind.SET_READ_ONLY, primary, read_only=False)
    request, server = advised.read_only(primary, on=False), instance_of(known.cluster.snapshot, primary)
    if why_refused(known, opening):
        if promotion := failover(known, primary):
            return promotion
        alone = known.cluster.with_readings([replace(server, channels=(), co_primary=False)])
        if server.co_primary and not why_refused(replace(known, cluster=alone), opening):
            is_automatic = known.policy_of(primary).recover_read_only_primary
            reset = advised.reset_replication(primary).that(
                "ends the co-primary pair", gives_up=CHANNEL, cost=Cost.TIME
            )
            separation = Advice.of(reset, WaitUntil("primacy has made it writable") if is_automatic else request)
            return by_hand(f"switch read_only off on {primary} by SQL") | allowed(known, primary, separation)
        if server.sources and not why_refused(replace(known, cluster=alone), opening):
            return allowed(known, primary, by_hand(f"remove the channel of {primary} by SQL").then(request))
    return change(known, opening, request)


# Promotions.


def failover(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return a forced failover; nothing if it would be refused."""
    plan = known.dry_run(RecoveryKind.FORCED_FAILOVER, primary)
    if plan.successor is None:
        return NO_ADVICE
    loss = "" if plan.loss.state is LossState.PROVEN_NONE else "the writes that no replica has"
    return allowed(known, primary, Advice.of(advised.failover(primary).that("promotes a replica", gives_up=loss)))


def recovery(known: DecisionInput, finding: Finding, request: Request) -> Advice:
    """Return the request that starts the recovery of a finding; nothing if it would be refused."""
    if finding.recovery is None or known.dry_run(finding.recovery, finding.instance).successor is None:
        return NO_ADVICE
    return allowed(known, finding.instance, Advice.of(request))


def switchover(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return a switchover to the best replica; nothing if it would be refused."""
    if known.dry_run(RecoveryKind.SWITCHOVER, primary).successor is None:
        return NO_ADVICE
    return allowed(known, primary, Advice.of(advised.switchover(primary).that("replaces it while it still responds")))


def adoption(known: DecisionInput, member: Member) -> Advice:
    """Return how a member becomes or stays the primary; nothing if that would be refused even without its channel."""
    server = member.instance
    if server is None:
        return NO_ADVICE
    steps: list[AdviceStep] = [advised.adopt(member.key)]
    if not _may_adopt(known, server):
        if not _may_adopt(known, replace(server, channels=())):
            return NO_ADVICE
        steps.insert(0, advised.reset_replication(member.key).that(gives_up=CHANNEL, cost=Cost.TIME))
    is_reopened = member.role is Role.PRIMARY and member.has_restarted
    if member.is_read_only and not (is_reopened or known.cluster.is_closed):
        steps.append(advised.read_only(member.key, on=False).that("makes it writable"))
    return Advice.of(*steps)


def _may_adopt(known: DecisionInput, server: Instance) -> bool:
    assert known.cluster.record is not None
    try:
        declarations.adoption(known.cluster.record, known.cluster.servers, server)
    except DeclarationRefused:
        return False
    return True
