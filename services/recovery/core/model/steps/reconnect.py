"""RECONNECT: a replica connects to its source again. Pure."""

from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.sequences import find_channel_name
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

MAX_STOP_ATTEMPTS: Final = 10
"""Attempts, of 8 s each, at a step that needs stopped replication. MariaDB 11.8 takes a minute (`slave_net_timeout`) to
stop an IO thread that is connecting to a vanished host."""
_HOLD_FOR_ADDRESS: Final = timedelta(seconds=30)
"""Covers the stops before the change to an address, and before the return to the name."""


class ReconnectCommand(Command):
    """Restart the IO thread of a replica, unless that would delete its relay log: see `why_not_reconnect`."""

    kind = StepKind.RECONNECT
    sql_handler = "reconnect.reconnect"
    hold = timedelta(seconds=15)


def reconnect_step(replica: Instance, source: InstanceKey, started_threads: Threads = Threads.IO) -> Step:
    """Return the step that restarts an IO thread.

    If it starts both threads, it may stop the applier too, to replace a name that the replica cannot resolve.
    """
    channel = find_channel_name(replica, source)
    operations = StopReplica(Threads.IO, channel), StartReplica(started_threads, channel)
    step = make_step(replica, StepKind.RECONNECT, operations, source=source)
    return replace(step, hold=_HOLD_FOR_ADDRESS) if Threads.SQL in started_threads else step
