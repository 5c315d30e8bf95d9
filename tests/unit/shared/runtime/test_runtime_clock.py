"""The steady clock and the wall clock."""

from datetime import UTC, datetime, timedelta

import pytest

from services.shared.registry.items import moment
from services.shared.runtime.clock import from_wall, to_wall, utc_now, wall_clock_step, wall_now
from tests.support.stepped_system import stepped_system


def test_both_clocks_show_the_time_of_the_host() -> None:
    tolerance = timedelta(milliseconds=2)
    before, steady, wall, after = datetime.now(UTC), utc_now(), wall_now(), datetime.now(UTC)
    assert before - tolerance <= steady <= wall <= after + tolerance


def test_error_of_a_measurement_is_no_step() -> None:
    assert {wall_clock_step() for _ in range(10_000)} == {timedelta()}


@pytest.mark.parametrize("step_s", [-86_400, -47, 0.25, 47, 86_400])
def test_probe_is_dated_before_a_later_change_after_a_step(step_s: float) -> None:
    with stepped_system() as system:
        probe_time = utc_now()
        system.pass_time(1, step_s=step_s)
        assert utc_now() - probe_time == timedelta(seconds=1)
        assert wall_now() - probe_time == timedelta(seconds=1 + step_s)


def test_times_are_shown_by_the_wall_clock() -> None:
    with stepped_system() as system:
        system.pass_time(0, step_s=-3600)
        noon = datetime(2026, 1, 31, 12, tzinfo=UTC)
        assert moment(noon) == "2026-01-31 11:00:00 UTC"
        assert from_wall(to_wall(noon)) == noon
        for never in (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)):
            assert to_wall(never) == from_wall(never) == never
