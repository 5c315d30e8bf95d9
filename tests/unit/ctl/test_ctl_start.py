"""Short commands start without the modules that take longest to import."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

_PROGRAM = "import sys; from services.ctl.__main__ import run; run(sys.argv[1:]); print(*sys.modules)"


def run_and_list_modules(typed: str) -> tuple[str, set[str]]:
    """Return the output of a command, or of the completion of a line that ends with a tab, and what it imported."""
    variables, words = dict(os.environ), typed.split()
    if typed.endswith("\t"):
        variables |= {"_PRIMACY_COMPLETE": "complete_bash", "COMP_WORDS": f"primacy {typed[:-1]}"}
        variables["COMP_CWORD"], words = str(len(typed.split(" "))), []
    command = (sys.executable, "-c", _PROGRAM, *words)
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    *shown, modules = done.stdout.splitlines()
    return "\n".join((*shown, done.stderr)), set(modules.split())


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("--help", "switchover"),
        ("stauts", "`primacy status`"),
        ("blockers", "`primacy status`"),
        ("node stauts", "`primacy node status`"),
        ("haproxy", "`primacy router haproxy`"),
        ("node --help", "force-new-group"),
        ("sw\t", "switchover"),
        ("server \t", "rebuild"),
    ],
)
def test_lists_and_suggestions_import_no_command(typed: str, expected: str) -> None:
    shown, modules = run_and_list_modules(typed)

    assert expected in shown
    assert not {name for name in modules if name.startswith(("services.ctl.commands.", "grpc", "google.protobuf"))}


_SLOW = ("pydantic", "rich", "pymysql", "sqlalchemy", "services.recovery", "services.ctl.commands.change")


@pytest.mark.parametrize(
    ("command", "most"),
    [
        ("status", 76),
        ("topology", 90),
        ("history", 74),
        ("policy show", 84),
        ("router haproxy", 57),
        ("access certs list", 57),
    ],
)
def test_reading_commands_import_few_modules(command: str, most: int) -> None:
    _, modules = run_and_list_modules(f"{command} --help")

    assert not {name for name in modules if name.startswith(_SLOW)}
    assert len({name for name in modules if name.startswith("services.")}) <= most
    assert "services.shared.topology.convert" not in modules or command in ("topology", "policy show")
