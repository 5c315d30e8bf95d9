"""Fixtures for all tests."""

import gc
import importlib
import os
import pkgutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

import services
from lab import Flavor, Lab
from services.shared.runtime.config.values import CONFIG_VARIABLE

_UNIT_TESTS = Path(__file__).parent / "unit"

# How long an example takes says more about the machine than about the code.
_SEARCH = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False, database=None)
settings.register_profile("search", _SEARCH)  # For `make search`.
settings.register_profile("fixed", _SEARCH, derandomize=True)
settings.load_profile("fixed")

# `eventually` reports the failed assertion of such a helper, which says nothing without its values.
pytest.register_assert_rewrite(
    "tests.support.suite", "tests.simulation.scripts", "tests.simulation.script_steps", "tests.simulation.screens"
)

os.environ[CONFIG_VARIABLE] = ""  # primacy may be installed on this machine.
gc.disable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare `make test` the import of the files without a quick test, which each of its processes would pay for."""
    if config.option.markexpr != "quick" or not collection_path.match("test_*.py"):
        return None
    return None if collection_path.is_relative_to(_UNIT_TESTS) or "quick" in collection_path.read_text() else True


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects by markers.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark unit tests as quick; put them last and the transcripts first: no process ends with a long file."""
    if config.option.markexpr in (flavor.value for flavor in Flavor):
        # `make test-versions` would repeat the variants of the other flavour on its default version.
        items[:] = (item for item in items if _flavor_of(item) in (None, Flavor(config.option.markexpr)))
    unit_tests = {item for item in items if item.nodeid.startswith("tests/unit/")}
    for item in unit_tests:
        if not item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.quick)
    items.sort(key=lambda item: (item in unit_tests, item.path.name != "test_transcripts.py"))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the MariaDB variant of a test on real servers, so that `make test-versions` runs it on each version."""
    if _flavor_of(item) is Flavor.MARIADB and item.get_closest_marker("mysql"):
        item.add_marker(pytest.mark.mariadb)


def _flavor_of(item: pytest.Item) -> Flavor | None:
    flavor = item.callspec.params.get("flavor") if hasattr(item, "callspec") else None
    return flavor if isinstance(flavor, Flavor) else None


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep the garbage collector from examining 6,000 tests again and again: it takes half the time of short ones."""
    if any(item.get_closest_marker("hypothesis") for item in session.items):
        _import_services()
    gc.freeze()
    gc.enable()


def _import_services() -> None:
    """Import all modules: Hypothesis draws constants of imported ones, which must not depend on the order of tests."""
    for module in pkgutil.walk_packages(services.__path__, "services."):
        if ".migrations." not in module.name:  # Only Alembic can load them.
            importlib.import_module(module.name)


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """A lab of the test's own."""
    async with Lab() as running:
        yield running
