"""The plan that switches a cluster to GTIDs: its order, how it continues, and its refusals."""

from copy import replace
from datetime import timedelta
from itertools import groupby
from typing import Any

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRequest
from services.recovery.core.procedures.changes.context import ChangeContext, GtidReadiness
from services.recovery.core.procedures.changes.procedure import plan_change
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.topologies import (
    READ,
    UNREADABLE,
    P,
    cluster_of,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
)

_BY_POSITION: dict[str, Any] = {
    "io_state": ThreadState.ON,
    "gtid_positioning": False,
    "heartbeat_period": timedelta(seconds=1),
}
_PRIMARY = primary(reading=READ, gtid_mode="OFF", executed_gtid_set="")
_OFF = GtidReadiness("OFF")
_OUTSIDER = ReportedReplica(key("outsider"), server_id=77)


def _replica(name: str = "a", **changes: Any) -> Instance:
    return replica(name, 0, **{**_BY_POSITION, "gtid_mode": "OFF", **changes})


def _plan(*members: Instance, readiness: GtidReadiness = _OFF, **options: Any) -> ChangePlan:
    request = ChangeRequest(ChangeKind.ENABLE_CLUSTER_GTID, P, **options)
    states = {member.key: readiness for member in members}
    return plan_change(ChangeContext(cluster_of(*members, record=record_of(primary())), request, gtid_readiness=states))


def _stages(plan: ChangePlan) -> list[tuple[str, str]]:
    assert plan.refusal is None, plan.refusal_reason
    return [
        (purpose, " ".join(step.instance.host for step in steps if step.instance))
        for purpose, steps in groupby(plan.steps, key=lambda step: step.purpose)
    ]


def test_every_member_completes_a_stage_before_the_next_and_a_source_before_its_replicas() -> None:
    plan = _plan(_PRIMARY, _replica("b"), _replica("a", source=key("b")))
    assert _stages(plan) == [
        ("warn of statements that are unsafe with GTIDs", "p b a"),
        ("watch its statements for 60 s", "p"),
        ("check its statements", "b a"),
        ("reject statements that are unsafe with GTIDs", "p b a"),
        ("accept transactions with a GTID", "p b a"),
        ("assign GTIDs", "p b a"),
        ("finish the transactions without a GTID", "p b a"),
        ("require GTIDs", "p b a"),
        ("catch up with p:3306", "b"),
        ("switch to GTID auto-positioning", "b"),
        ("catch up with b:3306", "a"),
        ("switch to GTID auto-positioning", "a"),
    ]
    assert not any(step.undo for step in plan.steps)


def test_repeated_request_lowers_no_mode_and_waits_again() -> None:
    members = replace(_PRIMARY, gtid_mode="ON_PERMISSIVE"), _replica(gtid_mode="OFF_PERMISSIVE")
    assert _stages(_plan(*members, readiness=GtidReadiness("ON", violations=("rejected already",))))[:3] == [
        ("assign GTIDs", "a"),
        ("finish the transactions without a GTID", "p a"),
        ("require GTIDs", "p a"),
    ]


def test_server_that_cannot_persist_gets_the_lines_for_its_option_file() -> None:
    members = (replace(member, version="5.7.44") for member in (_PRIMARY, _replica()))
    plan = _plan(*members, readiness=GtidReadiness("WARN", None, persists=False), observation_period=timedelta())
    assert plan.steps[0].statements == ("SET GLOBAL enforce_gtid_consistency = ON",)
    assert "a restart would switch GTIDs off on p:3306, a:3306" in plan.notes[0]


def test_workload_that_is_not_counted_is_not_safe() -> None:
    assert "--observe 0s" in GtidReadiness("WARN", None).why_unsafe
    assert GtidReadiness("OFF").why_unsafe
    assert not GtidReadiness("WARN").why_unsafe


def test_other_replicas_can_be_ignored() -> None:
    assert _stages(_plan(replace(_PRIMARY, replica_reports=(_OUTSIDER,)), _replica(), ignore_other_replicas=True))


R = ChangeRefusal
_REFUSALS = {
    "unsafe statement": (_plan(_PRIMARY, _replica(), readiness=GtidReadiness("WARN", ("one",))), R.UNSAFE_WORKLOAD),
    "silent member": (_plan(_PRIMARY, _replica(reading=UNREADABLE)), R.UNREACHABLE),
    "stopped replica": (_plan(_PRIMARY, _replica(sql_state=ThreadState.OFF)), R.NOT_A_REPLICA),
    "member without a source": (_plan(_PRIMARY, _replica(channels=())), R.NOT_A_REPLICA),
    "long delay": (_plan(_PRIMARY, _replica(sql_delay=timedelta(hours=1))), R.DELAYED),
    "other replica": (_plan(replace(_PRIMARY, replica_reports=(_OUTSIDER,)), _replica()), R.UNKNOWN_REPLICA),
    "upstream without GTIDs": (
        _plan(replace(_PRIMARY, upstreams=(ReplicationChannel(key("legacy"), "legacy"),)), _replica()),
        R.NO_GTID,
    ),
    "MariaDB position behind own writes": (
        _plan(
            mariadb_primary(reading=READ),
            mariadb_replica("a", mariadb_gtid_state=MariadbGtidState("0-1-90", "0-1-100"), **_BY_POSITION),
        ),
        R.POSITION_UNKNOWN,
    ),
    "done": (_plan(primary(reading=READ), replica("a")), R.NOTHING_TO_DO),
}


@pytest.mark.parametrize(("plan", "refusal"), _REFUSALS.values(), ids=_REFUSALS)
def test_refusal(plan: ChangePlan, refusal: ChangeRefusal) -> None:
    assert (plan.refusal, plan.steps) == (refusal, ())
