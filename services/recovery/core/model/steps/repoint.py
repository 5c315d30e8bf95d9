"""REPOINT: a replica, or the old primary of a switchover, gets a new source. Pure."""

from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    NO_THREADS,
    ChangeSource,
    KillSessions,
    Operations,
    SetReadLock,
    SetSemiSync,
    StartReplica,
    Threads,
    start_without_threads,
)
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.sequences import position_by_commit_times, repoint
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.command import StepResult
from services.shared.mysql.change_source import LATER
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

IN_LOOKUP: Final = "its IO thread has not stopped yet, probably because a DNS lookup hangs"
"""The outcome of a postponed re-point. No statement interrupts a lookup, and the server does not report one."""


@dataclass(frozen=True, kw_only=True)
class RepointCommand(ApplierCommand):
    """Point a server at the new primary, or at the step's source, and wait until it connects.

    Attributes:
        backlog: Transactions that the replica must receive before it can acknowledge a commit of the new primary. The
            step waits for them too.
    """

    kind = StepKind.REPOINT
    sql_handler = "repoint.repoint"
    hold = timedelta(seconds=30)
    phase = "repoint"

    backlog: GtidSet = NO_GTIDS


@dataclass(frozen=True, slots=True, kw_only=True)
class BacklogResult(StepResult):
    """Result of REPOINT if the replica is connected, but has not received its backlog in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrantResult(StepResult):
    """Result of REPOINT if the old primary has transactions that the new primary lacks. `errant` is their GTID set."""

    errant: str


@dataclass(frozen=True, slots=True)
class UnfencedResult(StepResult):
    """Result of REPOINT if a client writes to an old primary whose fence could not be confirmed."""


def list_replicas_with_hung_lookup(recovery: Recovery) -> list[InstanceKey]:
    """Return the replicas whose re-point a recovery has postponed because of a DNS lookup."""
    return sorted({step.instance for step in recovery.steps if step.instance and step.outcome == IN_LOOKUP})


def repoint_step(
    replica: Instance,
    failed: InstanceKey,
    source: InstanceKey,
    successor: InstanceKey,
    kept_stopped: Threads = NO_THREADS,
    *,
    needs_match: bool = False,
) -> Step:
    """Return the step that re-points a replica. The step's `source` is None if the new source is the successor.

    Args:
        needs_match: Find the start position by commit times, not by GTID.
    """
    stop, change, start = repoint(replica, failed, source)
    operations = (
        stop,
        position_by_commit_times(change) if needs_match else change,
        *start_without_threads(kept_stopped, start),
    )
    return make_step(replica, StepKind.REPOINT, operations, source=None if source == successor else source)


def follow_new_primary_step(primary: Instance, target: Instance, *, by_position: bool = False) -> Step:
    """Return the step that starts the old primary's prepared channel from the new primary.

    It also disables the wait for acknowledgements. This can take up to a second, so it runs after the promotion.
    """
    set_position = set_start_position_step(primary, target).operations if by_position else ()
    operations = (KillSessions(), *swap_semi_sync(primary, target), *set_position, StartReplica())
    return make_step(primary, StepKind.REPOINT, operations)


def set_start_position_step(primary: Instance, target: Instance) -> Step:
    """Return the step that makes an old primary without GTID start at the new primary's position."""
    template_channel = target.channel_from(primary.key)
    channel = ReplicationChannel(
        target.key, heartbeat_period=template_channel.heartbeat_period if template_channel is not None else None
    )
    return make_step(primary, StepKind.REPOINT, (ChangeSource.of(channel, target.key, LATER),))


def leave_unstarted_step(primary: Instance, target: Instance, *, by_position: bool) -> Step | None:
    """Return the last step for an old primary whose replication the operator will start, or None if it needs none.

    Without GTID, the step sets the start position. On MariaDB, it releases the read lock that has blocked the writes.
    """
    step = set_start_position_step(primary, target) if by_position else make_step(primary, StepKind.REPOINT)
    if primary.traits.lacks_super_read_only:
        return replace(step, operations=(*step.operations, SetReadLock(False)))
    return step if by_position else None


def swap_semi_sync(old_primary: Instance, target: Instance) -> Operations:
    """Return the operations that end an old primary's semi-sync wait, and let it acknowledge if the target did."""
    acknowledges = target.semi_sync.replica_enabled and old_primary.semi_sync.replica_enabled is False
    return (
        *((SetSemiSync(source=False),) if old_primary.semi_sync.source_enabled else ()),
        *((SetSemiSync(replica=True),) if acknowledges else ()),
    )
