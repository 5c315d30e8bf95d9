"""Restarts the IO threads of the replicas of an unreachable source. Pure.

A primary that accepts no new connections may still send to existing ones, or it may be gone while its replicas wait
for a network timeout. A restarted IO thread shows which is true, and the next analysis uses the result.
"""

from __future__ import annotations

from services.recovery.core.cluster.situation import Situation, silence
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal, PromotionCandidate, Refusal
from services.recovery.core.model.step import RecoveryState, StepKind
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.core.servers.positions import channel_from
from services.recovery.core.steps.reconnect import reconnect_step
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance


def reconnect(run: Run) -> Procedure[None]:
    """Restart the IO threads of the replicas of an unreachable source; one that reconnects is a success."""
    plan = run.accept(plan_reconnect(run.situation()))
    run.update(loss=plan.loss)
    results = yield Together(plan.steps)
    if not any(result.done for result in results):
        raise Abort(
            "; ".join(f"{step.instance}: {result.error}" for step, result in zip(plan.steps, results, strict=True))
        )
    run.end(RecoveryState.SUCCEEDED)


def plan_reconnect(situation: Situation) -> Plan:
    """Plan to stop and start the IO threads of replicas that report a running connection."""
    source = situation.failed
    reasons = [(replica, _why_left_out(replica, situation)) for replica in situation.replicas]
    entries = tuple(PromotionCandidate.of(replica.key, why, "its IO thread reconnects") for replica, why in reasons)
    steps = [reconnect_step(replica, source) for replica, why in reasons if why is None]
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
