"""The tables of `decide`, row by row: a record and readings, and what follows from them."""

import errno
from copy import replace
from datetime import timedelta
from typing import Any

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState

from lab.nodes.registry_items import downtime_item, registry_after
from services.recovery.core.model.cluster.classify import find_new_setback
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.recovery import JournalRecord, Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, ReplacedPrimary, StopCause
from services.recovery.core.model.step import STOP_PENDING, RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.reconnect import reconnect_step
from services.recovery.core.procedures.durability.semi_sync import FOREVER
from services.recovery.core.rules import decide
from services.recovery.core.rules.decision.decision import Decision, Row
from services.recovery.core.rules.decision.declarations import declare_resume
from services.recovery.core.rules.decision.notes import UNTIL_ACKNOWLEDGED, make_placeholder_uuid, with_back_off
from services.recovery.core.rules.rules import TABLES
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.group.record import Closure, Pause, unix_ms_of
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, LossRule, Mode
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ThreadState
from services.shared.topology.convert import key_to_proto
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import (
    GroupMemberRole,
    GroupMemberState,
    GroupState,
    MariadbGtidState,
    ServerSettings,
)
from tests.support.recovery.node import FINDING, node_with
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    PROCESS,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    uuid,
    with_facts,
    with_server_ids,
)

ON: dict[str, Any] = {"io_state": ThreadState.ON}
RESTARTED: dict[str, Any] = {"process": PROCESS + 60}
UP, DEAD = primary(reading=READ), primary()
READ_ONLY = replace(UP, read_only=True, super_read_only=True)
A, B = replica("a", **ON), replica("b", **ON)
ORPHAN = replica("b")
DETACHED = replica("a", channels=())
BY_HAND = replace(DETACHED, read_only=False, super_read_only=False)
AHEAD = f"{gtids(100)},{A.server_uuid}:1-5"
BRANCHED = replace(DETACHED, executed_gtid_set=AHEAD)
UNBOUND = replace(BRANCHED, super_read_only=False, **RESTARTED)
NO_GTIDS: dict[str, Any] = {"gtid_mode": "OFF", "executed_gtid_set": ""}
BLANK = primary(reading=READ, server_uuid=uuid(77), executed_gtid_set="", **RESTARTED)
REUSED: dict[str, Any] = {"drift": (Drift(Cause.REUSED_GTIDS),)}
FENCE = RecoveryKind.FENCE
DEGRADING: dict[str, Any] = {"durability": Durability.STRICT, "degrade_after": timedelta(seconds=5)}
BLOCKED = replace(
    UP,
    semi_sync=replace(SEMI_SYNC, timeout=FOREVER, clients=0),
    reading=replace(READ, last_seen_time=utc_now() - timedelta(minutes=1)),
)


def decided(
    *servers: Instance,
    role: Role = Role.REPLICA,
    findings: tuple[Finding, ...] = (),
    durability_differs: bool = False,
    tail: str = "",
    remembered: DurabilityState | None = None,
    **more: Any,
) -> Decision:
    """Return the decision about a cluster whose record has `p` as the primary, and this role for `a`."""
    record = record_of(UP, *((B,) if any(server.key == B.key for server in servers) else ()), **{str(role): A})
    record = more.pop("record", record)
    node = node_with(*servers, record=record and with_server_ids(record, *servers), **more)
    node.node_state.change_findings(findings, (), first=True)
    if remembered is not None:
        node.node_state.change_registry(registry_after(node.node_state.registry, remembered), complete=True)
    if tail:
        return decide.decide(replace(node.app.decisions._known_about(CLUSTER), tails={A.key: tail}))
    return node.app.decisions.decision_for(CLUSTER, durability_differs=durability_differs)


def recorded(role: Role = Role.REPLICA, **facts_by_host: dict[str, Any]) -> ClusterRecord:
    """Return the record of `p` and `a`, with further facts of these members."""
    record = record_of(UP, **{str(role): A})
    members = (replace(member, **facts_by_host.get(member.endpoint.host, {})) for member in record.members)
    return replace(record, members=tuple(members))


def started(decision: Decision) -> tuple[Row, RecoveryKind | None, str] | None:
    action = decision.procedure
    return None if action is None else (action.row, action.kind, action.server.host)


def roles(decision: Decision) -> dict[str, Role]:
    return {member.endpoint.host: member.role for member in decision.notes}


def test_cluster_in_order_is_settled() -> None:
    assert decided(UP, A, B) == Decision({Row.REPLICA_IS_READ}, is_settled=True, notes=[], removed=[])


def test_restarted_member_that_cannot_be_compared_is_not_claimed() -> None:
    assert not roles(decided(DEAD, replace(BY_HAND, executed_gtid_set="?", **RESTARTED)))


