"""Moves one replica to the source that its subcluster requires; `cluster/standbys.py` decides which. Pure.

The move is a topology change like `primacy server relocate`, with its checks and its rollback.
"""

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRequest
from services.recovery.core.model.cluster.situation import Situation, instance_of, list_sources_above
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import change_topology, plan_change
from services.recovery.core.procedures.run import Procedure, Run, execute
from services.shared.mysql.extra_transactions import Has, Unknown, compare, logged_alone


def move_for_standby(run: Run) -> Procedure[None]:
    """Re-point the recovery's server to its successor. Continue the plan of a former leader, if there is one."""
    if run.recovery.change is None:
        replica, source = run.recovery.failed, run.recovery.successor or run.options.successor
        new_ancestors = () if source is None else (source, *list_sources_above(run.snapshot, source))
        # Read from the bottom up. Otherwise a replica would seem to have errant transactions.
        for key in dict.fromkeys((replica, *new_ancestors)):
            yield from execute(Step(0, StepKind.PREFLIGHT, key))
        situation = run.situation(target=source)
        if (plan := plan_standby_move(situation)).refusal is PlanRefusal.NOTHING_TO_DO:
            run.update(successor=source, loss=NO_PROMOTION)
            return run.end(RecoveryState.SUCCEEDED)
        run.accept(plan)
        run.update(change=_plan_relocation_change(situation), successor=source, loss=NO_PROMOTION)
    yield from change_topology(run)


def plan_standby_move(situation: Situation) -> Plan:
    """Plan the move of the situation's server below its target."""
    if situation.target is None:
        return refuse_plan(
            situation, (), PlanRefusal.SUCCESSOR_NOT_INDICATED, f"name the new source of {situation.failed}"
        )
    source = instance_of(situation.snapshot, situation.target)
    for upper_source in (instance_of(situation.snapshot, key) for key in source.sources):
        comparison = compare(source, upper_source)
        if isinstance(comparison, Unknown):
            reason = f"{source.key} may have errant transactions, which would spread: {comparison.why}"
            return refuse_plan(situation, (), PlanRefusal.QUARANTINED, reason)
        if errant := comparison.transactions if isinstance(comparison, Has) else logged_alone(source, [upper_source]):
            reason = f"the errant transactions of {source.key} would spread ({errant})"
            return refuse_plan(situation, (), PlanRefusal.QUARANTINED, reason)
    change = _plan_relocation_change(situation)
    if change.refusal is not None:
        is_done = change.refusal is ChangeRefusal.NOTHING_TO_DO
        refusal = PlanRefusal.NOTHING_TO_DO if is_done else PlanRefusal.NOWHERE_TO_RELOCATE
        return refuse_plan(situation, (), refusal, change.refusal_reason)
    return situation.plan(situation.target, change.steps, NO_PROMOTION)


def _plan_relocation_change(situation: Situation) -> ChangePlan:
    request = ChangeRequest(ChangeKind.RELOCATE, situation.failed, situation.target)
    return plan_change(ChangeContext(situation.cluster, request))
