"""Determines from the recorded steps which hooks and key-value stores are due, around any procedure. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from services.recovery.core.model.hooks import (
    DueHook,
    Hook,
    find_aborting_step,
    list_due_hooks,
    list_hooks_after,
    list_hooks_before,
    list_parallel_hooks,
)
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.hook import HookCommand, hook_step
from services.recovery.core.model.steps.publish import StoreCommand
from services.recovery.core.procedures.run import Abort, Run

PRE_HOOK_FAILED: Final = "PRE_HOOK_FAILED"
"""Prefix of a recovery's error if a hook stopped it before any change."""


def schedule_hooks_before(run: Run) -> Iterator[Command]:
    """Yield the hooks that precede the procedure, one at a time.

    Yield nothing if the procedure has already begun.

    Raises:
        Abort: A hook has failed, and forbids the recovery.
    """
    if not _has_begun(run):
        yield from _schedule_in_order(run, list_hooks_before(run.hooks, run.recovery.kind), may_abort=True)


def schedule_hooks_after(run: Run) -> Iterator[Command]:
    """Yield the hooks that follow the procedure, one at a time."""
    hooks = list_hooks_after(run.hooks, run.recovery.kind, succeeded=run.recovery.state.succeeded)
    return _schedule_in_order(run, hooks, may_abort=False)


def schedule_background_commands(run: Run) -> Iterator[Command]:
    """Yield the background commands that are due, including those that a former leader left without a result."""
    recovery = run.recovery
    early_hooks = [hook for hook in list_hooks_before(run.hooks, recovery.kind) if hook.background and _has_begun(run)]
    late_hooks = list_parallel_hooks(run.hooks, recovery.kind) if recovery.is_published else ()
    for call in list_due_hooks((*early_hooks, *late_hooks), recovery.steps):
        yield _build_command(run, call, background=True)
    store_steps = (step for step in recovery.steps if step.kind is StepKind.STORE)
    updated_stores = {step.subject for step in store_steps if step.state not in (StepState.UNKNOWN, StepState.SKIPPED)}
    for store in run.cluster.means.stores if recovery.is_published else ():
        if store not in updated_stores:
            yield StoreCommand(Step(0, StepKind.STORE, subject=store), background=True)


def _has_begun(run: Run) -> bool:
    """Return whether the procedure has started a step. Hooks, and late fences of other servers, do not count."""
    return any(
        step.instance == run.recovery.failed if step.kind is StepKind.FENCE else step.kind is not StepKind.HOOK
        for step in run.recovery.steps
    )


def _schedule_in_order(run: Run, hooks: Sequence[Hook], *, may_abort: bool) -> Iterator[Command]:
    """Yield the next due hook until none is left. Record each command's step before asking for the next."""
    while True:
        if may_abort and (failed_step := find_aborting_step(hooks, run.recovery.steps)):
            error = f"{PRE_HOOK_FAILED}: hook {failed_step.subject}: {failed_step.error}"
            raise Abort(f"{error}; nothing was changed; `--skip-hooks` skips the hooks")
        if not (calls := list_due_hooks(hooks, run.recovery.steps)):
            return
        yield _build_command(run, calls[0], background=calls[0].hook.background)


def _build_command(run: Run, due_call: DueHook, *, background: bool) -> Command:
    call = run.build_hook_call(due_call.hook, due_call.attempt)
    return HookCommand(hook_step(call), call=call, background=background)
