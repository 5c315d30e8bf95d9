"""When a recovery that failed is tried again, and when it is left to a person."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

import pytest

from services.recovery.core.cluster.earlier_recoveries import (
    FIRST_PAUSE,
    LONGEST_PAUSE,
    ConditionsWatch,
    conditions_of,
    last_attempt,
    pause_after,
    promotion_in_doubt,
)
from services.recovery.core.cluster.registry_gates import Brake, Closed, GateContext
from services.recovery.core.model.finding import ConsensusLeader, Finding
from services.recovery.core.model.recovery import Acknowledgement, Record, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.shared.registry.policy import Policy, effective_policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import GreyState, WriteProbeState
from tests.support.recovery.topologies import CLUSTER, NOW, READ, UNREADABLE, P, key, primary, replica, snapshot

SECOND: Final = timedelta(seconds=1)
FINDING: Final = Finding(
    CLUSTER, "shop", P, "DEAD_PRIMARY", "DeadMaster", actionable=True, detect_time=NOW - LONGEST_PAUSE
)
NOTED: Final = Acknowledgement("ada", "seen", NOW)


def failed(closed_ago: timedelta, state: RecoveryState = RecoveryState.FAILED, **facts: Any) -> Record:
    recovery = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, orchestrator_code="DeadMaster", state=state)
    closed = NOW - closed_ago
    return Record(replace(recovery, error="it was stuck", **facts), False, 7, 1, closed - SECOND, closed)


def ask(*records: Record, finding: Finding = FINDING, **facts: Any) -> Closed | None:
    policy = effective_policy({}, Policy(), CLUSTER)
    return last_attempt(finding, replace(GateContext(ConsensusLeader(), True, policy, records, NOW), **facts))


def test_pause_doubles_up_to_ten_minutes() -> None:
    seconds = [pause_after(failures).total_seconds() for failures in range(1, 10)]
    assert seconds == [5, 10, 20, 40, 80, 160, 320, 600, 600]


def test_failed_attempt_is_repeated_after_the_pause_and_says_when() -> None:
    closed = ask(failed(4 * SECOND))
    assert closed is not None
    assert closed.until == NOW + SECOND
    assert "it was stuck; the next attempt is at 2026-11-21 12:00:01 UTC (1 failed in a row)" in closed.reason
    assert ask(failed(FIRST_PAUSE)) is None


IN_A_ROW = [
    pytest.param((failed(30 * SECOND),), 2, id="one before"),
    pytest.param((failed(30 * SECOND), failed(60 * SECOND)), 3, id="two before"),
    pytest.param((failed(30 * SECOND), failed(timedelta(hours=1))), 2, id="an earlier incident"),
    pytest.param((failed(30 * SECOND, RecoveryState.SUCCEEDED), failed(60 * SECOND)), 1, id="one succeeded"),
    pytest.param((failed(30 * SECOND, acknowledgement=NOTED),), 1, id="acknowledged"),
    pytest.param((failed(30 * SECOND, failed=key("q")),), 1, id="of another server"),
]


@pytest.mark.parametrize(("before", "failures"), IN_A_ROW)
def test_failures_in_a_row_lengthen_the_pause(before: tuple[Record, ...], failures: int) -> None:
    closed = ask(failed(SECOND), *before)
    assert closed is not None
    assert closed.until == NOW - SECOND + pause_after(failures)


def test_a_tenth_of_the_pause_is_enough_after_a_change() -> None:
    four = (failed(5 * SECOND), failed(30 * SECOND), failed(50 * SECOND), failed(70 * SECOND))
    assert ask(*four) is not None
    assert ask(*four, conditions_changed=True) is None
    assert ask(*four, finding=replace(FINDING, detect_time=NOW)) is None
    assert ask(failed(SECOND), *four, conditions_changed=True) is not None, "changes do not cause a storm"


def test_what_a_person_cancelled_is_not_repeated_unless_the_finding_changes() -> None:
    cancelled = failed(timedelta(minutes=9), RecoveryState.CANCELLED)
    closed = ask(cancelled, conditions_changed=True)
    assert closed is not None
    assert closed.until is None
    assert ask(cancelled, finding=replace(FINDING, detect_time=NOW)) is None


def promoting(*, chosen_again: bool = False) -> Record:
    """Return a failed recovery whose promotion of `a` ended without an answer."""
    steps = [
        Step(1, StepKind.CHOOSE, key("a"), state=StepState.DONE),
        Step(2, StepKind.PROMOTE, key("a"), state=StepState.UNKNOWN),
        Step(3, StepKind.CHOOSE, state=StepState.FAILED),
    ]
    return failed(timedelta(hours=1), steps=tuple(steps[: 3 if chosen_again else 2]))


SILENT: Final = UNREADABLE
DOUBTS = [
    pytest.param(promoting(), replica("a", read_only=True, reading=SILENT), True, id="it does not respond"),
    pytest.param(promoting(), replica("a", read_only=False), True, id="it is writable"),
    pytest.param(promoting(), replica("a", read_only=True, channels=()), True, id="it follows nobody any more"),
    pytest.param(promoting(), replica("a", read_only=True), False, id="it is a replica as before"),
    pytest.param(promoting(chosen_again=True), replica("a", reading=SILENT), False, id="policy passed it over"),
    pytest.param(failed(SECOND), replica("a", reading=SILENT), False, id="it failed before a promotion"),
]


@pytest.mark.parametrize(("last", "promoted", "in_doubt"), DOUBTS)
def test_nobody_else_is_promoted_while_a_server_may_have_been(last: Record, promoted: Instance, in_doubt: bool) -> None:
    dead = primary(reading=replace(UNREADABLE, last_seen_time=NOW - timedelta(hours=2)))
    doubt = promotion_in_doubt(last, snapshot(dead, promoted))
    assert bool(doubt) is in_doubt
    closed = ask(promoting(), promotion_in_doubt=doubt, finding=replace(FINDING, detect_time=NOW))
    assert (closed is not None) is in_doubt
    seen_again = primary(reading=replace(UNREADABLE, last_seen_time=NOW))
    assert promotion_in_doubt(last, snapshot(seen_again, promoted)) == "", "the next failure is another incident"


A: Final = replica("a", 110, executed=100, io_state=ThreadState.CONNECTING)
CHANGES = [
    pytest.param(replica("a", 110, executed=105), True, id="its applier goes on"),
    pytest.param(replace(A, reading=UNREADABLE), True, id="it does not respond any more"),
    pytest.param(replace(A, promotion_rule=PromotionRule.MUST_NOT), True, id="another rule"),
    pytest.param(replace(A, grey=GreyState(WriteProbeState.DISK_FULL)), True, id="its disk is full"),
    pytest.param(replace(A, channels=(replace(A.channels[0], sql_errno=1062),)), True, id="its applier failed"),
    pytest.param(replace(A, reading=replace(READ, latency=SECOND)), False, id="a later reading"),
    pytest.param(
        replace(A, channels=(replace(A.channels[0], lag=timedelta(hours=1)),)), False, id="it lags, as all do now"
    ),
]


@pytest.mark.parametrize(("later", "changed"), CHANGES)
def test_change_of_a_replica_is_noticed_once_everything_has_settled(later: Instance, changed: bool) -> None:
    watch, last = ConditionsWatch(), failed(timedelta())
    assert not watch.changed(last, conditions_of([replica("a", 1)], ()), NOW + SECOND)
    assert not watch.changed(last, conditions_of([A], ()), NOW + 5 * SECOND)
    assert watch.changed(last, conditions_of([later], ()), NOW + 6 * SECOND) is changed
    assert watch.changed(last, conditions_of([A], ("loss rule lossless",)), NOW + 7 * SECOND)
    assert not watch.changed(last, conditions_of([A], ()), NOW + 8 * SECOND)


def test_position_of_a_replica_that_receives_says_nothing() -> None:
    receiving = [replica("a", number, io_state=ThreadState.ON) for number in (1, 2)]
    assert conditions_of(receiving[:1], ()) == conditions_of(receiving[1:], ())


def test_brake_counts_failed_attempts_in_one_cluster_once() -> None:
    attempts = [failed(number * SECOND) for number in range(3)]
    brake = Brake(2, timedelta(minutes=10))
    assert brake.until(attempts, NOW) is None
    assert brake.until([*attempts, failed(SECOND, cluster_id="another", failed=key("q"))], NOW) is not None
