"""Each kind of step is one class with one executor, and the engine knows none of them."""

import ast
import inspect
from datetime import timedelta
from pathlib import Path

import pytest

from services.recovery.controller.runner import _HANDLERS
from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.catalogue import COMMANDS
from services.recovery.core.procedures import engine
from services.recovery.execute.executor import _SQL_HANDLERS


def test_each_kind_has_a_class_with_a_hold_that_consensus_accepts() -> None:
    assert set(COMMANDS) == set(StepKind)
    assert max(command.hold or timedelta() for command in COMMANDS.values()) <= timedelta(seconds=30)


def test_executor_of_a_step_is_in_the_module_of_the_same_name() -> None:
    for command, executor in _SQL_HANDLERS.items():
        assert executor.__module__ == command.__module__.replace("core.model.steps", "execute")


def test_each_handler_is_a_coroutine_that_takes_the_command_of_its_class() -> None:
    assert set(COMMANDS.values()) < set(_HANDLERS)
    for command, handler in _HANDLERS.items():
        assert inspect.iscoroutinefunction(handler)
        assert issubclass(command, handler.__annotations__["command"])


def test_steps_without_an_executor_change_no_server_or_are_sent_by_others() -> None:
    others = {kind.value for kind, command in COMMANDS.items() if command not in _SQL_HANDLERS}
    assert others == {"choose", "lock_out", "verify", "publish", "store", "route", "hook", "rewind"}


@pytest.mark.parametrize("path", sorted(Path(engine.__file__).parent.glob("*.py")), ids=lambda path: path.name)
def test_engine_names_no_kind_of_step(path: Path) -> None:
    imports = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ImportFrom)]
    assert "StepKind" not in {alias.name for node in imports for alias in node.names}
    assert not {node.module for node in imports} & {command.__module__ for command in COMMANDS.values()}
