"""Fixtures for all tests."""

from __future__ import annotations

import gc
import os
from collections.abc import AsyncIterator

import pytest
from hypothesis import settings

from services.shared.runtime.values import CONFIG_VARIABLE
from tests.support.lab import Lab

# How long an example takes says more about the machine than about the code.
settings.register_profile("primacy", deadline=None)
settings.load_profile("primacy")

os.environ[CONFIG_VARIABLE] = ""  # primacy may be installed on this machine.
gc.disable()


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects by markers.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark unit tests as quick, and put them last: then no process is left alone with a long file."""
    unit_tests = {item for item in items if item.nodeid.startswith("tests/unit/")}
    for item in unit_tests:
        item.add_marker(pytest.mark.quick)
    items.sort(key=lambda item: item in unit_tests)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from examining 6,000 tests again and again: it takes half the time of short ones."""
    gc.freeze()
    gc.enable()


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """A lab of the test's own."""
    async with Lab() as running:
        yield running
