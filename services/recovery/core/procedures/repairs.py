"""Procedures that keep the primary: reopen it, reconnect replicas. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.commands import GuardResult
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.plan.planning import decide
from services.recovery.core.procedures.promotion import as_replica, stop_other_writers
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute


def reopen(run: Run) -> Procedure[None]:
    """Make a read-only primary writable."""
    steps = _remaining_steps(run, StepKind.MAKE_WRITABLE)
    yield from stop_other_writers(run)
    yield from in_order(run, steps)


def reconnect(run: Run) -> Procedure[None]:
    """Restart the IO threads of the replicas of an unreachable source; one that reconnects is a success."""
    plan = run.decide(decide(run.situation()))
    run.update(loss=plan.loss)
    results = yield Together(plan.steps)
    if not any(result.done for result in results):
        raise Abort(
            "; ".join(f"{step.instance}: {result.error}" for step, result in zip(plan.steps, results, strict=True))
        )
    run.end(RecoveryState.SUCCEEDED)


def _remaining_steps(run: Run, kind: StepKind) -> Sequence[Step]:
    """Return the steps of a new plan; none if a former leader has completed those of this kind."""
    plan = decide(run.situation())
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(kind) is not None:
        return ()
    run.update(successor=run.decide(plan).chosen, loss=plan.loss)
    return plan.steps


def in_order(run: Run, steps: Sequence[Step]) -> Procedure[None]:
    """Run steps one after the other, then verify the primary and the replicas that they changed.

    Raises:
        Abort: A step failed; it lists its own statements and those of later steps as remaining.
    """
    primary = run.recovery.successor
    changed = (step.instance for step in (*run.recovery.steps, *steps) if step.kind is StepKind.ATTACH)
    followers = sorted({key for key in changed if key is not None and key != primary})
    for place, step in enumerate((*steps, Step(0, StepKind.VERIFY, primary))):
        result = yield from execute(
            as_replica(run, step) if step.kind is StepKind.ATTACH else step, followers=followers
        )
        if not result.done:
            failed = run.recovery.last_step(step.kind, step.instance)
            assert failed is not None
            rest = (
                f"on {later.instance}: {statement}" for later in steps[place + 1 :] for statement in later.statements
            )
            run.record(replace(failed, remaining_statements=(*failed.remaining_statements, *rest)))
            refusal = result.refusal if isinstance(result, GuardResult) else None
            raise Abort(f"{step.kind.value} at {step.instance}: {result.error}", refusal)
    run.end(RecoveryState.SUCCEEDED)
