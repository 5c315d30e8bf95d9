"""What people are told about a recovery, who gets it, and the trace that it leaves."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import FleetHealth

from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import PhaseTiming, Recovery, derive_trace_ids
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.health.verdict import build_cluster_health, build_problem
from services.recovery.integrations.notifications.messages import (
    current_events,
    of_blocked,
    of_lost_quorum,
    of_recovery,
)
from services.recovery.integrations.notifications.targets import Notification, Severity, Target
from services.recovery.integrations.traces.spans import trace_headers, trace_of
from services.shared.advice.advice import by_hand
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

START = datetime(2026, 12, 24, 3, 0, 0, tzinfo=UTC)
HOUR = timedelta(hours=1)
OLD, NEW = InstanceKey("db1", 3306), InstanceKey("db2", 3306)
FAILOVER = Recovery(
    recovery_id="0b8e4d3a-0000-4000-8000-00000000000a",
    kind=RecoveryKind.DEAD_PRIMARY,
    cluster_id="c1",
    cluster_alias="shop",
    failed=OLD,
    successor=NEW,
    state=RecoveryState.SUCCEEDED,
    description="The primary db1:3306 does not respond",
    loss=Loss(LossState.PROVEN_NONE),
    detect_time=START,
    start_time=START,
    end_time=START + timedelta(seconds=1),
    outage=timedelta(milliseconds=200),
    phases=(PhaseTiming("confirm", timedelta(milliseconds=40)), PhaseTiming("decide", timedelta(milliseconds=10))),
    steps=(
        Step(1, StepKind.FENCE, OLD, state=StepState.FAILED, start_time=START, error="does not respond"),
        Step(
            2,
            StepKind.PROMOTE,
            NEW,
            operations=(SetReadOnly(False),),
            state=StepState.DONE,
            start_time=START + timedelta(milliseconds=100),
            elapsed=timedelta(milliseconds=50),
        ),
        Step(3, StepKind.VERIFY),
    ),
)


def message(recovery: Recovery) -> Notification:
    found = of_recovery(recovery, HOUR)
    assert found is not None
    return found


def test_message_about_a_failover_says_what_happened_and_what_to_do() -> None:
    told = message(FAILOVER)
    assert told.severity is Severity.WARNING
    assert told.title == "shop: db1:3306 has failed, db2:3306 is the new primary"
    assert told.lines == (
        "Problem: The primary db1:3306 does not respond.",
        "When: 2026-12-24 03:00:00 UTC.",
        "Done: db2:3306 accepts writes since 2026-12-24 03:00:00 UTC; replicas below it: 0.",
        "Writes: refused for about 0.2 s.",
        "Loss: none.",
        "At risk: until 2026-12-24 04:00:01 UTC, the cooldown blocks an automatic failover that may lose writes.",
        "Optional: check the cluster, then allow the next failover with"
        " `primacy acknowledge 0b8e4d3a-0000-4000-8000-00000000000a --reason WHY`.",
        "To do: start db1:3306; if it does not rejoin automatically: `primacy server rejoin db1:3306`.",
        "Details: `primacy history 0b8e4d3a-0000-4000-8000-00000000000a`.",
    )


REOPENING = replace(FAILOVER, kind=RecoveryKind.RESTARTED_PRIMARY)
UNFLUSHED = Loss(LossState.UNKNOWN, proof="it does not flush")


@pytest.mark.parametrize(
    ("recovery", "severity", "part"),
    [
        (
            replace(FAILOVER, loss=Loss(LossState.BOUNDED, gtid_set="0-1-7-9")),
            Severity.CRITICAL,
            "Loss: up to 3 transactions, 0-1-7-9.",
        ),
        (
            replace(FAILOVER, loss=Loss(LossState.UNKNOWN, proof="the primary was never read")),
            Severity.CRITICAL,
            "Loss: not known: the primary was never read.",
        ),
        (replace(REOPENING, loss=UNFLUSHED), Severity.WARNING, "Loss: not known: it does not flush."),
        (
            replace(REOPENING, loss=UNFLUSHED.with_doubt("a replica is silent")),
            Severity.CRITICAL,
            "Loss: not known: a replica is silent.",
        ),
        (
            replace(FAILOVER, state=RecoveryState.FAILED, error="no replica responds"),
            Severity.CRITICAL,
            "Error: no replica responds.",
        ),
        (
            replace(FAILOVER, state=RecoveryState.SUCCEEDED_WITH_LOSSES, outage=None, outage_open=True),
            Severity.CRITICAL,
            "Writes: not seen to work again; `primacy status` shows the present.",
        ),
        (
            replace(FAILOVER, kind=RecoveryKind.SWITCHOVER, started_by="ann", outage=timedelta(seconds=0.3)),
            Severity.INFO,
            "Writes: refused for about 0.3 s.",
        ),
    ],
)
def test_severity_follows_the_outcome(recovery: Recovery, severity: Severity, part: str) -> None:
    told = message(recovery)
    assert told.severity is severity
    assert part in told.lines


def test_no_message_about_changes_that_an_operator_makes_step_by_step() -> None:
    assert of_recovery(replace(FAILOVER, kind=RecoveryKind.TOPOLOGY_CHANGE), HOUR) is None


BLOCKED = BlockedFinding(
    "c1", OLD, "DeadMaster", BlockerKind.DOWNTIME, "the cluster is in downtime", by_hand("end the downtime"), START
)
FINDING = Finding("c1", "shop", OLD, FindingKind.DEAD_PRIMARY, actionable=True, detect_time=START)


def test_message_about_a_blocked_recovery_says_how_to_unblock_it() -> None:
    told = of_blocked(BLOCKED, FINDING)
    assert told.title == "shop: db1:3306 has failed, and NOTHING IS DONE: the recovery is blocked"
    assert told.lines[2].startswith("To do: end the downtime.")


def alarm(server: str, began: datetime = START, reason: str = "server-down") -> Condition:
    condition = build_problem(
        Condition.TYPE_MONITORED, reason, "it does not respond", "start it", InstanceKey.parse(server)
    )
    condition.transition_time.FromDatetime(began)
    return condition


def events(
    recoveries: list[Recovery], blocked: list[BlockedFinding], alarms: list[Condition], now: datetime
) -> list[str]:
    clusters = [build_cluster_health("c1", "shop", alarms)] if alarms else []
    messages = current_events(recoveries, blocked, {OLD: FINDING}, FleetHealth(), clusters, lambda _: HOUR, now)
    return [notification.event for notification in messages]


def test_one_outage_is_one_message_and_a_later_problem_is_another() -> None:
    alarms = [alarm("db3:3306"), alarm("db1:3306", START, "failover-refused"), alarm("db4:3306", START + HOUR)]
    assert events([], [], alarms, START + HOUR) == ["server-down db3:3306", "server-down db4:3306"]


def test_cause_behind_an_older_one_has_its_own_message() -> None:
    first = alarm("db3:3306")
    first.further_causes.extend([alarm("db4:3306"), alarm("db5:3306", START + HOUR)])
    assert events([], [], [first], START + HOUR) == ["server-down db3:3306", "server-down db5:3306"]


def test_loss_of_quorum_reaches_the_targets_of_every_cluster() -> None:
    fleet = FleetHealth(conditions=[build_problem(Condition.TYPE_QUORUM, "no-quorum", "no leader", "start nodes")])
    fleet.conditions[0].transition_time.FromDatetime(START)
    assert of_lost_quorum(fleet, START + timedelta(seconds=3)) is None
    notification = of_lost_quorum(fleet, START + timedelta(seconds=10))
    assert notification is not None
    assert Target("json://a", Severity.CRITICAL, "shop*").wants(notification)


@pytest.mark.parametrize(
    ("blocked", "alarms", "after_s", "told"),
    [
        pytest.param([BLOCKED], [], 9, [], id="many-blocks-end-soon"),
        pytest.param(
            [BLOCKED], [alarm("db1:3306")], 10, ["blocked db1:3306 downtime"], id="one-message-about-a-server"
        ),
        pytest.param([], [alarm("db3:3306")], 10, ["server-down db3:3306"], id="replica"),
        pytest.param([replace(BLOCKED, blocker=BlockerKind.NOT_LEADER)], [], 99, [], id="the-leader-acts"),
    ],
)
def test_people_are_told_what_lasts(
    blocked: list[BlockedFinding], alarms: list[Condition], after_s: int, told: list[str]
) -> None:
    assert events([], blocked, alarms, START + timedelta(seconds=after_s)) == told


def test_alarm_about_a_replaced_primary_is_covered_until_something_new_happens() -> None:
    soon, later = START + timedelta(seconds=20), START + timedelta(hours=5)
    assert events([FAILOVER], [], [alarm("db1:3306"), alarm("db1:3306", soon)], soon) == [FAILOVER.recovery_id]
    assert events([FAILOVER], [], [alarm("db1:3306", later)], later) == ["server-down db1:3306"]


def test_targets_choose_by_severity_and_cluster() -> None:
    everything, shop = map(Target.parse, ["severity=info json://a", "severity=critical cluster=shop* slack://secret/x"])
    told = message(FAILOVER)
    assert everything.wants(told)
    assert not shop.wants(told)
    assert shop.wants(replace(told, severity=Severity.CRITICAL))
    assert not shop.wants(replace(told, severity=Severity.CRITICAL, cluster="billing"))
    assert shop.name == "slack"


def test_target_chooses_by_the_labels_of_the_cluster() -> None:
    target, told = Target.parse("label=team=payments json://a"), message(FAILOVER)
    assert [target.wants(told, labels) for labels in ({"team": "payments"}, {"team": "mail"}, {})] == [
        True,
        False,
        False,
    ]
    assert target.wants(replace(told, cluster=""), {})


@pytest.mark.parametrize("line", ["secret", "severity=high slack://secret", "shop slack://secret"])
def test_error_in_a_target_has_no_secret(line: str) -> None:
    with pytest.raises(ValueError, match="URL") as raised:
        Target.parse(line)
    assert "secret" not in str(raised.value)


def test_default_target_gets_warnings_of_all_clusters() -> None:
    assert Target.parse("json://a") == Target("json://a", Severity.WARNING, "*")


def test_trace_covers_the_time_from_the_first_evidence_to_the_end() -> None:
    trace = trace_of(FAILOVER)
    assert trace is not None
    assert trace.start == START - timedelta(milliseconds=50)
    assert trace.end == START + timedelta(seconds=1)
    assert [each.name for each in trace.children] == ["decide", "confirm", "fence", "promote"]
    decide, confirm, fence, promote = trace.children
    assert confirm.end == decide.start
    assert decide.end == START
    assert fence.error == "does not respond"
    assert promote.attributes["db.query.text"] == "SET GLOBAL read_only = OFF"
    assert promote.attributes["server.address"] == "db2"


def test_calls_join_the_trace_of_their_recovery() -> None:
    assert trace_headers(FAILOVER) == {"traceparent": "00-0b8e4d3a00004000800000000000000a-800000000000000a-01"}
    assert trace_headers(replace(FAILOVER, recovery_id="")) == {}


def test_requested_recovery_belongs_to_the_trace_of_its_request() -> None:
    trace_id = "4bf92f3577b34da6a3ce929d0e0e4736"
    assert derive_trace_ids(replace(FAILOVER, trace_id=trace_id)) == (int(trace_id, 16), 0x800000000000000A)
