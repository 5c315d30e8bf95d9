"""Other commits of this repository, installed so that a benchmark can run their services."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.report import progress
from lab.nodes.forked import REPOSITORY


def commit_of(revision: str) -> str:
    """Return the short id of a commit; exit with the reason if there is none."""
    command = ("git", "rev-parse", "--verify", "--quiet", "--short=8", f"{revision}^{{commit}}")
    commit = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        raise SystemExit(f"{revision} is no commit of this repository")
    return commit


def checkout_of(revision: str) -> Path:
    """Return a directory below `build` with the files of a commit, and its packages for this interpreter."""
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
            Path(sys.executable).resolve(),
        )
        subprocess.run(sync, cwd=directory, env={**os.environ, "UV_PROJECT_ENVIRONMENT": ".venv"}, check=True)
        subprocess.run((sys.executable, "-m", "compileall", "-q", "services", "protos"), cwd=directory, check=True)
        (directory / ".venv/.complete").touch()
    return directory
