"""DETACH: a server loses its source. Pure."""

from datetime import timedelta

from services.recovery.core.model.operations import ChangeSource, StopReplica
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.sequences import repoint, stop_receiving
from services.recovery.core.model.servers.positions import describe_kept_relay_log
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.role import Role


class DetachCommand(Command):
    """Disconnect a lost replica from its former source, or remove the channels of a new primary or rebuilt server."""

    kind = StepKind.DETACH
    sql_handler = "detach.detach"
    hold = timedelta(seconds=20)

    @classmethod
    def get_role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """Return LEFT for a replica that is detached before its copy. Once the copy has begun, it decides the role."""
        if step.state is not StepState.RUNNING or not recovery.kind.attaches or before is not Role.REPLICA:
            return None
        copy = recovery.begun_copy
        return Role.LEFT if copy is None or step.number < copy.number else None


def detach_step(replica: Instance, source: InstanceKey) -> Step:
    """Return the step that detaches a lost replica.

    If the replica has an unapplied relay log, it only stops receiving, so that the relay log is kept.
    """
    outcome = describe_kept_relay_log(replica, source)
    operations = stop_receiving(replica, source) if outcome else detach_operations(replica, source)
    return make_step(replica, StepKind.DETACH, operations, outcome=outcome)


def detach_operations(instance: Instance, source: InstanceKey) -> tuple[StopReplica, ChangeSource]:
    """Return the operations that detach a replica: its source becomes `//host`, which cannot exist.

    Its positions stay, and removing the slashes reattaches it.
    """
    detached = InstanceKey(DETACHED + source.host, source.port)
    return repoint(instance, source, detached)[:2]
