from __future__ import annotations

import pytest

from services.discovery.core.model import ProbeFailure
from services.discovery.core.scheduling.schedule import PLACES_ASIDE, Pool, ProbePools, Rank, Slot, place_of
from tests.unit.discovery.fleets import REFUSED, TIMED_OUT, key


def pools(size: int = 8) -> ProbePools:
    return ProbePools(dict.fromkeys(Pool, size))


@pytest.mark.parametrize("pool", [Pool.BURST, Pool.PRIMARY])
def test_full_pool_holds_up_no_other(pool: Pool) -> None:
    made = pools()
    for number in range(200):
        made.ask(key(f"hung{number}"), Slot(Pool.SUSPECT, Rank.LEAF))
        made.ask(key(f"frozen{number}"), Slot(Pool.ROUTINE, Rank.LEAF))
    assert made.ask(key("p"), Slot(pool, Rank.PRIMARY))


def test_last_places_of_a_pool_are_kept_for_the_better_ranks() -> None:
    made = pools()
    taken = [made.ask(key(f"r{number}"), Slot(Pool.BURST, Rank.LEAF)) for number in range(200)]
    assert sum(taken) == 6
    assert made.ask(key("s1"), Slot(Pool.BURST, Rank.SOURCE))
    assert not made.ask(key("s2"), Slot(Pool.BURST, Rank.SOURCE))
    assert made.ask(key("p"), Slot(Pool.BURST, Rank.PRIMARY))


def test_free_place_goes_to_the_best_then_to_the_first() -> None:
    made = pools(1)
    assert made.ask(key("a"), Slot(Pool.BURST, Rank.LEAF))
    for name, rank in (("b", Rank.LEAF), ("c", Rank.LEAF), ("p", Rank.PRIMARY)):
        assert not made.ask(key(name), Slot(Pool.BURST, rank))
    order = [made.leave(key(name)) for name in ("a", "p", "b", "c")]
    assert order == [[key("p")], [key("b")], [key("c")], []]


def test_who_waits_may_move_to_a_better_place_but_not_to_a_worse() -> None:
    made = pools(1)
    for pool in (Pool.ROUTINE, Pool.SUSPECT):
        assert made.ask(key(pool.name), Slot(pool, Rank.LEAF))
    assert not made.ask(key("r"), Slot(Pool.ROUTINE, Rank.LEAF))
    assert not made.ask(key("r"), Slot(Pool.SUSPECT, Rank.LEAF))
    assert made.leave(key("SUSPECT")) == []
    assert made.ask(key("r"), Slot(Pool.BURST, Rank.LEAF))
    assert made.leave(key("ROUTINE")) == []


def test_probe_that_takes_long_goes_aside_while_there_is_room_and_the_next_begins() -> None:
    made, leaf = pools(8), Slot(Pool.ROUTINE, Rank.LEAF)
    for number in range(6):
        assert made.ask(key(f"hung{number}"), leaf)
    assert not made.ask(key("next"), leaf)
    assert made.set_aside(key("hung0")) == [key("next")]
    assert made.set_aside(key("hung0")) == [], "it holds no place any more"
    assert made.leave(key("hung0")) == []
    made.ask(key("suspect"), Slot(Pool.SUSPECT, Rank.LEAF))
    assert made.set_aside(key("suspect")) == []
    full = pools(2 * PLACES_ASIDE)
    for number in range(PLACES_ASIDE + 1):
        assert full.ask(key(f"hung{number}"), leaf)
        full.set_aside(key(f"hung{number}"))
    assert full.state(Pool.ROUTINE, {}).running == 1


def test_who_gave_up_waiting_gets_no_place() -> None:
    made = pools(1)
    made.ask(key("a"), Slot(Pool.BURST, Rank.LEAF))
    made.ask(key("b"), Slot(Pool.BURST, Rank.LEAF))
    assert made.leave(key("b")) == []
    assert made.leave(key("a")) == []
    assert made.ask(key("c"), Slot(Pool.BURST, Rank.LEAF))


@pytest.mark.parametrize(
    ("rank", "failure", "slot"),
    [
        pytest.param(Rank.PRIMARY, None, Slot(Pool.PRIMARY, Rank.PRIMARY), id="primary"),
        pytest.param(Rank.PRIMARY, REFUSED, Slot(Pool.PRIMARY, Rank.PRIMARY), id="dead_primary"),
        pytest.param(Rank.PRIMARY, TIMED_OUT, Slot(Pool.PRIMARY, Rank.SOURCE), id="hung_primary"),
        pytest.param(Rank.LEAF, None, Slot(Pool.ROUTINE, Rank.LEAF), id="leaf"),
        pytest.param(Rank.SOURCE, TIMED_OUT, Slot(Pool.SUSPECT, Rank.LEAF), id="hung_source"),
    ],
)
def test_where_a_routine_probe_waits(rank: Rank, failure: ProbeFailure | None, slot: Slot) -> None:
    assert place_of(rank, failure) == slot


def test_oldest_reading_comes_first_whether_or_not_an_instance_has_replicas() -> None:
    made = pools(1)
    assert made.ask(key("runs"), Slot(Pool.ROUTINE, Rank.LEAF))
    waiting = {"middle": (Rank.SOURCE, 20.0), "newest": (Rank.SOURCE, 30.0), "oldest": (Rank.LEAF, 10.0)}
    for name, (rank, read_s) in waiting.items():
        assert not made.ask(key(name), Slot(Pool.ROUTINE, rank, read_s))
    order = [made.leave(key(name)) for name in ("runs", "oldest", "middle", "newest")]
    assert order == [[key("oldest")], [key("middle")], [key("newest")], []]
