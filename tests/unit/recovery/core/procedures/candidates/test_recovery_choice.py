"""Who comes first of equals, what becomes of vetoes, and what is fetched from whom so that nothing is lost."""

import itertools
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.plan import CandidateVerdict, LossState, PlanRefusal, Refusal
from services.recovery.core.model.step import StepKind
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.channel import ChannelSettings, ReplicationFilters, ThreadState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Downtime, PromotionRule
from services.shared.topology.server import GreyState, MariadbGtidState, WriteProbeState
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    entry,
    gtids,
    hosts,
    key,
    mariadb_primary,
    mariadb_replica,
    names,
    planned,
    primary,
    record_of,
    replica,
)

HOUR, SECOND = timedelta(hours=1), timedelta(seconds=1)
MUST_NOT, PREFER, PREFER_NOT = PromotionRule.MUST_NOT, PromotionRule.PREFER, PromotionRule.PREFER_NOT

EQUALS = [
    pytest.param({"executed": 50, "lag": HOUR}, {}, "b", id="an hour to apply"),
    pytest.param({"executed": 50, "lag": HOUR}, {"data_center": "west"}, "b", id="an hour to apply, and near"),
    pytest.param({"executed": 50, "sql_state": ThreadState.OFF}, {}, "b", id="applies nothing"),
    pytest.param({"executed": 50, "lag": HOUR}, {"received": 99}, "a", id="what was received comes first"),
    pytest.param({"executed": 99, "lag": SECOND}, {"data_center": "west"}, "a", id="a second is nothing"),
    pytest.param({"executed": 99, "lag": SECOND}, {}, "b", id="unless all else is equal"),
    pytest.param({"downtime": Downtime("me", "disk", NOW)}, {}, "b", id="in downtime"),
    pytest.param({"grey": GreyState(WriteProbeState.DISK_FULL)}, {"data_center": "west"}, "b", id="its disk is full"),
    pytest.param(
        {}, {"executed": 9, "lag": HOUR, "promotion_rule": PREFER}, "a", id="a preferred one with an hour to apply"
    ),
    pytest.param({"downtime": Downtime("me", "disk", NOW)}, {"received": 99}, "a", id="in downtime, and has more"),
]


@pytest.mark.parametrize(("a", "b", "chosen"), EQUALS)
def test_who_comes_first_of_those_that_received_as_much(a: dict[str, Any], b: dict[str, Any], chosen: str) -> None:
    for pair in itertools.permutations((replica("a", **a), replica("b", **b))):
        assert planned(primary(), *pair).successor == key(chosen)


def test_errant_transaction_that_a_mariadb_position_hides_breaks_a_tie() -> None:
    state = MariadbGtidState("0-1-100", "0-2-50,0-1-100")
    errant = mariadb_replica("a", mariadb_gtid_state=state)
    failed = mariadb_primary(mariadb_gtid_state=MariadbGtidState("", "0-2-10,0-1-100"))
    assert planned(failed, replace(errant, server_id=2), mariadb_replica("b")).successor == key("b")


def filtered(*databases: str) -> ChannelSettings:
    return ChannelSettings(filters=ReplicationFilters(do_databases=databases))


def test_replica_that_leaves_out_what_others_have_is_not_promoted() -> None:
    partial = replica("a", 110, settings=filtered("shop"), promotion_rule=PREFER)
    made = planned(primary(), partial, replica("b", 100, settings=filtered()))
    assert (made.successor, made.interim) == (key("b"), None)
    assert "replication filters have excluded" in entry(made, "a").reason
    assert planned(primary(), partial, replica("b", 100, settings=filtered("shop"))).successor == key("a")
    assert planned(primary(), partial, replica("b", 100)).successor == key("a"), "no replica is known to have more"
    banned = replica("b", 100, settings=filtered(), promotion_rule=MUST_NOT)
    assert planned(primary(), partial, banned).successor == key("a"), "better than nobody"


def test_replica_with_a_binary_log_filter_of_its_own_is_no_donor() -> None:
    ahead = replica("a", 110, log_filters="binlog_do_db = shop")
    made = planned(primary(), ahead, replica("b", promotion_rule=PREFER))
    assert (made.successor, made.interim) == (key("a"), None)


@pytest.mark.parametrize(("until", "is_donor"), [(gtids(100), True), (gtids(101), False), ("", False)])
def test_replica_that_was_below_filters_comes_last_and_hands_over_only_later_transactions(
    until: str, is_donor: bool
) -> None:
    moved, complete = replica("a", 110, settings=filtered(), promotion_rule=PREFER), replica("b", settings=filtered())
    record = record_of(primary(), complete, moved)
    marked = record.members[-1].with_drift(Drift(Cause.FILTERED, until))
    cluster = cluster_of(record=replace(record, members=(*record.members[:-1], marked)))
    made = planned(primary(), moved, complete, cluster=cluster)
    assert (made.successor, not made.loss.gtid_set) == (key("b"), is_donor)
    alone = planned(primary(), moved, cluster=cluster)
    assert (alone.successor, alone.loss.state) == (key("a"), LossState.UNKNOWN)
    assert "filters have excluded" in alone.loss.proof


