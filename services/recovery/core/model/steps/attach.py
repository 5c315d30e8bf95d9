"""ATTACH: a server that came back, or a copy, becomes a replica of the primary. Pure."""

from copy import replace
from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.operations import ChangeSource, Operations, StartReplica, StopReplica
from services.recovery.core.model.sequences import create_channel, position_by_commit_times
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command, RunState
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class ChannelCommand(Command):
    """A step that may have to create a channel on its server, and copies the settings from another channel.

    Attributes:
        replicas: Replicas of the primary, whose channels may be copied.
        remembered: The channel to copy if there are no such replicas.
    """

    replicas: tuple[Instance, ...] = ()
    remembered: ReplicationChannel | None = None

    def begin(self, run: RunState) -> Command:
        key, replicas = self.step.instance, run.snapshot.direct_replicas(self.successor)
        other_replicas = tuple(replica for replica in replicas if replica.key != key and replica.responds)
        return replace(
            self,
            was_primary=run.cluster.may_be_former_primary(key),
            replicas=other_replicas,
            remembered=run.cluster.remembered_channel,
        )


class AttachCommand(ChannelCommand):
    """Make a read-only server a replica of the primary, and check that it applies."""

    kind = StepKind.ATTACH
    sql_handler = "attach.attach"
    hold = timedelta(seconds=30)
    reassigns = True


def attach_step(server: Instance, primary: InstanceKey, *, needs_match: bool = False) -> Step:
    return make_step(
        server, StepKind.ATTACH, attach_operations(server, primary, needs_match=needs_match), source=primary
    )


def attach_operations(instance: Instance, source: InstanceKey, *, needs_match: bool = False) -> Operations:
    """Return the operations that make a server replicate, through its existing channel or a new channel.

    Args:
        needs_match: Find the start position by commit times, not by GTID.
    """
    change = ChangeSource.of(instance.channels[0], source) if instance.channels else create_channel(instance, source)
    stop = (StopReplica(),) if instance.channels else ()
    return *stop, position_by_commit_times(change) if needs_match else change, StartReplica(channel=change.config.name)
