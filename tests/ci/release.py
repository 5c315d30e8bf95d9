"""Runs the checks of a release that have not passed yet, and prints on which commits each has passed.

A stage is a target of the Makefile, or a server version for `make test-versions`. Ends with 1 unless all have passed.
"""

import argparse
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from lab.distribution import DEFAULT_VERSIONS
from tests.ci.record import Record, clean_commit, uses_pytest

_NARROWING: Final = (
    "MAKEFLAGS",
    "PYTEST_ADDOPTS",
    "TESTS",
    "LANGUAGES",
    "REPLAY",
    "AGENT",
    "PRIMACY_LAB_MYSQL",
    "PRIMACY_LAB_MARIADB",
)
"""Environment variables with which a stage would check less, or something else."""


def _stages(targets: Sequence[str], versions: Sequence[str]) -> dict[str, list[str]]:
    """Return the arguments of make by stage, without the versions that `test` and `test-full` run on."""
    defaults = {f"{flavor.value}-{version}" for flavor, version in DEFAULT_VERSIONS.items()}
    further = {version: ["test-versions", f"VERSIONS={version}"] for version in versions if version not in defaults}
    return {target: [target] for target in targets} | further


def _run(record: Record, stage: str, arguments: Sequence[str]) -> bool:
    """Run a stage, record its result, and return whether it has passed."""
    environment = {name: value for name, value in os.environ.items() if name not in _NARROWING}
    if uses_pytest(stage):
        options = ("-p", "tests.ci.record", "--no-skips", f"--record={record.file.absolute()}", f"--stage={stage}")
        environment["PYTEST_ADDOPTS"] = shlex.join(options)
    print("==> make", *arguments, flush=True)
    passed = subprocess.run(("make", "--no-print-directory", *arguments), env=environment, check=False).returncode == 0
    if clean_commit() != record.commit:
        raise SystemExit(f"the working tree has changed during {stage}: commit or undo that, then run this again")
    record.add(stage, passed=passed)
    return passed


def _report(record: Record, stages: Sequence[str]) -> bool:
    """Print the state of each stage, and return whether all have passed."""
    results = {stage: record.passed(stage) for stage in stages}
    for stage, passed in results.items():
        commits = ", ".join(dict.fromkeys(commit[:8] for commit in passed.values()))
        count = f" ({len(passed.keys() - {''})} tests have passed)" if uses_pytest(stage) else ""
        print(f"{stage:<15}{f'passed on {commits}' if '' in passed else 'NOT PASSED'}{count}")
    for result in record.flaky():
        print(f"failed and passed on {result.commit[:8]}: {result.stage} {result.test}")
    return all("" in passed for passed in results.values())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the stages in order until one fails, because its fix may outdate the later ones."""
    parser = argparse.ArgumentParser(prog="python -m tests.ci.release")
    parser.add_argument("record", type=Path)
    parser.add_argument("--targets", nargs="+", required=True)
    parser.add_argument("--versions", nargs="+", required=True, help="such as mysql-8.0")
    parser.add_argument("--only", nargs="*", help="run only these stages; none: only report")
    options = parser.parse_args(arguments)
    stages = _stages(options.targets, options.versions)
    chosen = stages if options.only is None else options.only
    if unknown := sorted(set(chosen) - set(stages)):
        parser.error(f"{unknown[0]} is no stage; choose from: {' '.join(stages)}")
    if (commit := clean_commit()) is None:
        raise SystemExit("results are recorded for a commit: commit your changes first")
    record = Record(options.record, commit)
    for stage in chosen:
        if "" not in record.passed(stage) and not _run(record, stage, stages[stage]):
            break
    return 0 if _report(record, list(stages)) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