PROCEDURES = {
    "deposed and writable": ((UP, BY_HAND), Role.DEPOSED, (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")),
    "deposed, while the primary is down": (
        (DEAD, BY_HAND, ORPHAN), Role.DEPOSED, (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a"),
    ),
    "deposed and read-only": ((UP, DETACHED), Role.DEPOSED, (Row.FORMER_PRIMARY_RETURNS, RecoveryKind.REJOIN, "a")),
    "deposed with only read_only, while the primary is down": (
        (DEAD, replace(DETACHED, super_read_only=False), ORPHAN), Role.DEPOSED,
        (Row.FORMER_PRIMARY_IS_UNFENCED, FENCE, "a"),
    ),
    "deposed with only read_only, while the primary is read-only": (
        (READ_ONLY, replace(DETACHED, super_read_only=False)), Role.DEPOSED,
        (Row.FORMER_PRIMARY_IS_UNFENCED, FENCE, "a"),
    ),
    "deposed and fenced, while the primary is read-only": ((READ_ONLY, DETACHED), Role.DEPOSED, None),
    "deposed, with more": ((UP, BRANCHED), Role.DEPOSED, (Row.FORMER_PRIMARY_CANNOT_REJOIN, FENCE, "a")),
    "fenced, and writable again": ((UP, BY_HAND), Role.FENCED, (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")),
    "half copied and writable": ((UP, BY_HAND), Role.COPYING, (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")),
    "half copied": ((UP, DETACHED), Role.COPYING, None),
    "replica starts writable": (
        (UP, replace(A, read_only=False, **RESTARTED)), Role.REPLICA, (Row.REPLICA_STARTS_WRITABLE, FENCE, "a"),
    ),
    "replica is made writable": ((UP, replace(A, read_only=False)), Role.REPLICA, None),
    "replica is detached on purpose": ((UP, DETACHED), Role.REPLICA, None),
    "primary restarts beside a claim": (
        (replace(UP, **RESTARTED), BY_HAND), Role.CLAIMED, (Row.RESTART_IN_A_SPLIT_BRAIN, FENCE, "p"),
    ),
    "no node saw the promotion": (
        (replace(UP, **RESTARTED), BY_HAND), Role.REPLICA, (Row.RESTART_IN_A_SPLIT_BRAIN, FENCE, "p"),
    ),
    "only replica is promoted": ((DEAD, BY_HAND), Role.REPLICA, (Row.FAILOVER_BY_SQL, RecoveryKind.DEAD_PRIMARY, "p")),
    "switchover by SQL": ((READ_ONLY, BY_HAND, B), Role.REPLICA, (Row.FAILOVER_BY_SQL, RecoveryKind.DEAD_PRIMARY, "p")),
    "switchover by SQL without GTIDs": (
        (replace(READ_ONLY, **NO_GTIDS), replace(BY_HAND, **NO_GTIDS)), Role.REPLICA, None,
    ),
    "rival is not adopted": ((DEAD, BY_HAND), Role.RIVAL, None),
    "primary restarts writable beside a rival": (
        (replace(UP, **RESTARTED), BRANCHED), Role.RIVAL, (Row.RESTART_IN_A_SPLIT_BRAIN, FENCE, "p"),
    ),
    "primary restarts read-only beside a rival": ((replace(READ_ONLY, **RESTARTED), BRANCHED), Role.RIVAL, None),
    "only this node misses the primary": ((DEAD, BY_HAND, B), Role.REPLICA, None),
    "blank server is writable": ((BLANK, A), Role.REPLICA, (Row.OTHER_WRITER_AT_ITS_ADDRESS, FENCE, "p")),
    "blank server is fenced": (
        (replace(BLANK, read_only=True), A), Role.REPLICA, (Row.REINSTALLED_PRIMARY, RecoveryKind.DEAD_PRIMARY, "p"),
    ),
    "primary has lost its tail": (
        (replace(READ_ONLY, **RESTARTED), replica("a", 101)), Role.REPLICA,
        (Row.PRIMARY_LOST_DATA, RecoveryKind.DEAD_PRIMARY, "p"),
    ),
    "primary uses lost GTIDs again": (
        (replace(UP, setback=Setback(NOW, f"{uuid(1)}:91-100", reused=True), **RESTARTED), replica("a")), Role.REPLICA,
        (Row.WRITABLE_AFTER_DATA_LOSS, FENCE, "p"),
    ),
    "replica was read after the primary": ((replace(UP, **RESTARTED), replica("a", 101, **ON)), Role.REPLICA, None),
    "primary restarts read-only": (
        (replace(READ_ONLY, **RESTARTED), A), Role.REPLICA,
        (Row.RESTARTED_PRIMARY, RecoveryKind.RESTARTED_PRIMARY, "p"),
    ),
    "its replica still follows a deposed server": (
        (replace(READ_ONLY, **RESTARTED), replace(DETACHED, reading=UNREADABLE), replica("b", source=A.key)),
        Role.DEPOSED, (Row.RESTARTED_PRIMARY, RecoveryKind.RESTARTED_PRIMARY, "p"),
    ),
    "primary is made read-only": ((READ_ONLY, A), Role.REPLICA, None),
    "left behind": ((UP, DETACHED), Role.LEFT, (Row.LEFT_BEHIND, RecoveryKind.REJOIN, "a")),
    "left behind, without a writer": ((READ_ONLY, DETACHED), Role.LEFT, None),
    "follows a deposed server": (
        (UP, replace(DETACHED, reading=UNREADABLE), replica("b", source=A.key)), Role.DEPOSED,
        (Row.LEFT_BEHIND, RecoveryKind.REJOIN, "b"),
    ),
    "diverged": ((UP, replace(DETACHED, executed_gtid_set=AHEAD)), Role.DIVERGED, None),
    "has joined another cluster": (
        (UP, replace(A, cluster_id="other", read_only=False)), Role.DEPOSED, None,
    ),
    "another server has its address": ((UP, replace(BY_HAND, server_uuid=uuid(77))), Role.DEPOSED, None),
}  # fmt: skip


@pytest.mark.parametrize(("servers", "role", "expected"), PROCEDURES.values(), ids=PROCEDURES)
def test_procedure(servers: tuple[Instance, ...], role: Role, expected: object) -> None:
    assert started(decided(*servers, role=role)) == expected


NOTES = {
    "promoted by hand": ((DEAD, BY_HAND), Role.REPLICA, {"a": Role.CLAIMED}),
    "claimed, and still a replica": ((DEAD, replica("a")), Role.CLAIMED, {"a": Role.LEFT}),
    "claimed, and read-only again": ((DEAD, DETACHED), Role.CLAIMED, {"a": Role.LEFT}),
    "claimed, and has restarted with writes": ((DEAD, replace(BRANCHED, **RESTARTED)), Role.CLAIMED, {"a": Role.RIVAL}),
    "claimed, and has restarted writable": ((DEAD, replace(BY_HAND, **RESTARTED)), Role.CLAIMED, {"a": Role.RIVAL}),
    "claimed beside a writer": ((UP, BY_HAND), Role.CLAIMED, {"a": Role.RIVAL}),
    "detached with writes": ((UP, BRANCHED), Role.REPLICA, {"a": Role.RIVAL}),
    "detached without GTIDs": ((UP, replace(DETACHED, **NO_GTIDS)), Role.REPLICA, {"a": Role.RIVAL}),
    "detached for a rebuild": ((UP, BRANCHED), Role.LEFT, {"a": Role.LEFT}),
    "left, and has restarted with writes": ((UP, replace(BRANCHED, **RESTARTED)), Role.LEFT, {"a": Role.RIVAL}),
    "rival without writes": ((UP, DETACHED), Role.RIVAL, {"a": Role.LEFT}),
    "silent rival": ((UP, replace(BY_HAND, reading=UNREADABLE)), Role.RIVAL, {}),
    "claimed, and the primary continues": (
        (UP, replace(BY_HAND, reading=UNREADABLE)),
        Role.CLAIMED,
        {"a": Role.DEPOSED},
    ),
    "claimed, and both are silent": ((DEAD, replace(BY_HAND, reading=UNREADABLE)), Role.CLAIMED, {}),
    "follows again": ((UP, A), Role.LEFT, {"a": Role.REPLICA}),
    "attached by hand": ((UP, A), Role.DIVERGED, {"a": Role.REPLICA}),
    "new replica": ((UP, A, replica("c", **ON)), Role.REPLICA, {"c": Role.REPLICA}),
    "blank server": ((UP, A, replica("c", channels=())), Role.REPLICA, {}),
    "primary restarts writable": ((replace(UP, **RESTARTED), A), Role.REPLICA, {"p": Role.PRIMARY}),
}


@pytest.mark.parametrize(("servers", "role", "expected"), NOTES.values(), ids=NOTES)
def test_note(servers: tuple[Instance, ...], role: Role, expected: dict[str, Role]) -> None:
    assert roles(decided(*servers, role=role)) == expected


def test_two_writers_are_compared_and_neither_is_changed() -> None:
    rival = replace(BY_HAND, executed_gtid_set=AHEAD)
    decision = decided(replace(UP, executed_gtid_set=gtids(102)), rival, replica("b", source=A.key, **ON))
    (wait,) = decision.waits
    assert (wait.row, decision.procedure) == (Row.SPLIT_BRAIN, None)
    assert "only on a:3306: 5 transactions; only on p:3306: 2" in wait.blocked.reason
    assert "`primacy cluster split a:3306 --name NEW`" in wait.blocked.advice.options[0].text
    assert (
        "`primacy adopt a:3306 --accept-loss` makes that server the primary, and" in wait.blocked.advice.options[1].text
    )
    assert "`primacy adopt p:3306 --accept-loss`" in decided(UP, BY_HAND, B).waits[0].blocked.advice.options[1].text


def test_failed_primary_without_a_replica_names_the_member_to_adopt() -> None:
    gone = replace(DEAD, reading=replace(DEAD.reading, error_number=errno.ECONNREFUSED))
    (wait,) = decided(gone, DETACHED, role=Role.DEPOSED).waits
    assert "`primacy adopt a:3306 --accept-loss` makes that server the primary, and" in wait.blocked.advice.text
    assert not decided(gone, DETACHED, role=Role.COPYING).waits
    assert not decided(gone, DETACHED, ORPHAN, role=Role.DEPOSED).waits


def test_set_back_primary_is_not_confirmed_while_no_replica_responds() -> None:
    set_back = replace(UP, setback=Setback(NOW, f"{uuid(1)}:91-100", reused=True), **RESTARTED)
    decision = decided(set_back, replace(A, reading=UNREADABLE))
    assert started(decision) == (Row.WRITABLE_AFTER_DATA_LOSS, FENCE, "p")
    assert [(note.endpoint, note.process, bool(note.drift)) for note in decision.notes] == [(P, PROCESS, True)]


def with_reused_gtids(record: ClusterRecord, server: Instance) -> ClusterRecord:
    return with_facts(record, server, **REUSED)


def reused(decision: Decision) -> dict[str, tuple[Role, bool]]:
    return {member.endpoint.host: (member.role, member.drift == REUSED["drift"]) for member in decision.notes}


def test_reused_gtids_outlast_replication_and_reach_the_replicas_below() -> None:
    record = with_reused_gtids(record_of(UP, B, diverged=A), A)
    decision = decided(UP, A, FOLLOWER, record=record)
    assert (reused(decision), decision.procedure) == ({"b": (Role.DIVERGED, True)}, None)
    assert decision.waits[-1].blocked.advice.text.startswith("back up a:3306; then `primacy server rebuild a:3306`")


def test_server_that_has_reused_gtids_does_not_rejoin() -> None:
    setback = Setback(NOW, f"{uuid(1)}:91-100", reused=True, process=PROCESS + 60)
    decision = decided(UP, replace(DETACHED, setback=setback, **RESTARTED), role=Role.FENCED)
    assert (reused(decision), decision.procedure) == ({"a": (Role.DIVERGED, True)}, None)


def test_primary_that_stays_with_reused_gtids_passes_its_drift_to_all_others() -> None:
    settled = replace(UP, setback=Setback(NOW, f"{uuid(1)}:91-100", reused=True, process=PROCESS))
    assert not decided(settled, A, B).notes
    decision = decided(settled, A, replace(B, reading=UNREADABLE), record=with_reused_gtids(record_of(UP, A, B), UP))
    assert reused(decision) == {"p": (Role.PRIMARY, False), "a": (Role.DIVERGED, True), "b": (Role.DIVERGED, True)}


LOST = Setback(NOW, f"{uuid(1)}:91-100", reused=True, process=PROCESS)


@pytest.mark.parametrize(
    ("confirmed", "set_back", "running", "is_new"),
    [
        pytest.param(100, 100, 100, False, id="confirmed since"),
        pytest.param(100, 100, 160, False, id="restarted again"),
        pytest.param(100, 160, 160, True, id="later process"),
        pytest.param(100, 40, 40, True, id="later process with a clock that was set back"),
    ],
)
def test_setback_is_settled_by_a_confirmation(confirmed: int, set_back: int, running: int, is_new: bool) -> None:
    server = replace(A, process=running, setback=replace(LOST, process=set_back))
    member = MemberRecord(A.server_uuid, A.key, Role.REPLICA, confirmed)
    for record in (member, member.without_confirmed_process().without_confirmed_process()):
        assert (find_new_setback(record, server) is not None) is is_new


def test_resumption_does_not_revive_a_settled_setback() -> None:
    compared, record = replace(A, setback=LOST), record_of(UP, A)
    resumed = replace(record, members=declare_resume(record, (UP, compared)).update.notes)
    assert not any(note.drift for note in decided(UP, compared, record=resumed).notes)


@pytest.mark.parametrize(("confirmed", "is_marked"), [(PROCESS, False), (PROCESS - 60, True)])
def test_second_loss_does_not_revive_a_settled_setback(confirmed: int, is_marked: bool) -> None:
    second = Setback(NOW, f"{uuid(1)}:101", False, PROCESS + 60, False, LOST.gtid_set, LOST.process)
    decision = decided(replace(READ_ONLY, setback=second, **RESTARTED), A, record=recorded(p={"process": confirmed}))
    assert any(note.drift for note in decision.notes) is is_marked


def test_rival_stops_a_failover() -> None:
    decision = decided(DEAD, BRANCHED, ORPHAN, findings=(FINDING,))
    assert (decision.procedure, [wait.row for wait in decision.waits]) == (None, [Row.SPLIT_BRAIN_IN_AN_OUTAGE])
    assert decision.waits[0].blocked.advice.text.startswith("`primacy adopt a:3306 --accept-loss`")
    assert decided(UP, BRANCHED, B).waits[0].blocked.advice.text.startswith("`primacy server rebuild a:3306`")


def test_reading_of_the_primary_from_before_a_claim_makes_no_rival() -> None:
    node = node_with(UP, BY_HAND, record=recorded())
    node.publish(replace(recorded(Role.CLAIMED), version=2))
    assert not node.app.decisions.decision_for(CLUSTER).notes
    node.probe()
    assert roles(node.app.decisions.decision_for(CLUSTER)) == {"a": Role.RIVAL}


@pytest.mark.parametrize(
    ("running", "rows"),
    [
        (Recovery("r", RecoveryKind.REBUILD, CLUSTER, B.key, successor=P), [Row.SPLIT_BRAIN]),
        (Recovery("r", RecoveryKind.SWITCHOVER, CLUSTER, P, successor=A.key), []),
    ],
    ids=["beside a rebuild", "its own promotion"],
)
def test_second_writer_is_reported_unless_the_open_procedure_has_made_it(running: Recovery, rows: list[Row]) -> None:
    for role in (Role.REPLICA, Role.CLAIMED):
        node = node_with(UP, BY_HAND, record=recorded(role))
        node.node_state.change_records([JournalRecord(running, True, 7, 1)], first=True)
        assert [wait.row for wait in node.app.decisions.decision_for(CLUSTER).waits] == rows


@pytest.mark.parametrize(("read_after_s", "is_replaced"), [(-1, True), (1, False)])
def test_failure_ends_with_the_next_good_reading(read_after_s: int, is_replaced: bool) -> None:
    read_time = utc_now()
    finding = replace(FINDING, detect_time=read_time - timedelta(seconds=read_after_s))
    server = replace(UP, reading=replace(READ, last_checked_time=read_time, last_seen_time=read_time))
    assert (decided(server, A, findings=(finding,)).procedure is not None) is is_replaced


CLOSED = {
    "read-only": ((READ_ONLY, A), Role.REPLICA, None),
    "writable": ((UP, A), Role.REPLICA, (Row.WRITES_ARE_CLOSED, FENCE, "p")),
    "restarts writable": ((replace(UP, **RESTARTED), A), Role.REPLICA, (Row.WRITES_ARE_CLOSED, FENCE, "p")),
    "restarts read-only": ((replace(READ_ONLY, **RESTARTED), A), Role.REPLICA, None),
    "has lost its tail": (
        (replace(READ_ONLY, **RESTARTED), replica("a", 101)), Role.REPLICA,
        (Row.PRIMARY_LOST_DATA, RecoveryKind.DEAD_PRIMARY, "p"),
    ),
    "switchover by SQL": ((READ_ONLY, BY_HAND, B), Role.REPLICA, (Row.FAILOVER_BY_SQL, RecoveryKind.DEAD_PRIMARY, "p")),
    "replica is left behind": ((READ_ONLY, DETACHED), Role.LEFT, (Row.LEFT_BEHIND, RecoveryKind.REJOIN, "a")),
}  # fmt: skip


def decided_while_closed(*servers: Instance, role: Role = Role.REPLICA) -> Decision:
    record = record_of(UP, *servers[2:], **{str(role): A})
    return decided(*servers, record=replace(record, closure=Closure("ann", "moved", unix_ms_of(NOW))))


@pytest.mark.parametrize(("servers", "role", "expected"), CLOSED.values(), ids=CLOSED)
def test_procedure_while_writes_are_closed(servers: tuple[Instance, ...], role: Role, expected: object) -> None:
    decision = decided_while_closed(*servers, role=role)
    assert (started(decision), decision.waits) == (expected, [])


def test_closed_primary_is_confirmed_after_a_restart_and_then_settled() -> None:
    assert [note.process for note in decided_while_closed(replace(READ_ONLY, **RESTARTED), A).notes] == [PROCESS + 60]
    assert decided_while_closed(READ_ONLY, A).is_settled


def test_no_replica_is_promoted_beside_a_silent_claim() -> None:
    decision = decided(DEAD, replace(BY_HAND, reading=UNREADABLE), ORPHAN, role=Role.CLAIMED, findings=(FINDING,))
    assert decision.procedure is None
    assert "a:3306 may have been promoted" in decision.waits[0].blocked.reason


def test_primary_without_its_recorded_position_waits_for_a_silent_replica() -> None:
    record = record_of(UP, A)
    record = replace(record, members=tuple(replace(member, position=gtids(100)) for member in record.members))
    emptied = replace(READ_ONLY, executed_gtid_set="", **RESTARTED)
    decision = decided(emptied, replace(A, reading=UNREADABLE), record=record)
    assert (decision.procedure, decision.waits[0].row) == (None, Row.REPLICA_MAY_HAVE_MORE)
    writable = decided(replace(emptied, read_only=False), replace(A, reading=UNREADABLE), record=record)
    assert (started(writable), writable.notes) == ((Row.WRITABLE_AFTER_DATA_LOSS, FENCE, "p"), [])


@pytest.mark.parametrize(
    ("loss_rule", "age_s", "waits"),
    [(LossRule.LOSSLESS, 3600, True), (LossRule.AVAILABILITY_FIRST, 0, True), (LossRule.AVAILABILITY_FIRST, 61, False)],
)
def test_primary_without_its_tail_waits_for_one_silent_replica_as_a_failover_would(
    loss_rule: LossRule, age_s: int, waits: bool
) -> None:
    setback = Setback(utc_now() - timedelta(seconds=age_s), f"{uuid(1)}:101")
    set_back = replace(READ_ONLY, setback=setback, **RESTARTED)
    decision = decided(set_back, replace(A, reading=UNREADABLE), B, loss_rule=loss_rule)
    assert (Row.REPLICA_MAY_HAVE_MORE in decision.rows, Row.MISSED_A_DATA_LOSS in decision.rows) == (waits, not waits)


@pytest.mark.parametrize(
    ("loss_rule", "sync_binlog", "waits"),
    [
        (LossRule.LOSSLESS, 0, True),
        (LossRule.LOSSLESS, None, True),
        (LossRule.BOUNDED, 0, True),
        (LossRule.LOSSLESS, 1, False),
        (LossRule.AVAILABILITY_FIRST, 0, False),
    ],
)
def test_unsynced_primary_waits_for_a_silent_replica_after_any_restart_if_the_loss_is_limited(
    loss_rule: LossRule, sync_binlog: int | None, waits: bool
) -> None:
    restarted = replace(READ_ONLY, settings=ServerSettings(sync_binlog=sync_binlog, flush_log_at_commit=1), **RESTARTED)
    writable, silent = replace(restarted, read_only=False, super_read_only=False), replace(A, reading=UNREADABLE)
    reopening, fence = (
        (Row.RESTARTED_PRIMARY, RecoveryKind.RESTARTED_PRIMARY, "p"),
        (Row.WRITABLE_AFTER_DATA_LOSS, FENCE, "p"),
    )
    decision = decided(restarted, silent, B, loss_rule=loss_rule)
    assert [bool(note.drift) for note in decision.notes] == [True] * (sync_binlog != 1 and not waits)
    if decision.notes:
        record = record_of(UP, A, B)
        members = tuple(decision.notes[0] if member.endpoint == A.key else member for member in record.members)
        decision = decided(restarted, silent, B, loss_rule=loss_rule, record=replace(record, members=members))
    assert started(decision) == (None if waits else reopening)
    assert [wait.row for wait in decision.waits] == ([Row.REPLICA_MAY_HAVE_MORE] if waits else [])
    assert started(decided(writable, silent, B, loss_rule=loss_rule)) == (fence if waits else None)
    assert started(decided(restarted, A, B, loss_rule=loss_rule)) == reopening


UNFLUSHED = ServerSettings(sync_binlog=0, flush_log_at_commit=1)
MISSED: dict[str, Any] = {"drift": (Drift(Cause.MISSED_RESTART),)}


def test_member_with_drift_and_more_replaces_a_primary_that_has_not_continued() -> None:
    decision = decided(replace(READ_ONLY, **RESTARTED), replica("a", 101), record=recorded(a=MISSED))
    assert started(decision) == (Row.PRIMARY_LOST_DATA, RecoveryKind.DEAD_PRIMARY, "p")


def test_rebuild_needs_the_policy() -> None:
    servers = UP, replace(DETACHED, executed_gtid_set=AHEAD)
    assert "`primacy server rebuild a:3306`" in decided(*servers, role=Role.DIVERGED).waits[0].blocked.advice.text
    allowed = decided(*servers, role=Role.DIVERGED, rebuild_automatically=True)
    assert started(allowed) == (Row.AUTOMATIC_REBUILD, RecoveryKind.REBUILD, "a")


def test_pause_holds_back_even_a_fence() -> None:
    record = replace(record_of(UP, deposed=A), pause=Pause.until("ada", "test", None))
    decision = decided(UP, BY_HAND, record=record)
    assert (decision.procedure, decision.waits[0].blocked.blocker) == (None, BlockerKind.PAUSED)


def test_fence_of_a_blank_primary_does_not_wait_for_anti_flapping() -> None:
    failover = Recovery("f", RecoveryKind.DEAD_PRIMARY, CLUSTER, key("z"), state=RecoveryState.SUCCEEDED, successor=P)
    for blank, expected in (
        (BLANK, (Row.OTHER_WRITER_AT_ITS_ADDRESS, FENCE, "p")),
        (replace(BLANK, read_only=True), None),
    ):
        node = node_with(blank, A, record=record_of(UP, A))
        node.node_state.change_records([JournalRecord(failover, False, 7, 1, close_time=utc_now())], first=True)
        assert started(node.app.decisions.decision_for(CLUSTER)) == expected


def test_failure_counts_only_if_it_was_seen_after_the_downtime() -> None:
    node = node_with(DEAD, replica("a"), record=record_of(UP, A))
    node.apply_registry(downtime_item(Scope(instance=P), NOW, utc_now() + timedelta(hours=1)))
    node.find()
    node.node_state.change_registry(replace(node.node_state.registry, downtimes={}), complete=True)
    assert node.app.decisions.decision_for(CLUSTER).procedure is None
    node.probe()
    assert started(node.app.decisions.decision_for(CLUSTER)) == (Row.DEAD_PRIMARY, RecoveryKind.DEAD_PRIMARY, "p")


def test_reading_from_before_a_promotion_does_not_count() -> None:
    node = node_with(UP, BY_HAND, record=record_of(UP, A))
    node.publish(replace(record_of(BY_HAND, deposed=UP), epoch=10))
    assert node.app.decisions.decision_for(CLUSTER).procedure is None
    node.probe()
    assert started(node.app.decisions.decision_for(CLUSTER)) == (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "p")


def test_primary_that_was_never_read_is_deposed_by_its_address() -> None:
    record = record_of(UP)
    record = replace(record, members=(*record.members, MemberRecord(make_placeholder_uuid(A.key), A.key, Role.DEPOSED)))
    assert started(decided(UP, BY_HAND, record=record)) == (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")


WRITABLE_PAIR = (
    replace(UP, channels=replica("x", source=A.key, **ON).channels, co_primary=True),
    replace(A, read_only=False, co_primary=True),
)


def test_writable_co_primary_is_an_alarm_unless_it_is_declared() -> None:
    (wait,) = decided(*WRITABLE_PAIR).waits
    assert wait.is_alarm
    assert wait.blocked.advice.text.startswith("`primacy server read-only a:3306 on`")
    assert not decided(*WRITABLE_PAIR, record=replace(record_of(UP, A), partner=A.server_uuid)).waits
    assert not decided(WRITABLE_PAIR[0], replace(A, co_primary=True)).waits


def test_only_a_declared_co_primary_may_return_writable() -> None:
    pair = replace(UP, channels=replica("x", source=A.key, **ON).channels, co_primary=True), replace(A, read_only=False)
    assert started(decided(*pair, role=Role.DEPOSED)) == (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")
    declared = decided(*pair, record=replace(record_of(UP, deposed=A), partner=A.server_uuid))
    assert (declared.procedure, roles(declared)) == (None, {"a": Role.REPLICA})


def in_group(server: Instance, role: GroupMemberRole) -> Instance:
    return replace(server, group=GroupState("group-1", state=GroupMemberState.ONLINE, role=role))


FOLLOWER = replica("b", source=A.key, **ON)
PUBLICATIONS: dict[str, tuple[tuple[Instance, ...], dict[str, Any], str | None]] = {
    "new cluster": ((UP, A), {"record": None}, "p"),
    "lone server": ((UP,), {"record": None}, None),
    "its replica does not replicate": ((UP, replica("a")), {"record": None}, "p"),
    "two writers": ((UP, BY_HAND, B), {"record": None}, None),
    "the old primary follows": ((replace(READ_ONLY, channels=FOLLOWER.channels), BY_HAND), {"role": Role.CLAIMED}, "a"),
    "the same, read for the first time": ((replace(READ_ONLY, channels=FOLLOWER.channels), BY_HAND), {}, "a"),
    "the same, after a power cut": (
        (replace(READ_ONLY, channels=FOLLOWER.channels, **RESTARTED), replace(BY_HAND, **RESTARTED)), {}, None,
    ),
    "the same, without GTIDs": (
        (replace(READ_ONLY, channels=FOLLOWER.channels, **NO_GTIDS), replace(BY_HAND, **NO_GTIDS)),
        {"role": Role.CLAIMED}, None,
    ),
    "replicas were moved by hand": ((DEAD, BY_HAND, FOLLOWER), {}, None),
    "the same, by another tool": ((DEAD, BY_HAND, FOLLOWER), {"mode": Mode.OBSERVE}, "a"),
    "a deposed server has replicas": ((DEAD, BY_HAND, FOLLOWER), {"mode": Mode.OBSERVE, "role": Role.DEPOSED}, None),
    "a group has elected": (
        (in_group(DEAD, GroupMemberRole.PRIMARY), in_group(BY_HAND, GroupMemberRole.PRIMARY), ORPHAN), {}, "a",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("servers", "more", "expected"), PUBLICATIONS.values(), ids=PUBLICATIONS)
def test_publication(servers: tuple[Instance, ...], more: dict[str, Any], expected: str | None) -> None:
    writer = decided(*servers, **more).publish
    assert (writer and writer.key.host) == expected


OWED = recorded(p={"owes_writes": True})
WRITTEN_TO = replace(READ_ONLY, executed_gtid_set=gtids(102), **RESTARTED)
DEMOTED = replace(READ_ONLY, channels=replica("p", source=A.key, io_state=ThreadState.OFF).channels)
REORDERED = mariadb_primary(reading=READ, mariadb_gtid_state=MariadbGtidState("", "0-1-101,0-7-102"))
PREDECESSOR = mariadb_replica("a", server_id=7, executed_gtid_set="0-7-102", **ON)
DEAD_REPLICA = Finding(CLUSTER, "shop", A.key, FindingKind.DEAD_INTERMEDIATE, actionable=True)
SWITCHED = replace(record_of(UP, A, B), former=(ReplacedPrimary(A.key, A.server_uuid, 1),))
REWOUND = {"drift": (Drift(Cause.REWOUND, "0-99-101"),)}
UNCONFIRMED = recorded(a={"process": 0, "last_process": PROCESS})
WAS_PRIMARY = replace(UNCONFIRMED, former=SWITCHED.former)
WRITABLE = replace(A, read_only=False, super_read_only=False)
NEVER_READ_ONLY = {"record": recorded(a={"process": 0})}
COPIES = {"rebuild_automatically": True}
PURGED = replace(UP, executed_gtid_set=gtids(200), purged_gtid_set=gtids(150))
REFUSED = replica("a", io_state=ThreadState.OFF, io_errno=13114)
GIVEN_UP: dict[str, Any] = {"record": recorded(a={"is_given_up": True}), "purge_logs_older_than": timedelta(hours=1)}
UNSEEN = recorded(Role.DIVERGED, a={"errant": ExtraTransactions(never_acknowledged=f"{A.server_uuid}:1-5")})
SPREAD = with_facts(
    record_of(UP, diverged=A, left=B),
    A,
    errant=ExtraTransactions(never_acknowledged=f"{A.server_uuid}:1-5"),
    acknowledged=AcknowledgedTransactions(AcknowledgedState.BOUNDED),
)
TIMED_OUT = replica("a", sql_state=ThreadState.OFF, sql_errno=1205, **ON)
PAUSING = replica(
    "a",
    io_errno=2003,
    read_position=BinlogPosition("binlog.000001", 900),
    settings=ChannelSettings(connect_retry=timedelta(minutes=1)),
)
JUST_STARTED = replace(UP, uptime=timedelta(seconds=5), binlog_position=BinlogPosition("binlog.000002", 4))
CRASHED = replace(
    BY_HAND,
    reading=UNREADABLE,
    semi_sync=replace(SEMI_SYNC, wait_point="AFTER_SYNC"),
    settings=ServerSettings(sync_binlog=1, flush_log_at_commit=1),
)
WAITED = AcknowledgedTransactions(
    AcknowledgedState.BOUNDED, gtids(100), UNTIL_ACKNOWLEDGED, log_position=BinlogPosition("binlog.000001", 4)
)
STARTING: dict[str, Any] = {"record": recorded(Role.DEPOSED, a={"acknowledged": WAITED}), "tail": f"{A.server_uuid}:1"}
WAS_STRICT: dict[str, Any] = {
    "durability": Durability.STRICT,
    "remembered": DurabilityState(cluster_id=CLUSTER, primary=key_to_proto(P), wait_count=1, strict=True),
}
WITHOUT_WAIT = replace(UP, semi_sync=replace(SEMI_SYNC, source_enabled=False, source_status=False), **RESTARTED)
BY_RECORD_OR_POLICY: dict[str, tuple[tuple[Instance, ...], dict[str, Any], Row, object]] = {
    "strict primary starts without semi-sync": ((WITHOUT_WAIT, A), WAS_STRICT, Row.RESTART_WITHOUT_SEMI_SYNC, FENCE),
    "strict primary starts with a fallback": (
        (replace(UP, semi_sync=replace(SEMI_SYNC, timeout=timedelta(seconds=10)), **RESTARTED), A), WAS_STRICT,
        Row.RESTART_WITHOUT_SEMI_SYNC, FENCE,
    ),
    "strict primary starts with its wait": (
        (replace(UP, semi_sync=replace(SEMI_SYNC, timeout=FOREVER), **RESTARTED), A), WAS_STRICT,
        Row.RESTART_IS_ACCEPTED, {"p": Role.PRIMARY},
    ),
    "strict primary starts without semi-sync, and would not be reopened": (
        (WITHOUT_WAIT, A), {**WAS_STRICT, "reopen_restarted_primary": False}, Row.RESTART_IS_ACCEPTED,
        {"p": Role.PRIMARY},
    ),
    "its rewind is not checked, and it is attached by hand": (
        (mariadb_primary(reading=READ), mariadb_replica("a", **ON)),
        {"record": recorded(Role.FENCED, a=REWOUND)}, Row.SEVERE_DRIFT, {"a": Role.DIVERGED},
    ),
    "the same, before its fence, in a cluster that is only watched": (
        (mariadb_primary(reading=READ), mariadb_replica("a", **ON)),
        {"record": recorded(Role.DEPOSED, a=REWOUND), "mode": Mode.OBSERVE},
        Row.SEVERE_DRIFT, {},
    ),
    "crashed primary is about to start": ((UP, CRASHED), STARTING, Row.REWIND, RecoveryKind.REWIND),
    "the same, but the cluster is only watched": ((UP, CRASHED), {**STARTING, "mode": Mode.OBSERVE}, Row.REWIND, {}),
    "member of a group is writable": (
        (in_group(UP, GroupMemberRole.PRIMARY), in_group(BY_HAND, GroupMemberRole.PRIMARY)), {"role": Role.DEPOSED},
        Row.INTENDED_WRITER, {"a": Role.REPLICA},
    ),
    "another tool has attached it": (
        (UP, A), {"role": Role.DEPOSED, "mode": Mode.OBSERVE}, Row.ATTACHED_BY_ANOTHER_TOOL, {"a": Role.REPLICA},
    ),
    "it would skip transactions": (
        (REORDERED, replace(PREDECESSOR, channels=())), {"record": recorded(Role.FENCED, a={"position": "0-7-100"})},
        Row.LOG_OUT_OF_ORDER, {"a": Role.DIVERGED},
    ),
    "the same, but it replicates already": (
        (REORDERED, PREDECESSOR), {"record": recorded(Role.LEFT, a={"position": "0-7-100"})},
        Row.REPLICATES_AGAIN, {"a": Role.REPLICA},
    ),
    "its applier fails after a rejoin": (
        (UP, replica("a", sql_state=ThreadState.OFF, sql_errno=1062)),
        {"record": recorded(Role.LEFT, a={"failures": 1, "failed_kind": RecoveryKind.REJOIN})},
        Row.REJOIN_HAS_FAILED, {"a": Role.DIVERGED},
    ),
    "never confirmed": ((UP, A), {"record": recorded(p={"process": 0})}, Row.PRIMARY_IS_READ, {"p": Role.PRIMARY}),
    "its binary log was reset": (
        (replace(UP, setback=Setback(NOW, f"{uuid(1)}:101", process=PROCESS)), A),
        {"record": recorded(p={"position": gtids(101)})}, Row.BINARY_LOG_WAS_RESET, {"p": Role.PRIMARY},
    ),
    "no replica acknowledges": ((BLOCKED, A), DEGRADING, Row.NO_REPLICA_ACKNOWLEDGES, RecoveryKind.DEGRADE),
    "a fence may still arrive": ((UP, A), {"record": OWED}, Row.FENCE_IN_FLIGHT, RecoveryKind.READ_ONLY_PRIMARY),
    "the same, in a cluster that is only watched": (
        (UP, A), {"record": OWED, "mode": Mode.OBSERVE}, Row.ROLLBACK_IS_NEEDLESS, {"p": Role.PRIMARY},
    ),
    "a former primary that an operator had made writable restarts writable": (
        (UP, replace(WRITABLE, **RESTARTED)), {"record": WAS_PRIMARY}, Row.FORMER_PRIMARY_STARTS_WRITABLE, FENCE,
    ),
    "a replica is writable when it is found": ((UP, WRITABLE), NEVER_READ_ONLY, Row.REPLICA_IS_FOUND_WRITABLE, FENCE),
    "privileged clients write to a former primary": (
        (UP, replace(A, read_only_write_time=NOW), B), {"record": SWITCHED}, Row.READ_ONLY_IS_BYPASSED, FENCE,
    ),
    "a former primary refuses its replica": (
        (UP, A, replica("b", source=A.key, io_state=ThreadState.OFF, io_errno=1236)), {"record": SWITCHED},
        Row.SOURCE_LACKS_LOGS, RecoveryKind.REJOIN,
    ),
    "an intermediate refuses its replica": (
        (UP, A, replica("b", source=A.key, io_state=ThreadState.OFF, io_errno=1236)), {"record": record_of(UP, A, B)},
        Row.SOURCE_LACKS_LOGS, RecoveryKind.REJOIN,
    ),
    "a lost replica has received what no client saw": (
        (UP, BRANCHED, replace(FOLLOWER, executed_gtid_set=AHEAD)), {"record": SPREAD},
        Row.RECEIVED_UNACKNOWLEDGED_WRITES, {"b": Role.DIVERGED},
    ),
    "a power cut removes a channel": (
        (mariadb_primary(reading=READ), mariadb_replica("a", channels=(), **RESTARTED)), {},
        Row.POWER_CUT_UNDOES_A_MOVE, {"a": Role.LEFT},
    ),
    "left below a former primary that has rejoined": (
        (UP, A, FOLLOWER), {"record": with_facts(SWITCHED, B, role=Role.LEFT)}, Row.LEFT_BEHIND, RecoveryKind.REJOIN,
    ),
    "a replica restarts without its channel": (
        (UP, replace(DETACHED, **RESTARTED)), {"record": recorded(a={"stop_cause": StopCause.PERMANENT})},
        Row.REPLICA_IS_READ, {"a": Role.REPLICA},
    ),
    "the primary restarts as a replica in another cluster": (
        (replace(READ_ONLY, channels=replica("p", source=key("q"), **ON).channels, cluster_id="other", **RESTARTED), A),
        {}, Row.RESTORED_INTO_ANOTHER_CLUSTER, {},
    ),
    "only a deposed server is left": ((DEAD, DETACHED), {"role": Role.DEPOSED}, Row.NO_REPLICA_LEFT, {}),
    "primary has lost what a silent replica may have": (
        (replace(READ_ONLY, **RESTARTED), replace(A, reading=UNREADABLE)),
        {"record": recorded(p={"position": gtids(101)})}, Row.REPLICA_MAY_HAVE_MORE, {},
    ),
    "primary is dead": ((DEAD, replica("a")), {"findings": (FINDING,)}, Row.DEAD_PRIMARY, RecoveryKind.DEAD_PRIMARY),
    "a rollback has failed": ((DEMOTED, A), {"record": OWED}, Row.UNFINISHED_ROLLBACK, RecoveryKind.READ_ONLY_PRIMARY),
    "the same, beside a silent candidate": (
        (DEMOTED, replace(A, reading=UNREADABLE)), {"record": recorded(Role.CLAIMED, p={"owes_writes": True})},
        Row.SPLIT_BRAIN_IN_AN_OUTAGE, {},
    ),
    "the same, beside a writable candidate that still has its channel": (
        (DEMOTED, replace(A, read_only=False, super_read_only=False)),
        {"record": recorded(Role.CLAIMED, p={"owes_writes": True})}, Row.FAILOVER_BY_SQL, RecoveryKind.DEAD_PRIMARY,
    ),
    "a promotion in doubt takes effect": (
        (READ_ONLY, BY_HAND), {"role": Role.CLAIMED}, Row.FAILOVER_BY_SQL, RecoveryKind.DEAD_PRIMARY,
    ),
    "the same, once it is undone": (
        (WRITTEN_TO, DETACHED), {"role": Role.CLAIMED}, Row.SPLIT_BRAIN_HAS_ENDED, RecoveryKind.RESTARTED_PRIMARY,
    ),
    "the same, if it has taken writes": (
        (WRITTEN_TO, BRANCHED), {"role": Role.CLAIMED}, Row.SPLIT_BRAIN_IN_AN_OUTAGE, {"a": Role.RIVAL},
    ),
    "a fence has begun after its rollback": (
        (replace(UP, settings=ServerSettings(offline_mode=True)), A), {"record": OWED},
        Row.UNFINISHED_ROLLBACK, RecoveryKind.READ_ONLY_PRIMARY,
    ),
    "a co-primary is made writable": (WRITABLE_PAIR, {}, Row.WRITABLE_CO_PRIMARY, {"a": Role.REPLICA}),
    "a replica is dead": ((UP, replace(A, reading=UNREADABLE)), {"findings": (DEAD_REPLICA,)}, Row.OTHER_FINDING, {}),
    "left with more": ((UP, BRANCHED), {"role": Role.LEFT, **COPIES}, Row.REJOIN_IS_REFUSED, RecoveryKind.REBUILD),
    "given up": ((PURGED, REFUSED), GIVEN_UP, Row.GIVEN_UP_MEMBER_RETURNS, RecoveryKind.REBUILD),
    "diverged": ((UP, BRANCHED), {"role": Role.DIVERGED, **COPIES}, Row.AUTOMATIC_REBUILD, RecoveryKind.REBUILD),
    "diverged by what no client saw": (
        (UP, BRANCHED), {"record": UNSEEN, "rebuild_unacknowledged": True},
        Row.ONLY_UNACKNOWLEDGED_WRITES, RecoveryKind.REBUILD,
    ),
    "the same, by default": ((UP, BRANCHED), {"record": UNSEEN}, Row.NEEDS_REBUILD, {}),
    "the same, restarted with a channel": (
        (UP, replace(A, executed_gtid_set=AHEAD)), {"record": UNSEEN, "rebuild_unacknowledged": True},
        Row.ONLY_UNACKNOWLEDGED_WRITES, RecoveryKind.REBUILD,
    ),
    "the same, and read after the primary": (
        (UP, replace(A, executed_gtid_set=f"{gtids(101)},{A.server_uuid}:1-5")),
        {"record": UNSEEN, "rebuild_unacknowledged": True}, Row.ONLY_UNACKNOWLEDGED_WRITES, RecoveryKind.REBUILD,
    ),
    "the same, attached after its rebuild has failed": (
        (UP, replace(A, executed_gtid_set=AHEAD)),
        {"record": with_facts(UNSEEN, A, failed_kind=RecoveryKind.REBUILD), "rebuild_unacknowledged": True},
        Row.REPAIRED_BY_HAND, {"a": Role.REPLICA},
    ),
    "the same, attached while its rebuild is refused": (
        (UP, replace(A, executed_gtid_set=AHEAD)),
        {"record": UNSEEN, "rebuild_unacknowledged": True, "mode": Mode.OBSERVE},
        Row.REPAIRED_BY_HAND, {"a": Role.REPLICA},
    ),
    "the same, restored by hand": (
        (UP, A), {"record": UNSEEN, "rebuild_unacknowledged": True}, Row.REPAIRED_BY_HAND, {"a": Role.REPLICA},
    ),
    "the same, with a later write": (
        (UP, replace(BRANCHED, executed_gtid_set=f"{gtids(100)},{A.server_uuid}:1-6")),
        {"record": UNSEEN, "rebuild_unacknowledged": True}, Row.NEEDS_REBUILD, {},
    ),
    "diverged without a proof": (
        (UP, BRANCHED), {"role": Role.DIVERGED, "rebuild_unacknowledged": True}, Row.NEEDS_REBUILD, {},
    ),
    "its applier has timed out": ((UP, TIMED_OUT), {}, Row.STOPPED_REPLICA, RecoveryKind.STOPPED_REPLICA),
    "its source is back": ((JUST_STARTED, PAUSING), {}, Row.SOURCE_IS_BACK, RecoveryKind.STOPPED_REPLICA),
    "has reused GTIDs, and is attached": (
        (UP, A), {"record": recorded(Role.DIVERGED, a=REUSED), **COPIES}, Row.AUTOMATIC_REBUILD, {},
    ),
    "follows a replica with reused GTIDs": (
        (UP, A, FOLLOWER), {"record": with_reused_gtids(record_of(UP, B, diverged=A), A)},
        Row.SEVERE_DRIFT, {"b": Role.DIVERGED},
    ),
    "primary stays with reused GTIDs": (
        (UP, A), {"record": recorded(p=REUSED)}, Row.SEVERE_DRIFT, {"p": Role.PRIMARY, "a": Role.DIVERGED},
    ),
    "silent while the primary returns without its tail": (
        (replace(READ_ONLY, setback=Setback(NOW, f"{uuid(1)}:101"), **RESTARTED), replace(A, reading=UNREADABLE), B),
        {}, Row.MISSED_A_DATA_LOSS, {"a": Role.DIVERGED},
    ),
    "silent while a primary that does not flush restarts": (
        (replace(UP, settings=UNFLUSHED, **RESTARTED), replace(A, reading=UNREADABLE)), {},
        Row.MISSED_A_RESTART, {"p": Role.PRIMARY, "a": Role.REPLICA},
    ),
    "restarts with only read_only after its fence": (
        (UP, UNBOUND), {"record": recorded(Role.DIVERGED, a={"fenced_process": PROCESS})},
        Row.RESTART_ENDS_A_FENCE, FENCE,
    ),
    "durability differs": ((UP, A), {"durability_differs": True}, Row.RECONCILIATION, RecoveryKind.RECONCILE),
}  # fmt: skip


@pytest.mark.parametrize(("servers", "more", "row", "expected"), BY_RECORD_OR_POLICY.values(), ids=BY_RECORD_OR_POLICY)
def test_row_leads_to_a_procedure_or_to_notes(
    servers: tuple[Instance, ...], more: dict[str, Any], row: Row, expected: object
) -> None:
    decision = decided(*servers, **more)
    assert row in decision.rows
    assert (decision.procedure.kind if decision.procedure else roles(decision)) == expected


@pytest.mark.parametrize(
    ("promoted", "role", "first"),
    [
        (BY_HAND, Role.CLAIMED, "`primacy server read-only a:3306 on` undoes the promotion"),
        (replace(BY_HAND, executed_gtid_set=AHEAD), Role.CLAIMED, "`primacy adopt a:3306"),
        (BY_HAND, Role.RIVAL, "`primacy adopt p:3306"),
        (replace(BY_HAND, executed_gtid_set=AHEAD), Role.RIVAL, "`primacy adopt a:3306"),
    ],
    ids=["claim", "claim with writes", "rival", "rival with writes"],
)
def test_promotion_by_an_operator_stays_and_a_choice_without_loss_comes_first(
    promoted: Instance, role: Role, first: str
) -> None:
    decision = decided(WRITTEN_TO, promoted, role=role)
    assert decision.procedure is None
    assert decision.waits[0].blocked.advice.text.startswith(first)


def test_stopped_replica_waits_for_its_source_the_policy_and_the_end_of_a_pause() -> None:
    paused = replace(record_of(UP, A), pause=Pause.until("ada", "test", None))
    assert not decided(UP, TIMED_OUT, record=paused).procedure
    assert not decided(UP, TIMED_OUT, start_stopped_replication=False).procedure
    assert not decided(DEAD, TIMED_OUT).procedure
    assert not decided(UP, replace(TIMED_OUT, errant_gtid_set=f"{A.server_uuid}:1")).procedure
    assert not decided(UP, replace(TIMED_OUT, errant_gtid_unknown_reason="never read")).procedure


def decided_during_rebuild(deposed: Instance) -> Decision:
    node = node_with(UP, deposed, B, record=recorded(Role.DEPOSED))
    running = Recovery("r", RecoveryKind.REBUILD, CLUSTER, B.key, successor=P)
    node.node_state.change_records([JournalRecord(running, True, 7, 1)], first=True)
    return node.app.decisions.decision_for(CLUSTER)


@pytest.mark.parametrize("deposed", [DETACHED, BRANCHED], ids=["could rejoin", "has more"])
def test_deposed_member_is_fenced_beside_a_procedure_unless_no_account_can_write(deposed: Instance) -> None:
    assert set(decided_during_rebuild(replace(deposed, super_read_only=False)).fences) == {A.key}
    assert not decided_during_rebuild(replace(deposed, super_read_only=True)).fences


@pytest.mark.parametrize(
    ("running", "is_cancelled"),
    [
        pytest.param(Recovery("r", RecoveryKind.REBUILD, CLUSTER, B.key, successor=P), True, id="rebuild"),
        pytest.param(Recovery("r", RecoveryKind.SWITCHOVER, CLUSTER, P), True, id="switchover"),
        pytest.param(
            Recovery("r", RecoveryKind.SWITCHOVER, CLUSTER, P, steps=(Step(1, StepKind.BLOCK, P),)), False, id="blocked"
        ),
        pytest.param(Recovery("r", RecoveryKind.DEAD_PRIMARY, CLUSTER, P), False, id="failover"),
    ],
)
def test_fence_of_the_primary_cancels_a_procedure_that_relies_on_it(running: Recovery, is_cancelled: bool) -> None:
    set_back = replace(UP, setback=Setback(NOW, f"{uuid(1)}:91-100", reused=True), **RESTARTED)
    node = node_with(set_back, replica("a"), record=recorded())
    node.node_state.change_records([JournalRecord(running, True, 7, 1)], first=True)
    decision = node.app.decisions.decision_for(CLUSTER)
    assert (decision.cancels_repairs, decision.fences) == (([P], []) if is_cancelled else ([], [P]))


FOREIGN = replace(UP, channels=replica("p", source=key("q"), **ON).channels, cluster_id="other", **RESTARTED)
UNCOMPARED = replace(
    UP, uptime=timedelta(), reading=replace(READ, last_checked_time=NOW, last_seen_time=NOW), **RESTARTED
)
"""It has started after the last probe of its replica, so the record does not accept its restart yet."""
OTHER_A = replace(DETACHED, server_uuid=uuid(77))
DEPOSED, LEFT, DIVERGED = ({"role": role} for role in (Role.DEPOSED, Role.LEFT, Role.DIVERGED))
WATCHED, NO_REJOIN = {"mode": Mode.OBSERVE}, {"rejoin_automatically": False}
NEAR_MISSES: dict[Row, dict[str, tuple[tuple[Instance, ...], dict[str, Any]]]] = {
    Row.RESTARTED_PRIMARY: {"it is writable": ((UNCOMPARED, A), {})},
    Row.RESTORED_INTO_ANOTHER_CLUSTER: {
        "it takes writes": ((FOREIGN, replica("a", 101)), {"record": recorded(p={"position": gtids(101)})})
    },
    Row.RESTART_WITHOUT_SEMI_SYNC: {
        "it is read-only": ((replace(WITHOUT_WAIT, read_only=True), A), WAS_STRICT),
        "durability is not strict": ((UNCOMPARED, A), {}),
    },
    Row.UNFINISHED_ROLLBACK: {
        "an operator has made it read-only": ((READ_ONLY, A), {}),
        "its read_only was not read": ((replace(UP, read_only=None), A), {"record": OWED}),
    },
    Row.FENCE_IN_FLIGHT: {"its read_only was not read": ((replace(UP, read_only=None), A), {"record": OWED})},
    Row.NO_REPLICA_ACKNOWLEDGES: {
        "the policy has no time": ((BLOCKED, A), {"durability": Durability.STRICT}),
        "the durability was lowered": ((BLOCKED, A), DEGRADING | {"durability": Durability.SEMI_SYNC}),
        "the replica has been promoted": ((BLOCKED, BY_HAND), DEGRADING),
    },
    Row.ROLLBACK_IS_NEEDLESS: {
        "it is read-only": ((READ_ONLY, A), {"record": OWED, **WATCHED}),
        "none has failed": ((UP, A), WATCHED),
    },
    Row.WRITABLE_CO_PRIMARY: {
        "it is the only writer": ((replace(WRITABLE_PAIR[0], read_only=True), WRITABLE_PAIR[1]), {})
    },
    Row.FORMER_PRIMARY_IS_UNFENCED: {"its rejoin fences it": ((UP, replace(DETACHED, super_read_only=False)), DEPOSED)},
    Row.REPLICA_STARTS_WRITABLE: {"it is read-only": ((UP, replace(DETACHED, **RESTARTED)), {"role": Role.CLAIMED})},
    Row.FORMER_PRIMARY_STARTS_WRITABLE: {
        "it has not restarted": ((UP, WRITABLE), {"record": WAS_PRIMARY}),
        "it never was the primary": ((UP, replace(WRITABLE, **RESTARTED)), {"record": UNCONFIRMED}),
        "it is read-only": (
            (UP, replace(DETACHED, **RESTARTED)),
            {"record": with_facts(WAS_PRIMARY, A, role=Role.RIVAL)},
        ),
    },
    Row.REPLICA_IS_FOUND_WRITABLE: {
        "an operator has made it writable": ((UP, WRITABLE), {"record": UNCONFIRMED}),
        "it is a co-primary": (WRITABLE_PAIR, NEVER_READ_ONLY),
        "it does not replicate": ((UP, replica("a", read_only=False, sql_state=ThreadState.OFF)), NEVER_READ_ONLY),
        "the primary is read-only": ((READ_ONLY, WRITABLE), NEVER_READ_ONLY),
    },
    Row.READ_ONLY_IS_BYPASSED: {"it never was the primary": ((UP, replace(A, read_only_write_time=NOW)), {})},
    Row.FORMER_PRIMARY_RETURNS: {
        "it is writable": ((UP, BY_HAND), DEPOSED),
        "the policy forbids it": ((UP, DETACHED), {**DEPOSED, **NO_REJOIN}),
    },
    Row.FORMER_PRIMARY_CANNOT_REJOIN: {"it is writable": ((UP, BY_HAND), DEPOSED)},
    Row.SOURCE_IS_BACK: {
        "the policy forbids it": ((JUST_STARTED, PAUSING), {"start_stopped_replication": False}),
        "it has errant transactions": ((JUST_STARTED, replace(PAUSING, errant_gtid_set=f"{A.server_uuid}:1")), {}),
    },
    Row.GIVEN_UP_MEMBER_RETURNS: {
        "no purge of primacy has stranded it": ((PURGED, REFUSED), {**GIVEN_UP, "record": recorded()}),
        "the primary still has its logs": ((UP, REFUSED), GIVEN_UP),
        "it has errant transactions": ((PURGED, replace(REFUSED, executed_gtid_set=AHEAD)), GIVEN_UP),
        "the policy forbids it": ((PURGED, REFUSED), {**GIVEN_UP, **NO_REJOIN}),
    },
    Row.REWIND: {
        "it is not starting": ((UP, CRASHED), {**STARTING, "tail": ""}),
        "the policy forbids it": ((UP, CRASHED), {**STARTING, "rewind": False}),
    },
    Row.LEFT_BEHIND: {"the policy forbids it": ((UP, DETACHED), {**LEFT, **NO_REJOIN})},
    Row.REJOIN_IS_REFUSED: {
        "the policy forbids it": ((UP, BRANCHED), LEFT),
        "it can rejoin": ((UP, DETACHED), {**LEFT, **COPIES}),
    },
    Row.AUTOMATIC_REBUILD: {"it is writable": ((UP, BY_HAND), {**DIVERGED, **COPIES})},
    Row.NEEDS_REBUILD: {"it is writable": ((UP, BY_HAND), DIVERGED)},
    Row.REINSTALLED_FORMER_PRIMARY: {
        "it never was the primary": ((UP, OTHER_A), DIVERGED),
        "the new server has a source": ((UP, replace(OTHER_A, channels=FOREIGN.channels, cluster_id="other")), DEPOSED),
    },
    Row.SWITCHOVER_BY_SQL: {
        "its commits do not wait": (
            (replace(READ_ONLY, channels=FOLLOWER.channels), replace(BY_HAND, semi_sync=WITHOUT_WAIT.semi_sync)),
            WAS_STRICT,
        ),
    },
    Row.PROMOTED_BY_ANOTHER_TOOL: {"a replica has stayed": ((DEAD, BY_HAND, FOLLOWER, replica("c")), WATCHED)},
    Row.TWO_WRITERS: {"it is read-only": ((UP, DETACHED), {"role": Role.CLAIMED})},
    Row.RESTARTED_WITH_WRITES: {"it has none": ((UP, replace(DETACHED, **RESTARTED)), LEFT)},
    Row.ATTACHED_BY_ANOTHER_TOOL: {
        "primacy compares it itself": ((UP, A), DEPOSED),
        "it is detached": ((UP, DETACHED), {**DEPOSED, **WATCHED}),
    },
    Row.RECEIVED_UNACKNOWLEDGED_WRITES: {
        "it has none": ((UP, BRANCHED, FOLLOWER), {"record": SPREAD}),
        "it has its own, too": (
            (UP, BRANCHED, replace(FOLLOWER, executed_gtid_set=f"{AHEAD},{B.server_uuid}:1")),
            {"record": SPREAD},
        ),
        "it may have acknowledged them": (
            (UP, BRANCHED, replace(FOLLOWER, executed_gtid_set=AHEAD, semi_sync=ACKER)),
            {"record": SPREAD},
        ),
    },
    Row.POWER_CUT_UNDOES_A_MOVE: {
        "it has its channel": ((mariadb_primary(reading=READ), mariadb_replica("a", **ON, **RESTARTED)), {}),
        "an operator had removed it": (
            (mariadb_primary(reading=READ), mariadb_replica("a", channels=(), **RESTARTED)),
            {"record": recorded(a={"stop_cause": StopCause.PERMANENT})},
        ),
    },
    Row.SOURCE_LACKS_LOGS: {
        "it replicates": ((UP, A, FOLLOWER), {}),
        "its source is the primary": ((UP, replica("a", io_state=ThreadState.OFF, io_errno=1236)), {}),
    },
    Row.PRIMARY_IS_READ: {"it is read-only": ((READ_ONLY, A), {"record": recorded(p={"process": 0})})},
    Row.BINARY_LOG_WAS_RESET: {
        "it is read-only": (
            (replace(READ_ONLY, setback=Setback(NOW, f"{uuid(1)}:101", process=PROCESS)), A),
            {"record": recorded(p={"position": gtids(101)})},
        ),
    },
}


@pytest.mark.parametrize(("row", "unless"), [(row, name) for row, cases in NEAR_MISSES.items() for name in cases])
def test_row_needs_each_of_its_conditions(row: Row, unless: str) -> None:
    servers, more = NEAR_MISSES[row][unless]
    decision = decided(*servers, **more)
    assert decision != Decision(), "the decision has ended with an error"
    assert row not in decision.rows


def test_diverged_replica_gets_the_proof_of_its_source_before_a_rebuild_removes_it() -> None:
    record = with_facts(SPREAD, B, role=Role.DIVERGED, errant=ExtraTransactions(unknown=f"{A.server_uuid}:1-5"))
    servers = UP, BRANCHED, replace(FOLLOWER, executed_gtid_set=AHEAD)
    known = node_with(*servers, record=record, rebuild_unacknowledged=True).app.decisions._known_about(CLUSTER)
    unread = replace(known, cluster=replace(known.cluster, changed_times={B.key: NOW + timedelta(seconds=1)}))

    assert Row.ONLY_UNACKNOWLEDGED_WRITES not in decide.decide(unread).rows
    assert [(note.endpoint, note.has_unacknowledged_surplus) for note in decide.decide(known).notes] == [(B.key, True)]


def test_rival_with_privileged_clients_is_fenced_without_a_comparison() -> None:
    fence = decided(UP, replace(BRANCHED, read_only_write_time=NOW), B, record=SWITCHED).procedure
    assert fence is not None
    assert (fence.row, fence.server, fence.target) == (Row.READ_ONLY_IS_BYPASSED, A.key, None)


@pytest.mark.parametrize(
    ("server", "fenced_process"),
    [
        pytest.param(UNBOUND, UNBOUND.process, id="lifted by hand"),
        pytest.param(UNBOUND, 0, id="never fenced"),
        pytest.param(replace(UNBOUND, super_read_only=True), PROCESS, id="starts with super_read_only"),
    ],
)
def test_fence_is_repeated_only_if_a_restart_has_ended_it(server: Instance, fenced_process: int) -> None:
    assert not decided(UP, server, record=recorded(Role.DIVERGED, a={"fenced_process": fenced_process})).procedure


@pytest.mark.parametrize(("rejoining", "fences"), [(A, []), (B, [A.key])], ids=["its own", "another"])
def test_fence_is_repeated_beside_a_rejoin_of_another_server(rejoining: Instance, fences: list[InstanceKey]) -> None:
    node = node_with(UP, UNBOUND, record=recorded(Role.FENCED, a={"fenced_process": PROCESS}))
    running = Recovery("r", RecoveryKind.REJOIN, CLUSTER, rejoining.key, successor=P)
    node.node_state.change_records([JournalRecord(running, True, 7, 1)], first=True)
    assert node.app.decisions.decision_for(CLUSTER).fences == fences


def test_detached_mariadb_member_that_has_written_past_the_primary_has_drift() -> None:
    rival = replace(PREDECESSOR, channels=(), mariadb_gtid_state=MariadbGtidState("0-1-99", "0-1-99,0-7-102"))
    assert [note.drift for note in decided(REORDERED, rival, role=Role.RIVAL).notes] == [(Drift(Cause.SKIPPED),)]


def test_every_row_is_matched_by_a_case() -> None:
    decisions = [
        *(decided(*servers, role=role) for servers, role, _ in (*PROCEDURES.values(), *NOTES.values())),
        *(decided(*servers, **more) for servers, more, _ in PUBLICATIONS.values()),
        *(decided(*servers, **more) for servers, more, _, _ in BY_RECORD_OR_POLICY.values()),
        *(decided_while_closed(*servers, role=role) for servers, role, _ in CLOSED.values()),
    ]
    decisions.append(decided_during_rebuild(replace(DETACHED, super_read_only=False)))
    assert {row for decision in decisions for row in decision.rows} == set(Row)


def test_every_row_names_one_rule_in_the_order_of_the_tables() -> None:
    assert [*(rule.row for table in TABLES for rule in table.rules), Row.RECONCILIATION] == list(Row)


def failed(kind: RecoveryKind, times: int, **facts: Any) -> MemberRecord:
    member = MemberRecord(A.server_uuid, A.key, Role.LEFT)
    for _ in range(times):
        member = with_back_off(
            member, Recovery("r", kind, CLUSTER, A.key, **{"state": RecoveryState.FAILED, **facts}), NOW
        )
    return member


@pytest.mark.parametrize(
    ("kind", "times", "pause_s"),
    [
        (FENCE, 1, 1),
        (FENCE, 50, 30),
        (RecoveryKind.DEAD_PRIMARY, 2, 10),
        (RecoveryKind.DEAD_PRIMARY, 50, 60),
        (RecoveryKind.REJOIN, 50, 3600),
        (RecoveryKind.RESTARTED_PRIMARY, 1, 1),
        (RecoveryKind.RESTARTED_PRIMARY, 50, 30),
    ],
)
def test_pause_doubles_up_to_a_limit(kind: RecoveryKind, times: int, pause_s: int) -> None:
    assert failed(kind, times).next_try_time == NOW + timedelta(seconds=pause_s)


@pytest.mark.parametrize(("left_s", "blockers"), [(30, [BlockerKind.LAST_ATTEMPT_FAILED]), (-1, [])])
def test_failed_reopening_is_repeated_after_its_pause(left_s: int, blockers: list[BlockerKind]) -> None:
    next_try_time = utc_now() + timedelta(seconds=left_s)
    record = recorded(p={"failed_kind": RecoveryKind.RESTARTED_PRIMARY, "failures": 6, "next_try_time": next_try_time})
    decision = decided(replace(READ_ONLY, **RESTARTED), A, record=record)
    assert ([wait.blocked.blocker for wait in decision.waits], decision.procedure is None) == (blockers, bool(blockers))


@pytest.mark.parametrize(
    ("old_primary", "target", "first"),
    [
        (READ_ONLY, None, "wait until the next attempt has accepted a:3306 as the primary"),
        (READ_ONLY, A.key, "correct the error"),
        (replace(READ_ONLY, executed_gtid_set=gtids(105)), None, "`primacy server read-only a:3306 on`"),
    ],
    ids=["adoption is next", "adoption has failed", "adoption would be refused"],
)
def test_advice_after_a_failed_failover_beside_a_promoted_member(
    old_primary: Instance, target: InstanceKey | None, first: str
) -> None:
    kind, options = RecoveryKind.DEAD_PRIMARY, RecoveryOptions(successor=target)
    pause = {"failed_kind": kind, "failures": 1, "next_try_time": utc_now() + timedelta(hours=1)}
    node = node_with(old_primary, BY_HAND, record=recorded(Role.CLAIMED, p=pause))
    attempt = Recovery("f", kind, CLUSTER, P, state=RecoveryState.FAILED, options=options)
    node.node_state.change_records([JournalRecord(attempt, False, 7, 1, close_time=utc_now())], first=True)
    (wait,) = node.app.decisions.decision_for(CLUSTER).waits
    assert wait.blocked.blocker is BlockerKind.LAST_ATTEMPT_FAILED
    assert wait.blocked.advice.text.startswith(first)


@pytest.mark.parametrize(("kind", "errno"), [(RecoveryKind.FENCE, 1290), (RecoveryKind.REJOIN, 1205)])
def test_neither_a_fence_nor_a_lock_shows_that_a_member_has_diverged(kind: RecoveryKind, errno: int) -> None:
    record = recorded(Role.LEFT, a={"failures": 1, "failed_kind": kind})
    decision = decided(UP, replica("a", sql_state=ThreadState.OFF, sql_errno=errno), record=record)
    assert Row.REJOIN_HAS_FAILED not in decision.rows


@pytest.mark.parametrize(("old_primary", "is_repeated"), [(BLOCKED, True), (UP, False)], ids=["hang", "work"])
def test_failed_rejoin_is_repeated_soon_while_commits_hang(old_primary: Instance, is_repeated: bool) -> None:
    kind, end_time = RecoveryKind.REJOIN, utc_now() - timedelta(seconds=31)
    pause = {"failed_kind": kind, "failures": 12, "next_try_time": utc_now() + timedelta(hours=1)}
    node = node_with(old_primary, DETACHED, record=recorded(Role.LEFT, a=pause))
    attempt = Recovery("f", kind, CLUSTER, A.key, state=RecoveryState.FAILED, end_time=end_time)
    node.node_state.change_records([JournalRecord(attempt, False, 7, 1, close_time=end_time)], first=True)
    assert (node.app.decisions.decision_for(CLUSTER).procedure is not None) == is_repeated


@pytest.mark.parametrize(
    ("age_s", "has_other_run", "gives_way"), [(1, False, True), (1, True, False), (20, False, False)]
)
def test_preempted_rebuild_lets_the_other_recovery_run_first(age_s: int, has_other_run: bool, gives_way: bool) -> None:
    node = node_with(UP, BRANCHED, record=recorded(Role.COPYING), rebuild_automatically=True)
    rebuild = Recovery("r", RecoveryKind.REBUILD, CLUSTER, A.key, cancelled_by=f"{PREEMPTED_BY}{P}")
    ended = [rebuild, Recovery("c", RecoveryKind.RECONCILE, CLUSTER, P)][: 1 + has_other_run]
    close_times = (utc_now() - timedelta(seconds=age_s), utc_now())
    records = [
        JournalRecord(recovery, False, 7, 1, close_time=time)
        for recovery, time in zip(ended, close_times, strict=False)
    ]
    node.node_state.change_records(records, first=True)
    decision = node.app.decisions.decision_for(CLUSTER, durability_differs=True)
    assert decision.procedure.kind is (RecoveryKind.RECONCILE if gives_way else RecoveryKind.REBUILD)


def test_only_an_operator_cancels_for_good() -> None:
    assert failed(RecoveryKind.REJOIN, 1, cancelled_by="ada").next_try_time == UNTIL_ACKNOWLEDGED
    assert failed(RecoveryKind.REJOIN, 1, cancelled_by=f"{PREEMPTED_BY}p").next_try_time is None


def test_failed_reopening_does_not_cancel_what_is_owed() -> None:
    pause = {
        "failed_kind": RecoveryKind.READ_ONLY_PRIMARY,
        "failures": 1,
        "next_try_time": utc_now() + timedelta(hours=1),
    }
    decision = decided(UP, A, record=recorded(p={"owes_writes": True, **pause}))
    assert all(note.owes_writes for note in decision.notes)
    assert [wait.blocked.blocker for wait in decision.waits] == [BlockerKind.LAST_ATTEMPT_FAILED]


def test_back_off_holds_back_its_own_kind_and_ends_when_that_is_not_needed() -> None:
    record = record_of(UP)
    record = replace(record, members=(*record.members, failed(RecoveryKind.REJOIN, 1, cancelled_by="ada")))
    assert decided(UP, DETACHED, record=record).waits[0].blocked.blocker is BlockerKind.LAST_ATTEMPT_FAILED
    assert decided(UP, A, record=record).notes[0].next_try_time is None
    fenced = replace(record, members=(record.members[0], replace(record.members[1], role=Role.FENCED)))
    assert started(decided(UP, BY_HAND, record=fenced)) == (Row.FORMER_PRIMARY_IS_WRITABLE, FENCE, "a")


@pytest.mark.parametrize(
    "source",
    [
        pytest.param({"uptime": timedelta(seconds=55)}, id="the pause ends soon"),
        pytest.param({"binlog_position": BinlogPosition("binlog.000001", 900)}, id="it may have failed just now"),
    ],
)
def test_replica_keeps_its_pause_unless_it_would_long_miss_a_restarted_source(source: dict[str, Any]) -> None:
    assert Row.SOURCE_IS_BACK not in decided(replace(JUST_STARTED, **source), PAUSING).rows


PENDING_STOP = replace(reconnect_step(A, P), state=StepState.FAILED, outcome=STOP_PENDING)
NO_RECEIVER = replica("a", io_state=ThreadState.OFF)


@pytest.mark.parametrize(
    ("server", "steps", "age_s", "expected"),
    [
        pytest.param(NO_RECEIVER, [PENDING_STOP], 30, StopCause.FAILED_CHANGE, id="the stop has ended"),
        pytest.param(NO_RECEIVER, [PENDING_STOP], 600, StopCause.PERMANENT, id="too long ago"),
        pytest.param(NO_RECEIVER, [replace(PENDING_STOP, instance=B.key)], 30, StopCause.PERMANENT, id="other replica"),
        pytest.param(
            NO_RECEIVER,
            [PENDING_STOP, replace(reconnect_step(A, P), state=StepState.DONE)],
            30,
            StopCause.PERMANENT,
            id="started since",
        ),
        pytest.param(replica("a", sql_state=ThreadState.OFF, **ON), [PENDING_STOP], 30, StopCause.BACKUP, id="backup"),
    ],
)
def test_late_stop_of_a_cancelled_connection_test_is_not_taken_for_an_operators(
    server: Instance, steps: list[Step], age_s: int, expected: StopCause
) -> None:
    node = node_with(UP, server, record=recorded())
    test = Recovery("r", RecoveryKind.RECONNECT, CLUSTER, P, state=RecoveryState.CANCELLED, steps=tuple(steps))
    closed = JournalRecord(test, False, 7, 1, close_time=utc_now() - timedelta(seconds=age_s))
    node.node_state.change_records([closed], first=True)
    assert [note.stop_cause for note in node.app.decisions.decision_for(CLUSTER).notes] == [expected]


@pytest.mark.parametrize("setback", [None, Setback(NOW, f"{uuid(1)}:91-100")])
def test_start_of_a_failed_applier_is_not_advised_if_its_source_went_backwards(setback: Setback | None) -> None:
    broken = replica("a", sql_state=ThreadState.OFF, sql_errno=1062)
    (wait,) = decided(replace(DEAD, setback=setback), broken, findings=(FINDING,)).waits
    assert ("replication start a:3306" in wait.blocked.advice.text) is (setback is None)
