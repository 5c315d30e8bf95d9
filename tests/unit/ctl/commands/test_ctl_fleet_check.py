"""`primacy apply --check`, which has no node."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from services.ctl.__main__ import run

VALID = """\
[settings]
"audit.keep" = "30d"
[policy]
home_window = "Mon-Fri 02:00-05:00 UTC"
[clusters.shop]
seeds = ["db1:3306", "db2:3306"]
labels = { team = "payments", tier = 1 }
drill = "Tuesday 03:00 UTC"
standbys.dr = ["db7:3306"]
policy = { home = "east", degrade_after = "10s" }
[clusters.known]
[servers."db9:3306"]
site = "east"
"""
NEXT_LINE = VALID.count("\n") + 1


@pytest.fixture
def check(tmp_path, capsys):
    def checked(document, *options):
        (file := tmp_path / "fleet.toml").write_text(document)
        code = run(["apply", str(file), "--check", *options])
        return code, "".join(capsys.readouterr())

    return checked


def test_file_may_name_what_only_the_nodes_know(check):
    assert check(VALID)[0] == 0
    code, output = check(VALID, "--output", "json")
    assert (code, type(json.loads(output))) == (0, dict)


def test_check_loads_no_statement_that_changes_a_server():
    program = (
        "import sys; from services.ctl.fleet_check import check_fleet_file as check;"
        "check(sys.argv[1], prune=True, force=False); print(*sys.modules)"
    )
    modules = subprocess.run((sys.executable, "-c", program, VALID), capture_output=True, text=True, check=True).stdout
    assert "services.recovery.jobs.fleet.difference" in modules
    assert "services.recovery.core" not in modules


@pytest.mark.parametrize(
    ("added", "problem"),
    [
        ("[clusters.known.policy]\nfailure_timeout = '1ms'", "is not between"),
        ("[clusters.known.policy]\nloss_rule = 'bounded'", "which requires it"),
        ("[clusters.known.policy]\ndurability = 'async'\ndegrade_after = '5s'", "needs a strict durability"),
        ("[clusters.known.policy]\npromotion_ignore_hosts = ['db(']", "not a regular expression"),
        ("[clusters.known.policy]\nhome_window = '02:00-05:00'", "in UTC"),
        ("[clusters.known.policy]\nhome = ['east']", "not a text"),
        ("[clusters.other]\nhome = 'east'", "belongs in the table `policy`"),
        ("[clusters.known.labels]\nTeam = 'a'", "small letter"),
        ("[clusters.known.labels]\n'team=a' = 'b'", "has a name with `=`"),
        ("[clusters.known.labels]\nteam = 'a,b'", "without a comma"),
        ("[clusters.known.labels]\na-b = 1\na_b = 2", "same name in metrics"),
        ("[clusters.known.standbys]\ndr = ['db8']", "that of a cluster or a standby"),
        ("[clusters.fleet]\nseeds = ['db5']", "its name"),
        ("[clusters.twin]\nseeds = ['DB2']", "is the same cluster as shop"),
        ("[servers.'db8:3306']\nsite = 'East'", "differs only in case"),
        ("[servers.'DB9']\nrule = 'prefer'", "is the same server as"),
        ("[settings.brake]\nperiod = 'soon'", "is invalid"),
    ],
)
def test_mistake_is_found_with_its_line(check, added, problem):
    code, output = check(VALID + added)
    assert (code, problem in " ".join(output.split())) == (2, True), output
    assert any(f"line {NEXT_LINE + offset}: " in output for offset in range(3)) or "standby" in problem


def test_all_mistakes_are_listed_at_once_and_cause_no_others(check):
    lines = [
        "[settings]",
        "brake.period = 'soon'  # wrong",
        "[policy]",
        "moed = 'act'  # wrong",
        "failure_timeout = '1ms'  # wrong",
        "loss_rule = 'bounde'  # wrong",
        "max_lost_transactions = 5",
        "[clusters.shop.policy]",
        "durability = 'async'",
        "degrade_after = '5s'  # wrong",
        "loss_rule = 'lossless'",
        "fence_required = false  # wrong",
        "[servers]",
        "db1.rule = 'never'  # wrong",
        "'db2:x'.site = 'east'  # wrong",
    ]
    code, output = check("\n".join(lines), "--prune")
    wrong = [number for number, line in enumerate(lines, 1) if line.endswith("wrong")]
    assert (code, [int(number) for number in re.findall(r"line\s+(\d+):", output)]) == (2, wrong), output


def test_examples_of_the_manual_combine(check):
    page = (Path(__file__).parents[4] / "docs/how-to/policies.md").read_text()
    examples = [block for block in re.findall(r"```toml\n(.*?)```", page, re.DOTALL) if "[clusters." in block]
    assert len(examples) > 1
    code, output = check("".join(examples))
    assert code == 0, output


def test_empty_file_is_a_mistake_only_if_it_would_remove_everything(check):
    assert [check("", *options)[0] for options in ([], ["--prune"], ["--prune", "--force"])] == [0, 2, 0]


def test_large_file_is_refused_with_the_limit(check):
    code, output = check("#" * (2 << 20) + "\n")
    assert (code, "larger than 2.0 MiB" in " ".join(output.split())) == (2, True)
    assert check("#" * (2 << 20))[0] == 0


def test_mistake_beside_long_values_costs_linear_time(check):
    seeds = "".join(f'  "db{number}:3306", # ] "\n' for number in range(3_000))
    texts = '[servers.a]\nsite = \'\'\'\n[x\n\'\'\'\n[servers.b]\nsite = """\\"""[\n""""\n'
    document = f"[clusters.shop]\nseeds = [\n{seeds}]\n{texts}[policy]\nmoed = 'act'\n"
    check(VALID)
    begin_s = time.process_time()
    _, output = check(document)
    assert time.process_time() - begin_s < 2
    assert f"line {document.count('\n')}: policy.moed" in output
