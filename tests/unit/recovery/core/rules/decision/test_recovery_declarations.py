"""What operators may declare about a cluster, and when the block after a promotion ends early."""

from copy import replace
from datetime import datetime, timedelta
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import ClusterConditions, Condition

from services.recovery.controller.healthy_time import healthy_since
from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.plan import ExtraTransactions, Loss, LossState
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.rules.decision.declarations import (
    declare_adoption,
    declare_partner,
    declare_resume,
    declare_server_forgotten,
    declare_split,
)
from services.recovery.core.rules.decision.healing import find_healed_promotions
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.support.recovery.topologies import CLUSTER, NOW, READ, UNREADABLE, P, gtids, key, primary, replica, uuid

WRITER = primary(reading=READ, process=11)
READ_ONLY = replace(WRITER, read_only=True)
A, B = replica("a"), replica("b")
PROMOTED = replace(A, channels=(), read_only=False, process=22)


def record(**roles: Role) -> ClusterRecord:
    members = [
        MemberRecord(server.server_uuid, server.key, roles.get(server.key.host, Role.REPLICA), process=5)
        for server in (A, B)
    ]
    return ClusterRecord(CLUSTER, "shop", P, uuid(1), 1, members=(*members, MemberRecord(uuid(1), P, Role.PRIMARY, 5)))


def roles_of(notes: tuple[MemberRecord, ...]) -> dict[str, tuple[Role, int]]:
    return {note.endpoint.host: (note.role, note.process) for note in notes}


def test_resume_confirms_the_primary_and_no_other_process() -> None:
    resumed = declare_resume(record(a=Role.CLAIMED, b=Role.DEPOSED), [WRITER, A, replace(B, reading=UNREADABLE)])
    assert (resumed.primary, resumed.update.resume) == (None, True)
    assert roles_of(resumed.update.notes) == {"p": (Role.PRIMARY, 11), "a": (Role.LEFT, 0), "b": (Role.DEPOSED, 0)}


def test_resume_records_the_only_writer() -> None:
    resumed = declare_resume(record(), [READ_ONLY, PROMOTED, B])
    assert (resumed.primary, resumed.abandoned) == (PROMOTED, {})
    assert roles_of(resumed.update.notes) == {"a": (Role.PRIMARY, 22), "p": (Role.DEPOSED, 0), "b": (Role.LEFT, 0)}


def test_resume_without_a_writer_leaves_the_choice_open() -> None:
    resumed = declare_resume(record(a=Role.CLAIMED), [READ_ONLY, replace(PROMOTED, read_only=True), B])
    assert roles_of(resumed.update.notes) == {"a": (Role.RIVAL, 0), "b": (Role.REPLICA, 0)}


def test_resume_allows_a_second_writer_only_if_it_is_the_partner() -> None:
    with pytest.raises(DeclarationRefused, match="p:3306 and a:3306 take writes"):
        declare_resume(record(), [WRITER, PROMOTED, B])
    assert declare_resume(replace(record(), partner=A.server_uuid), [WRITER, PROMOTED, B]).primary is None


def test_resume_is_refused_beside_a_writable_copy_with_the_uuid_of_the_primary() -> None:
    with pytest.raises(DeclarationRefused, match="p:3306 and copy:3306 take writes"):
        declare_resume(record(), [WRITER, replace(WRITER, key=key("copy")), B])


def test_adoption_lists_what_each_member_has_more_and_a_silent_primary_as_unknown() -> None:
    adopted = declare_adoption(
        record(), [replace(WRITER, executed_gtid_set=gtids(103)), PROMOTED, replica("b", 101)], PROMOTED
    )
    assert adopted.abandoned == {P: f"{uuid(1)}:101-103", key("b"): f"{uuid(1)}:101"}
    assert roles_of(adopted.update.notes)["p"] == (Role.DEPOSED, 0)
    assert declare_adoption(record(), [primary(), PROMOTED, B], PROMOTED).abandoned == {P: ""}


def test_adoption_stops_a_writable_primary_that_has_a_channel() -> None:
    adopted = declare_adoption(
        record(), [replace(WRITER, channels=replica("p", source=A.key).channels), PROMOTED, B], PROMOTED
    )
    assert adopted.effects[0] == "p:3306 is made read-only"
    assert roles_of(adopted.update.notes)["p"] == (Role.DEPOSED, 0)


