"""A pytest plugin that records how long each file of `make test-full` takes. The shares of CI are cut by that."""

import json
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest

FILE: Final = "tests/ci/durations.json"


def read_durations(root: Path) -> dict[str, int]:
    """Return the seconds of each recorded file that still exists."""
    return {name: seconds for name, seconds in json.loads((root / FILE).read_text()).items() if (root / name).exists()}


def file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


class Recorder:
    """Replaces the durations of the files that have run."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, float] = defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        root = session.config.rootpath
        durations = read_durations(root) | {name: round(seconds) for name, seconds in self._seconds.items()}
        (root / FILE).write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-durations", action="store_true", help=f"write the time of each file to {FILE}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record-durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())
