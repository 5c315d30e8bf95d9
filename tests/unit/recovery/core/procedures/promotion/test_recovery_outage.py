"""When the stated outage begins and ends: with commits that wait for a replica, and after the loss of a leader."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.operations import SetSemiSync
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.repoint import BacklogResult
from services.recovery.core.procedures.promotion.outage import estimate_failure_time, record_outage
from services.recovery.core.procedures.run import Run
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.findings import FindingKind
from services.shared.topology.server import CommitWait, SemiSync, WaitCause
from tests.support.recovery.topologies import CLUSTER, NOW, READ, SEEN, P, cluster_of, primary, replica

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(("receiving", "outage"), [("", 2 * SECOND), ("b", 3 * SECOND), ("bc", None)])
def test_replica_that_is_still_receiving_ends_no_outage(receiving: str, outage: timedelta | None) -> None:
    a, b, c = (replica(name, semi_sync=SemiSync(replica_enabled=True)) for name in "abc")
    promote = Step(1, StepKind.PROMOTE, a.key, operations=(SetSemiSync(source=True),), state=StepState.DONE)
    publish = Step(2, StepKind.PUBLISH, a.key, state=StepState.DONE, start_time=NOW, elapsed=SECOND)
    repoints = [
        replace(publish, number=3, kind=StepKind.REPOINT, instance=b.key, elapsed=2 * SECOND),
        replace(publish, number=4, kind=StepKind.REPOINT, instance=c.key, elapsed=3 * SECOND),
    ]
    steps, cluster = (promote, publish, *repoints), cluster_of(primary(), a, b, c)
    recovery = Recovery("r", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, successor=a.key, failure_time=NOW, steps=steps)
    run = Run(recovery, cluster)
    run.snapshot = cluster.snapshot
    for step, name in zip(repoints, "bc", strict=True):
        if name in receiving:
            run.note_result(step, BacklogResult(step.number, StepState.DONE))

    record_outage(run, commit_delay=timedelta())

    assert (run.recovery.outage, run.recovery.outage_open) == (outage, outage is None)
    assert run.recovery.outage_end_time == (outage and NOW + outage)


@pytest.mark.parametrize(
    ("interrupted", "resumed_s", "serving", "outage_s"),
    [
        pytest.param(StepKind.BLOCK, 20, "", 22, id="blocked"),
        pytest.param(StepKind.BLOCK, 20, "p", None, id="still-writable"),
        pytest.param(StepKind.BLOCK, 1, "p", 3, id="still-writable-after-a-quick-election"),
        pytest.param(StepKind.REPOINT, 20, "a", 1, id="re-pointed"),
        pytest.param(StepKind.REPOINT, 20, "", 22, id="not-re-pointed"),
    ],
)
def test_time_without_a_leader_counts_only_if_no_server_could_commit(
    interrupted: StepKind, resumed_s: int, serving: str, outage_s: int | None
) -> None:
    a, b = (replica(name, semi_sync=SemiSync(replica_enabled=True)) for name in "ab")
    resumed, cluster = NOW + resumed_s * SECOND, cluster_of(primary(), a, b)
    block = Step(1, StepKind.BLOCK, P, state=StepState.DONE, start_time=NOW)
    promote = Step(3, StepKind.PROMOTE, a.key, operations=(SetSemiSync(source=True),), state=StepState.DONE)
    publish = Step(4, StepKind.PUBLISH, a.key, state=StepState.DONE, start_time=resumed, elapsed=SECOND)
    repoint = replace(publish, number=5, kind=StepKind.REPOINT, instance=b.key, elapsed=2 * SECOND)
    lost = Step(2, interrupted, P if interrupted is StepKind.BLOCK else b.key, state=StepState.UNKNOWN, start_time=NOW)
    if interrupted is StepKind.REPOINT:
        record = ClusterRecord(CLUSTER, "", a.key, a.server_uuid, 2, publish_time=NOW + SECOND, recovery_id="r")
        cluster = replace(cluster, record=record)
    steps = (block, lost, promote, publish, repoint)
    run = Run(Recovery("r", RecoveryKind.SWITCHOVER, CLUSTER, P, successor=a.key, steps=steps), cluster)
    run.snapshot = cluster.snapshot
    run.served_times = {key: resumed for name, key in (("p", P), ("a", a.key)) if name == serving}

    record_outage(run, commit_delay=timedelta())

    assert run.recovery.outage == (outage_s and outage_s * SECOND)


@pytest.mark.parametrize(
    ("cause", "acknowledged_s", "received", "is_replica_read", "start_s"),
    [
        pytest.param(None, -1, 900, True, 0, id="commits completed"),
        pytest.param(None, -1, 800, True, -0.5, id="the replica never got the last ones"),
        pytest.param(None, -1, 800, False, 0, id="the replica was not read since"),
        pytest.param(None, -3600, 800, True, 0, id="the count of waiting sessions is stuck"),
        pytest.param(WaitCause.SEMI_SYNC, -5, 900, True, -4.5, id="the acknowledgements were lost"),
        pytest.param(WaitCause.DISK_FULL, 0, 900, True, -3, id="its disk was full"),
        pytest.param(WaitCause.UNKNOWN, 0, 900, True, 0, id="one session was slow"),
    ],
)
def test_outage_begins_with_a_wait_that_preceded_the_crash(cause, acknowledged_s, received, is_replica_read, start_s):
    crashed = primary(
        binlog_position=BinlogPosition("log.000001", 900),
        semi_sync=SemiSync(source_enabled=True, source_status=True, wait_start_time=SEEN + acknowledged_s * SECOND),
        commit_wait=cause and CommitWait(SEEN - SECOND, cause),
    )
    survivor = replica(
        "a",
        semi_sync=SemiSync(replica_enabled=True),
        read_position=BinlogPosition("log.000001", received),
        reading=replace(READ, last_seen_time=NOW if is_replica_read else SEEN - SECOND),
    )

    assert estimate_failure_time(crashed, None, cluster_of(crashed, survivor).snapshot) == SEEN + start_s * SECOND


@pytest.mark.xfail(strict=True, reason="the stated outage then begins with the detection, up to 2 s late")
def test_outage_begins_with_a_short_wait_although_the_finding_precedes_the_failed_probe() -> None:
    semi_sync = SemiSync(source_enabled=True, source_status=True, wait_start_time=SEEN - SECOND)
    last_reading = replace(READ, last_seen_time=SEEN)
    crashed = primary(reading=last_reading, binlog_position=BinlogPosition("log.000001", 900), semi_sync=semi_sync)
    survivor = replica(
        "a",
        semi_sync=SemiSync(replica_enabled=True),
        read_position=BinlogPosition("log.000001", 800),
        reading=replace(READ, last_seen_time=NOW),
    )
    finding = Finding(CLUSTER, "", P, FindingKind.DEAD_PRIMARY, actionable=True)

    assert estimate_failure_time(crashed, finding, cluster_of(crashed, survivor).snapshot) == SEEN - SECOND / 2
