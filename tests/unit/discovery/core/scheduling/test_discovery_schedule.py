from copy import replace

import pytest

from services.discovery.core.model import ProbeDepth
from services.discovery.core.scheduling.schedule import MAX_AWAITED_PER_S, MAX_PRIMARIES_PER_S, ProbeIntervals, Schedule
from services.discovery.probe_calls import MAX_FULL_PER_S, ProbeCalls
from services.discovery.settings import DiscoverySettings
from tests.unit.discovery.fleets import instance, key, result
from tests.unit.discovery.watched_fleet import LoopClock

S = 1_000_000_000
A, B = key("a"), key("b")


def schedule(jitter: float = 0.0) -> Schedule:
    return Schedule(ProbeIntervals(5 * S, S, jitter, 15 * S))


def test_what_is_due_comes_out_once_soonest_first() -> None:
    found = schedule()
    found.schedule_at(A, 2 * S)
    found.schedule_at(B, 1 * S)
    assert found.find_next_due_ns() == 1 * S
    assert found.take_due(0, 9) == []
    assert found.take_due(3 * S, 9) == [B, A]
    assert found.take_due(3 * S, 9) == []


def test_later_wish_replaces_the_earlier_one() -> None:
    found = schedule()
    found.schedule_at(A, 1 * S)
    found.schedule_at(A, 9 * S)
    assert found.take_due(5 * S, 9) == []
    assert found.find_next_due_ns() == 9 * S


