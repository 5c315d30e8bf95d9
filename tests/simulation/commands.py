"""Reads commands with the parser of the real command line."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import typer

from services.ctl.app import app


@dataclass(frozen=True, slots=True)
class Command:
    """A parsed command line.

    Attributes:
        name: Its words before the arguments, such as `policy set`.
        target: Its first argument; empty = it has none.
        values: All arguments and options, by the name of their parameter.
    """

    name: str
    target: str
    values: Mapping[str, Any]


@cache
def root() -> Any:
    """Return the command `primacy`."""
    return typer.main.get_command(app)


def _resolve(line: str) -> tuple[str, Any, list[str]]:
    command, names, words = root(), [], shlex.split(line)
    while hasattr(command, "commands"):
        names.append(words.pop(0))
        command = command.commands[names[-1]]
    return " ".join(names), command, words


def parse(line: str) -> Command:
    """Return the command of the words after `primacy`, or raise the error of its parser."""
    name, command, words = _resolve(line)
    values = command.make_context("primacy", words).params
    first = next((parameter.name for parameter in command.params if parameter.param_type_name == "argument"), "")
    return Command(name, values.get(first) or "", values)


def with_reason(line: str) -> str:
    """Return a line with a `--reason`, if it has none and its command requires one."""
    is_required = any(parameter.required and parameter.name == "reason" for parameter in _resolve(line)[1].params)
    return f"{line} --reason simulation" if is_required and "--reason" not in line else line


@cache
def why_rejected(line: str) -> str:
    """Return why a command cannot be pasted into a shell as it is; empty if it can."""
    try:
        parse(line)
    except Exception as error:  # noqa: BLE001  Typer does not export the errors of its parser.
        return f"`primacy {line}` is not accepted by the command line: {error!r}"
    return ""
