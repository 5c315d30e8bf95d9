"""What holds of every plan, whatever the replicas are like."""

import random
from copy import replace
from datetime import timedelta
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from services.recovery.core.model.plan import CandidateVerdict, LossState
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.gtid import NO_GTIDS, parse_gtid_set
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import Flavor
from tests.support.recovery.topologies import (
    ACKER,
    ANY_SUCCESSOR,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    key,
    planned,
    primary,
    replica,
)

REPLICA = st.fixed_dictionaries(
    {
        "received": st.integers(80, 120),
        "executed": st.integers(60, 80),
        "version": st.sampled_from(["8.0.40", "8.4.3", "9.7.0", ""]),
        "binlog_format": st.sampled_from(["ROW", "MIXED", "STATEMENT"]),
        "data_center": st.sampled_from(["east", "west", ""]),
        "region": st.sampled_from(["", "eu"]),
        "promotion_rule": st.sampled_from(list(PromotionRule)),
        "log_bin": st.sampled_from([True, True, True, False]),
        "log_replica_updates": st.sampled_from([True, True, True, False, None]),
        "gtid_positioning": st.sampled_from([True, True, True, False]),
        "reading": st.sampled_from([READ, READ, READ, UNREADABLE]),
        "sql_errno": st.sampled_from([0, 0, 0, 1062]),
        "sql_state": st.sampled_from([ThreadState.ON, ThreadState.OFF]),
        "sql_delay": st.sampled_from([timedelta(), timedelta(), timedelta(hours=1)]),
        "semi_sync": st.just(ACKER),
    }
)
FLEET = st.lists(REPLICA, max_size=6)
POLICY = st.builds(
    Policy,
    prevent_cross_data_center=st.booleans(),
    prevent_cross_region=st.booleans(),
    fail_promotion_if_applier_behind=st.booleans(),
    promotion_ignore_hosts=st.sampled_from([(), ("^a:",), ("b", "c")]),
    loss_rule=st.sampled_from(LossRule),
)
KIND = st.sampled_from([each for each in RecoveryKind if each not in (RecoveryKind.FENCE, RecoveryKind.REWIND)])


def servers(fleet: list[dict[str, Any]]) -> list[Instance]:
    return [primary(semi_sync=SEMI_SYNC), *(replica(chr(97 + place), **facts) for place, facts in enumerate(fleet))]


@given(FLEET, POLICY, KIND, st.randoms(use_true_random=False))
def test_order_of_the_readings_plays_no_part(
    fleet: list[dict[str, Any]], policy: Policy, kind: RecoveryKind, chance: random.Random
) -> None:
    instances = servers(fleet)
    shuffled = instances.copy()
    chance.shuffle(shuffled)
    facts: dict[str, Any] = {"policy": policy, "kind": kind, "target": key("a"), "options": ANY_SUCCESSOR}
    assert planned(*instances, **facts) == planned(*shuffled, **facts)


@given(FLEET, POLICY, KIND)
def test_nobody_is_promoted_who_must_not_be(fleet: list[dict[str, Any]], policy: Policy, kind: RecoveryKind) -> None:
    instances = {each.key: each for each in servers(fleet)}
    made = planned(*instances.values(), policy=policy, kind=kind, target=key("a"), options=ANY_SUCCESSOR)
    for step in made.steps:
        if step.kind is not StepKind.PROMOTE or step.instance in (None, P):
            continue
        promoted = instances[step.instance]
        assert promoted.key == made.successor
        assert promoted.promotion_rule is not PromotionRule.MUST_NOT
        assert not policy.ignores(promoted.key)
        assert promoted.reading.last_check_valid
        assert not (policy.prevent_cross_data_center and promoted.data_center != "east")
        assert not (policy.prevent_cross_region and promoted.region)


@given(FLEET, POLICY)
def test_plan_never_loses_more_than_stated(fleet: list[dict[str, Any]], policy: Policy) -> None:
    instances = {each.key: each for each in servers(fleet)}
    made = planned(*instances.values(), policy=policy)
    if made.successor is None or all(
        not each.channels[0].gtid_positioning for each in instances.values() if each.channels
    ):
        return
    successor = {made.successor, *([made.interim] if made.interim is not None else [])}
    received = {each.instance: parse_gtid_set(Flavor.MYSQL, each.received_gtid_set) for each in made.candidates}
    had = NO_GTIDS.including(*(received[each] for each in successor))
    stated = parse_gtid_set(Flavor.MYSQL, made.loss.gtid_set)
    readable = [each for each in made.candidates if instances[each.instance].reading.last_check_valid]
    seen = NO_GTIDS.including(*(received[each.instance] for each in readable))
    assert not seen - had - stated
    assert made.loss.state is not LossState.PROVEN_NONE or not seen - had


@given(FLEET, POLICY, KIND)
def test_every_replica_is_accounted_for(fleet: list[dict[str, Any]], policy: Policy, kind: RecoveryKind) -> None:
    made = planned(*servers(fleet), policy=policy, kind=kind, target=key("a"), options=ANY_SUCCESSOR)
    chosen = [each for each in made.candidates if each.verdict is CandidateVerdict.CHOSEN]
    assert [each.rank for each in made.candidates if each.rank] == list(range(1, 1 + sum(
        1 for each in made.candidates if each.rank
    )))  # fmt: skip
    assert all(each.reason for each in made.candidates)
    # These clusters have no upstreams, so their reconciliation has nothing to do.
    assert (made.successor is None or kind is RecoveryKind.UPSTREAM) == (not made.steps)
    assert made.successor is not None or made.refusal_reason
    if kind in (RecoveryKind.DEAD_PRIMARY, RecoveryKind.FORCED_FAILOVER) and made.successor is not None:
        assert [each.instance for each in chosen] == [made.successor]
        whole = {made.successor, *made.followers, *made.lost_replicas}
        assert whole == {each.instance for each in made.candidates}
        repointed = {step.instance for step in made.steps if step.kind is StepKind.REPOINT}
        assert repointed == set(made.followers)


@given(FLEET, POLICY)
def test_nobody_is_promoted_only_if_nobody_may_be(fleet: list[dict[str, Any]], policy: Policy) -> None:
    made = planned(*servers(fleet), policy=replace(policy, loss_rule=LossRule.AVAILABILITY_FIRST))
    assert made.successor is not None or all(each.verdict is CandidateVerdict.REFUSED for each in made.candidates)
