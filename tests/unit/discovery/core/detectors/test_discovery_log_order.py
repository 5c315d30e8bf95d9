"""The binary log of a MariaDB primary shows whether it has the last writes of its predecessor before its own."""

from copy import replace

import pytest

from services.discovery.core.detectors.log_order import (
    select_first_events,
    with_last_state_before_writes,
    with_state_before_writes,
)
from services.shared.mysql.extra_transactions import would_skip
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import MariadbGtidState


def server(server_id: int, state: str) -> Instance:
    position = state.rpartition(",")[2]
    return Instance(
        InstanceKey(f"db{server_id}", 3306),
        server_id=server_id,
        process=1,
        executed_gtid_set=position,
        binlog_gtid_position=position,
        binlog_position=BinlogPosition("binlog.000002", 4000),
        mariadb_gtid_state=MariadbGtidState("", state),
    )


PRIMARY = server(2, "0-1-12,0-2-20")


@pytest.mark.parametrize(
    ("earlier", "logged", "skips"),
    [
        pytest.param("0-1-10", "0-1-11 7-9-5 0-1-12 0-2-13", False, id="in order"),
        pytest.param("0-1-12", "0-2-13", False, id="in an earlier file"),
        pytest.param("0-1-10", "0-1-11 0-2-12 0-1-12", True, id="own write first"),
        pytest.param("0-1-10,0-2-11", "0-1-11 0-1-12 0-2-13", True, id="own write before the restart"),
        pytest.param("0-1-10", "0-3-11 0-1-11 0-1-12 0-2-13", True, id="third writer"),
        pytest.param("0-1-10", "0-1-11", True, id="list ends too early"),
    ],
)
def test_replica_with_the_last_write_of_the_former_primary_skips(earlier: str, logged: str, skips: bool) -> None:
    events = [
        {"Event_type": "Gtid_list", "Info": f"[{earlier}]"},
        *({"Event_type": "Gtid", "Info": f"BEGIN GTID {gtid}"} for gtid in logged.split()),
    ]
    primary = with_state_before_writes(PRIMARY, PRIMARY, events)

    assert would_skip(server(4, "0-1-12"), primary, server(1, "0-1-12"), "0-1-10") is skips


def test_log_is_read_once_in_each_process() -> None:
    read = with_state_before_writes(PRIMARY, PRIMARY, ())
    restarted = replace(read, process=2)

    assert select_first_events(PRIMARY, PRIMARY).startswith("SHOW BINLOG EVENTS IN 'binlog.000002' LIMIT")
    assert not select_first_events(read, read)
    assert select_first_events(read, restarted)
    assert with_state_before_writes(read, restarted, None).state_before_writes is None


@pytest.mark.parametrize(
    "primary",
    [
        pytest.param(server(2, "0-1-12"), id="has not written"),
        pytest.param(server(2, "7-9-5,0-2-20"), id="no predecessor"),
        pytest.param(replace(PRIMARY, binlog_position=BinlogPosition("binlog.000002", 1 << 30)), id="long file"),
    ],
)
def test_log_is_not_read(primary: Instance) -> None:
    assert not select_first_events(primary, primary)


@pytest.mark.parametrize(("last", "skips"), [("0-1-12", False), ("0-1-11", True), ("0-2-11,0-1-12", True)])
def test_without_tls_the_last_reading_replaces_the_list_of_events(last: str, skips: bool) -> None:
    primary = with_last_state_before_writes(server(2, last), PRIMARY)
    assert would_skip(server(3, "0-1-12"), primary, server(1, "0-1-12"), "0-1-10") is skips
    assert with_last_state_before_writes(replace(server(2, last), process=2), PRIMARY).state_before_writes is None
