"""When the role of the primary returns to its home: p has failed, and a is the primary."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.recovery.v1.health_pb2 import ClusterHealth, ReplicaVerdict

from services.recovery.core.model.planned_work import DrainedServer, PlannedWork
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.procedures.planned_work.homes import (
    OWNER,
    find_displacing_failover,
    list_targets,
    why_unsettled,
)
from services.shared.group.record import Pause
from services.shared.registry.items import Registry, Scope
from services.shared.registry.policy import Mode, Policy
from tests.support.recovery.topologies import CLUSTER, key, primary, record_of, replica

NOW = datetime(2027, 1, 4, tzinfo=UTC)
HOUR = timedelta(hours=1)
FAILOVER = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, key("p"), state=RecoveryState.SUCCEEDED, end_time=NOW)
SWITCHOVER = replace(FAILOVER, recovery_id="r-2", kind=RecoveryKind.SWITCHOVER, started_by="ann")
RECORD = replace(record_of(primary(), replica("a")), recovery_id="r-1")
READY = [{"endpoint": f"{name}:3306", "grade": ReplicaVerdict.GRADE_READY} for name in "pq"]
CONDITIONS = [
    {"type": "TYPE_WRITABLE", "status": "STATUS_TRUE"},
    {"type": "TYPE_DURABLE", "status": "STATUS_FALSE", "accepted": "by the policy"},
    {"type": "TYPE_FAILOVER_READY", "status": "STATUS_FALSE"},
]
HEALTH = ClusterHealth(conditions=CONDITIONS, replicas=[*READY, {"endpoint": "r:3306", "grade": "GRADE_UNFIT"}])
SPAN = pb.Downtime(begin_time=NOW - HOUR, end_time=NOW + HOUR)


@pytest.mark.parametrize(
    ("later", "promoted_by", "returns"),
    [
        pytest.param([], "r-1", True, id="failover"),
        pytest.param([SWITCHOVER], "r-2", False, id="a person has moved the role"),
        pytest.param([replace(SWITCHOVER, state=RecoveryState.FAILED)], "r-1", True, id="that has failed"),
        pytest.param(
            [replace(SWITCHOVER, started_by=OWNER, state=RecoveryState.FAILED)], "r-1", False, id="tried once"
        ),
        pytest.param(
            [replace(SWITCHOVER, started_by=OWNER), replace(FAILOVER, recovery_id="r-3")], "r-3", True, id="again"
        ),
    ],
)
def test_role_returns_once_after_each_failover(later, promoted_by, returns):
    assert bool(find_displacing_failover(replace(RECORD, recovery_id=promoted_by), [FAILOVER, *later])) is returns


@pytest.mark.parametrize(
    "change",
    [
        {"policy": Policy(mode=Mode.ADVISE)},
        {"registry": Registry(settings={"recoveries": pb.Setting(value="off")})},
        {"registry": Registry(downtimes={Scope(CLUSTER): SPAN})},
        {"registry": Registry(downtimes={Scope(instance=key("a")): SPAN})},
        {"record": replace(RECORD, pause=Pause("ann", "by SQL"))},
        {"record": replace(RECORD, planned_work=PlannedWork((DrainedServer(key("a"), "ann", "", NOW, NOW),)))},
        {"health": ClusterHealth(conditions=[*CONDITIONS, {"type": "TYPE_REPLICATING", "status": "STATUS_UNKNOWN"}])},
        {"health": None},
    ],
)
def test_maintenance_and_problems_stop_the_time(change):
    settled = {"record": RECORD, "policy": Policy(), "registry": Registry(), "health": HEALTH, "now": NOW}
    assert not why_unsettled(**settled)
    assert why_unsettled(**settled | change)


@pytest.mark.parametrize(("earlier_h", "targets"), [(23, "q"), (25, "pq")])
def test_server_that_has_just_failed_twice_or_is_unfit_is_no_target(earlier_h, targets):
    history = [replace(FAILOVER, end_time=NOW - earlier_h * HOUR), SWITCHOVER, FAILOVER]
    assert list_targets(list(map(key, "pqr")), HEALTH, history, NOW) == list(map(key, targets))
