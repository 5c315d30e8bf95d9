"""Every command that the product prints or documents is accepted by the parser of the command line."""

from __future__ import annotations

import ast
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from docs.reference.pages import PAGES
from services.ctl.app import app

ROOT = Path(__file__).parents[3]
_PRIMACY = typer.main.get_command(app)
PLACEHOLDER = "X"
FENCED = re.compile(r"^```\w*\n(.*?)^```", re.MULTILINE | re.DOTALL)
SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
LINE = re.compile(r"^(?:\$ )?primacy ((?:[^\n#;|)\\>&]|\\\n)+)", re.MULTILINE)
RUN = re.compile(
    r"(?:^[ \t]*(?:- |retry |until )?|; (?:do )?|-- |exec cli |command: |run: |(?<=PRIMACY_NODES=)\S+ |')"
    r"primacy ([a-z][^\n#;|)>&'\"\\]*)",
    re.MULTILINE,
)
"""A command in a script, in a playbook, or behind another command."""
INLINE = re.compile(r"`primacy\s([^`]+)`")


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


def strings_of(module: Path) -> Iterator[str]:
    """Yield the strings of a Python module, with a placeholder for each value of an f-string."""
    for node in ast.walk(ast.parse(module.read_text(encoding="utf-8"))):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else PLACEHOLDER for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_commands_in_messages_remedies_and_help_can_be_run() -> None:
    modules = [path for path in (ROOT / "services").rglob("*.py") if "`primacy" in path.read_text(encoding="utf-8")]
    texts = [text for module in modules for text in strings_of(module)]
    for script in (ROOT / "services").rglob("*.js"):
        texts += re.findall(r"'[^'\n]*'", script.read_text(encoding="utf-8"))
    commands = {command for text in texts for command in INLINE.findall(text)}
    assert "server rejoin X" in commands
    assert {command: problem for command in commands if (problem := problem_of(command, complete=True))} == {}


def test_commands_in_pages_exist_with_their_options() -> None:
    problems = {}
    for page in (*PAGES, ROOT / "docs/reference/api.md", ROOT / "tests/testdata/snapshots/README.md"):
        text = page.read_text(encoding="utf-8")
        lines = [command for block in FENCED.findall(text) for command in LINE.findall(block)]
        others = [command for block in SHELL_BLOCK.findall(text) for command in RUN.findall(block)]
        for command in (*lines, *others, *INLINE.findall(text)):
            if problem := problem_of(command, complete=command in lines):
                problems[f"{page.name}: {command}"] = problem
    assert problems == {}


@pytest.mark.parametrize(
    "text",
    [
        "move-up X",
        "rejoin X",
        "server replication nonsense X",
        "server rejoin X --now",
        "server rejoin X X",
        "acknowledge X",
        "server read-only X",
    ],
)
def test_wrong_commands_are_noticed(text: str) -> None:
    assert problem_of(text, complete=True)


def test_commands_in_scripts_contracts_and_deployments_can_be_run() -> None:
    suffixes = (".sh", ".yaml", ".yml", ".service", ".cfg", ".lua", ".proto", ".tpl", ".txt")
    directories = ("compose", "deploy", "examples/ansible", "examples/haproxy", "protos/primacy", "services/ctl/views")
    files = [file for directory in directories for file in (ROOT / directory).rglob("*") if file.suffix in suffixes]
    commands = set()
    for file in (*files, *ROOT.glob("compose*.yaml"), *ROOT.glob("examples/*.sh")):
        text = re.sub(r"\{\{.*?\}\}", PLACEHOLDER, file.read_text(encoding="utf-8"))
        commands |= {*RUN.findall(text), *(words for words in INLINE.findall(text) if "\n" not in words)}
        commands |= {" ".join(json.loads(f"[{words}]")) for words in re.findall(r'"primacy", ("[^\]]+)\]', text)}
    assert {"status", "drain --host X --reason patching", "agent join"} <= commands
    assert {command: problem for command in commands if (problem := problem_of(command, complete=True))} == {}
