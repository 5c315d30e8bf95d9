"""Steps that many topology changes have: they stop, start or re-point a channel of a replica. Pure."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from services.recovery.core import sequences
from services.recovery.core.model.change import ChangeRefusal, Refused
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.operations import (
    ChangeSource,
    ExpectSource,
    Operation,
    StartReplica,
    StopReplica,
    WaitForReplication,
)
from services.recovery.core.replicate_from import unread_settings
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance


def channel_name(instance: Instance, channel: ReplicationChannel) -> str | None:
    """Return the channel name to use in statements; None: the instance has only one channel."""
    return channel.name if len(instance.channels) > 1 or instance.upstreams else None


def was_running(channel: ReplicationChannel) -> bool:
    """Return whether a channel was replicating: one of its threads is running or connecting."""
    return ThreadState.ON in (channel.io_state, channel.sql_state) or channel.io_state is ThreadState.CONNECTING


def check_settings(replica: Instance, channel: ReplicationChannel) -> None:
    """Check that all settings of a channel are known that a statement would reset without naming them."""
    unread = unread_settings(channel)
    if unread:
        raise Refused(
            ChangeRefusal.SETTING_LOST,
            f"the {', '.join(unread)} of {replica.key} could not be read, and this change would reset it; "
            "grant primacy's account SELECT on performance_schema",
        )


def change_step(instance: Instance, purpose: str, *operations: Operation, reversible: bool = True) -> Step:
    """Return a step of a topology change, in its first lane."""
    return step_on(instance, StepKind.CHANGE, operations, reversible=reversible, purpose=purpose, lane=1)


def stopped(replica: Instance, channel: ReplicationChannel) -> Step:
    return change_step(replica, "stop replication", StopReplica(channel=channel_name(replica, channel)))


def started(replica: Instance, channel: ReplicationChannel, timeout: timedelta) -> Step:
    start = StartReplica(channel=channel_name(replica, channel))
    wait = WaitForReplication(channel.source, channel=channel.name, timeout=timeout)
    return change_step(replica, "start replication", start, wait)


def pointed(
    replica: Instance, channel: ReplicationChannel, change: ChangeSource, purpose: str, *, starts: bool = True
) -> Step:
    """Return the step that changes the source of a channel or its positioning; `starts`: even if it was stopped."""
    stop, start = sequences.stop_and_start(replica, channel)
    source = channel.source if change.config.source == channel.endpoint else change.config.source
    then = (start, WaitForReplication(source, channel=channel.name)) if starts else ()
    step = change_step(replica, purpose, ExpectSource(channel.name, channel.source), stop, change, *then)
    return replace(step, source=source)
