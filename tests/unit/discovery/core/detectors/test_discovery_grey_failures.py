"""Servers that respond and yet do not do their work."""

import asyncio
from collections.abc import Sequence
from copy import replace
from datetime import timedelta

import pytest

from services.discovery.core.detectors.grey_failures import (
    LatencyTrend,
    build_grey_state,
    classify_test_write,
    record_test_write,
)
from services.discovery.core.model import DirectoryEntry, ProbeFailure
from services.discovery.settings import DiscoverySettings
from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind, Reading, ReadingGap
from services.shared.topology.role import Role
from services.shared.topology.server import GreyState, ServerSettings, WriteProbeState
from tests.unit.discovery.fleets import at, instance, key, recorded, uuid
from tests.unit.discovery.watched_fleet import ScriptedRunner, Watched, run_virtually, settings_for

SLOW = timedelta(milliseconds=500)
MS = timedelta(milliseconds=1)


@pytest.mark.parametrize(
    ("number", "took", "state", "fails"),
    [
        pytest.param(None, 2 * MS, WriteProbeState.OK, False, id="written"),
        pytest.param(None, 900 * MS, WriteProbeState.SLOW, False, id="written_slowly"),
        pytest.param(0, 900 * MS, WriteProbeState.BLOCKED, True, id="no_answer"),
        pytest.param(1205, 900 * MS, WriteProbeState.BLOCKED, True, id="waits_for_a_lock"),
        pytest.param(1021, MS, WriteProbeState.DISK_FULL, True, id="disk_full"),
        pytest.param(1114, MS, WriteProbeState.DISK_FULL, True, id="table_full"),
        pytest.param(1036, MS, WriteProbeState.READ_ONLY_FILE_SYSTEM, True, id="read_only_files"),
        pytest.param(1290, MS, WriteProbeState.READ_ONLY, False, id="read_only_server"),
        pytest.param(1142, MS, WriteProbeState.FAILED, True, id="anything_else"),
    ],
)
def test_write_probe_is_told_by_number(
    number: int | None, took: timedelta, state: WriteProbeState, *, fails: bool
) -> None:
    assert classify_test_write(number, took, SLOW) is state
    after = record_test_write(GreyState(), number, took, SLOW, at(0))
    assert (after.write_state, after.error_number) == (state, number or 0)
    assert Instance(key("p"), grey=after).fails_writes is fails


def test_writes_that_go_well_are_not_a_change_each() -> None:
    first = record_test_write(GreyState(), None, MS, SLOW, at(0))
    assert record_test_write(first, None, 2 * MS, SLOW, at(30)) is first
    later = record_test_write(first, None, 2 * MS, SLOW, at(61))
    assert (later.last_write_time, later.write_latency) == (at(61), 2 * MS)
    failed = record_test_write(first, 1021, MS, SLOW, at(1))
    assert failed.last_write_time == at(0)  # It tells since when nothing was written.


def trend_of(*latencies_ms: float) -> LatencyTrend:
    trend = LatencyTrend()
    for latency in latencies_ms:
        trend = trend.with_latency(latency * MS)
    return trend


@pytest.mark.parametrize(
    ("latencies", "rising"),
    [
        pytest.param([2] * 100, False, id="as_ever"),
        pytest.param([2] * 100 + [300], True, id="one_that_is_far_slower"),
        pytest.param([2] * 100 + [20] * 10, False, id="slower_and_still_quick"),
        pytest.param([2] * 5 + [300], False, id="too_few_to_tell"),
        pytest.param([200] * 100, False, id="always_slow"),
        pytest.param([2] * 100 + [300] * 5 + [2] * 20, False, id="slow_for_a_while"),
    ],
)
def test_latency_is_compared_with_what_it_was(latencies: list[float], rising: bool) -> None:
    assert trend_of(*latencies).rising is rising
    assert (build_grey_state(instance("p"), None, trend_of(*latencies)) is not None) is rising


FULL = replace(instance("p"), settings=ServerSettings(max_connections=100), connection_count=99)


