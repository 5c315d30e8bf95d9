import pytest

from services.discovery.core.model import ProbeFailure
from services.discovery.core.scheduling.schedule import (
    MAX_SET_ASIDE,
    Pool,
    ProbePools,
    ProbePriority,
    Rank,
    prioritize_probe,
)
from tests.unit.discovery.fleets import REFUSED, TIMED_OUT, key


def pools(size: int = 8) -> ProbePools:
    return ProbePools(dict.fromkeys(Pool, size))


@pytest.mark.parametrize("pool", [Pool.BURST, Pool.PRIMARY])
def test_full_pool_holds_up_no_other(pool: Pool) -> None:
    made = pools()
    for number in range(200):
        made.request_slot(key(f"hung{number}"), ProbePriority(Pool.SUSPECT, Rank.LEAF))
        made.request_slot(key(f"frozen{number}"), ProbePriority(Pool.ROUTINE, Rank.LEAF))
    assert made.request_slot(key("p"), ProbePriority(pool, Rank.PRIMARY))


def test_last_places_of_a_pool_are_kept_for_the_better_ranks() -> None:
    made = pools()
    taken = [made.request_slot(key(f"r{number}"), ProbePriority(Pool.BURST, Rank.LEAF)) for number in range(200)]
    assert sum(taken) == 6
    assert made.request_slot(key("s1"), ProbePriority(Pool.BURST, Rank.SOURCE))
    assert not made.request_slot(key("s2"), ProbePriority(Pool.BURST, Rank.SOURCE))
    assert made.request_slot(key("p"), ProbePriority(Pool.BURST, Rank.PRIMARY))


def test_free_place_goes_to_the_best_then_to_the_first() -> None:
    made = pools(1)
    assert made.request_slot(key("a"), ProbePriority(Pool.BURST, Rank.LEAF))
    for name, rank in (("b", Rank.LEAF), ("c", Rank.LEAF), ("p", Rank.PRIMARY)):
        assert not made.request_slot(key(name), ProbePriority(Pool.BURST, rank))
    order = [made.release_slot(key(name)) for name in ("a", "p", "b", "c")]
    assert order == [[key("p")], [key("b")], [key("c")], []]


def test_who_waits_may_move_to_a_better_place_but_not_to_a_worse() -> None:
    made = pools(1)
    for pool in (Pool.ROUTINE, Pool.SUSPECT):
        assert made.request_slot(key(pool.name), ProbePriority(pool, Rank.LEAF))
    assert not made.request_slot(key("r"), ProbePriority(Pool.ROUTINE, Rank.LEAF))
    assert not made.request_slot(key("r"), ProbePriority(Pool.SUSPECT, Rank.LEAF))
    assert made.release_slot(key("SUSPECT")) == []
    assert made.request_slot(key("r"), ProbePriority(Pool.BURST, Rank.LEAF))
    assert made.release_slot(key("ROUTINE")) == []


def test_probe_that_takes_long_goes_aside_while_there_is_room_and_the_next_begins() -> None:
    made, leaf = pools(8), ProbePriority(Pool.ROUTINE, Rank.LEAF)
    for number in range(6):
        assert made.request_slot(key(f"hung{number}"), leaf)
    assert not made.request_slot(key("next"), leaf)
    assert made.set_aside(key("hung0")) == [key("next")]
    assert made.set_aside(key("hung0")) == [], "it holds no place any more"
    assert made.release_slot(key("hung0")) == []
    made.request_slot(key("suspect"), ProbePriority(Pool.SUSPECT, Rank.LEAF))
    assert made.set_aside(key("suspect")) == []
    full = pools(2 * MAX_SET_ASIDE)
    for number in range(MAX_SET_ASIDE + 1):
        assert full.request_slot(key(f"hung{number}"), leaf)
        full.set_aside(key(f"hung{number}"))
    assert full.get_state(Pool.ROUTINE, {}).running == 1


def test_who_gave_up_waiting_gets_no_place() -> None:
    made = pools(1)
    made.request_slot(key("a"), ProbePriority(Pool.BURST, Rank.LEAF))
    made.request_slot(key("b"), ProbePriority(Pool.BURST, Rank.LEAF))
    assert made.release_slot(key("b")) == []
    assert made.release_slot(key("a")) == []
    assert made.request_slot(key("c"), ProbePriority(Pool.BURST, Rank.LEAF))


@pytest.mark.parametrize(
    ("rank", "failure", "slot"),
    [
        pytest.param(Rank.PRIMARY, None, ProbePriority(Pool.PRIMARY, Rank.PRIMARY), id="primary"),
        pytest.param(Rank.PRIMARY, REFUSED, ProbePriority(Pool.PRIMARY, Rank.PRIMARY), id="dead_primary"),
        pytest.param(Rank.PRIMARY, TIMED_OUT, ProbePriority(Pool.PRIMARY, Rank.SOURCE), id="hung_primary"),
        pytest.param(Rank.LEAF, None, ProbePriority(Pool.ROUTINE, Rank.LEAF), id="leaf"),
        pytest.param(Rank.SOURCE, TIMED_OUT, ProbePriority(Pool.SUSPECT, Rank.LEAF), id="hung_source"),
    ],
)
def test_where_a_routine_probe_waits(rank: Rank, failure: ProbeFailure | None, slot: ProbePriority) -> None:
    assert prioritize_probe(rank, failure) == slot


def test_oldest_reading_comes_first_whether_or_not_an_instance_has_replicas() -> None:
    made = pools(1)
    assert made.request_slot(key("runs"), ProbePriority(Pool.ROUTINE, Rank.LEAF))
    waiting = {"middle": (Rank.SOURCE, 20.0), "newest": (Rank.SOURCE, 30.0), "oldest": (Rank.LEAF, 10.0)}
    for name, (rank, read_s) in waiting.items():
        assert not made.request_slot(key(name), ProbePriority(Pool.ROUTINE, rank, read_s))
    order = [made.release_slot(key(name)) for name in ("runs", "oldest", "middle", "newest")]
    assert order == [[key("oldest")], [key("middle")], [key("newest")], []]
