"""Commands that the advice for several subjects shares. Pure.

A topology change or a promotion is advised only if its dry run passes on the latest readings, or if earlier steps are
known to remove the obstacle. Otherwise the function returns empty advice.
"""

from collections.abc import Callable, Sequence
from copy import replace
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.durability.semi_sync import get_enforced_durability
from services.recovery.core.rules.decision import declarations
from services.recovery.core.rules.decision.decision import DecisionInput, Row
from services.recovery.core.rules.decision.gates import list_closed_gates
from services.recovery.core.rules.decision.registry_gates import advise_allowing_changes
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
from services.shared.mysql.extra_transactions import Same
from services.shared.registry.durability import NO_FALLBACK
from services.shared.registry.items import Registry, Scope, scopes_of
from services.shared.registry.policy import DEFAULT_DEGRADE_AFTER, Durability, LossRule, Mode, values_of
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

CHANNEL_AND_CREDENTIALS: Final = "its replication channel and the stored credentials"


def advise_forget(server: InstanceKey, when: str = "it is permanently gone", *, accept_loss: bool = False) -> Advice:
    return Advice.of(advised.forget(server, accept_loss=accept_loss), when=when)


def build_start_step(member: Member) -> StartServer:
    if member.instance is None:
        return StartServer(member.key, with_data=True)
    return StartServer.of(member.instance, with_data=True)


def get_cluster_name(inputs: DecisionInput) -> str:
    discovered = inputs.cluster.snapshot.clusters.get(inputs.cluster.cluster_id)
    return (discovered.alias if discovered is not None else "") or inputs.cluster.cluster_id


def build_policy_request(inputs: DecisionInput, **values: object) -> Request:
    cluster = inputs.cluster
    return advised.set_policy(Scope(cluster.cluster_id), cluster.snapshot.scope_argument(cluster.cluster_id), **values)


def build_async_request(inputs: DecisionInput) -> Request:
    request = build_policy_request(inputs, durability=Durability.ASYNC)
    return request.that(
        "lets commits continue without a replica", gives_up="semi-sync for new writes", cost=Cost.PROTECTION
    )


def advise_degradation(inputs: DecisionInput) -> Advice:
    """Advise `--degrade-after`, which lets a strict primary commit without a replica, if the cluster supports it."""
    cluster, primary = inputs.cluster, inputs.cluster.primary
    if primary is None or primary.has_restarted or cluster.contenders:
        return NO_ADVICE
    if not (cluster.policy.is_strict and get_enforced_durability(inputs.situation(primary.key))):
        return NO_ADVICE
    if (delay := cluster.policy.degrade_after) and delay <= DEFAULT_DEGRADE_AFTER:
        gate = advise_opening_gate(inputs, RecoveryKind.DEGRADE, primary.key)
        return gate or Advice.of(WaitUntil("primacy falls back to asynchronous replication"))
    request = build_policy_request(inputs, degrade_after=DEFAULT_DEGRADE_AFTER)
    effect = "lets commits continue while no replica is in sync"
    return Advice.of(request.that(effect, gives_up="the guarantee that a replica has them", cost=Cost.PROTECTION))


def get_current_durability(inputs: DecisionInput) -> Durability:
    """Return the policy's durability. If it has none, return the durability that matches the primary's settings."""
    if (durability := inputs.cluster.policy.durability) is not None:
        return durability
    primary = None if inputs.cluster.primary is None else inputs.cluster.primary.instance
    if primary is None or not primary.semi_sync.source_enabled:
        return Durability.ASYNC
    timeout = primary.semi_sync.timeout
    return Durability.STRICT if timeout is not None and timeout >= NO_FALLBACK else Durability.SEMI_SYNC


def build_policy_restore_steps(inputs: DecisionInput, *fields: str, **stored: object) -> tuple[AdviceStep, ...]:
    """Return the steps that restore lowered policy fields: to their present values, or to those in `stored`."""
    if inputs.cluster.policy.has_default_durability and "durability" in fields:  # An explicit `strict` has no delay.
        fields += ("degrade_after",)
    current_values = {field: getattr(inputs.cluster.policy, field) for field in fields} | stored
    if "durability" in current_values:
        current_values["durability"] = get_current_durability(inputs)
    if not (
        values := {field: value for field, value in current_values.items() if value not in (None, Durability.ASYNC)}
    ):
        return ()
    request = build_policy_request(inputs, **values).that("restores the policy")
    return WaitUntil("the cluster has a working primary with a replica"), request


