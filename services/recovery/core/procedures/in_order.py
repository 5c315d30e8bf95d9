"""Runs the steps of a recovery that keeps its primary. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.procedures.discarded_gtids import use_up_discarded_gtids
from services.recovery.core.procedures.promotion import as_replica
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.steps.command import GuardResult
from services.recovery.core.steps.verify import VerifyCommand, verify_step


def in_order(run: Run, steps: Sequence[Step]) -> Procedure[None]:
    """Run steps one after the other, then verify the primary and the replicas that they changed.

    Raises:
        Abort: A step failed; it lists its own statements and those of later steps as remaining.
    """
    primary = run.recovery.successor
    changed = (step.instance for step in (*run.recovery.steps, *steps) if step.kind is StepKind.ATTACH)
    followers = sorted({key for key in changed if key is not None and key != primary})
    for place, step in enumerate((*steps, verify_step(primary))):
        if step.kind is StepKind.VERIFY:
            result = yield from execute(VerifyCommand(step, followers=run.servers(followers)))
        else:
            result = yield from execute(as_replica(run, step) if step.kind is StepKind.ATTACH else step)
        if not result.done:
            failed = run.recovery.last_step(step.kind, step.instance)
            assert failed is not None
            rest = (
                f"on {later.instance}: {statement}" for later in steps[place + 1 :] for statement in later.statements
            )
            run.record(replace(failed, remaining_statements=(*failed.remaining_statements, *rest)))
            refusal = result.refusal if isinstance(result, GuardResult) else None
            raise Abort(f"{step.kind.value} at {step.instance}: {result.error or result.outcome}", refusal)
    if followers:
        yield from use_up_discarded_gtids(run)
    run.end(RecoveryState.SUCCEEDED)
