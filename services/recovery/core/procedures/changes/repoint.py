"""The re-point of one replica to another source: its steps, and its requirements. Pure.

Promotions, the relocation of a dead source's replicas and requested changes all take their re-points from here. A check
raises `Refused`. The replicas of a new primary are not checked here, but with its choice: see `candidates/outcome.py`.

With GTID, any source is possible. The replica must have no errant transactions, because they could spread after the
re-point. Its relay log must not have the only copy of a transaction, because a change of source deletes that log.

Without GTID, a replica can move up beside its source, or below a sibling. A position in one binary log is not valid in
another. But the server in between knows both its position in its source's log and the end of its own log. While its
replication is stopped, both positions describe the same data. That server must be read-only, or its log could have more
than its source's log. Any other move needs a match by commit times (see `servers/commit_times.py`).

- Up, for db3 in db1 -> db2 -> db3: stop db2, and let db3 apply the whole log of db2. db3 then continues at the position
  that db2 has reached in the log of db1.
- Below, for db3 and its sibling db2: stop both at the same position in the log of db1, db2 with `START ... UNTIL`. db3
  then continues at the end of the log of db2.
"""

from copy import replace
from datetime import timedelta

from services.recovery.core.model import sequences
from services.recovery.core.model.change import ChangeRefusal, Refused
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import (
    Situation,
    describe_unreachable,
    instance_of,
    list_sources_above,
)
from services.recovery.core.model.operations import (
    NO_THREADS,
    ChangeSource,
    ExpectSource,
    PositionOf,
    StartReplicaUntil,
    StopReplica,
    Threads,
    WaitForPosition,
    WaitForReplication,
    WaitForTransactions,
    start_without_threads,
)
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import (
    classify_transactions,
    find_gtids_from_other_sources,
    get_received,
)
from services.recovery.core.model.servers.replicate_from import (
    list_unread_settings,
    refuses_auto_position,
    why_not_replicate_from,
    why_out_of_order,
    why_would_discard,
)
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.change import change_step, start_step, stop_step
from services.recovery.core.safety.relay_logs import why_only_copy
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberRole
from services.shared.topology.snapshot import TopologySnapshot


def plan_move_by_gtid(
    replica: Instance, channel: ReplicationChannel, target: Instance, kept_stopped: Threads
) -> tuple[Step, ...]:
    """Return the steps of a requested re-point by GTID.

    A MariaDB source refuses a replica that is ahead of it. So the replica is stopped first, until the new source has
    caught up with it.
    """
    repoint = _move_step(replica, channel, target.key, kept_stopped=kept_stopped)
    if not replica.traits.refuses_replica_ahead:
        return (repoint,)
    wait = change_step(target, f"catch up with {replica.key}", WaitForTransactions(replica.key))
    return stop_step(replica, channel), wait, repoint


def plan_move_by_position(
    snapshot: TopologySnapshot, replica: Instance, channel: ReplicationChannel, target: Instance, timeout: timedelta
) -> tuple[Step, ...]:
    """Return the steps that move a replica by file and offset."""
    source = snapshot.instances.get(channel.source)
    if source is not None and target.key in source.sources:
        _check_server_in_between(replica, channel, source)
        return _move_up_steps(replica, channel, source, target, timeout)
    if channel.source in target.sources:
        _check_server_in_between(replica, channel, target)
        return _move_below_steps(replica, channel, target, timeout)
    raise Refused(
        ChangeRefusal.NO_GTID,
        f"{replica.key} uses file and offset, which are not valid on {target.key}, so it can be moved "
        "only beside its source or below a sibling; or switch it to GTID first",
    )


def can_match_commit_times(replica: Instance, channel: ReplicationChannel, target: Instance) -> bool:
    """Return whether a channel uses file and offset, and may get its position at another source by commit times."""
    return not channel.gtid_positioning and not why_cannot_match(replica, target)


