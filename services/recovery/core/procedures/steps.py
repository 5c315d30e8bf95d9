"""The steps of a plan, with their operations. Pure; a real recovery creates its steps here too.

The time until a cluster is writable again is estimated from typical step durations and the known backlog.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import chain

from services.recovery.core import sequences
from services.recovery.core.agents import host_of, verification_of
from services.recovery.core.model.recovery import SemiSyncSource, Terms
from services.recovery.core.model.step import Step, StepKind, StepState, step_on
from services.recovery.core.operations import (
    ChangeSource,
    EndRescue,
    KillSessions,
    Operation,
    Operations,
    ResetReplica,
    SetReadLock,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StartRescue,
    StopReplica,
    Threads,
    WaitForClients,
    WaitForLongWrites,
    WaitForReplication,
    dialect_of,
    undo_of,
)
from services.recovery.core.policy import PlanningPolicy
from services.recovery.core.positions import by_position, channel_from, kept
from services.recovery.core.situation import Situation, read_from
from services.shared.mysql.change_source import LATER
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor


def waits_for(primary: Instance) -> SemiSyncSource | None:
    """Return how a primary waited for acknowledgements when last seen; None = it did not, or this is not known."""
    semi_sync = primary.semi_sync
    count = 1 if primary.flavor is Flavor.MARIADB else semi_sync.wait_for_replica_count or 1
    return SemiSyncSource(count, semi_sync.timeout) if semi_sync.source_enabled else None


def why_unprotected(waits: SemiSyncSource, successor: Instance, ready: int) -> str:
    """Return why a new primary does not wait for acknowledgements; empty if it can."""
    if successor.semi_sync.source_enabled is None:
        return "the plugin of semi-synchronous replication is not installed there, or was not read"
    if ready < waits.wait_for_replica_count:
        return f"acknowledging replicas: {ready}; the old primary waited for {waits.wait_for_replica_count}"
    return ""


def how_to_protect(waits: SemiSyncSource | None, successor: Instance, ready: int) -> Operations:
    """Return the operations that make a new primary wait for acknowledgements as the old one did, if it can.

    If the new primary is configured to wait but has too few acknowledging replicas, its wait is disabled: otherwise its
    commits would hang.

    Args:
        waits: The settings of the old primary; None = it did not wait.
        ready: Number of its acknowledging replicas.
    """
    own = waits_for(successor)
    wanted = waits or own
    if wanted is not None and why_unprotected(wanted, successor, ready):
        return (SetSemiSync(source=False),) if own is not None else ()
    if waits is None:
        return ()
    return (SetSemiSync(source=True, replica_count=waits.wait_for_replica_count, timeout=waits.timeout),)


def fence_step(failed: Instance) -> Step:
    operations = sequences.make_read_only(failed)
    if failed.stalled:  # The rest is sent only if its disk works again, and must then be undone too.
        operations = tuple(dict.fromkeys((*sequences.lock_out_stalled(failed), *operations)))
    return step_on(failed, StepKind.FENCE, operations, reversible=failed.read_only is False)


def lock_out_step(failed: Instance) -> Step:
    """Return the planned step for a failed primary that was not fenced: the first statement of its fence.

    It waits for nothing, so it can be sent as soon as that server responds again.
    """
    outcome = "sent as soon as this server responds again"
    return step_on(failed, StepKind.LOCK_OUT, fence_step(failed).operations[:1], outcome=outcome)


def preflight_steps(primary: Instance, replicas: Sequence[Instance]) -> tuple[Step, ...]:
    return tuple(Step(0, StepKind.PREFLIGHT, server.key) for server in (primary, *replicas))


def long_writes_step(primary: Instance, terms: Terms) -> Step:
    """Return the step that waits for long writes; by default only for one that is about to end."""
    if terms.kill_long_writes:  # A shutdown waits 30 s for its switchover.
        kill = WaitForLongWrites(kills=True, timeout=timedelta(seconds=20))
        return step_on(primary, StepKind.AWAIT_WRITES, (kill,), hold=timedelta(seconds=25))
    wait = WaitForLongWrites(timeout=terms.wait_for_writes or timedelta(seconds=3))
    return step_on(primary, StepKind.AWAIT_WRITES, (wait,))


def block_step(primary: Instance, client_drain_timeout: timedelta = timedelta()) -> Step:
    """Return the step that blocks writes. If sessions obstruct it, it becomes a fence, so it has the undo of one."""
    fence = sequences.make_read_only(primary)
    undo = undo_of(fence, SetReadOnly(False).apply(primary))
    drain = (WaitForClients(timeout=client_drain_timeout),) if client_drain_timeout else ()
    if dialect_of(primary).mariadb:
        return step_on(primary, StepKind.BLOCK, (*drain, SetReadLock(True), fence[0]), undo=(SetReadLock(False), *undo))
    close = (KillSessions(),) if drain else ()  # MariaDB's fence begins with that.
    return step_on(primary, StepKind.BLOCK, (*drain, *close, SetReadOnly(True)), undo=undo)


def demote_step(primary: Instance, target: Instance) -> Step:
    """Return the step that configures the old primary's channel from the new one, while it is still writable."""
    like = channel_from(target, primary.key)
    assert like is not None, "the candidate replicates from it"
    operations = (*sequences.drop_left_over(primary), sequences.demote(primary, target.key, like))
    undo = StopReplica(channel=""), ResetReplica()  # A restart of the server starts the channel.
    return step_on(primary, StepKind.DEMOTE, operations, undo=undo)