@pytest.mark.parametrize(
    ("seen", "full"),
    [
        pytest.param(FULL, True, id="next_to_no_connection_is_free"),
        pytest.param(replace(FULL, connection_count=50), False, id="half"),
        pytest.param(replace(FULL, connection_count=None), False, id="not_read"),
        pytest.param(replace(FULL, settings=None), False, id="limit_unknown"),
        pytest.param(
            replace(instance("p"), reading=Reading(failure_kind=FailureKind.SATURATED)), True, id="it_takes_no_more"
        ),
        pytest.param(replace(instance("p"), reading=Reading(failure_kind=FailureKind.TIMEOUT)), False, id="it_hangs"),
    ],
)
def test_server_that_is_full_is_told_from_one_that_is_dead(seen: Instance, full: bool) -> None:
    assert (build_grey_state(seen, None, None) == GreyState(saturated=True)) is full


def with_writes(fleet: Sequence[Instance]) -> DiscoverySettings:
    return settings_for(*fleet, write_probe_table="primacy.written")


def test_only_primaries_that_take_writes_are_written_to() -> None:
    async def work() -> None:
        runner = ScriptedRunner()
        fleet = (instance("p"), instance("r1", "p"), instance("r2", "p", read_only=False))
        async with Watched(*fleet, settings=with_writes(fleet), writes=runner) as watched:
            await asyncio.sleep(3)
            assert set(runner.asked) == {key("p")}
            grey = watched.topology.instances[key("p")].grey
            assert grey is not None
            assert grey.write_state is WriteProbeState.OK
            runner.gaps = (ReadingGap("write_probe", 1021, "disk full"),)
            await asyncio.sleep(3)
            assert watched.topology.instances[key("p")].fails_writes
            watched.prober.answers[key("p")] = instance("p", read_only=True)
            await asyncio.sleep(6)
            runner.asked.clear()
            await asyncio.sleep(6)
            assert runner.asked == []

    run_virtually(work())


def test_former_primary_that_comes_back_writable_is_not_written_to() -> None:
    async def work() -> None:  # Its successor would lack the write.
        runner = ScriptedRunner()
        fleet = (instance("old"), instance("p"), instance("r1", "p"))
        async with Watched(*fleet, settings=with_writes(fleet), writes=runner) as watched:
            watched.topology.set_directory(
                [DirectoryEntry("c", "", uuid("p"), 2, recorded(p=Role.PRIMARY, old=Role.DEPOSED))], at(0)
            )
            runner.asked.clear()
            await asyncio.sleep(6)
            assert set(runner.asked) == {key("p")}

    run_virtually(work())


def test_co_primaries_that_take_writes_are_both_written_to() -> None:
    async def work() -> None:
        runner = ScriptedRunner()
        fleet = (instance("a", "b", read_only=False), instance("b", "a", read_only=False))
        async with Watched(*fleet, settings=with_writes(fleet), writes=runner):
            await asyncio.sleep(6)
            assert set(runner.asked) == {key("a"), key("b")}

    run_virtually(work())


def test_nothing_is_written_unless_the_operator_names_a_table() -> None:
    async def work() -> None:
        runner = ScriptedRunner()
        async with Watched(instance("p"), writes=runner):
            await asyncio.sleep(10)
            assert runner.asked == []

    run_virtually(work())


@pytest.mark.parametrize("table", ["writes", "a.b.c", "a.`b`", "a.b; DROP TABLE x", "a. b"])
def test_table_that_is_no_name_is_refused(table: str) -> None:
    with pytest.raises(ValueError, match="must be schema"):
        DiscoverySettings.model_validate({"node": "n1", "write_probe_table": table})


def test_saturated_server_is_alive(  # A burst upon it must not take it for dead.
) -> None:
    async def work() -> None:
        async with Watched(instance("p"), instance("r1", "p")) as watched:
            watched.prober.answers[key("p")] = ProbeFailure(FailureKind.SATURATED, 1040, "Too many connections")
            await asyncio.sleep(10)
            primary = watched.topology.instances[key("p")]
            assert primary.grey == GreyState(saturated=True)
            assert primary.suspicion is not None
            assert [one.error_number for one in primary.suspicion.evidence if one.observer is None] == [1040]

    run_virtually(work())
