"""Checks a command in a text with the parser of the command line."""

import re
import shlex
from typing import Any

import typer

from services.ctl.app import app

_PRIMACY = typer.main.get_command(app)
PLACEHOLDER = "X"


def problem_of(text: str, *, complete: bool) -> str:
    """Return why the words after `primacy` are not a command; empty = they are one.

    A text may name a command or an option without its values. With `complete`, a text that has an argument must have
    all required arguments and options, because an operator runs it as it is.
    """
    words = shlex.split(re.split(r">| \| ", text)[0].replace("\\\n", " "))
    command: Any = _PRIMACY
    while hasattr(command, "commands") and words and re.fullmatch(r"[a-z][a-z-]*", words[0]):
        name = words.pop(0)
        if name not in command.commands:
            return f"there is no command {name}"
        command = command.commands[name]
    if hasattr(command, "commands"):
        return ""
    context = typer.Context(command)
    takes_value = {name for option in command.params if not getattr(option, "is_flag", True) for name in option.opts}
    if words and words[-1] in takes_value:
        words.append(PLACEHOLDER)
    try:
        values, surplus, _ = command.make_parser(context).parse_args(list(words))
    except Exception as error:  # noqa: BLE001  Typer does not export the errors of its parser.
        return str(error)
    if set(surplus) - {"…"}:
        return f"surplus arguments {surplus}"
    has_argument = any(values.get(word.name) for word in command.params if word.param_type_name == "argument")
    missing = [parameter.name for parameter in command.params if parameter.required and not values.get(parameter.name)]
    return f"{missing} missing" if complete and has_argument and missing and "…" not in words else ""
