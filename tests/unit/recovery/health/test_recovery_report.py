"""The report on a period: what was observed, by which node, and what was not."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ClusterHealth, Story
from primacy.recovery.v1.incident_pb2 import Incident
from primacy.recovery.v1.node_report_pb2 import Observations

from services.recovery.api.report_server import load_recorder
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.health.incidents.status import classify_effect
from services.recovery.health.incidents.timeline import add_phase
from services.recovery.health.observations import Recorder, State, Vantage, state_of_effect
from services.recovery.health.report import (
    CombinedRecords,
    Span,
    find_journal_begin,
    report_cluster,
    with_outages,
)
from services.shared.group.record import MAX_CLOSED, unix_ms_of
from services.shared.topology.channel import ThreadState
from tests.support.recovery.topologies import CLUSTER, NOW, UNREADABLE, P, key, primary, replica, uuid

WORKS, FAILS = State.WRITABLE, State.WITHOUT_WRITES
DEGRADED = State.WRITABLE | State.ONE_COPY | State.UNPROTECTED


def at(second):
    return unix_ms_of(NOW) + round(second * 1000)


def observe(recorder, first, last, state, vantage=Vantage.LEADER):
    """Record a state once a second. None: the cluster is not known."""
    for second in range(first, last + 1):
        recorder.record(at(second), vantage, [] if state is None else [CLUSTER], [CLUSTER], lambda _: state)
    return recorder


def report_of(*recorders, history=(), incidents=(), since=0, until=100):
    period = Span(at(since), at(until))
    records = CombinedRecords([recorder.read(period.begin_ms, at(1000)) for recorder in recorders], period)
    spans = with_outages(records.spans_of(CLUSTER), incidents, history, NOW + timedelta(seconds=1000))
    return report_cluster(spans, history, period)


def seconds(report):
    """Return the time without writes, with one copy, unprotected and unobserved."""
    names = ("without_writes", "one_copy", "unprotected", "unobserved")
    return tuple(getattr(report, name).ToMilliseconds() / 1000 if report.HasField(name) else None for name in names)


def failover(second, outage_s=0.8, loss=Loss(LossState.PROVEN_NONE), **changes):  # noqa: B008
    time = NOW + timedelta(seconds=second)
    recovery = Recovery(uuid(second), RecoveryKind.DEAD_PRIMARY, CLUSTER, P, successor=key("a"), epoch=2, loss=loss)
    times = {"failure_time": time, "start_time": time, "outage": timedelta(seconds=outage_s)}
    return replace(recovery, **{"state": RecoveryState.SUCCEEDED, **times, **changes})


def test_states_are_summed_within_the_period():
    node = Recorder()
    for first, last, state in ((0, 9, WORKS), (10, 14, FAILS), (15, 44, DEGRADED), (45, 100, WORKS)):
        observe(node, first, last, state)
    assert seconds(report_of(node)) == (5, 30, 30, 0)
    assert seconds(report_of(node, since=12, until=20)) == (3, 5, 5, 0)


def test_time_before_the_group_is_unobserved_and_not_zero():
    node = observe(Recorder(), 60, 100, WORKS)
    assert seconds(report_of(node)) == (0, 0, 0, 60)
    assert seconds(report_of(node, until=50)) == (None, None, None, 50)


@pytest.mark.parametrize("cause", ["restart", "stopped process", "no readings", "forgotten", "unknown writes"])
def test_gap_is_unobserved(cause, tmp_path):
    node = observe(Recorder(), 0, 20, DEGRADED)
    if cause == "restart":
        (tmp_path / "file").write_bytes(node.encode())
        node = load_recorder(tmp_path / "file")
    elif cause == "no readings":
        observe(node, 20, 49, FAILS, Vantage.BLIND)
    elif cause != "stopped process":
        observe(node, 20, 49, None if cause == "forgotten" else State.UNKNOWN)
    assert seconds(report_of(observe(node, 50, 100, DEGRADED))) == (0, 70, 70, 30)


def test_quick_restart_is_a_gap_too():
    node = Recorder(Observations.FromString(observe(Recorder(), 0, 20, WORKS).encode()))
    assert seconds(report_of(observe(node, 22, 100, WORKS))) == (0, 0, 0, 2)


def test_damaged_file_is_unobserved_time(tmp_path):
    (tmp_path / "file").write_bytes(b"\xff" * 9)
    assert seconds(report_of(observe(load_recorder(tmp_path / "file"), 90, 100, WORKS))) == (0, 0, 0, 90)


def test_leader_overrules_a_follower_which_fills_its_gaps():
    first = observe(Recorder(), 0, 40, WORKS)
    second = observe(observe(Recorder(), 0, 42, FAILS, Vantage.FOLLOWER), 43, 100, DEGRADED)
    assert seconds(report_of(first, second)) == seconds(report_of(second, first)) == (3, 57, 57, 0)


def test_step_of_the_clock_counts_no_time_twice():
    node = observe(observe(Recorder(), 0, 30, WORKS), 31, 80, FAILS)
    assert seconds(report_of(observe(node, 20, 100, DEGRADED))) == (0, 80, 80, 0)


@pytest.mark.parametrize(("last_failing", "expected_s"), [(9, 0.8), (10, 0.8), (29, 20.5)])
def test_measured_outage_replaces_the_samples_unless_writes_go_on_failing(last_failing, expected_s):
    node = observe(observe(observe(Recorder(), 0, 9, WORKS), 10, last_failing, FAILS), last_failing + 1, 100, WORKS)
    assert seconds(report_of(node, history=[failover(9, failure_time=NOW + timedelta(seconds=9.5))]))[0] == expected_s


@pytest.mark.parametrize(("since", "expected_s"), [(0, 36), (30, 16), (50, 0)])
def test_outage_of_an_incident_counts_from_its_begin_and_not_from_the_first_sample(since, expected_s):
    node = observe(observe(observe(Recorder(), 0, 19, WORKS), 20, 45, FAILS), 46, 100, WORKS)
    incident = Incident()
    add_phase(incident, NOW + timedelta(seconds=10), Incident.EFFECT_WRITES_STOP)
    add_phase(incident, NOW + timedelta(seconds=46), Incident.EFFECT_AT_RISK)
    assert seconds(report_of(node, incidents=[incident], since=since)) == (expected_s, 0, 0, 0)


def test_journal_has_the_outage_of_an_unobserved_failover():
    assert seconds(report_of(Recorder(), history=[failover(9, 3)])) == (3, 0, 0, 97)


def test_only_promotions_of_the_period_are_counted():
    failed = failover(30, state=RecoveryState.FAILED, epoch=0)
    history = [failover(5), failover(20), failed, failover(40, kind=RecoveryKind.SWITCHOVER)]
    report = report_of(Recorder(), history=history, since=10)
    assert (report.failover_count, report.switchover_count, report.lossy_recovery_ids) == (1, 1, [])
    assert report.HasField("max_lost_transactions")


def test_unknown_loss_has_no_bound():
    bounded = [failover(second, loss=Loss(LossState.BOUNDED, f"{uuid(1)}:5-7")) for second in (10, 20)]
    assert report_of(Recorder(), history=bounded).max_lost_transactions == 6
    report = report_of(Recorder(), history=[*bounded, failover(30, loss=Loss(LossState.UNKNOWN))])
    assert (len(report.lossy_recovery_ids), report.HasField("max_lost_transactions")) == (3, False)


def test_full_journal_begins_with_its_oldest_record():
    records = [JournalRecord(failover(1), False, 1, 1, NOW + timedelta(seconds=age)) for age in range(MAX_CLOSED)]
    assert (find_journal_begin(records), find_journal_begin(records[1:])) == (NOW, None)


NOT_DURABLE = Condition(type=Condition.TYPE_DURABLE, status=Condition.STATUS_UNKNOWN)
OBSERVED = Condition(type=Condition.TYPE_FAILOVER_READY, status=Condition.STATUS_FALSE, reason="policy", accepted="yes")
WITHOUT_FAILOVER = ("recoveries-off", "paused", "brake", "privileges-missing", "anti-flapping", "no-fencing-hook")


def not_ready(reason):
    return Condition(type=Condition.TYPE_FAILOVER_READY, status=Condition.STATUS_FALSE, reason=reason)


@pytest.mark.parametrize(
    ("facts", "of_replica", "expected"),
    [
        ({}, {}, WORKS),
        ({"degrade_time": NOW}, {}, DEGRADED),
        ({}, {"reading": UNREADABLE}, DEGRADED),
        ({}, {"io_state": ThreadState.OFF}, DEGRADED),
        ({"conditions": [NOT_DURABLE]}, {}, WORKS | State.UNPROTECTED),
        ({"conditions": [OBSERVED]}, {}, WORKS | State.UNPROTECTED),
        *(({"conditions": [not_ready(reason)]}, {}, WORKS | State.UNPROTECTED) for reason in WITHOUT_FAILOVER),
        ({"conditions": [not_ready("hook-check-failed")]}, {}, WORKS),
        ({"story": Story(writes=Story.WRITES_CLOSED)}, {}, FAILS),
        ({"story": Story(writes=Story.WRITES_UNKNOWN)}, {}, State.UNKNOWN),
    ],
)
def test_state_follows_from_health(facts, of_replica, expected):
    health = ClusterHealth(**{"primary": str(P), "story": Story(writes=Story.WRITES_WORK), **facts})
    members = [primary(), replica("a", **{"io_state": ThreadState.ON, **of_replica})]
    assert state_of_effect(classify_effect(health, members)) == expected
