"""A replica is marked only for transactions that its applier has passed, and that it still lacks later."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from services.discovery.core.detectors.missed_transactions import MissedTransactions
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, MariadbGtidState

NOW, UUID, END = datetime(2026, 1, 1, tzinfo=UTC), "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa", BinlogPosition("b.2", 900)
SOURCE = Instance(
    InstanceKey("p", 3306),
    server_uuid=UUID,
    flavor=Flavor.MYSQL,
    executed_gtid_set=f"{UUID}:1-9",
    binlog_position=END,
    binlog_position_time=NOW,
    gtid_read_time=NOW,
)
CHANNEL = ReplicationChannel(
    SOURCE.key,
    source_uuid=UUID,
    io_state=ThreadState.ON,
    sql_state=ThreadState.ON,
    gtid_positioning=True,
    executed_position=END,
)


def replica(numbers: str, **of_channel) -> Instance:
    channels = (replace(CHANNEL, **of_channel),)
    return Instance(
        InstanceKey("r", 3306), flavor=Flavor.MYSQL, executed_gtid_set=f"{UUID}:{numbers}", channels=channels
    )


def marks(*readings: tuple[Instance, Instance]) -> list[bool]:
    detector, marked = MissedTransactions(), []
    for minute, (server, source) in enumerate(readings):
        detector.record_reading(server, source, NOW + timedelta(minutes=minute))
        marked.append(detector.get_shortfall(server.key) is not None)
    return marked


def test_gap_counts_until_it_is_filled_although_later_transactions_arrive() -> None:
    assert marks(*((replica(numbers), SOURCE) for numbers in ("1-5", "1-5:7-9", "1-9"))) == [False, True, False]


def test_transactions_applied_during_a_probe_are_no_gap() -> None:
    assert marks((replica("1-5"), SOURCE), (replica("1-9"), SOURCE)) == [False, False]


def test_gap_ends_when_the_source_lacks_the_transactions_too() -> None:
    behind, successor = replica("1-5"), replace(SOURCE, executed_gtid_set=f"{UUID}:1-5")
    assert marks((behind, SOURCE), (behind, SOURCE), (behind, successor)) == [False, True, False]


@pytest.mark.parametrize(
    ("behind", "source"),
    [
        pytest.param(replica("1-5", executed_position=BinlogPosition("b.2", 400)), SOURCE, id="lags"),
        pytest.param(replica("1-5", executed_position=BinlogPosition("b.7", 4)), SOURCE, id="another-log"),
        pytest.param(replica("1-5", gtid_positioning=False), SOURCE, id="by-position"),
        pytest.param(
            replica("1-5"), replace(SOURCE, binlog_position_time=NOW - timedelta(seconds=3)), id="old-position"
        ),
    ],
)
def test_replica_that_has_not_passed_the_transactions_is_not_marked(behind: Instance, source: Instance) -> None:
    assert marks((behind, source), (behind, source)) == [False, False]


@pytest.mark.parametrize(
    ("id_above_source", "own_log", "is_marked"),
    [
        pytest.param(77, "", True, id="twin"),
        pytest.param(78, "", False, id="copy-of-a-former-primary"),
        pytest.param(77, "0-77-3", False, id="read-only-co-primary"),
    ],
)
def test_mariadb_replica_misses_what_its_twin_writes(id_above_source: int, own_log: str, is_marked: bool) -> None:
    facts = {"flavor": Flavor.MARIADB, "executed_gtid_set": "0-77-3", "read_only": True, "log_replica_updates": True}
    above = ReplicationChannel(InstanceKey("top", 3306), source_server_id=id_above_source)
    source = replace(SOURCE, **facts, channels=(above,), mariadb_gtid_state=MariadbGtidState("0-77-3", "0-77-3"))
    server = replace(replica("1"), **facts, server_id=77, mariadb_gtid_state=MariadbGtidState("0-77-3", own_log))
    assert marks((server, source), (server, source)) == [False, is_marked]


def test_mark_outlasts_a_new_server_id_for_a_while_and_names_the_former_one() -> None:
    facts = {"flavor": Flavor.MARIADB, "executed_gtid_set": "0-77-3", "read_only": True, "log_replica_updates": True}
    above = ReplicationChannel(InstanceKey("top", 3306), source_server_id=77)
    source = replace(SOURCE, **facts, channels=(above,), mariadb_gtid_state=MariadbGtidState("0-77-3", "0-77-3"))
    twin = replace(replica("1"), **facts, server_id=77, mariadb_gtid_state=MariadbGtidState("0-77-3", ""))
    detector, subjects = MissedTransactions(), []
    for second, server_id in ((0, 77), (5, 77), (6, 78), (30, 78), (40, 78)):
        detector.record_reading(replace(twin, server_id=server_id), source, NOW + timedelta(seconds=second))
        shortfall = detector.get_shortfall(twin.key)
        subjects.append(shortfall and shortfall.subject)
    assert subjects == [None, "", "77", "77", None]
