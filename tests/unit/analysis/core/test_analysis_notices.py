"""Each check beyond the decision table: what raises it, what does not, and that it is the only one."""

from collections.abc import Mapping
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.analysis.core.checks.catalogue import CATALOGUE, PROBLEMS
from services.analysis.core.kinds import NOTICES, RULE_KINDS, Notice, Severity
from services.analysis.core.notices import Notices, check_cluster
from services.analysis.core.registry import Consequences, EndedRecovery, RivalLoss
from services.analysis.core.view import ClusterContext, ClusterView
from services.recovery.core.rules.advice.advise import ADVISERS
from services.shared.registry.observers import Observer, ObserverStanding
from services.shared.registry.policy import Durability
from services.shared.topology.channel import ApplierWorker, ReplicationChannel, ThreadState, Upstream, UpstreamState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.findings import FindingKind, code_for
from services.shared.topology.instance import Instance, PromotionRule, ReportedReplica, Setback, UnreadEndpoint
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, Reading, ReadingGap
from services.shared.topology.role import Role
from services.shared.topology.server import (
    Flavor,
    GreyState,
    GroupMember,
    GroupMemberRole,
    GroupMemberState,
    GroupState,
    MariadbGtidState,
    SemiSync,
    WriteProbeState,
)
from tests.unit.analysis.builders import (
    CLUSTER,
    PRIMARY,
    START,
    State,
    a_primary,
    a_replica,
    at,
    failed_reading,
    with_channel,
)

K = FindingKind
P = a_primary()
R1, R2 = a_replica(1), a_replica(2)
DELAYED, BELOW_DELAYED = a_replica(1, lag=3600, delay=3600), with_channel(R2, source=R1.key)
FORMER = replace(a_primary(), key=InstanceKey("db9", 3306), server_uuid="uuid-9")
FENCED = replace(FORMER, read_only=True)
MINE, THEIRS = "3e11fa47-71ca-11e1-9e33-c80aa9429562", "4e11fa47-71ca-11e1-9e33-c80aa9429562"
ERRANT = replace(R1, flavor=Flavor.MYSQL, errant_gtid_set=f"{THEIRS}:1-3")
EXACT = SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=1, clients=1)
MULTI = GroupState("g", single_primary=False, role=GroupMemberRole.PRIMARY)
AROUND = ClusterContext(START)
IMPORT = ReplicationChannel(InstanceKey("legacy", 3306), name="import")


def notices(*instances: Instance, epoch: int = 1, context: ClusterContext = AROUND) -> tuple[Notice, ...]:
    """Return what is found."""
    return check_cluster(ClusterView(replace(CLUSTER, epoch=epoch), instances, context))


def found(*instances: Instance, epoch: int = 1, context: ClusterContext = AROUND) -> dict[FindingKind, list[str]]:
    """Return what is found, hosts by kind."""
    hosts: dict[FindingKind, list[str]] = {}
    for each in notices(*instances, epoch=epoch, context=context):
        assert each.seen
        assert each.advice or each.kind in ADVISERS
        assert each.cluster_id == "c1"
        hosts.setdefault(each.kind, []).append(each.instance.host)
    return hosts


def executed(instance: Instance, text: str) -> Instance:
    """Return an instance with an executed set."""
    return replace(instance, flavor=Flavor.MYSQL, executed_gtid_set=text)


def waits(**changes: Any) -> Instance:
    """Return a primary whose commits wait."""
    return a_primary(semi_sync=replace(EXACT, **changes))


def judged(kind: FindingKind, instance: InstanceKey = PRIMARY) -> ClusterContext:
    """Return what surrounds a cluster in which the decision table finds something."""
    return replace(AROUND, judged={instance: kind})


