"""Restarts the IO threads of the replicas of an unreachable source. Pure.

A primary that accepts no new connections may still be sending on its existing connections. Or it may be gone, while its
replicas wait for a network timeout. A restarted IO thread shows which is true, and the next analysis uses that.
"""

from collections.abc import Sequence

from services.recovery.core.model.cluster.situation import Situation, describe_unreachable
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal, PromotionCandidate, Refusal
from services.recovery.core.model.step import STOP_PENDING, RecoveryState, Step, StepKind
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.reconnect import MAX_STOP_ATTEMPTS, reconnect_step
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.safety.relay_logs import why_not_reconnect
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def reconnect_replicas(run: Run) -> Procedure[None]:
    """Restart the replicas' IO threads. A failover does not wait for a slow restart: it cancels this recovery."""
    plan = run.accept(plan_reconnect(run.situation()))
    run.update(loss=plan.loss)
    yield from restart_io_threads(plan.steps)
    run.end(RecoveryState.SUCCEEDED)


def restart_io_threads(steps: Sequence[Step]) -> Procedure[None]:
    """Run RECONNECT steps, and repeat each while its stop is pending. Raises `Abort` unless at least one succeeds."""
    results: dict[InstanceKey | None, StepResult] = {}
    for _ in range(MAX_STOP_ATTEMPTS):
        results.update(zip((step.instance for step in steps), (yield Together(steps)), strict=True))
        steps = tuple(step for step in steps if results[step.instance].outcome == STOP_PENDING)
        if not steps:
            break
    if not any(result.done for result in results.values()):
        raise Abort("; ".join(f"{replica}: {result.error}" for replica, result in results.items()))


def plan_reconnect(situation: Situation) -> Plan:
    """Plan to stop and start the IO threads of replicas that report a running connection."""
    source = situation.failed
    reasons = [(replica, _why_left_out(replica, situation)) for replica in situation.replicas]
    candidates = tuple(
        PromotionCandidate.of(replica.key, refusal, "its IO thread reconnects") for replica, refusal in reasons
    )
    steps = [reconnect_step(replica, source) for replica, refusal in reasons if refusal is None]
    if not steps:
        reason = f"no replica of {source} could reconnect without a risk to its relay log"
        return refuse_plan(situation, candidates, PlanRefusal.NOTHING_TO_DO, reason)
    return situation.plan(source, steps, NO_PROMOTION, candidates=candidates)


def _why_left_out(replica: Instance, situation: Situation) -> tuple[Refusal, str] | None:
    channel = replica.channel_from(situation.failed)
    if silence_reason := describe_unreachable(replica):
        return Refusal.UNREACHABLE, f"it {silence_reason}"
    # A former leader may have been lost between the stop and the start.
    if channel is None or not (channel.is_receiving or situation.steps_on(replica, StepKind.RECONNECT)):
        return Refusal.NOT_REPLICATING, "its IO thread is not connected"
    if risk := why_not_reconnect(replica, situation.failed):
        return Refusal.NOT_REPLICATING, risk
    return None
