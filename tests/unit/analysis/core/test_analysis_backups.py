"""A stopped SQL thread is excused for as long as a backup and its catch-up can take."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.analysis.core.backups import Backups
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.unit.analysis.builders import a_replica, at

RUNNING = a_replica(1)


def stopped(**facts: Any) -> Instance:
    return replace(RUNNING, channels=(replace(RUNNING.channels[0], sql_state=ThreadState.OFF, **facts),))


def excused_minutes(readings: dict[int, Instance]) -> list[int]:
    backups, minutes = Backups(), []
    for minute, replica in readings.items():
        backups.update([replica], at(60 * minute))
        if backups.excused:
            minutes.append(minute)
    return minutes


def test_backup_gets_as_long_to_catch_up_as_it_took() -> None:
    assert excused_minutes({0: stopped(), 30: RUNNING, 59: RUNNING, 60: RUNNING}) == [0, 30, 59]


def test_forgotten_backup_stop_raises_the_alarm_despite_a_reconnect() -> None:
    connecting = stopped(io_state=ThreadState.CONNECTING)
    assert excused_minutes({0: stopped(), 60: connecting, 119: stopped(), 120: stopped(), 121: RUNNING}) == [0, 119]


@pytest.mark.parametrize(
    "facts",
    [{"io_state": ThreadState.OFF}, {"sql_errno": 1062}, {"runs_until": True}, {"sql_delay": timedelta(hours=1)}],
)
def test_order_or_error_is_no_backup(facts: dict[str, Any]) -> None:
    assert not excused_minutes({0: stopped(**facts)})


def test_applier_that_primacy_keeps_stopped_is_no_backup() -> None:
    assert excused_minutes({0: replace(stopped(), role=Role.REPLICA), 1: replace(stopped(), role=Role.FENCED)}) == [0]
