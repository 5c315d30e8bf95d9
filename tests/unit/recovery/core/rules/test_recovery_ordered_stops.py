"""A request that ends the replication of a replica is an order, even if the server completes its stop only later."""

from copy import replace

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.operations import StopReplica
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, StopCause
from services.recovery.core.model.step import STOP_PENDING, RecoveryKind, RecoveryState, StepState
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.run import Run
from services.recovery.core.rules.decision.notes import build_final_notes
from services.shared.topology.channel import ThreadState
from services.shared.topology.role import Role
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, cluster_of, primary, replica


@pytest.mark.parametrize("earlier", [None, StopCause.STOPPING], ids=["running", "after a failed move"])
@pytest.mark.parametrize("kind", [ChangeKind.STOP_REPLICATION, ChangeKind.RESET_REPLICA, ChangeKind.DETACH])
def test_late_stop_of_a_request_to_end_replication_is_an_order(kind: ChangeKind, earlier: StopCause | None) -> None:
    p, a = primary(reading=READ), replica("a", io_state=ThreadState.ON)
    member = MemberRecord(a.server_uuid, a.key, Role.REPLICA, stop_cause=earlier)
    members = MemberRecord(p.server_uuid, P, Role.PRIMARY), member
    record = ClusterRecord(CLUSTER, "", P, p.server_uuid, 1, members=members)
    cluster = cluster_of(p, a, record=record)
    stop = change_step(a, "stop", StopReplica(), reversible=False)
    stop = replace(stop, number=1, state=StepState.FAILED, outcome=STOP_PENDING, remaining_statements=stop.statements)
    change = ChangePlan(kind, CLUSTER, a.key)
    recovery = Recovery("r", RecoveryKind.TOPOLOGY_CHANGE, CLUSTER, a.key, change=change, steps=(stop,))
    run = Run(replace(recovery, state=RecoveryState.FAILED), cluster)
    run.snapshot, run.now = cluster.snapshot, NOW

    causes = {note.endpoint: note.stop_cause for note in build_final_notes(record, run)}

    assert causes.get(a.key) is StopCause.OPERATOR
