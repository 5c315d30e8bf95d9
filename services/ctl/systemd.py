"""The units of this host."""

import subprocess
from pathlib import Path

from services.ctl.failure import CtlError, Exit


def has_unit(unit: str) -> bool:
    if not Path("/run/systemd/system").is_dir():
        return False
    return ask_systemd("cat", unit)


def ask_systemd(query: str, unit: str) -> bool:
    """Return whether a query of systemctl about a unit, such as `is-enabled`, succeeds."""
    return subprocess.run(("systemctl", query, unit), check=False, capture_output=True).returncode == 0  # noqa: S603, S607


def systemctl(unit: str, *arguments: str) -> None:
    done = subprocess.run(("systemctl", *arguments, unit), check=False, capture_output=True, text=True)  # noqa: S603, S607
    if done.returncode:
        raise CtlError(f"systemctl {' '.join(arguments)} {unit}: {done.stderr.strip()}", Exit.REFUSED)
