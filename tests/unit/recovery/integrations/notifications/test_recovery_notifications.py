"""What people are told about a recovery, who gets it, and the trace that it leaves."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import PhaseTiming, Recovery, derive_trace_ids
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.integrations.notifications.messages import (
    of_recovery,
)
from services.recovery.integrations.notifications.targets import Notification, Severity, Target
from services.recovery.integrations.traces.spans import trace_headers, trace_of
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


@pytest.mark.parametrize("kind", [RecoveryKind.TOPOLOGY_CHANGE, RecoveryKind.RECONCILE])
def test_no_message_about_routine_changes(kind: RecoveryKind) -> None:
    assert of_recovery(replace(FAILOVER, kind=kind), HOUR) is None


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
