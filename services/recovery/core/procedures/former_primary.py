"""Procedures for a former primary that came back: fence it, and make it a replica of the current primary. Pure."""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.commands import FenceResult
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.plan.returned_server import plan_rejoin
from services.recovery.core.plan.steps import fence_step
from services.recovery.core.procedures.repairs import in_order
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.loss import actual_loss
from services.shared.registry.policy import RejoinExtra


def fence_former_primary(run: Run) -> Procedure[None]:
    """Make a former primary read-only, and record the transactions that only it has."""
    yield from _fence_and_compare(run)
    run.end(RecoveryState.SUCCEEDED)


def rejoin(run: Run) -> Procedure[None]:
    """Make a former primary or a lost replica a replica of the current primary. Whatever fails, it stays read-only."""
    former, plan = run.recovery.failed, _plan(run)
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(StepKind.ATTACH) is not None:
        return (yield from in_order(run, ()))  # A former leader has attached it.
    # Its errant transactions can be judged only when it is read-only. For any other refusal it keeps its sessions.
    if plan.refusal is not PlanRefusal.QUARANTINED:
        run.decide(plan)
    try:
        yield from _fence_and_compare(run)
        plan = _plan(run)
        if plan.refusal is not PlanRefusal.NOTHING_TO_DO:
            assert run.recovery.loss is not None
            run.update(loss=replace(run.decide(plan).loss, acknowledged=run.recovery.loss.acknowledged))
        yield from in_order(run, plan.steps)
    except Abort as abort:
        if not run.recovery.cancelled_by:
            raise
        state = f"{former} stays detached, and read-only if it was made so"
        if run.recovery.last_step(StepKind.CLONE) is not None:
            state += f"; its data may be gone: `primacy rejoin {former}` copies it again"
        raise Abort(f"{abort}; {state}") from None


def _plan(run: Run) -> Plan:
    """Plan a rejoin; transactions are discarded only on request."""
    situation = run.situation(target=run.recovery.successor, extra=run.recovery.extra)
    if situation.automatic:
        situation = replace(situation, policy=replace(run.policy, rejoin_extra=RejoinExtra.QUARANTINE))
    return plan_rejoin(situation)


def _fence_and_compare(run: Run) -> Procedure[None]:
    fenced = yield from execute(fence_step(run.old_primary))
    if not isinstance(fenced, FenceResult) or not fenced.done:
        raise Abort(f"it was not made read-only: {fenced.error or fenced.outcome}")
    verified = yield from execute(Step(0, StepKind.VERIFY, run.recovery.successor))
    loss, extra = actual_loss(run.recovery, fenced, verified.reading)
    run.update(loss=loss, extra=extra)
