"""Rolls back a failover or a switchover that ends before its promotion. Pure."""

from copy import replace

from services.recovery.core.model.operations import (
    ResetReplica,
    SetSemiSync,
)
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.configure import (
    get_semi_sync_wait,
)
from services.recovery.core.model.steps.restore import restore_steps
from services.recovery.core.procedures.changes.upstream import upstream_steps
from services.recovery.core.procedures.durability.semi_sync import (
    plan_semi_sync_before_writes,
)
from services.recovery.core.procedures.promotion.preparation import stop_other_writers
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.safety.closed_writes import without_enabling_writes


def attempt_or_roll_back(run: Run, attempt: Procedure[StepResult]) -> Procedure[StepResult | None]:
    """Run the steps up to a promotion, and return its result. Return None if a former leader has completed it.

    Raises:
        Abort: The attempt failed or was cancelled, and has been rolled back as far as that is safe.
    """
    if run.is_done(StepKind.PROMOTE):
        return None
    run.update(semi_sync_source=run.recovery.semi_sync_source or get_semi_sync_wait(run.old_primary))
    try:
        if run.recovery.error:  # A former leader has begun the rollback.
            raise Abort(run.recovery.error)
        return (yield from attempt)
    except Abort as abort:
        run.update(error=str(abort))
        run.abort = abort
        run.take_announced([])
        outcome = yield from _roll_back(run)
        raise Abort(f"{abort}{outcome}", abort.refusal) from None


def _roll_back(run: Run) -> Procedure[str]:
    """Undo the recorded steps, whichever leader ran them. Return the outcome as a suffix for the error message.

    A server that may have been promoted is left alone, unless it is seen to be read-only. The order is:

    1. Undo failed promotions, so that their servers are read-only.
    2. Stop other writers, if the old primary is to become writable.
    3. Undo all other steps.
    4. Restore the upstreams of the old primary.
    """
    recovery = run.recovery
    candidates = map(run.server, sorted(recovery.maybe_promoted))
    keys_in_doubt = [server.key for server in candidates if not server.is_read_only]
    restores = (
        _add_wait_to_restore(run, without_enabling_writes(step, run.cluster)) for step in restore_steps(recovery.steps)
    )
    steps = [step for step in restores if step.instance not in keys_in_doubt and _is_as_recovery_left_it(run, step)]
    # A promotion that failed half-way may have left its server writable, which would keep the old primary read-only.
    failed_promotion_keys = {
        step.instance for step in recovery.steps if (step.kind, step.state) == (StepKind.PROMOTE, StepState.FAILED)
    }
    first_steps = [step for step in steps if step.instance in failed_promotion_keys]
    other_steps = [step for step in steps if step.instance not in failed_promotion_keys]
    results = [*(yield Together(first_steps))]
    if not keys_in_doubt and any(step.enables_writes for step in other_steps):
        yield from stop_other_writers(run)
    # A failover may be waiting, so mere clean-up on a failed server is not awaited. A statement that enables writes is
    # always awaited, because it may still arrive.
    is_cleanup = all(step.instance == recovery.failed and not step.enables_writes for step in other_steps)
    results += yield Together(other_steps, can_do_without=lambda: is_cleanup)
    was_stopped = run.recovery.last_step(StepKind.UPSTREAM) or run.is_done(StepKind.FENCE, recovery.failed)
    # If the channel from DEMOTE is still there, a restart would start it beside the upstreams. So they are not restored
    # now: `decide` removes that channel first, and then restores them.
    is_demoted = any(
        step.instance == recovery.failed and step.get_operations(ResetReplica) and not result.done
        for step, result in zip((*first_steps, *other_steps), results, strict=True)
    )
    if was_stopped and not (keys_in_doubt or is_demoted) and run.old_primary.responds:
        upstream_restores = upstream_steps(replace(run.old_primary, upstreams=()), run.cluster, is_primary=True)
        other_steps += upstream_restores
        results += yield Together(upstream_restores)
    problems = [
        f"; {step.instance} could not be rolled back: {result.error or result.outcome}"
        for step, result in zip((*first_steps, *other_steps), results, strict=True)
        if not result.done
    ]
    if keys_in_doubt:
        return (
            f"{''.join(problems)}; {keys_in_doubt[0]} may have been promoted: check which server is writable;"
            f" if none is, a further failover chooses a candidate again"
        )
    if problems:
        return f"{''.join(problems)}; their steps list the statements that remain"
    return "; all changes were rolled back" if steps else ""


def _add_wait_to_restore(run: Run, restore: Step) -> Step:
    """Return a restore step that enables the wait before it reopens the old primary. A restart may have disabled it."""
    reopens_primary = restore.instance == run.recovery.failed and restore.enables_writes
    if not reopens_primary or any(wait.source for wait in restore.get_operations(SetSemiSync)):
        return restore
    return replace(
        restore, operations=(*plan_semi_sync_before_writes(run.situation(), run.old_primary), *restore.operations)
    )


def _is_as_recovery_left_it(run: Run, restore: Step) -> bool:
    """Return whether a server is still as this recovery left it. An operator may have promoted or moved it since."""
    assert restore.instance is not None
    server, recovery = run.server(restore.instance), run.recovery
    if server.key == recovery.failed:
        return True
    sources = {recovery.failed, *(step.source for step in recovery.steps if step.instance == server.key)}
    return not sources.isdisjoint(server.sources) and not (
        server.takes_writes and run.situation().acts_as_primary(server)
    )
