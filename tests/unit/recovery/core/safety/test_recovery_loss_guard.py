"""The guard before a promotion proves the loss itself, whatever the plan states."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, Loss, LossState
from services.recovery.core.model.steps.promote import promote_step
from services.recovery.core.safety.guards import check_step, why_choice_loses
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.drift import Cause, Drift
from tests.support.recovery.failovers import recovery
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    key,
    primary,
    record_of,
    replica,
    uuid,
)

LOSSLESS = Policy(loss_rule=LossRule.LOSSLESS, replica_wait=timedelta())
NO_LOSS = Loss(LossState.PROVEN_NONE)
WAITING = primary(semi_sync=replace(SEMI_SYNC, timeout=timedelta(days=1)))
A, B = replica("a", semi_sync=ACKER), replica("b", 105, semi_sync=ACKER)
CAUGHT_UP = replica("a", 105, semi_sync=ACKER, source=B.key)
DEAD_B = replace(B, reading=UNREADABLE)


def situation(*servers, policy=LOSSLESS):
    return Situation(cluster_of(*servers, policy=policy, record=record_of(primary(), A, B)), P, NOW, automatic=True)


def refusal(now, frozen, stated=NO_LOSS):
    successor = now.snapshot.instances[key("a")]
    failover = replace(recovery(), successor=successor.key, loss=stated)
    result = check_step(promote_step(successor, now.primary), successor, failover, now, frozen)
    return result.error if result else ""


def test_plan_that_takes_an_unknown_loss_for_none_is_refused():
    frozen = situation(WAITING, A, DEAD_B)
    assert "the last commits may be only on a semi-sync replica" in refusal(frozen, frozen)
    assert "the last commits may be only on a semi-sync replica" in why_choice_loses(frozen, A, NO_LOSS)


def test_allowed_loss_must_be_stated():
    frozen = situation(WAITING, A, DEAD_B, policy=replace(LOSSLESS, loss_rule=LossRule.AVAILABILITY_FIRST))
    assert "understates the data loss" in refusal(frozen, frozen)
    assert "understates the data loss" in refusal(frozen, frozen, Loss(LossState.UNKNOWN, f"{uuid(1)}:101"))
    assert not refusal(frozen, frozen, Loss(LossState.UNKNOWN, f"{uuid(1)}:101-105"))


def test_successor_that_has_not_fetched_is_refused_although_its_donor_is_gone():
    frozen = situation(WAITING, A, B)
    assert not why_choice_loses(frozen, A, NO_LOSS), "it may still fetch the rest"
    assert "the new primary lacks 5" in refusal(situation(WAITING, A, DEAD_B), frozen)


def test_new_leader_compares_the_successor_with_the_bound_in_the_journal():
    stated = replace(NO_LOSS, acknowledged=AcknowledgedTransactions(AcknowledgedState.BOUNDED, f"{uuid(1)}:1-105"))
    assert "101-105, which clients may have seen" in refusal(situation(WAITING, A, DEAD_B), None, stated)
    assert not refusal(situation(WAITING, CAUGHT_UP, DEAD_B), None, stated)


def test_donor_may_die_after_the_fetch():
    assert not refusal(situation(WAITING, CAUGHT_UP, DEAD_B), situation(WAITING, A, B))


def test_drift_from_the_donor_counts():
    now = situation(WAITING, CAUGHT_UP, B)
    now = replace(now, cluster=now.cluster.with_drift(CAUGHT_UP, (Drift(Cause.SKIPPED),)))
    assert "forbids a possible data loss" in refusal(now, situation(WAITING, A, B))


@pytest.mark.parametrize(("rule", "is_refused"), [(LossRule.LOSSLESS, True), (LossRule.AVAILABILITY_FIRST, False)])
def test_new_leader_applies_the_policy_to_a_stated_loss(rule, is_refused):
    delayed = replica("b", 105, executed=100, semi_sync=ACKER)
    now = situation(WAITING, A, delayed, policy=Policy(loss_rule=rule))
    stated = Loss(LossState.BOUNDED, f"{uuid(1)}:101-105", transaction_count=5)
    assert bool(refusal(now, None, stated)) is is_refused