@pytest.mark.parametrize(
    ("server", "role", "reason"),
    [
        (A, Role.REPLICA, "is not writable"),
        (replace(A, read_only=False), Role.REPLICA, "still replicates from p:3306"),
        (replace(PROMOTED, reading=UNREADABLE), Role.REPLICA, "does not respond"),
        (PROMOTED, Role.COPYING, "was not completed"),
    ],
)
def test_adoption_is_refused(server: Instance, role: Role, reason: str) -> None:
    with pytest.raises(DeclarationRefused, match=reason):
        declare_adoption(record(a=role), [WRITER, server, B], server)


def test_read_only_member_without_a_source_is_adopted_only_while_no_server_takes_writes() -> None:
    detached = replace(PROMOTED, read_only=True)
    adopted = declare_adoption(record(), [primary(), detached], detached)
    assert (adopted.primary, adopted.abandoned) == (detached, {P: ""})
    assert "`primacy server read-only a:3306 off`" in adopted.effects[-1]
    with pytest.raises(DeclarationRefused, match="is not writable"):
        declare_adoption(record(), [WRITER, detached], detached)


@pytest.mark.parametrize(
    ("rival", "abandoned"),
    [
        (PROMOTED, {}),
        (replace(PROMOTED, executed_gtid_set=f"{gtids(90)},{A.server_uuid}:1-5"), {A.key: f"{A.server_uuid}:1-5"}),
        (replace(PROMOTED, gtid_mode="OFF"), {A.key: ""}),
        (replace(PROMOTED, reading=UNREADABLE), {A.key: ""}),
    ],
    ids=["nothing more", "own transactions", "no GTIDs", "silent"],
)
@pytest.mark.parametrize("role", [Role.CLAIMED, Role.RIVAL])
def test_adoption_of_the_primary_deposes_its_rivals(role: Role, rival: Instance, abandoned: object) -> None:
    kept = declare_adoption(record(a=role), [WRITER, rival, B], WRITER)
    assert (kept.primary, kept.abandoned, roles_of(kept.update.notes)) == (None, abandoned, {"a": (Role.DEPOSED, 5)})


def test_adoption_of_the_primary_needs_a_rival_and_a_reading() -> None:
    assert declare_adoption(record(), [WRITER, A, B], WRITER).update == RecordUpdate()
    contested = record(a=Role.RIVAL)
    assert (
        "`primacy server read-only p:3306 off`"
        in declare_adoption(contested, [READ_ONLY, PROMOTED], READ_ONLY).effects[-1]
    )
    with pytest.raises(DeclarationRefused, match="does not respond"):
        declare_adoption(contested, [primary(), PROMOTED], primary())


def test_split_takes_the_branch_and_never_the_primary() -> None:
    below = replica("b", source=A.key)
    notes = declare_split(record(), [WRITER, PROMOTED, below], PROMOTED, "archive").update.notes
    assert roles_of(notes) == {"a": (Role.PRIMARY, 22), "b": (Role.REPLICA, 0)}
    with pytest.raises(DeclarationRefused, match="the primary p:3306 replicates from a:3306"):
        declare_split(record(), [replace(READ_ONLY, channels=below.channels), PROMOTED], PROMOTED, "archive")


def test_only_a_member_that_no_longer_replicates_is_forgotten() -> None:
    with pytest.raises(DeclarationRefused, match="still replicates"):
        declare_server_forgotten(record(), [WRITER, A], A.key)
    with pytest.raises(DeclarationRefused, match="is the primary"):
        declare_server_forgotten(record(), [WRITER, A], P)
    for servers in ([], [replace(A, reading=UNREADABLE)], [replica("a", io_state=ThreadState.OFF)]):
        assert declare_server_forgotten(record(), [WRITER, *servers], A.key).update.forgotten == (A.server_uuid,)


def test_partner_is_a_direct_replica() -> None:
    assert declare_partner(record(), [WRITER, A], A).update.partner == A.server_uuid
    with pytest.raises(DeclarationRefused, match="not a direct replica"):
        declare_partner(record(), [WRITER, A], replica("b", source=A.key))


