"""Which hooks a recovery calls and which key-value stores it updates, around any procedure. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.hooks import (
    NO_HOOKS,
    DueHook,
    Hook,
    HookCall,
    HookFacts,
    HookPoint,
    Hooks,
    find_aborting_step,
    list_due_hooks,
    list_hooks_after,
    list_hooks_before,
    list_parallel_hooks,
)
from services.recovery.core.model.servers.copies import (
    CopyHosts,
    no_copy_host,
)
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.hook import HookCommand, hook_step
from services.recovery.core.model.steps.publish import StoreCommand
from services.recovery.core.procedures.run import Abort, Run
from services.shared.topology.key import InstanceKey

PRE_HOOK_FAILED: Final = "PRE_HOOK_FAILED"
"""Prefix of a recovery's error if a hook stopped it before any change."""


@dataclass(frozen=True, slots=True)
class SideEffects:
    """The hooks and key-value stores of a recovery. Procedures do not know about them.

    Attributes:
        automatic: The cluster is recovered automatically.
        description: The finding in one sentence, or "" if unknown.
        fence_required: Fencing hooks are called if the failed primary does not respond.
        has_routers: A promotion ends when the routers have the new primary.
        copy_hosts: See `Situation`.
    """

    hooks: Hooks = NO_HOOKS
    stores: tuple[str, ...] = ()
    automatic: bool = False
    repairs_intermediates: bool = False
    description: str = ""
    fence_required: bool = False
    has_routers: bool = False
    copy_hosts: CopyHosts = no_copy_host


NO_SIDE_EFFECTS: Final = SideEffects()


class SideEffectSchedule:
    """Determines from the recorded steps which side effects of a recovery are due.

    Attributes:
        replicas: The failed server's replicas at the start of the recovery, before they get another source.
    """

    def __init__(self, run: Run, side_effects: SideEffects) -> None:
        self._run = run
        self._side_effects = side_effects
        self.replicas: tuple[InstanceKey, ...] = ()

    def schedule_hooks_before(self) -> Iterator[Command]:
        """Yield the hooks that precede the procedure, one at a time.

        Yield nothing if the procedure has already begun.

        Raises:
            Abort: A hook has failed, and forbids the recovery.
        """
        if not self._has_begun:
            yield from self._schedule_in_order(
                list_hooks_before(self._side_effects.hooks, self._run.recovery.kind), may_abort=True
            )

    def schedule_hooks_after(self) -> Iterator[Command]:
        """Yield the hooks that follow the procedure, one at a time."""
        recovery = self._run.recovery
        hooks = list_hooks_after(self._side_effects.hooks, recovery.kind, succeeded=recovery.state.succeeded)
        return self._schedule_in_order(hooks, may_abort=False)

    def schedule_background_commands(self) -> Iterator[Command]:
        """Yield the background commands that are due, including those that a former leader left without a result."""
        recovery, hooks = self._run.recovery, self._side_effects.hooks
        early_hooks = [hook for hook in list_hooks_before(hooks, recovery.kind) if hook.background and self._has_begun]
        late_hooks = list_parallel_hooks(hooks, recovery.kind) if recovery.is_published else ()
        for call in list_due_hooks((*early_hooks, *late_hooks), recovery.steps):
            yield self._build_command(call, background=True)
        store_steps = (step for step in recovery.steps if step.kind is StepKind.STORE)
        updated_stores = {
            step.subject for step in store_steps if step.state not in (StepState.UNKNOWN, StepState.SKIPPED)
        }
        for store in self._side_effects.stores if recovery.is_published else ():
            if store not in updated_stores:
                yield StoreCommand(Step(0, StepKind.STORE, subject=store), background=True)

    def list_hook_calls(self, point: HookPoint) -> tuple[HookCall, ...]:
        """Return the calls of hooks that run inside another step, such as fencing hooks."""
        if point is HookPoint.FENCE and not self._side_effects.fence_required:
            return ()
        return tuple(map(self._build_call, self._side_effects.hooks.at(point)))

    @property
    def _has_begun(self) -> bool:
        """Whether the procedure has started a step. Hooks, and late fences of other servers, do not count."""
        recovery = self._run.recovery
        return any(
            step.instance == recovery.failed if step.kind is StepKind.FENCE else step.kind is not StepKind.HOOK
            for step in recovery.steps
        )

    def _schedule_in_order(self, hooks: Sequence[Hook], *, may_abort: bool) -> Iterator[Command]:
        """Yield the next due hook until none is left. Record each command's step before asking for the next."""
        while True:
            if may_abort and (failed_step := find_aborting_step(hooks, self._run.recovery.steps)):
                error = f"{PRE_HOOK_FAILED}: hook {failed_step.subject}: {failed_step.error}"
                raise Abort(f"{error}; nothing was changed; `--skip-hooks` skips the hooks")
            if not (calls := list_due_hooks(hooks, self._run.recovery.steps)):
                return
            yield self._build_command(calls[0], background=calls[0].hook.background)

    def _build_command(self, due_call: DueHook, *, background: bool) -> Command:
        call = self._build_call(due_call.hook, due_call.attempt)
        return HookCommand(hook_step(call), call=call, background=background)

    def _build_call(self, hook: Hook, attempt: int = 1) -> HookCall:
        return HookCall(hook, self._collect_facts(), hook.idempotency_key(self._run.recovery.recovery_id), attempt)

    def _collect_facts(self) -> HookFacts:
        recovery, snapshot = self._run.recovery, self._run.snapshot
        cluster = snapshot.clusters.get(recovery.cluster_id)
        has_successor = recovery.state is RecoveryState.RUNNING or recovery.state.succeeded
        successor = (recovery.successor or recovery.requested_successor) if has_successor else None
        primary = cluster.primary if cluster is not None and recovery.kind.about_replica else recovery.failed
        return HookFacts(
            replace(recovery, successor=successor),
            cluster_name=str(primary or ""),
            cluster_domain=cluster.domain if cluster is not None else "",
            description=self._side_effects.description,
            replicas=self.replicas or tuple(candidate.instance for candidate in recovery.candidates),
            downtimed=instance_of(snapshot, recovery.failed).downtime is not None,
            automatic=self._side_effects.automatic,
            repairs_intermediates=self._side_effects.repairs_intermediates,
            successor_alias=instance_of(snapshot, successor).alias if successor else "",
        )
