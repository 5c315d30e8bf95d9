"""What the journal keeps comes back as it was written, steps and all."""

from copy import replace
from datetime import timedelta
from typing import Any, cast

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.recovery.v1 import topology_pb2 as change_methods_pb2

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import (
    AcknowledgedState,
    AcknowledgedTransactions,
    CandidateVerdict,
    ExtraTransactions,
    Loss,
    LossState,
    PromotionCandidate,
)
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, StepState
from services.recovery.core.procedures.engine import dry_run
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.promotion.failover_plan import plan_failover
from services.recovery.messages.convert import (
    finding_from_proto,
    record_from_proto,
    recovery_from_proto,
    recovery_to_proto,
    step_from_proto,
    step_record_to_proto,
)
from services.recovery.messages.convert_requests import change_request_from_proto, timeout_from_proto
from services.shared.runtime.errors import InvalidField
from services.shared.topology.findings import FindingKind
from services.shared.topology.gtid import GtidFormatError, MysqlGtidSet, is_abbreviated
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, P, cluster_of, key, primary, replica, uuid


def journaled(recovery: Recovery) -> Recovery:
    """Return a recovery after its way through the journal."""
    message = journal_pb2.RecoveryRecord(
        recovery_id=recovery.recovery_id,
        cluster_id=recovery.cluster_id,
        fencing_token=recovery.fencing_token,
        open=True,
        data=recovery_to_proto(recovery, with_steps=False).SerializeToString(),
        steps=[step_record_to_proto(step) for step in recovery.steps],
    )
    return record_from_proto(journal_pb2.RecoveryRecord.FromString(message.SerializeToString())).recovery


def finished(fleet: FakeFleet) -> Recovery:
    machine = RecoveryMachine(
        Recovery(
            "r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, "shop", uuid(1), "DeadMaster", start_time=NOW, detect_time=NOW
        )
    )
    actions = machine.start(fleet.snapshot(), NOW)
    results = []
    while not actions.close:
        results += [fleet.execute(command) for command in actions.commands]
        following = None
        while following is None:
            following = machine.handle_result(results.pop(0), fleet.snapshot(), NOW + timedelta(milliseconds=7))
        actions = following
    options = RecoveryOptions(key("a"), True, False, timedelta(seconds=1), "kernel")
    asked = replace(machine.recovery, options=options, write_block=timedelta(milliseconds=34), cancelled_by="ada")
    return replace(asked, fencing_token=41, node="node2")


@pytest.mark.parametrize("refuse", [False, True])
def test_recovery_survives_the_journal_unchanged(refuse: bool) -> None:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90), replica("c", log_bin=False))
    fleet.dead.add(P)
    if refuse:
        fleet.refuse_repoint.add(key("b"))
    recovery = finished(fleet)
    assert recovery.phases
    assert recovery.candidates
    assert recovery.loss is not None
    assert journaled(recovery) == recovery


def test_every_state_of_a_step_has_a_phase_in_the_journal() -> None:
    steps = dry_run.plan(Situation(cluster_of(primary(), replica("a")), P, NOW)).steps
    for state in StepState:
        if state is not StepState.PLANNED:
            assert step_record_to_proto(replace(steps[0], state=state)).phase != 0


def test_records_of_a_later_version_are_not_read_as_something_else() -> None:
    with pytest.raises(KeyError):
        recovery_from_proto(recovery_pb2.Recovery(kind=cast(Any, 99)))
    with pytest.raises(KeyError):
        step_from_proto(recovery_pb2.Step(kind=cast(Any, 99)))


def test_unknown_kind_of_finding_has_no_recovery() -> None:
    finding = finding_from_proto(analysis_pb2.Finding(kind=9999, actionable=True))  # type: ignore[arg-type]
    assert finding.kind is FindingKind.UNKNOWN


def test_timeouts_are_refused_out_of_range() -> None:
    request = recovery_pb2.StartRecoveryRequest()
    assert timeout_from_proto(request) is None
    request.catch_up_timeout.FromTimedelta(timedelta(seconds=3))
    assert timeout_from_proto(request) == timedelta(seconds=3)
    for wrong in (timedelta(), timedelta(seconds=-1), timedelta(days=2)):
        request.catch_up_timeout.FromTimedelta(wrong)
        with pytest.raises(InvalidField):
            timeout_from_proto(request)


def test_empty_snapshot_plans_nothing() -> None:
    plan = plan_failover(Situation(Cluster(), P, NOW))
    assert (plan.successor, plan.steps, plan.candidates) == (None, (), ())


def test_long_gtid_sets_do_not_fill_an_entry_of_the_journal() -> None:
    long = ",".join(f"{uuid(number)}:1-5:7-9" for number in range(10_000))
    candidate = PromotionCandidate(
        key("a"), CandidateVerdict.ELIGIBLE, reason=long, received_gtid_set=long, missing_gtid_set=long
    )
    whole = Recovery("id", RecoveryKind.DEAD_PRIMARY, "", key("p"), candidates=(candidate,))
    (kept,) = recovery_to_proto(whole).candidates
    assert kept.ByteSize() < 15_000
    assert recovery_to_proto(replace(whole, candidates=(candidate,) * 300)).ByteSize() < 100_000
    assert is_abbreviated(kept.received_gtid_set), "half a set would be taken for a whole one"
    assert kept.missing_gtid_set.endswith("more characters)")


def test_a_record_has_room_for_whatever_was_lost() -> None:
    long = ",".join(f"{uuid(number)}:1-5:7-9" for number in range(50_000))
    lost = Loss(LossState.BOUNDED, long, acknowledged=AcknowledgedTransactions(AcknowledgedState.BOUNDED, long))
    extra = ExtraTransactions(never_acknowledged=long, unknown=long)
    recovery = Recovery("id", RecoveryKind.DEAD_PRIMARY, "", key("p"), loss=lost, extra=extra, error=long)
    message = recovery_to_proto(recovery)
    assert message.ByteSize() < 200_000
    with pytest.raises(GtidFormatError):  # Half a set is none.
        MysqlGtidSet.parse(message.loss.acknowledged.gtid_set)


def test_every_kind_of_change_has_a_request() -> None:
    methods = change_methods_pb2.DESCRIPTOR.services_by_name["TopologyService"].methods_by_name
    requests = [getattr(change_methods_pb2, f"{name}Request")() for name in methods if name != "EnableClusterGtid"]
    requests.append(change_methods_pb2.RestartReplicationRequest(set_password=True))
    requests.append(change_methods_pb2.SetGtidPositioningRequest(enabled=True))
    for request in requests:
        for name in {"instance", "source"} & set(request.DESCRIPTOR.fields_by_name):
            setattr(request, name, "db1:3306")
    kinds = [change_request_from_proto(request).kind for request in requests]
    assert set(ChangeKind) - set(kinds) == {
        ChangeKind.ENABLE_CLUSTER_GTID,
        ChangeKind.DRAIN_CLIENTS,
        ChangeKind.RELEASE_SERVER,
    }
    assert kinds[-1] is ChangeKind.ENABLE_GTID
