"""Wall time that never jumps."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from services.shared.runtime.clock import ForwardClock, SteadyClock

START = datetime(2026, 11, 21, 12, tzinfo=UTC)


class Hands:
    """Boot time and wall time, as a test moves them."""

    def __init__(self, kind: type[SteadyClock] = SteadyClock) -> None:
        self.boot_ns = 7_000_000_000
        self.wall = START
        self.clock = kind(lambda: self.boot_ns, lambda: self.wall)

    def pass_time(self, seconds: float, *, step_s: float = 0) -> datetime:
        self.boot_ns += int(seconds * 1e9)
        self.wall += timedelta(seconds=seconds + step_s)
        return self.clock.utc_now()


def test_runs_with_the_wall_clock() -> None:
    hands = Hands()
    assert hands.pass_time(0) == START
    assert hands.pass_time(2.5) == START + timedelta(seconds=2.5)


@pytest.mark.parametrize("step_s", [pytest.param(-3600, id="backward"), pytest.param(3600, id="forward")])
def test_a_step_of_the_wall_clock_moves_no_span(step_s: float) -> None:
    hands = Hands()
    before = hands.pass_time(1)
    span = hands.pass_time(10, step_s=step_s) - before
    assert timedelta(seconds=9.5) <= span <= timedelta(seconds=10.5)


@pytest.mark.parametrize("step_s", [pytest.param(-2, id="backward"), pytest.param(2, id="forward")])
def test_draws_nearer_to_the_wall_clock_until_it_is_there(step_s: float) -> None:
    hands = Hands()
    hands.pass_time(0, step_s=step_s)
    times = [hands.pass_time(1) for _ in range(60)]
    assert times == sorted(times)
    assert times[-1] == hands.wall
    assert times[10] != START + timedelta(seconds=11 + step_s)


def test_forward_clock_follows_a_step_forward_at_once_and_never_goes_back() -> None:
    hands = Hands(ForwardClock)
    stepped = hands.pass_time(1, step_s=47)
    assert stepped == hands.wall
    assert hands.pass_time(1, step_s=-47) - stepped == timedelta(seconds=0.95)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="after a step back, discovery's clock is ahead")
def test_probe_is_dated_before_a_later_change_after_a_step_back() -> None:
    hands = Hands(ForwardClock)
    probe_time = hands.pass_time(1, step_s=-47)
    hands.pass_time(1)
    assert probe_time < hands.wall  # Recovery dates a change by the wall clock.