def find_stored_loss_limit(inputs: DecisionInput, server: InstanceKey) -> dict[str, object]:
    """Return the fields of a stored rule that limits the loss. Strict durability hides it until that is lowered."""
    registry = _get_registry(inputs, server)
    for scope in scopes_of(inputs.cluster.cluster_id):
        values = values_of(registry.policies[scope]) if scope in registry.policies else {}
        if values.get("loss_rule") is LossRule.AVAILABILITY_FIRST:
            break
        if "loss_rule" in values:
            return {field: values[field] for field in ("loss_rule", "max_lost_transactions")}
    return {}


def _get_registry(inputs: DecisionInput, server: InstanceKey) -> Registry:
    # The finding is a placeholder, because only the registry of its gate context is needed.
    finding = Finding(inputs.cluster.cluster_id, "", server, FindingKind.UNKNOWN, actionable=False)
    return inputs.gate_context(finding).registry


def prepend_mode_change(inputs: DecisionInput, server: InstanceKey, advice: Advice) -> Advice:
    """Return the advice, preceded by a change to the mode `act` if the current mode would refuse its commands."""
    policy = inputs.cluster.policy_of(server)
    if policy.mode is Mode.ACT:
        return advice
    (option,) = advise_allowing_changes(policy, _get_registry(inputs, server)).options
    return advice.after(*option.steps)


def advise_opening_gate(inputs: DecisionInput, kind: RecoveryKind, server: InstanceKey) -> Advice:
    """Advise how to open the first gate that blocks an automatic procedure and does not open by itself."""
    context = inputs.gate_context(finding := inputs.build_action(Row.OTHER_FINDING, kind, server, "").finding)
    if context.registry.recoveries_off is not None and not finding.keeps_primary_writable:
        return Advice.of(advised.enable_recoveries())
    long_term = (BlockerKind.POLICY, BlockerKind.PAUSED, BlockerKind.DOWNTIME, BlockerKind.LAST_ATTEMPT_FAILED)
    return next((gate.advice for gate in list_closed_gates(finding, context) if gate.blocker in long_term), NO_ADVICE)


# Topology changes.


def why_change_refused(inputs: DecisionInput, request: ChangeRequest) -> str:
    """Return why a topology change would be refused, or "" if it would be accepted."""
    return plan_change(ChangeContext(inputs.cluster, request)).refusal_reason


def advise_change(inputs: DecisionInput, change_request: ChangeRequest, request: Request) -> Advice:
    """Advise the command `request` if the planner accepts the equivalent `change_request`."""
    return (
        NO_ADVICE
        if why_change_refused(inputs, change_request)
        else prepend_mode_change(inputs, change_request.instance, Advice.of(request))
    )


def get_channel_argument(channel: str, server: Instance) -> str:
    """Return the channel name for a command, or "" if the server has only one channel and no upstream."""
    return "" if len(server.channels) == 1 and not server.upstreams else channel


def advise_channel_change(
    kind: ChangeKind,
    build_request: Callable[[InstanceKey, str], Request],
    channel_name: str,
    server: Instance,
    inputs: DecisionInput,
) -> Advice:
    channel_name = get_channel_argument(channel_name, server)
    return advise_change(
        inputs, ChangeRequest(kind, server.key, channel=channel_name or None), build_request(server.key, channel_name)
    )


def advise_channel_start(channel_name: str, server: Instance, inputs: DecisionInput) -> Advice:
    return advise_channel_change(ChangeKind.START_REPLICATION, advised.start_replication, channel_name, server, inputs)


def advise_restoring_writes(inputs: DecisionInput, primary: InstanceKey) -> Advice:
    """Advise making a read-only primary writable if that is safe, and otherwise promoting a replica.

    If both are refused, and only a replication channel keeps the primary read-only, the advice is to remove that
    channel, or for a co-primary to use SQL. If primacy is about to make the primary writable by itself, the advice is
    to wait.
    """
    opening = ChangeRequest(ChangeKind.SET_READ_ONLY, primary, read_only=False)
    request, server = advised.read_only(primary, on=False), instance_of(inputs.cluster.snapshot, primary)
    if why_change_refused(inputs, opening):
        if promotion := advise_failover(inputs, primary):
            return promotion
        without_channels = inputs.cluster.with_readings([replace(server, channels=(), co_primary=False)])
        if server.co_primary and not why_change_refused(replace(inputs, cluster=without_channels), opening):
            is_automatic = inputs.cluster.policy_of(primary).recover_read_only_primary
            reset = advised.reset_replication(primary).that(
                "ends the co-primary pair", gives_up=CHANNEL_AND_CREDENTIALS, cost=Cost.TIME
            )
            separation = Advice.of(reset, WaitUntil("primacy has made it writable") if is_automatic else request)
            return by_hand(f"switch read_only off on {primary} by hand") | prepend_mode_change(
                inputs, primary, separation
            )
        if server.sources and not why_change_refused(replace(inputs, cluster=without_channels), opening):
            return prepend_mode_change(
                inputs, primary, by_hand(f"remove the replication channel of {primary} by hand").then(request)
            )
    elif _reopens_automatically(inputs, primary):  # That recovery would refuse the request.
        return Advice.of(WaitUntil("primacy has made it writable"))
    return advise_change(inputs, opening, request)


