"""A change is carried through lane by lane, undone where it fails, and goes on with the next leader at any boundary."""

from copy import replace
from dataclasses import dataclass, field

import pytest
from primacy.recovery.v1 import recovery_pb2
from primacy.recovery.v1.recovery_pb2 import TopologyChange

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.operations import SkipEventGroup, StartReplica, StopReplica
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.machine import Actions, RecoveryMachine
from services.recovery.messages.convert import change_to_proto, recovery_from_proto, recovery_to_proto
from tests.support.recovery.driven import resumed
from tests.support.recovery.topologies import CLUSTER, NOW, key, primary, snapshot

SNAPSHOT = snapshot(primary())


def step(number: int, lane: int = 1, *, undo: bool = True, repeatable: bool = True) -> Step:
    """Return a step on its own server; `Servers` records it as `do N`, and its undo as `undo N`."""
    start = StartReplica() if repeatable else SkipEventGroup()
    back = (StopReplica(),) if undo else ()
    return Step(number, StepKind.CHANGE, key(f"s{number}"), (start,), undo=back, purpose="for a test", lane=lane)


@dataclass
class Servers:
    """What the servers did: which steps hold, and every statement sent.

    Attributes:
        fails: Steps that fail half-way: their statement took effect and what they wait for does not come.
        refuses: Steps of which nothing is sent.
        silent: Steps that take effect and are not answered, so often.
    """

    fails: frozenset[int] = frozenset()
    refuses: frozenset[int] = frozenset()
    silent: dict[int, int] = field(default_factory=dict)
    cannot_undo: frozenset[int] = frozenset()
    holding: set[int] = field(default_factory=set)
    sent: list[str] = field(default_factory=list)

    def execute(self, command: Command) -> StepResult:
        here, number = command.step.planned, command.step.number
        if command.step.kind is StepKind.UNDO:
            if here in self.cannot_undo:
                return StepResult(number, StepState.FAILED, error="no", remaining=(f"undo {here}",))
            self.sent.append(f"undo {here}")
            self.holding.discard(here)
            return StepResult(number, StepState.DONE, "it is as it was")
        if here in self.refuses:
            return StepResult(number, StepState.FAILED, error="not reached", dead=True)
        self.sent.append(f"do {here}")
        self.holding.add(here)
        if self.silent.get(here, 0):
            self.silent[here] -= 1
            return StepResult(number, StepState.UNKNOWN, error="no answer")
        if here in self.fails:
            return StepResult(number, StepState.FAILED, error="it does not replicate")
        return StepResult(number, StepState.DONE, "done")


def recovery_of(*steps: Step) -> Recovery:
    plan = ChangePlan(ChangeKind.RELOCATE, CLUSTER, key("a"), key("b"), steps)
    return Recovery("id", RecoveryKind.TOPOLOGY_CHANGE, CLUSTER, key("a"), started_by="ada", change=plan)


def carried(recovery: Recovery, servers: Servers, crash_at: int | None = None) -> Recovery:
    """Carry a change through; at the boundary of that number the leader dies, and another one goes on.

    Boundaries are: an entry is written, and a command is carried out. What the journal has is what was written last.
    """
    machine, boundary = RecoveryMachine(recovery), 0
    actions: Actions | None = machine.start(SNAPSHOT, NOW)
    journal = recovery

    def crashes() -> bool:
        nonlocal boundary
        boundary += 1
        return boundary == crash_at

    while True:
        assert actions is not None
        journal = replace(machine.recovery, fencing_token=0)
        if actions.close:
            return journal
        if crashes():
            machine = RecoveryMachine(journal)
            actions = resumed(machine, SNAPSHOT)
            continue
        following: Actions | None = None
        for command in actions.commands:
            result = servers.execute(command)
            if crashes():
                machine = RecoveryMachine(journal)
                following = resumed(machine, SNAPSHOT)
                break
            following = machine.handle_result(result, SNAPSHOT, NOW)
        actions = following


def state_of(recovery: Recovery) -> str:
    """Return the state of a change as callers see it."""
    return TopologyChange.State.Name(change_to_proto(recovery).state).removeprefix("STATE_")


def test_lanes_are_carried_through_side_by_side() -> None:
    servers = Servers()
    done = carried(recovery_of(step(1), step(2), step(3, lane=2)), servers)
    assert (done.state, state_of(done)) == (RecoveryState.SUCCEEDED, "SUCCEEDED")
    assert servers.sent == ["do 1", "do 3", "do 2"]


def test_failed_step_and_those_before_it_are_undone_in_reverse() -> None:
    servers = Servers(fails=frozenset({2}))
    done = carried(recovery_of(step(1), step(2), step(3)), servers)
    assert (done.state, state_of(done)) == (RecoveryState.FAILED, "UNDONE")
    assert servers.sent == ["do 1", "do 2", "undo 2", "undo 1"]
    assert servers.holding == set()
    assert done.error == "s2:3306: it does not replicate; nothing was changed"