def follow_step(primary: Instance, target: Instance, *, by_position: bool = False) -> Step:
    """Return the step that starts replication from the new primary on the old one, with the channel it has.

    It also disables the wait for acknowledgements. This can take up to a second, so it runs after the promotion.
    """
    begin = place_step(primary, target).operations if by_position else ()
    operations = (KillSessions(), *sequences.swap_semi_sync(primary, target), *begin, StartReplica())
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


def freeze_steps(replicas: Sequence[Instance], failed: InstanceKey) -> tuple[Step, ...]:
    """Return the steps that stop reachable replicas from receiving, so that their positions no longer change.

    For a surviving descendant the statements name its dead source: see `descendants`.
    """
    return tuple(_freeze_step(replica, failed) for replica in replicas if replica.reading.last_check_valid)


def _freeze_step(replica: Instance, failed: InstanceKey) -> Step:
    source = read_from(replica, failed)
    operations = sequences.stop_receiving(replica, source)
    return step_on(replica, StepKind.FREEZE, operations, reversible=True, source=None if source == failed else source)


def drain_step(first: Instance) -> Step:
    step = step_on(first, StepKind.DRAIN, sequences.drain(first), reversible=True)
    if step.undo or all(channel.gtid_positioning for channel in first.channels):
        return step
    return replace(step, undo=(StartReplica(Threads.SQL),))  # The applier may be stopped to get its exact position.


def rescue_step(replica: Instance, failed: InstanceKey) -> Step:
    """Return the step in which a replica that has applied its relay log fetches the rest from the primary's agent.

    Its own channel is stopped completely. If MariaDB only restarted the IO thread later, it would continue from the old
    position, and apply the same transactions again.
    """
    source = read_from(replica, failed)
    channel = channel_from(replica, source) or ReplicationChannel(source)
    own = channel.settings or ChannelSettings()
    settings = ChannelSettings(
        retry_count=1,
        tls_profile=verification_of(replica),
        bind=own.bind,
        network_namespace=own.network_namespace,
        privilege_checks_user=own.privilege_checks_user,
        require_row_format=own.require_row_format,
        require_primary_key_check=own.require_primary_key_check,
    )
    stop, _ = sequences.stop_and_start(replica, channel)
    operations = (EndRescue(), stop, StartRescue(host_of(replica, failed), settings))
    return step_on(replica, StepKind.RESCUE, operations, reversible=True)


def end_rescue_step(replica: Instance) -> Step:
    return step_on(replica, StepKind.END_RESCUE, (EndRescue(),))


