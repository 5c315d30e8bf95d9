"""E14: timers grow after repeated timeouts, and shrink again; leases stay within the promises of the voters."""

from __future__ import annotations

import pytest

from services.consensus.core.raft.backoff import STABLE_NS, Backoff
from services.consensus.core.raft.model import MILLISECOND, CoreSettings, RaftRole
from tests.unit.consensus.core_script import Script

LAN = CoreSettings(1)
WAN = CoreSettings(1, 200 * MILLISECOND, 1200 * MILLISECOND, 2400 * MILLISECOND)
SECOND = 1000 * MILLISECOND
MEMBERS = (1, 2, 3)
LAPSE = ("idle 700", "wait 60", "tick 1", "deliver 1->2", "wait 230", "deliver")
"""The responses to a heartbeat arrive after the end of the lease, but before the leader steps down."""


def run(script: Script, *commands: str) -> Script:
    for command in commands:
        script.run(command)
    return script


def led_group(size: int = 3) -> Script:
    return run(Script(), f"group {size}", "campaign 1", "deliver")


def leader_of(script: Script) -> int:
    (leader,) = (member for member in MEMBERS if script.seat(member).core.status().role is RaftRole.LEADER)
    return leader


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


def test_group_whose_messages_outlast_the_election_timeout_keeps_a_leader_with_a_lease() -> None:
    links = " ".join(f"{sender}->{receiver}" for sender in MEMBERS for receiver in MEMBERS)
    slow_step = ("wait 400", f"deliver {links}", "tick 1 2 3")
    script = run(led_group(), *slow_step * 100)
    before = script.seat(leader_of(script)).core.status().lease
    after = run(script, *slow_step * 25).seat(leader_of(script)).core.status().lease
    assert after.seq == before.seq
    assert after.valid_until == before.valid_until + 10 * SECOND


def test_crashes_of_leaders_and_a_long_isolation_do_not_slow_elections_down() -> None:
    script = led_group()
    for _ in range(6):
        leader = leader_of(script)
        links = " ".join(f"{member}->{leader}" for member in MEMBERS if member != leader)
        run(script, f"crash {leader}", f"break {links}", "idle 1500", f"restart {leader}", "idle 500")
    run(script, f"cut {leader}", "idle 5000")
    assert [script.seat(member).core.backoff_ns for member in MEMBERS] == [0, 0, 0]


def test_longer_lease_waits_until_the_longer_promise_of_the_leader_is_durable() -> None:
    script = run(led_group(), *LAPSE, "disk 1 hold", *LAPSE)
    leader = script.seat(1)
    assert leader.core.settings.election_min == 2 * LAN.election_min
    before = leader.core.status().lease
    run(script, "idle 130")
    assert leader.core.status().lease == before
    run(script, "disk 1 release", "deliver")
    assert leader.core.status().lease.valid_until > before.valid_until + LAN.election_min
    assert {script.seat(member).hard_state.promise_max_ns for member in MEMBERS} == {2 * LAN.election_min}


def test_only_voter_has_a_longer_lease_once_its_promise_is_durable() -> None:
    script = run(led_group(1), "disk 1 hold", *("wait 1000", "tick 1") * 2, "tick 1")
    short = script.seat(1).core.status().lease.valid_until
    assert run(script, "disk 1 release", "tick 1").seat(1).core.status().lease.valid_until > short


def test_leader_keeps_its_longer_promise_while_responses_to_longer_requests_may_arrive() -> None:
    script = run(led_group(), *LAPSE, *LAPSE)
    leader = script.seat(1)
    while leader.core.backoff_ns:
        run(script, "deliver", "wait 130", "tick 1", "wait 130", "tick 1")
    promise_until = leader.core.status().promise_until
    assert run(script, "deliver").seat(1).core.status().lease.valid_until <= promise_until
    assert leader.hard_state.promise_max_ns == 2 * LAN.election_min
    run(script, "idle 1000")
    assert {script.seat(member).hard_state.promise_max_ns for member in MEMBERS} == {LAN.election_min}