def test_step_that_changed_nothing_needs_no_undoing() -> None:
    servers = Servers(refuses=frozenset({2}))
    done = carried(recovery_of(step(1), step(2)), servers)
    assert (state_of(done), servers.sent) == ("UNDONE", ["do 1", "undo 1"])


def test_lane_that_fails_leaves_the_others_alone() -> None:
    servers = Servers(fails=frozenset({1}))
    done = carried(recovery_of(step(1), step(2, lane=2)), servers)
    assert (done.state, state_of(done)) == (
        RecoveryState.SUCCEEDED_WITH_LOSSES,
        "PARTLY",
    )
    assert servers.holding == {2}


def test_what_cannot_be_undone_says_what_remains() -> None:
    servers = Servers(fails=frozenset({2}), cannot_undo=frozenset({1}))
    done = carried(recovery_of(step(1), step(2)), servers)
    assert state_of(done) == "FAILED"
    outcome = change_to_proto(done).steps[0]
    assert (outcome.state, list(outcome.remaining_statements)) == (outcome.STATE_FAILED, ["undo 1"])
    assert "statements that remain" in done.error


@pytest.mark.parametrize(("silences", "state"), [(1, "SUCCEEDED"), (2, "UNDONE")])
def test_unanswered_step_is_tried_once_more(silences: int, state: str) -> None:
    done = carried(recovery_of(step(1), step(2)), Servers(silent={2: silences}))
    assert state_of(done) == state


def test_unanswered_step_that_must_not_be_repeated_is_left_to_people() -> None:
    servers = Servers(silent={1: 1})
    done = carried(recovery_of(step(1, undo=False, repeatable=False)), servers)
    assert (state_of(done), servers.sent) == ("FAILED", ["do 1"])


def test_no_more_than_five_lanes_run_at_once() -> None:
    machine = RecoveryMachine(recovery_of(*(step(number, lane=number) for number in range(1, 8))))
    assert len(machine.start(SNAPSHOT, NOW).commands) == 5


FLEETS = [
    pytest.param(Servers, "SUCCEEDED", {1, 2, 3}, id="all goes well"),
    pytest.param(lambda: Servers(fails=frozenset({2})), "PARTLY", {3}, id="a lane fails"),
    pytest.param(lambda: Servers(fails=frozenset({2, 3})), "UNDONE", set(), id="all fails"),
    pytest.param(lambda: Servers(refuses=frozenset({1, 3})), "UNDONE", set(), id="nobody is reached"),
]


@pytest.mark.parametrize(("make", "state", "holding"), FLEETS)
def test_leader_that_dies_at_any_boundary_leaves_the_same_end(
    make: type[Servers], state: str, holding: set[int]
) -> None:
    for boundary in range(1, 30):
        servers = make()
        done = carried(recovery_of(step(1), step(2), step(3, lane=2)), servers, crash_at=boundary)
        assert (state_of(done), servers.holding) == (state, holding), f"boundary {boundary}: {servers.sent}"


def test_cancelled_change_begins_nothing_further_and_is_undone() -> None:
    servers = Servers()
    machine = RecoveryMachine(recovery_of(step(1), step(2), step(3, lane=2)))
    actions = machine.start(SNAPSHOT, NOW)
    machine.cancel("ada: wrong replica")
    while not actions.close:
        following = [machine.handle_result(servers.execute(command), SNAPSHOT, NOW) for command in actions.commands][-1]
        assert following is not None
        actions = following
    assert servers.sent == ["do 1", "do 3", "undo 1"]
    assert servers.holding == {3}, "what was carried through stays"
    assert machine.recovery.error == "cancelled by ada: wrong replica"
    assert state_of(machine.recovery) == "PARTLY"


def test_record_keeps_the_plan_and_tells_every_fate() -> None:
    done = carried(recovery_of(step(1), step(2), step(3, lane=2)), Servers(fails=frozenset({2})))
    message = recovery_to_proto(done, with_steps=False)
    kept = recovery_from_proto(message, tuple(done.steps), ())
    assert kept.change == done.change
    told = change_to_proto(done)
    assert told.recovery_id == "id"
    assert [step.kind == recovery_pb2.STEP_KIND_UNDO for step in told.steps] == [True, True, False]
    assert {step.state for step in told.steps} == {recovery_pb2.Step.STATE_DONE}
    assert told.state == told.STATE_PARTLY


def test_step_handed_over_unbegun_is_begun_by_the_next_leader() -> None:
    recovery = recovery_of(step(1))
    handed = Step(1, StepKind.CHANGE, key("s1"), (StartReplica(),), StepState.SKIPPED, planned=1)
    servers = Servers()
    machine = RecoveryMachine(replace(recovery, steps=(handed,)))
    actions = resumed(machine, SNAPSHOT)
    assert [command.step.planned for command in actions.commands] == [1]
    assert servers.sent == []


def test_error_refers_to_no_remaining_statement_if_all_were_sent() -> None:
    done = carried(recovery_of(step(1, undo=False)), Servers(fails=frozenset({1})))
    assert done.error == "s1:3306: it does not replicate; the statements that were sent stay in effect"
