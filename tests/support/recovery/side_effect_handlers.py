"""Hooks and key-value stores as a fake: each does what it is told to, under the lease like the real ones."""

from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from lab.eventually import eventually
from services.recovery.core.model.hooks import (
    NO_HOOKS,
    Hook,
    HookCall,
    HookOutcome,
    HookPoint,
    Hooks,
    OnFailure,
    RunProgram,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.hook import HookCommand
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.ports import SideEffectHandlers
from services.shared.topology.key import InstanceKey


class FakeCompanion:
    """Calls nothing, and tells what it was asked to call.

    Attributes:
        commands: What it was asked for, in order.
        calls: Of hooks that belong to no recovery.
        failing: How often each subject fails before it succeeds.
        broken: Subjects in whose call we have a mistake ourselves.
        hanging: Subjects that do not end before they are taken out.
    """

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.calls: list[HookCall] = []
        self.failing: dict[str, int] = {}
        self.broken: set[str] = set()
        self.hanging: set[str] = set()

    async def call(self, call: HookCall) -> HookOutcome:
        """Call a hook that belongs to no recovery."""
        self.calls.append(call)
        subject = call.hook.subject
        await eventually(lambda: subject not in self.hanging, within=30)
        if self.failing.get(subject, 0) > 0:
            self.failing[subject] -= 1
            return HookOutcome(False, "exit code 1")
        return HookOutcome(True, "exit code 0")

    @property
    def subjects(self) -> list[str]:
        """What was called, in order."""
        return [command.step.subject for command in self.commands]

    @property
    def hook_calls(self) -> list[HookCall]:
        """The calls of hooks that belong to a recovery, in order."""
        return [command.call for command in self.commands if isinstance(command, HookCommand)]

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Do what a command says."""
        subject, number = command.step.subject, command.step.number
        guard.check(0)
        assert guard.hold_until_ns is not None, "F5: it is a hold"
        self.commands.append(command)
        if subject in self.broken:
            raise RuntimeError("no such template")
        await eventually(lambda: subject not in self.hanging, within=30)
        if self.failing.get(subject, 0) > 0:
            self.failing[subject] -= 1
            return StepResult(number, StepState.FAILED, error="exit code 1")
        return StepResult(number, StepState.DONE, "exit code 0")


async def _call_no_hook(call: HookCall) -> HookOutcome:
    return HookOutcome(False, f"this node cannot call {call.hook.subject}")


async def _run_nothing(command: Command, _: LeaseGuard) -> StepResult:
    return StepResult(command.step.number, StepState.FAILED, error="this node cannot run such a step")


class _NoRouters:
    execute = staticmethod(_run_nothing)

    def exist(self, cluster_id: str) -> bool:
        return False

    async def refusals(
        self, cluster_id: str, primary: InstanceKey, successor: InstanceKey, hooks: Hooks, within: timedelta
    ) -> list[Condition]:
        return []

    async def await_drain(self, cluster_id: str, primary: InstanceKey, transaction_wait: timedelta) -> None:
        pass


async def _spread_to_no_node(server: InstanceKey, name: str) -> dict[str, str]:
    return {}


NO_SIDE_EFFECT_HANDLERS: Final = SideEffectHandlers(
    NO_HOOKS, (), _run_nothing, _run_nothing, _call_no_hook, _NoRouters(), _spread_to_no_node
)


def hook(
    point: HookPoint,
    name: str,
    on_failure: OnFailure | None = None,
    *,
    background: bool = False,
    timeout: timedelta = timedelta(seconds=10),
) -> Hook:
    """Return a hook that runs a program."""
    return Hook(point, name, RunProgram(("/bin/true",)), timeout, on_failure, background)


def side_effect_handlers(
    companion: FakeCompanion, *hooks: Hook, stores: Sequence[str] = (), detection_may_veto: bool = False
) -> SideEffectHandlers:
    """Return hooks and stores that one fake stands for."""
    return replace(
        NO_SIDE_EFFECT_HANDLERS,
        hooks=Hooks(hooks, detection_may_veto),
        stores=tuple(stores),
        run_hook=companion.execute,
        update_store=companion.execute,
        call=companion.call,
    )
