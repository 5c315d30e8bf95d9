"""`primacy cluster analyze` as people run it: a process, its two outputs, its exit code."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from lab.nodes.command_line import primacy
from lab.nodes.forked import REPOSITORY
from services.ctl.commands.analyze import Analyzed

SNAPSHOTS = REPOSITORY / "tests" / "testdata" / "snapshots"


async def test_a_file_is_judged_one_line_a_finding() -> None:
    file = str(SNAPSHOTS / "DeadMasterAndSomeReplicas.json")
    done = await primacy("cluster", "analyze", "--snapshot", file, "--output", "json")
    assert (done.code, done.err) == (0, "")
    lines = [json.loads(line) for line in done.out.splitlines()]
    assert [(line["instance"], line["orchestrator_code"], line["actionable"]) for line in lines] == [
        ("db0:3306", "DeadMasterAndSomeReplicas", True),
        ("db2:3306", "FirstTierReplicaFailingToConnectToMaster", False),
    ]
    assert lines[0].keys() == Analyzed.__annotations__.keys() - {"advice", "remedy"}


@pytest.mark.quick
def test_modules_in_the_working_directory_are_not_imported(tmp_path: Path) -> None:
    (tmp_path / "services").mkdir()
    (tmp_path / "services" / "__init__.py").write_text("raise SystemExit('foreign code ran')")
    command = (
        Path(sys.executable).with_name("primacy"),
        "cluster",
        "analyze",
        "--snapshot",
        SNAPSHOTS / "DeadMaster.json",
    )
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def test_flags_reach_the_rules() -> None:
    file = str(SNAPSHOTS / "suppressed-by-downtime.json")
    assert "dead-primary" not in (await primacy("cluster", "analyze", "--snapshot", file)).out
    assert "dead-primary" in (await primacy("cluster", "analyze", "--snapshot", file, "--downtimed")).out


async def test_standard_input_is_a_file_too() -> None:
    done = await primacy("cluster", "analyze", "--snapshot", "-", given=(SNAPSHOTS / "DeadMaster.json").read_text())
    assert (done.code, done.out.splitlines()[0]) == (0, "db0:3306 (cluster orders): dead-primary")


@pytest.mark.parametrize("content", ['{\n "instances": [{\n  "endpoint": 7}]}', "{", ""])
async def test_a_malformed_file_ends_with_2_and_says_nothing_on_standard_output(content: str, tmp_path: Path) -> None:
    file = tmp_path / "topology.json"
    file.write_text(content, encoding="utf-8")
    done = await primacy("cluster", "analyze", "--snapshot", str(file), "--output", "json")
    assert (done.code, done.out) == (2, "")
    assert ("instances[0]: Failed to parse endpoint" if "endpoint" in content else "line 1") in done.err
