"""UPSTREAM and IMPORT: channels from outside the cluster. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from services.recovery.core.cluster.record import EffectKind
from services.recovery.core.model.step import Step, StepKind, StepState, step_on
from services.recovery.core.steps.command import Command
from services.recovery.core.steps.operations import KillSessions, RefuseWriteTransactions, SetReadOnly, SetSemiSync
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class UpstreamCommand(Command):
    """Create, start, stop or remove such channels; the step's `purpose` says which."""

    kind = StepKind.UPSTREAM
    hold = timedelta(seconds=30)
    is_guarded = False  # The upstream sends the content of a relay log again.


class ImportCommand(Command):
    """Let a primary import as much as the step's source has. It is left read-only, with semi-sync off."""

    kind = StepKind.IMPORT
    hold = timedelta(seconds=20)

    @classmethod
    def effects(cls, step: Step) -> Iterator[EffectKind]:
        yield from super().effects(step)
        if step.state is StepState.UNKNOWN and step.end_time is not None:
            yield EffectKind.WAIT_IN_DOUBT


def import_step(primary: Instance, member: InstanceKey) -> Step:
    operations = RefuseWriteTransactions(), SetReadOnly(True), KillSessions(), SetSemiSync(source=False)
    return step_on(primary, StepKind.IMPORT, operations, source=member)
