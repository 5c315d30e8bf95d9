"""The name of a process decides whether a server has restarted; uptimes only if it is not reported."""

from datetime import UTC, datetime, timedelta

import pytest

from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, has_restarted, match_readings

START = datetime(2026, 1, 1, tzinfo=UTC)


def reading(at_s: int, uptime_s: int | None, process: int = 0) -> Instance:
    uptime = None if uptime_s is None else timedelta(seconds=uptime_s)
    read_time = START + timedelta(seconds=at_s)
    return Instance(InstanceKey("db", 3306), gtid_read_time=read_time, uptime=uptime, process=process)


@pytest.mark.parametrize(
    ("old", "new", "match"),
    [
        pytest.param(reading(0, 100, 7), reading(3600, 101, 7), ProcessMatch.SAME, id="clock of the node jumps"),
        pytest.param(reading(0, 0, 7), reading(2, 1, 8), ProcessMatch.OTHER, id="restart within a second"),
        pytest.param(reading(0, 100), reading(60, 159), ProcessMatch.SAME, id="rounded uptime"),
        pytest.param(reading(0, 100, 7), reading(60, 5), ProcessMatch.OTHER, id="shorter uptime"),
        pytest.param(reading(0, None), reading(60, 5, 8), ProcessMatch.UNKNOWN, id="not read"),
    ],
)
def test_processes_of_two_readings_are_compared(old: Instance, new: Instance, match: ProcessMatch) -> None:
    assert match_readings(old, new) is match
    assert has_restarted(old, new) is (match is ProcessMatch.OTHER)