@pytest.mark.parametrize(
    ("relay_facts", "is_promoted"),
    [
        pytest.param({"settings": filtered()}, True, id="complete"),
        pytest.param({"settings": filtered("shop")}, False, id="filtered"),
        pytest.param({"settings": filtered(), "reading": UNREADABLE}, False, id="unreachable"),
    ],
)
def test_replica_below_a_relay_with_must_not_is_promoted(relay_facts: dict[str, Any], is_promoted: bool) -> None:
    relay = replica("m", promotion_rule=MUST_NOT, **relay_facts)
    leaf = replica("l", 90, source=relay.key, source_uuid=relay.server_uuid, io_state=ThreadState.ON)

    plan = planned(primary(), relay, leaf)

    assert (plan.successor, plan.interim) == ((leaf.key, relay.key) if is_promoted else (None, None))


def test_delayed_replica_comes_first_where_only_it_has_everything_and_nothing_may_be_lost() -> None:
    servers = (
        primary(semi_sync=SEMI_SYNC),
        replica("a", 100, semi_sync=ACKER),
        replica("d", 110, executed=20, sql_delay=HOUR, semi_sync=ACKER),
    )
    made = planned(*servers)
    assert (made.successor, made.loss.state, made.loss.transaction_count) == (key("a"), LossState.BOUNDED, 10)
    made = planned(*servers, policy=Policy(loss_rule=LossRule.LOSSLESS))
    assert (made.successor, made.loss.state) == (key("d"), LossState.PROVEN_NONE)


# A refusal forbids one replica, not the promotion of another one.

NO_OTHER_CENTER = Policy(prevent_cross_data_center=True)
NO_LAG = Policy(fail_promotion_on_lag=60 * SECOND)
WEST: dict[str, Any] = {"data_center": "west"}
ALLOWED = [
    pytest.param({"a": WEST, "b": {"promotion_rule": PREFER_NOT}}, NO_OTHER_CENTER, "b", "", id="to be avoided"),
    pytest.param(
        {"a": WEST, "b": {"received": 90, "promotion_rule": PREFER_NOT}}, NO_OTHER_CENTER, "b", "a", id="it catches up"
    ),
    pytest.param(
        {"a": {**WEST, "purged_gtid_set": gtids(95)}, "b": {"received": 90}}, NO_OTHER_CENTER, "b", "", id="it cannot"
    ),
    pytest.param(
        {"a": WEST, "b": {**WEST, "received": 95, "promotion_rule": PREFER}, "c": {"received": 90, "environment": "x"}},
        NO_OTHER_CENTER,
        "c",
        "a",
        id="a preferred one where none may be",
    ),
    pytest.param({"a": {"executed": 9, "lag": HOUR}, "b": {"received": 90}}, NO_LAG, "b", "", id="lag"),
    pytest.param(
        {"a": {}, "b": {"executed": 9, "lag": HOUR, "promotion_rule": PREFER}},
        NO_LAG,
        "a",
        "",
        id="preferred, and lags",
    ),
]


@pytest.mark.parametrize(("servers", "policy", "chosen", "interim"), ALLOWED)
def test_veto_of_the_best_leaves_the_next(
    servers: dict[str, dict[str, Any]], policy: Policy, chosen: str, interim: str
) -> None:
    made = planned(primary(), *(replica(name, **facts) for name, facts in servers.items()), policy=policy)
    assert (made.successor, made.interim) == (key(chosen), key(interim) if interim else None)
    assert made.refusal is None
    assert all((each.refusal is None) is (each.verdict is not CandidateVerdict.REFUSED) for each in made.candidates)


def test_veto_of_everybody_is_told() -> None:
    made = planned(primary(), replica("a", **WEST), replica("b", **WEST), policy=NO_OTHER_CENTER)
    assert (made.successor, made.refusal, made.steps) == (None, PlanRefusal.VETO, ())
    assert {each.refusal for each in made.candidates} == {Refusal.OTHER_DATA_CENTER}


# What only a replica has that is never promoted.


def test_replica_that_is_never_promoted_feeds_the_successor() -> None:
    made = planned(primary(), replica("a", 110, promotion_rule=MUST_NOT), replica("b", 100), replica("c", 90))
    assert (made.successor, made.interim, made.lost_replicas) == (key("b"), key("a"), ())
    assert hosts(made, StepKind.APPLY) == ["a"]
    assert hosts(made, StepKind.CATCH_UP) == ["b>a"]
    assert hosts(made, StepKind.REPOINT) == ["a", "c"]
    weighed = entry(made, "a")
    assert (weighed.verdict, weighed.refusal, weighed.rank) == (CandidateVerdict.REFUSED, Refusal.MUST_NOT, 0)
    assert "catches up from it" in weighed.reason


NOT_FED_FROM = [
    pytest.param({"sql_delay": HOUR, "executed": 9}, {}, id="delayed"),
    pytest.param({"executed": 9, "lag": HOUR}, {}, id="needs long"),
    pytest.param({"errant_gtid_set": gtids(2, of=777)}, {}, id="has transactions of its own"),
    pytest.param({"log_bin": False}, {}, id="no binary log"),
    pytest.param({}, {"hands_off": {key("a"): "policy observes it"}}, id="nothing is changed there"),
]


