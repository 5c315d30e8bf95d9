"""A stop that the server completes after its change has failed is primacy's to undo."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.operations import StopReplica
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, StopCause
from services.recovery.core.model.step import STOP_PENDING, RecoveryKind, StepState
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.run import Run
from services.recovery.core.rules.decision.notes import build_final_notes
from services.shared.topology.channel import ThreadState
from services.shared.topology.role import Role
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, cluster_of, primary, replica


@pytest.mark.parametrize("was_just_changed", [False, True])
@pytest.mark.parametrize(("io_state", "cause"), [(ThreadState.ON, StopCause.STOPPING), (ThreadState.OFF, None)])
def test_late_stop_is_recorded_if_the_replica_was_running(was_just_changed, io_state, cause):
    p, a = primary(reading=READ), replica("a", io_state=io_state)
    members = MemberRecord(p.server_uuid, P, Role.PRIMARY), MemberRecord(a.server_uuid, a.key, Role.REPLICA)
    record = ClusterRecord(CLUSTER, "", P, p.server_uuid, 1, members=members)
    changed_times = {a.key: NOW + timedelta(seconds=1)} if was_just_changed else {}
    cluster = cluster_of(p, a, record=record, changed_times=changed_times)
    stop = change_step(a, "stop", StopReplica(), reversible=False)
    stop = replace(stop, number=1, state=StepState.FAILED, outcome=STOP_PENDING, remaining_statements=stop.statements)
    change = ChangePlan(ChangeKind.REPOINT, CLUSTER, a.key)
    run = Run(Recovery("r", RecoveryKind.TOPOLOGY_CHANGE, CLUSTER, a.key, change=change, steps=(stop,)), cluster)
    run.snapshot, run.now = cluster.snapshot, NOW

    causes = {note.endpoint: note.stop_cause for note in build_final_notes(record, run)}

    assert causes.get(a.key) is cause
