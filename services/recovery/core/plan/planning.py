"""Plans any recovery: calls the planner for its kind. Pure.

The plan to restart IO threads is made here. A primary that accepts no new connections may still send to existing ones,
or it may be gone while its replicas wait for a network timeout. A restarted IO thread shows which is true, and the next
analysis uses the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.model.plan import (
    NO_PROMOTION,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.step import RecoveryKind, StepKind, step_on
from services.recovery.core.plan.failover import other_of_pair, plan_co_primary, plan_failover, refused
from services.recovery.core.plan.rebuild import plan_rebuild
from services.recovery.core.plan.reconcile import plan_reconcile
from services.recovery.core.plan.relocation import is_group_member, plan_group_member, plan_intermediate
from services.recovery.core.plan.returned_server import plan_rejoin, plan_writable
from services.recovery.core.plan.switchover import plan_forced, plan_switchover
from services.recovery.core.positions import channel_from
from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.core.situation import Situation, silence
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance


def plan_reconnect(situation: Situation) -> Plan:
    """Plan to stop and start the IO threads of replicas that report a running connection."""
    source = situation.failed
    reasons = [(replica, _why_left_out(replica, situation)) for replica in situation.replicas]
    entries = tuple(PromotionCandidate.of(replica.key, why, "its IO thread reconnects") for replica, why in reasons)
    steps = [
        step_on(replica, StepKind.RECONNECT, sequences.reconnect(replica, source))
        for replica, why in reasons
        if why is None
    ]
    if not steps:
        reason = f"no replica of {source} could reconnect without a risk to its relay log"
        return refused(situation, entries, PlanRefusal.NOTHING_TO_DO, reason)
    return situation.plan(source, steps, NO_PROMOTION, candidates=entries)


def _why_left_out(replica: Instance, situation: Situation) -> tuple[Refusal, str] | None:
    channel = channel_from(replica, situation.failed)
    if silent := silence(replica):
        return Refusal.UNREACHABLE, f"it {silent}"
    # A former leader may have been lost between the stop and the start.
    if channel is None or not (channel.io_state is ThreadState.ON or situation.steps_on(replica, StepKind.RECONNECT)):
        return Refusal.NOT_REPLICATING, "its IO thread is not connected"
    if risk := why_not_reconnect(replica, situation.failed):
        return Refusal.NOT_REPLICATING, risk
    return None


_PLANNERS: Final[Mapping[RecoveryKind, Callable[[Situation], Plan]]] = {
    RecoveryKind.DEAD_PRIMARY: plan_failover,
    RecoveryKind.DEAD_CO_PRIMARY: plan_co_primary,
    RecoveryKind.DEAD_INTERMEDIATE: plan_intermediate,
    RecoveryKind.DEAD_GROUP_MEMBER: plan_group_member,
    RecoveryKind.RECONCILE: plan_reconcile,
    RecoveryKind.READ_ONLY_PRIMARY: plan_writable,
    RecoveryKind.RESTARTED_PRIMARY: plan_writable,
    RecoveryKind.REJOIN: plan_rejoin,
    RecoveryKind.REBUILD: plan_rebuild,
    RecoveryKind.RECONNECT: plan_reconnect,
    RecoveryKind.FORCED_FAILOVER: plan_forced,
    RecoveryKind.FORCED_TAKEOVER: plan_forced,
    RecoveryKind.SWITCHOVER: plan_switchover,
}


def decide(situation: Situation) -> Plan:
    """Return the decision that a procedure needs: what is chosen and why. `dry_run.plan` adds the procedure's steps."""
    return _PLANNERS[situation.kind](situation)


def kind_if_dead(situation: Situation) -> RecoveryKind:
    """Return the kind of recovery for the death of an instance, from its role in the topology."""
    if is_group_member(situation.primary):
        return RecoveryKind.DEAD_GROUP_MEMBER
    if other_of_pair(situation) is not None:
        return RecoveryKind.DEAD_CO_PRIMARY
    return RecoveryKind.DEAD_INTERMEDIATE if situation.primary.sources else RecoveryKind.DEAD_PRIMARY
