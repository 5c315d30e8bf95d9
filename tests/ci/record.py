"""The record of which checks of a release have passed on which commit, and a pytest plugin that resumes from it."""

import contextlib
import json
import math
import subprocess
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final

import pytest

RECORDS: Final = ".ci/release/"
"""The directory of the records. They are committed, so that any clone can continue, but outdate no result."""

_WITHOUT_RECORDS: Final = ("--", f":!{RECORDS}")
_NOT_PRODUCT: Final = ("tests/", "lab/", "benchmarks/", "demo/", "docs/", "examples/", ".ci/", "mkdocs.yml")
_OWN_CODE: Final = {
    "lint": ("",),
    "site": ("",),
    "lint-api": ("protos/",),
    "lint-deploy": (".github/", "deploy/ansible/"),
    "mutants": ("tests/simulation/", "tests/consensus/raft_simulation/"),
    "examples": ("tests/examples/", "examples/", "clients/"),
    "pools": ("tests/examples/", "examples/", "clients/"),
    "test-install": ("tests/install/", "deploy/"),
    "test-helm": ("tests/install/", "deploy/helm/", "Dockerfile"),
    "test-compose": ("tests/staging", "examples/staging/", "compose", "Dockerfile"),
    "soak": ("tests/faults/",),
}
"""For each stage that does not use pytest, the prefixes of the paths whose change repeats it."""


def git(*arguments: str) -> str:
    return subprocess.run(("git", *arguments), capture_output=True, text=True, check=True).stdout.strip()


def clean_commit() -> str | None:
    """Return the commit of the working tree; None if it has uncommitted changes outside the records."""
    changes = git("--no-optional-locks", "status", "--porcelain", *_WITHOUT_RECORDS)
    return None if changes else git("rev-parse", "HEAD")


def uses_pytest(stage: str) -> bool:
    return stage not in _OWN_CODE


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a test, given by its pytest node ID, or of a whole stage if `test` is empty."""

    stage: str
    test: str
    commit: str
    passed: bool

    def is_outdated_by(self, path: str) -> bool:
        """Return whether a change of this file requires another run."""
        if not uses_pytest(self.stage):
            return path.startswith(_OWN_CODE[self.stage])
        if path.startswith("tests/"):
            # The stage runs again to collect new tests. A data file, such as a transcript, is a parameter of its test.
            return not self.test or self.test.startswith(f"{path}::") or f"[{PurePosixPath(path).stem}]" in self.test
        if path.startswith(_NOT_PRODUCT) or path.endswith(".md"):
            return self.stage == "test"  # It checks the docs and the lab.
        return self.stage in ("test", "test-full")


class Record:
    """A file with one `Result` per line. It is only appended to, so Git merges the results of two machines."""

    def __init__(self, file: Path, commit: str) -> None:
        """Open the record for the checks of a commit."""
        self.file = file
        self.commit = commit

    def add(self, stage: str, test: str = "", *, passed: bool) -> None:
        self.file.parent.mkdir(parents=True, exist_ok=True)
        with self.file.open("a") as output:
            # The newline comes first, in order to end a line that an interruption has left unfinished.
            output.write("\n" + json.dumps(asdict(Result(stage, test, self.commit, passed))))

    def passed(self, stage: str) -> dict[str, str]:
        """Return the tests whose latest result is a pass that still counts, with its commit; "" is the whole stage."""
        latest = {result.test: result for result in self._results() if result.stage == stage}
        changes = {commit: self._changes_since(commit) for commit in {result.commit for result in latest.values()}}
        return {
            test: result.commit
            for test, result in latest.items()
            if result.passed
            and (paths := changes[result.commit]) is not None
            and not any(map(result.is_outdated_by, paths))
        }

    def flaky(self) -> list[Result]:
        """Return the passes of the tests, and of the stages without tests, that have also failed on the same commit."""
        results = [result for result in self._results() if result.test or not uses_pytest(result.stage)]
        failed = {(result.stage, result.test, result.commit) for result in results if not result.passed}
        return [result for result in results if result.passed and (result.stage, result.test, result.commit) in failed]

    def _results(self) -> Iterator[Result]:
        for line in self.file.read_text().splitlines() if self.file.exists() else ():
            with contextlib.suppress(json.JSONDecodeError):
                yield Result(**json.loads(line))

    def _changes_since(self, commit: str) -> list[str] | None:
        """Return the paths that differ from a commit; None if this clone does not have it."""
        try:
            return git("diff", "--name-only", "--no-renames", commit, self.commit, *_WITHOUT_RECORDS).splitlines()
        except subprocess.CalledProcessError:
            return None


class Resumption:
    """Deselects the tests that have passed."""

    def __init__(self, passed: list[str]) -> None:
        self._passed = set(passed)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["passed"] = list(self._passed)  # All workers of xdist must collect the same tests.

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = (item for item in items if item.nodeid not in self._passed)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._passed and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK


class Recorder:
    """Records each failure at once, and each pass after its teardown."""

    def __init__(self, record: Record, stage: str) -> None:
        self._record = record
        self._stage = stage
        self._passing: set[str] = set()
        self._checked_s = -math.inf

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._add(report.nodeid, passed=False)
        elif report.when == "call" and (report.passed or hasattr(report, "wasxfail")):
            self._passing.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._passing:
            self._add(report.nodeid, passed=True)

    def _add(self, test: str, *, passed: bool) -> None:
        if time.monotonic() > self._checked_s + 1:  # `git status` takes longer than most tests.
            if clean_commit() != self._record.commit:
                pytest.exit("the working tree has changed during the tests")
            self._checked_s = time.monotonic()
        self._record.add(self._stage, test, passed=passed)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, help="add results to this file, and leave out the tests that have passed")
    parser.addoption("--stage", help="with --record: the stage that these tests belong to")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(Resumption(config.workerinput["passed"]))
        return
    record, stage = Record(config.getoption("--record"), git("rev-parse", "HEAD")), config.getoption("--stage")
    config.pluginmanager.register(Resumption(list(record.passed(stage))))
    config.pluginmanager.register(Recorder(record, stage))
