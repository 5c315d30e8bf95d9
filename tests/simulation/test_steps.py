"""Rounds that need a particular part of a step: its kills, its fence, or its rescue."""

from typing import Any

import pytest

from lab.sites import Layout
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Agents, Fault
from tests.simulation.rounds import Outcome, play
from tests.simulation.scenario import Event, Scenario

pytestmark = pytest.mark.quick

PAIR = "p@dc1 -> r1@dc2"
OVERRIDING = Layout("overriding", PAIR, Flavor.MARIADB, privileged_clients=True)


def played(layout: Layout, *events: Event, **features: Any) -> Outcome:
    return play(Scenario(1, layout, events, node_count=1, **features))


def has_line(outcome: Outcome, text: str) -> bool:
    return text in outcome.report()


@pytest.mark.parametrize("flavor", Flavor)
def test_applications_commit_after_the_promotion_of_a_replica_with_a_locked_table(flavor: Flavor) -> None:
    # No write arrives between the two, so the lock holds up no applier.
    lock, kill = Event(Fault(Action.BLOCKED_DDL, secondary=True), 1, None, 1), Event(Fault(Action.KILL), 0, None, 1)

    outcome = played(Layout("locked", PAIR, flavor), lock, kill)

    assert not outcome.violations, outcome.report()
    assert has_line(outcome, "dead_primary of p.dc1 -> r1.dc2: succeeded"), outcome.report()


def test_a_fence_binds_clients_that_override_tx_read_only() -> None:
    kill = Event(Fault(Action.KILL), 1, 4, 1)

    # With some seeds, no client writes while the fence is watched, so that the rejoin lifts it.
    outcome = played(OVERRIDING, kill, has_stale_clients=True, overriding_s=20, last_pause_s=30)

    assert not outcome.violations, outcome.report()
    assert outcome.report().count("fence of p.dc1") <= 1, outcome.report()


def test_a_switchover_loses_no_write_of_clients_that_override_tx_read_only() -> None:
    switchover = Event(Fault(Action.SWITCHOVER, secondary=True), 1, None, 1)

    outcome = played(OVERRIDING, switchover, has_stale_clients=True, overriding_s=20, last_pause_s=30)

    assert not outcome.violations, outcome.report()


@pytest.mark.parametrize("flavor", Flavor)
def test_a_rescue_fetches_what_only_the_dead_primary_has(flavor: Flavor) -> None:
    outcome = played(Layout("rescue", PAIR, flavor), Event(Fault(Action.KILL_AHEAD), 1, None, 1), agents=Agents.ALL)

    assert not outcome.violations, outcome.report()
    assert outcome.coverage.counts["steps", "end_rescue"], outcome.report()
    assert has_line(outcome, "succeeded, loss proven_none"), outcome.report()