DOWN = a_replica(1, State.DEAD)
DETACHED = with_channel(R2, source=InstanceKey("//db0", 3306), io_state=ThreadState.OFF, sql_state=ThreadState.OFF)
LAGS = a_replica(1, lag=11)
STRANDED = a_replica(1, source=FENCED.key)
NOWHERE = InstanceKey("nowhere", 3306)
REPORTS = replace(P, replica_reports=(ReportedReplica(NOWHERE, server_id=7),))
MEMBERS = tuple(GroupMember(server.key, server.server_uuid, GroupMemberState.ONLINE) for server in (P, R1, R2))
GROUP = GroupState("g", True, GroupMemberState.ONLINE, GroupMemberRole.SECONDARY, members=MEMBERS)
G0, G1, G2 = (replace(server, channels=(), group=GROUP) for server in (P, R1, R2))
CASES = [
    pytest.param((G0, G1, G2), {}, id="three-online-members"),
    pytest.param(
        (replace(G0, group=replace(GROUP, members=MEMBERS[:2])), G1), {K.NOT_PROTECTED: ["db0"]}, id="two-members"
    ),
    pytest.param(
        (G0, G1, replace(G2, group=replace(GROUP, state=GroupMemberState.ERROR))),
        {K.GROUP_MEMBER_NOT_ONLINE: ["db2"]},
        id="member-in-error",
    ),
    pytest.param(
        (replace(G0, unread_endpoints=(UnreadEndpoint(R2.key),)), G1),
        {K.SERVER_UNMONITORED: ["db0"]},
        id="unread-member",
    ),
    pytest.param((REPORTS, R1), {K.SERVER_UNMONITORED: ["db0"]}, id="unread-replica"),
    pytest.param((REPORTS, replace(R1, server_id=7)), {}, id="replica-known-at-another-endpoint"),
    pytest.param(
        (replace(REPORTS, unread_endpoints=(UnreadEndpoint(NOWHERE, excluded=True),)), R1), {}, id="excluded-replica"
    ),
    pytest.param((replace(P, setback=Setback(START)), R1), {K.PRIMARY_SET_BACK: ["db0"]}, id="set back"),
    pytest.param((replace(P, has_closed_log=True), R1), {K.UNLOGGED_WRITES: ["db0"]}, id="closed log"),
    pytest.param((waits(source_status=False), R1), {K.DURABILITY_REDUCED: ["db0"]}, id="fallen-back"),
    pytest.param((P, R1, R2), {}, id="healthy"),
    pytest.param((P, replace(R1, read_only=False), R2), {K.SEVERAL_WRITABLE: ["db1"]}, id="writable-replica"),
    pytest.param((P, replace(R1, read_only=None), R2), {}, id="not-known-to-be-writable"),
    pytest.param((replace(P, group=MULTI), replace(FORMER, group=MULTI), R1), {}, id="several-primaries-of-a-group"),
    pytest.param(
        (P, R1, replace(R2, read_only_write_time=START)), {K.UNPUBLISHED_WRITER: ["db2"]}, id="privileged-writes"
    ),
    pytest.param((P, R1, R2, FORMER), {K.SEVERAL_PRIMARIES: ["db9"]}, id="former-primary-came-back"),
    pytest.param(
        (P, replace(R1, role=Role.REPLICA, drift=(Drift(Cause.SKIPPED),)), R2), {K.DATA_DRIFT: ["db1"]}, id="drift"
    ),
    pytest.param((P, replace(R1, role=Role.REPLICA, drift=(Drift(Cause.FILTERED),)), R2), {}, id="intended-drift"),
    pytest.param((P, R1, R2, FENCED), {K.DETACHED: ["db9"]}, id="follows-no-server"),
    pytest.param((P, R1, DETACHED), {K.DETACHED: ["db2"]}, id="detached"),
    pytest.param((a_primary(read_only=True), R1, R2), {K.NO_WRITABLE_PRIMARY: ["db0"]}, id="read-only-primary"),
    pytest.param((a_primary(read_only=None), R1, R2), {}, id="not-known-whether-it-takes-writes"),
    pytest.param(
        (a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.STOPPED)),
        {K.NO_WRITABLE_PRIMARY: ["db0"], K.SERVER_DOWN: ["db0"]},
        id="dead-primary",
    ),
    pytest.param((P, DOWN, R2), {K.SERVER_DOWN: ["db1"], K.REPLICA_UNFIT: ["db1"]}, id="one-replica-is-down"),
    pytest.param(
        (P, DOWN),
        {K.SERVER_DOWN: ["db1"], K.NOT_PROTECTED: ["db0"], K.REPLICA_UNFIT: ["db1"]},
        id="the-only-replica-is-down",
    ),
    pytest.param(
        (P, with_channel(R1, sql_state=ThreadState.OFF, sql_errno=1062, sql_error="Duplicate entry"), R2),
        {K.REPLICA_BROKEN: ["db1"], K.REPLICA_UNFIT: ["db1"]},
        id="applier-error",
    ),
    pytest.param(
        (P, with_channel(R1, io_state=ThreadState.OFF, io_errno=1236, io_error="purged"), R2),
        {K.REPLICA_BROKEN: ["db1"]},
        id="receiver-error",
    ),
    pytest.param((P, with_channel(R1, io_state=ThreadState.OFF), R2), {K.REPLICA_NOT_RECEIVING: ["db1"]}, id="io-off"),
    pytest.param((P, a_replica(1, State.FAILING), R2), {K.REPLICA_NOT_RECEIVING: ["db1"]}, id="cannot-connect"),
    pytest.param((P, with_channel(R1, sql_state=ThreadState.OFF), R2), {K.REPLICA_NOT_APPLYING: ["db1"]}, id="sql-off"),
    pytest.param(
        (P, STRANDED, R2, FENCED), {K.REPLICA_STRANDED: ["db1"], K.DETACHED: ["db9"]}, id="below-a-former-primary"
    ),
    pytest.param((P, LAGS, R2), {K.REPLICA_LAGS: ["db1"]}, id="lags"),
    pytest.param((P, a_replica(1, lag=10), R2), {}, id="lags-little"),
    pytest.param((P, a_replica(1, lag=3610, delay=3600), R2), {}, id="delayed-on-purpose"),
    pytest.param((P, DELAYED, BELOW_DELAYED), {K.REPLICA_LAGS: ["db2"]}, id="below-a-delayed-replica"),
    pytest.param(
        (P, DELAYED, with_channel(BELOW_DELAYED, sql_delay=timedelta(hours=1))), {}, id="delayed-like-its-source"
    ),
    pytest.param((P, a_replica(1, delay=5), BELOW_DELAYED), {}, id="below-a-short-delay"),
    pytest.param((P, a_replica(1, lag=None), R2), {}, id="unknown-lag"),
    pytest.param(
        (P, replace(ERRANT, errant_gtid_set=f"{THEIRS}:1-3"), R2),
        {K.ERRANT_TRANSACTIONS: ["db1"], K.REPLICA_UNFIT: ["db1"]},
        id="errant",
    ),
    pytest.param((executed(P, f"{THEIRS}:1-3"), ERRANT, R2), {K.REPLICA_UNFIT: ["db1"]}, id="errant-no-more"),
    pytest.param(
        (executed(P, f"{THEIRS}:1-2"), ERRANT, R2),
        {K.ERRANT_TRANSACTIONS: ["db1"], K.REPLICA_UNFIT: ["db1"]},
        id="errant-in-part",
    ),
    pytest.param(
        (replace(P, server_uuid=THEIRS), ERRANT, R2), {K.REPLICA_UNFIT: ["db1"]}, id="an-ancestors-own-are-on-the-way"
    ),
    pytest.param(
        (executed(P, f"{MINE}:1-5"), R1, executed(FENCED, f"{MINE}:1-7")),
        {K.ERRANT_TRANSACTIONS: ["db9"], K.DETACHED: ["db9"]},
        id="only-a-server-that-stands-apart-has-them",
    ),
    pytest.param((P, replace(R1, server_uuid="uuid-2"), R2), {K.SEEN_TWICE: ["db2"]}, id="one-server-twice"),
    pytest.param((P, replace(R1, server_uuid=""), replace(R2, server_uuid="")), {}, id="unknown-uuids-are-not-equal"),
    pytest.param(
        (P, replace(R1, log_bin=False)), {K.NOT_PROTECTED: ["db0"], K.REPLICA_UNFIT: ["db1"]}, id="none-is-fit"
    ),
    pytest.param((P,), {}, id="one-server-alone"),
    pytest.param((waits(clients=2), R1, R2), {}, id="a-spare"),
    pytest.param((waits(source_status=None), R1, R2), {}, id="semi-sync-not-known"),
    pytest.param((waits(wait_for_replica_count=0, clients=0), R1, R2), {}, id="waits-for-nobody"),
    pytest.param((replace(P, moved=True), R1), {K.ADDRESS_CHANGED: ["db0"]}, id="moved"),
    pytest.param(
        (replace(P, reading=replace(P.reading, gaps=(ReadingGap("events", 1142, "denied"),))), R1),
        {K.READING_INCOMPLETE: ["db0"]},
        id="gap",
    ),
    *(
        pytest.param((P, replace(R1, grey=grey), R2), {K.GREY_FAILURE: ["db1"]}, id=name)
        for name, grey in {
            "write-blocked": GreyState(WriteProbeState.BLOCKED),
            "disk-full": GreyState(WriteProbeState.DISK_FULL),
            "saturated": GreyState(saturated=True),
            "slower": GreyState(recent_latency=timedelta(seconds=1)),
        }.items()
    ),
    pytest.param(
        (a_primary(answers=False), R1, R2),
        {K.SERVER_DOWN: ["db0"], K.PARTIAL_PARTITION: ["db0"]},
        id="only-replicas-hear-it",
    ),
    *(
        pytest.param(
            (replace(P, reading=replace(failed_reading(), failure_kind=kind)), R1, R2),
            {K.PROBER_REFUSED: ["db0"], K.PARTIAL_PARTITION: ["db0"]},
            id=kind.value,
        )
        for kind in (
            FailureKind.ACCESS_DENIED,
            FailureKind.PRIVILEGE_MISSING,
            FailureKind.SATURATED,
            FailureKind.NOT_MYSQL,
            FailureKind.NAME_NOT_RESOLVED,
        )
    ),
    pytest.param((replace(P, upstreams=(IMPORT,)), R1, R2), {K.UPSTREAM_NOT_ACCEPTED: [PRIMARY.host]}, id="import"),
    *(
        pytest.param(
            (replace(P, gtid_mode=of_primary), replace(with_channel(R1, gtid_positioning=False), gtid_mode=of_replica)),
            {K.REPLICA_UNFIT: ["db1"]} | ({K.GTID_INCOMPLETE: [named]} if named else {}),
            id=f"by position, gtid_mode {of_primary} and {of_replica}",
        )
        for of_primary, of_replica, named in (
            ("", "", None),
            ("OFF", "OFF", None),
            ("OFF_PERMISSIVE", "OFF", "db0"),
            ("ON_PERMISSIVE", "ON_PERMISSIVE", "db0"),
            ("ON", "ON_PERMISSIVE", "db1"),
            ("ON", "ON", "db1"),
        )
    ),
]
DISAGREEMENT = {
    PRIMARY: (
        Observer("node1", ObserverStanding.AGREES, "DeadMaster"),
        Observer("node2", ObserverStanding.DIFFERS, "NoProblem"),
    )
}


