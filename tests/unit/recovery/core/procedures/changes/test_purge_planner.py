"""Which binary logs a purge deletes: on request, and by the policy."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.binary_logs import LogDisk, LogFile, RunningCopy
from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRequest
from services.recovery.core.model.operations import PurgeBinaryLogs
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.procedures.changes.context import ChangeContext, ServerDetails
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.changes.purge_policy import estimate_growth
from services.recovery.core.procedures.repair.batches import count_batch_files
from services.shared.registry.policy import Policy
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.topologies import (
    READ,
    UNREADABLE,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    uuid,
    with_facts,
)

GIB = 1 << 30
P, A = primary(reading=READ), replica("a", io_state=ThreadState.ON)
LOGS = tuple(LogFile(f"log.{number}", GIB, gtids(10 * number)) for number in range(1, 11))
"""`log.N` begins after transaction 10 N."""
BY_DISK = Policy(purge_logs_older_than=timedelta(hours=1))
NEEDED = ChangeRefusal.LOG_NEEDED


def at(applied: int, **facts: Any) -> Instance:
    return replica("b", executed=applied, **{"io_state": ThreadState.ON, **facts})


def down_at(applied: int) -> Instance:
    return at(applied, reading=UNREADABLE)


def planned(
    *servers: Instance,
    of: str = "p",
    logs: tuple[LogFile, ...] = LOGS,
    record: ClusterRecord | None = None,
    copy: RunningCopy | None = None,
    **request: Any,
) -> ChangePlan:
    cluster = cluster_of(*servers, record=record or record_of(*servers))
    purge = ChangeRequest(ChangeKind.PURGE_BINARY_LOGS, key(of), **request)
    return plan_change(ChangeContext(cluster, purge, ServerDetails(binary_logs=logs), copy=copy))


def kept_from(plan: ChangePlan) -> str | ChangeRefusal:
    return plan.refusal or plan.steps[0].get_operations(PurgeBinaryLogs)[-1].oldest_kept


def disk(free_percent: int, **facts: int) -> dict[str, Any]:
    return {"retention": BY_DISK, "log_disk": LogDisk("/data", 20 * GIB, free_percent, **facts)}


def by_file(file: str, **facts: Any) -> Instance:
    return at(100, gtid_positioning=False, executed_position=BinlogPosition(file, 4), **facts)


STRANGER = replace(P, reported_replicas=(key("stranger"),))
TOOL = replace(STRANGER, replica_reports=(ReportedReplica(key("stranger"), log_reader=True),))
NEIGHBOUR = replace(TOOL, replica_reports=(*TOOL.replica_reports, ReportedReplica(key("stranger"), server_id=99)))
ERRANT = tuple(replace(log, earlier_gtids=f"{log.earlier_gtids},{A.server_uuid}:1") for log in LOGS)
YOUNG = (*LOGS[:2], *(replace(log, is_recent=True) for log in LOGS[2:]))
GIVEN_UP = with_facts(record_of(P, at(5)), at(5), is_given_up=True)
REQUESTS = {
    "all have everything": (planned(P, A), "log.10"),
    "a replica has not applied its relay log": (planned(P, at(45)), "log.4"),
    "it is exactly at the start of a file": (planned(P, at(50)), "log.5"),
    "it is down": (planned(P, down_at(45)), "log.4"),
    "a sibling is down": (planned(P, A, down_at(45), of="a"), "log.4"),
    "a named file is newer than its need": (planned(P, A, down_at(45), of="a", oldest_log="log.5"), NEEDED),
    "a named file is older": (planned(P, at(45), oldest_log="log.2"), "log.2"),
    "no such file": (planned(P, oldest_log="x"), ChangeRefusal.UNKNOWN_LOG),
    "a member was never read": (planned(P, record=record_of(P, A)), NEEDED),
    "the GTIDs of the files were not read": (planned(P, A, logs=(LogFile("log.1"), LogFile("log.2"))), NEEDED),
    "an old reading proves no stranding": (planned(P, down_at(5)), NEEDED),
    "it was given up": (planned(P, down_at(5), record=GIVEN_UP), "log.10"),
    "it was given up by another server": (planned(P, down_at(45), record=GIVEN_UP), "log.4"),
    "it responds and is stranded": (planned(P, at(5, io_state=ThreadState.OFF)), "log.10"),
    "a copy needs what its donor lacked": (planned(P, down_at(15), copy=RunningCopy(key("b"), gtids(65))), "log.6"),
    "and the file that ends there": (planned(P, down_at(15), copy=RunningCopy(key("b"), gtids(60))), "log.5"),
    "a copy to a new server": (planned(P, A, copy=RunningCopy(key("new"), gtids(65))), "log.6"),
    "a hook may restore any backup": (planned(P, at(100), copy=RunningCopy(key("b"))), NEEDED),
    "errant transactions": (planned(P, A, of="a", logs=(*LOGS[:3], *ERRANT[3:])), "log.3"),
    "purged errant transactions": (planned(P, A, down_at(45), of="a", logs=ERRANT), "log.4"),
    "a replica by position": (planned(P, by_file("log.2")), "log.2"),
    "it is detached": (planned(P, by_file("log.2", source=key("//p"), cluster_id="b"), record=record_of(P)), "log.2"),
    "its position is unknown": (planned(P, at(100, gtid_positioning=False)), NEEDED),
    "a sibling is down, without GTIDs": (planned(P, replace(A, gtid_mode="OFF"), down_at(100), of="a"), NEEDED),
    "an unknown replica": (planned(STRANGER), NEEDED),
    "an unknown replica at the address of a tool": (planned(NEIGHBOUR), NEEDED),
    "a tool, whose file the server keeps": (planned(TOOL), "log.10"),
    "the minimum age": (planned(P, A, logs=YOUNG), "log.3"),
    "a named file overrides that": (planned(P, A, logs=YOUNG, oldest_log="log.9"), "log.9"),
}


@pytest.mark.parametrize(("plan", "expected"), REQUESTS.values(), ids=REQUESTS)
def test_request_keeps_what_a_server_needs(plan: ChangePlan, expected: object) -> None:
    assert (kept_from(plan), plan.given_up) == (expected, ())


NOTHING = ChangeRefusal.NOTHING_TO_DO
SMALL = tuple(replace(log, size_bytes=GIB // 100) for log in LOGS)
BY_POLICY = {
    "enough space": (planned(P, A, **disk(20)), NOTHING, False),
    "a low disk, and no more than it needs": (planned(P, A, **disk(15)), "log.4", False),
    "fast growth": (planned(P, A, **disk(25, growth_bytes=2 * GIB)), "log.4", False),
    "the backlog of a replica": (planned(P, A, of="a", **disk(50, backlog_bytes=12 * GIB)), "log.9", False),
    "a disk full of data": (planned(P, A, logs=SMALL, **disk(4)), NOTHING, False),
    "that costs no replica either": (planned(P, down_at(15), logs=SMALL, **disk(1)), NOTHING, False),
    "an absent replica": (planned(P, down_at(15), **disk(5)), NOTHING, False),
    "nearly full": (planned(P, down_at(15), **disk(4)), "log.7", True),
    "about to be nearly full": (planned(P, down_at(15), **disk(9, growth_bytes=GIB)), "log.7", True),
    "a safe purge that the growth uses up": (
        planned(P, down_at(25), logs=LOGS[:4], **disk(10, growth_bytes=5 * GIB // 2)),
        "log.4",
        True,
    ),
    "growth beyond the free space": (
        planned(P, down_at(15), logs=LOGS[:2], **disk(10, growth_bytes=3 * GIB)),
        "log.2",
        True,
    ),
    "slow growth on a disk full of data": (
        planned(P, down_at(15), logs=SMALL, **disk(2, growth_bytes=GIB // 100)),
        NOTHING,
        False,
    ),
    "growth that leaves enough": (planned(P, down_at(15), **disk(15, growth_bytes=GIB)), NOTHING, False),
    "growth and a replica that only lags": (planned(P, at(15), **disk(10, growth_bytes=3 * GIB)), NOTHING, False),
    "a safe purge is enough for now": (planned(P, down_at(25), **disk(4)), "log.2", False),
    "a copy on a low disk": (planned(P, at(100), copy=RunningCopy(key("b")), **disk(10)), NOTHING, False),
    "a copy on a nearly full one": (planned(P, at(100), copy=RunningCopy(key("b")), **disk(4)), "log.7", True),
    "a replica that only lags": (planned(P, at(15), **disk(1)), NOTHING, False),
    "the minimum age is never violated": (planned(P, down_at(15), logs=YOUNG, **disk(1)), "log.3", True),
    "errant transactions are never given up": (
        planned(replace(P, reading=UNREADABLE), A, of="a", logs=(LOGS[0], *ERRANT[1:]), **disk(1)),
        NOTHING,
        False,
    ),
    "within the size": (planned(P, A, retention=Policy(max_log_size=10 * GIB)), NOTHING, False),
    "above the size": (planned(P, A, retention=Policy(max_log_size=8 * GIB)), "log.5", False),
    "the size gives up no replica": (planned(P, down_at(15), retention=Policy(max_log_size=GIB)), NOTHING, False),
}


@pytest.mark.parametrize(("plan", "expected", "gives_up"), BY_POLICY.values(), ids=BY_POLICY)
def test_policy_purges_what_helps(plan: ChangePlan, expected: object, gives_up: bool) -> None:
    assert (kept_from(plan), plan.given_up) == (expected, (key("b"),) * gives_up)


GROWTH = {
    "the first listing": ([(0, LOGS)], 0),
    "a slow and steady rate": ([(0, LOGS[:1]), (60, LOGS[:7])], GIB),
    "a batch job after an idle minute": ([(0, LOGS[:1]), (60, LOGS[:2]), (68, LOGS[:8])], 6 * GIB),
    "a purge in between": ([(0, LOGS[:4]), (4, LOGS[:6]), (8, LOGS[5:8])], 4 * GIB),
    "the current file grows": ([(0, SMALL[:1]), (5, LOGS[:1])], GIB - GIB // 100),
}


@pytest.mark.parametrize(("listings", "expected"), GROWTH.values(), ids=GROWTH)
def test_growth_is_what_the_last_seconds_have_logged(
    listings: list[tuple[float, tuple[LogFile, ...]]], expected: int
) -> None:
    assert estimate_growth(listings) == expected


@pytest.mark.parametrize(
    ("writer", "expected"), [(uuid(77), "log.4"), (A.server_uuid, NEEDED)], ids=["other", "errant"]
)
def test_members_need_nothing_that_a_replica_has_from_another_cluster(writer: str, expected: object) -> None:
    extra = f"{writer}:1"
    other_channel = replace(A.channels[0], name="crm", source=key("crm"), received_gtid_set="")
    reports = replace(A, channels=(*A.channels, other_channel), executed_gtid_set=f"{A.executed_gtid_set},{extra}")
    logs = (LOGS[0], *(replace(log, earlier_gtids=f"{log.earlier_gtids},{extra}") for log in LOGS[1:]))

    assert kept_from(planned(P, reports, down_at(45), of="a", logs=logs)) == expected


def test_mariadb_members_need_no_domain_of_another_cluster() -> None:
    member = mariadb_replica("a")
    other_channel = replace(member.channels[0], name="crm", source=key("crm"))
    reports = replace(member, channels=(*member.channels, other_channel), executed_gtid_set="0-1-100,1-9-5")
    logs = (LogFile("log.1", GIB, ""), LogFile("log.2", GIB, "0-1-20,1-9-5"))

    assert kept_from(planned(mariadb_primary(reading=READ), reports, of="a", logs=logs)) == "log.2"


def test_own_writes_do_not_advance_a_mariadb_member() -> None:
    source = mariadb_primary(reading=READ)
    logs = tuple(LogFile(f"log.{number}", GIB, f"0-1-{10 * number}") for number in range(1, 11))
    member = mariadb_replica("b", reading=UNREADABLE)
    member = replace(
        member, executed_gtid_set=f"0-{member.server_id}-75", mariadb_gtid_state=MariadbGtidState("0-1-45")
    )
    assert kept_from(planned(source, member, logs=logs)) == "log.4"

    former = replace(member, channels=())
    record = with_facts(record_of(source, deposed=former), former, position="0-1-35")
    assert kept_from(planned(source, former, logs=logs, record=record)) == "log.3"


def mariadb_at(server: Instance, state: str, **facts: Any) -> Instance:
    """Return a server whose binary log has a state; its position is the last entry."""
    gtid_state = MariadbGtidState(binlog_state=state)
    return replace(server, executed_gtid_set=state.rpartition(",")[2], mariadb_gtid_state=gtid_state, **facts)


OWN = mariadb_replica("a").server_id


@pytest.mark.parametrize(
    ("role", "heads", "on_primary", "expected"),
    [
        pytest.param("diverged", ["", f"0-{OWN}-90", f"0-{OWN}-500"], f"0-{OWN}-100,0-1-900", "log.2", id="lost"),
        pytest.param("deposed", ["", "0-7-90", f"0-7-90,0-{OWN}-95"], "0-7-90,0-1-900", "log.2", id="all it wrote"),
        pytest.param("left", ["", "0-7-90", "0-7-500"], "0-7-100,0-1-900", "log.2", id="received from the old primary"),
        pytest.param("diverged", [f"0-{OWN}-200", f"0-{OWN}-500"], f"0-{OWN}-100,0-1-900", NEEDED, id="partly purged"),
        pytest.param("diverged", [f"0-{OWN}-200", f"0-{OWN}-200,0-1-800"], f"0-{OWN}-9,0-1-900", "log.2", id="purged"),
        pytest.param("replica", ["", f"0-{OWN}-100,0-1-800"], f"0-{OWN}-100,0-1-900", "log.2", id="same history"),
        pytest.param("replica", ["", "0-7-100,0-1-800"], "0-1-900", "log.2", id="the primary is from a backup"),
    ],
)
def test_higher_sequence_number_of_a_mariadb_primary_permits_no_purge(
    role: str, heads: list[str], on_primary: str, expected: object
) -> None:
    source = mariadb_at(mariadb_primary(reading=READ), on_primary)
    server = mariadb_at(mariadb_replica("a"), heads[-1])
    logs = tuple(LogFile(f"log.{number}", GIB, head) for number, head in enumerate(heads, start=1))
    plan = planned(source, server, of="a", logs=logs, record=record_of(source, **{role: server}))
    assert kept_from(plan) == expected


def test_large_purge_is_sent_in_parts() -> None:
    assert planned(P, at(65)).steps[0].statements == tuple(f"PURGE BINARY LOGS TO 'log.{end}'" for end in (3, 5, 6))


@pytest.mark.parametrize(
    ("file_count", "free_mib", "expected"),
    [(10, 300, 0), (10, 299, 9), (10, 100, 3), (10, 5, 1), (1, 5, 0), (1000, 4096, 0), (0, 0, 0)],
)
def test_batch_takes_a_third_of_the_free_space(file_count: int, free_mib: int, expected: int) -> None:
    assert count_batch_files([LogFile("log", 10 << 20)] * file_count, free_mib << 20) == expected