def await_step(target: Instance, primary: InstanceKey) -> Step:
    """Return the step that waits until a target has caught up; without GTID it may stop the applier."""
    undo = sequences.apply_received(target, primary) if by_position(target, primary) else ()
    return step_on(target, StepKind.CATCH_UP, source=primary, undo=undo)


def catch_up_step(successor: Instance, failed: InstanceKey, interim: InstanceKey) -> Step:
    operations = sequences.catch_up(successor, failed, interim)
    return step_on(successor, StepKind.CATCH_UP, operations, source=interim, reversible=failed in successor.sources)


def with_events(promote: Step, chosen: Instance, failed: Instance, situation: Situation) -> Step:
    """Return the promotion, with statements that enable the old primary's scheduled events if policy says so."""
    enabled = sequences.enable_events(chosen, failed, situation.cluster) if situation.policy.move_events else ()
    return replace(promote, operations=(*promote.operations, *enabled)) if enabled else promote


def promote_step(chosen: Instance, failed: Instance, interim: InstanceKey | None = None) -> Step:
    """Return the step that promotes a replica; a co-primary keeps replicating from the other one."""
    if chosen.key not in failed.sources:
        return step_on(chosen, StepKind.PROMOTE, sequences.promote(chosen), undo=sequences.undo_promote(chosen))
    if interim is not None:
        channels = (
            channel.from_source(interim) if channel.source == failed.key else channel for channel in chosen.channels
        )
        chosen = replace(chosen, channels=tuple(channels))
    writable = () if chosen.read_only is False and not chosen.super_read_only else (SetReadOnly(False),)
    operations = (*writable, *sequences.restore_pair(chosen, failed.key))
    return step_on(chosen, StepKind.PROMOTE, operations, source=failed.key)


def lost_steps(lost: Iterable[Instance], failed: InstanceKey, policy: PlanningPolicy) -> Iterator[Step]:
    """Yield the detachments that keep lost replicas from a returning former primary.

    A replica that has not applied its relay log keeps it, and is not detached: see `salvage`.
    """
    for replica in sorted(lost, key=lambda replica: replica.key):
        if policy.detach_lost_replicas and replica.reading.last_check_valid and failed in replica.sources:
            outcome = kept(replica, failed)
            operations = sequences.stop_receiving(replica, failed) if outcome else sequences.detach(replica, failed)
            yield step_on(replica, StepKind.DETACH, operations, outcome=outcome)


def restore_steps(taken: Sequence[Step]) -> tuple[Step, ...]:
    """Return the steps that undo the changes of others, the latest change of a server first; one step per server."""
    by_server: dict[InstanceKey, list[Step]] = {}
    for step in reversed(taken):
        if step.instance is not None and step.undo and step.state is not StepState.SKIPPED:
            by_server.setdefault(step.instance, []).append(step)
    restores = []
    for key, steps in sorted(by_server.items()):
        undos = dict.fromkeys(step.undo for step in steps)  # A repeated step is undone once.
        restores.append(Step(0, StepKind.RESTORE, key, tuple(chain(*undos)), dialect=steps[0].dialect))
    return tuple(restores)


def change_step(instance: Instance, purpose: str, *operations: Operation, reversible: bool = True) -> Step:
    """Return a step of a topology change, in its first lane."""
    return step_on(instance, StepKind.CHANGE, operations, reversible=reversible, purpose=purpose, lane=1)


def channel_name(instance: Instance, channel: ReplicationChannel) -> str | None:
    """Return the channel name to use in statements; None: the instance has only one channel."""
    return channel.name if len(instance.channels) > 1 or instance.upstreams else None


def stop_step(replica: Instance, channel: ReplicationChannel) -> Step:
    return change_step(replica, "stop replication", StopReplica(channel=channel_name(replica, channel)))


def start_step(replica: Instance, channel: ReplicationChannel, timeout: timedelta) -> Step:
    start = StartReplica(channel=channel_name(replica, channel))
    wait = WaitForReplication(channel.source, channel=channel.name, timeout=timeout)
    return change_step(replica, "start replication", start, wait)
