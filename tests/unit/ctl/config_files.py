"""Writes and checks configuration files."""

import json
import textwrap
from pathlib import Path

import pytest

from services.ctl.__main__ import run


def written(directory: Path, text: str) -> dict[str, str]:
    """Write the file; return the environment that names it."""
    (directory / "primacy.toml").write_text(textwrap.dedent(text).lstrip())
    return {"PRIMACY_CONFIG": str(directory / "primacy.toml")}


def checked(directory: Path, text: str, capsys: pytest.CaptureFixture[str]) -> list[str]:
    file = written(directory, text)["PRIMACY_CONFIG"]
    code = run(["node", "config", "check", file, "--output", "json"])
    mistakes = json.loads(capsys.readouterr().out)["mistakes"]
    assert code == (1 if mistakes else 0)
    return [": ".join(filter(None, mistake.values())).replace(f"{directory}/", "") for mistake in mistakes]