@pytest.mark.parametrize(("instances", "wanted"), CASES)
def test_what_is_found_of_a_cluster(instances: tuple[Instance, ...], wanted: Mapping[FindingKind, list[str]]) -> None:
    assert found(*instances) == wanted
    assert found(*reversed(instances)) == wanted


def test_every_kind_has_a_check_and_a_case() -> None:
    raised = {kind for case in CASES for kind in case.values[1]}  # type: ignore[union-attr]
    of_recoveries = {K.TRANSACTIONS_LOST, K.UNACKNOWLEDGED_TRANSACTIONS, K.CAN_REJOIN}
    assert raised == set(NOTICES) - {K.OBSERVERS_DISAGREE, K.UPSTREAM_NOT_RUNNING, *of_recoveries}


def test_primary_that_lacks_an_accepted_upstream_is_reported() -> None:
    cluster = replace(CLUSTER, epoch=1, upstreams=(Upstream(channel=IMPORT, state=UpstreamState.ACCEPTED),))
    assert [notice.kind for notice in check_cluster(ClusterView(cluster, (P, R1, R2), AROUND))] == [
        K.UPSTREAM_NOT_RUNNING
    ]


@pytest.mark.parametrize(("epoch", "first"), [(1, ""), (0, "add a replica")])
def test_upstream_can_be_accepted_only_in_a_cluster_with_a_record(epoch: int, first: str) -> None:
    importer = replace(P, upstreams=(replace(R1.channels[0].from_source(IMPORT.source), name=IMPORT.name),))

    reported = check_cluster(ClusterView(replace(CLUSTER, epoch=epoch), (importer,), AROUND))

    (remedy,) = (notice.advice.text for notice in reported if notice.kind is K.UPSTREAM_NOT_ACCEPTED)
    assert remedy.partition(",")[0] == first


