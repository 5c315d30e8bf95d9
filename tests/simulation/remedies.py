"""Checks the commands in remedies with the parser of the command line."""

from __future__ import annotations

import re
import shlex
from functools import cache
from typing import Any, Final

import typer

from services.ctl.app import app

_COMMAND: Final = re.compile(r"`primacy ([^`]+)`")


def commands_in(remedy: str) -> list[str]:
    """Return the words after `primacy` of each command."""
    return _COMMAND.findall(remedy)


@cache
def why_not_runnable(remedy: str) -> str:
    """Return the error for the first command that cannot be pasted into a shell as it is; empty if all can."""
    for line in commands_in(remedy):
        command: Any = typer.main.get_command(app)
        words = shlex.split(line)
        try:
            while hasattr(command, "commands"):
                command = command.commands[words.pop(0)]
            command.make_context("primacy", words)
        except Exception as error:  # noqa: BLE001  Typer does not export the errors of its parser.
            return f"`primacy {line}` is not accepted by the command line: {error!r}"
    return ""
