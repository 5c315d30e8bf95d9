"""What a failover says about lost transactions: proven, bounded, or unknown, and never more than is known."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.procedures.promotion.failover_plan import plan_failover
from services.recovery.core.safety.actual_loss import correct_loss, measure_actual_loss
from services.recovery.core.safety.log_order import may_repeat_gtids
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationFilters, ThreadState
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import MariadbGtidState, SemiSync
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    PROCESS,
    READ,
    RECOVERY,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    planned,
    primary,
    record_of,
    replica,
    uuid,
)


def loss(failed: Instance, *replicas: Instance, fenced: str | None = None) -> Loss:
    fence = None
    if fenced is not None:
        failed = replace(failed, executed_gtid_set=fenced, reading=READ, read_only=True)
        fence = FenceResult(1, StepState.DONE, reading=failed)
    return plan_failover(Situation(cluster_of(failed, *replicas), P, NOW, fence=fence)).loss


def test_primary_that_is_cut_off_and_can_fall_back_proves_nothing() -> None:
    replicas = replica("a", semi_sync=ACKER), replica("b", semi_sync=ACKER)
    assert loss(primary(semi_sync=SEMI_SYNC, reading=UNREADABLE), *replicas).state is LossState.UNKNOWN
    strict = loss(primary(semi_sync=replace(SEMI_SYNC, timeout=timedelta(days=49)), reading=UNREADABLE), *replicas)
    assert strict.state is LossState.PROVEN_NONE
    assert "no normal shutdown" in strict.proof


@pytest.mark.parametrize(
    ("idle_s", "state"), [(None, LossState.UNKNOWN), (-1, LossState.UNKNOWN), (1, LossState.PROVEN_NONE)]
)
def test_normal_shutdown_needs_a_later_heartbeat_for_a_proof(idle_s: int | None, state: LossState) -> None:
    reading = replace(primary().reading, shutting_down=True, first_missed_time=NOW)
    served, idle_time = replica("a", semi_sync=ACKER), NOW + timedelta(seconds=idle_s) if idle_s else None
    served = replace(served, channels=(replace(served.channels[0], idle_time=idle_time),))
    assert loss(primary(semi_sync=SEMI_SYNC, reading=reading), served, replica("b", semi_sync=ACKER)).state is state


def test_fenced_primary_that_has_lost_transactions_proves_nothing() -> None:
    assert loss(primary(), replica("a", 110), fenced=gtids(100)).state is LossState.UNKNOWN


def test_asynchronous_replication_leaves_the_loss_unknown_even_when_nothing_seems_missing() -> None:
    found = loss(primary(), replica("a"), replica("b"))
    assert (found.state, found.gtid_set) == (LossState.UNKNOWN, "")
    assert "asynchronous" in found.proof


def test_unknown_loss_names_what_is_known_to_be_missing() -> None:
    found = loss(primary(executed_gtid_set=gtids(120)), replica("a", 110))
    assert (found.state, found.gtid_set) == (LossState.UNKNOWN, f"{uuid(1)}:111-120")


def test_semi_sync_with_all_ackers_read_proves_that_nothing_is_lost() -> None:
    found = loss(primary(semi_sync=SEMI_SYNC), replica("a", 105, semi_sync=ACKER), replica("b", 103, semi_sync=ACKER))
    assert (found.state, found.gtid_set) == (LossState.PROVEN_NONE, "")


def test_semi_sync_with_too_few_unread_ackers_to_matter_is_a_proof() -> None:
    two = replace(SEMI_SYNC, wait_for_replica_count=2)
    found = loss(
        primary(semi_sync=two), replica("a", semi_sync=ACKER), replica("b", reading=UNREADABLE, semi_sync=ACKER)
    )
    assert found.state is LossState.PROVEN_NONE


def test_plan_for_a_living_primary_does_not_count_what_its_replicas_received_since_they_were_read() -> None:
    busy = primary(executed_gtid_set=gtids(120), semi_sync=SEMI_SYNC, reading=READ)
    read_before = replica("a", 105, semi_sync=ACKER), replica("b", 103, semi_sync=ACKER)
    assert planned(busy, *read_before).loss.state is LossState.PROVEN_NONE
    assert loss(replace(busy, reading=UNREADABLE), *read_before).state is not LossState.PROVEN_NONE
    begun = Situation(cluster_of(busy, *read_before), P, NOW, dead_intermediates=frozenset(), ended=frozenset([P]))
    assert plan_failover(begun).loss.transaction_count == 15


NOT_PROVEN = [
    pytest.param({"source_status": False}, {}, id="fell back before it was last seen"),
    pytest.param({"source_status": None}, {}, id="status not read"),
    pytest.param({"wait_for_replica_count": 0}, {}, id="waits for nobody"),
    pytest.param({"timeout": timedelta(milliseconds=900)}, {}, id="may have fallen back since"),
    pytest.param({"wait_start_time": NOW - timedelta(seconds=10)}, {}, id="an older wait may have timed out"),
    pytest.param({"wait_start_time": None}, {}, id="commits have waited since before the first probe"),
    pytest.param({"timeout": None}, {}, id="timeout not read"),
    pytest.param({"waits_without_replicas": False}, {}, id="gives up as soon as too few replicas are connected"),
    pytest.param({"clients": None}, {}, id="clients not read"),
    pytest.param({"clients": 3}, {}, id="an acker nobody knows"),
    pytest.param({}, {"reading": UNREADABLE}, id="an acker cannot be read"),
    pytest.param({}, {"uptime": timedelta(milliseconds=500)}, id="an acker restarted since"),
    pytest.param({}, {"uptime": None}, id="an acker may have restarted since"),
    pytest.param({}, {"semi_sync": replace(ACKER, replica_status=False)}, id="another client took an acker's place"),
]


@pytest.mark.parametrize(("source", "acker"), NOT_PROVEN)
def test_semi_sync_is_no_proof_when(source: dict[str, Any], acker: dict[str, Any]) -> None:
    failed = primary(semi_sync=replace(SEMI_SYNC, **source))
    second = replica("b", **{"semi_sync": ACKER, **acker})
    assert loss(failed, replica("a", semi_sync=ACKER), second).state is LossState.UNKNOWN


def test_asynchronous_replica_proves_nothing() -> None:
    found = loss(primary(semi_sync=SEMI_SYNC), replica("a"), replica("b", semi_sync=SemiSync(replica_enabled=False)))
    assert found.state is LossState.UNKNOWN


def test_acknowledged_transactions_that_the_successor_lacks_are_a_bound() -> None:
    ahead = replica("z", 120, semi_sync=ACKER, log_bin=False, promotion_rule=PromotionRule.MUST_NOT)
    found = loss(primary(semi_sync=SEMI_SYNC), replica("a", 110, semi_sync=ACKER), ahead)
    assert (found.state, found.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:111-120")


def test_what_was_committed_before_semi_sync_began_to_work_is_not_forgotten() -> None:
    failed = primary(semi_sync=SEMI_SYNC, executed_gtid_set=gtids(130))
    found = loss(failed, replica("a", 110, semi_sync=ACKER), replica("b", 110, semi_sync=ACKER))
    assert (found.state, found.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:111-130")


def test_fenced_primary_bounds_the_loss() -> None:
    found = loss(primary(), replica("a", 110), fenced=gtids(112))
    assert (found.state, found.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:111-112")


def test_fenced_primary_without_more_than_the_successor_proves_that_nothing_is_lost() -> None:
    assert loss(primary(), replica("a", 110), fenced=gtids(110)).state is LossState.PROVEN_NONE


def test_successor_with_filters_has_the_gtids_of_what_it_leaves_out_and_so_proves_nothing() -> None:
    settings = ChannelSettings(filters=ReplicationFilters(ignore_databases=("audit",)))
    found = loss(primary(), replica("a", 110, settings=settings), fenced=gtids(110))
    assert found.state is LossState.UNKNOWN
    assert "filters have excluded changes" in found.proof


def test_former_primary_that_some_accounts_can_still_write_to_proves_nothing() -> None:
    instance = primary(reading=READ)
    fence = FenceResult(1, StepState.DONE, reading=replace(instance, executed_gtid_set=gtids(100)))
    assert Situation(cluster_of(instance), P, NOW, fence=fence).fenced_gtids == MysqlGtidSet.parse(gtids(100))
    assert measure_actual_loss(RECOVERY, fence, replica("a"), cluster_of())[0].state is LossState.PROVEN_NONE
    leaking = replace(fence, still_written=True)
    assert Situation(cluster_of(instance), P, NOW, fence=leaking).fenced_gtids is None
    assert measure_actual_loss(RECOVERY, leaking, replica("a"), cluster_of())[0].state is LossState.UNKNOWN


def test_mariadb_waits_for_one_acknowledgement() -> None:
    semi_sync = replace(SEMI_SYNC, wait_for_replica_count=None)
    found = loss(
        mariadb_primary(semi_sync=semi_sync),
        mariadb_replica("a", 105, semi_sync=ACKER),
        mariadb_replica("b", 103, semi_sync=ACKER),
    )
    assert found.state is LossState.PROVEN_NONE


@pytest.mark.parametrize("is_co_primary", [False, True])
@pytest.mark.parametrize("replica_position", ["0-1-100", ""])
@pytest.mark.parametrize(("received", "lost"), [(100, "0-1-101-105"), (105, "")])
def test_own_writes_of_a_mariadb_successor_hide_no_loss(is_co_primary, replica_position, received, lost) -> None:
    successor = mariadb_replica("a", received, semi_sync=ACKER)
    own = f"0-{successor.server_id}-110"
    state = MariadbGtidState(replica_position, f"0-1-100,{own}")
    successor = replace(successor, executed_gtid_set=own, mariadb_gtid_state=state)
    failed = mariadb_primary(
        semi_sync=replace(SEMI_SYNC, wait_for_replica_count=None, clients=1),
        executed_gtid_set="0-1-105",
        mariadb_gtid_state=MariadbGtidState("", "0-1-105"),
        channels=(replace(successor.channels[0], source=successor.key),) if is_co_primary else (),
    )
    assert loss(failed, successor).gtid_set == lost


def frozen(name: str, received: tuple[int, int], applied: tuple[int, int]) -> Instance:
    """Return a MariaDB replica; each progress is an offset in the primary's log, and a sequence number."""
    return mariadb_replica(
        name,
        received[1],
        executed=applied[1],
        semi_sync=ACKER,
        io_state=ThreadState.OFF,
        read_position=BinlogPosition("log.1", received[0]),
        executed_position=BinlogPosition("log.1", applied[0]),
        mariadb_gtid_state=MariadbGtidState(f"0-1-{applied[1]}", f"0-1-{applied[1]}"),
    )


