"""Nodes whose responses a test chooses."""

from collections.abc import Iterator

import pytest

from tests.integration.client.scripted_primary import ScriptedPrimaryService


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def nodes() -> Iterator[tuple[ScriptedPrimaryService, ScriptedPrimaryService]]:
    """Two nodes that have no primary yet."""
    with ScriptedPrimaryService() as first, ScriptedPrimaryService() as second:
        yield first, second
