"""Co-primaries, semi-synchronous replicas, read-only primaries, switchovers: what is planned, what is refused."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import CandidateVerdict, LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Downtime, Instance, PromotionRule
from tests.support.recovery.topologies import (
    ANY_SUCCESSOR,
    NOW,
    READ,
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
    uuid,
)


def first(made: Plan, kind: StepKind) -> Step:
    return next(step for step in made.steps if step.kind is kind)


# Two primaries that read from each other: p is dead, o is the other.


def pair(other_facts: dict[str, Any] | None = None) -> tuple[Instance, Instance]:
    other = replica("o", **{"read_only": False, "super_read_only": False, "co_primary": True, **(other_facts or {})})
    back = replica("p", source=key("o")).channels
    return primary(channels=back, co_primary=True), other


def co(*instances: Instance, **facts: Any) -> Plan:
    return planned(*instances, kind=RecoveryKind.DEAD_CO_PRIMARY, **facts)


def test_other_primary_takes_over_even_from_who_has_more() -> None:
    dead, other = pair({"received": 90, "read_only": True})
    made = co(dead, other, replica("a", 100))
    assert (made.successor, made.interim) == (key("o"), key("a"))
    assert hosts(made, StepKind.REPOINT) == ["a"]
    promote = first(made, StepKind.PROMOTE)
    assert "SOURCE_HOST = 'p'" in promote.statements[2], "it fetched from a, and reads from p again"
    assert (promote.statements[0], promote.source) == ("SET GLOBAL read_only = OFF", P)


def test_pair_heals_when_the_dead_one_comes_back() -> None:
    promote = first(co(*pair({"read_only": True})), StepKind.PROMOTE)
    assert promote.statements == ("SET GLOBAL read_only = OFF", "START REPLICA")
    assert promote.source == P


def test_channel_that_a_restore_has_given_to_a_single_primary_makes_no_pair() -> None:
    promote = first(planned(*pair({"read_only": True}), kind=RecoveryKind.DEAD_PRIMARY), StepKind.PROMOTE)
    assert "RESET REPLICA ALL" in " ".join(promote.statements)


def test_other_primary_that_took_writes_already_is_not_made_writable() -> None:
    promote = first(co(*pair()), StepKind.PROMOTE)
    assert promote.statements == ("START REPLICA",)


def test_other_primary_that_cannot_be_promoted_leaves_nobody() -> None:
    dead, other = pair({"received": 90, "promotion_rule": PromotionRule.MUST_NOT})
    made = co(dead, other, replica("a"))
    assert (made.successor, made.refusal) == (None, PlanRefusal.OTHER_CO_PRIMARY_NOT_PROMOTED)


def test_replica_is_promoted_if_both_co_primaries_are_dead() -> None:
    dead, other = pair({"reading": UNREADABLE, "read_only": True})
    assert co(dead, other, replica("a")).successor == key("a")


def test_best_replica_is_promoted_beside_a_read_only_primary_where_policy_allows_it() -> None:
    free = Policy(co_primary_must_promote_other=False)
    dead, other = pair({"received": 90, "read_only": True})
    made = co(dead, other, replica("a", 100), policy=free)
    assert made.successor == key("a")
    assert "RESET REPLICA ALL" in " ".join(first(made, StepKind.PROMOTE).statements), "the ring is broken"
    dead, other = pair({"received": 90, "read_only": None})
    assert co(dead, other, replica("a", 100), policy=free).successor == key("o"), "unknown counts as writable"


def test_place_vetoes_no_co_primary() -> None:
    dead, other = pair({"data_center": "west"})
    assert co(dead, other, policy=Policy(prevent_cross_data_center=True)).successor == key("o")
    assert co(primary(), replica("a")).refusal is PlanRefusal.PRIMARY_NOT_FOUND


KINDS = [
    pytest.param(pair(), RecoveryKind.DEAD_CO_PRIMARY, id="one of two"),
    pytest.param((primary(), replica("a")), RecoveryKind.DEAD_PRIMARY, id="primary"),
    pytest.param(
        (replica("p", source=key("top")), replica("a")), RecoveryKind.DEAD_INTERMEDIATE, id="replica with replicas"
    ),
]


@pytest.mark.parametrize(("instances", "kind"), KINDS)
def test_place_in_the_topology_says_what_its_death_is(instances: tuple[Instance, ...], kind: RecoveryKind) -> None:
    assert choose_kind_if_dead(Situation(cluster_of(*instances), P, NOW)) is kind


# A read-only primary.

WRITABLE = Policy(recover_read_only_primary=True)
READ_ONLY = [
    pytest.param({}, WRITABLE, None, id="made writable"),
    pytest.param({}, Policy(), PlanRefusal.NOT_ENABLED, id="off"),
    pytest.param({"read_only": False}, WRITABLE, PlanRefusal.NOTHING_TO_DO, id="takes writes"),
    pytest.param({"reading": UNREADABLE}, WRITABLE, PlanRefusal.PRIMARY_NOT_HEALTHY, id="does not respond"),
    pytest.param({"channels": replica("x").channels}, WRITABLE, PlanRefusal.PRIMARY_NOT_UNIQUE, id="a replica"),
]


@pytest.mark.parametrize(("facts", "policy", "refusal"), READ_ONLY)
def test_read_only_primary(facts: dict[str, Any], policy: Policy, refusal: PlanRefusal | None) -> None:
    server = primary(**{"read_only": True, "reading": READ, **facts})
    made = planned(server, kind=RecoveryKind.READ_ONLY_PRIMARY, policy=policy)
    assert made.refusal is refusal
    assert [step.statements for step in made.steps][:1] == ([] if refusal else [("SET GLOBAL read_only = OFF",)])


def test_read_only_primary_stays_so_beside_another_writable_server() -> None:
    former = primary(key=key("old"), server_uuid=uuid(9), read_only=False, reading=READ)
    server = primary(read_only=True, reading=READ)
    made = planned(server, former, kind=RecoveryKind.READ_ONLY_PRIMARY, policy=WRITABLE)
    assert made.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE
    assert "old:3306 is writable" in made.refusal_reason


# Switchover.


def healthy(name: str, received: int = 100, **facts: Any) -> Instance:
    return replica(name, received, **{"io_state": ThreadState.ON, "lag": timedelta(), **facts})


def switchover(*instances: Instance, **facts: Any) -> Plan:
    live = facts.pop("primary", primary(reading=READ))
    return planned(live, *instances, kind=RecoveryKind.SWITCHOVER, **facts)


def test_switchover_blocks_catches_up_promotes_and_re_points_everybody() -> None:
    made = switchover(healthy("a"), healthy("b"), target=key("b"))
    assert (made.successor, made.refusal, made.loss.state) == (key("b"), None, LossState.PROVEN_NONE)
    assert [step.kind.value for step in made.steps] == [
        "preflight", "preflight", "preflight", "choose", "await_writes", "catch_up", "demote", "log_in", "block",
        "catch_up", "promote", "publish", "repoint", "repoint", "verify",
    ]  # fmt: skip
    assert hosts(made, StepKind.BLOCK) == ["p"]
    assert hosts(made, StepKind.REPOINT) == ["a", "p"]
    assert entry(made, "b").verdict is CandidateVerdict.CHOSEN


TARGETS = [
    pytest.param([healthy("a")], {}, "a", None, id="the only replica"),
    pytest.param([], {}, None, PlanRefusal.NO_REPLICAS, id="no replicas"),
    pytest.param([healthy("a"), healthy("b")], {}, None, PlanRefusal.SUCCESSOR_NOT_INDICATED, id="which one?"),
    pytest.param([healthy("a", 90), healthy("b")], {"options": ANY_SUCCESSOR}, "b", None, id="the best"),
    pytest.param(
        [healthy("a", 90, promotion_rule=PromotionRule.PREFER), healthy("b")],
        {"options": ANY_SUCCESSOR},
        "a",
        None,
        id="the preferred one",
    ),
    pytest.param(
        [healthy("a", lag=timedelta(seconds=21)), healthy("b", 90)],
        {"options": ANY_SUCCESSOR},
        "b",
        None,
        id="not the late one",
    ),
    pytest.param(
        [healthy("a", log_bin=False), healthy("b", log_bin=False)],
        {"options": ANY_SUCCESSOR},
        None,
        PlanRefusal.SUCCESSOR_NOT_DEDUCIBLE,
        id="no replica could be a source",
    ),
    pytest.param(
        [healthy("a")], {"target": key("z")}, None, PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, id="not a direct replica"
    ),
    pytest.param(
        [healthy("a", promotion_rule=PromotionRule.MUST_NOT)], {}, None, PlanRefusal.SUCCESSOR_BANNED, id="banned"
    ),
    pytest.param([healthy("a", lag=timedelta(seconds=21))], {}, None, PlanRefusal.SUCCESSOR_LAGGING, id="lags"),
    pytest.param([healthy("a", lag=timedelta(seconds=20))], {}, "a", None, id="lags as much as it may"),
    pytest.param(
        [healthy("a", lag=timedelta(seconds=65), sql_delay=timedelta(seconds=60))], {}, "a", None, id="delay is no lag"
    ),
    pytest.param([healthy("a", lag=None)], {}, "a", None, id="unknown lag, nothing to apply"),
    pytest.param(
        [healthy("a", lag=None, executed=9)], {}, None, PlanRefusal.SUCCESSOR_LAGGING, id="unknown lag, backlog"
    ),
    pytest.param(
        [healthy("a", sql_state=ThreadState.OFF)],
        {},
        None,
        PlanRefusal.SUCCESSOR_NOT_PROMOTABLE,
        id="does not replicate",
    ),
    pytest.param(
        [healthy("a"), healthy("b", version="8.0.40")],
        {"target": key("a")},
        None,
        PlanRefusal.SIBLINGS_NOT_RELOCATED,
        id="a sibling cannot follow",
    ),
    pytest.param(
        [healthy("a"), healthy("b", version="8.0.40", downtime=Downtime("me", "old", NOW))],
        {"target": key("a")},
        "a",
        None,
        id="unless it is in downtime",
    ),
    pytest.param([healthy("a", 90), healthy("b", 95)], {"target": key("a")}, "a", None, id="siblings may be ahead"),
    pytest.param(
        [healthy("a", region="us")],
        {"policy": Policy(prevent_cross_region=True)},
        None,
        PlanRefusal.VETO,
        id="place",
    ),
    pytest.param(
        [healthy("a")], {"primary": primary()}, None, PlanRefusal.PRIMARY_NOT_HEALTHY, id="the primary is dead"
    ),
    pytest.param(
        [healthy("a")],
        {"primary": primary(reading=READ, read_only=True)},
        None,
        PlanRefusal.PRIMARY_READ_ONLY,
        id="the primary is read-only",
    ),
]


@pytest.mark.parametrize(("replicas", "facts", "chosen", "refusal"), TARGETS)
def test_target_of_a_switchover(
    replicas: list[Instance], facts: dict[str, Any], chosen: str | None, refusal: PlanRefusal | None
) -> None:
    made = switchover(*replicas, **facts)
    assert made.refusal is refusal
    assert made.successor == (key(chosen) if chosen else None)
    assert bool(made.steps) is (refusal is None)


def test_former_primary_that_cannot_follow_is_lost() -> None:
    old = replace(primary(reading=READ), version="8.0.40", executed_gtid_set=gtids(100))
    made = switchover(healthy("a"), primary=old)
    assert made.successor == key("a")
    assert names(made.lost_replicas) == ["p"]
