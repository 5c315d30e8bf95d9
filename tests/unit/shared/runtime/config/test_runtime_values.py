"""Each parser accepts what people type, and what primacy prints."""

from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st

from services.analysis.core.model import AnalysisLimits
from services.ctl.text import second_text, span_text, time_text
from services.recovery.health.sentences import format_span
from services.shared.registry.policy import Policy, field_text, invalid_fields, matches_table, stored_policy, value_text
from services.shared.registry.settings import KNOWN, setting_refusal
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.values import parse_duration, parse_host_port, parse_size, parse_time, size_text
from services.shared.topology.key import InstanceKey

SPANS = st.timedeltas(timedelta(), timedelta(days=3650)) | st.integers(0, 10**7).map(lambda n: timedelta(minutes=n))
SIZES = st.integers(0, 2**63 - 1) | st.builds(
    lambda n, unit: n * unit, st.integers(0, 5000), st.sampled_from((10**9, 2**20))
)
HOSTS = st.from_regex(r"[a-z][a-z0-9-]{0,8}(\.[a-z]{1,5})?", fullmatch=True) | st.ip_addresses().map(str)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), (0, 0), ("10 min", 600), ("1h30m", 5400), ("1h 30min", 5400), ("1w", 604_800), ("2 Days", 172_800)],
)
def test_duration_as_typed(text: object, seconds: int) -> None:
    assert parse_duration(text) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["1M", "1h30", "1,5s", "1 month", "1:30", "1e3s", "9" * 400 + "w"])
def test_ambiguous_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"duration|too long"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [("50.0 GiB", 50 << 30), ("10GB", 10**10), ("10g", 10 << 30), ("1.5Ti", 3 << 39), ("2 kb", 2000), ("7 B", 7)],
)
def test_size_as_typed(text: str, size: int) -> None:
    assert parse_size(text) == size


@given(SPANS)
def test_printed_duration_is_parsed(span: timedelta) -> None:
    assert parse_duration(value_text(span)) == span
    assert abs(parse_duration(span_text(span)) - span) <= max(span / 20, timedelta(milliseconds=1))
    assert abs(parse_duration(format_span(span)) - span) <= max(span / 2, timedelta(seconds=1))


@given(SIZES)
def test_printed_size_is_parsed(size: int) -> None:
    assert parse_size(field_text("max_log_size", size)) == size
    assert abs(parse_size(size_text(size)) - size) <= max(size / 19, 2**16)


@given(HOSTS, st.integers(1, 65_530))
def test_printed_endpoint_is_parsed(host: str, port: int) -> None:
    key, node = InstanceKey.of(host, port), NodeAddress(host, port)
    assert (InstanceKey.parse(str(key)), NodeAddress.parse(str(node))) == (key, node)
    assert parse_host_port(str(key)) == str(key)


@given(st.datetimes(datetime(1971, 1, 1), datetime(2200, 1, 1), timezones=st.just(UTC)))
def test_printed_time_is_parsed(time: datetime) -> None:
    stamp, time = Timestamp(), time.replace(microsecond=0)
    stamp.FromDatetime(time)
    for text in (time_text(stamp), second_text(stamp), stamp.ToJsonString(), f"{time:%Y-%m-%d %H:%M:%S} UTC"):
        assert parse_time(text) == time


@given(st.lists(st.builds(InstanceKey.of, HOSTS, st.integers(1, 65_535)), min_size=1, max_size=4))
def test_printed_list_of_servers_protects_them(keys: list[InstanceKey]) -> None:
    printed = (value_text(tuple(map(str, keys))),)
    assert not list(invalid_fields(stored_policy(promotion_ignore_hosts=printed)))
    assert all(map(Policy(promotion_ignore_hosts=printed).ignores, keys))


SERVERS = ("db1:3306", "db2:3306", "db3:3306", "10.1.0.1:3306", "10.1.0.11:3306", "[fd00::1]:3306")


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("db2:3306,db3:3306", "db2:3306 db3:3306"),
        ("db2, db3,", "db2:3306 db3:3306"),
        ("db2 db3", "db2:3306 db3:3306"),
        ("db2 | db3", "db2:3306 db3:3306"),
        ("DB2", "db2:3306"),
        ("^db2$", "db2:3306"),
        ("^db[2,3]{1,2}:", "db2:3306 db3:3306"),
        ("^((db2)|x{1,2}|db3)", "db2:3306 db3:3306"),
        ("^(?!db[12]:|1|.fd)", "db3:3306"),
        ("db3,10.1.0.1", "db3:3306 10.1.0.1:3306"),
        ("10.1.0.0/24", "10.1.0.1:3306 10.1.0.11:3306"),
        ("FD00:0::1", "[fd00::1]:3306"),
        ("[fd00::1]:3306", "[fd00::1]:3306"),
    ],
)
def test_stored_pattern_protects_its_servers(pattern: str, expected: str) -> None:
    policy = Policy(promotion_ignore_hosts=(pattern,))
    assert [server for server in SERVERS if policy.ignores(InstanceKey.parse(server))] == expected.split()
    assert not list(invalid_fields(stored_policy(promotion_ignore_hosts=(pattern,))))


@pytest.mark.parametrize(
    "pattern", ["db%", "db2;db3", "^(db2,db3)", '["db2"]', ",", "10.1.0.0/33", "db2,?", "mysql://db2"]
)
def test_pattern_that_cannot_match_is_refused_but_a_stored_one_still_opens(pattern: str) -> None:
    assert list(invalid_fields(stored_policy(promotion_ignore_hosts=(pattern,))))
    assert Policy(promotion_ignore_hosts=(pattern, "www")).ignores(InstanceKey("www", 3306)) == "www"


def test_filters_of_analysis_see_the_port_only_if_they_name_one() -> None:
    name = "analysis.recovery_ignore_hostname_filters"
    limits = AnalysisLimits(ignored_hosts=KNOWN[name]("DB2:3306, 06"))
    assert [host for host in ("db1", "db2", "db06") if limits.ignoring(InstanceKey(host, 3306))] == ["db2", "db06"]
    assert setting_refusal(name, '["db2", "db%"]')
    assert "db2" in KNOWN[name]('["db2", "db%"]'), "a stored value stays in force"


def test_stored_list_of_tables_is_split() -> None:
    assert matches_table("logs", "b", ["logs.a, logs.b"])


def test_period_of_the_circuit_breaker_is_any_duration() -> None:
    assert setting_refusal("brake.period", "1h30m") is None
