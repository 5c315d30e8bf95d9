"""RESTORE: the rollback of a failover or a switchover on one server. Pure."""

from collections.abc import Sequence
from datetime import timedelta
from itertools import chain

from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.shared.topology.key import InstanceKey


class RestoreCommand(Command):
    """Undo the changes of earlier steps, with the operations recorded in their intents."""

    kind = StepKind.RESTORE
    sql_handler = "restore.restore"
    hold = timedelta(seconds=20)
    phase = "restore"
    is_dispensable = True


def restore_steps(recorded_steps: Sequence[Step]) -> tuple[Step, ...]:
    """Return one step per server that undoes the recorded steps there, latest first."""
    steps_by_server: dict[InstanceKey, list[Step]] = {}
    for step in reversed(recorded_steps):
        if step.instance is not None and step.undo and step.state is not StepState.SKIPPED:
            steps_by_server.setdefault(step.instance, []).append(step)
    restores = []
    for key, steps in sorted(steps_by_server.items()):
        undos = dict.fromkeys(step.undo for step in steps)  # A repeated step is undone once.
        restores.append(Step(0, StepKind.RESTORE, key, tuple(chain(*undos)), dialect=steps[0].dialect))
    return tuple(restores)
