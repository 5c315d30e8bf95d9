"""Drives the state machine of a recovery over a fleet of values, with a leader that may die anywhere."""

from collections import deque
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.machine import Actions, RecoveryMachine
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import NOW


class Crash(Exception):
    """The leader dies here."""


@dataclass
class Journal:
    """What was committed; `left` more writes succeed, then the leader dies before one."""

    recovery: Recovery
    left: int = 1000
    open: bool = True
    intents: list[tuple[int, StepKind]] = field(default_factory=list)

    def write(self, actions: Actions, machine: RecoveryMachine) -> None:
        if self.left == 0:
            raise Crash
        self.left -= 1
        known = {step.number: step for step in self.recovery.steps}
        known.update({step.number: step for step in actions.record})
        self.intents += [(step.number, step.kind) for step in actions.record if step.state is StepState.RUNNING]
        self.recovery = replace(machine.recovery, steps=tuple(known[number] for number in sorted(known)))
        self.open = not actions.close


def resumed(machine: RecoveryMachine, snapshot: TopologySnapshot) -> Actions:
    """Return the first actions of a new leader."""
    machine.take_over(snapshot, NOW)
    actions = machine.resume(snapshot, NOW)
    assert actions is not None
    return actions


def drive(
    machine: RecoveryMachine,
    actions: Actions,
    journal: Journal,
    fleet: FakeFleet,
    commands: int = 1000,
    before: Callable[[Command], None] = lambda _: None,
) -> None:
    """Carry a recovery through; the leader dies after so many commands, their results unwritten."""
    pending: deque[StepResult] = deque()
    now = NOW
    while True:
        if actions.record or actions.close:
            journal.write(actions, machine)
        if actions.close:
            return
        for command in actions.commands:
            if commands == 0:
                raise Crash
            commands -= 1
            before(command)
            must_be_journaled = command.hold is not None
            assert not must_be_journaled or (command.step.number, command.step.kind) in journal.intents
            machine.observe(
                map(fleet.probe, machine.find_servers_to_read(command.step, everything=command.step.enables_writes)),
                fleet.snapshot(),
                now,
            )
            pending.append(machine.check_guards(command.step) or fleet.execute(command))
        following = None
        while following is None:
            now += timedelta(milliseconds=5)
            following = machine.handle_result(pending.popleft(), fleet.snapshot(), now)
        actions = following
