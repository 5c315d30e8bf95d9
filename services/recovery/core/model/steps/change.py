"""CHANGE and UNDO: a step of a requested topology change, and its rollback. Pure."""

from datetime import timedelta

from services.recovery.core.model.operations import Operation, StartReplica, StopReplica, WaitForReplication
from services.recovery.core.model.sequences import get_channel_name
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance


class ChangeCommand(Command):
    """Run the operations of the step in order."""

    kind = StepKind.CHANGE
    sql_handler = "change.change"
    hold = timedelta(seconds=30)


class UndoCommand(Command):
    """Run the operations that undo a change."""

    kind = StepKind.UNDO
    sql_handler = "change.change"
    hold = timedelta(seconds=30)


def change_step(instance: Instance, purpose: str, *operations: Operation, reversible: bool = True) -> Step:
    """Return a step of a topology change, in its first lane."""
    return make_step(instance, StepKind.CHANGE, operations, reversible=reversible, purpose=purpose, lane=1)


def stop_step(replica: Instance, channel: ReplicationChannel) -> Step:
    return change_step(replica, "stop replication", StopReplica(channel=get_channel_name(replica, channel)))


def start_step(replica: Instance, channel: ReplicationChannel, timeout: timedelta) -> Step:
    start = StartReplica(channel=get_channel_name(replica, channel))
    wait = WaitForReplication(channel.source, channel=channel.name, timeout=timeout)
    return change_step(replica, "start replication", start, wait)
