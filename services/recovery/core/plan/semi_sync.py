"""Plans which replicas of a semi-synchronous primary acknowledge. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core import sequences
from services.recovery.core.model.plan import (
    NO_PROMOTION,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.step import RecoveryKind, StepKind, step_on
from services.recovery.core.operations import ReleaseCommits
from services.recovery.core.plan.failover import refused
from services.recovery.core.situation import Situation, silence
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import Flavor


def plan_semi_sync(situation: Situation) -> Plan:
    """Plan to enable missing acknowledging replicas, and in exact mode to disable the surplus; the primary stays."""
    policy, primary = situation.policy, situation.primary
    exact = policy.enforce_exact_semi_sync_replicas
    if situation.kind is RecoveryKind.TOO_MANY_SEMI_SYNC_REPLICAS and not exact:
        return refused(situation, (), PlanRefusal.NOT_ENABLED, "enforce_exact_semi_sync_replicas is off")
    if not exact and not policy.recover_locked_semi_sync:
        reason = "recover_locked_semi_sync and enforce_exact_semi_sync_replicas are off"
        return refused(situation, (), PlanRefusal.NOT_ENABLED, reason)
    needed = _needed(primary)
    if needed is None or (not exact and primary.semi_sync.clients is None):
        reason = f"it is not known how many replicas {primary.key} waits for, or how many acknowledge"
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, reason)
    switched_on, switched_off = _switches(situation, needed, exact)
    if not switched_on and not switched_off:
        reason = "no replicating server can or must change its semi-synchronous setting"
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, reason)
    return _plan(situation, switched_on, switched_off)


def acknowledges_at_start(situation: Situation, replica: Instance) -> bool | None:
    """Return whether a replica should acknowledge after it is started; None = unchanged."""
    enabled, policy = replica.semi_sync.replica_enabled, situation.policy
    if enabled is None:
        return None
    if not policy.enforce_exact_semi_sync_replicas and not policy.recover_locked_semi_sync:
        wanted = replica.promotion_rule is not PromotionRule.MUST_NOT
        return wanted if (replica.semi_sync.priority or 0) > 0 and wanted is not enabled else None
    needed = _needed(situation.primary)
    if needed is None or situation.primary.semi_sync.clients is None:
        return None
    running = (replace(channel, io_state=ThreadState.ON, sql_state=ThreadState.ON) for channel in replica.channels)
    started = replace(replica, channels=tuple(running))
    around = replace(situation, snapshot=situation.snapshot.with_instances([started]))
    switched_on, switched_off = _switches(around, needed, policy.enforce_exact_semi_sync_replicas)
    return True if started in switched_on else False if started in switched_off else None


def _needed(primary: Instance) -> int | None:
    return 1 if primary.flavor is Flavor.MARIADB else primary.semi_sync.wait_for_replica_count


def _switches(situation: Situation, needed: int, exact: bool) -> tuple[list[Instance], list[Instance]]:
    able = [replica for replica in situation.replicas if _why_excluded(replica) is None]
    classified = any(replica.semi_sync.priority is not None for replica in situation.replicas)
    possible = sorted(
        (replica for replica in able if _priority(replica, classified)), key=lambda replica: _order(replica, classified)
    )
    if not exact:
        wanted = max(0, needed - (situation.primary.semi_sync.clients or 0))
        return [replica for replica in possible if not replica.semi_sync.replica_enabled][:wanted], []
    chosen, rest = possible[:needed], [replica for replica in able if replica not in possible[:needed]]
    return (
        [replica for replica in chosen if not replica.semi_sync.replica_enabled],
        [replica for replica in rest if replica.semi_sync.replica_enabled],
    )


def _priority(replica: Instance, classified: bool) -> int:
    """Return the priority of a replica: larger acknowledges first, 0 never. Without any priorities all are equal."""
    if not classified:
        return 1
    return replica.semi_sync.priority or 0


def _order(replica: Instance, classified: bool) -> tuple[int, int, str]:
    return -_priority(replica, classified), replica.promotion_rule.value, str(replica.key)


def _why_excluded(replica: Instance) -> tuple[Refusal, str] | None:
    if silent := silence(replica):
        return Refusal.UNREACHABLE, f"it {silent}"
    if not replica.replicating:
        return Refusal.NOT_REPLICATING, "it does not replicate"
    if replica.semi_sync.replica_enabled is None:
        return Refusal.NOT_REPLICATING, "its semi-synchronous plugin is not installed, or was not read"
    return None


def _plan(situation: Situation, switched_on: Sequence[Instance], switched_off: Sequence[Instance]) -> Plan:
    # Enable before disabling: in the other order the primary could wait without any acknowledging replica.
    steps = [step_on(replica, StepKind.SEMI_SYNC, sequences.acknowledge(replica, True)) for replica in switched_on]
    steps += [step_on(replica, StepKind.SEMI_SYNC, sequences.acknowledge(replica, False)) for replica in switched_off]
    if switched_on and situation.kind is RecoveryKind.LOCKED_SEMI_SYNC:
        steps.append(step_on(situation.primary, StepKind.SEMI_SYNC, (ReleaseCommits(),)))
    entries = []
    for replica in situation.replicas:
        word = "on" if replica in switched_on else "off" if replica in switched_off else "unchanged"
        reason = f"semi-synchronous replication: {word}"
        entries.append(PromotionCandidate.of(replica.key, _why_excluded(replica), reason))
    return situation.plan(situation.failed, steps, NO_PROMOTION, candidates=tuple(entries))
