"""Drift: what causes it, how it travels, and what follows from each cause."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.operations import InjectEmpty, SkipEventGroup, StartReplica
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord, StopCause
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.run import Run
from services.recovery.core.rules.decision.decision import Decision
from services.recovery.core.rules.decision.declarations import declare_same_data, why_drift_returns
from services.recovery.core.rules.decision.notes import build_final_notes, build_step_notes
from services.recovery.messages.convert import member_from_proto, members_to_proto
from services.shared.topology.channel import ChannelSettings, ReplicationFilters, ThreadState
from services.shared.topology.drift import HANDLING, Cause, Drift, Drifts, Use, merged
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    mariadb_primary,
    mariadb_replica,
    planned,
    primary,
    record_of,
    replica,
    uuid,
    with_facts,
    with_server_ids,
)

LIVE: dict[str, Any] = {"io_state": ThreadState.ON, "settings": ChannelSettings(filters=ReplicationFilters())}
UP, A, B = primary(reading=READ), replica("a", **LIVE), replica("b", **LIVE)
BELOW_A = replica("b", source=A.key, **LIVE)
RECORD = record_of(UP, A, B)
SKIPPED = Drift(Cause.SKIPPED, f"{uuid(1)}:50")
EACH_CAUSE = pytest.mark.parametrize("cause", list(Cause), ids=lambda cause: cause.name)


def drifting(server: Instance, *drift: Drift) -> ClusterRecord:
    return with_facts(RECORD, server, drift=drift)


def decided(record: ClusterRecord, *servers: Instance) -> Decision:
    node = Node(FakeFleet(*servers))
    node.publish(record)
    return node.app.decisions.decision_for(CLUSTER)


def noted(record: ClusterRecord, *servers: Instance) -> dict[str, Drifts]:
    return {note.endpoint.host: note.drift for note in decided(with_server_ids(record, *servers), *servers).notes}


def test_union_has_each_cause_once_and_stays_small() -> None:
    later, anywhere = replace(SKIPPED, gtid_set=f"{uuid(1)}:60"), Drift(Cause.SKIPPED)
    assert merged(later, SKIPPED, later) == (Drift(Cause.SKIPPED, f"{uuid(1)}:50,{uuid(1)}:60"),)
    assert merged(SKIPPED, anywhere, later) == (anywhere,)
    assert merged(*(Drift(Cause.SKIPPED, f"{uuid(1)}:{number}") for number in range(500))) == (anywhere,)


def test_cause_of_a_later_version_is_still_drift() -> None:
    (message,) = members_to_proto([RECORD.members[1].with_drift(SKIPPED)])
    assert member_from_proto(message).drift == (SKIPPED,)
    message.drift[0].cause = 99  # type: ignore[assignment]
    assert member_from_proto(message).drift[0].cause is Cause.UNKNOWN


# What follows from it.


@EACH_CAUSE
def test_member_with_drift_is_promoted_last_or_never(cause: Cause) -> None:
    cluster, handling = cluster_of(record=drifting(A, Drift(cause))), HANDLING[cause]
    preferred = replace(A, promotion_rule=PromotionRule.PREFER)
    assert planned(primary(), preferred, B, cluster=cluster).successor == B.key
    alone = planned(primary(), preferred, cluster=cluster)
    assert alone.successor == (A.key if handling.promoted is Use.LAST else None)
    assert alone.successor is None or bool(alone.loss.doubt) is handling.hides_loss


@EACH_CAUSE
def test_member_with_drift_is_not_copied(cause: Cause) -> None:
    for record, donor in ((RECORD, A.key), (drifting(A, Drift(cause)), P)):
        plan = planned(UP, A, B, cluster=cluster_of(record=record), kind=RecoveryKind.REBUILD, failed=B.key, target=P)
        assert [step.source for step in plan.steps if step.kind is StepKind.COPY] == [donor]


@pytest.mark.parametrize("automatic", [False, True])
def test_only_an_operator_destroys_rows_that_no_export_finds(automatic: bool) -> None:
    cluster = cluster_of(record=drifting(A, Drift(Cause.PROMOTION)))
    plan = planned(UP, A, B, cluster=cluster, kind=RecoveryKind.REBUILD, failed=A.key, target=P, automatic=automatic)
    assert (plan.successor is None) is automatic


def test_switchover_to_a_member_with_drift_needs_force() -> None:
    cluster = cluster_of(record=drifting(A, SKIPPED))
    assert "data drift" in planned(UP, A, cluster=cluster, kind=RecoveryKind.SWITCHOVER).refusal_reason
    forced = planned(UP, A, cluster=cluster, kind=RecoveryKind.SWITCHOVER, options=RecoveryOptions(force=True))
    assert (forced.successor, forced.loss.state) == (A.key, LossState.UNKNOWN)


# How it travels.


@pytest.mark.parametrize(
    ("drift", "state"),
    [
        pytest.param(Drift(Cause.MISSED_RESTART), LossState.UNKNOWN, id="any transaction may be affected"),
        pytest.param(Drift(Cause.SKIPPED, f"{uuid(1)}:105"), LossState.UNKNOWN, id="a fetched one is"),
        pytest.param(SKIPPED, LossState.PROVEN_NONE, id="an earlier one is"),
    ],
)
def test_catch_up_passes_on_the_drift_of_the_fetched_transactions(drift: Drift, state: LossState) -> None:
    dead = primary(executed_gtid_set=gtids(110), semi_sync=SEMI_SYNC)
    behind, donor = replica("a", 100, semi_sync=ACKER), replica("b", 110, semi_sync=ACKER)
    plan = planned(dead, behind, donor, cluster=cluster_of(record=drifting(B, drift)))
    assert (plan.successor, plan.interim, plan.loss.state) == (A.key, B.key, state)


def test_donor_without_drift_is_preferred() -> None:
    behind, clean = replica("a", 100, promotion_rule=PromotionRule.PREFER), replica("c", 110)
    cluster = cluster_of(record=drifting(B, Drift(Cause.MISSED_RESTART)))
    plan = planned(primary(), behind, replica("b", 110), clean, cluster=cluster)
    assert (plan.successor, plan.interim, plan.loss.doubt) == (A.key, clean.key, "")


def test_replica_gets_the_drift_of_its_source_and_is_not_confirmed_before_that() -> None:
    record = drifting(A, SKIPPED)
    assert noted(record, UP, A, BELOW_A) == {"b": (SKIPPED,)}
    assert noted(record, UP, A, replace(BELOW_A, reading=UNREADABLE)) == {"b": (SKIPPED,)}
    assert not noted(record, UP, A, B)
    with pytest.raises(DeclarationRefused, match="its source"):
        declare_same_data(with_facts(record, B, drift=(SKIPPED,)), [UP], BELOW_A)
    assert [note.drift for note in declare_same_data(record, [UP], A).update.notes] == [()]


@pytest.mark.parametrize(
    ("cause", "of_others"),
    [(Cause.SKIPPED, Cause.PROMOTION), (Cause.WRITE_ON_REPLICA, Cause.PROMOTION), (Cause.FILTERED, Cause.FILTERED)],
)
def test_promotion_moves_drift_to_all_others(cause: Cause, of_others: Cause) -> None:
    record, expected = with_facts(RECORD, UP, drift=(Drift(cause),), position=gtids(90)), (Drift(of_others, gtids(90)),)
    assert noted(record, UP, A, replace(B, reading=UNREADABLE)) == {"p": (), "a": expected, "b": expected}


# What causes it.


def test_drift_of_filters_outlasts_them_but_does_not_extend_to_later_transactions() -> None:
    partial = replica("a", settings=ChannelSettings(filters=ReplicationFilters(do_databases=("shop",))))
    filtered, until = Drift(Cause.FILTERED), Drift(Cause.FILTERED, gtids(100))
    assert noted(RECORD, UP, partial, BELOW_A) == {"a": (filtered,), "b": (filtered,)}
    assert noted(drifting(A, filtered), UP, A, B) == {"a": (until,)}
    assert not noted(drifting(A, until), UP, replica("a", 120, **LIVE), B)


@pytest.mark.parametrize("role", [Role.REPLICA, Role.DIVERGED])
@pytest.mark.parametrize(("error", "has_drift"), [(1062, True), (1396, True), (1205, False), (1114, False)])
def test_applier_that_is_past_a_conflict_may_have_skipped_it(role: Role, error: int, has_drift: bool) -> None:
    record = with_facts(RECORD, A, role=role)
    for reading in (replica("a", sql_state=ThreadState.OFF, sql_errno=error, **LIVE), replace(A, channels=())):
        for note in decided(record, UP, reading, B).notes:
            record = with_facts(record, A, stop_cause=note.stop_cause, drift=note.drift)
    assert not any(member.drift for member in record.members)
    (running,) = decided(record, UP, A, B).notes
    assert (running.drift, running.stop_cause) == ((Drift(Cause.SKIPPED, gtids(100)),) * has_drift, None)


def test_copy_has_the_drift_that_its_donor_gets_meanwhile() -> None:
    copy = Step(1, StepKind.COPY, B.key, source=A.key, state=StepState.DONE)
    steps, cluster = (copy, replace(copy, kind=StepKind.COMPARE)), cluster_of(UP, A, B, record=RECORD)
    rebuild = Recovery("r", RecoveryKind.REBUILD, CLUSTER, B.key, state=RecoveryState.SUCCEEDED, steps=steps)
    run = Run(rebuild, cluster)
    run.snapshot = cluster.snapshot
    assert [(note.endpoint, note.drift) for note in build_final_notes(drifting(A, SKIPPED), run)] == [
        (B.key, (SKIPPED,))
    ]


@pytest.mark.parametrize(
    ("of_replica", "of_primary", "has_drift"),
    [
        pytest.param("0-99-60,0-1-100", MariadbGtidState("", "0-1-100"), True, id="its position has passed it"),
        pytest.param("0-99-60,0-1-100", MariadbGtidState("0-7-80", "0-99-9,0-1-100"), True, id="before a failover"),
        pytest.param("0-99-60,0-1-100", MariadbGtidState("0-99-60", "0-99-60,0-1-100"), False, id="as the primary"),
        pytest.param("0-99-60,0-1-100", MariadbGtidState("0-7-80", "0-1-100"), False, id="the primary is a copy"),
    ],
)
def test_write_on_a_mariadb_replica_is_drift(of_replica: str, of_primary: MariadbGtidState, has_drift: bool) -> None:
    present = mariadb_primary(reading=READ, mariadb_gtid_state=of_primary)
    writer = mariadb_replica("a", mariadb_gtid_state=MariadbGtidState("0-1-100", of_replica), **LIVE)
    assert noted(record_of(UP, A), present, writer) == ({"a": (Drift(Cause.WRITE_ON_REPLICA),)} if has_drift else {})
    assert bool(why_drift_returns(RECORD, [present], writer)) is has_drift


GTID = f"{uuid(1)}:50"
CHANGES: dict[str, tuple[ChangeKind, Step, Drifts]] = {
    "skip": (ChangeKind.SKIP_TRANSACTION, change_step(A, "", InjectEmpty(GTID)), (SKIPPED,)),
    "skip without GTIDs": (ChangeKind.SKIP_TRANSACTION, change_step(A, "", SkipEventGroup()), (Drift(Cause.SKIPPED),)),
    "injection of rows": (
        ChangeKind.INJECT_EMPTY,
        replace(change_step(UP, "", InjectEmpty(GTID)), source=A.key),
        (Drift(Cause.INJECTED, GTID),),
    ),
    "injection without rows": (ChangeKind.INJECT_EMPTY, change_step(UP, "", InjectEmpty(GTID)), ()),
    "start": (ChangeKind.START_REPLICATION, change_step(A, "", StartReplica()), ()),
}


@pytest.mark.parametrize(("kind", "step", "drift"), CHANGES.values(), ids=CHANGES)
def test_intent_of_a_change_stores_its_drift(kind: ChangeKind, step: Step, drift: Drifts) -> None:
    intent = replace(step, state=StepState.RUNNING)
    record = RECORD if kind is ChangeKind.INJECT_EMPTY else with_facts(RECORD, A, stop_cause=StopCause.CONFLICT)
    cluster, change = cluster_of(UP, A, B, record=record), ChangePlan(kind, CLUSTER, A.key)
    recovery = Recovery("r", RecoveryKind.TOPOLOGY_CHANGE, CLUSTER, A.key, change=change, steps=(intent,))
    run = Run(recovery, cluster)
    run.snapshot = cluster.snapshot

    for notes in (build_step_notes(run, [intent]), build_final_notes(record, run)):
        members = {member.endpoint: member for member in (*record.members, *notes)}
        assert cluster.with_members(list(members.values())).drift_of(A) == drift
