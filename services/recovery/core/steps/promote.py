"""PROMOTE: a replica becomes the primary. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta

from services.recovery.core.model.operations import EnableEvent, Operations, SetReadOnly, StartReplica, dialect_of
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.sequences import remove_channels, repoint, resume_replication
from services.recovery.core.model.step import Step, StepKind, StepState, step_on
from services.recovery.core.servers.record import EffectKind
from services.recovery.core.steps.command import Command, Context, DryRun, StepResult
from services.recovery.core.steps.read_only import refuse_writes
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


@dataclass(frozen=True, kw_only=True)
class PromoteCommand(Command):
    """Remove the replication of a replica, and make it writable unless the writes of its cluster are closed."""

    kind = StepKind.PROMOTE
    hold = timedelta(seconds=20)
    phase = "promote"
    promotes = True

    writes_closed: bool = False

    def begin(self, context: Context) -> Command:
        return replace(self, writes_closed=context.writes_closed)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return PromoteResult(self.step.number, StepState.DONE, reading=server)

    @classmethod
    def role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """The intent claims the server, until it is certain that no promotion has taken effect there."""
        if step.state is StepState.RUNNING:
            return Role.CLAIMED
        has_failed = step.state in (StepState.FAILED, StepState.SKIPPED)
        return Role.LEFT if has_failed and step.instance not in recovery.maybe_promoted else None

    @classmethod
    def effects(cls, step: Step) -> Iterator[EffectKind]:
        yield from super().effects(step)
        if step.is_first_entry:
            yield EffectKind.REASSIGNED


@dataclass(frozen=True, slots=True, kw_only=True)
class PromoteResult(StepResult):
    """Result of PROMOTE.

    Attributes:
        since: Time from when the server became writable to the end of the step; None: it was writable before.
        events_left: A later step is to enable the other scheduled events, with more time or a new session.
    """

    since: timedelta | None = None
    events_left: bool = False


def promote_step(chosen: Instance, failed: Instance, interim: InstanceKey | None = None) -> Step:
    """Return the step that promotes a replica; a co-primary keeps replicating from the other one."""
    if chosen.key not in failed.sources:
        return step_on(chosen, StepKind.PROMOTE, _promotion(chosen), undo=_undo_of_promotion(chosen))
    if interim is not None:
        channels = (
            channel.from_source(interim) if channel.source == failed.key else channel for channel in chosen.channels
        )
        chosen = replace(chosen, channels=tuple(channels))
    writable = () if chosen.read_only is False and not chosen.super_read_only else (SetReadOnly(False),)
    operations = (*writable, *_restore_pair(chosen, failed.key))
    return step_on(chosen, StepKind.PROMOTE, operations, source=failed.key)


def _promotion(instance: Instance) -> Operations:
    """Return the operations that make a replica writable and remove its replication.

    They have this order because applications are waiting. The replica receives nothing more and has applied everything,
    so its threads are harmless, and stopping them may take long: while they connect to a vanished host, or while a
    backup locks the server (`FLUSH TABLES WITH READ LOCK`, `LOCK INSTANCE FOR BACKUP`). Neither blocks a change of
    `read_only`.
    """
    return (SetReadOnly(False), *remove_channels(instance))


def _undo_of_promotion(instance: Instance) -> Operations:
    """Return the operations that undo a failed promotion: the server is read-only and replicates again, if it can.

    It may have become writable before the promotion failed, and the old primary will be writable again.
    """
    if not instance.channels:
        return ()
    read_only = () if instance.read_only is False else (refuse_writes(instance),)
    return (*read_only, StartReplica())


def _restore_pair(instance: Instance, other: InstanceKey) -> Operations:
    """Return the operations that keep a promoted co-primary a replica of the other one, for when that one returns."""
    sources = [channel.source for channel in instance.channels]
    return (
        repoint(instance, sources[0], other)
        if sources and other not in sources
        else resume_replication(instance, other)
    )


def enable_events(instance: Instance, old_primary: Instance, members: Collection[Instance]) -> tuple[EnableEvent, ...]:
    """Return the operations that enable the old primary's scheduled events on the new one.

    Replication disables every event on a replica, whatever its state on the source. So an event is enabled only if it
    was running on the old primary.
    """
    return _enabling(instance, old_primary, members, _idle_events(old_primary))


def _enabling(
    instance: Instance, old_primary: Instance, members: Collection[Instance], disabled: Collection[tuple[str, str]]
) -> tuple[EnableEvent, ...]:
    """Return the operations that enable the replicated events of a server, except those that stay `disabled`.

    Each event keeps its definer, which would otherwise become primacy's account. The old primary disables its own
    events when it replicates these statements, so they are logged unless they could stop a member's applier: one that
    checks privileges, or whose server lacks the event.
    """
    settings = instance.settings
    if settings is None:
        return ()
    replicas = [member for member in members if member.channels]
    may_log = not any(map(_may_check_privileges, replicas))
    present = [_idle_events(replica) for replica in replicas if replica.key != old_primary.key]
    return tuple(
        EnableEvent(
            event.database,
            event.name,
            event.definer,
            logged=may_log and all((event.database, event.name) in events for events in present),
        )
        for event in settings.idle_events
        if event.by_replication and (event.database, event.name) not in disabled
    )


def stopped_events(primary: Instance, members: Collection[Instance]) -> tuple[EnableEvent, ...]:
    """Return the operations that enable what is still disabled on a primary because it once was a replica.

    There are none while it replicates, or is in a group: such events may run on the server that they come from.
    """
    is_origin = primary.leads and not (primary.channels or primary.upstreams or primary.group)
    return _enabling(primary, primary, members, _disabled_by_operator(primary, members)) if is_origin else ()


def _disabled_by_operator(primary: Instance, members: Collection[Instance]) -> set[tuple[str, str]]:
    """Return the events that are not meant to run. Only the member that was the primary at that time shows this."""
    return {
        (event.database, event.name)
        for member in (primary, *members)
        for event in (member.settings.idle_events if member.settings else ())
        if not event.by_replication
    }


def _may_check_privileges(replica: Instance) -> bool:
    channels = replica.channels if not dialect_of(replica).mariadb else ()
    return any(channel.settings is None or channel.settings.privilege_checks_user for channel in channels)


def _idle_events(server: Instance) -> set[tuple[str, str]]:
    return {(event.database, event.name) for event in (server.settings.idle_events if server.settings else ())}
