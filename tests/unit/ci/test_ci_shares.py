"""The shares of CI together run every test, and the core cannot lose a kind of step unnoticed."""

import json
from collections import Counter

import pytest

from tests.ci.durations import FILE
from tests.ci.shares import ALWAYS, CONSENSUS, Share

_TESTS = "import pytest\n@pytest.mark.parametrize('number', range(8))\ndef test_it(number): pass"
_RECORDED = {"tests/test_a.py": 40, "tests/test_b.py": 90, "tests/test_c.py": 30, "tests/test_d.py": 20}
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
    # The outer run has these names.
    options = "--disable-plugin-autoload --import-mode importlib -p tests.ci.durations -p tests.ci.shares"
    pytester.makeini(f"[pytest]\naddopts = {options}\nmarkers = core")
    files = (ALWAYS[0], f"{CONSENSUS[0]}test_whole", *_RECORDED, "tests/new/test_new")
    pytester.makepyfile(**dict.fromkeys(files, _TESTS), test_core=_CORE % "done")
    pytester.makefile(".json", **{FILE: json.dumps(_RECORDED | {ALWAYS[0]: 500, "tests/test_deleted.py": 500})})
    return pytester


def passed(project: pytest.Pytester, *options: str) -> list[str]:
    run = project.inline_run(*options)
    assert run.ret == pytest.ExitCode.OK
    return [report.nodeid for report in run.listoutcomes()[0]]


def test_fixed_tests_are_in_every_share_and_each_other_test_is_in_one(project: pytest.Pytester) -> None:
    runs = Counter(test for number in (1, 2, 3) for test in passed(project, f"--share={number}/3"))

    assert runs == {test: 3 if test.startswith((ALWAYS[0], "test_core")) else 1 for test in passed(project)}


def test_recorded_files_make_shares_of_equal_time(project):
    shares = [{test.partition("::")[0] for test in passed(project, f"--share={number}/2")} for number in (1, 2)]

    assert [sum(_RECORDED.get(name, 0) for name in share) for share in shares] == [90, 90]


def test_recording_replaces_the_files_that_have_run_and_drops_deleted_ones(project):
    project.makepyfile(**{"tests/test_b": "def test_it(): pass"})

    passed(project, "--record-durations", "tests/test_b.py")

    assert json.loads((project.path / FILE).read_text()) == _RECORDED | {ALWAYS[0]: 500, "tests/test_b.py": 0}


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
    assert [path for path in (*ALWAYS, *CONSENSUS) if not (pytestconfig.rootpath / path).exists()] == []
