"""Makes a server read-only that must not take writes, and records the transactions that only it has. Pure."""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.cluster.situation import unreadable
from services.recovery.core.model.operations import SetReadOnly, dialect_of
from services.recovery.core.model.step import RecoveryState, Step, StepKind, step_on
from services.recovery.core.procedures.rewind import check_rows, kill_for_rewind
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.loss import actual_loss
from services.recovery.core.steps.catalogue import as_command
from services.recovery.core.steps.command import Command, GuardResult, StepResult
from services.recovery.core.steps.fence import FenceResult, fence_step, is_held_up_by_own_commits
from services.recovery.core.steps.verify import verify_step
from services.shared.topology.role import Role


def fence_former_primary(run: Run) -> Procedure[None]:
    """Make a server read-only, and record the transactions that only it has if a primary can be compared with it."""
    if not (yield from kill_for_rewind(run)) and not (yield from _set_read_only(run)):
        yield from fence(run) if run.recovery.successor is None else fence_and_compare(run)
    run.end(RecoveryState.SUCCEEDED)


def _set_read_only(run: Run) -> Procedure[bool]:
    """Set only `read_only` on a writable MariaDB replica or closed primary; return whether that was enough.

    These servers stay in service. A fence of MariaDB would refuse even the temporary tables of readers, and one of
    MySQL disables semi-sync.
    """
    server = run.subject
    is_primary = run.cluster.role_of(server.key) is Role.PRIMARY  # A power cut may have restored its channel.
    is_replica = bool(server.sources) and not is_primary and server.key not in run.situation().cluster.replaced
    is_closed_primary = run.cluster.is_closed and is_primary
    if not (server.writable and (is_closed_primary or (is_replica and dialect_of(server).mariadb))):
        return False
    return (yield from execute(step_on(server, StepKind.MAKE_READ_ONLY, [SetReadOnly(True)]))).done


def fence(run: Run) -> Procedure[FenceResult]:
    server = run.subject
    has_tried = run.recovery.last_step(StepKind.MAKE_READ_ONLY) is not None
    fenced = yield from execute(fence_step(server, is_held_up=has_tried and is_held_up_by_own_commits(server)))
    if not isinstance(fenced, FenceResult) or not fenced.done:
        raise Abort(f"it was not made read-only: {fenced.error or fenced.outcome}")
    return fenced


def fence_and_compare(run: Run) -> Procedure[None]:
    fenced = yield from fence(run)
    verified = yield from execute(verify_step(run.recovery.successor))
    if verified.reading is None:  # Otherwise its older reading would count as a comparison, which is not repeated.
        run.observe(unreadable(run.successor, verified.error))
    situation = run.situation()
    fenced = replace(fenced, reading=fenced.reading and situation.as_writer(fenced.reading))
    primary = verified.reading and situation.with_waiting_commits(verified.reading, run.subject)
    loss, extra = actual_loss(run.recovery, fenced, primary, run.cluster)
    run.update(loss=loss, extra=extra)
    yield from check_rows(run)


def require(step: Step | Command) -> Procedure[StepResult]:
    """Run a step like `execute`, and raise `Abort` unless it succeeds."""
    command = as_command(step)
    result = yield from execute(command)
    if not result.done:
        refusal = result.refusal if isinstance(result, GuardResult) else None
        raise Abort(f"the step {command.kind.value} failed on {command.step.instance}: {result.error}", refusal)
    return result
