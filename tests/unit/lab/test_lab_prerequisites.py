"""A missing prerequisite skips a test, except with `--no-skips`, and never hides another failure."""

import pytest

TESTS = """
import pytest
from lab.errors import MissingPrerequisite

@pytest.fixture
def program():
    raise MissingPrerequisite("needs a program")

def test_in_fixture(program): ...

def test_in_body():
    raise MissingPrerequisite("needs root")

def test_in_task_group():
    raise ExceptionGroup("", [MissingPrerequisite("needs root")])

def test_beside_a_failure():
    raise ExceptionGroup("", [MissingPrerequisite("needs root"), AssertionError()])

@pytest.mark.skip(reason="needs root")
def test_marked(): ...

@pytest.mark.xfail
def test_known_fault():
    assert False
"""


def run(pytester: pytest.Pytester, source: str, *options: str) -> pytest.RunResult:
    pytester.makepyfile(source)
    return pytester.runpytest("--disable-plugin-autoload", "-p", "tests.support.prerequisites", *options)


def test_skips_are_counted_by_reason(pytester: pytest.Pytester) -> None:
    result = run(pytester, TESTS)
    result.assert_outcomes(skipped=4, failed=1, xfailed=1)
    result.stdout.fnmatch_lines(["* 4 skipped on this machine *", "   3  needs root", "   1  needs a program"])


def test_no_skips_fails_skipped_tests(pytester: pytest.Pytester) -> None:
    run(pytester, TESTS, "--no-skips").assert_outcomes(errors=2, failed=3, xfailed=1)


def test_no_skips_fails_a_skipped_module(pytester: pytest.Pytester) -> None:
    run(pytester, "import pytest; pytest.importorskip('absent')", "--no-skips").assert_outcomes(errors=1)
