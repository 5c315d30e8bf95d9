"""Which requests close or open the writes of a cluster, and that nothing else enables them."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRequest
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.group.record import Closure, unix_ms_of
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, cluster_of, primary, record_of, replica

WRITABLE, A = primary(reading=READ), replica("a")
READ_ONLY = replace(WRITABLE, read_only=True, super_read_only=True)
WRITER = replica("a", channels=(), read_only=False, super_read_only=False)


def cluster(*servers: Instance, is_closed: bool = False) -> Cluster:
    closure = Closure("ann", "moved", unix_ms_of(NOW)) if is_closed else None
    return cluster_of(*servers, record=replace(record_of(WRITABLE, A), closure=closure))


def planned(known: Cluster, **request: Any) -> ChangePlan:
    return plan_change(ChangeContext(known, ChangeRequest(ChangeKind.SET_READ_ONLY, **{"instance": P, **request})))


REQUESTS = {
    "the primary": (planned(cluster(WRITABLE, A)), True),
    "a primary that is read-only": (planned(cluster(READ_ONLY, A)), True),
    "only the server": (planned(cluster(WRITABLE, A), keep_open=True), None),
    "one of two writers": (planned(cluster(WRITABLE, WRITER)), None),
    "another member": (planned(cluster(WRITABLE, WRITER), instance=A.key), None),
    "the opening": (planned(cluster(READ_ONLY, A, is_closed=True), read_only=False), False),
    "the opening of a writable primary": (planned(cluster(WRITABLE, A, is_closed=True), read_only=False), False),
    "an open cluster": (planned(cluster(READ_ONLY, A), read_only=False), None),
}


@pytest.mark.parametrize(("plan", "closes_writes"), REQUESTS.values(), ids=REQUESTS)
def test_request_changes_the_intent_only_on_the_primary(plan: ChangePlan, closes_writes: bool | None) -> None:
    assert (plan.refusal, plan.closes_writes) == (None, closes_writes)


def test_opening_is_refused_beside_another_writer() -> None:
    plan = planned(cluster(READ_ONLY, WRITER, is_closed=True), read_only=False)
    assert (plan.refusal is not None, plan.closes_writes) == (True, None)


def test_guard_lets_only_the_opening_enable_writes() -> None:
    closed = cluster(READ_ONLY, A, is_closed=True)
    opening = planned(closed, read_only=False)

    def refusal(change: ChangePlan) -> str:
        machine = RecoveryMachine(
            Recovery("r", RecoveryKind.TOPOLOGY_CHANGE, CLUSTER, P, change=change), cluster=closed
        )
        (command,) = machine.start(closed.snapshot, NOW).commands
        result = machine.check_guards(command.step)
        return "" if result is None else result.error

    assert refusal(opening) == ""
    assert refusal(replace(opening, closes_writes=None)).startswith("writes are disabled by ann (moved)")
