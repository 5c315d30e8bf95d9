"""The check that no file imports a test file."""

import pytest

from tests.ci.imported_tests import find_imports_of_tests


@pytest.mark.parametrize(
    "source",
    [
        "from tests.simulation.test_roles import wait",
        "from tests.simulation import test_roles as roles",
        "from tests.simulation import (\n    fleet,\n    test_roles,\n)",
        "from .test_roles import wait",
        "import tests.simulation.test_roles",
        "lazy import tests.simulation.test_roles",
        "def test_wait(): from tests.simulation.test_roles import wait",
    ],
)
def test_import_of_a_test_file_is_found(source: str) -> None:
    assert find_imports_of_tests(source) == [1]


@pytest.mark.parametrize(
    "source",
    [
        "from tests.simulation.scripts import run",
        "from lab import latest_release",
        "PROGRAM = 'from tests.simulation.test_roles import wait'",
    ],
)
def test_other_imports_and_texts_are_allowed(source: str) -> None:
    assert find_imports_of_tests(source) == []