@pytest.mark.parametrize(("facts", "known"), NOT_FED_FROM)
def test_replica_that_does_not_feed_is_lost(facts: dict[str, Any], known: dict[str, Any]) -> None:
    ahead = replica("a", 110, promotion_rule=MUST_NOT, **facts)
    made = planned(primary(), ahead, replica("b", 100), replica("c", 90), cluster=cluster_of(**known))
    assert (made.successor, made.interim, names(made.lost_replicas)) == (key("b"), None, ["a"])
    assert made.loss.gtid_set == f"{gtids(110).partition(':')[0]}:101-110"


@pytest.mark.parametrize("facts", [{"version": "9.7.0"}, {"data_center": "west"}, {"promotion_rule": MUST_NOT}])
def test_donor_need_not_be_a_candidate(facts: dict[str, Any]) -> None:
    made = planned(primary(), replica("a", 110, **facts), replica("b", 100), policy=NO_OTHER_CENTER)
    assert (made.successor, made.interim, made.lost_replicas, made.loss.gtid_set) == (key("b"), key("a"), (), "")


def test_preferred_replica_is_not_promoted_if_no_other_could_follow_it() -> None:
    assert planned(primary(), replica("a", version="9.7.0", promotion_rule=PREFER), replica("b")).successor == key("b")


def test_fresh_clone_is_not_promoted_beside_a_relay_log_that_cannot_be_applied_soon() -> None:
    clone = replica("a", purged_gtid_set=gtids(100))
    made = planned(primary(), clone, replica("b", executed=80, lag=HOUR))
    assert (made.successor, made.lost_replicas) == (key("b"), ())


@pytest.mark.parametrize(
    ("facts", "drained", "lost"),
    [
        pytest.param({"lag": SECOND}, ["a", "b"], [], id="it applies them first"),
        pytest.param({"sql_delay": HOUR}, ["a"], ["b"], id="delayed"),
        pytest.param({"sql_errno": 1062, "sql_state": ThreadState.OFF}, ["a"], ["b"], id="failed applier"),
    ],
)
def test_relay_log_that_a_fresh_clone_cannot_replace_is_never_deleted(
    facts: dict[str, Any], drained: list[str], lost: list[str]
) -> None:
    made = planned(primary(), replica("a", purged_gtid_set=gtids(100)), replica("b", executed=80, **facts))
    assert (made.successor, hosts(made, StepKind.APPLY), names(made.lost_replicas)) == (key("a"), drained, lost)
    assert hosts(made, StepKind.REPOINT) == drained[1:]
    assert not lost or "which are only in its relay log" in entry(made, "b").reason


def test_candidate_applies_its_relay_log_before_it_fetches_from_a_fresh_clone() -> None:
    clone = replica("a", 110, purged_gtid_set=gtids(100), promotion_rule=MUST_NOT)
    made = planned(primary(), clone, replica("b", executed=80, lag=SECOND))
    assert (hosts(made, StepKind.APPLY), hosts(made, StepKind.CATCH_UP)) == (["b", "a"], ["b>a"])


def test_successor_that_received_everything_fetches_nothing() -> None:
    made = planned(primary(), replica("a"), replica("b", data_center="west", promotion_rule=PREFER))
    assert (made.successor, made.interim) == (key("b"), None)
    assert hosts(made, StepKind.APPLY) == ["b"]
    assert hosts(made, StepKind.REPOINT) == ["a"]


def test_replica_that_can_follow_the_successor_only_is_kept() -> None:
    made = planned(
        primary(), replica("a", purged_gtid_set=gtids(80)), replica("b", 90, promotion_rule=PREFER), replica("c", 70)
    )
    assert (made.successor, made.interim, made.lost_replicas) == (key("b"), key("a"), ())
    assert P not in made.followers


def test_what_becomes_of_lost_replicas_is_planned() -> None:
    banned = replica("b", 90, binlog_format="MIXED", promotion_rule=PromotionRule.MUST_NOT)
    servers = (primary(), replica("a"), banned, replica("c", reading=UNREADABLE))
    made = planned(*servers)
    assert (made.lost_replicas, hosts(made, StepKind.DETACH)) == ((key("b"), key("c")), ["b"])
    detach = next(step for step in made.steps if step.kind is StepKind.DETACH)
    assert "SOURCE_HOST = '//p'" in detach.statements[1]
    assert hosts(planned(*servers, policy=Policy(detach_lost_replicas=False)), StepKind.DETACH) == []


@pytest.mark.parametrize("facts", [{"log_bin": False}, {"version": "9.7.0"}], ids=["no binary log", "newer"])
def test_second_rank_is_the_replica_that_would_be_chosen_next(facts: dict[str, Any]) -> None:
    others = replica("b", **facts), replica("c", 99), replica("d", 99)
    second = planned(primary(), replica("a"), *others).candidates[1]

    assert second.instance == planned(primary(), replica("a", promotion_rule=MUST_NOT), *others).successor == key("c")
