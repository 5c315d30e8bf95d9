"""CONFIGURE and SEMI_SYNC: the settings on which durability depends. Pure."""

from datetime import timedelta

from services.recovery.core.model.operations import (
    Degrade,
    Operations,
    RelaxFlushing,
    ReleaseCommits,
    RestoreFlushing,
    SetSemiSync,
    StartReplica,
)
from services.recovery.core.model.recovery import SemiSyncSource
from services.recovery.core.model.sequences import set_acknowledging
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.shared.group.record import SavedFlushing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class ConfigureCommand(Command):
    """Change settings of a server; the step's `purpose` names them."""

    kind = StepKind.CONFIGURE
    sql_handler = "configure.configure"
    hold = timedelta(seconds=30)
    is_guarded = False  # This step stops an applier only after the whole relay log is applied.

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.done(reading=server)


def release_commits_step(primary: Instance) -> Step:
    """Return the step that completes the waiting commits of a primary, once enough replicas acknowledge again."""
    purpose = "have any waiting commits acknowledged by a replica"
    return make_step(primary, StepKind.CONFIGURE, [ReleaseCommits()], purpose=purpose)


def enlistment_step(replica: Instance, successor: InstanceKey) -> Step:
    """Return the step that enlists a replica of the future primary: it makes that replica acknowledge commits.

    A rollback keeps the setting, and only starts the IO thread again.
    """
    operations = set_acknowledging(replica, True)
    undo = tuple(operation for operation in operations if isinstance(operation, StartReplica))
    return make_step(
        replica, StepKind.CONFIGURE, operations, purpose="acknowledge commits", undo=undo, source=successor
    )


def is_enlistment(step: Step) -> bool:
    return step.kind is StepKind.CONFIGURE and any(switch.replica for switch in step.get_operations(SetSemiSync))


def relax_flushing_step(replica: Instance, saved: SavedFlushing) -> Step:
    purpose, undo = "apply the backlog without a flush at each commit", restore_flushing_step(replica, saved).operations
    return make_step(replica, StepKind.CONFIGURE, [RelaxFlushing()], purpose=purpose, undo=undo)


def restore_flushing_step(server: Instance, saved: SavedFlushing) -> Step:
    restore = RestoreFlushing(saved.sync_binlog, saved.flush_log, saved.relay_log_purge)
    return make_step(server, StepKind.CONFIGURE, [restore], purpose="restore the flush settings, and flush the logs")


def degrade_step(primary: Instance) -> Step:
    """Return the step after which a strict primary acknowledges commits that no replica has."""
    return make_step(primary, StepKind.CONFIGURE, [Degrade()], purpose="commit without a replica")


def record_degradation_step(primary: Instance) -> Step:
    """Return the step that records a degradation which primacy has not caused. It changes no server."""
    return make_step(primary, StepKind.CONFIGURE, [Degrade(source=None)], purpose="record that the cluster is degraded")


class SemiSyncCommand(Command):
    """Enable or disable the semi-sync wait of a server after a promotion."""

    kind = StepKind.SEMI_SYNC
    sql_handler = "configure.semi_sync"
    hold = timedelta(seconds=20)


def get_semi_sync_wait(primary: Instance) -> SemiSyncSource | None:
    """Return the semi-sync wait that a primary had when last read, or None if it was disabled or is unknown."""
    semi_sync = primary.semi_sync
    count = 1 if primary.traits.waits_for_one_replica else semi_sync.wait_count
    return SemiSyncSource(count, semi_sync.timeout) if semi_sync.source_enabled else None


def why_cannot_enable_wait(old_wait: SemiSyncSource, successor: Instance, ready_count: int) -> str:
    """Return why a new primary cannot wait for acknowledgements, or "" if it can."""
    if successor.semi_sync.source_enabled is None:
        return "the plugin of semi-synchronous replication is not installed there, or was not read"
    if ready_count < old_wait.wait_for_replica_count:
        return f"acknowledging replicas: {ready_count}; the old primary waited for {old_wait.wait_for_replica_count}"
    return ""


def inherit_wait_operations(old_wait: SemiSyncSource | None, successor: Instance, ready_count: int) -> Operations:
    """Return the operations that give a new primary the semi-sync wait of the old primary, if that is possible.

    If the new primary is configured to wait but has too few acknowledging replicas, its wait is disabled, because its
    commits would hang.

    Args:
        old_wait: The semi-sync wait of the old primary, or None if it did not wait.
        ready_count: Number of replicas that will acknowledge the new primary's commits.
    """
    own_wait = get_semi_sync_wait(successor)
    wanted_wait = old_wait or own_wait
    if wanted_wait is not None and why_cannot_enable_wait(wanted_wait, successor, ready_count):
        return (SetSemiSync(source=False),) if own_wait is not None else ()
    if old_wait is None:
        return ()
    return (SetSemiSync(source=True, replica_count=old_wait.wait_for_replica_count, timeout=old_wait.timeout),)
