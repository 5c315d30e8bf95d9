"""The choice of the cells of the availability table, and how they are judged."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from typing import Any

import pytest
from primacy.recovery.v1.health_pb2 import VERDICT_CRITICAL, ClusterHealth, Story

from benchmarks.availability.activities import ACTIVITIES
from benchmarks.availability.cells import (
    SETUPS,
    Cell,
    cells_of,
    covering_cells,
    named_cell,
    required_pairs,
    selected_cells,
)
from benchmarks.availability.cluster import Setup
from benchmarks.availability.environments import DEPLOYMENTS, NETWORKS
from benchmarks.availability.expectations import Record, failures
from benchmarks.availability.runner import run_cells

QUIET = "dump-replica/none/mysql/2/semi-sync/no-rule/names/advise"
CRASH = "dump-replica/kill/mysql/2/semi-sync/no-rule/names/advise"
NO_CANDIDATE = "reboot/kill/mysql/3/semi-sync/must-not/names/advise"
CRITICAL = ClusterHealth(verdict=VERDICT_CRITICAL)
FAILING = ClusterHealth(story=Story(writes=Story.WRITES_FAIL))
WORKING = ClusterHealth(story=Story(writes=Story.WRITES_WORK))


def paused(seconds: float) -> Record:
    """Return a minute whose writes pause from the fault at 10 s on. All servers run again at 25 s."""
    times = [tick / 2 for tick in range(120) if not 10 < tick / 2 < 10 + seconds]
    return Record(0, fault_time=10, return_time=25, end_time=60, write_times=times)


def test_few_cells_cover_every_pair_of_values() -> None:
    cells = covering_cells(seed=1)

    possible_pairs = {pair for setup in SETUPS for cell in cells_of(setup) for pair in required_pairs(cell.values)}
    assert {pair for cell in cells for pair in required_pairs(cell.values)} == possible_pairs
    assert {("reboot", "ipv6"), ("kill", "witness"), ("2", "alias")} <= possible_pairs
    assert len(cells) <= 1.2 * len(ACTIVITIES) * max(len(NETWORKS), len(DEPLOYMENTS))
    assert len({cell.setup for cell in cells}) <= 20


def test_a_pattern_without_cells_is_an_error() -> None:
    with pytest.raises(ValueError, match="no cell matches flood"):
        selected_cells(1, [CRASH, "*/kill/*", "flood/*"])


@pytest.mark.parametrize(
    ("name", "record", "failure"),
    [
        pytest.param(QUIET, paused(0), "", id="steady writes"),
        pytest.param(QUIET, paused(4), "no write for 4.0 s", id="pause beside a working primary"),
        pytest.param(QUIET, replace(paused(0), errors=[(10, "2013")]), "1 errors", id="closed connection"),
        pytest.param(QUIET, replace(paused(0), primary_changes=1), "a working primary", id="needless failover"),
        pytest.param(QUIET, replace(paused(0), statuses=[(30, CRITICAL)]), "a false alarm", id="false alarm"),
        pytest.param(CRASH, replace(paused(4), errors=[(10, "2013")], primary_changes=1), "", id="failover"),
        pytest.param(CRASH, replace(paused(4), statuses=[(10.7, FAILING)]), "", id="alarm as the pause begins"),
        pytest.param(CRASH, replace(paused(4), statuses=[(9.7, FAILING)]), "a false alarm", id="alarm before it"),
        pytest.param(CRASH, paused(20), "no write for 20.0 s", id="no failover during a dump"),
        pytest.param(CRASH, replace(paused(1), lost_count=3), "3 acknowledged writes", id="loss"),
        pytest.param(NO_CANDIDATE, paused(20), "", id="wait for the primary"),
        pytest.param(NO_CANDIDATE, paused(99), "no write for 50.0 s", id="writes never resume"),
        pytest.param(NO_CANDIDATE, replace(paused(20), statuses=[(28, WORKING)]), "the status misses", id="silence"),
    ],
)
def test_a_cell_is_judged_by_the_record_of_the_application(name: str, record: Record, failure: str) -> None:
    cell = named_cell(name)
    assert cell is not None

    reasons = list(failures(cell, record))

    assert [reason[: len(failure)] for reason in reasons] == ([failure] if failure else [])


@pytest.mark.parametrize(("broken", "expected"), [("installation", 3), ("first cell", 1), ("clean-up", 0)])
def test_an_exception_loses_no_cell(broken: str, expected: int, capsys: pytest.CaptureFixture[str]) -> None:
    quiet = named_cell(QUIET)
    assert quiet is not None
    cells, measured = [quiet] * 3, list[Cell]()

    def raise_at(place: str) -> None:
        if place == broken:
            raise ZeroDivisionError(place)

    @asynccontextmanager
    async def install(_: Setup) -> AsyncIterator[Any]:
        raise_at("installation")
        yield None
        raise_at("clean-up")

    async def measure(_world: object, cell: Cell, _seed: int) -> Record:
        measured.append(cell)
        raise_at("first cell" if len(measured) == 1 else "")
        return paused(0)

    assert run_cells(cells, 1, install, measure) == expected
    assert len(capsys.readouterr().out.splitlines()) == len(cells)