def test_large_fleet_fills_a_batch_with_probes_that_are_almost_due() -> None:
    fleet, keys = schedule(), [key(f"db{number}") for number in range(1000)]
    for number, server in enumerate(keys):
        fleet.schedule_at(server, S + number * S // 200)
    assert fleet.take_due(S - 1, 100) == []
    assert fleet.take_due(S, 100) == keys[:13]
    assert fleet.take_due(S + S // 10, 10) == keys[13:23]


def test_removed_instance_is_never_due() -> None:
    found = schedule()
    found.schedule_at(A, 1 * S)
    found.remove(A)
    assert found.find_next_due_ns() is None
    assert found.take_due(5 * S, 9) == []


@pytest.mark.parametrize(
    ("chance", "due_ns"),
    [
        pytest.param(0.0, int(4.5 * S), id="soonest"),
        pytest.param(0.5, 5 * S, id="middle"),
        pytest.param(1.0, int(5.5 * S), id="latest"),
    ],
)
def test_polls_are_jittered(chance: float, due_ns: int) -> None:
    found = schedule(jitter=0.1)
    found.schedule_next_probe(A, 0, answered=True, chance=chance)
    assert found.find_next_due_ns() == due_ns


def test_dead_instance_is_probed_soon_then_less_and_less_and_as_before_once_it_answers() -> None:
    found = schedule()
    waits = []
    for _ in range(9):
        found.schedule_next_probe(A, 0, answered=False, chance=0.5)
        waits.append((found.find_next_due_ns() or 0) / S)
    assert waits[:3] == [1.0, 1.5, 2.25]
    assert waits[-1] == 15.0
    found.schedule_next_probe(A, 0, answered=True, chance=0.5)
    assert found.find_next_due_ns() == 5 * S
    found.schedule_next_probe(A, 0, answered=False, chance=0.5)
    assert found.find_next_due_ns() == 1 * S


@pytest.mark.parametrize(("count", "wait_s"), [(1, 1), (4 * MAX_AWAITED_PER_S, 4), (20 * MAX_AWAITED_PER_S, 15)])
def test_silent_members_share_the_probes_of_a_second_up_to_the_back_off(count: int, wait_s: int) -> None:
    silent, members = schedule(), [key(f"r{number}") for number in range(count)]
    for _ in range(10):
        for member in members:
            silent.schedule_next_probe(member, 0, answered=False, chance=0.5, awaited=True)
    assert silent.find_next_due_ns() == wait_s * S


def test_back_off_never_ends_below_the_poll_period() -> None:
    found = Schedule(ProbeIntervals(60 * S, S, 0.0, 15 * S))
    for _ in range(30):
        found.schedule_next_probe(A, 0, answered=False, chance=0.5)
    assert found.find_next_due_ns() == 60 * S


@pytest.mark.parametrize("answered", [True, False], ids=["answering", "dead"])
def test_primary_is_probed_every_second_for_ever(answered: bool) -> None:
    found = schedule()
    for round_ in range(20):
        found.schedule_next_probe(A, round_ * S, answered=answered, chance=0.5, primary=True)
        assert found.find_next_due_ns() == (round_ + 1) * S


def test_intervals_grow_while_probes_start_late_and_are_normal_one_round_after_that() -> None:
    found, fleet, now = schedule(), [key(f"r{number}") for number in range(200)], 0

    def run_round(late_s: int) -> None:
        nonlocal now
        for each in fleet:
            due = found.find_next_due_ns() or 0
            now = due + late_s * S
            found.record_probe_start(each, now)
            found.schedule_next_probe(each, now, answered=True, chance=0.5)

    for each in fleet:
        found.schedule_at(each, 0)
    run_round(late_s=9)
    assert found.stretch == 1, "at the start all are due at once"
    for _ in range(5):
        run_round(late_s=9)
    assert found.stretch > 2
    run_round(late_s=0)
    assert found.stretch == 1


def test_large_fleet_is_probed_once_before_any_of_it_is_probed_again() -> None:
    found, fleet = schedule(), [key(f"r{number}") for number in range(1500)]
    for each in fleet:
        found.schedule_at(each, 0)
    for each in fleet:
        found.schedule_next_probe(each, 0, answered=True, chance=0.5, primary=each == fleet[0])
    assert found.find_next_due_ns() == 4 * S
    found.end_startup(2 * S)
    due = found.take_due(7 * S, len(fleet))
    assert set(due) == set(fleet)


def test_many_primaries_share_the_probes_of_a_second() -> None:
    found, fleet = schedule(), [key(f"p{number}") for number in range(2 * MAX_PRIMARIES_PER_S)]
    for _ in range(2):
        for each in fleet:
            found.schedule_next_probe(each, 0, answered=True, chance=0.5, primary=True)
    assert found.find_next_due_ns() == 2 * S


def test_many_servers_share_the_full_probes_of_a_second() -> None:
    calls = ProbeCalls(DiscoverySettings(), LoopClock(), *(lambda _: None,) * 3)
    fleet = [key(f"r{number}") for number in range(100 * MAX_FULL_PER_S)]
    for each in fleet:
        calls.note(replace(result(instance(each.host)), depth=ProbeDepth.FULL))
    assert [calls.routine_depth(fleet[0], at_s * S) for at_s in (90, 101)] == [ProbeDepth.ROUTINE, ProbeDepth.FULL]


def test_new_channel_is_read_fully_even_if_it_has_the_source_of_an_earlier_one() -> None:
    calls = ProbeCalls(DiscoverySettings(), LoopClock(), *(lambda _: None,) * 3)
    calls.note(replace(result(instance("a", "p")), depth=ProbeDepth.FULL))
    calls.note(replace(result(instance("a")), depth=ProbeDepth.ROUTINE))
    assert calls.routine_depth(key("a"), S) is ProbeDepth.ROUTINE
    calls.note(replace(result(instance("a", "p")), depth=ProbeDepth.ROUTINE))
    assert calls.routine_depth(key("a"), S) is ProbeDepth.FULL


def test_source_is_read_fully_once_if_it_refuses_a_replica_for_its_offline_mode() -> None:
    calls = ProbeCalls(DiscoverySettings(), StoppedClock(), *(lambda _: None,) * 3)
    replica = instance("a", "p")
    refused = replace(replica, channels=(replace(replica.channels[0], io_errno=3032),))
    for server, expected in [(replica, ProbeDepth.ROUTINE), (refused, ProbeDepth.FULL), (refused, ProbeDepth.ROUTINE)]:
        calls.note(replace(result(instance("p"), at_s=1), depth=ProbeDepth.FULL))
        calls.note(replace(result(server), depth=ProbeDepth.ROUTINE))
        assert calls.routine_depth(key("p"), S) is expected


class StoppedClock:
    def boottime_ns(self) -> int:
        return 0