@pytest.mark.parametrize(
    ("other", "state", "is_assumed"),
    [
        pytest.param(frozen("b", (900, 105), (900, 105)), LossState.PROVEN_NONE, False, id="equal"),
        pytest.param(frozen("b", (950, 106), (920, 103)), LossState.PROVEN_NONE, False, id="applier read in motion"),
        pytest.param(frozen("b", (950, 105), (900, 105)), LossState.PROVEN_NONE, True, id="more without a GTID"),
        pytest.param(frozen("b", (950, 7), (950, 7)), LossState.UNKNOWN, False, id="lower than another replica"),
        pytest.param(frozen("b", (800, 7), (700, 100)), LossState.UNKNOWN, False, id="lower than it has applied"),
    ],
)
def test_mariadb_positions_are_checked_against_file_positions(
    other: Instance, state: LossState, is_assumed: bool
) -> None:
    candidate = replace(frozen("a", (900, 105), (900, 105)), promotion_rule=PromotionRule.PREFER)
    stated = loss(mariadb_primary(semi_sync=SEMI_SYNC), candidate, other)
    assert (stated.state, "is not a replay" in stated.proof) == (state, is_assumed)


@pytest.mark.parametrize("state", [StepState.DONE, StepState.FAILED])
def test_rest_of_the_log_of_a_donor_may_be_a_replay(state: StepState) -> None:
    candidate = frozen("a", (900, 105), (900, 105))
    candidate = replace(candidate, channels=(candidate.channels[0].from_source(key("donor")),))
    fetch = Step(1, StepKind.CATCH_UP, candidate.key, state=state)
    situation = Situation(cluster_of(mariadb_primary(), candidate), P, NOW, steps=(fetch,))
    assert may_repeat_gtids(situation, candidate) is (state is StepState.FAILED)


