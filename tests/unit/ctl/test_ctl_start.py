"""Short commands start without the modules that take longest to import."""

import os
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from services.ctl.certificates import Authority
from services.shared.runtime.config.nodes import Service

_PROGRAM = "import sys; from services.ctl.__main__ import run; run(sys.argv[1:]); print(*sys.modules)"


def run_and_list_modules(typed: str, **environment: str) -> tuple[str, set[str]]:
    """Return the output of a command, or of the completion of a line that ends with a tab, and what it imported."""
    variables, words = os.environ | environment, typed.split()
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


_SLOW = (
    *("pydantic", "rich", "pymysql", "sqlalchemy", "cryptography", "services.recovery", "services.ctl.commands.change"),
    *("services.shared.topology.convert", "services.shared.topology.instance", "services.shared.topology.gtid"),
)


def count_own(modules: set[str]) -> int:
    return sum(name.startswith(("services.", "primacy.")) for name in modules)


@pytest.mark.parametrize(
    ("command", "most"),
    [
        ("status", 61),
        ("topology", 63),
        ("history", 62),
        ("explain", 58),
        ("preflight", 60),
        ("failover", 61),
        ("export", 66),
        ("policy show", 71),
        ("server list", 63),
        ("server rule list", 64),
        ("router haproxy", 63),
        ("node dns list", 45),
        ("access certs list", 52),
    ],
)
def test_reading_commands_import_few_modules(command: str, most: int) -> None:
    _, modules = run_and_list_modules(f"{command} --help")

    assert not {name for name in modules if name.startswith(_SLOW)}
    assert count_own(modules) <= most


@pytest.mark.parametrize("command", ["cluster analyze", "node inspect"])
def test_command_that_only_starts_a_program_imports_no_client(command: str) -> None:
    _, modules = run_and_list_modules(f"{command} --help")

    assert not modules & {"grpc", "asyncio"}


def test_settings_file_with_tls_needs_no_pydantic(tmp_path: Path) -> None:
    Authority.create(tmp_path).issue("node1", ["127.0.0.1"], timedelta(days=1))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        (file := tmp_path / "primacy.toml").write_text(
            f'address = "127.0.0.1:{port - Service.CONSENSUS.value}"\n'
            '[tls]\ncert_file = "node1.pem"\nkey_file = "node1.key"\nca_file = "ca.pem"\n'
        )
        shown, modules = run_and_list_modules("node list", PRIMACY_CONFIG=str(file))

    assert f"consensus at 127.0.0.1:{port}: does not respond" in shown
    assert not {name for name in modules if name.startswith(_SLOW)}


def test_check_of_the_settings_imports_no_rule_of_recovery() -> None:
    _, modules = run_and_list_modules("node config check --help")

    assert not {
        name for name in modules if name.startswith(("services.recovery.core.rules", "services.recovery.health"))
    }
