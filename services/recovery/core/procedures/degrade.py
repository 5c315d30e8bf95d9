"""Lets a strict primary commit without a replica. The reconciliation ends that; see `safety/degradation.py`. Pure."""

from __future__ import annotations

from services.recovery.core.cluster.situation import Situation, silence
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.degradation import why_degrade
from services.recovery.core.steps.configure import degrade_step


def degrade(run: Run) -> Procedure[None]:
    """Record that the cluster is degraded, and end the wait of its primary. No replica is read: it may hang."""
    if run.recovery.last_step(StepKind.CONFIGURE) is None:  # Otherwise a former leader has recorded the fact.
        # A primary that has just died can be replaced only while the cluster is not degraded.
        yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
        plan = run.accept(plan_degrade(run.situation()))
        run.update(successor=plan.successor, loss=plan.loss)
    if not (released := (yield from execute(degrade_step(run.subject)))).done:
        raise Abort(f"commits on {run.recovery.failed} may still wait for a replica: {released.error}")
    run.end(RecoveryState.SUCCEEDED)


def plan_degrade(situation: Situation) -> Plan:
    """Plan the end of the primary's wait for replicas, or refuse if that is not due."""
    primary = situation.primary
    if silent := silence(primary):
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} {silent}")
    if not why_degrade(situation):
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"no acknowledgement is overdue on {primary.key}")
    return situation.plan(primary.key, [degrade_step(primary)], NO_PROMOTION)
