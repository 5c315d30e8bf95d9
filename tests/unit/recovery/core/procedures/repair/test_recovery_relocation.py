"""The replicas of a dead server are moved, `p -> i(r s) x`; any leader may go on."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, READ, UNREADABLE, P, key, primary, replica, uuid

I = key("i")  # noqa: E741  the intermediate


def live(name: str, **facts: Any) -> Instance:
    return replica(name, io_state=ThreadState.ON, **facts)


def fleet(*more: Instance) -> FakeFleet:
    below = (replica("r", source=I), replica("s", 90, source=I))
    made = FakeFleet(primary(reading=READ), replica("i", reading=UNREADABLE), *below, live("x"), *more)
    made.dead.add(I)
    return made


def recovery(kind: RecoveryKind = RecoveryKind.DEAD_INTERMEDIATE) -> Recovery:
    return Recovery("r-1", kind, CLUSTER, I, failed_server_uuid=uuid(1), start_time=NOW, fencing_token=7)


def run(over: FakeFleet, journal: Journal | None = None, commands: int = 1000) -> Recovery:
    machine = RecoveryMachine(recovery())
    journal = journal or Journal(machine.recovery)
    drive(machine, machine.start(over.snapshot(), NOW), journal, over, commands)
    return machine.recovery


def sources(over: FakeFleet) -> dict[str, str]:
    return {name: over.servers[key(name)].sources[0].host for name in "rs"}


def test_replicas_follow_the_sibling_and_nobody_is_promoted() -> None:
    over = fleet()
    finished = run(over)
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key("x"))
    assert sources(over) == {"r": "x", "s": "x"}
    assert [step.kind for step in finished.steps] == [
        StepKind.CHOOSE, StepKind.REPOINT, StepKind.REPOINT, StepKind.VERIFY]  # fmt: skip
    assert over.writable() == ["p"]
    assert over.published == []


def test_source_that_nobody_follows_is_given_up_for_the_next_one() -> None:
    over = fleet()
    over.refuse_repoint.add(key("x"))
    finished = run(over)
    assert finished.state is RecoveryState.SUCCEEDED, finished.error
    assert sources(over) == {"r": "p", "s": "r"}


def test_replica_that_can_be_moved_nowhere_is_lost_with_the_reason() -> None:
    over = fleet()
    over.refuse_repoint.add(key("s"))
    finished = run(over)
    assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED_WITH_LOSSES, (key("s"),))
    assert "denied" in next(each.reason for each in finished.candidates if each.instance == key("s"))
    assert sources(over)["r"] == "x"
    assert sum(1 for step in finished.steps if (step.instance, step.kind) == (key("s"), StepKind.REPOINT)) == 2


def test_nobody_moved_is_a_failure() -> None:
    over = fleet()
    over.refuse_repoint.update((key("r"), key("s")))
    finished = run(over)
    assert finished.state is RecoveryState.FAILED
    assert "denied" in finished.error


def test_unreachable_replica_is_lost_and_keeps_nobody() -> None:
    over = fleet(replica("t", source=I, reading=UNREADABLE))
    finished = run(over)
    assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED_WITH_LOSSES, (key("t"),))
    assert sources(over) == {"r": "x", "s": "x"}


@pytest.mark.parametrize(("writes", "commands"), [(1, 1000), (2, 1000), (3, 1000), (1000, 0), (1000, 1), (1000, 2)])
def test_next_leader_finishes_what_the_dead_one_left(writes: int, commands: int) -> None:
    over = fleet()
    journal = Journal(recovery(), left=writes)
    try:
        run(over, journal, commands=commands)
    except Crash:
        journal.left = 1000
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
        drive(machine, resumed(machine, over.snapshot()), journal, over)
    assert journal.open is False
    assert journal.recovery.state is RecoveryState.SUCCEEDED, journal.recovery
    assert sources(over) == {"r": "x", "s": "x"}
    assert all(step.state.ended for step in journal.recovery.steps)


def test_refused_plan_ends_the_recovery_and_says_why() -> None:
    over = FakeFleet(primary(), replica("i", reading=UNREADABLE), replica("r", source=I))
    over.dead.update((I, P))
    machine = RecoveryMachine(recovery())
    actions = machine.start(over.snapshot(), NOW)
    assert actions.close
    assert [step.state for step in actions.record] == [StepState.FAILED]
    assert "no healthy server" in machine.recovery.error


class Forgetful(FakeFleet):
    """Nobody can ever say what became of re-pointing `s`."""

    def execute(self, command: Command) -> StepResult:
        if (command.step.kind, command.step.instance) == (StepKind.REPOINT, key("s")):
            return StepResult(command.step.number, StepState.UNKNOWN, error="the connection ended")
        return super().execute(command)


def test_replica_of_which_nobody_ever_knows_is_not_tried_for_ever() -> None:
    over = Forgetful(*fleet().servers.values())
    over.dead.add(I)
    finished = run(over)
    assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED_WITH_LOSSES, (key("s"),))
    assert sum(step.state is StepState.UNKNOWN for step in finished.steps) == 4
    assert "the connection ended" in next(each.reason for each in finished.candidates if each.instance == key("s"))