def plan_move_by_commit_times(
    replica: Instance, channel: ReplicationChannel, target: Instance, kept_stopped: Threads
) -> tuple[Step, ...]:
    """Return the step that moves a replica without GTID below any server."""
    check_channel_settings(replica, channel)
    if replica.read_only is not True:
        raise Refused(ChangeRefusal.WRITABLE, f"{replica.key} is not read-only: make it read-only first")
    change = sequences.position_by_commit_times(ChangeSource.of(channel, target.key))
    purpose = f"replicate from {target.key} instead of {channel.source}, by a match of commit times (experimental)"
    return (change_source_step(replica, channel, change, purpose, kept_stopped),)


def _check_server_in_between(replica: Instance, channel: ReplicationChannel, middle_server: Instance) -> None:
    """Check that the server in between knows both positions while its replication is stopped."""
    if silence_reason := describe_unreachable(middle_server):
        raise Refused(ChangeRefusal.UNREACHABLE, f"{middle_server.key} {silence_reason}")
    if middle_server.read_only is not True:
        raise Refused(
            ChangeRefusal.WRITABLE,
            f"{middle_server.key} is not read-only: its own writes are missing from the servers above it",
        )
    if len(middle_server.channels) != 1 or len(replica.channels) != 1:
        raise Refused(ChangeRefusal.CHANNEL_NOT_NAMED, f"{middle_server.key} or {replica.key} has several channels")
    if any(
        checked_channel.runs_until or not checked_channel.replicating
        for checked_channel in (middle_server.channels[0], channel)
    ):
        raise Refused(
            ChangeRefusal.NOT_A_REPLICA, f"{middle_server.key} or {replica.key} does not replicate at the moment"
        )
    check_channel_settings(replica, channel)


def _move_up_steps(
    replica: Instance, channel: ReplicationChannel, source: Instance, target: Instance, timeout: timedelta
) -> tuple[Step, ...]:
    source_channel = source.channels[0]
    wait = WaitForPosition(PositionOf(source.key, own_log=True), timeout=timeout)
    return (
        stop_step(source, source_channel),
        change_step(replica, f"apply the whole binary log of {source.key}", wait),
        _move_step(replica, channel, target.key, PositionOf(source.key)),
        start_step(source, source_channel, timeout),
    )


def _move_below_steps(
    replica: Instance, channel: ReplicationChannel, sibling: Instance, timeout: timedelta
) -> tuple[Step, ...]:
    sibling_channel, meeting_position = sibling.channels[0], PositionOf(replica.key)
    await_sibling_position = WaitForPosition(PositionOf(sibling.key), timeout=timeout)
    run_until_meeting = (
        StartReplicaUntil(position_of=meeting_position),
        WaitForPosition(meeting_position, exact=True, timeout=timeout),
    )
    return (
        stop_step(sibling, sibling_channel),
        change_step(replica, f"reach the position of {sibling.key}", await_sibling_position),
        stop_step(replica, channel),
        change_step(StopReplica().apply(sibling), f"stop exactly at the position of {replica.key}", *run_until_meeting),
        _move_step(replica, channel, sibling.key, PositionOf(sibling.key, own_log=True)),
        start_step(sibling, sibling_channel, timeout),
    )


def _move_step(
    replica: Instance,
    channel: ReplicationChannel,
    target: InstanceKey,
    position: PositionOf | None = None,
    kept_stopped: Threads = NO_THREADS,
) -> Step:
    change = ChangeSource.of(channel, target, position)
    return change_source_step(
        replica, channel, change, f"replicate from {target} instead of {channel.source}", kept_stopped
    )


def change_source_step(
    replica: Instance,
    channel: ReplicationChannel,
    change: ChangeSource,
    purpose: str,
    kept_stopped: Threads = NO_THREADS,
) -> Step:
    """Return the step that changes a channel's source or positioning, and starts all threads except `kept_stopped`."""
    stop, start = sequences.stop_and_start(replica, channel)
    # The channel may reach its source under another address than the source's key.
    source = channel.source if change.config.source == channel.endpoint else change.config.source
    start_operations = (
        start_without_threads(kept_stopped, start)
        if kept_stopped
        else (start, WaitForReplication(source, channel=channel.name))
    )
    step = change_step(replica, purpose, ExpectSource(channel.name, channel.source), stop, change, *start_operations)
    return replace(step, source=source)


