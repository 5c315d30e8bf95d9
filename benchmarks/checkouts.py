"""Other commits of this repository, installed so that they can be measured in turn with this checkout.

`BEFORE=commit python -m benchmarks.checkouts NAME` runs a benchmark at that commit, and then here. Each commit runs its
own benchmark, because commands and the lab change. The field `code` of each line is `before` or `now`.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from benchmarks.report import EXIT_TARGET_MISSED, progress
from lab import conda
from lab.cache import cache_directory
from lab.nodes.forked import REPOSITORY

_COMPARING: Final = ("node", "compose")
"""Benchmarks that need only `primacy up` or the Compose files of another commit, and compare by themselves."""
_LAST_UNPINNED_PYTHON: Final = "3.14"


def commit_of(revision: str) -> str:
    """Return the short id of a commit, or of a release such as `v0.2.0`; exit with the reason if there is none."""
    recorded = REPOSITORY / "tests/testdata/stores" / revision.removeprefix("v") / "commit"
    if recorded.is_file():  # A clone may have no tags.
        revision = recorded.read_text(encoding="ascii").strip()
    command = ("git", "rev-parse", "--verify", "--quiet", "--short=8", f"{revision}^{{commit}}")
    commit = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        raise SystemExit(f"{revision} is no commit of this repository")
    return commit


def checkouts(before: str) -> dict[str, Path]:
    """Return the checkouts to measure in turn: `before` with that commit, unless it is empty, and `now`."""
    return {"before": checkout_of(before), "now": REPOSITORY} if before else {"now": REPOSITORY}


def checkout_of(revision: str) -> Path:
    """Return a directory below `build` with the files of a commit, and its packages."""
    directory = REPOSITORY / "build/checkouts" / commit_of(revision)
    if not (directory / ".venv/.complete").exists():
        progress(f"installing {directory.name} into {directory}")
        directory.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(("git", "archive", directory.name), cwd=REPOSITORY, capture_output=True, check=True)
        subprocess.run(("tar", "--extract"), cwd=directory, input=archive.stdout, check=True)
        sync = (
            REPOSITORY / ".tools/bin/uv",
            "sync",
            "--quiet",
            "--locked",
            "--compile-bytecode",
            "--python",
            _python_for(directory),
        )
        subprocess.run(sync, cwd=directory, env={**os.environ, "UV_PROJECT_ENVIRONMENT": ".venv"}, check=True)
        subprocess.run(
            (directory / ".venv/bin/python", "-m", "compileall", "-q", "services"), cwd=directory, check=True
        )
        (directory / ".venv/.complete").touch()
    return directory


def _python_for(checkout: Path) -> Path:
    """Return an interpreter that the locked packages of a checkout have wheels for."""
    pinned = checkout / ".python-version"
    version = pinned.read_text(encoding="ascii").strip() if pinned.exists() else _LAST_UNPINNED_PYTHON
    return conda.find_program(f"python{version}", f"python={version}")


def measured(name: str, environment: Mapping[str, str], before: str = "") -> Iterator[dict[str, object]]:
    """Yield the lines of a benchmark, first those of the commit `before` if there is one.

    Exits if the benchmark of this checkout fails. That of another commit cannot be repaired, and then has no lines.
    """
    own_before = before if name in _COMPARING else ""
    variables = {**environment, "BEFORE": own_before, "PRIMACY_LAB_CACHE": str(cache_directory())}
    for code, checkout in checkouts("" if own_before else before).items():
        progress(f"{name}: {code}")
        command = (checkout / ".venv/bin/python", "-m", f"benchmarks.{name}")
        run = subprocess.run(command, cwd=checkout, env=variables, stdout=subprocess.PIPE, text=True, check=False)
        if run.returncode not in (0, EXIT_TARGET_MISSED):
            failure = f"benchmarks.{name} failed in {checkout}"
            if checkout == REPOSITORY:
                raise SystemExit(failure)
            progress(f"{failure}; its figures are left out")
            continue
        for line in map(json.loads, run.stdout.splitlines()):
            yield line if own_before else line | {"code": code}


if __name__ == "__main__":
    for measurement in measured(sys.argv[1], os.environ, os.environ.get("BEFORE", "")):
        sys.stdout.write(f"{json.dumps(measurement)}\n")
