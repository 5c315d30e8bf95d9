"""The history keeps the highest lag and the average write rate of each minute, and never invents a zero."""

from copy import replace
from datetime import UTC, datetime, timedelta

from services.recovery.health.history import ClusterHistory, MinuteSeries
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
PRIMARY = InstanceKey("db1", 3306)


def test_minute_has_its_highest_value_and_unknown_minutes_have_none() -> None:
    series = MinuteSeries(24 * 60)
    for after_s, value in ((0, 1), (10, 7), (20, 1), (60, None), (180, 0)):
        series.record(NOON + after_s * SECOND, value)
    assert list(series.samples()) == [(NOON, 7), (NOON + 3 * MINUTE, 0)]

    series.record(NOON + timedelta(days=1), None)
    assert list(series.samples()) == [(NOON + 3 * MINUTE, 0)]


def replica(host: str, lag_s: int, delay_s: int = 0) -> Instance:
    channel = ReplicationChannel(source=PRIMARY, lag=lag_s * SECOND, sql_delay=delay_s * SECOND)
    return Instance(InstanceKey(host, 3306), channels=(channel,), reading=Reading(last_check_valid=True))


def test_each_replica_has_its_lag_beyond_its_delay_until_it_leaves() -> None:
    history, db2, db3 = ClusterHistory(), replica("db2", 5), replica("db3", 3602, delay_s=3600)
    history.record(NOON, [db2, db3], None)
    history.record(NOON + MINUTE, [replace(db2, reading=Reading()), db3], None)
    assert list(history.replica_lags_s[db2.key].samples()) == [(NOON, 5)]
    assert list(history.highest_lag_s.samples()) == [(NOON, 5), (NOON + MINUTE, 2)]
    history.record(NOON + MINUTE, [db3], None)
    assert list(history.replica_lags_s) == [db3.key]


def test_lag_query_takes_precedence_over_the_lag_that_a_server_reports() -> None:
    history, db2 = ClusterHistory(), replica("db2", 0, delay_s=60)
    history.record(NOON, [replace(db2, channels=(replace(db2.channels[0], query_lag=300 * SECOND),))], None)
    assert list(history.highest_lag_s.samples()) == [(NOON, 240)]


def test_write_rate_is_unknown_after_a_long_gap_or_a_restore() -> None:
    history = ClusterHistory()
    for after_s, count in ((0, 100), (50, 600), (70, 650), (110, 720), (600, 900), (660, 10), (720, 10)):
        now = NOON + after_s * SECOND
        reading = Reading(last_check_valid=True, last_seen_time=now)
        primary = Instance(PRIMARY, flavor=Flavor.MARIADB, executed_gtid_set=f"0-1-{count}", reading=reading)
        history.record(now, [primary], primary)
    assert list(history.transactions_per_s.samples()) == [(NOON, 10), (NOON + MINUTE, 2), (NOON + 12 * MINUTE, 0)]
