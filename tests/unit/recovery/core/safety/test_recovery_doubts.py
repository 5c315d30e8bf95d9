"""Where GTIDs do not show all that a promotion has lost, no comparison of GTIDs makes the loss known."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.cluster.classify import State, classify_member, find_lost_from_record
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.plan import ExtraTransactions, Loss, LossState, RivalTransactions
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepState
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.procedures.promotion.failover_plan import plan_adoption, plan_failover
from services.recovery.core.procedures.repair.rejoin import plan_rejoin
from services.recovery.core.procedures.repair.reopen import plan_writable
from services.recovery.core.rules.decision.declarations import declare_adoption
from services.recovery.core.rules.decision.healing import has_lost_nothing
from services.recovery.core.rules.decision.notes import build_publication_notes
from services.recovery.core.rules.decision.standby_declarations import declare_standby
from services.recovery.core.rules.decision.standbys import find_roots
from services.recovery.core.safety.actual_loss import correct_loss, measure_actual_loss, with_actual_loss
from services.recovery.messages.convert import recovery_from_proto, recovery_to_proto
from services.shared.topology.channel import ChannelSettings, ReplicationFilters
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState, ServerSettings
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    PROCESS,
    READ,
    RECOVERY,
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
)

A, B = replica("a"), replica("b")
PROMOTED = replace(A, channels=(), read_only=False)
LAST = f"{uuid(1)}:101"
FILTERED, SKIPPED, REUSED_GTIDS, MISSED_RESTART = (
    {"drift": (Drift(cause),)} for cause in (Cause.FILTERED, Cause.SKIPPED, Cause.REUSED_GTIDS, Cause.MISSED_RESTART)
)
MARKS = pytest.mark.parametrize("mark", [FILTERED, SKIPPED, REUSED_GTIDS, MISSED_RESTART])


def marked(server: Instance, **facts: Any) -> ClusterRecord:
    return with_facts(record_of(primary(), A, B), server, **facts)


def stored(kind: RecoveryKind, loss: Loss, extra: ExtraTransactions | None = None) -> Recovery:
    recovery = Recovery(kind.value, kind, CLUSTER, P, state=RecoveryState.SUCCEEDED, loss=loss, extra=extra)
    return recovery_from_proto(recovery_to_proto(recovery))


def failover_to_a(record: ClusterRecord) -> Recovery:
    plan = planned(primary(), A, cluster=cluster_of(record=record))
    assert plan.successor == A.key
    return stored(RecoveryKind.DEAD_PRIMARY, plan.loss)


@pytest.mark.parametrize(
    ("mark", "is_known"),
    [({}, True), (FILTERED, False), (SKIPPED, False), (MISSED_RESTART, False)],
)
class TestOldPrimaryReturns:
    def test_without_more(self, mark: dict[str, Any], is_known: bool) -> None:
        failover = failover_to_a(marked(A, **mark))
        rejoin = stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))
        assert has_lost_nothing(failover, [failover, rejoin]) is is_known

    def test_with_unacknowledged_transactions(self, mark: dict[str, Any], is_known: bool) -> None:
        failover, extra = failover_to_a(marked(A, **mark)), ExtraTransactions(never_acknowledged=LAST)
        fence = stored(RecoveryKind.FENCE, Loss(LossState.BOUNDED, LAST), extra)
        assert has_lost_nothing(failover, [failover, fence]) is is_known

    def test_with_acknowledged_transactions(self, mark: dict[str, Any], is_known: bool) -> None:
        failover, extra = failover_to_a(marked(A, **mark)), ExtraTransactions(possibly_acknowledged=LAST)
        fence = stored(RecoveryKind.FENCE, Loss(LossState.BOUNDED, LAST), extra)
        loss = with_actual_loss(failover, [failover, fence]).loss
        assert loss is not None
        assert (loss.state, loss.gtid_set) == (LossState.BOUNDED if is_known else LossState.UNKNOWN, LAST)


@pytest.mark.parametrize("actual", [Loss(LossState.PROVEN_NONE), Loss(LossState.BOUNDED, LAST)], ids=["same", "more"])
def test_late_fence_proves_nothing_about_a_silent_server_that_may_have_been_promoted(actual: Loss) -> None:
    cluster = cluster_of(primary(), A, replace(B, reading=UNREADABLE))
    plan = plan_failover(Situation(cluster, P, NOW, maybe_promoted=frozenset({B.key})))
    assert plan.successor == A.key
    loss = correct_loss(plan.loss, actual)
    assert (loss.state, loss.gtid_set) == (LossState.UNKNOWN, actual.gtid_set)
    assert "b:3306 may have been writable for a moment" in loss.proof


@MARKS
@pytest.mark.parametrize(("last", "known"), [(100, ""), (101, LAST)])
def test_adoption_of_a_marked_member_has_an_unknown_loss(mark: dict[str, Any], last: int, known: str) -> None:
    old = primary(reading=READ, read_only=True, executed_gtid_set=gtids(last))
    adopted = declare_adoption(marked(A, **mark), [old, PROMOTED], PROMOTED)
    assert (adopted.abandoned, adopted.loss.state, adopted.loss.gtid_set) == ({P: known}, LossState.UNKNOWN, known)
    promotion = stored(RecoveryKind.DEAD_PRIMARY, adopted.loss)
    assert not has_lost_nothing(promotion, [promotion, stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))])


@pytest.mark.parametrize(("has_reused", "state"), [(False, LossState.PROVEN_NONE), (True, LossState.UNKNOWN)])
def test_adoption_in_place_of_a_primary_with_reused_gtids_has_an_unknown_loss(
    has_reused: bool, state: LossState
) -> None:
    old = primary(reading=READ, read_only=True, executed_gtid_set=gtids(100))
    assert (
        declare_adoption(marked(old, **(REUSED_GTIDS if has_reused else {})), [old, PROMOTED], PROMOTED).loss.state
        is state
    )


@pytest.mark.parametrize(
    ("writer", "other", "automatic", "is_promoted"),
    [
        pytest.param(replace(A, read_only=False), B, True, False, id="beside an unfiltered replica"),
        pytest.param(replace(A, read_only=False), B, False, True, id="by request"),
        pytest.param(replace(A, read_only=False), replace(B, reading=UNREADABLE), True, True, id="no other is left"),
        pytest.param(PROMOTED, B, True, True, id="without its channel"),
    ],
)
def test_filtered_replica_is_not_chosen_by_making_it_writable(
    writer: Instance, other: Instance, automatic: bool, is_promoted: bool
) -> None:
    unfiltered = replace(other.channels[0], settings=ChannelSettings(filters=ReplicationFilters()))
    cluster = cluster_of(primary(), writer, replace(other, channels=(unfiltered,)), record=marked(A, **FILTERED))
    situation = Situation(cluster, P, NOW, target=A.key, automatic=automatic)
    plan = plan_adoption(replace(situation, made_writable=frozenset({A.key})))
    assert plan is not None
    assert plan.successor == (A.key if is_promoted else None)
    if not is_promoted:  # Nor is it made read-only, and then promoted as the target.
        assert plan_failover(situation).successor is None


def test_member_keeps_its_drift_when_it_is_published() -> None:
    assert build_publication_notes(marked(A, **MISSED_RESTART), [PROMOTED, B], PROMOTED)[0].drift


def test_reopening_of_a_primary_that_has_lost_data_proves_nothing() -> None:
    flushes = ServerSettings(sync_binlog=1, flush_log_at_commit=1)
    for last, state in ((100, LossState.PROVEN_NONE), (90, LossState.UNKNOWN)):
        restarted = primary(
            reading=READ, read_only=True, process=PROCESS + 60, settings=flushes, executed_gtid_set=gtids(last)
        )
        cluster = cluster_of(restarted, record=marked(primary(), position=gtids(100)))
        assert plan_writable(Situation(cluster, P, NOW, RecoveryKind.RESTARTED_PRIMARY)).loss.state is state


def test_loss_names_the_rival_that_had_its_transactions() -> None:
    own = f"{B.server_uuid}:1-5"
    old = primary(executed_gtid_set=gtids(101))
    rival, record = replace(B, channels=(), executed_gtid_set=f"{gtids(90)},{own}"), record_of(old, A, rival=B)
    situation = Situation(cluster_of(old, A, rival, record=record), P, NOW, RecoveryKind.FORCED_FAILOVER)
    expected = plan_failover(situation).loss
    adopted = declare_adoption(record, [replace(old, reading=READ, read_only=True), PROMOTED, rival], PROMOTED).loss
    for loss in (expected, adopted, correct_loss(expected, Loss(LossState.BOUNDED, LAST))):
        read = stored(RecoveryKind.FORCED_FAILOVER, loss).loss
        assert read is not None
        assert read.rivals == (RivalTransactions(B.key, B.server_uuid, own),)
        assert set(read.of_primary.split(",")) == {LAST}


def test_filtered_member_is_the_last_choice_for_the_primary_of_a_standby() -> None:
    assert find_roots(marked(A), [A, B]) == [A, B]
    assert find_roots(marked(A, **FILTERED), [A, B]) == [B, A]


def test_failover_away_from_a_primary_with_reused_gtids_keeps_an_unknown_loss() -> None:
    failover = failover_to_a(marked(primary(), **REUSED_GTIDS))
    assert correct_loss(failover.loss, Loss(LossState.BOUNDED, LAST)).state is LossState.UNKNOWN
    assert not has_lost_nothing(failover, [failover, stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))])


def comparison(former: Instance, current: Instance, record: ClusterRecord) -> Loss:
    fence = FenceResult(1, StepState.DONE, reading=former)
    return measure_actual_loss(RECOVERY, fence, current, cluster_of(former, current, record=record))[0]


@pytest.mark.parametrize(
    ("last", "has_reused", "is_intact"), [(100, False, True), (90, False, False), (100, True, False)]
)
def test_comparison_with_a_former_primary_that_has_lost_data_proves_nothing(
    last: int, has_reused: bool, is_intact: bool
) -> None:
    former, failover = primary(reading=READ, executed_gtid_set=gtids(last)), failover_to_a(marked(A))
    loss = comparison(former, PROMOTED, marked(former, **(REUSED_GTIDS if has_reused else {})))
    assert loss.state is (LossState.PROVEN_NONE if is_intact else LossState.UNKNOWN)
    assert has_lost_nothing(failover, [failover, stored(RecoveryKind.REJOIN, loss)]) is is_intact


def at_position(server: Instance, position: str) -> Instance:
    """Return a responding MariaDB server without a source, which has logged everything up to a position."""
    state = MariadbGtidState(binlog_state=position)
    return replace(server, reading=READ, channels=(), executed_gtid_set=position, mariadb_gtid_state=state)


@pytest.mark.parametrize(("inherited", "state"), [("0-1-90", LossState.PROVEN_NONE), ("0-1-100", LossState.UNKNOWN)])
def test_record_shows_the_setback_of_a_former_primary_if_its_successor_was_set_back_too(
    inherited: str, state: LossState
) -> None:
    former, current = at_position(mariadb_primary(), "0-1-90"), at_position(mariadb_replica("a"), "0-1-90")
    record = record_of(current)
    deposed = MemberRecord(former.server_uuid, P, Role.DEPOSED, position=inherited)
    assert comparison(former, current, replace(record, members=(*record.members, deposed))).state is state


@pytest.mark.parametrize(("restored_to", "is_intact"), [(100, True), (90, False)])
def test_failover_of_mysql_keeps_an_unknown_loss_if_both_servers_are_restored(
    restored_to: int, is_intact: bool
) -> None:
    failover, before = failover_to_a(marked(A)), record_of(primary(), A)
    record = replace(record_of(PROMOTED), members=tuple(build_publication_notes(before, [primary(), A], A, failover)))
    has = gtids(restored_to)
    loss = comparison(primary(reading=READ, executed_gtid_set=has), replace(PROMOTED, executed_gtid_set=has), record)
    assert has_lost_nothing(failover, [failover, stored(RecoveryKind.REJOIN, loss)]) is is_intact


def test_setback_after_its_return_casts_no_doubt_on_a_failover() -> None:
    failover, rejoin = failover_to_a(marked(A)), stored(RecoveryKind.REJOIN, Loss(LossState.PROVEN_NONE))
    fence = stored(RecoveryKind.FENCE, Loss(LossState.PROVEN_NONE).with_doubt("it was set back"))
    assert has_lost_nothing(failover, [failover, rejoin, fence])


def test_primary_that_is_restored_and_receives_foreign_transactions_has_lost_data() -> None:
    restored = at_position(mariadb_primary(process=PROCESS + 60), "0-9-120")
    record = MemberRecord(restored.server_uuid, P, Role.PRIMARY, PROCESS, position="0-1-100")
    assert classify_member(record, restored, restored, None) is State.LOST_DATA


@pytest.mark.parametrize(
    ("recorded", "logged", "position", "lost"),
    [
        pytest.param("0-2-100", "0-2-90,0-9-120", "0-9-120", "0-2-91-100", id="inherited from its predecessor"),
        pytest.param("0-1-100", "0-1-100,0-9-120", "0-9-120", "", id="it has kept them"),
        pytest.param("0-2-100", "0-1-120", "0-1-120", "", id="its copy has no record of the predecessor"),
        pytest.param("7-5-100", "7-6-120", "7-6-120", "", id="its upstream has another primary"),
    ],
)
def test_recorded_position_of_mariadb_is_compared_by_writer(
    recorded: str, logged: str, position: str, lost: str
) -> None:
    server = at_position(mariadb_primary(settings=ServerSettings(gtid_domain_id=0)), position)
    server = replace(server, mariadb_gtid_state=MariadbGtidState(binlog_state=logged))
    assert (
        str(find_lost_from_record(MemberRecord(server.server_uuid, P, Role.PRIMARY, position=recorded), server)) == lost
    )


@pytest.mark.parametrize(
    ("position", "was_set_back", "automatic", "is_refused"),
    [("", True, True, True), ("", True, False, False), ("", False, True, False), ("0-1-90", True, True, False)],
)
def test_mariadb_member_that_has_lost_all_its_data_is_rejoined_only_by_request(
    position: str, was_set_back: bool, automatic: bool, is_refused: bool
) -> None:
    current = at_position(mariadb_primary(), "0-1-100")
    setback = Setback(NOW, "0-1-91-100", of_replica=True) if was_set_back else None
    member = at_position(mariadb_replica("a", setback=setback), position)
    cluster = cluster_of(current, member, record=record_of(current, left=member))
    plan = plan_rejoin(Situation(cluster, member.key, NOW, RecoveryKind.REJOIN, P, automatic=automatic))
    assert ("needs a rebuild" in plan.refusal_reason, plan.successor is None) == (is_refused, is_refused)


def test_filtered_member_cannot_become_the_primary_of_a_standby() -> None:
    with pytest.raises(DeclarationRefused, match="filters have excluded"):
        declare_standby(marked(A, **FILTERED), "shop", [primary(reading=READ), B], [A], "dr", None)


@pytest.mark.parametrize("mark", [SKIPPED, REUSED_GTIDS, {"has_privileged_clients": True}, MISSED_RESTART])
@pytest.mark.parametrize("is_diverged", [False, True])
def test_member_keeps_its_marks_in_a_standby(mark: dict[str, Any], is_diverged: bool) -> None:
    top = replace(A, channels=(), executed_gtid_set=gtids(101)) if is_diverged else A
    declared = declare_standby(
        marked(A, **mark), "shop", [primary(reading=READ), B], [top], "dr", None, rebuild=is_diverged
    )
    (note,) = (note for note in declared.update.notes if note.endpoint == A.key)
    assert note.role is (Role.DIVERGED if is_diverged else Role.REPLICA)
    assert note == replace(note, **mark)