def _reopens_automatically(inputs: DecisionInput, server: InstanceKey) -> bool:
    """Return whether primacy is about to make the primary writable, after a restart or for a pending rollback."""
    primary = inputs.cluster.primary
    if primary is None or primary.key != server or not (primary.has_restarted or primary.record.owes_writes):
        return False
    kind = RecoveryKind.RESTARTED_PRIMARY if primary.has_restarted else RecoveryKind.READ_ONLY_PRIMARY
    if inputs.cluster.is_closed or primary.record.failed_kind is kind or advise_opening_gate(inputs, kind, server):
        return False
    return inputs.dry_run(kind, server).successor is not None


# Promotions.


def advise_failover(inputs: DecisionInput, primary: InstanceKey) -> Advice:
    """Advise a forced failover."""
    plan = inputs.dry_run(RecoveryKind.FORCED_FAILOVER, primary)
    if plan.successor is None:
        return NO_ADVICE
    loss = "" if plan.loss.state is LossState.PROVEN_NONE else "the writes that no replica has"
    return prepend_mode_change(
        inputs, primary, Advice.of(advised.failover(primary).that("promotes a replica", gives_up=loss))
    )


def advise_recovery(inputs: DecisionInput, finding: Finding, request: Request) -> Advice:
    """Advise the command that starts the recovery for a finding."""
    if finding.recovery is None or inputs.dry_run(finding.recovery, finding.instance).successor is None:
        return NO_ADVICE
    return prepend_mode_change(inputs, finding.instance, Advice.of(request))


def advise_switchover(inputs: DecisionInput, primary: InstanceKey) -> Advice:
    """Advise a switchover to the best replica."""
    if inputs.dry_run(RecoveryKind.SWITCHOVER, primary).successor is None:
        return NO_ADVICE
    return prepend_mode_change(
        inputs, primary, Advice.of(advised.switchover(primary).that("replaces the primary while it still responds"))
    )


def advise_adoption(inputs: DecisionInput, member: Member) -> Advice:
    """Advise adopting a member as the primary, after removing its channel if that is the obstacle."""
    server = member.instance
    if server is None:
        return NO_ADVICE
    adoption = advised.adopt(member.key)
    if lacks_nothing(member, [inputs.primary, *inputs.cluster.others]) and not inputs.primary.is_absent:
        adoption = adoption.that(adoption.effect, gives_up="any write that it lacks (primacy knows of none)")
    steps: list[AdviceStep] = [adoption]
    if not _may_adopt(inputs, server):
        if not _may_adopt(inputs, replace(server, channels=())):
            return NO_ADVICE
        steps.insert(
            0,
            advised.reset_replication(member.key).that("detaches it", gives_up=CHANNEL_AND_CREDENTIALS, cost=Cost.TIME),
        )
    is_reopened = member.role is Role.PRIMARY and member.has_restarted
    if member.is_read_only and not (is_reopened or inputs.cluster.is_closed):
        steps.append(advised.read_only(member.key, on=False).that("makes it writable"))
    return Advice.of(*steps)


def lacks_nothing(member: Member, members: Sequence[Member]) -> bool:
    """Return whether a member has every transaction of `members`, by their last readings."""
    if any(other.record.drift or not other.is_comparable for other in members):  # Equal GTIDs then prove nothing.
        return False
    return all(other.compare_with(member) == Same() for other in members if other.key != member.key)


def _may_adopt(inputs: DecisionInput, server: Instance) -> bool:
    assert inputs.cluster.record is not None
    try:
        declarations.declare_adoption(inputs.cluster.record, inputs.cluster.servers, server)
    except DeclarationRefused:
        return False
    return True
