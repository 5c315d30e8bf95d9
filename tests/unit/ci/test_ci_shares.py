"""The shares of CI together run every test, and the core cannot lose a kind of step unnoticed."""

from collections import Counter

import pytest

from tests.ci.shares import ALWAYS, CONSENSUS, SPLIT, Share

_TESTS = "import pytest\n@pytest.mark.parametrize('number', range(8))\ndef test_it(number): pass"
_CORE = """
import logging, pytest
from services.recovery.core.model.step import StepKind
from services.shared.topology.server import Flavor

@pytest.mark.core(StepKind.LOCK_OUT)
@pytest.mark.parametrize("flavor", Flavor)
def test_core(flavor):
    for kind in set(StepKind) - {StepKind.LOCK_OUT}:
        state = "%s" if (kind, flavor) == (StepKind.UNDO, Flavor.MARIADB) else "done"
        logging.getLogger("services.recovery").info("recovery.step_done", extra={"step": kind.value, "state": state})
"""


@pytest.fixture
def project(pytester: pytest.Pytester) -> pytest.Pytester:
    options = "--disable-plugin-autoload --import-mode importlib -p tests.ci.shares"  # The outer run has these names.
    pytester.makeini(f"[pytest]\naddopts = {options}\nmarkers = core")
    files = (ALWAYS[0], f"{CONSENSUS[0]}test_whole", f"{SPLIT[0]}test_split", "tests/new/test_new")
    pytester.makepyfile(**dict.fromkeys(files, _TESTS), test_core=_CORE % "done")
    return pytester


def passed(project: pytest.Pytester, *options: str) -> list[str]:
    run = project.inline_run(*options)
    assert run.ret == pytest.ExitCode.OK
    return [report.nodeid for report in run.listoutcomes()[0]]


def test_fixed_tests_are_in_every_share_and_each_other_test_is_in_one(project: pytest.Pytester) -> None:
    runs = Counter(test for number in (1, 2, 3) for test in passed(project, f"--share={number}/3"))

    assert runs == {test: 3 if test.startswith((ALWAYS[0], "test_core")) else 1 for test in passed(project)}


@pytest.mark.parametrize("share", ["1/2", "2/2"])
def test_consensus_can_be_added_to_any_share(project: pytest.Pytester, share: str) -> None:
    assert sum(test.startswith(CONSENSUS) for test in passed(project, "--share", share, "--with-consensus")) == 8


def test_run_fails_if_the_core_has_not_completed_a_step_on_one_flavor(project: pytest.Pytester) -> None:
    project.makepyfile(test_core=_CORE % "failed")

    result = project.runpytest_inprocess("--share=1/3")

    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*has completed: undo on mariadb"])


@pytest.mark.parametrize("text", ["0/3", "4/3"])
def test_share_that_would_be_empty_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=text):
        Share.parse(text)


def test_named_paths_exist(pytestconfig: pytest.Config) -> None:
    assert [path for path in (*ALWAYS, *CONSENSUS, *SPLIT) if not (pytestconfig.rootpath / path).exists()] == []
