"""REPOINT: a replica, or the old primary of a switchover, gets a new source. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta

from services.recovery.core.model.operations import (
    NO_THREADS,
    ChangeSource,
    KillSessions,
    Operations,
    SetReadLock,
    SetSemiSync,
    StartReplica,
    Threads,
    dialect_of,
    leaving_stopped,
)
from services.recovery.core.model.sequences import by_commit_times, repoint
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.servers.positions import channel_from
from services.recovery.core.steps.applier import ApplierCommand
from services.recovery.core.steps.command import StepResult
from services.shared.mysql.change_source import LATER
from services.shared.mysql.gtid import GtidSet
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class RepointCommand(ApplierCommand):
    """Point a server at the new primary, or at the step's source, and wait until it connects.

    Attributes:
        backlog: It acknowledges no commit of the new primary before it has received these, so that is waited for, too.
    """

    kind = StepKind.REPOINT
    hold = timedelta(seconds=30)
    phase = "repoint"

    backlog: GtidSet | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class BacklogResult(StepResult):
    """Result of REPOINT if the replica is connected, but has not received its backlog in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrantResult(StepResult):
    """Result of REPOINT if an old primary has transactions that the new one lacks: their GTID set."""

    errant: str


@dataclass(frozen=True, slots=True)
class UnfencedResult(StepResult):
    """Result of REPOINT if a client writes to an old primary whose fence could not be confirmed."""


def repoint_step(
    replica: Instance,
    failed: InstanceKey,
    source: InstanceKey,
    successor: InstanceKey,
    kept_stopped: Threads = NO_THREADS,
    *,
    matches: bool = False,
) -> Step:
    """Return the re-point of a recovery; the step has a `source` only if that is not the successor.

    Args:
        matches: Its position is found by commit times.
    """
    stop, change, start = repoint(replica, failed, source)
    operations = (stop, by_commit_times(change) if matches else change, *leaving_stopped(kept_stopped, start))
    return step_on(replica, StepKind.REPOINT, operations, source=None if source == successor else source)


def follow_step(primary: Instance, target: Instance, *, by_position: bool = False) -> Step:
    """Return the step that starts replication from the new primary on the old one, with the channel it has.

    It also disables the wait for acknowledgements. This can take up to a second, so it runs after the promotion.
    """
    begin = place_step(primary, target).operations if by_position else ()
    operations = (KillSessions(), *swap_semi_sync(primary, target), *begin, StartReplica())
    return step_on(primary, StepKind.REPOINT, operations)


def place_step(primary: Instance, target: Instance) -> Step:
    """Return the step that sets the start position of an old primary without GTID to that of the new primary."""
    like = channel_from(target, primary.key)
    channel = ReplicationChannel(target.key, heartbeat_period=like.heartbeat_period if like is not None else None)
    return step_on(primary, StepKind.REPOINT, (ChangeSource.of(channel, target.key, LATER),))


def unstarted_step(primary: Instance, target: Instance, *, by_position: bool) -> Step | None:
    """Return the remaining step for an old primary whose replication is started by others; None if there is none."""
    step = place_step(primary, target) if by_position else step_on(primary, StepKind.REPOINT)
    if dialect_of(primary).mariadb:
        return replace(step, operations=(*step.operations, SetReadLock(False)))
    return step if by_position else None


def swap_semi_sync(instance: Instance, target: Instance) -> Operations:
    """Return the operations that make an old primary stop waiting, and acknowledge as the new one did before."""
    acknowledges = target.semi_sync.replica_enabled and instance.semi_sync.replica_enabled is False
    return (
        *((SetSemiSync(source=False),) if instance.semi_sync.source_enabled else ()),
        *((SetSemiSync(replica=True),) if acknowledges else ()),
    )