AFTER_97 = BinlogPosition("binlog.000001", 970)
WAITED = replace(SEMI_SYNC, unacknowledged_count=0, committed_position=AFTER_97)
EARLIER = replace(READ, last_seen_time=NOW - timedelta(seconds=2))


@pytest.mark.parametrize(
    ("previous", "acker", "lost_count"),
    [
        pytest.param({}, {}, 0, id="all were waiting"),
        pytest.param({"executed_gtid_set": "0-1-98"}, {}, 1, id="it showed one of them, too"),
        pytest.param({"semi_sync": replace(WAITED, source_enabled=False)}, {}, 3, id="it did not wait then"),
        pytest.param({"semi_sync": replace(WAITED, unacknowledged_count=7)}, {}, 3, id="some completed alone"),
        pytest.param({"reading": replace(READ, last_seen_time=NOW - timedelta(seconds=10))}, {}, 3, id="a timeout ago"),
        pytest.param({"reading": replace(READ, last_seen_time=NOW - timedelta(seconds=7))}, {}, 3, id="none waited"),
        pytest.param({"process": PROCESS - 60}, {}, 3, id="another process"),
        pytest.param({}, {"uptime": timedelta(seconds=1.5)}, 3, id="an acker restarted in between"),
        pytest.param({}, {"read_position": BinlogPosition("binlog.000001", 960)}, 3, id="a completed one is missing"),
    ],
)
def test_proof_for_mariadb_may_begin_at_the_previous_reading(
    previous: dict[str, Any], acker: dict[str, Any], lost_count: int
) -> None:
    failed = mariadb_primary(semi_sync=WAITED)
    before = replace(failed, **{"executed_gtid_set": "0-1-97", "reading": EARLIER, **previous})
    acker = {"read_position": AFTER_97, **acker}
    replicas = mariadb_replica("a", 97, semi_sync=ACKER), mariadb_replica("b", 97, semi_sync=ACKER, **acker)
    stated = plan_failover(Situation(cluster_of(failed, *replicas, previous_readings={P: before}), P, NOW)).loss
    assert stated.state is (LossState.BOUNDED if lost_count else LossState.PROVEN_NONE)
    assert (stated.transaction_count or 0) == lost_count


