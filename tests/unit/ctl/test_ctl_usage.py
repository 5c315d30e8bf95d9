"""Mistakes on the command line, and the help that lists what there is."""

from __future__ import annotations

import re
from typing import Any

import pytest
import typer

from services.ctl.__main__ import run
from services.ctl.app import app


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(("topology", "--nodes", "a:b"), id="nodes"),
        pytest.param(("plan", "p:0"), id="port"),
        pytest.param(("plan",), id="argument missing"),
        pytest.param(("findings", "--timeout", "5"), id="duration without unit"),
        pytest.param(("findings", "--timeout", "0s"), id="no time"),
        pytest.param(("findings", "--output", "xml"), id="output"),
        pytest.param(("recover", "p", "--request-id", "7"), id="request id"),
        pytest.param(("switchover", "shop", "--catch-up", "7"), id="catch-up without unit"),
        pytest.param(("failover", "shop", "--to", "p:0"), id="target's port"),
        pytest.param(("cancel", "7"), id="recovery id"),
        pytest.param(("relocate", "a"), id="no move"),
        pytest.param(("relocate", "a", "--up", "--regroup"), id="two moves"),
        pytest.param(("relocate", "a", "--up", "--replicas"), id="replicas without a target"),
        pytest.param(("relocate", "a", "--below", "b", "--only", "x"), id="filter for one replica"),
        pytest.param(("relocate", "a", "--regroup", "--channel", "x"), id="channel for several replicas"),
        pytest.param(("semi-sync", "a"), id="no side"),
        pytest.param(("nonsense",), id="command"),
        pytest.param(("health", "no-port"), id="endpoint"),
        pytest.param(("up", "--nodes", "0"), id="no node"),
        pytest.param(("up", "--mysql-password-file", "/does/not/exist"), id="password file"),
    ],
)
def test_mistakes_of_usage_exit_with_2(arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 2
    shown = capsys.readouterr()
    assert shown.out == ""
    assert shown.err


def test_help_lists_every_command_and_the_exit_codes(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0

    shown = capsys.readouterr().out
    commands = "up status health discover topology findings explain analyze preflight plan recoveries primaries"
    changes = "recover switchover failover cancel"
    groups = "downtime rule tag pool name policy setting host"
    assert all(f"\n  {command} " in shown for command in (*commands.split(), *changes.split(), *groups.split()))
    assert "Exit codes: 0 done;" in shown


def test_help_begins_with_the_daily_tasks(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    assert re.findall(r"^(\w.*):\n  ([a-z-]+)", capsys.readouterr().out, re.MULTILINE)[1:3] == [
        ("See the state of clusters", "status"),
        ("Replace a primary", "switchover"),
    ]


def test_lists_of_commands_have_whole_sentences(capsys: pytest.CaptureFixture[str]) -> None:
    root: Any = typer.main.get_command(app)
    groups = [([], root), *(([name], group) for name, group in root.commands.items() if hasattr(group, "commands"))]
    for path, group in groups:
        assert run([*path, "--help"]) == 0
        shown = "".join(capsys.readouterr().out.split())
        for name, command in group.commands.items():
            assert re.fullmatch(r"[A-Z].*[^.]\.", command.short_help), name
            assert name + "".join(command.short_help.split()) in shown


def test_misspelt_command_gets_a_suggestion(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["swichover"]) == 2
    assert "Did you mean 'switchover'" in capsys.readouterr().err


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == 0
    assert capsys.readouterr().out.startswith("primacy 0.")