def why_orphan_cannot_move(situation: Situation, orphan: Instance, target: Instance) -> str:
    """Return why a replica of the failed server cannot be re-pointed to another source now, or "" if it can.

    The replica must have a channel from the failed server.
    """
    channel = orphan.channel_from(situation.failed)
    assert channel is not None
    try:
        check_new_source(situation.cluster, orphan, target)
        if can_match_commit_times(orphan, channel, target):
            check_relay_log(situation.snapshot, orphan, channel)
        else:
            _check_positioning(orphan, target, channel)
        check_gtid_sets(situation.snapshot, orphan, target, situation.failed, is_orphan=True)
    except Refused as refused:
        return refused.reason
    return ""


def check_new_source(cluster: Cluster, replica: Instance, target: Instance) -> None:
    """Check that the topology and the settings let a replica use a source. `check_gtid_sets` compares transactions."""
    if replica.key == target.key:
        raise Refused(ChangeRefusal.SAME_INSTANCE, f"{replica.key} cannot replicate from itself")
    if replica.key in list_sources_above(cluster.snapshot, target.key):
        raise Refused(
            ChangeRefusal.SOURCE_IS_DESCENDANT,
            f"{target.key} replicates from {replica.key}: this would create a replication loop",
        )
    _check_group(replica, target)
    if refuses_auto_position(target, replica):
        check_gtid_mode(target)  # It has a code of its own.
    check_can_replicate_from(replica, target, cluster.policy)
    check_server_id(cluster.snapshot, replica, target.key)
    if reason := why_out_of_order(replica, target, cluster.snapshot, cluster.inherited):
        raise Refused(ChangeRefusal.CANNOT_REPLICATE_FROM, reason)


def check_can_replicate_from(replica: Instance, target: Instance, policy: Policy) -> None:
    refusal = why_not_replicate_from(replica, target, policy)
    if refusal:
        raise Refused(
            ChangeRefusal.CANNOT_REPLICATE_FROM, f"{replica.key} cannot replicate from {target.key}: {refusal}"
        )


def check_server_id(snapshot: TopologySnapshot, replica: Instance, source: InstanceKey) -> None:
    if reason := why_would_discard(snapshot, replica, source):
        raise Refused(ChangeRefusal.CANNOT_REPLICATE_FROM, reason)


def _check_group(replica: Instance, target: Instance) -> None:
    group = replica.group
    if group is None:
        return
    if group.role is not GroupMemberRole.PRIMARY:
        raise Refused(
            ChangeRefusal.GROUP_MEMBER,
            f"{replica.key} is a secondary of group {group.name} and replicates within the group",
        )
    if any(member.key == target.key for member in group.members):
        raise Refused(
            ChangeRefusal.GROUP_MEMBER,
            f"{target.key} is in the group of {replica.key}: this would create a replication loop",
        )


def check_relay_log(snapshot: TopologySnapshot, replica: Instance, channel: ReplicationChannel) -> None:
    """Check that another server has the unapplied changes of a replica, so that its relay log may be deleted."""
    servers = (*snapshot.members(replica.cluster_id), instance_of(snapshot, channel.source))
    if reason := why_only_copy(replica, channel.source, servers):
        raise Refused(ChangeRefusal.RELAY_LOG_NEEDED, reason)


def check_move_by_gtid(
    snapshot: TopologySnapshot, replica: Instance, target: Instance, channel: ReplicationChannel
) -> None:
    """Check that a channel can continue at another source: by GTID, without a gap or errant transactions."""
    _check_positioning(replica, target, channel)
    check_gtid_mode(target)
    check_channel_settings(replica, channel)
    check_gtid_sets(snapshot, replica, target, channel.source)


