"""The fixed seeds of the tests. `make simulate` searches with others."""

import json
import os
import subprocess
import sys

import pytest

from tests.faults.claims import Violation
from tests.simulation.mutants import BLIND_GUARD, MUTANTS, OF_THE_PLANNER, SEEDS
from tests.simulation.mutation import Mutant, Reach, Watch
from tests.simulation.rounds import play
from tests.simulation.scenario import Day, Family, draw


@pytest.mark.parametrize("seed", range(len(Family)))
def test_a_rare_round_is_safe_and_true(seed: int) -> None:
    outcome = play(draw(seed, day=Day.RARE))

    assert not outcome.violations, outcome.report()


@pytest.mark.parametrize("seed", range(1, 5))
def test_an_ordinary_month_has_no_violation(seed: int) -> None:
    outcome = play(draw(seed, day=Day.ORDINARY))

    assert not outcome.violations, outcome.report()


@pytest.mark.quick
def test_a_seed_has_the_same_trace_in_another_process_with_another_hash_seed() -> None:
    other = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--replay", "2", "--day", "rare"],
        env=os.environ | {"PYTHONHASHSEED": "12345"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert other.stdout.endswith(f"digest {play(draw(2, day=Day.RARE)).digest}\n"), other.stderr


@pytest.mark.quick
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_fits_the_code_and_is_taken_out_again(mutant: Mutant) -> None:
    function = mutant.target
    original = function.__code__

    with mutant.applied():
        assert function.__code__ is not original

    assert function.__code__ is original


@pytest.mark.quick
def test_each_recorded_seed_belongs_to_a_mutant() -> None:
    assert json.loads(SEEDS.read_text()).keys() <= {mutant.name for mutant in MUTANTS}


@pytest.mark.parametrize("mutant", OF_THE_PLANNER, ids=lambda mutant: mutant.name)
def test_the_guard_refuses_what_a_faulty_planner_allows(mutant: Mutant) -> None:
    losses = {Violation.LOSS_BEYOND_POLICY, Violation.FALSE_NO_LOSS}
    scenario = draw(json.loads(SEEDS.read_text())["lossless-accepts-unknown"], day=Day.SCRIPTED)

    with mutant.applied():
        guarded = play(scenario)
        with BLIND_GUARD.applied():
            unguarded = play(scenario)

    assert losses & unguarded.violations.keys(), "the round shows the fault"
    assert not losses & guarded.violations.keys(), guarded.report()


def test_a_watch_changes_no_round_and_sees_which_mutants_would() -> None:
    watch = Watch(MUTANTS)

    with watch.installed():
        watched = play(draw(2, day=Day.RARE))

    assert watched.digest == play(draw(2, day=Day.RARE)).digest
    assert watch.reaches["failover-never-starts"] is Reach.ACTION
    assert "drain-counts-leaving-acknowledgers" not in watch.reaches
