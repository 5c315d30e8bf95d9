"""When a statement may be sent under the lease, and when not."""

from contextlib import nullcontext
from datetime import timedelta
from typing import Any, Final

import pytest

from services.recovery.core.model.errors import HoldOver, LeaseLost
from services.recovery.core.procedures.engine.lease import (
    MARGIN_NS,
    LeaseGuard,
    LeaseState,
    add_clock_drift_ns,
    why_statement_refused,
)

MS: Final = 1_000_000
PINNED: Final = LeaseState(token=41, lease_seq=3, valid_until_ns=1000 * MS, boot_id="here")


def ask(state: LeaseState | None = PINNED, **facts: Any) -> str:
    return why_statement_refused(
        state, PINNED, **{"boot_id": "here", "now_ns": 800 * MS, "timeout_ns": 100 * MS, **facts}
    )


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param({}, id="fits"),
        pytest.param({"timeout_ns": 200 * MS - MARGIN_NS - 1}, id="fits by a nanosecond"),
        pytest.param({"timeout_ns": 900 * MS, "hold_until_ns": 1700 * MS + 1}, id="fits the hold"),
    ],
)
def test_statement_is_allowed_when_it(facts: dict[str, Any]) -> None:
    assert ask(**facts) == ""


@pytest.mark.parametrize(
    ("state", "facts", "reason"),
    [
        pytest.param(None, {}, "lost", id="lost"),
        pytest.param(LeaseState(42, 3, 1000 * MS, "here"), {}, "token 42", id="another token"),
        pytest.param(LeaseState(41, 4, 1000 * MS, "here"), {}, "expired after", id="lapsed in between"),
        pytest.param(LeaseState(41, 3, 1000 * MS, "there"), {}, "another host", id="clock of another host"),
        pytest.param(PINNED, {"boot_id": "rebooted"}, "another host", id="clock of another boot"),
        pytest.param(PINNED, {"timeout_ns": 200 * MS - MARGIN_NS}, "no hold", id="ends with the margin"),
        pytest.param(PINNED, {"now_ns": 1000 * MS - MARGIN_NS, "timeout_ns": 0}, "has expired", id="within the margin"),
        pytest.param(
            PINNED,
            {"now_ns": 1001 * MS, "hold_until_ns": 9000 * MS},
            "has expired",
            id="a hold is no lease at the start",
        ),
        pytest.param(
            PINNED, {"timeout_ns": 900 * MS, "hold_until_ns": 1700 * MS}, "end of its hold", id="outlasts the hold"
        ),
    ],
)
def test_statement_is_refused_when_the_lease_is(state: LeaseState | None, facts: dict[str, Any], reason: str) -> None:
    assert reason in ask(state, **facts)


def test_guard_sees_the_lease_as_it_is_at_the_moment_of_the_check() -> None:
    state: list[LeaseState | None] = [PINNED]
    guard = LeaseGuard(lambda: state[0], PINNED, "here", lambda: 900 * MS)
    guard.check(10 * MS)
    state[0] = None
    with pytest.raises(LeaseLost, match="lost"):
        guard.check(10 * MS)


@pytest.mark.parametrize(
    ("state", "now_ms", "reason"),
    [
        pytest.param(PINNED, 999, "", id="lasts to its last moment"),
        pytest.param(PINNED, 1000, "has expired", id="ran out"),
        pytest.param(None, 800, "lost", id="lost"),
        pytest.param(LeaseState(41, 4, 2000 * MS, "here"), 800, "expired after", id="lapsed and came back"),
        pytest.param(LeaseState(42, 3, 2000 * MS, "here"), 800, "token 42", id="another token"),
    ],
)
def test_work_must_stop_when_the_lease_it_began_under(state: LeaseState | None, now_ms: int, reason: str) -> None:
    guard = LeaseGuard(lambda: state, PINNED, "here", lambda: now_ms * MS)
    assert reason in guard.why_lost()
    assert bool(guard.why_lost()) == bool(reason)


def test_slow_server_ends_its_step_and_not_the_recovery() -> None:
    now_ms = [900]
    guard = LeaseGuard(lambda: PINNED, PINNED, "here", lambda: now_ms[0] * MS).for_step(9000 * MS)
    guard.check(5000 * MS)
    with pytest.raises(HoldOver, match="end of its hold"):
        guard.check(8200 * MS)
    now_ms[0] = 1000  # It may still be extended, but allows nothing now.
    with pytest.raises(LeaseLost) as lost:
        guard.check(8200 * MS)
    assert not isinstance(lost.value, HoldOver)


def test_lease_that_is_handed_over_is_good_for_the_step_that_runs() -> None:
    draining = LeaseState(41, 3, 1000 * MS, "here", draining=True)
    guard = LeaseGuard(lambda: draining, PINNED, "here", lambda: 800 * MS)
    assert guard.draining
    guard.check(100 * MS)


def test_hold_of_another_host_is_stretched_by_what_clocks_may_differ() -> None:
    assert add_clock_drift_ns(timedelta(seconds=99)) == 101_000 * MS


@pytest.mark.parametrize(
    ("newer", "waits_ms", "refused"),
    [
        pytest.param(LeaseState(41, 3, 1500 * MS, "here"), 10, "", id="extended"),
        pytest.param(PINNED, 3010, "has expired", id="never extended"),
        pytest.param(LeaseState(41, 4, 1500 * MS, "here"), 10, "expired after", id="lapsed"),
        pytest.param(None, 10, "lost", id="lost"),
    ],
)
def test_check_waits_for_a_late_extension_only(newer: LeaseState | None, waits_ms: int, refused: str) -> None:
    now_ms = began_ms = 1001

    def pause() -> bool:
        nonlocal now_ms
        now_ms += 10
        return True

    guard = LeaseGuard(lambda: PINNED if now_ms == began_ms else newer, PINNED, "here", lambda: now_ms * MS, pause)
    with pytest.raises(LeaseLost, match=refused) if refused else nullcontext():
        guard.check(0)
    assert now_ms - began_ms == waits_ms
