"""Each condition of a rewind."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.cluster.classify import needs_row_check
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.record import ClusterRecord, MemberRecord
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions
from services.recovery.core.safety.rewind import why_no_rewind, why_tail_stays
from services.shared.registry.policy import Policy
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState, ServerSettings
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    PROCESS,
    SEMI_SYNC,
    UNREADABLE,
    P,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    replica,
    uuid,
)

WAITS = replace(SEMI_SYNC, wait_point="AFTER_SYNC")
FLUSHES = ServerSettings(sync_binlog=1, flush_log_at_commit=1)
BOUND = AcknowledgedTransactions(
    AcknowledgedState.BOUNDED, gtids(100), NOW + timedelta(days=1), log_position=BinlogPosition("binlog.000001", 4)
)
OLD, NEW, OTHER = (
    primary(semi_sync=WAITS, settings=FLUSHES),
    replica("a", read_only=False, channels=()),
    replica("b", source=key("a")),
)
MARIADB: dict[str, Any] = {
    "old": mariadb_primary(semi_sync=WAITS, settings=FLUSHES),
    "new": mariadb_replica(
        "a",
        read_only=False,
        channels=(),
        executed_gtid_set="0-99-200",
        mariadb_gtid_state=MariadbGtidState(binlog_state="0-1-100,0-99-200"),
    ),
    "other": mariadb_replica("b", source=key("a"), executed_gtid_set="0-99-200", received_gtid_set="0-99-200"),
    "acknowledged": replace(BOUND, gtid_set="0-1-100"),
    "tail": "0-1-101-102",
}


def objection(
    old: Instance = OLD,
    new: Instance = NEW,
    other: Instance = OTHER,
    tail: str = f"{uuid(1)}:101-102",
    other_role: Role = Role.REPLICA,
    policy: Policy | None = None,
    **facts: Any,
) -> str:
    members = (
        MemberRecord(old.server_uuid, P, **{"role": Role.DEPOSED, "acknowledged": BOUND, **facts}),
        MemberRecord(new.server_uuid, new.key, Role.PRIMARY, PROCESS),
        MemberRecord(other.server_uuid, other.key, other_role, PROCESS),
    )
    record = ClusterRecord(CLUSTER, "shop", new.key, new.server_uuid, 2, members=members)
    cluster = Cluster(CLUSTER, record, TopologySnapshot().with_instances((old, new, other)))
    member = cluster.members[0]
    return why_no_rewind(member, policy or Policy(), NOW) or why_tail_stays(member, cluster, tail)


@pytest.mark.parametrize("facts", [{}, MARIADB, {"other": replace(OTHER, reading=UNREADABLE)}])
def test_an_unacknowledged_tail_that_no_member_has_may_be_cut(facts: dict[str, Any]) -> None:
    assert objection(**facts) == ""


OBJECTIONS: dict[str, dict[str, Any]] = {
    "has the role `fenced`": {"role": Role.FENCED},
    "switched off": {"policy": Policy(rewind=False)},
    "has not proven": {"acknowledged": None},
    "has not proven by semi-sync": {"acknowledged": replace(BOUND, until_time=None)},
    "not proven by semi-sync": {"acknowledged": replace(BOUND, log_position=None)},
    "may have timed out": {"acknowledged": replace(BOUND, until_time=NOW)},
    "history is not known": {"forked": True},
    "not AFTER_SYNC": {"old": replace(OLD, semi_sync=replace(WAITS, wait_point="AFTER_COMMIT"))},
    "encrypted": {"old": replace(OLD, settings=replace(FLUSHES, binlog_encryption=True))},
    "flush each commit": {"old": replace(OLD, settings=replace(FLUSHES, flush_log_at_commit=2))},
    "seen not to wait": {"old": replace(OLD, semi_sync=replace(WAITS, source_enabled=False))},
    "with a fence": {"old": replace(OLD, read_only=True)},
    "a fence that completes": {**MARIADB, "old": replace(MARIADB["old"], tx_read_only=True)},
    "seen to have committed": {"old": replace(OLD, executed_gtid_set=gtids(101))},
    "8.0.17": {"old": replace(OLD, version="8.0.16")},
    "binlog_format": {**MARIADB, "old": replace(MARIADB["old"], binlog_format="MIXED")},
    "no confirmed primary": {"new": replace(NEW, read_only=True)},
    "confirmed primary": {"new": replace(NEW, process=PROCESS + 60)},
    "may have acknowledged": {"acknowledged": replace(BOUND, gtid_set=gtids(101))},
    "all that it may have acknowledged": {**MARIADB, "acknowledged": replace(BOUND, gtid_set="0-1-101")},
    "only it has": {"tail": f"{uuid(1)}:100-102"},
    "that only it has": {**MARIADB, "tail": "0-1-100-102"},
    "has not named": {"tail": "?"},
    "another rewind": {"rewound": f"{uuid(1)}:103"},
    "does not respond": {"other": replica("b", reading=UNREADABLE), "other_role": Role.LEFT},
    "has received some": {"other": replica("b", 101, executed=100)},
    "received some of 0-1": {**MARIADB, "other": mariadb_replica("b", 101, executed=100)},
}


@pytest.mark.parametrize(("reason", "facts"), OBJECTIONS.items(), ids=OBJECTIONS)
def test_in_doubt_the_tail_stays(reason: str, facts: dict[str, Any]) -> None:
    assert reason in objection(**facts)


def test_only_mariadb_needs_a_check_of_its_rows_and_no_copy_does() -> None:
    record = MemberRecord(uuid(1), P, Role.DEPOSED, rewound="0-1-101")
    assert needs_row_check(record, mariadb_primary())
    assert needs_row_check(replace(record, role=Role.DIVERGED), mariadb_primary())
    assert not needs_row_check(record.with_data_of_primary(), mariadb_primary())
    assert not needs_row_check(record, primary())
