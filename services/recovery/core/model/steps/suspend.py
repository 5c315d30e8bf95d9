"""SUSPEND: stops the writes of a primary whose commits wait for a replica, so that a replica can be added. Pure."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import KillSessions, RefuseWriteTransactions, SetReadOnly, SetSemiSync
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.group.record import EffectKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_END_OF_WRITES: Final = RefuseWriteTransactions(), SetReadOnly(True), KillSessions()


class SuspendCommand(Command):
    """Make a primary read-only. Its waiting commits end only after their clients are disconnected."""

    kind = StepKind.SUSPEND
    sql_handler = "suspend.suspend"
    hold = timedelta(seconds=20)

    @classmethod
    def list_effects(cls, step: Step) -> Iterator[EffectKind]:
        yield from super().list_effects(step)
        if step.state is StepState.UNKNOWN and step.end_time is not None:
            yield EffectKind.WAIT_IN_DOUBT


def suspend_step(primary: Instance) -> Step:
    """Return the step after which a primary can be copied. The primary keeps its semi-sync wait."""
    return make_step(primary, StepKind.SUSPEND, (*_END_OF_WRITES, SetSemiSync(source=True)))


def import_step(primary: Instance, member: InstanceKey) -> Step:
    """Return the step that lets a primary import from its upstreams until it reaches a member. Semi-sync stays off."""
    return make_step(primary, StepKind.SUSPEND, (*_END_OF_WRITES, SetSemiSync(source=False)), source=member)
