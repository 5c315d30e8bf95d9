"""CATCH_UP: a replica fetches its missing transactions from another server, before its promotion. Pure."""

from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.operations import Operations, StartReplica
from services.recovery.core.model.sequences import apply_received, find_channel_name, repoint
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.command import DryRun, StepResult
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class CatchUpCommand(ApplierCommand):
    """Wait until a replica has the transactions of the step's source: another replica, or the old primary.

    Attributes:
        end_of_log: The end of a blocked MariaDB primary's binary log. It is used if that primary can no longer be read.
    """

    kind = StepKind.CATCH_UP
    sql_handler = "catch_up.catch_up"
    hold = timedelta(seconds=20)
    phase = "catch_up"

    end_of_log: BinlogPosition | None = None

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.assume_applied(server, dry_run)


def await_catch_up_step(target: Instance, primary: InstanceKey) -> Step:
    """Return the step that waits until a switchover's target has caught up. Without GTID, it may stop the applier."""
    undo = apply_received(target, primary) if target.uses_file_position(primary) else ()
    return make_step(target, StepKind.CATCH_UP, source=primary, undo=undo)


def catch_up_step(successor: Instance, failed: InstanceKey, donor: InstanceKey) -> Step:
    """Return the step in which the chosen replica fetches its missing transactions from a donor.

    The step has an undo only while the replica still has its channel from `failed`.
    """
    operations = _fetch_operations(successor, failed, donor)
    return make_step(successor, StepKind.CATCH_UP, operations, source=donor, reversible=failed in successor.sources)


def _fetch_operations(replica: Instance, old_source: InstanceKey, new_source: InstanceKey) -> Operations:
    """Return the operations that make a replica fetch everything another replica has, before its promotion.

    This deletes the unapplied changes from the old source, which is safe because the new source has them.
    """
    if any(channel.source == new_source for channel in replica.channels):
        return (StartReplica(channel=find_channel_name(replica, new_source)),)
    return repoint(replica, old_source, new_source, delay=timedelta())
