"""The re-point of one replica to another source: its steps, and its requirements. Pure.

Promotions, the relocation of a dead source's replicas and requested changes all take their re-points from here. A check
raises `Refused`. The replicas of a new primary are not checked here, but with its choice: see `candidates/outcome.py`.

With GTID any source is possible. The replica is checked for errant transactions first: after the re-point they could
spread. Its relay log must not have the only copy of a transaction, because a change of source deletes it.

Without GTID, a replica can move up beside its source, or below a sibling. Positions in one binary log are not valid in
another, but the server in between knows both: its position in its source's binary log, and the end of its own. While
its replication is stopped, both describe the same state. This requires that it is read-only: with other writes, its
binary log has more than its source's. Any other move needs a match by commit times: see `servers/commit_times.py`.

    up      stop the source, let the replica apply all of it, continue at the source's position in its own source's log
    below   stop both at the same position of their source's log, the sibling by `START ... UNTIL`; continue at the end
            of the sibling's log
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import Situation, instance_of, silence, sources_above
from services.recovery.core.model import sequences
from services.recovery.core.model.change import ChangeRefusal, Refused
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
    leaving_stopped,
)
from services.recovery.core.model.step import Step
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.servers.commit_times import why_cannot_match
from services.recovery.core.servers.positions import (
    channel_from,
    executed,
    from_other_sources,
    held,
    missing,
    purged,
    received,
    union,
    without,
)
from services.recovery.core.servers.replicate_from import unread_settings, why_not_replicate_from, why_out_of_order
from services.recovery.core.steps.change import change_step, start_step, stop_step
from services.shared.mysql.gtid import GtidSet, MariadbGtidSet
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, GroupMemberRole
from services.shared.topology.snapshot import TopologySnapshot


def steps_by_gtid(
    replica: Instance, channel: ReplicationChannel, target: Instance, kept_stopped: Threads
) -> tuple[Step, ...]:
    """Return the steps of a requested re-point by GTID.

    A MariaDB replica is refused by a source that lacks transactions of the replica: so replication is stopped first,
    until the source has caught up with it.
    """
    repoint = _repointed(replica, channel, target.key, kept_stopped=kept_stopped)
    if replica.flavor is not Flavor.MARIADB:
        return (repoint,)
    wait = change_step(target, f"catch up with {replica.key}", WaitForTransactions(replica.key))
    return stop_step(replica, channel), wait, repoint


def steps_by_position(
    snapshot: TopologySnapshot, replica: Instance, channel: ReplicationChannel, target: Instance, timeout: timedelta
) -> tuple[Step, ...]:
    """Return the steps that move a replica by file and offset."""
    source = snapshot.instances.get(channel.source)
    if source is not None and target.key in source.sources:
        _check_between(replica, channel, source)
        return _up(replica, channel, source, target, timeout)
    if channel.source in target.sources:
        _check_between(replica, channel, target)
        return _below(replica, channel, target, timeout)
    raise Refused(
        ChangeRefusal.NO_GTID,
        f"{replica.key} uses file and offset, which are not valid on {target.key}, so it can be moved "
        "only beside its source or below a sibling; or switch it to GTID first",
    )


def can_match(cluster: Cluster, replica: Instance, channel: ReplicationChannel, target: Instance) -> bool:
    """Return whether a channel uses file and offset, and may get its position at another source by commit times."""
    return not channel.gtid_positioning and not why_cannot_match(replica, target, cluster.group_version)


def steps_by_commit_times(
    replica: Instance, channel: ReplicationChannel, target: Instance, kept_stopped: Threads
) -> tuple[Step, ...]:
    """Return the step that moves a replica without GTID below any server."""
    check_settings(replica, channel)
    if replica.read_only is not True:
        raise Refused(ChangeRefusal.WRITABLE, f"{replica.key} is not read-only: make it read-only first")
    change = sequences.by_commit_times(ChangeSource.of(channel, target.key))
    purpose = f"replicate from {target.key} instead of {channel.source}, by a match of commit times (experimental)"
    return (source_step(replica, channel, change, purpose, kept_stopped),)


def _check_between(replica: Instance, channel: ReplicationChannel, between: Instance) -> None:
    """Check that the server in between knows both positions while its replication is stopped."""
    if silent := silence(between):
        raise Refused(ChangeRefusal.UNREACHABLE, f"{between.key} {silent}")
    if between.read_only is not True:
        raise Refused(
            ChangeRefusal.WRITABLE,
            f"{between.key} is not read-only: its own writes are missing from the servers above it",
        )
    if len(between.channels) != 1 or len(replica.channels) != 1:
        raise Refused(ChangeRefusal.CHANNEL_NOT_NAMED, f"{between.key} or {replica.key} has several channels")
    if any(one.runs_until or not one.replicating for one in (between.channels[0], channel)):
        raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{between.key} or {replica.key} does not replicate at the moment")
    check_settings(replica, channel)


def _up(
    replica: Instance, channel: ReplicationChannel, source: Instance, target: Instance, timeout: timedelta
) -> tuple[Step, ...]:
    above = source.channels[0]
    wait = WaitForPosition(PositionOf(source.key, own_log=True), timeout=timeout)
    return (
        stop_step(source, above),
        change_step(replica, f"apply the whole binary log of {source.key}", wait),
        _repointed(replica, channel, target.key, PositionOf(source.key)),
        start_step(source, above, timeout),
    )


def _below(replica: Instance, channel: ReplicationChannel, sibling: Instance, timeout: timedelta) -> tuple[Step, ...]:
    beside, meeting = sibling.channels[0], PositionOf(replica.key)
    reach = WaitForPosition(PositionOf(sibling.key), timeout=timeout)
    until = StartReplicaUntil(position_of=meeting), WaitForPosition(meeting, exact=True, timeout=timeout)
    return (
        stop_step(sibling, beside),
        change_step(replica, f"reach the position of {sibling.key}", reach),
        stop_step(replica, channel),
        change_step(StopReplica().apply(sibling), f"stop exactly at the position of {replica.key}", *until),
        _repointed(replica, channel, sibling.key, PositionOf(sibling.key, own_log=True)),
        start_step(sibling, beside, timeout),
    )


def _repointed(
    replica: Instance,
    channel: ReplicationChannel,
    target: InstanceKey,
    position: PositionOf | None = None,
    kept_stopped: Threads = NO_THREADS,
) -> Step:
    change = ChangeSource.of(channel, target, position)
    return source_step(replica, channel, change, f"replicate from {target} instead of {channel.source}", kept_stopped)


def source_step(
    replica: Instance,
    channel: ReplicationChannel,
    change: ChangeSource,
    purpose: str,
    kept_stopped: Threads = NO_THREADS,
) -> Step:
    """Return the step that changes the source of a channel or its positioning, and then starts the other threads."""
    stop, start = sequences.stop_and_start(replica, channel)
    source = channel.source if change.config.source == channel.endpoint else change.config.source
    then = (
        leaving_stopped(kept_stopped, start)
        if kept_stopped
        else (start, WaitForReplication(source, channel=channel.name))
    )
    step = change_step(replica, purpose, ExpectSource(channel.name, channel.source), stop, change, *then)
    return replace(step, source=source)


def why_orphan_cannot_move(situation: Situation, orphan: Instance, target: Instance) -> str:
    """Return why a replica of the failed server cannot be re-pointed to another source at once; empty if it can."""
    channel = channel_from(orphan, situation.failed)
    assert channel is not None
    try:
        check_place(situation.cluster, orphan, target)
        if can_match(situation.cluster, orphan, channel, target):
            check_relay_log(situation.snapshot, orphan, channel)
        else:
            _check_positioning(orphan, target, channel)
        check_sets(situation.snapshot, orphan, target, situation.failed, is_orphan=True)
    except Refused as refused:
        return refused.reason
    return ""


def check_place(cluster: Cluster, replica: Instance, target: Instance) -> None:
    """Check that an instance may replicate from another; `check_sets` compares their transactions."""
    if replica.key == target.key:
        raise Refused(ChangeRefusal.SAME_INSTANCE, f"{replica.key} cannot replicate from itself")
    if replica.key in sources_above(cluster.snapshot, target.key):
        raise Refused(
            ChangeRefusal.SOURCE_IS_DESCENDANT,
            f"{target.key} replicates from {replica.key}: this would create a replication loop",
        )
    _check_group(replica, target)
    check_source(replica, target, cluster.policy)
    if reason := why_out_of_order(replica, target, cluster.snapshot, cluster.inherited):
        raise Refused(ChangeRefusal.CANNOT_REPLICATE_FROM, reason)


def check_source(replica: Instance, target: Instance, policy: Policy) -> None:
    refusal = why_not_replicate_from(replica, target, policy)
    if refusal:
        raise Refused(
            ChangeRefusal.CANNOT_REPLICATE_FROM, f"{replica.key} cannot replicate from {target.key}: {refusal}"
        )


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
    if only_copy := why_only_copy(replica, channel.source, servers):
        raise Refused(ChangeRefusal.RELAY_LOG_NEEDED, only_copy)


def check_gtid(snapshot: TopologySnapshot, replica: Instance, target: Instance, channel: ReplicationChannel) -> None:
    """Check that a channel can continue at another source: by GTID, without a gap or errant transactions."""
    _check_positioning(replica, target, channel)
    check_gtid_mode(target)
    check_settings(replica, channel)
    check_sets(snapshot, replica, target, channel.source)


def _check_positioning(replica: Instance, target: Instance, channel: ReplicationChannel) -> None:
    if not channel.gtid_positioning:
        raise Refused(
            ChangeRefusal.NO_GTID,
            f"{replica.key} uses file and offset, which are not valid on {target.key} without GTID; "
            "switch it to GTID first",
        )
    if replica.flavor is not target.flavor:
        raise Refused(ChangeRefusal.NO_GTID, f"GTIDs of {replica.key} and {target.key} are of different flavors")


def check_gtid_mode(instance: Instance) -> None:
    if instance.flavor is Flavor.MYSQL and instance.gtid_mode.upper() != "ON":
        mode = instance.gtid_mode or "not known"
        raise Refused(ChangeRefusal.NO_GTID, f"gtid_mode of {instance.key} is {mode}, not ON")


def check_settings(replica: Instance, channel: ReplicationChannel) -> None:
    """Check that all settings of a channel are known that a statement would reset without naming them."""
    unread = unread_settings(channel)
    if unread:
        raise Refused(
            ChangeRefusal.SETTING_LOST,
            f"the {', '.join(unread)} of {replica.key} could not be read, and this change would reset it; "
            "grant primacy's account SELECT on performance_schema",
        )


def check_sets(
    snapshot: TopologySnapshot,
    replica: Instance,
    target: Instance,
    source: InstanceKey | None = None,
    *,
    is_orphan: bool = False,
) -> None:
    """Check that an instance has no errant transactions, and lacks none that its new source has purged.

    Args:
        source: Its current source; None: it has none. Transactions from its other sources do not count.
        is_orphan: That source is dead. Its relay log then counts, since no server may send it again. Transactions that
            were errant there do not: the replica would otherwise have no source at all.
    """
    has = received(replica, source) if is_orphan and source is not None else executed(replica)
    # MariaDB refuses a replica that is ahead of it, and only a requested move waits for the new source.
    may_lag = not is_orphan or target.flavor is Flavor.MYSQL
    gone, will_have = purged(target), _will_have(snapshot, target, may_lag=may_lag)
    if has is None or gone is None or will_have is None:
        unknown = replica.key if has is None else target.key
        raise Refused(
            ChangeRefusal.POSITION_UNKNOWN, f"the executed or purged transactions of {unknown} could not be read"
        )
    lost = missing(gone, has)
    if lost:
        raise Refused(
            ChangeRefusal.PURGED,
            f"{target.key} has purged {lost}, which {replica.key} lacks, so it needs a rebuild",
        )
    alone = missing(has, will_have)
    if alone and source is not None:
        above = snapshot.instances.get(source)
        known = will_have, None if above is None else executed(above)
        alone = without(alone, from_other_sources(replica, source, known))
        if (
            is_orphan
            and (replicated := held(replica, Instance(source, flavor=replica.flavor), (), known).replicated) is not None
        ):
            alone = missing(replicated, will_have)
    if alone:
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{replica.key} has {alone}, which neither {target.key} nor any server above it has; "
            f"a rebuild exports them and replaces its data",
        )
    parted = (
        has.parted_domains(will_have)
        if isinstance(has, MariadbGtidSet) and isinstance(will_have, MariadbGtidSet)
        else ()
    )
    if parted:
        problem = f"the history of {replica.key} has diverged from that of {target.key} in domain {min(parted)}"
        raise Refused(ChangeRefusal.ERRANT_GTID, f"{problem}, so it needs a rebuild")


def _will_have(snapshot: TopologySnapshot, target: Instance, *, may_lag: bool) -> GtidSet | None:
    """Return the transactions that a server has received; if it may lag, also those of the servers above it."""
    everything = executed(target)
    for source in target.sources:
        relayed = received(target, source)
        everything = union(everything, relayed) if everything is not None and relayed is not None else everything
    for key in sources_above(snapshot, target.key) if may_lag else ():
        upstream = snapshot.instances.get(key)
        has = executed(upstream) if upstream is not None else None
        if everything is not None and type(has) is type(everything):
            assert has is not None
            everything = union(everything, has)
    return everything
