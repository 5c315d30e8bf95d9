"""The reconciliation: gives the servers of a cluster their desired settings, and keeps the primary. Pure.

Each step is planned from the readings after the one before, so a failure on one server stops only what depends on it.
Every state in between is safe, and a failover cancels it without waiting for a server that hangs.
"""

from __future__ import annotations

from collections.abc import Iterable

from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState, step_on
from services.recovery.core.plan.reconcile import option_file_lines, plan_reconcile
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.situation import instance_of


def reconcile(run: Run) -> Procedure[None]:
    """Remove every difference that can be removed now."""
    yield from _clean_up(run, (step for step in run.recovery.steps if step.state is StepState.UNKNOWN))
    members = (member for member in run.situation().cluster if not member.reading.has_failed)
    yield Together([Step(0, StepKind.PREFLIGHT, member.key) for member in members])
    plan = run.decide(plan_reconcile(run.situation()))
    run.update(successor=plan.chosen, loss=plan.loss)

    tried: set[object] = set()
    errors = []
    while step := next((step for step in plan.steps if (step.instance, step.purpose) not in tried), None):
        tried.add((step.instance, step.purpose))
        try:
            result = yield from execute(step)
        except Abort:  # The failover may be refused, and would then leave stopped threads as they are.
            if step.instance and not instance_of(run.snapshot, step.instance).reading.has_failed:
                yield from _clean_up(run, [step])
            raise
        if not result.done:
            errors.append(f"{step.instance} ({step.purpose}): {result.error}")
            yield from _clean_up(run, run.recovery.steps[result.number - 1 : result.number])
        plan = plan_reconcile(run.situation())

    for server, options in option_file_lines(run.situation()):
        outcome = "it cannot persist settings: its option file needs these lines under [mysqld]"
        lines = tuple(f"{name} = {value}" for name, value in options.items())
        run.record(
            step_on(server, StepKind.CONFIGURE, state=StepState.SKIPPED, outcome=outcome, remaining_statements=lines)
        )
    error = "; ".join(errors) or plan.refusal_reason
    run.end(RecoveryState.FAILED if error else RecoveryState.SUCCEEDED, error)


def _clean_up(run: Run, interrupted: Iterable[Step]) -> Procedure[None]:
    """Start the threads that steps may have left stopped, and restore `super_read_only`."""
    yield Together(
        [
            step_on(run.server(step.instance), StepKind.UNDO, step.undo)
            for step in interrupted
            if step.instance and step.undo
        ]
    )
