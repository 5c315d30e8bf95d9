"""The tables and the pure parts of the checker. `make mutants` tests the rest."""

import re
from collections import Counter
from pathlib import Path

import pytest

from lab.sites import Layout
from services.ctl.failure import Exit
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.server import Flavor
from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit, Obstacle, Shortfall
from tests.simulation.checker.statements import is_among
from tests.simulation.checker.tally import Check
from tests.simulation.fleet import Fleet
from tests.simulation.model.data import Transaction
from tests.simulation.mutation import Mutant
from tests.simulation.rounds import play
from tests.simulation.scenario import Day, Family, Scenario
from tests.simulation.summary import Summary

pytestmark = pytest.mark.quick

_DOCS = Path(__file__).parents[2] / "docs"
_UUID = "291cd90b-bf9e-5503-a328-fb57edfda405"


def test_the_excuses_are_exactly_the_headings_of_the_limits() -> None:
    headings = re.findall(r"^### (.+)", (_DOCS / "concepts/limits.md").read_text(), re.MULTILINE)

    assert {heading.lower().replace(" ", "-") for heading in headings} == {limit.anchor for limit in Limit}


def test_each_violation_family_and_limit_is_documented() -> None:
    page = (_DOCS / "contributing/simulator.md").read_text()

    assert [
        entry for entry in (*Violation, *Family, *Obstacle, *Shortfall) if f"`{entry.name.lower()}`" not in page
    ] == []


@pytest.mark.parametrize(
    ("gtid_set", "has_it"),
    [
        (f"{_UUID}:1-3:7", True),
        (f"{_UUID}:1-6:8", False),
        ("0-11-7", True),
        ("0-12-5-9", True),
        ("0-11-6,7-11-9", False),
        ("", False),
        ("too many to list", False),
    ],
)
def test_a_stated_loss_covers_only_what_it_names(gtid_set: str, has_it: bool) -> None:
    assert is_among(Transaction(_UUID, 11, 7, 1, 0.0), gtid_set) is has_it


def test_a_campaign_that_judges_nothing_or_excuses_too_much_fails() -> None:
    judged = Summary(Day.RARE, 200, Counter(dict.fromkeys(Check, 2000)))
    excused = Summary(Day.RARE, 200, judged.counts, Counter({Limit.NORMAL_SHUTDOWN: 100}))

    assert list(judged.missed_bounds()) == []
    assert len(list(Summary(Day.RARE, 200).missed_bounds())) == len(Check)
    assert list(excused.missed_bounds()) == ["normal-shutdown: 100 rounds; the ceiling is 10"]


def test_the_claim_is_withdrawn_by_a_lost_write() -> None:
    summary = Summary(Day.ORDINARY, 1)
    assert summary.claim().startswith("In 1 ordinary months, no acknowledged write was lost")

    summary.seeds[Violation.LOSS_BEYOND_POLICY].append(0)

    assert summary.claim().startswith("NOT TRUE in 1 of them")


def test_the_policy_is_that_of_the_real_command_line() -> None:
    async def script(fleet: Fleet) -> None:
        primacy, orders = fleet.workstation, fleet.checker.orders
        assert await primacy.run("policy set fleet --loss bounded --max-lost 3")
        assert orders.policies[-1].most_lost == 3
        assert not await primacy.run("policy set fleet --los lossless")
        assert primacy.exit_code is Exit.USAGE
        assert not await primacy.run("policy set nowhere --loss availability-first")
        assert orders.policies[-1].most_lost == 3

    outcome = play(Scenario(1, Layout("three", flavor=Flavor.MARIADB), node_count=1), script=script)

    assert not outcome.violations, outcome.report()


def test_an_acknowledgement_covers_only_the_recoveries_that_it_names() -> None:
    async def script(fleet: Fleet) -> None:
        orders, (p, r1, _) = fleet.checker.orders, fleet.clusters[0].members
        failover = Recovery(_UUID, RecoveryKind.DEAD_PRIMARY, "", p.key)
        for target in ("0badcafe", r1.key, f"--same-data {p.key}"):
            await fleet.workstation.run(f"acknowledge {target}")
        assert not orders.may_be_acknowledged(failover, 0)
        assert not await fleet.workstation.run(f"acknowledge {_UUID[:8]}")
        assert (orders.may_be_acknowledged(failover, 0), orders.is_acknowledged(failover, 0)) == (True, False)
        assert await fleet.workstation.run("acknowledge --all")
        assert orders.is_acknowledged(failover, 0)
        assert not orders.may_be_acknowledged(failover, fleet.world.now_s + 1)

    layout = Layout("three", "p@dc1 -> r1@dc2 r2@dc3", Flavor.MARIADB)
    outcome = play(Scenario(1, layout, node_count=1), script=script)

    assert not outcome.violations, outcome.report()


@pytest.mark.parametrize("day", Day)
def test_only_a_rare_round_may_leave_a_repair_undone(day: Day) -> None:
    async def script(fleet: Fleet) -> None:
        fleet.checker.violate(Violation.NO_FAILOVER, "")
        fleet.checker.violate(Violation.FALSE_HEALTHY, "")

    outcome = play(Scenario(1, Layout("three"), node_count=1, day=day), script=script)

    assert Violation.FALSE_HEALTHY in outcome.violations
    assert (Violation.NO_FAILOVER in outcome.violations) is (day is not Day.RARE)
    assert outcome.counts[Shortfall.WRITES_DO_NOT_RESUME] == (day is Day.RARE)


@pytest.mark.parametrize("flavor", Flavor)
def test_a_loss_that_names_only_transactions_of_the_successor_is_false(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary = cluster.members[0]
        assert await fleet.world.until(lambda: bool(cluster.writes), 10)
        primary.kill()
        fleet.checker.on_fault()
        assert await fleet.world.until(
            lambda: cluster.published is not primary and not fleet.checker.open_recoveries, 60
        )

    function = "services.recovery.core.safety.loss:_compute_loss"
    with Mutant(
        "all-is-lost", function, "    doubt = _why", "    lost_gtids = promotion.gtids\n    doubt = _why"
    ).applied():
        outcome = play(Scenario(1, Layout("three", flavor=flavor), node_count=1), script=script)

    assert Violation.FALSE_LOSS in outcome.violations, outcome.report()


def test_a_refused_set_up_fails_the_round() -> None:
    outcome = play(Scenario(1, Layout("three", fleet_policy="--loss lossless --max-lost 1"), node_count=1))

    assert "the set-up is refused" in outcome.violations[Violation.CRASH]