@pytest.mark.parametrize("error", [1045, 2061])
def test_remedy_for_a_refused_login_of_an_upstream_names_the_password_file(error: int) -> None:
    cluster = replace(CLUSTER, epoch=1, upstreams=(Upstream(IMPORT, UpstreamState.ACCEPTED, "importer"),))
    importer = replace(P, upstreams=(replace(IMPORT, io_state=ThreadState.CONNECTING, io_errno=error),))

    reported = check_cluster(ClusterView(cluster, (importer, R1, R2), AROUND))

    (remedy,) = (notice.advice.text for notice in reported if notice.kind is K.UPSTREAM_NOT_RUNNING)
    assert "the file upstream-importer" in remedy


def test_writable_co_primary_that_lacks_an_accepted_upstream_is_reported() -> None:
    cluster = replace(CLUSTER, primary=None, upstreams=(Upstream(channel=IMPORT, state=UpstreamState.ACCEPTED),))
    writer = replace(P, co_primary=True, channels=(R1.channels[0].from_source(R1.key),))

    reported = check_cluster(ClusterView(cluster, (writer, replace(R1, co_primary=True)), AROUND))

    assert (K.UPSTREAM_NOT_RUNNING, P.key) in [(notice.kind, notice.instance) for notice in reported]


def test_nodes_that_do_not_see_the_same_are_told_each_with_its_word() -> None:
    (told,) = notices(P, R1, R2, context=replace(AROUND, disagreements=DISAGREEMENT))
    assert (told.kind, told.instance) == (K.OBSERVERS_DISAGREE, PRIMARY)
    assert told.seen == "node1 finds dead-primary; node2 finds no-problem"


