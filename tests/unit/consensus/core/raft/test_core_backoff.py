"""E14: timers grow after repeated timeouts, and shrink again. `backoff_checks` has the scenarios with mutants."""

import pytest

from services.consensus.core.raft.backoff import STABLE_NS, Backoff
from services.consensus.core.raft.model import MILLISECOND, CoreSettings
from tests.consensus.raft_simulation.backoff_checks import LAN, MEMBERS, SECOND, leader_of, led_group, run

WAN = CoreSettings(1, 200 * MILLISECOND, 1200 * MILLISECOND, 2400 * MILLISECOND)


@pytest.mark.parametrize(
    ("settings", "pause_ns", "expected_ms"),
    [
        pytest.param(LAN, 10 * SECOND, [300, 600, 1200, 2400, 2400], id="lan"),
        pytest.param(WAN, 10 * SECOND, [1200, 2400, 4800, 4800, 4800], id="wan"),
        pytest.param(LAN, 100 * MILLISECOND, [300] * 5, id="within-one-election"),
        pytest.param(LAN, STABLE_NS, [300] * 5, id="far-apart"),
    ],
)
def test_election_timeout_after_each_timeout(settings: CoreSettings, pause_ns: int, expected_ms: list[int]) -> None:
    backoff, actual_ms = Backoff(settings), []
    for now in range(0, 5 * pause_ns, pause_ns):
        backoff.decay(now)
        actual_ms.append(backoff.timed_out(now).election_min // MILLISECOND)
    assert actual_ms == expected_ms
    assert backoff.decay(now + 3 * STABLE_NS) == settings


def test_crashes_of_leaders_and_a_long_isolation_do_not_slow_elections_down() -> None:
    script = led_group()
    for _ in range(6):
        leader = leader_of(script)
        links = " ".join(f"{member}->{leader}" for member in MEMBERS if member != leader)
        run(script, f"crash {leader}", f"break {links}", "idle 1500", f"restart {leader}", "idle 500")
    run(script, f"cut {leader}", "idle 5000")
    assert [script.seat(member).core.backoff_ns for member in MEMBERS] == [0, 0, 0]


def test_only_voter_has_a_longer_lease_once_its_promise_is_durable() -> None:
    script = run(led_group(1), "disk 1 hold", *("wait 1000", "tick 1") * 2, "tick 1")
    short = script.seat(1).core.status().lease.valid_until
    assert run(script, "disk 1 release", "tick 1").seat(1).core.status().lease.valid_until > short


def test_lease_does_not_lapse_during_a_long_overload() -> None:
    links = " ".join(f"{sender}->{receiver}" for sender in MEMBERS for receiver in MEMBERS)
    slow_step = ("wait 400", f"deliver {links}", "tick 1 2 3")
    script = run(led_group(), *slow_step * 100)
    leader = script.seat(leader_of(script)).core
    before = leader.status().lease
    run(script, *slow_step * 500)
    assert leader.status().lease.seq == before.seq
