"""Lets a primary with strict durability commit without a replica. Pure.

A reconciliation ends this degradation. See `degradation.py`.
"""

from services.recovery.core.model.cluster.situation import Situation, describe_unreachable
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.model.steps.configure import degrade_step
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.durability.degradation import why_degrade
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute


def degrade_cluster(run: Run) -> Procedure[None]:
    """Record that the cluster is degraded, and end its primary's semi-sync wait. Replicas may hang, so none is read."""
    if run.recovery.last_step(StepKind.CONFIGURE) is None:  # Otherwise a former leader has recorded the fact.
        # Read the primary first. If it has just died, a degradation would prevent its failover.
        yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
        plan = run.accept(plan_degrade(run.situation()))
        run.update(successor=plan.successor, loss=plan.loss)
    if not (released := (yield from execute(degrade_step(run.subject)))).done:
        raise Abort(f"commits on {run.recovery.failed} may still wait for a replica: {released.error}")
    run.end(RecoveryState.SUCCEEDED)


def plan_degrade(situation: Situation) -> Plan:
    """Plan to end the primary's semi-sync wait, or refuse if no acknowledgement is overdue."""
    primary = situation.primary
    if silence_reason := describe_unreachable(primary):
        return refuse_plan(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} {silence_reason}")
    if not why_degrade(situation):
        return refuse_plan(situation, (), PlanRefusal.NOTHING_TO_DO, f"no acknowledgement is overdue on {primary.key}")
    return situation.plan(primary.key, [degrade_step(primary)], NO_PROMOTION)
