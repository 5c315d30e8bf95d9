"""How long an applier is waited for."""

import pytest

from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.command import Command
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.execute.waiting import ProgressDeadline
from tests.support.recovery.driven import Journal, drive
from tests.support.recovery.failovers import fleet_of_three, recovery
from tests.support.recovery.switchovers import fleet_of_three as healthy_fleet
from tests.support.recovery.switchovers import recovery as switchover
from tests.support.recovery.topologies import NOW

SEEN = ((1.0, "1-5"), (9.0, "1-6"), (18.0, "1-6"), (19.0, "1-6"))
"""When the applier was looked at, and what it had applied."""


@pytest.mark.parametrize(("resets_on_progress", "left"), [(True, [10, 10, 1, 0]), (False, [9, 1, 0, 0])])
def test_time_begins_anew_with_progress_only_where_it_may(resets_on_progress: bool, left: list[float]) -> None:
    progress_deadline = ProgressDeadline(10, 0, resets_on_progress=resets_on_progress)
    found = []
    for now, reached in SEEN:
        progress_deadline.note(reached, now)
        found.append(progress_deadline.left_s(now))
    assert found == left
    assert progress_deadline.over == ("nothing was applied for 10 s" if resets_on_progress else "not within 10 s")


def test_progress_does_not_last_for_ever_where_another_replica_can_be_promoted() -> None:
    progress_deadline = ProgressDeadline(10, 0, resets_on_progress=True, max_s=15)
    left = []
    for now in (4, 8, 12, 16):
        progress_deadline.note(now, now)
        left.append(progress_deadline.left_s(now))
    assert left == [10, 7, 3, 0]
    assert progress_deadline.over == "not within 15 s, and another replica can be promoted"


def test_stalled_applier_is_reported_once_a_second() -> None:
    progress_deadline = ProgressDeadline(10, 0, resets_on_progress=True)
    told = []
    for now, reached in ((0.5, "1-5"), (1.4, "1-6"), (2.3, "1-6"), (2.5, "1-6"), (3.0, "1-6"), (3.6, "1-6")):
        progress_deadline.note(reached, now)
        told.append(progress_deadline.stalls(now))
    assert told == [False, False, False, True, False, True]


def test_successor_of_a_dead_primary_is_waited_for_as_long_as_it_gets_on() -> None:
    found: dict[StepKind, bool] = {}

    def note(command: Command) -> None:
        if isinstance(command, ApplierCommand):
            found.setdefault(command.step.kind, command.resets_on_progress)

    machine, fleet = RecoveryMachine(recovery()), fleet_of_three()
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet, before=note)
    assert found[StepKind.APPLY]
    machine, fleet = RecoveryMachine(switchover()), healthy_fleet()
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet, before=note)
    assert not found[StepKind.CATCH_UP]
