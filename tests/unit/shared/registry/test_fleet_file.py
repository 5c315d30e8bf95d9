"""The fleet file as people write it, and the lines of their mistakes."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from services.shared.registry.fleet_file import FleetFile, WeeklyTime, parse_fleet_file, write_fleet_file
from services.shared.registry.policy import DEFAULT_POLICY, FIELDS
from services.shared.runtime.errors import InvalidField

CLEAN = """\
[settings]
"audit.keep" = "30d"
"brake.recoveries" = "5"
[clusters.shop]
seeds = ["db1:3306", "db2:3306"]
drill = "Tuesday 03:00 UTC"
[clusters.shop.policy]
loss_rule = "availability-first"
block_period = "90m"
degrade_after = "0s"
min_observers = 2
"""


@pytest.mark.parametrize(
    ("clean", "typed"),
    [
        ("\n", "\r\n"),
        ('"audit.keep"', "audit.keep"),
        ('"5"', "5"),
        ("= 2", '= "2"'),
        ('["db1:3306", "db2:3306"]', '"DB1, db2."'),
        ('["db1:3306", "db2:3306"]', '["db1:3306,db2:3306"]'),
        ("Tuesday 03:00 UTC", "tue 3:00Z"),
        ("availability-first", "Availability_First"),
        ("90m", "1h30m"),
        ("90m", "90 min"),
        ('"0s"', "0"),
    ],
)
def test_other_spellings_mean_the_same(clean, typed) -> None:
    assert parse_fleet_file(CLEAN.replace(clean, typed)) == parse_fleet_file(CLEAN)


@pytest.mark.parametrize(
    ("document", "place", "problem"),
    [
        ("[clusters.shop]\n\nseeds = [db1]\n", "line 3, column 10", "not valid TOML"),
        ("[clusters.a]\n[clusters.a]\n", "line 2, column 12", "twice"),
        ("# note\n[cluster.shop]\n", "line 2: cluster", "did you mean clusters"),
        ("[policy]\n\nloss = 'lossless'\n", "line 3: policy.loss", "did you mean loss_rule"),
        ("[policy]\nblock-period = '1h'\n", "line 2: policy.block-period", "did you mean block_period"),
        ("[policy]\nblock_period = 10\n", "line 2: policy.block_period", "duration"),
        ("[policy]\nmin_observers = true\n", "line 2: policy.min_observers", "integer"),
        ("[clusters.shop.eu]\nseeds = ['db1']\n", "line 1: clusters.shop.eu", "needs quotes"),
        ("[clusters.a]\nmode = 'act'\n", "line 2: clusters.a.mode", "belongs in the table `policy`"),
        ("[[clusters]]\nname = 'a'\n", "line 1: clusters", "is not a table"),
        ("[clusters.a]\ndrill = 'Tuesday 03:00'\n", "line 2: clusters.a.drill", "in UTC"),
        (
            '[clusters."ä b"]\r\nseeds = [\r\n  "db1", # [x]\r\n]\r\npolicy = { mode = "acts" }\r\n',
            'line 5: clusters."ä b".policy.mode',
            "not one of observe, advise, act",
        ),
    ],
)
def test_a_mistake_names_its_line(document, place, problem) -> None:
    with pytest.raises(InvalidField) as refused:
        parse_fleet_file(document)
    assert refused.value.field == place
    assert problem in refused.value.problem


@given(st.text(min_size=1), st.integers(1, 10**10), st.integers(0, 2**63 - 1))
def test_names_durations_and_sizes_are_written_exactly(name, milliseconds, size) -> None:
    policy = {"block_period": timedelta(milliseconds=milliseconds), "max_log_size": size}
    file = parse_fleet_file(write_fleet_file({"clusters": {name: {"policy": policy}}}))
    assert {key: table.policy.given() for key, table in file.clusters.items()} == {name: policy}


def test_every_field_of_a_policy_is_read_back_and_in_the_schema() -> None:
    policy = {name: value for name in FIELDS if (value := getattr(DEFAULT_POLICY, name)) is not None}
    assert parse_fleet_file(write_fleet_file({"policy": policy})).policy.given() == policy
    schema = FleetFile.model_json_schema()
    assert schema["$defs"]["PolicyTable"]["properties"].keys() == FIELDS.keys()
    assert "null" not in json.dumps(schema)


@given(st.datetimes(datetime(2027, 1, 1), datetime(2040, 1, 1), timezones=st.just(UTC)))
def test_a_drill_is_within_the_next_week(now) -> None:
    weekly = WeeklyTime.parse("Sunday 23:59 UTC")
    assert now < weekly.next_after(now) <= now + timedelta(days=7)
    assert WeeklyTime.of(weekly.next_after(now) - timedelta(milliseconds=3)) == weekly
