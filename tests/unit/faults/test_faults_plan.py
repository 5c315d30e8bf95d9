"""Seeds stand for rounds."""

from tests.faults.nemesis import Nemesis
from tests.faults.plan import LAYOUTS, ONLY_SIMULATED, Action, Policy, draw, layout_of, series, with_agents

SEEDS = range(200)


def test_seed_always_gives_the_same_round() -> None:
    assert list(map(draw, SEEDS)) == list(map(draw, SEEDS))


def test_200_rounds_cover_every_action_policy_and_layout() -> None:
    plans = [with_agents(draw(seed)) for seed in SEEDS]
    actions = {fault.action for plan in plans for fault in (*plan.background, plan.fault, *plan.overlaps)}
    assert actions == set(Action) - ONLY_SIMULATED
    assert {plan.policy for plan in plans} == set(Policy)
    assert set(map(layout_of, SEEDS)) == set(LAYOUTS)


def test_every_action_can_be_injected() -> None:
    assert {action for action in Action if not hasattr(Nemesis, action)} == ONLY_SIMULATED


def test_no_round_both_requires_and_forbids_a_failover() -> None:
    assert not any(plan.requires_failover and plan.forbids_failover for plan in map(draw, SEEDS))


def test_blips_of_strict_clusters_end_before_their_failure_timeout() -> None:
    plans = [draw(seed) for seed in SEEDS if "--durability strict" in layout_of(seed).fleet_policy]
    assert max(plan.hold_s for plan in plans if plan.fault.action is Action.BLIP) <= 2


def test_consecutive_seeds_share_a_cluster() -> None:
    assert [[plan.seed for plan in plans] for _, plans in series(range(8, 12), agents=False)] == [[8, 9], [10, 11]]
