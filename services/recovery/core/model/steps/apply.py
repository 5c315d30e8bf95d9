"""APPLY: a replica applies its relay log. Pure."""

from copy import replace
from datetime import timedelta

from services.recovery.core.model.operations import Operations, SetDelay, StartReplica, StopReplica, Threads
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.command import DryRun, StepResult
from services.recovery.core.model.steps.repoint import RepointCommand
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class ApplyCommand(ApplierCommand):
    """Start the applier of a replica, and wait until it has applied what the replica has received."""

    kind = StepKind.APPLY
    sql_handler = "apply.apply"
    hold = timedelta(seconds=20)
    phase = "apply"

    @property
    def holder(self) -> InstanceKey | None:
        return self.step.instance

    def get_ended_phase(self) -> str:
        """After the promotion, a relay log is applied only to prepare a re-point."""
        return RepointCommand.phase if self.recovery.is_done(StepKind.PROMOTE) else self.phase

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.assume_applied(server, dry_run)


def apply_step(replica: Instance) -> Step:
    """Return the step that applies a replica's relay log. Its undo restores the state of the applier."""
    step = make_step(replica, StepKind.APPLY, _start_applier_operations(replica), reversible=True)
    if step.undo or all(channel.gtid_positioning for channel in replica.channels):
        return step
    return replace(step, undo=(StartReplica(Threads.SQL),))  # The applier may be stopped to get its exact position.


def _start_applier_operations(instance: Instance) -> Operations:
    """Return the operations that start a replica's applier, and on MySQL remove its delay.

    Changing the delay while both threads are stopped deletes the relay logs, with all unapplied changes. So on MySQL
    the IO thread runs during the change. MariaDB deletes the relay logs when its IO thread starts, so there the delay
    stays.
    """
    delay_resets = [SetDelay(channel.name, timedelta()) for channel in instance.channels if channel.sql_delay]
    start = StartReplica(Threads.SQL)
    if not delay_resets or instance.traits.discards_relay_log:
        return (start,)
    return StopReplica(Threads.SQL), StartReplica(Threads.IO), *delay_resets, StopReplica(Threads.IO), start
