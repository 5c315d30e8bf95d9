"""When enough nodes see what a recovery is meant for."""

import pytest

from services.shared.registry.observers import Observation, Observer, ObserverStanding
from services.shared.registry.policy import WithoutObservers

A, D, B, S = ObserverStanding.AGREES, ObserverStanding.DIFFERS, ObserverStanding.BLIND, ObserverStanding.SILENT
ACT, WAIT = WithoutObservers.ACT, WithoutObservers.WAIT


def observation(*standings: ObserverStanding, waiting: bool = False) -> Observation:
    """Return nodes that stand like this."""
    return Observation([Observer(f"node{n}", each) for n, each in enumerate(standings, start=1)], waiting)


@pytest.mark.parametrize(
    ("standings", "asked", "without", "waiting", "held"),
    [
        pytest.param([A], None, None, True, False, id="alone"),
        pytest.param([A, S], None, None, True, False, id="two-nodes-have-no-majority-to-spare"),
        pytest.param([A, A, S], None, None, True, False, id="majority"),
        pytest.param([A, S, S], None, None, True, True, id="too-few-so-far"),
        pytest.param([A, S, S], None, None, False, False, id="the-others-say-nothing"),
        pytest.param([A, B, S], None, None, False, False, id="the-others-are-cut-off-themselves"),
        pytest.param([A, D, S], None, None, False, True, id="one-sees-something-else"),
        pytest.param([A, A, D], None, WAIT, False, False, id="outvoted"),
        pytest.param([A, A, A, S, S], None, WAIT, False, False, id="three-of-five"),
        pytest.param([A, A, S, S, S], None, WAIT, True, True, id="two-of-five"),
        pytest.param([A, S, S], None, WAIT, False, True, id="policy-waits"),
        pytest.param([A, D, D], None, ACT, False, False, id="policy-acts"),
        pytest.param([A, D, D], None, ACT, True, True, id="policy-acts-after-the-wait"),
        pytest.param([A, D, D], 1, WAIT, True, False, id="one-is-enough"),
        pytest.param([A, A, S], 3, WAIT, False, True, id="all-are-asked-for"),
        pytest.param([A], 2, WAIT, False, True, id="more-than-there-are"),
        pytest.param([], None, None, False, False, id="nobody-is-counted"),
        pytest.param([], 2, WAIT, False, True, id="nobody-is-counted-and-two-are-asked-for"),
    ],
)
def test_enough_must_see_it(
    standings: list[ObserverStanding], asked: int | None, without: WithoutObservers | None, waiting: bool, held: bool
) -> None:
    reason = observation(*standings, waiting=waiting).reason_to_wait(asked, without)
    assert bool(reason) is held


def test_what_holds_back_names_each_node() -> None:
    reason = observation(A, D, S).reason_to_wait(None, WAIT)
    assert reason.startswith(
        "1 of 3 nodes see the failure, 2 are required: node1 agrees, node2 differs, node3 silent; start it"
    )
