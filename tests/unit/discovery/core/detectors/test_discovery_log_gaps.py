"""A gap in the binary log of a MariaDB replica shows a skip whose other traces a restart has erased."""

from __future__ import annotations

from dataclasses import replace

import pytest

from services.discovery.core.detectors.log_gaps import LogGaps, has_gap, select_around_restart
from services.discovery.core.probes.replica_reports import Rows
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import MariadbGtidState, ServerSettings

OLD = Instance(
    InstanceKey("db2", 3306),
    process=1,
    read_only=True,
    log_replica_updates=True,
    channels=(ReplicationChannel(InstanceKey("db1", 3306)),),
    settings=ServerSettings(sync_binlog=1),
    binlog_position=BinlogPosition("binlog.000002", 4000),
    mariadb_gtid_state=MariadbGtidState("0-1-10", "0-1-10"),
)
NEW = replace(OLD, process=2, binlog_position=BinlogPosition("binlog.000003", 400))


def events(gtids: str) -> Rows:
    return [{"Event_type": "Gtid", "Info": f"BEGIN GTID {gtid}"} for gtid in gtids.split()]


def head(earlier: str, gtids: str = "") -> Rows:
    return [{"Event_type": "Gtid_list", "Info": f"[{earlier}]"}, *events(gtids)]


def at(position: str) -> Instance:
    return replace(NEW, mariadb_gtid_state=MariadbGtidState(position, position))


@pytest.mark.parametrize(
    ("tail", "current", "applied", "expected"),
    [
        pytest.param("", head("0-1-10"), "0-1-10", False, id="idle"),
        pytest.param("0-1-11 0-1-12", head("0-1-12", "0-1-13"), "0-1-20", False, id="complete"),
        pytest.param("0-1-11 7-9-50 0-3-12", head("0-1-11,0-3-12,7-9-50"), "0-3-12,7-9-50", False, id="other writers"),
        pytest.param("0-1-8 0-1-10 0-1-11", head("0-1-11"), "0-1-11", False, id="before the last probe"),
        pytest.param("0-1-11 0-1-13", head("0-1-13"), "0-1-13", True, id="in the middle"),
        pytest.param("0-1-12", head("0-1-12"), "0-1-12", True, id="the first"),
        pytest.param("0-1-11", head("0-1-11"), "0-1-12", True, id="the last"),
        pytest.param("0-1-11", head("0-1-11", "0-1-13"), "0-1-13", True, id="the last, and it has continued"),
        pytest.param("0-1-11", head("0-1-90"), "0-1-90", False, id="an incomplete list"),
        pytest.param("", head(""), "0-1-90", False, id="rebuilt"),
    ],
)
def test_gap_is_found(tail: str, current: Rows, applied: str, expected: bool) -> None:
    assert has_gap(OLD, at(applied), events(tail), current) is expected


def test_lost_end_of_an_unsynced_log_is_no_gap() -> None:
    unsynced = replace(OLD, settings=ServerSettings(sync_binlog=0))
    assert not has_gap(unsynced, at("0-1-15"), events("0-1-11"), head("0-1-11"))


def test_log_is_listed_once_from_the_probe_before_the_last() -> None:
    gaps, earlier = LogGaps(), BinlogPosition("binlog.000002", 1000)
    gaps.with_skip_trace(replace(OLD, binlog_position=earlier))
    gaps.with_skip_trace(OLD)
    assert [gaps.take_start(OLD, reading) for reading in (OLD, NEW, NEW)] == [None, earlier, None]


@pytest.mark.parametrize(("size", "is_listed"), [(4000, True), (3999, False), (1 << 30, False)])
def test_truncated_or_long_log_is_not_listed(size: int, is_listed: bool) -> None:
    logs = [{"Log_name": "binlog.000002", "File_size": size}]
    assert bool(select_around_restart(BinlogPosition("binlog.000002", 4000), NEW, logs)) is is_listed


def test_trace_stays_until_the_next_restart() -> None:
    gaps = LogGaps()
    gaps.record_gap(OLD, at("0-1-12"), events("0-1-12"), head("0-1-12"))
    readings = NEW, NEW, replace(NEW, skip_trace="2/1"), replace(NEW, process=3)
    assert [gaps.with_skip_trace(reading).skip_trace for reading in readings] == ["2/gap", "2/gap", "2/1", ""]
