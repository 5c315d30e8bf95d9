"""Where GTIDs do not show all that a promotion has lost, no comparison of GTIDs makes the loss known."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from services.recovery.core.cluster.declarations import adoption
from services.recovery.core.cluster.healing import lost_nothing
from services.recovery.core.cluster.record import ClusterRecord
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.cluster.standbys import tops_of
from services.recovery.core.model.plan import ExtraTransactions, Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.procedures.failover import plan_failover
from services.recovery.core.safety.loss import corrected, with_actual_loss
from services.recovery.messages.convert import recovery_from_proto, recovery_to_proto
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    planned,
    primary,
    record_of,
    replica,
    uuid,
)

A, B = replica("a"), replica("b")
PROMOTED = replace(A, channels=(), read_only=False)
LAST = f"{uuid(1)}:101"
MARKS = pytest.mark.parametrize("mark", [{"filtered": True}, {"skipped": "0-1-7"}, {"forked": True}], ids=str)


def marked(server: Instance, **mark: Any) -> ClusterRecord:
    record = record_of(primary(), A, B)
    members = (replace(member, **mark) if member.endpoint == server.key else member for member in record.members)
    return replace(record, members=tuple(members))


def stored(kind: RecoveryKind, loss: Loss, extra: ExtraTransactions | None = None) -> Recovery:
    recovery = Recovery(kind.value, kind, CLUSTER, P, state=RecoveryState.SUCCEEDED, loss=loss, extra=extra)
    return recovery_from_proto(recovery_to_proto(recovery))


def failover_to_a(record: ClusterRecord) -> Recovery:
    plan = planned(primary(), A, cluster=cluster_of(record=record))
    assert plan.successor == A.key
    return stored(RecoveryKind.DEAD_PRIMARY, plan.loss)


@pytest.mark.parametrize(("mark", "is_known"), [({}, True), ({"filtered": True}, False), ({"skipped": "0-1-7"}, False)])
class TestOldPrimaryReturns:
    def test_without_more(self, mark: dict[str, Any], is_known: bool) -> None:
        failover = failover_to_a(marked(A, **mark))
        rejoin = stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))
        assert lost_nothing(failover, [failover, rejoin]) is is_known

    def test_with_unacknowledged_transactions(self, mark: dict[str, Any], is_known: bool) -> None:
        failover, extra = failover_to_a(marked(A, **mark)), ExtraTransactions(never_acknowledged=LAST)
        fence = stored(RecoveryKind.FORMER_PRIMARY, Loss(LossState.BOUNDED, LAST), extra)
        assert lost_nothing(failover, [failover, fence]) is is_known

    def test_with_acknowledged_transactions(self, mark: dict[str, Any], is_known: bool) -> None:
        failover, extra = failover_to_a(marked(A, **mark)), ExtraTransactions(possibly_acknowledged=LAST)
        fence = stored(RecoveryKind.FORMER_PRIMARY, Loss(LossState.BOUNDED, LAST), extra)
        loss = with_actual_loss(failover, [failover, fence]).loss
        assert loss is not None
        assert (loss.state, loss.gtid_set) == (LossState.BOUNDED if is_known else LossState.UNKNOWN, LAST)


@pytest.mark.parametrize("actual", [Loss(LossState.PROVEN_NONE), Loss(LossState.BOUNDED, LAST)], ids=["same", "more"])
def test_late_fence_proves_nothing_about_a_silent_server_that_may_have_been_promoted(actual: Loss) -> None:
    cluster = cluster_of(primary(), A, replace(B, reading=UNREADABLE))
    plan = plan_failover(Situation(cluster, P, NOW, maybe_promoted=frozenset({B.key})))
    assert plan.successor == A.key
    loss = corrected(plan.loss, actual)
    assert (loss.state, loss.gtid_set) == (LossState.UNKNOWN, actual.gtid_set)
    assert "b:3306 may have been writable for a moment" in loss.proof


@MARKS
@pytest.mark.parametrize(("last", "known"), [(100, ""), (101, LAST)])
def test_adoption_of_a_marked_member_has_an_unknown_loss(mark: dict[str, Any], last: int, known: str) -> None:
    old = primary(reading=READ, read_only=True, executed_gtid_set=gtids(last))
    adopted = adoption(marked(A, **mark), [old, PROMOTED], PROMOTED)
    assert (adopted.abandoned, adopted.loss.state, adopted.loss.gtid_set) == ({P: known}, LossState.UNKNOWN, known)
    promotion = stored(RecoveryKind.DEAD_PRIMARY, adopted.loss)
    assert not lost_nothing(promotion, [promotion, stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))])


@pytest.mark.parametrize(("forked", "state"), [(False, LossState.PROVEN_NONE), (True, LossState.UNKNOWN)])
def test_adoption_in_place_of_a_forked_primary_has_an_unknown_loss(forked: bool, state: LossState) -> None:
    old = primary(reading=READ, read_only=True, executed_gtid_set=gtids(100))
    assert adoption(marked(old, forked=forked), [old, PROMOTED], PROMOTED).loss.state is state


def test_filtered_member_is_the_last_choice_for_the_primary_of_a_standby() -> None:
    assert tops_of(marked(A), [A, B]) == [A, B]
    assert tops_of(marked(A, filtered=True), [A, B]) == [B, A]