def closed(minutes_ago: float, kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY, **facts: Any) -> JournalRecord:
    time, facts = NOW - timedelta(minutes=minutes_ago), {"loss": Loss(LossState.PROVEN_NONE), **facts}
    recovery = Recovery(f"r{minutes_ago}", kind, CLUSTER, P, state=RecoveryState.SUCCEEDED, **facts)
    return JournalRecord(recovery, False, 1, 1, register_time=time, close_time=time)


UNKNOWN = Loss(LossState.UNKNOWN)


@pytest.mark.parametrize(
    ("records", "role", "healthy_s", "lifted"),
    [
        pytest.param([closed(5)], Role.REPLICA, 60, 1, id="healed"),
        pytest.param([closed(5)], Role.REPLICA, 59, 0, id="not healthy for a minute"),
        pytest.param([closed(0.5)], Role.REPLICA, 600, 0, id="the conditions are older than the promotion"),
        pytest.param([closed(5)], Role.FENCED, 60, 0, id="a member is not back"),
        pytest.param([closed(5, loss=UNKNOWN)], Role.REPLICA, 60, 0, id="loss unknown"),
        pytest.param([closed(5, loss=UNKNOWN), closed(4, RecoveryKind.REJOIN)], Role.REPLICA, 60, 1, id="rejoined"),
        pytest.param([closed(5, loss=UNKNOWN), closed(4, RecoveryKind.REBUILD)], Role.REPLICA, 60, 0, id="rebuilt"),
        pytest.param([closed(59), closed(30), closed(5)], Role.REPLICA, 60, 0, id="three in an hour"),
        pytest.param([closed(61), closed(30), closed(5)], Role.REPLICA, 60, 2, id="two in an hour"),
    ],
)
def test_block_ends_early(records: list[JournalRecord], role: Role, healthy_s: int, lifted: int) -> None:
    since = NOW - timedelta(seconds=healthy_s)
    assert len(find_healed_promotions(record(a=role), records, since, timedelta(hours=1), NOW)) == lifted


@pytest.mark.parametrize(
    ("kind", "server", "is_healthy"),
    [(Condition.TYPE_MONITORED, A, True), (Condition.TYPE_CONSISTENT, A, False), (Condition.TYPE_MONITORED, B, False)],
)
def test_only_the_absence_of_a_member_with_an_unacknowledged_surplus_is_excused(
    kind: Condition.Type.ValueType, server: Instance, is_healthy: bool
) -> None:
    errant = ExtraTransactions(never_acknowledged=f"{A.server_uuid}:1")
    cluster = replace(record(), members=(MemberRecord(A.server_uuid, A.key, Role.COPYING, errant=errant),))
    problem = Condition(type=kind, status=Condition.STATUS_FALSE, instance=str(server.key))
    assert (healthy_since(cluster, [problem], NOW) is not None) is is_healthy


@pytest.mark.parametrize("is_pending", [False, True])
def test_healthy_minute_begins_again_after_a_problem_beside_an_awaited_member(is_pending: bool) -> None:
    errant = ExtraTransactions(never_acknowledged=f"{A.server_uuid}:1")
    cluster = replace(record(), members=(MemberRecord(A.server_uuid, A.key, Role.COPYING, errant=errant),))
    state = NodeState(primaries={CLUSTER: cluster})

    def report(*broken: Instance) -> datetime | None:
        first, *further = (
            Condition(type=Condition.TYPE_REPLICATING, status=Condition.STATUS_FALSE, instance=str(server.key))
            for server in broken
        )
        first.further_causes.extend(() if is_pending else further)
        first.affected_instances.extend(str(server.key) for server in broken)
        state.change_conditions([ClusterConditions(cluster_id=CLUSTER, conditions=[first])], first=False)
        return healthy_since(cluster, state.conditions[CLUSTER], state.problem_times[CLUSTER])

    assert report(A) == report(A)
    assert report(A, B) is None
    end_time, since = utc_now(), report(A)
    assert since is not None
    assert since >= end_time


def test_former_primary_that_allows_anonymous_transactions_counts_as_not_compared() -> None:
    resumed = declare_resume(record(), [replace(READ_ONLY, gtid_mode="ON_PERMISSIVE"), PROMOTED, B])
    assert resumed.abandoned == {READ_ONLY.key: ""}
