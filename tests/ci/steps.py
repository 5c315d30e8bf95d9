"""A pytest plugin that fails a run of the core unless it has completed each kind of step on each flavour.

The steps are read from recovery's log, in the process of a test and in the nodes below its `tmp_path`. A test that
calls the executor itself names its steps: `@pytest.mark.core(StepKind.SUSPEND)`.
"""

import json
import logging
from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest

from services.recovery.core.model.step import StepKind, StepState
from services.shared.topology.server import Flavor

_EVENT: Final = "recovery.step_done"
_WITHOUT_SERVER: Final = {StepKind.CHOOSE, StepKind.HOOK, StepKind.STORE, StepKind.ROUTE}
"""They send nothing to a database server."""
_NEVER_PLANNED: Final = {(StepKind.CHECK_ROWS, Flavor.MYSQL)}
"""MySQL keeps its GTIDs in InnoDB, so they show which rows it has after a rewind."""


def _missing(done: Iterable[object]) -> list[str]:
    required = set(product(set(StepKind) - _WITHOUT_SERVER, Flavor)) - _NEVER_PLANNED
    return sorted({f"{kind.value} on {flavor.value}" for kind, flavor in required}.difference(done))


def _events_of_nodes(directory: Path) -> Iterator[dict[str, Any]]:
    for log in directory.rglob("recovery/output.log"):
        *lines, _unfinished = log.read_text(errors="replace").split("\n")
        yield from (json.loads(line) for line in lines if _EVENT in line)


class StepCoverage:
    """Collects the steps of the tests with the mark `core`; reports carry them from the workers of xdist."""

    def __init__(self) -> None:
        self._done: set[object] = set()

    @pytest.fixture(autouse=True)
    def _record_steps(self, request: pytest.FixtureRequest) -> Iterator[None]:
        if (mark := request.node.get_closest_marker("core")) is None:
            yield
            return
        directory, caplog = request.getfixturevalue("tmp_path"), request.getfixturevalue("caplog")
        caplog.set_level(logging.INFO, "services.recovery")
        yield
        events = [vars(record) for record in caplog.get_records("call") if record.msg == _EVENT]
        events += _events_of_nodes(directory)
        kinds = {StepKind(event["step"]) for event in events if event["state"] == StepState.DONE.value}
        (flavor,) = (value for value in request.node.callspec.params.values() if isinstance(value, Flavor))
        request.node.user_properties += [("step", f"{kind.value} on {flavor.value}") for kind in (*kinds, *mark.args)]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._done.update(value for name, value in report.user_properties if name == "step")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if _missing(self._done) and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if missing := _missing(self._done):
            terminalreporter.line(f"no test with the mark `core` has completed: {', '.join(missing)}", red=True)
        else:
            terminalreporter.line("the core has completed each kind of step on each flavour")
