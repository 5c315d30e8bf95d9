"""When a read-only server counts as a writer."""

from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import pytest

from services.discovery.core.detectors.read_only_writes import ReadOnlyWrites
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import MariadbGtidState

INSERT: Final = [{"Server_id": 1, "Event_type": "Write_rows_v1", "Info": ""}]
FLUSH: Final = [{"Server_id": 1, "Event_type": "Query", "Info": "FLUSH TABLES"}]
REPLICATED: Final = [{"Server_id": 2, "Event_type": "Write_rows_v1", "Info": ""}]
SERVER: Final = Instance(
    InstanceKey("db", 3306),
    server_uuid="a",
    server_id=1,
    read_only=True,
    binlog_position=BinlogPosition("binlog.000001", 4),
    reading=Reading(last_check_valid=True),
)


def mariadb(own: int, replicated: int = 1, **settings: Any) -> Instance:
    return replace(SERVER, mariadb_gtid_state=MariadbGtidState("", f"0-1-{own},0-2-{replicated}"), **settings)


def mysql(own: int, replicated: int = 1, **settings: Any) -> Instance:
    return replace(SERVER, gtid_mode="ON", executed_gtid_set=f"a:1-{own},b:1-{replicated}", **settings)


@pytest.mark.parametrize(
    ("readings", "events", "expected"),
    [
        pytest.param([mariadb(1), mariadb(2), mariadb(2), mariadb(2)], INSERT, "-ww-", id="until-it-stands-still"),
        pytest.param([mariadb(1), mariadb(1, 2)], INSERT, "--", id="replication"),
        pytest.param([mariadb(1), mariadb(2), mariadb(3)], FLUSH + REPLICATED, "---", id="backup"),
        pytest.param([mariadb(1), mariadb(2), mariadb(3)], REPLICATED * 100, "--w", id="busy-replica"),
        pytest.param([mariadb(1, read_only=False), mariadb(2), mariadb(2)], INSERT, "w--", id="demoted"),
        pytest.param([mariadb(1), mariadb(2), mariadb(3, tx_read_only=True)], INSERT, "-w-", id="fenced"),
        pytest.param([mariadb(1, tx_read_only=True), mariadb(2, tx_read_only=True)], INSERT, "-w", id="fence-ignored"),
        pytest.param([mysql(1), mysql(1, 2), mysql(2, 2), mysql(3, super_read_only=True)], INSERT, "--w-", id="mysql"),
    ],
)
def test_server_takes_writes_while_clients_advance_its_own_position(
    readings: list[Instance], events: list[dict[str, Any]], expected: str
) -> None:
    writes, start, states = ReadOnlyWrites(), datetime(2026, 1, 1, tzinfo=UTC), ""
    for second, reading in enumerate(readings):
        rows = events if writes.select_events(reading) else ()
        instance = writes.with_write_time(reading, rows, start + timedelta(seconds=second))
        states += "w" if instance.takes_writes else "-"
        assert instance.leads is not reading.read_only
    assert states == expected
