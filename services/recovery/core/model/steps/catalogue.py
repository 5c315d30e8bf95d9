"""Finds the class of each kind of step, and the handlers that the classes name.

To add a kind of step, add a member to `StepKind` and to its enum in `recovery.proto`, and write its class in this
package. The class names the functions that run it; see `Command.handler` and `Command.sql_handler`.
"""

import pkgutil
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from services.recovery.core.model import steps
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.command import Command

_MODULES: Final = [module.name for module in pkgutil.iter_modules(steps.__path__, f"{steps.__name__}.")]
_CLASSES: Final = [
    value
    for module in _MODULES
    if module != __name__
    for value in vars(import_module(module)).values()
    if isinstance(value, type) and issubclass(value, Command) and value.__module__ == module
]
COMMANDS: Final = {command.kind: command for command in _CLASSES if "kind" in vars(command)}


def resolve_handlers(package: str, name_of: Callable[[type[Command]], str]) -> dict[type[Command], Callable[..., Any]]:
    """Return the function in `package` that each class names. Call it on import: a wrong name then fails at once."""
    return {command: pkgutil.resolve_name(f"{package}.{name}") for command in _CLASSES if (name := name_of(command))}


def get_command_class(step: Step) -> type[Command]:
    return COMMANDS[step.kind]


def as_command(step: Step | Command) -> Command:
    """Wrap a step in its command class, with default arguments. A command is returned unchanged."""
    return step if isinstance(step, Command) else get_command_class(step)(step)
