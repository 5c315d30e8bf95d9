"""Every command that the product prints or documents is accepted by the parser of the command line."""

import ast
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from docs.reference.pages import PAGES
from tests.unit.ctl.command_texts import PLACEHOLDER, problem_of

ROOT = Path(__file__).parents[3]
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
