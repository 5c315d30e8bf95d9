"""When the agent of a primary holds back its replies, and how a hold ends."""

from copy import replace

import pytest

from services.agent.isolation import (
    Hold,
    Isolation,
    Link,
    Plan,
    Verdict,
    after_sample,
    after_verdict,
    before_fence,
    find_reachable_replicas,
    has_majority,
)

A, B = frozenset({"10.0.0.2"}), frozenset({"10.0.0.3", "fd00::3"})
PLAN = Plan(A | B, (A, B), wait_count=1, heartbeat_s=1, failure_timeout_s=2.5)


def sampled(state, reachable, first_s, last_s, *, by_majority=False):
    for tenth in range(round(first_s * 10), round(last_s * 10) + 1):
        state = after_sample(state, reachable, by_majority, tenth / 10)
    return state


def confirmed(plan=PLAN, reachable=(A, B)):
    return sampled(after_verdict(Isolation(), Verdict.PRIMARY, plan, -1), reachable, -1, -0.1)


def held(until_s=0.4):
    state = sampled(confirmed(), (), 0, until_s)
    assert state.hold is Hold.KEEP
    return state


@pytest.mark.parametrize(
    ("links", "is_reachable"),
    [
        pytest.param([Link("10.0.0.2", 0.01, is_unanswered=True)], True, id="a large transaction in transit"),
        pytest.param([Link("10.0.0.2", 30, is_full=True)], True, id="the replica is slow to write it"),
        pytest.param([Link("10.0.0.2", 1.2)], True, id="idle between heartbeats"),
        pytest.param([Link("10.0.0.2", 5, is_unanswered=True), Link("10.0.0.2", 0.01)], True, id="a stale connection"),
        pytest.param([Link("10.0.0.2", 0.2, is_unanswered=True)], False, id="cut off"),
        pytest.param([Link("10.0.0.2", 0.2, is_unanswered=True), Link("10.0.0.2", 0.3)], False, id="beside a node"),
        pytest.param([Link("10.0.0.2", 1.6)], False, id="only an idle client on its host"),
        pytest.param([Link("10.0.0.9", 0.01)], False, id="only other hosts"),
    ],
)
def test_replica_is_judged_by_all_connections_of_its_host(links, is_reachable):
    assert find_reachable_replicas(PLAN, links) == [A] * is_reachable


def test_idle_connection_without_heartbeats_counts_as_reachable():
    assert find_reachable_replicas(replace(PLAN, heartbeat_s=0), [Link("fd00::3", 600)]) == [B]


def test_majority_counts_nodes_and_not_addresses():
    nodes = [A, B, {"10.0.0.4"}]
    assert not has_majority(nodes, [Link("10.0.0.3", 0), Link("fd00::3", 0), Link("10.0.0.2", 60)])
    assert has_majority(nodes, [Link("10.0.0.3", 0), Link("10.0.0.2", 1)])


def test_hold_begins_when_no_leader_has_responded_in_time():
    asking = sampled(confirmed(), (), 0, 0.3)
    assert (asking.hold, asking.needs_leader) == (Hold.NONE, True)
    assert sampled(asking, (), 0.4, 0.4).hold is Hold.KEEP


@pytest.mark.parametrize("verdict", [Verdict.PRIMARY, Verdict.IN_DOUBT])
def test_leader_that_responds_prevents_a_hold(verdict):
    state = confirmed()
    for tenth in range(0, 100, 3):
        state = sampled(after_verdict(state, verdict, PLAN, tenth / 10), (), tenth / 10, tenth / 10 + 0.2)
        assert state.hold is Hold.NONE


@pytest.mark.parametrize(
    ("state", "reachable"),
    [
        pytest.param(confirmed(), (B,), id="all nodes and one replica are down"),
        pytest.param(confirmed(Plan(A | B)), (), id="degraded, asynchronous or in maintenance"),
        pytest.param(confirmed(reachable=(A,)), (), id="a replica may connect from an unknown address"),
        pytest.param(confirmed(replace(PLAN, acknowledgers=()), ()), (), id="no acknowledger is known"),
        pytest.param(Isolation(PLAN), (), id="the stored plan may be outdated"),
        pytest.param(after_verdict(confirmed(), Verdict.OTHER, Plan(), 0), (), id="after a switchover"),
        pytest.param(after_verdict(confirmed(), Verdict.DEPOSED, Plan(), 0), (), id="before its fence is read"),
    ],
)
def test_server_that_may_commit_or_is_no_primary_is_never_held(state, reachable):
    assert sampled(state, reachable, 0, 1).hold is Hold.NONE


def test_hold_begins_with_fewer_replicas_than_a_commit_needs():
    assert sampled(confirmed(replace(PLAN, wait_count=2)), (A,), 0, 1).hold is Hold.KEEP


def test_replica_ends_a_brief_hold_at_once():
    assert sampled(held(1.3), (A,), 1.4, 1.4).hold is Hold.NONE


def test_after_the_failure_timeout_a_leader_gets_time_to_object():
    waiting = sampled(held(10), (A,), 10.1, 14)
    assert waiting.hold is Hold.KEEP
    assert sampled(waiting, (A,), 14.1, 14.2).hold is Hold.NONE
    assert sampled(after_verdict(waiting, Verdict.IN_DOUBT, Plan(), 14), (A,), 14.1, 17).hold is Hold.KEEP


def test_leader_that_confirms_the_primary_ends_a_hold():
    assert after_verdict(held(60), Verdict.PRIMARY, PLAN, 60).hold is Hold.NONE


def test_hold_ends_if_only_the_agent_cannot_reach_the_nodes():
    released = sampled(held(), (), 0.5, 5, by_majority=True)
    assert released.hold is Hold.NONE
    assert sampled(released, (), 5.1, 60, by_majority=True).hold is Hold.NONE


def test_replaced_primary_stays_held_until_routers_can_know_of_its_fence():
    deposed = sampled(after_verdict(held(10), Verdict.DEPOSED, Plan(), 10), (A, B), 10, 60, by_majority=True)
    assert deposed.hold is Hold.DISCARD
    fenced = after_verdict(after_verdict(deposed, Verdict.OTHER, Plan(), 60), Verdict.OTHER, Plan(), 64)
    assert sampled(fenced, (), 64, 64.9).hold is Hold.DISCARD
    assert sampled(fenced, (), 65, 65) == Isolation()


def test_fence_by_sql_begins_a_hold_only_under_strict_durability():
    assert sampled(before_fence(confirmed(), 0), (A, B), 0, 3).hold is Hold.KEEP
    assert before_fence(confirmed(Plan(A | B)), 0).hold is Hold.NONE
