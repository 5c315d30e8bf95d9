"""Mistakes on the command line, and the help that lists what there is."""

import re
import subprocess
import sys

import pytest

from services.ctl.__main__ import run
from services.ctl.app import load_commands
from services.ctl.text import COLUMNS, ROWS


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(("topology", "--nodes", "a:b"), id="nodes"),
        pytest.param(("failover", "p:0", "--if-failed", "--plan"), id="port"),
        pytest.param(("failover",), id="argument missing"),
        pytest.param(("status", "--timeout", "5"), id="duration without unit"),
        pytest.param(("status", "--timeout", "0s"), id="no time"),
        pytest.param(("status", "--output", "xml"), id="output"),
        pytest.param(("failover", "p:1", "--if-failed", "--request-id", "7"), id="request id"),
        pytest.param(("switchover", "shop", "--catch-up", "7"), id="catch-up without unit"),
        pytest.param(("failover", "shop", "--to", "p:0"), id="target's port"),
        pytest.param(("failover", "p:1", "--if-failed", "--to", "r:1"), id="successor of a recovery"),
        pytest.param(("failover", "p:1", "--snapshot", "-"), id="file without a plan"),
        pytest.param(("failover", "p:1", "--kind", "rejoin"), id="kind without a plan"),
        pytest.param(("history", "--watch", "--calls"), id="watch of calls"),
        pytest.param(("cancel", "7"), id="recovery id"),
        pytest.param(("server", "relocate", "a"), id="no move"),
        pytest.param(("server", "relocate", "a", "--up", "--regroup"), id="two moves"),
        pytest.param(("server", "relocate", "a", "--up", "--replicas"), id="replicas without a target"),
        pytest.param(("server", "relocate", "a", "--below", "b", "--only", "x"), id="filter for one replica"),
        pytest.param(("server", "relocate", "a", "--regroup", "--channel", "x"), id="channel for several replicas"),
        pytest.param(("server", "semi-sync", "a"), id="no side"),
        pytest.param(("nonsense",), id="command"),
        pytest.param(("node", "health", "no-port"), id="endpoint"),
        pytest.param(("up", "--nodes", "0"), id="no node"),
        pytest.param(("up", "--mysql-password-file", "/does/not/exist"), id="password file"),
    ],
)
def test_mistakes_of_usage_exit_with_2(arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 2
    shown = capsys.readouterr()
    assert shown.out == ""
    assert shown.err


def test_help_lists_at_most_33_commands_on_one_screen(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0

    shown, names = capsys.readouterr().out, [path[0] for path, _ in load_commands() if len(path) == 1]
    assert len(names) <= 33
    assert all(f"  {name}  " in shown for name in names)
    assert len(shown.splitlines()) <= ROWS
    assert max(map(len, shown.splitlines())) <= COLUMNS


def test_help_of_a_command_has_the_exit_codes(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["server", "replication", "start", "--help"]) == 0
    assert "Exit codes: 0 done;" in capsys.readouterr().out


def test_lists_of_commands_have_whole_sentences(capsys: pytest.CaptureFixture[str]) -> None:
    for path, group in load_commands():
        if hasattr(group, "commands"):
            assert run([*path, "--help"]) == 0
            shown = "".join(capsys.readouterr().out.split())
            for name, command in group.commands.items():
                sentence = re.split(r"(?<=\.)\s", command.help)[0]
                assert re.fullmatch(r"[A-Z].*[^.]\.", sentence, re.DOTALL), name
                assert name + "".join(sentence.split()) in shown


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("swichover", ["switchover"]),
        ("rebuild db1:3306", ["server rebuild"]),
        ("rebuidl", ["server rebuild"]),
        ("downtime", ["server downtime", "cluster downtime"]),
        ("cluster rebuild", ["server rebuild"]),
        ("node stauts", ["node status"]),
        ("server replication strat", ["server replication start"]),
        ("server-key", ["server key"]),
        ("enable-gtid", ["cluster enable-gtid"]),
        ("server purge", ["server purge-logs"]),
        ("logs", ["history"]),
        ("server logs", ["history"]),
        ("top", ["status"]),
        ("findings", ["status"]),
        ("blockers", ["status"]),
        ("audit", ["history"]),
        ("recoveries", ["history"]),
        ("recover", ["failover"]),
        ("members", ["topology"]),
        ("consensus", ["node"]),
        ("routing", ["router"]),
        ("maintenance on", ["pause", "drain", "server downtime"]),
        ("promote db2:3306", ["switchover", "failover"]),
        ("node promote db-c", ["node promote-learner"]),
        ("server reinit", ["server rebuild"]),
        ("graceful-master-takeover", ["switchover"]),
        ("nonsense", []),
    ],
)
def test_unknown_command_gets_a_suggestion(typed: str, meant: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(typed.split()) == 2
    assert re.findall(r"`primacy ([^`]+)`", capsys.readouterr().err) == meant


@pytest.mark.parametrize(
    "typed",
    [
        *("logs", "top", "start", "stop", "restart", "reset", "update", "remove", "delete", "gtid", "plan", "query"),
        *("writes", "node version", "node logs", "node stop", "server state", "server replication state"),
        *("server replication stat", "server replication top", "cluster writes"),
    ],
)
def test_guess_suggests_no_command_that_changes_something(typed: str, capsys: pytest.CaptureFixture[str]) -> None:
    changes = {
        " ".join(path)
        for path, command in load_commands()
        if {"plan", "reason"} & {option.name for option in command.params} and path != ("preflight",)
    }
    assert run(typed.split()) == 2
    assert changes.isdisjoint(re.findall(r"`primacy ([^`]+)`", capsys.readouterr().err))


def test_dry_run_works_wherever_plan_does() -> None:
    options = {tuple(option.opts) for _, command in load_commands() for option in command.params}
    assert {names for names in options if "--plan" in names} == {("--plan", "--dry-run")}


@pytest.mark.parametrize("word", ["--version", "version"])
def test_version_is_printed(word: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([word]) == 0
    assert capsys.readouterr().out.startswith("primacy 0.")


def test_help_of_the_policy_has_sections(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["help", "policy", "set"]) == 0
    assert "--max-lost" in capsys.readouterr().out
    # In a process of its own, because a command keeps the help option of its first use, which may be another test's.
    shown = subprocess.check_output((sys.executable, "-m", "services.ctl", "policy", "set", "-h"), text=True)
    assert shown.index("--reason") < shown.index("What is protected:") < shown.index("--max-lost")
    assert shown.index("--max-lost") < shown.index("Repairs:") < shown.index("--rewind")
