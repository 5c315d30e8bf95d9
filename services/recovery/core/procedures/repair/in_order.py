"""Runs the steps of a recovery that keeps its primary. Pure."""

from collections.abc import Sequence
from copy import replace

from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.model.steps.command import GuardResult
from services.recovery.core.model.steps.verify import VerifyCommand, verify_step
from services.recovery.core.procedures.promotion.followers import add_replica_settings
from services.recovery.core.procedures.repair.discarded_gtids import inject_discarded_gtids
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute


def execute_in_order(run: Run, steps: Sequence[Step]) -> Procedure[None]:
    """Run steps one after the other, then verify the primary and the replicas that they changed.

    Raises:
        Abort: A step failed. Its remaining statements then include the statements of all later steps.
    """
    primary = run.recovery.successor
    attached_keys = (step.instance for step in (*run.recovery.steps, *steps) if step.kind is StepKind.ATTACH)
    followers = sorted({key for key in attached_keys if key is not None and key != primary})
    for index, step in enumerate((*steps, verify_step(primary))):
        if step.kind is StepKind.VERIFY:
            result = yield from execute(VerifyCommand(step, followers=run.servers(followers)))
        else:
            result = yield from execute(add_replica_settings(run, step) if step.kind is StepKind.ATTACH else step)
        if not result.done:
            failed_step = run.recovery.last_step(step.kind, step.instance)
            assert failed_step is not None
            later_statements = (
                f"on {later_step.instance}: {statement}"
                for later_step in steps[index + 1 :]
                for statement in later_step.statements
            )
            run.record(
                replace(failed_step, remaining_statements=(*failed_step.remaining_statements, *later_statements))
            )
            refusal = result.refusal if isinstance(result, GuardResult) else None
            raise Abort(f"{step.kind.value} at {step.instance}: {result.error or result.outcome}", refusal)
    if followers:
        yield from inject_discarded_gtids(run)
    run.end(RecoveryState.SUCCEEDED)
