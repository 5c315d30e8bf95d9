"""DEMOTE: the old primary of a switchover gets its channel from the new one. Pure."""

from __future__ import annotations

from datetime import timedelta

from services.recovery.core.model.operations import ChangeSource, Operations, ResetReplica, StopReplica
from services.recovery.core.model.sequences import NOT_YET_KNOWN, new_channel, remove_channels
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.servers.positions import channel_from
from services.recovery.core.steps.command import Command
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class DemoteCommand(Command):
    """Configure the channel without starting it."""

    kind = StepKind.DEMOTE
    hold = timedelta(seconds=20)
    phase = "prepare"


def demote_step(primary: Instance, target: Instance) -> Step:
    """Return the step that configures the old primary's channel from the new one, while it is still writable."""
    like = channel_from(target, primary.key)
    assert like is not None, "the candidate replicates from it"
    operations = (*_drop_left_over(primary), _reverse_channel(primary, target.key, like))
    undo = StopReplica(channel=""), ResetReplica()  # A restart of the server starts the channel.
    return step_on(primary, StepKind.DEMOTE, operations, undo=undo)


def _reverse_channel(instance: Instance, target: InstanceKey, like: ReplicationChannel) -> ChangeSource:
    """Return the operations that configure a primary's channel from its target, without starting it.

    Without GTID the start position is set later, when the target has reached the primary's final position.
    """
    position = None if like.gtid_positioning else NOT_YET_KNOWN
    return new_channel(instance, target, position).copying(like)


def _drop_left_over(instance: Instance) -> Operations:
    """Return the operations that remove channels left over from a primary's time as a replica."""
    return remove_channels(instance) if instance.channels_left_over else ()
