"""RECONNECT: a replica connects to its source again. Pure."""

from __future__ import annotations

from datetime import timedelta

from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.sequences import find_channel_name
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.steps.command import Command
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class ReconnectCommand(Command):
    """Restart the IO thread of a replica, unless that would delete its relay log: see `why_not_reconnect`."""

    kind = StepKind.RECONNECT
    hold = timedelta(seconds=15)


def reconnect_step(replica: Instance, source: InstanceKey) -> Step:
    channel = find_channel_name(replica, source)
    operations = StopReplica(Threads.IO, channel), StartReplica(Threads.IO, channel)
    return make_step(replica, StepKind.RECONNECT, operations, source=source)
