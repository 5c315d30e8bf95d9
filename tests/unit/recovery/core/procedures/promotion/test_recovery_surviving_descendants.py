"""A primary that died with all its replicas: who is below them is all that is left."""

from copy import replace
from typing import Any

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.procedures.promotion.failover_plan import plan_failover
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    entry,
    gtids,
    hosts,
    key,
    names,
    planned,
    primary,
    replica,
)

DEAD = replica("a", 100, reading=UNREADABLE)


def below(name: str, received: int = 100, *, source: str = "a", **facts: Any) -> Instance:
    return replica(name, received, source=key(source), **facts)


def forced(*replicas: Instance, failed: Instance | None = None, **facts: Any) -> Plan:
    return planned(failed or primary(), *replicas, kind=RecoveryKind.FORCED_FAILOVER, **facts)


def test_best_of_those_below_is_promoted_and_the_others_follow_it() -> None:
    made = forced(DEAD, below("b", 90), below("c", 95))

    assert made.successor == key("c")
    assert names(made.followers) == ["b"]
    assert names(made.lost_replicas) == ["a"]
    assert hosts(made, StepKind.FENCE) == ["p"]
    assert hosts(made, StepKind.FREEZE) == ["b>a", "c>a"]
    assert hosts(made, StepKind.REPOINT) == ["b"]
    assert (made.loss.state, made.loss.gtid_set) == (LossState.UNKNOWN, gtids(100).replace("1-100", "96-100"))


def test_what_they_received_counts_although_it_came_from_a_dead_replica() -> None:
    made = forced(DEAD, below("b", 100, executed=10), below("c", 90))
    assert made.successor == key("b")


def test_those_below_several_dead_replicas_are_compared() -> None:
    other = replica("d", 100, reading=UNREADABLE)
    made = forced(DEAD, other, below("b", 90), below("c", 95, source="d"))
    assert (made.successor, names(made.followers)) == (key("c"), ["b"])
    assert hosts(made, StepKind.FREEZE) == ["b>a", "c>d"]


def test_search_goes_down_until_somebody_answers() -> None:
    made = forced(DEAD, below("b", reading=UNREADABLE), below("c", source="b"))
    assert made.successor == key("c")


def test_descendant_is_no_candidate_while_a_direct_replica_has_as_much() -> None:
    made = forced(DEAD, below("b", 80), replica("d", 80))
    assert made.successor == key("d")
    assert {each.instance for each in made.candidates} == {key("a"), key("d")}


def test_place_in_the_log_of_a_dead_replica_is_none_to_take_over_from() -> None:
    made = forced(DEAD, below("b", gtid_positioning=False))
    assert made.refusal is PlanRefusal.NO_PROMOTION_CANDIDATE


def test_acknowledgements_to_a_dead_replica_prove_nothing_about_the_primary() -> None:
    waits = replace(SEMI_SYNC, clients=2, wait_for_replica_count=2)
    descendants = (below("b", semi_sync=ACKER), below("c", semi_sync=ACKER))
    made = forced(replace(DEAD, semi_sync=SemiSync()), *descendants, failed=primary(semi_sync=waits))
    assert made.loss.state is LossState.UNKNOWN


def test_somebody_may_be_named() -> None:
    made = planned(
        primary(), DEAD, below("b"), below("c"), kind=RecoveryKind.FORCED_TAKEOVER, target=key("c")
    )  # fmt: skip
    assert (made.successor, made.refusal) == (key("c"), None)


def test_without_a_person_nobody_is_promoted_but_it_is_told_who_could_be() -> None:
    made = planned(primary(), DEAD, below("b"), below("c", reading=UNREADABLE))
    assert made.successor is None
    assert "further below, b:3306 could be promoted; if p:3306 is dead" in made.refusal_reason
    assert "a forced failover promotes one of them" in made.refusal_reason


def test_dead_replica_that_comes_back_in_the_middle_takes_no_part_any_more() -> None:
    back = replace(DEAD, reading=READ)
    made = plan_failover(
        Situation(cluster_of(primary(), back, below("b")), P, NOW, dead_intermediates=frozenset({key("a")}))
    )
    assert made.successor == key("b")
    assert "was dead when this recovery began" in entry(made, "a").reason
