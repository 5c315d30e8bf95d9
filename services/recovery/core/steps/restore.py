"""RESTORE: the rollback of a failover or a switchover on one server. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from itertools import chain

from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.steps.command import Command
from services.shared.topology.key import InstanceKey


class RestoreCommand(Command):
    """Undo the changes of earlier steps, with the operations recorded in their intents."""

    kind = StepKind.RESTORE
    hold = timedelta(seconds=20)
    phase = "restore"
    is_dispensable = True


def restore_steps(taken: Sequence[Step]) -> tuple[Step, ...]:
    """Return the steps that undo the changes of others, the latest change of a server first; one step per server."""
    by_server: dict[InstanceKey, list[Step]] = {}
    for step in reversed(taken):
        if step.instance is not None and step.undo and step.state is not StepState.SKIPPED:
            by_server.setdefault(step.instance, []).append(step)
    restores = []
    for key, steps in sorted(by_server.items()):
        undos = dict.fromkeys(step.undo for step in steps)  # A repeated step is undone once.
        restores.append(Step(0, StepKind.RESTORE, key, tuple(chain(*undos)), dialect=steps[0].dialect))
    return tuple(restores)
