"""CATCH_UP: a replica fetches what another server has, before its promotion. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.operations import Operations, StartReplica
from services.recovery.core.model.sequences import apply_received, channel_name_from, repoint
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.servers.positions import by_position
from services.recovery.core.steps.applier import ApplierCommand
from services.recovery.core.steps.command import DryRun, StepResult
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class CatchUpCommand(ApplierCommand):
    """Wait until a replica has the transactions of the step's source: another replica, or the old primary.

    Attributes:
        end_of_log: MariaDB: where the log of the blocked primary ended. It counts if that can no longer be read.
    """

    kind = StepKind.CATCH_UP
    hold = timedelta(seconds=20)
    phase = "catch_up"

    end_of_log: BinlogPosition | None = None

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.assume_applied(server, dry_run)


def await_step(target: Instance, primary: InstanceKey) -> Step:
    """Return the step that waits until a target has caught up; without GTID it may stop the applier."""
    undo = apply_received(target, primary) if by_position(target, primary) else ()
    return step_on(target, StepKind.CATCH_UP, source=primary, undo=undo)


def catch_up_step(successor: Instance, failed: InstanceKey, interim: InstanceKey) -> Step:
    operations = _fetch(successor, failed, interim)
    return step_on(successor, StepKind.CATCH_UP, operations, source=interim, reversible=failed in successor.sources)


def _fetch(instance: Instance, old_source: InstanceKey, new_source: InstanceKey) -> Operations:
    """Return the operations that make a replica fetch everything another replica has, before its promotion.

    Unapplied changes from the old source are deleted: the new source has them.
    """
    if any(channel.source == new_source for channel in instance.channels):
        return (StartReplica(channel=channel_name_from(instance, new_source)),)
    return repoint(instance, old_source, new_source, delay=timedelta())