@pytest.mark.parametrize(
    "changes",
    [
        {"reading": Reading()},
        {"log_bin": None},
        {"log_replica_updates": False},
        {"promotion_rule": PromotionRule.MUST_NOT},
        {"errant_gtid_set": f"{MINE}:1"},
        {"channels": (replace(R1.channels[0], gtid_positioning=False),)},
        {"channels": (replace(R1.channels[0], sql_errno=1062, sql_state=ThreadState.OFF),)},
        {"channels": (*R1.channels, ReplicationChannel(R2.key, gtid_positioning=True))},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_replica_is_unfit_for_each_reason(changes: dict[str, Any]) -> None:
    assert found(P, replace(R1, **changes), R2).get(K.REPLICA_UNFIT) == ["db1"]


def test_an_unknown_ancestor_proves_nothing_errant() -> None:
    below = replace(ERRANT, channels=(ReplicationChannel(InstanceKey("nowhere", 3306)),))
    assert K.ERRANT_TRANSACTIONS not in found(P, below)
    ring = replace(P, channels=(ReplicationChannel(ERRANT.key),))
    assert found(ring, ERRANT)[K.ERRANT_TRANSACTIONS] == ["db1"]


def test_a_cluster_of_many_replicas_is_checked_in_time_and_in_few_words() -> None:
    """Work and text grow with the cluster, not with its square: the service answers nobody meanwhile."""
    replicas = [
        replace(R1, key=InstanceKey(f"r{number}", 3306), server_uuid=f"u{number}", log_bin=False)
        for number in range(20_000)
    ]
    (unprotected,) = [each for each in notices(P, *replicas) if each.kind is K.NOT_PROTECTED]
    assert len(unprotected.seen) < 500


def test_a_replica_that_reads_from_another_name_of_its_source_is_its_replica() -> None:
    named = replace(a_primary(answers=False), other_endpoints=(InstanceKey("10.0.0.1", 3306),))
    reader = a_replica(1, source=InstanceKey("10.0.0.1", 3306))
    assert K.PARTIAL_PARTITION in found(named, reader)


@pytest.mark.parametrize(("host", "is_advised"), [("10.0.0.1", True), ("10.0.0.2", False), ("other-name", False)])
def test_replica_at_a_former_address_of_its_source_is_told_to_use_the_name(host: str, is_advised: bool) -> None:
    primary = replace(P, addresses=("10.0.0.2",))
    replica = with_channel(a_replica(1, State.FAILING), configured_source=InstanceKey(host, 3306))

    (notice,) = notices(primary, replica, R2)

    assert (f"address {host}: set the host of its channel to {PRIMARY.host}" in notice.advice.text) == is_advised
    assert "check the network" in notice.advice.text


def test_the_error_of_a_worker_is_told_and_not_that_its_coordinator_stopped() -> None:
    coordinator = "Coordinator stopped because there were error(s) in the worker(s)."
    worker = ApplierWorker(1, 1062, "Duplicate entry '7' for key 't.PRIMARY'")
    stopped = with_channel(
        R1, sql_state=ThreadState.OFF, sql_errno=13121, sql_error=coordinator, failed_workers=(worker,)
    )
    (broken,) = [each for each in notices(P, stopped, R2) if each.kind is K.REPLICA_BROKEN]
    assert broken.seen == "its SQL thread has stopped with error 1062: Duplicate entry '7' for key 't.PRIMARY'"


@pytest.mark.parametrize(
    ("prefix", "suffix"),
    [
        ("Worker 1 failed executing transaction 'u:7' at source log b.1, end_log_pos 335; ", " (transaction u:7)"),
        ("Worker 1 failed executing transaction 'ANONYMOUS' at source log b.1, end_log_pos 335; ", ""),
        ("", ""),
    ],
)
def test_error_of_a_row_event_is_shortened_to_its_cause(prefix: str, suffix: str) -> None:
    cause = "Could not execute Write_rows event on table app.t; Duplicate entry '7' for key 't.PRIMARY'"
    codes = ", Error_code: 1062; handler error HA_ERR_FOUND_DUPP_KEY; the event's source log b.1, end_log_pos 335"
    stopped = with_channel(R1, sql_state=ThreadState.OFF, sql_errno=1062, sql_error=prefix + cause + codes)
    (broken,) = [notice for notice in notices(P, stopped, R2) if notice.kind is K.REPLICA_BROKEN]
    assert broken.seen == f"its SQL thread has stopped with error 1062: {cause}{suffix}"


def test_what_the_decision_table_says_is_not_repeated() -> None:
    dead, replica = a_primary(answers=False), a_replica(1, State.FAILING)
    assert found(dead, replica, context=judged(FindingKind.DEAD_PRIMARY)) == {K.NO_WRITABLE_PRIMARY: ["db0"]}
    alone = judged(FindingKind.PRIMARY_SINGLE_REPLICA_DEAD)
    assert K.NOT_PROTECTED not in found(P, DOWN, context=alone)


def test_a_replica_receives_from_a_dead_primary_neither_by_another_channel_nor_until_its_timeout() -> None:
    dead, elsewhere = a_primary(answers=False), replace(R1.channels[0], name="x", source=InstanceKey("other", 3306))
    (lost,) = a_replica(1, State.FAILING).channels
    several = replace(R1, channels=(lost, elsewhere))
    assert found(dead, several)[K.NO_WRITABLE_PRIMARY] == ["db0"]
    assert K.PARTIAL_PARTITION not in found(dead, several)
    hung = found(dead, R1, context=judged(FindingKind.DEAD_PRIMARY))
    assert hung == {K.NO_WRITABLE_PRIMARY: ["db0"]}


def test_a_member_without_the_majority_of_its_group_takes_no_writes() -> None:
    lost = (
        GroupMember(PRIMARY, "uuid-0", GroupMemberState.ONLINE, GroupMemberRole.PRIMARY),
        *(GroupMember(each.key, each.server_uuid, GroupMemberState.UNREACHABLE) for each in (R1, R2)),
    )
    group = GroupState("g", True, GroupMemberState.ONLINE, GroupMemberRole.PRIMARY, members=lost)
    (told,) = notices(replace(P, group=group))
    assert (told.kind, told.instance) == (K.NO_WRITABLE_PRIMARY, PRIMARY)
    assert "majority" in told.seen
    assert "group_replication_force_members" in told.advice.text
    assert notices(replace(P, group=replace(group, members=(*lost[:2], replace(lost[0], key=R2.key))))) == ()


def test_a_server_that_responds_with_an_error_is_not_said_to_be_silent() -> None:
    offline = Reading(failure_kind=FailureKind.REFUSED, error="The server is currently in offline mode")
    (down,) = (each for each in notices(P, replace(R1, reading=offline), R2) if each.kind is K.SERVER_DOWN)
    assert down.seen == "it responds, but cannot be read (The server is currently in offline mode)"
    assert "start mysqld" not in down.advice.text


@pytest.mark.parametrize(("role", "is_replaced"), [(Role.DEPOSED, True), (Role.REPLICA, False), (None, False)])
def test_only_its_role_shows_that_a_dead_server_was_replaced(role: Role | None, is_replaced: bool) -> None:
    (notice,) = notices(P, R1, replace(FORMER, reading=failed_reading(), role=role))
    assert ("db0:3306 was promoted in its place" in notice.seen) is is_replaced


@pytest.mark.parametrize(("top", "kind"), [(FENCED, K.NO_WRITABLE_PRIMARY), (FORMER, K.UNPUBLISHED_WRITER)])
def test_source_of_the_recorded_primary_is_not_taken_for_the_primary(top: Instance, kind: FindingKind) -> None:
    servers = replace(top, role=Role.REPLICA), replace(a_replica(1, source=top.key), role=Role.PRIMARY)

    (notice,) = check_cluster(ClusterView(replace(CLUSTER, primary=None, epoch=2), servers, AROUND))

    assert notice.kind is kind
    assert f"primary {'is ' * (top is FORMER)}db1:3306" in notice.seen


def test_a_locked_primary_takes_no_writes() -> None:
    (told,) = notices(P, R1, context=judged(FindingKind.LOCKED_SEMI_SYNC_PRIMARY))
    assert (told.kind, told.instance) == (K.NO_WRITABLE_PRIMARY, PRIMARY)
    assert "acknowledgement" in told.seen


def test_a_replica_that_still_follows_a_replaced_primary_is_reported() -> None:
    gone = replace(FORMER, reading=failed_reading(), role=Role.DEPOSED)
    told = notices(P, gone, R2, a_replica(1, State.FAILING, source=gone.key))
    (left,) = [each for each in told if each.instance == R1.key]
    assert left.kind is K.REPLICA_NOT_RECEIVING
    assert "not from the new primary" in left.seen


def test_new_primary_of_a_pair_is_not_reported_for_its_channel_from_the_dead_one() -> None:
    gone = replace(FORMER, reading=failed_reading(), role=Role.DEPOSED, channels=R1.channels, co_primary=True)
    promoted = replace(P, channels=a_replica(1, State.FAILING, source=gone.key).channels, co_primary=True)
    reported = found(promoted, gone, R2)
    assert K.REPLICA_NOT_RECEIVING not in reported
    assert reported[K.SERVER_DOWN] == ["db9"]


def test_read_only_primary_of_a_pair_is_reported_as_read_only() -> None:
    servers = replace(CO_PRIMARY, read_only=True, role=Role.PRIMARY), PAIR
    (notice,) = (notice for notice in notices(*servers) if notice.kind is K.NO_WRITABLE_PRIMARY)
    assert notice.seen == "the primary db0:3306 is read-only, and is still configured as a replica of db1:3306"


@pytest.mark.parametrize("io_state", [ThreadState.OFF, ThreadState.CONNECTING])
def test_remedy_for_a_refused_login_begins_with_the_password(io_state: ThreadState) -> None:
    (notice,) = notices(P, with_channel(R1, io_state=io_state, io_errno=1045, io_error="Access denied"), R2)
    assert notice.kind is K.REPLICA_NOT_RECEIVING
    assert "1045" in notice.seen
    assert notice.advice.text.startswith("put the current password into")
    assert "`primacy server replication set-password db0:3306`" in notice.advice.text


@pytest.mark.parametrize(
    ("applier", "kind"),
    [
        ({}, K.REPLICA_LAGS),
        ({"sql_state": ThreadState.OFF}, K.REPLICA_NOT_APPLYING),
        ({"sql_state": ThreadState.OFF, "sql_errno": 1062}, K.REPLICA_BROKEN),
    ],
)
def test_full_relay_log_is_named_whatever_holds_the_applier(applier: dict[str, Any], kind: K) -> None:
    notice, *_ = notices(P, with_channel(R1, is_relay_log_full=True, **applier), R2)
    assert (notice.kind, "has reached relay_log_space_limit" in notice.seen) == (kind, True)


@pytest.mark.parametrize(("error", "remedy"), [(2061, "GET_SOURCE_PUBLIC_KEY"), (3159, "TLS"), (1129, "FLUSH LOCAL")])
def test_login_that_is_refused_with_the_right_password_has_its_own_remedy(error: int, remedy: str) -> None:
    (notice,) = notices(P, with_channel(R1, io_state=ThreadState.CONNECTING, io_errno=error), R2)
    assert remedy in notice.advice.text


BELOW_R1 = a_replica(2, source=R1.key)
BELOW_R2 = a_replica(3, source=R2.key)
GALERA = GroupState("g", single_primary=False)
PAIR = replace(R1, co_primary=True)
CO_PRIMARY = replace(P, channels=a_replica(1, source=R1.key).channels, co_primary=True)


@pytest.mark.parametrize(
    ("instances", "stranded"),
    [
        pytest.param((P, R1, BELOW_R1, BELOW_R2), {}, id="intermediates"),
        pytest.param((P, a_replica(1, delay=3600, lag=3600), BELOW_R1), {}, id="delayed"),
        pytest.param((CO_PRIMARY, PAIR, BELOW_R1), {}, id="co-primaries"),
        pytest.param((P, replace(R1, version_comment="MaxScale"), BELOW_R1), {}, id="binlog-server"),
        pytest.param((P, replace(R1, reading=Reading()), BELOW_R1), {}, id="a-source-never-read"),
        pytest.param((P, BELOW_R1), {}, id="a-source-of-another-cluster"),
        pytest.param((P, with_channel(R1, sql_state=ThreadState.UNKNOWN), BELOW_R1), {}, id="a-thread-not-read"),
        pytest.param((P, DOWN, BELOW_R1), {}, id="still-fed-by-a-server-that-does-not-answer-this-node"),
        pytest.param((a_primary(answers=False), STRANDED, FENCED), {}, id="no-primary-to-lead-to"),
        pytest.param((a_primary(read_only=True), STRANDED, FENCED), {}, id="switchover-in-progress"),
        pytest.param(
            (replace(P, group=GALERA), replace(FORMER, group=GALERA), a_replica(1, source=FORMER.key)),
            {},
            id="below-another-node-of-galera",
        ),
        pytest.param((P, with_channel(STRANDED, io_state=ThreadState.OFF), FENCED), {}, id="its-own-thread-is-told"),
        pytest.param(
            (P, STRANDED, BELOW_R1, BELOW_R2, FENCED),
            {
                "db1": "db9:3306, which does not replicate from the primary db0:3306",
                "db2": "db9:3306 through db1:3306, which does not replicate from the primary db0:3306",
                "db3": "db9:3306 through db2:3306, which does not replicate from the primary db0:3306",
            },
            id="all-below-a-former-primary",
        ),
        pytest.param(
            (P, with_channel(R1, io_state=ThreadState.OFF), BELOW_R1),
            {"db2": "db1:3306, which receives nothing from the primary db0:3306"},
            id="below-a-stopped-replica",
        ),
        pytest.param(
            (P, DOWN, a_replica(2, State.FAILING, source=R1.key)),
            {"db2": "db1:3306, which does not respond"},
            id="below-a-dead-intermediate",
        ),
        pytest.param(
            (P, replace(FENCED, channels=BELOW_R1.channels), a_replica(1, source=FENCED.key)),
            {
                "db1": "db9:3306, which receives nothing from the primary db0:3306",
                "db9": "db1:3306, which receives nothing from the primary db0:3306",
            },
            id="a-ring-apart",
        ),
    ],
)
def test_a_replica_is_stranded_unless_its_running_channels_lead_up_to_the_primary(
    instances: tuple[Instance, ...], stranded: Mapping[str, str]
) -> None:
    told = [each for each in notices(*instances) if each.kind is K.REPLICA_STRANDED]
    assert {each.instance.host: each.seen for each in told} == {
        host: f"it has stale data, even if it reports no lag: it replicates from {words}"
        for host, words in stranded.items()
    }


def test_a_replica_of_two_clusters_is_not_stranded_when_only_one_of_them_is_known() -> None:
    (other,) = a_replica(1, source=InstanceKey("elsewhere", 3306)).channels
    assert K.REPLICA_STRANDED not in found(P, replace(STRANDED, channels=(*STRANDED.channels, other)), FENCED)


def test_replicas_without_gtid_protect_a_primary_whose_replicas_have_none() -> None:
    by_file = with_channel(R1, gtid_positioning=False)
    assert K.NOT_PROTECTED not in found(P, by_file)
    assert K.NOT_PROTECTED in found(P, by_file, with_channel(R2, sql_state=ThreadState.OFF, sql_errno=1062))


def ended(consequences: Consequences = Consequences.REPLACED, seconds: float = 0, **changes: Any) -> EndedRecovery:
    """Return a recovery of the former primary."""
    made = EndedRecovery(f"r{seconds}", "c1", FORMER.key, "uuid-9", consequences, at(seconds))
    return replace(made, **changes)


LOST, HARMLESS = f"{MINE}:6-7", f"{MINE}:7"
SUCCESSOR = executed(P, f"{MINE}:1-5,{THEIRS}:1-9")
BACK = executed(FENCED, f"{MINE}:1-7")
GONE = replace(BACK, reading=failed_reading())
REJOINED = ended(Consequences.REJOINED, 2, automatic=False)
ADOPTED = ended(seconds=3, failed=P.key, failed_server_uuid=P.server_uuid, successor_server_uuid="uuid-9")


@pytest.mark.parametrize(
    ("former", "recoveries", "lost"),
    [
        pytest.param(GONE, [ended(lost=LOST)], LOST, id="recorded-and-the-server-is-gone"),
        pytest.param(None, [ended(lost=LOST)], LOST, id="recorded-and-the-server-is-forgotten"),
        pytest.param(BACK, [ended()], LOST, id="nothing-was-known-until-the-server-came-back"),
        pytest.param(BACK, [ended(lost=f"{MINE}:6")], LOST, id="it-has-more-than-was-known"),
        pytest.param(BACK, [ended(), ended(Consequences.FENCED, 1, harmless=LOST)], "", id="no-client-was-told"),
        pytest.param(BACK, [ended(Consequences.FENCED, 1, harmless=HARMLESS)], f"{MINE}:6", id="some-were-told"),
        pytest.param(BACK, [ended(acknowledged=True)], "", id="somebody-took-note"),
        pytest.param(
            BACK, [ended(acknowledged=True), ended(Consequences.FENCED, 1, lost=LOST)], LOST, id="only-of-the-first-one"
        ),
        pytest.param(None, [ended(lost=LOST), REJOINED], "", id="somebody-let-it-rejoin"),
        pytest.param(None, [ended(lost=LOST), replace(REJOINED, automatic=True)], LOST, id="it-rejoined-by-itself"),
        pytest.param(None, [ended(lost=f"{THEIRS}:3-4")], "", id="the-primary-has-them-by-now"),
        pytest.param(BACK, [ended(Consequences.OTHER, lost=LOST)], "", id="nobody-was-promoted"),
        pytest.param(None, [ended(lost=LOST), ADOPTED, ended(seconds=4)], "", id="it-was-the-primary-again"),
        pytest.param(
            None,
            [ended(lost=LOST), replace(REJOINED, automatic=True), ADOPTED, ended(seconds=4)],
            LOST,
            id="it-was-the-primary-again-without-them",
        ),
    ],
)
def test_lost_transactions_are_told_until_somebody_deals_with_them(
    former: Instance | None, recoveries: list[EndedRecovery], lost: str
) -> None:
    context = replace(AROUND, recoveries=recoveries)
    told = notices(SUCCESSOR, R1, *([former] if former else []), context=context)
    assert [each.gtid_set for each in told if each.kind is K.TRANSACTIONS_LOST] == ([lost] if lost else [])


RIVAL = replace(executed(GONE, ""), key=InstanceKey("rival", 3306), server_uuid="uuid-8")
OF_RIVAL = f"{THEIRS}:20-22"


def failover_beside_rival(of_primary: str, of_rival: str, **changes: Any) -> EndedRecovery:
    return ended(lost=of_primary, rivals=(RivalLoss(RIVAL.key, RIVAL.server_uuid, of_rival),), **changes)


def fence_of_rival(lost: str, **changes: Any) -> EndedRecovery:
    return ended(Consequences.FENCED, 1, failed=RIVAL.key, failed_server_uuid=RIVAL.server_uuid, lost=lost, **changes)


def listed_as_lost(present: Instance, *recoveries: EndedRecovery) -> dict[InstanceKey, str]:
    raised = notices(present, R1, GONE, RIVAL, context=replace(AROUND, recoveries=recoveries))
    return {notice.instance: notice.gtid_set for notice in raised if notice.kind is K.TRANSACTIONS_LOST}


@pytest.mark.parametrize(
    ("of_primary", "fences", "expected"),
    [
        (LOST, [fence_of_rival(OF_RIVAL)], {GONE.key: LOST, RIVAL.key: OF_RIVAL}),
        ("", [fence_of_rival(OF_RIVAL)], {RIVAL.key: OF_RIVAL}),
        ("", [fence_of_rival(OF_RIVAL, acknowledged=True)], {}),
        ("", [fence_of_rival(f"{THEIRS}:20", acknowledged=True)], {RIVAL.key: f"{THEIRS}:21-22"}),
        ("", [], {RIVAL.key: OF_RIVAL}),
    ],
)
def test_transactions_of_a_rival_are_listed_only_for_it(
    of_primary: str, fences: list[EndedRecovery], expected: dict[InstanceKey, str]
) -> None:
    assert listed_as_lost(SUCCESSOR, failover_beside_rival(of_primary, OF_RIVAL), *fences) == expected


def test_acknowledgement_of_a_failover_includes_its_rivals() -> None:
    assert not listed_as_lost(SUCCESSOR, failover_beside_rival(LOST, OF_RIVAL, acknowledged=True))


@pytest.mark.parametrize(
    "fences", [[], [fence_of_rival("")], [replace(fence_of_rival(OF_RIVAL), consequences=Consequences.OTHER)]]
)
def test_transactions_of_a_rival_stay_listed_until_its_fence_has_found_them(fences: list[EndedRecovery]) -> None:
    assert listed_as_lost(SUCCESSOR, failover_beside_rival("", OF_RIVAL), *fences) == {RIVAL.key: OF_RIVAL}


@pytest.mark.parametrize("of_primary", ["0-9-101-104", ""])
@pytest.mark.parametrize("acknowledged", [False, True])
def test_fence_of_a_mariadb_rival_removes_only_its_own_transactions(of_primary: str, acknowledged: bool) -> None:
    present = replace(P, flavor=Flavor.MARIADB, executed_gtid_set="0-1-150")
    fence = fence_of_rival("0-8-101-105", acknowledged=acknowledged)
    listed = listed_as_lost(present, failover_beside_rival(of_primary, "0-8-101-105"), fence)
    assert (listed.get(GONE.key, ""), listed.get(RIVAL.key)) == (of_primary, None if acknowledged else "0-8-101-105")


@pytest.mark.parametrize(
    ("fences", "kind"),
    [
        ([ended(Consequences.FENCED, 1, harmless=LOST)], K.UNACKNOWLEDGED_TRANSACTIONS),
        ([ended(Consequences.FENCED, 1, harmless=LOST, acknowledged=True)], K.UNACKNOWLEDGED_TRANSACTIONS),
        ([ended(Consequences.FENCED, 1, harmless=HARMLESS, acknowledged=True)], K.ERRANT_TRANSACTIONS),
        ([ended(Consequences.FENCED, 1, harmless=LOST), REJOINED], K.ERRANT_TRANSACTIONS),
        ([], K.ERRANT_TRANSACTIONS),
    ],
)
def test_only_a_proof_for_all_its_transactions_makes_them_unacknowledged(
    fences: list[EndedRecovery], kind: FindingKind
) -> None:
    context = replace(AROUND, recoveries=[ended(acknowledged=True), *fences])
    raised = notices(SUCCESSOR, R1, replace(BACK, role=Role.DIVERGED), context=context)
    assert [(notice.kind, notice.gtid_set) for notice in raised] == [(kind, LOST)]


def test_lost_transactions_of_mariadb_are_told_apart_by_who_wrote_them() -> None:
    """The current primary is at a higher number, and has other transactions under those numbers."""
    state = MariadbGtidState(binlog_state="0-9-108,0-1-150")
    present = replace(P, flavor=Flavor.MARIADB, executed_gtid_set="0-1-150", mariadb_gtid_state=state)
    back = replace(FENCED, flavor=Flavor.MARIADB, executed_gtid_set="0-9-110")
    told = notices(present, R1, back, context=replace(AROUND, recoveries=[ended()]))
    assert [each.gtid_set for each in told if each.kind is K.TRANSACTIONS_LOST] == ["0-9-109-110"]


def test_strict_primary_that_a_server_outside_acknowledges_is_not_durable() -> None:
    strict = waits(timeout=timedelta(days=1), waits_without_replicas=True, wait_point="AFTER_SYNC", clients=1)
    acknowledged = replace(strict, replica_reports=REPORTS.replica_reports)
    context = replace(AROUND, durability=Durability.STRICT)
    assert K.DURABILITY_REDUCED not in found(strict, R1, context=context)
    (notice,) = (notice for notice in notices(acknowledged, R1, context=context) if notice.kind is K.DURABILITY_REDUCED)
    assert "outside the cluster" in notice.seen
    assert "server ID 7 " in str(notice.advice)


def test_a_fenced_former_primary_can_rejoin() -> None:
    (told,) = notices(P, R1, replace(FENCED, role=Role.FENCED))
    assert told.kind is K.CAN_REJOIN
    assert f"has not rejoined as a replica of {P.key}" in told.seen


def test_a_notice_keeps_its_begin_and_a_new_lag_is_no_change() -> None:
    held = Notices()
    assert held.take("c1", notices(P, LAGS, R2), at(1)) == {R1.key}
    assert held.take("c1", notices(P, a_replica(1, lag=60), R2), at(2)) == set()
    (told,) = held.all()
    assert (told.detect_time, told.seen) == (at(1), "it is 60 s behind db0:3306")
    assert held.of(R1.key) == (told,)
    assert held.take("c1", notices(P, R1, R2), at(3)) == {R1.key}
    assert not list(held.all())
    assert held.of(R1.key) == ()


def test_notice_is_sent_again_with_another_cause_and_survives_a_move_to_another_cluster() -> None:
    held = Notices()
    (notice,) = notices(P, LAGS, R2)
    held.take("c1", [replace(notice, cluster_id="c1")], at(1))
    assert held.take("c1", [replace(notice, cluster_id="c1", seen="another cause")], at(2)) == {R1.key}
    held.take("c2", [replace(notice, cluster_id="c2")], at(3))
    held.take("c1", [], at(3))
    assert held.of(R1.key) == tuple(held.all()) != ()


def test_every_kind_is_rated_and_the_first_are_critical() -> None:
    by_severity = [PROBLEMS[kind].severity for kind in NOTICES]
    assert by_severity == sorted(by_severity, reverse=True)
    assert by_severity.count(Severity.CRITICAL) == 6


def test_each_problem_has_one_code() -> None:
    assert len({problem.code for problem in CATALOGUE}) == len(CATALOGUE)
    assert [code_for(kind.orchestrator_code) for kind in RULE_KINDS] == [PROBLEMS[kind].code for kind in RULE_KINDS]


@pytest.mark.parametrize(
    ("log", "without_policy", "remedy"),
    [
        ({"has_closed_log": True}, True, "error log"),
        ({"log_bin": False}, True, "set log_bin"),
        ({"log_filters": "binlog_do_db = shop"}, False, "remove the filter"),
        ({"has_unread_log": True}, False, "privileges"),
    ],
)
def test_primary_with_an_incomplete_binary_log_is_reported(log: dict, without_policy: bool, remedy: str) -> None:
    primary, strict = replace(P, **log), replace(AROUND, durability=Durability.STRICT)
    (notice,) = (notice for notice in notices(primary, R1, context=strict) if notice.kind is K.UNLOGGED_WRITES)
    assert remedy in str(notice.advice)
    assert (K.UNLOGGED_WRITES in found(primary, R1)) is without_policy
    assert K.UNLOGGED_WRITES not in found(primary, context=strict), (
        "a single server has no replica that could miss them"
    )
