"""Ordinary months are what the installation page describes, and skipped time disturbs nothing."""

import asyncio
from copy import replace

import pytest

from services.shared.topology.server import Flavor
from tests.faults.claims import Violation
from tests.faults.plan import Action, Fault
from tests.simulation.checker.limits import Obstacle
from tests.simulation.fleet import Fleet
from tests.simulation.incidents import HAZARDS
from tests.simulation.rounds import play
from tests.simulation.scenario import AN_HOUR_S, Day, Event, Scenario, draw


def month(flavor: Flavor = Flavor.MYSQL) -> Scenario:
    drawn = draw(0, day=Day.ORDINARY)
    return replace(drawn, layout=replace(drawn.layout, flavor=flavor), events=(), node_count=1)


@pytest.mark.quick
def test_half_of_the_seeds_have_no_policy_and_at_most_two_faults_at_a_time() -> None:
    months = [scenario for scenario in map(draw, range(100)) if scenario.day is Day.ORDINARY]

    assert len(months) == 50
    assert all(scenario.has_default_durability and not scenario.layout.fleet_policy for scenario in months)
    assert {len(events) for scenario in months for events in scenario.incidents} == {1, 2}


@pytest.mark.quick
@pytest.mark.parametrize("flavor", Flavor)
def test_a_skip_changes_no_server_and_leaves_no_alarm(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        fleet.world.operations.clear()
        fleet.world.loop.skip(400 * AN_HOUR_S)
        await asyncio.sleep(6)
        assert fleet.checker.is_healthy(fleet.clusters[0], fleet.nodes[0])

    outcome = play(month(flavor), script=script)

    assert (outcome.violations, outcome.operations) == ({}, {}), outcome.report()
    assert outcome.longest_outage_s < 1


def test_an_outage_without_an_outside_cause_is_a_violation() -> None:
    async def script(fleet: Fleet) -> None:
        await asyncio.sleep(10)
        fleet.clusters[0].members[0].variables.read_only = True  # As after a needless fence.
        await asyncio.sleep(4)

    assert "without primacy" in play(month(), script=script).violations[Violation.NO_COMMITS]


def test_an_outage_beside_an_obstacle_has_a_bound() -> None:
    async def script(fleet: Fleet) -> None:
        primary, *replicas = fleet.clusters[0].members
        for replica in replicas:
            replica.channel.busy_until_s = fleet.world.now_s + AN_HOUR_S
        await asyncio.sleep(3)
        primary.kill()
        fleet.checker.on_fault()
        await fleet.world.until(lambda: Violation.NO_COMMITS in fleet.checker.violations, 150)

    outcome = play(month(), script=script)

    assert outcome.counts[Obstacle.HELD_UP_APPLIER] == 1
    assert "held_up_applier" in outcome.violations[Violation.NO_COMMITS]


@pytest.mark.parametrize("fault", HAZARDS, ids=str)
def test_a_crash_during_a_hazard_needs_no_person(fault: Fault) -> None:
    notice_s = HAZARDS[fault]
    events = (Event(fault, AN_HOUR_S, notice_s + 6, 1), Event(Fault(Action.KILL), notice_s, 6, 1))

    outcome = play(replace(month(), events=events))

    assert not outcome.violations, outcome.report()
