"""DEMOTE: the old primary of a switchover gets a channel that replicates from the new primary. Pure."""

from collections.abc import Iterable
from datetime import timedelta

from services.recovery.core.model.operations import ChangeSource, Operations, ResetReplica, StopReplica
from services.recovery.core.model.sequences import NOT_YET_KNOWN, create_channel, remove_channels
from services.recovery.core.model.servers.replicate_from import with_tls_if_offered
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class DemoteCommand(Command):
    """Configure the channel without starting it."""

    kind = StepKind.DEMOTE
    sql_handler = "demote.demote"
    hold = timedelta(seconds=20)
    phase = "prepare"


def demote_step(primary: Instance, target: Instance, members: Iterable[Instance]) -> Step:
    """Return the step that configures the old primary's channel from the target, while the primary is writable."""
    template_channel = target.channel_from(primary.key)
    assert template_channel is not None, "the candidate replicates from it"
    template_channel = with_tls_if_offered(template_channel, members)
    operations = (*_drop_left_over_operations(primary), _build_reverse_channel(primary, target.key, template_channel))
    undo = StopReplica(channel=""), ResetReplica()  # A restart of the server starts the channel.
    return make_step(primary, StepKind.DEMOTE, operations, undo=undo)


def _build_reverse_channel(
    primary: Instance, target: InstanceKey, template_channel: ReplicationChannel
) -> ChangeSource:
    """Return the operation that configures a primary's channel from its target, without starting it.

    Without GTID the start position is set later, when the target has reached the primary's final position.
    """
    position = None if template_channel.gtid_positioning else NOT_YET_KNOWN
    return create_channel(primary, target, position).with_settings_from(template_channel)


def _drop_left_over_operations(primary: Instance) -> Operations:
    """Return the operations that remove channels left over from a primary's time as a replica."""
    return remove_channels(primary) if primary.channels_left_over else ()
