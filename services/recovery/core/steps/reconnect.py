"""RECONNECT: a replica connects to its source again. Pure."""

from __future__ import annotations

from datetime import timedelta

from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.sequences import channel_name_from
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.steps.command import Command
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class ReconnectCommand(Command):
    """Restart the IO thread of a replica, unless that would delete its relay log: see `why_not_reconnect`."""

    kind = StepKind.RECONNECT
    hold = timedelta(seconds=15)


def reconnect_step(replica: Instance, source: InstanceKey) -> Step:
    channel = channel_name_from(replica, source)
    operations = StopReplica(Threads.IO, channel), StartReplica(Threads.IO, channel)
    return step_on(replica, StepKind.RECONNECT, operations, source=source)
