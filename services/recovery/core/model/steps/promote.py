"""PROMOTE: a replica becomes the primary. Pure.

Scheduled events move with the promotion. Replication disables every event on a replica, whatever its state on the
source. So the new primary enables only the events that were running on the old primary.
"""

from collections.abc import Collection
from copy import replace
from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.operations import EnableEvent, Operations, SetReadOnly, StartReplica, dialect_of
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.sequences import remove_channels, repoint, resume_replication
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.recovery.core.model.steps.read_only import refuse_writes
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


@dataclass(frozen=True, kw_only=True)
class PromoteCommand(Command):
    """Remove the replication of a replica, and make it writable unless the writes of its cluster are closed."""

    kind = StepKind.PROMOTE
    sql_handler = "promote.promote"
    hold = timedelta(seconds=20)
    phase = "promote"
    promotes = reassigns = True

    writes_closed: bool = False

    def begin(self, run: RunState) -> Command:
        return replace(self, writes_closed=run.cluster.is_closed)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return PromoteResult(self.step.number, StepState.DONE, reading=server)

    @classmethod
    def get_role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """Return CLAIMED from the intent on, and LEFT once it is certain that no promotion has taken effect."""
        if step.state is StepState.RUNNING:
            return Role.CLAIMED
        has_failed = step.state in (StepState.FAILED, StepState.SKIPPED)
        return Role.LEFT if has_failed and step.instance not in recovery.maybe_promoted else None


@dataclass(frozen=True, slots=True, kw_only=True)
class PromoteResult(StepResult):
    """Result of PROMOTE.

    Attributes:
        since: Time from when the server became writable to the end of the step. None if it was already writable.
        events_left: Some scheduled events are still disabled. A later step enables them, with more time or a new
            session.
        is_start_left: The channel of a co-primary may still be stopping, so a later step starts it.
    """

    since: timedelta | None = None
    events_left: bool = False
    is_start_left: bool = False


def promote_step(chosen: Instance, failed: Instance, donor: InstanceKey | None = None) -> Step:
    """Return the step that promotes a replica.

    An ordinary replica loses its channels. If `failed` replicates from it, the two are co-primaries: the replica keeps
    a channel from `failed`, which is then the step's `source`, and the step has no undo.

    Args:
        donor: The replica from which a co-primary fetches first. Its channel must then be pointed back to `failed`.
    """
    if chosen.key not in failed.sources:
        return make_step(
            chosen, StepKind.PROMOTE, _promotion_operations(chosen), undo=_undo_promotion_operations(chosen)
        )
    if donor is not None:
        channels = (
            channel.from_source(donor) if channel.source == failed.key else channel for channel in chosen.channels
        )
        chosen = replace(chosen, channels=tuple(channels))
    writable = () if chosen.read_only is False and not chosen.super_read_only else (SetReadOnly(False),)
    operations = (*writable, *_restore_pair_operations(chosen, failed.key))
    return make_step(chosen, StepKind.PROMOTE, operations, source=failed.key)


def _promotion_operations(server: Instance) -> Operations:
    """Return the operations that make a replica writable and remove its replication.

    The server becomes writable first, because applications are waiting. Its threads are harmless by then: it receives
    nothing more, and has applied everything. Stopping them may take long, while they connect to a vanished host, or
    while a backup locks the server (`FLUSH TABLES WITH READ LOCK`, `LOCK INSTANCE FOR BACKUP`). Neither case blocks a
    change of `read_only`.
    """
    return (SetReadOnly(False), *remove_channels(server))


def _undo_promotion_operations(server: Instance) -> Operations:
    """Return the operations that undo a failed promotion: the server is read-only and replicates again, if it can.

    It may have become writable before the promotion failed, and the old primary will be writable again.
    """
    if not server.channels:
        return ()
    read_only = () if server.read_only is False else (refuse_writes(server),)
    return (*read_only, StartReplica())


def _restore_pair_operations(server: Instance, partner: InstanceKey) -> Operations:
    """Return the operations that keep a promoted co-primary a replica of its partner, for when the partner returns."""
    sources = [channel.source for channel in server.channels]
    return (
        repoint(server, sources[0], partner)
        if sources and partner not in sources
        else resume_replication(server, partner)
    )


def move_events_operations(
    server: Instance, old_primary: Instance, members: Collection[Instance]
) -> tuple[EnableEvent, ...]:
    """Return the operations that enable the old primary's running scheduled events on the new primary."""
    return _enable_events_operations(server, old_primary, members, _get_idle_events(old_primary))


def _enable_events_operations(
    server: Instance, old_primary: Instance, members: Collection[Instance], disabled: Collection[tuple[str, str]]
) -> tuple[EnableEvent, ...]:
    """Return the operations that enable the replicated events of a server, except those that stay `disabled`.

    Each event keeps its definer, which would otherwise become primacy's account. The statements are written to the
    binary log, so that the old primary disables its own events when it replicates them. They are not logged if they
    could stop a member's applier, because that applier checks privileges or its server lacks the event.
    """
    settings = server.settings
    if settings is None:
        return ()
    replicas = [member for member in members if member.channels]
    may_log = not any(map(_may_check_privileges, replicas))
    events_by_replica = [_get_idle_events(replica) for replica in replicas if replica.key != old_primary.key]
    return tuple(
        EnableEvent(
            event.database,
            event.name,
            event.definer,
            logged=may_log and all((event.database, event.name) in events for events in events_by_replica),
        )
        for event in settings.idle_events
        if event.by_replication and (event.database, event.name) not in disabled
    )


def find_stopped_events(primary: Instance, members: Collection[Instance]) -> tuple[EnableEvent, ...]:
    """Return the operations that enable the events which are still disabled because the primary was once a replica.

    Return nothing while the primary replicates or is in a group, because the events may run on their original server.
    """
    is_origin = primary.leads and not (primary.channels or primary.upstreams or primary.group)
    return (
        _enable_events_operations(primary, primary, members, _find_events_disabled_by_operator(primary, members))
        if is_origin
        else ()
    )


def _find_events_disabled_by_operator(primary: Instance, members: Collection[Instance]) -> set[tuple[str, str]]:
    """Return the events that an operator has disabled. Only the member that was the primary then shows that state."""
    return {
        (event.database, event.name)
        for member in (primary, *members)
        for event in (member.settings.idle_events if member.settings else ())
        if not event.by_replication
    }


def _may_check_privileges(replica: Instance) -> bool:
    """Return whether a MySQL applier has a `PRIVILEGE_CHECKS_USER`. Unread settings count as having one."""
    channels = replica.channels if not dialect_of(replica).mariadb else ()
    return any(channel.settings is None or channel.settings.privilege_checks_user for channel in channels)


def _get_idle_events(server: Instance) -> set[tuple[str, str]]:
    return {(event.database, event.name) for event in (server.settings.idle_events if server.settings else ())}
