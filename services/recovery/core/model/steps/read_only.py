"""MAKE_READ_ONLY and MAKE_WRITABLE: `read_only` is switched on a server that keeps its role. Pure."""

from datetime import timedelta

from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.shared.topology.instance import Instance


class MakeReadOnlyCommand(Command):
    """Set `read_only` on a replica that was left writable."""

    kind = StepKind.MAKE_READ_ONLY
    sql_handler = "read_only.make_read_only"
    hold = timedelta(seconds=10)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.done(reading=server)


def refuse_writes(instance: Instance) -> SetReadOnly:
    """Return the operation that makes an instance read-only, at least as strictly as it already is."""
    return SetReadOnly(True, instance.super_read_only or None)


class MakeWritableCommand(Command):
    """Make a read-only primary writable."""

    kind = StepKind.MAKE_WRITABLE
    sql_handler = "read_only.make_writable"
    hold = timedelta(seconds=10)
