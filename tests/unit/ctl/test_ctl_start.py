"""Short commands start without the packages that take longest to import."""

from __future__ import annotations

import subprocess
import sys

import pytest

_IMPORTED = "import sys; from services.ctl.__main__ import run; run(['{0}', '--help']); print(*sys.modules)"


@pytest.mark.parametrize("command", ["status", "topology"])
def test_frequent_commands_do_not_import_slow_packages(command: str) -> None:
    done = subprocess.run([sys.executable, "-c", _IMPORTED.format(command)], capture_output=True, text=True, check=True)

    assert not {"pydantic", "pydantic_settings", "rich", "services.ctl.commands.change"} & set(done.stdout.split())
