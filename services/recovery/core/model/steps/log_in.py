"""LOG_IN: a server connects to the target of a switchover before any write is blocked. Pure.

The old primary only tries the login. A replica either moves below the target, or visits it and returns. See
`promotion/logins.py`.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    ChangeSource,
    Operations,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    WaitForLogin,
    WaitForReplication,
    WaitForSource,
    WaitForTransactions,
    build_undo,
)
from services.recovery.core.model.sequences import get_channel_name
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_WAIT_TIMEOUT: Final = timedelta(seconds=5)
"""The timeout of each wait in a login. Three such waits leave enough of the step's hold for its statements."""


class LogInCommand(Command):
    """Connect a server to the target."""

    kind = StepKind.LOG_IN
    sql_handler = "log_in.log_in"
    hold = timedelta(seconds=30)
    phase = "prepare"


def trial_login_step(primary: Instance, target: InstanceKey) -> Step:
    """Return the step in which the old primary starts and stops the IO thread of its new channel."""
    start, stop = StartReplica(Threads.IO, ""), StopReplica(Threads.IO, "")
    return make_step(primary, StepKind.LOG_IN, (start, WaitForLogin(target, timeout=_WAIT_TIMEOUT), stop))


def move_step(replica: Instance, primary: InstanceKey, target: InstanceKey, *, acknowledges: bool) -> Step:
    """Return the step in which a replica moves below the target, and stays there."""
    switch = () if replica.semi_sync.replica_enabled in (None, acknowledges) else (SetSemiSync(replica=acknowledges),)
    operations = (
        *_connect_operations(replica, primary, target, switch),
        WaitForReplication(target, timeout=_WAIT_TIMEOUT),
    )
    return make_step(replica, StepKind.LOG_IN, operations, reversible=True, source=target)


def visit_step(replica: Instance, primary: InstanceKey, target: InstanceKey) -> Step:
    """Return the step in which a replica connects to the target, and returns to the primary."""
    connect = _connect_operations(replica, primary, target)
    return_operations = build_undo(connect, replica)
    operations = (*connect, *return_operations, WaitForReplication(primary, timeout=_WAIT_TIMEOUT))
    return make_step(replica, StepKind.LOG_IN, operations, undo=return_operations, source=target)


def is_move(step: Step, target: InstanceKey) -> bool:
    return _is_login_ending_below(step, target)


def is_visit(step: Step, primary: InstanceKey) -> bool:
    return _is_login_ending_below(step, primary)


def _is_login_ending_below(step: Step, source: InstanceKey) -> bool:
    """Return whether a step is a login after which its server replicates from the given source."""
    return step.kind is StepKind.LOG_IN and any(
        wait.source == source for wait in step.get_operations(WaitForReplication)
    )


def _connect_operations(
    replica: Instance, primary: InstanceKey, target: InstanceKey, settings: Operations = ()
) -> Operations:
    """Return the operations that connect a replica to the target. Its IO thread restarts with `settings`.

    The replica must have a channel from `primary`. On MySQL only its IO thread stops, so the relay log is kept.
    """
    channel = replica.channel_from(primary)
    assert channel is not None
    name, change = get_channel_name(replica, channel), ChangeSource.of(channel, target)
    leave = StopReplica(Threads.IO, name), WaitForSource(target, channel=channel.name, timeout=_WAIT_TIMEOUT), *settings
    login = WaitForLogin(target, channel=channel.name, timeout=_WAIT_TIMEOUT)
    if not replica.traits.discards_relay_log:
        return *leave, change.for_io_thread_only(), StartReplica(Threads.IO, name), login
    # MariaDB must stop the applier too, which fails while the applier waits for a lock.
    await_applier = WaitForTransactions(primary, channel=channel.name, timeout=timedelta(seconds=1))
    return await_applier, *leave, StopReplica(channel=name), change, StartReplica(channel=name), login