def _check_positioning(replica: Instance, target: Instance, channel: ReplicationChannel) -> None:
    if not channel.gtid_positioning:
        raise Refused(
            ChangeRefusal.NO_GTID,
            f"{replica.key} uses file and offset, which are not valid on {target.key} without GTID; "
            "switch it to GTID first",
        )
    if not replica.has_flavor_of(target):
        raise Refused(ChangeRefusal.NO_GTID, f"GTIDs of {replica.key} and {target.key} are of different flavors")


def check_gtid_mode(instance: Instance) -> None:
    if instance.may_lack_gtid_mode:
        mode = instance.gtid_mode or "not known"
        raise Refused(ChangeRefusal.NO_GTID, f"gtid_mode of {instance.key} is {mode}, not ON")


def check_channel_settings(replica: Instance, channel: ReplicationChannel) -> None:
    """Check that every channel setting was read which a change of the channel would otherwise reset."""
    unread_names = list_unread_settings(channel)
    if unread_names:
        raise Refused(
            ChangeRefusal.SETTING_LOST,
            f"the {', '.join(unread_names)} of {replica.key} could not be read, and this change would reset it; "
            "grant primacy's account SELECT on performance_schema",
        )


def check_gtid_sets(
    snapshot: TopologySnapshot,
    replica: Instance,
    target: Instance,
    source: InstanceKey | None = None,
    *,
    is_orphan: bool = False,
) -> None:
    """Check that an instance has no errant transactions, and lacks none that its new source has purged.

    Args:
        source: The replica's current source, or None if it has none. Transactions from its other sources do not count.
        is_orphan: The current source is dead. The replica's relay log then counts too, because no server may be able to
            send it again. Transactions that are already known as errant do not count, or the replica would have no
            source at all.
    """
    replica_gtids = get_received(replica, source) if is_orphan and source is not None else replica.executed_gtids
    # MariaDB refuses a replica that is ahead of it, and only a requested move waits for the new source.
    may_lag = not is_orphan or target.traits.serves_replica_ahead
    target_gtids = _predict_gtids(snapshot, target, may_lag=may_lag)
    purged_and_missing, errant_gtids = target.purged_gtids - replica_gtids, replica_gtids - target_gtids
    if not (purged_and_missing | errant_gtids).is_known:
        unread_key = target.key if replica_gtids.is_known else replica.key
        raise Refused(
            ChangeRefusal.POSITION_UNKNOWN, f"the executed or purged transactions of {unread_key} could not be read"
        )
    if purged_and_missing:
        raise Refused(
            ChangeRefusal.PURGED,
            f"{target.key} has purged {purged_and_missing}, which {replica.key} lacks, so it needs a rebuild",
        )
    # Transactions that the target lacks are not errant if they came from the replica's other sources.
    if errant_gtids and source is not None:
        source_gtids = target_gtids, instance_of(snapshot, source).executed_gtids
        errant_gtids = errant_gtids.without(find_gtids_from_other_sources(replica, source, source_gtids))
        if is_orphan:
            # Of an orphan's transactions, only those that came from the dead source must be on the target.
            dead_source = Instance(source, flavor=replica.flavor)
            errant_gtids = classify_transactions(replica, dead_source, (), source_gtids).replicated - target_gtids
    if errant_gtids:
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{replica.key} has {errant_gtids}, which neither {target.key} nor any server above it has; "
            f"a rebuild exports them and replaces its data",
        )
    if diverged_domains := replica_gtids.parted_domains(target_gtids):
        problem = (
            f"the history of {replica.key} has diverged from that of {target.key} in domain {min(diverged_domains)}"
        )
        raise Refused(ChangeRefusal.ERRANT_GTID, f"{problem}, so it needs a rebuild")


def _predict_gtids(snapshot: TopologySnapshot, target: Instance, *, may_lag: bool) -> GtidSet:
    """Return the transactions that a server has received. With `may_lag`, add those of the servers above it."""
    above = list_sources_above(snapshot, target.key) if may_lag else ()
    return target.executed_gtids.including(
        *(get_received(target, source) for source in target.sources),
        *(instance_of(snapshot, key).executed_gtids for key in above),
    )
