"""HOOK: a hook is called. This module is pure, and `integrations/hooks/` makes the call."""

from dataclasses import dataclass

from services.recovery.core.model.hooks import HookCall
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.command import Command


@dataclass(frozen=True, kw_only=True)
class HookCommand(Command):
    """Call a hook."""

    kind = StepKind.HOOK
    handler = "handlers.call_hook"

    call: HookCall


def hook_step(call: HookCall) -> Step:
    return Step(0, StepKind.HOOK, subject=call.hook.subject, hold=call.hook.hold(call.attempt))