@pytest.mark.parametrize(("waited_s", "state"), [(9, LossState.PROVEN_NONE), (10, LossState.UNKNOWN)])
def test_timeout_counts_from_the_oldest_waiting_commit(waited_s: int, state: LossState) -> None:
    failed = mariadb_primary(semi_sync=replace(WAITED, wait_start_time=NOW - timedelta(seconds=waited_s)))
    assert loss(failed, *(mariadb_replica(name, 100, semi_sync=ACKER) for name in "ab")).state is state


def test_primary_that_never_falls_back_needs_no_start_of_its_waits() -> None:
    failed = primary(semi_sync=replace(SEMI_SYNC, timeout=timedelta(hours=1), wait_start_time=None))
    assert loss(failed, *(replica(name, semi_sync=ACKER) for name in "ab")).state is LossState.PROVEN_NONE


RIVAL = replica("b", channels=())
OWN = f"{RIVAL.server_uuid}:1-5"


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        pytest.param(RIVAL, (LossState.PROVEN_NONE, ""), id="nothing of its own"),
        pytest.param(replace(RIVAL, executed_gtid_set=f"{gtids(90)},{OWN}"), (LossState.UNKNOWN, OWN), id="writes"),
        pytest.param(replace(RIVAL, reading=UNREADABLE), (LossState.UNKNOWN, ""), id="silent"),
    ],
)
def test_requested_failover_counts_the_writes_of_a_rival(rival: Instance, expected: tuple[LossState, str]) -> None:
    failed, successor = primary(semi_sync=replace(SEMI_SYNC, clients=1)), replica("a", semi_sync=ACKER)
    cluster = cluster_of(failed, successor, rival, record=record_of(failed, successor, rival=rival))
    plan = plan_failover(Situation(cluster, P, NOW, RecoveryKind.FORCED_FAILOVER))
    assert (plan.successor, (plan.loss.state, plan.loss.gtid_set)) == (successor.key, expected)


def test_nobody_to_promote_is_not_called_no_loss() -> None:
    assert loss(primary(semi_sync=SEMI_SYNC), replica("a", log_bin=False)).state is LossState.UNKNOWN


def test_known_loss_stays_although_the_old_primary_returns_without_it() -> None:
    known = Loss(LossState.UNKNOWN, f"{uuid(1)}:101-120")
    assert correct_loss(known, Loss(LossState.PROVEN_NONE)) == known
    assert correct_loss(known, Loss(LossState.BOUNDED, f"{uuid(1)}:101-105")).gtid_set == known.gtid_set


@pytest.mark.parametrize("mode", ["OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE"])
@pytest.mark.parametrize(("last", "known"), [(100, ""), (101, f"{uuid(1)}:101")])
class TestPrimaryThatMayHaveTransactionsWithoutGtid:
    def test_failover_states_no_bound(self, mode: str, last: int, known: str) -> None:
        stated = loss(primary(gtid_mode=mode), replica("a"), fenced=gtids(last))
        assert (stated.state, stated.gtid_set) == (LossState.UNKNOWN, known)

    def test_comparison_after_its_return_states_no_bound(self, mode: str, last: int, known: str) -> None:
        former = primary(reading=READ, gtid_mode=mode, executed_gtid_set=gtids(last))
        stated, _ = measure_actual_loss(
            RECOVERY, FenceResult(1, StepState.DONE, reading=former), replica("a"), cluster_of()
        )
        assert (stated.state, stated.gtid_set) == (LossState.UNKNOWN, known)


def test_loss_includes_what_only_a_replica_without_auto_positioning_has() -> None:
    replicas = replica("a", semi_sync=ACKER), replica("b", 101, semi_sync=ACKER, gtid_positioning=False)
    stated = loss(primary(semi_sync=SEMI_SYNC), *replicas)
    assert (stated.state, stated.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:101")
