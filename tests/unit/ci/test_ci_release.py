"""The checks of a release resume where they stopped, and repeat what a change has outdated."""

import sys
from pathlib import Path

import pytest

from lab.nodes.forked import REPOSITORY
from tests.ci.record import RECORDS, Record, Result, git
from tests.ci.release import main

_RECORD = Path(RECORDS, "1.0.0.jsonl")
_TEST = "tests/test_a.py::test_it[crash]"
_MAKEFILE = f"""
lint test-versions:
\t@echo $(or $(VERSIONS),$@) >> build/ran
test:
\t@PYTHONPATH={REPOSITORY} {sys.executable} -B -m pytest --disable-plugin-autoload -p no:cacheprovider \
  -p tests.support.prerequisites $(WORKERS) $(TESTS)
"""
_TEST_FILE = """
import os, pathlib, pytest
def test_it(request):
    with open("build/ran", "a") as ran:
        print(__name__, file=ran)
    %s
"""


def commit(path: str, text: str) -> str:
    Path(path).write_text(text)
    git("add", "--all")
    git("-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "--no-gpg-sign", "--message", path)
    return git("rev-parse", "HEAD")


def check(*options: str) -> tuple[int, set[str]]:
    """Return the exit code, and the stages and test files that ran."""
    Path("build/ran").write_text("")
    code = main([str(_RECORD), "--targets", "lint", "test", "--versions", "mysql-8.0", "mysql-8.4", *options])
    return code, set(Path("build/ran").read_text().split())


@pytest.fixture
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Record:
    """The empty record of a repository with one test, which is the current directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("VERSIONS", raising=False)
    git("init")
    Path("build").mkdir()
    Path("tests").mkdir()
    Path(".gitignore").write_text("build\n__pycache__")
    Path("Makefile").write_text(_MAKEFILE)
    return Record(_RECORD, commit("tests/test_a.py", _TEST_FILE % ""))


@pytest.mark.parametrize(
    ("path", "stages"),
    [
        ("services/recovery/app.py", {"lint", "test", "test-full"}),
        ("uv.lock", {"lint", "test", "test-full"}),
        ("deploy/systemd/recovery.conf", {"lint", "test", "test-full", "test-install"}),
        ("CHANGELOG.md", {"lint", "test"}),
        ("lab/fleet.py", {"lint", "test"}),
        ("tests/test_a.py", {"lint", "test", "test-full", "mysql-8.0"}),
        ("tests/transcripts/crash.txt", {"lint", "test", "test-full", "mysql-8.0"}),
        ("tests/test_b.py", {"lint"}),
        ("tests/install/page.py", {"lint", "test-install"}),
    ],
)
def test_change_outdates_a_result(path: str, stages: set[str]) -> None:
    tests = {"lint": "", "test-install": "", "test": _TEST, "test-full": _TEST, "mysql-8.0": _TEST}
    assert {stage for stage, test in tests.items() if Result(stage, test, "", True).is_outdated_by(path)} == stages


def test_only_a_complete_latest_pass_on_a_known_commit_counts(record: Record) -> None:
    record.file.parent.mkdir(parents=True)
    record.file.write_text('{"stage": "test", "test": "unfini')
    record.add("test", "counts", passed=True)
    record.add("test", "flaky", passed=True)
    record.add("test", "flaky", passed=False)
    record.add("test-full", "other stage", passed=True)
    Record(record.file, "1" * 40).add("test", "unknown commit", passed=True)

    assert record.passed("test") == {"counts": record.commit}
    assert [result.test for result in record.flaky()] == ["flaky"]


@pytest.mark.usefixtures("record")
def test_report_fails_while_a_stage_is_missing() -> None:
    assert check("--only", "lint", "mysql-8.0") == (1, {"lint", "mysql-8.0"})
    assert check("--only") == (1, set())


def test_clone_continues_from_the_committed_record(record: Record, monkeypatch: pytest.MonkeyPatch) -> None:
    assert check("--only", "lint") == (1, {"lint"})
    commit(str(record.file), record.file.read_text())
    git("clone", ".", "build/clone")
    monkeypatch.chdir("build/clone")
    Path("build").mkdir()

    assert check("--only", "lint", "mysql-8.0") == (1, {"mysql-8.0"})


@pytest.mark.usefixtures("record")
def test_uncommitted_changes_are_refused() -> None:
    Path("new.py").touch()
    with pytest.raises(SystemExit, match="commit your changes"):
        check()


@pytest.mark.slow
@pytest.mark.usefixtures("record")
def test_killed_run_resumes_and_a_fix_of_the_product_repeats_all_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TESTS", "tests/test_a.py")  # It must not narrow the run.
    commit("tests/test_b.py", _TEST_FILE % "os.path.exists('build/spare') or os.kill(os.getpid(), 9)")
    assert check() == (1, {"lint", "test_a", "test_b"})

    Path("build/spare").touch()
    assert check() == (0, {"test_b", "mysql-8.0"})
    assert check() == (0, set())

    commit("product.py", "")
    assert check("--only") == (1, set())
    assert check() == (0, {"lint", "test_a", "test_b"})


@pytest.mark.slow
def test_fix_of_a_test_repeats_only_that_test(record: Record, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORKERS", "-p xdist.plugin --numprocesses 1 --dist loadfile")
    faults = {
        "test_call": "assert 0",
        "test_skip": "pytest.skip()",
        "test_teardown": "request.addfinalizer(pytest.fail)",
    }
    for name, fault in faults.items():
        commit(f"tests/{name}.py", _TEST_FILE % fault)
    assert check() == (1, {"lint", "test_a", *faults})
    assert list(Record(record.file, "HEAD").passed("test")) == ["tests/test_a.py::test_it"]

    for name in faults:
        commit(f"tests/{name}.py", _TEST_FILE % "")
    assert check() == (0, {"lint", *faults, "mysql-8.0"})

    commit("tests/helper.py", "")  # No test is left to run, which pytest would report as an error.
    assert check() == (0, {"lint", "mysql-8.0"})


@pytest.mark.slow
def test_nothing_is_recorded_after_the_working_tree_has_changed(record: Record) -> None:
    commit("tests/test_a.py", _TEST_FILE % "pathlib.Path('product.py').touch()")
    with pytest.raises(SystemExit, match="has changed during test"):
        check("--only", "test")
    assert not record.file.exists()
