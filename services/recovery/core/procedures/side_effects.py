"""Which hooks a recovery calls and which key-value stores it updates, around any procedure. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.model.hooks import (
    NO_HOOKS,
    Due,
    Hook,
    HookCall,
    HookFacts,
    HookPoint,
    Hooks,
    aborted_by,
    due,
    hooks_after,
    hooks_before,
    parallel_hooks,
)
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.run import Abort, Run
from services.recovery.core.servers.copies import (
    CopyHosts,
    no_copy_host,
)
from services.recovery.core.steps.command import Command
from services.recovery.core.steps.hook import HookCommand, hook_step
from services.recovery.core.steps.publish import StoreCommand
from services.shared.topology.key import InstanceKey

PRE_HOOK_FAILED: Final = "PRE_HOOK_FAILED"
"""Prefix of a recovery's error if a hook stopped it before any change."""


@dataclass(frozen=True, slots=True)
class SideEffects:
    """The hooks and key-value stores of a recovery; procedures do not know about them.

    Attributes:
        automatic: The cluster is recovered automatically.
        description: The finding in one sentence; empty = not known.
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
    """The side effects that are due in one recovery, by the steps that it has recorded.

    Attributes:
        replicas: Replicas of the failed instance at the start: they will have another source later.
    """

    def __init__(self, run: Run, side_effects: SideEffects) -> None:
        self._run = run
        self._side_effects = side_effects
        self.replicas: tuple[InstanceKey, ...] = ()

    def before(self) -> Iterator[Command]:
        """Yield the hooks before the procedure, each once the previous one has begun; none if it has begun itself.

        Raises:
            Abort: A hook has failed, and forbids the recovery.
        """
        if not self._has_begun:
            yield from self._in_order(hooks_before(self._side_effects.hooks, self._run.recovery.kind), may_abort=True)

    def after(self) -> Iterator[Command]:
        """Yield the hooks after the procedure in the same way."""
        recovery = self._run.recovery
        hooks = hooks_after(self._side_effects.hooks, recovery.kind, succeeded=recovery.state.succeeded)
        return self._in_order(hooks, may_abort=False)

    def in_background(self) -> Iterator[Command]:
        """Yield what is due in the background, including what a former leader has left without a result."""
        recovery, hooks = self._run.recovery, self._side_effects.hooks
        early = [hook for hook in hooks_before(hooks, recovery.kind) if hook.background and self._has_begun]
        late = parallel_hooks(hooks, recovery.kind) if recovery.is_published else ()
        for call in due((*early, *late), recovery.steps):
            yield self._command(call, background=True)
        stores = (step for step in recovery.steps if step.kind is StepKind.STORE)
        updated = {step.subject for step in stores if step.state not in (StepState.UNKNOWN, StepState.SKIPPED)}
        for store in self._side_effects.stores if recovery.is_published else ():
            if store not in updated:
                yield StoreCommand(Step(0, StepKind.STORE, subject=store), background=True)

    def calls(self, point: HookPoint) -> tuple[HookCall, ...]:
        """Return the calls of the hooks that are a part of another step."""
        if point is HookPoint.FENCE and not self._side_effects.fence_required:
            return ()
        return tuple(map(self._call, self._side_effects.hooks.at(point)))

    @property
    def _has_begun(self) -> bool:
        """Whether the procedure has started a step."""
        recovery = self._run.recovery
        return any(
            step.instance == recovery.failed if step.kind is StepKind.FENCE else step.kind is not StepKind.HOOK
            for step in recovery.steps
        )

    def _in_order(self, hooks: Sequence[Hook], *, may_abort: bool) -> Iterator[Command]:
        while True:
            if may_abort and (failed := aborted_by(hooks, self._run.recovery.steps)):
                error = f"{PRE_HOOK_FAILED}: hook {failed.subject}: {failed.error}"
                raise Abort(f"{error}; nothing was changed; `--skip-hooks` skips the hooks")
            if not (calls := due(hooks, self._run.recovery.steps)):
                return
            yield self._command(calls[0], background=calls[0].hook.background)

    def _command(self, due_call: Due, *, background: bool) -> Command:
        call = self._call(due_call.hook, due_call.attempt)
        return HookCommand(hook_step(call), call=call, background=background)

    def _call(self, hook: Hook, attempt: int = 1) -> HookCall:
        return HookCall(hook, self._facts(), hook.idempotency_key(self._run.recovery.recovery_id), attempt)

    def _facts(self) -> HookFacts:
        recovery, known = self._run.recovery, self._run.snapshot
        cluster = known.clusters.get(recovery.cluster_id)
        has_successor = recovery.state is RecoveryState.RUNNING or recovery.state.succeeded
        successor = (recovery.successor or recovery.requested_successor) if has_successor else None
        primary = cluster.primary if cluster is not None and recovery.kind.about_replica else recovery.failed
        return HookFacts(
            replace(recovery, successor=successor),
            cluster_name=str(primary or ""),
            cluster_domain=cluster.domain if cluster is not None else "",
            description=self._side_effects.description,
            replicas=self.replicas or tuple(candidate.instance for candidate in recovery.candidates),
            downtimed=instance_of(known, recovery.failed).downtime is not None,
            automatic=self._side_effects.automatic,
            repairs_intermediates=self._side_effects.repairs_intermediates,
            successor_alias=instance_of(known, successor).alias if successor else "",
        )
