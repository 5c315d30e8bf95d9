"""Runs programs of the services that work offline."""

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import typer

from services.ctl.failure import Exit
from services.shared.runtime.interpreter import PYTHON
lazy from services.shared.runtime.security.identification import group_names


def run_program(
    module: str,
    arguments: Sequence[str],
    *,
    capture: bool = False,
    environment: Mapping[str, str] | None = None,
    home: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run one of our modules as a program, without a shell, with additional environment variables.

    With `home`, it runs in that directory; and if this process is root, as the owner of the directory.
    """
    owner = home.stat() if home is not None and os.geteuid() == 0 else None
    return subprocess.run(  # noqa: S603  Our own program.
        (*PYTHON, "-m", module, *arguments),
        check=False,
        text=True,
        stdout=subprocess.PIPE if capture else None,
        env={**os.environ, **(environment or {})},
        cwd=home,
        user=None if owner is None else owner.st_uid,
        group=None if owner is None else owner.st_gid,
        extra_groups=None if owner is None else group_names(owner.st_uid),
    )


def end_as(done: subprocess.CompletedProcess[str], exits: Mapping[int, Exit]) -> None:
    """Exit like a program that has ended; return if it succeeded. Unknown exit codes are internal errors."""
    code = exits.get(done.returncode, Exit.INTERNAL)
    if code is not Exit.OK:
        raise typer.Exit(int(code))
