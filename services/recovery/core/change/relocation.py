"""Moves one replica to another source: the requirements, and the steps. Pure.

The requirements are the same for a requested move and for the orphans of a dead source (`procedures/relocate.py`).

With GTID any source is possible. The replica is checked for errant transactions first: after the re-point they could
spread. Its relay log must not have the only copy of a transaction, because a change of source deletes it.

Without GTID, a replica can only move up beside its source, or below a sibling. Positions in one binary log are not
valid in another, but the server in between knows both: its position in its source's binary log, and the end of its own.
While its replication is stopped, both describe the same state. This requires that it is read-only: with other writes,
its binary log has more than its source's.

    up      stop the source, let the replica apply all of it, continue at the source's position in its own source's log
    below   stop both at the same position of their source's log, the sibling by `START ... UNTIL`; continue at the end
            of the sibling's log
"""

from __future__ import annotations

from services.recovery.core.change.change_context import ChangeContext
from services.recovery.core.change.channel_steps import change_step, check_settings, pointed, started, stopped
from services.recovery.core.model.change import ChangeKind, ChangeRefusal, ChangeRequest, Refused
from services.recovery.core.model.step import Step
from services.recovery.core.operations import (
    ChangeSource,
    PositionOf,
    StartReplicaUntil,
    StopReplica,
    WaitForPosition,
    WaitForTransactions,
)
from services.recovery.core.positions import (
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
from services.recovery.core.replicate_from import why_not_replicate_from
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.situation import Situation, instance_of
from services.shared.mysql.gtid import GtidSet, MariadbGtidSet
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, GroupMemberRole


def position_steps(
    context: ChangeContext, replica: Instance, channel: ReplicationChannel, target: Instance
) -> tuple[Step, ...]:
    """Return the steps that move a replica by file and offset."""
    source = context.snapshot.instances.get(channel.source)
    if source is not None and target.key in source.sources:
        between = context.answering(source.key)
        _check(replica, channel, between)
        return _up(context, replica, channel, between, target)
    if channel.source in target.sources:
        _check(replica, channel, target)
        return _below(context, replica, channel, target)
    raise Refused(
        ChangeRefusal.NO_GTID,
        f"{replica.key} uses file and offset, which are not valid on {target.key}, so it can be moved "
        "only beside its source or below a sibling; or switch it to GTID first: "
        f"`primacy replication gtid {replica.key} on`",
    )


def _check(replica: Instance, channel: ReplicationChannel, between: Instance) -> None:
    """Check that the server in between knows both positions while its replication is stopped."""
    if between.read_only is not True:
        raise Refused(
            ChangeRefusal.WRITABLE,
            f"{between.key} is not read-only: its own writes are missing from the servers above it",
        )
    if len(between.channels) != 1 or len(replica.channels) != 1:
        raise Refused(ChangeRefusal.CHANNEL_NOT_NAMED, f"{between.key} or {replica.key} has several channels")
    if not (between.channels[0].replicating and channel.replicating):
        raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{between.key} or {replica.key} does not replicate at the moment")
    check_settings(replica, channel)


def _up(
    context: ChangeContext, replica: Instance, channel: ReplicationChannel, source: Instance, target: Instance
) -> tuple[Step, ...]:
    above, timeout = source.channels[0], context.request.timeout
    wait = WaitForPosition(PositionOf(source.key, own_log=True), timeout=timeout)
    return (
        stopped(source, above),
        change_step(replica, f"apply the whole binary log of {source.key}", wait),
        _repointed(replica, channel, target.key, PositionOf(source.key)),
        started(source, above, timeout),
    )


def _below(
    context: ChangeContext, replica: Instance, channel: ReplicationChannel, sibling: Instance
) -> tuple[Step, ...]:
    beside, timeout, meeting = sibling.channels[0], context.request.timeout, PositionOf(replica.key)
    reach = WaitForPosition(PositionOf(sibling.key), timeout=timeout)
    until = StartReplicaUntil(position_of=meeting), WaitForPosition(meeting, exact=True, timeout=timeout)
    return (
        stopped(sibling, beside),
        change_step(replica, f"reach the position of {sibling.key}", reach),
        stopped(replica, channel),
        change_step(StopReplica().apply(sibling), f"stop exactly at the position of {replica.key}", *until),
        _repointed(replica, channel, sibling.key, PositionOf(sibling.key, own_log=True)),
        started(sibling, beside, timeout),
    )


def _repointed(
    replica: Instance, channel: ReplicationChannel, target: InstanceKey, position: PositionOf | None = None
) -> Step:
    change = ChangeSource.of(channel, target, position)
    return pointed(replica, channel, change, f"replicate from {target} instead of {channel.source}")


def check_relay_log(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> None:
    """Check that another server has the unapplied changes of a replica, so that its relay log may be deleted."""
    servers = (*context.snapshot.members(replica.cluster_id), instance_of(context.snapshot, channel.source))
    if only_copy := why_only_copy(replica, channel.source, servers):
        raise Refused(ChangeRefusal.RELAY_LOG_NEEDED, only_copy)


def move_steps(context: ChangeContext, replica: Instance, target: Instance, *, alone: bool = False) -> tuple[Step, ...]:
    """Return the steps that re-point a replica to another source.

    Args:
        alone: No other replica is moved, so replication on other servers may be stopped if there is no GTID.
    """
    channel = context.channel_of(replica)
    if channel.source == target.key:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} already replicates from {target.key}")
    check_place(context, replica, target)
    by_position = alone and not channel.gtid_positioning
    if not by_position:
        check_gtid(context, replica, target, channel)
    check_relay_log(context, replica, channel)
    if by_position:
        return position_steps(context, replica, channel, target)
    return repoint_steps(replica, channel, target)


def why_orphan_cannot_move(situation: Situation, orphan: Instance, target: Instance) -> str:
    """Return why a replica of the failed server cannot be re-pointed to another source at once; empty if it can."""
    request = ChangeRequest(ChangeKind.RELOCATE, orphan.key, target.key)
    context = ChangeContext(situation.snapshot, request, policy=situation.policy)
    channel = channel_from(orphan, situation.failed)
    assert channel is not None
    try:
        check_place(context, orphan, target)
        _check_positioning(orphan, target, channel)
        check_sets(context, orphan, target, situation.failed, is_orphan=True)
    except Refused as refused:
        return refused.reason
    return ""


def check_place(context: ChangeContext, replica: Instance, target: Instance) -> None:
    """Check that an instance may replicate from another, regardless of its transactions."""
    if replica.key == target.key:
        raise Refused(ChangeRefusal.SAME_INSTANCE, f"{replica.key} cannot replicate from itself")
    if replica.key in context.above(target.key):
        raise Refused(
            ChangeRefusal.TARGET_IS_DESCENDANT,
            f"{target.key} replicates from {replica.key}: this would create a replication loop",
        )
    _check_group(replica, target)
    check_source(context, replica, target)


def check_source(context: ChangeContext, replica: Instance, target: Instance) -> None:
    objection = why_not_replicate_from(replica, target, context.policy)
    if objection:
        raise Refused(
            ChangeRefusal.CANNOT_REPLICATE_FROM, f"{replica.key} cannot replicate from {target.key}: {objection}"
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


def check_gtid(context: ChangeContext, replica: Instance, target: Instance, channel: ReplicationChannel) -> None:
    """Check that a channel can continue at another source: by GTID, without a gap or errant transactions."""
    _check_positioning(replica, target, channel)
    check_gtid_mode(target)
    check_settings(replica, channel)
    check_sets(context, replica, target, channel.source)


def _check_positioning(replica: Instance, target: Instance, channel: ReplicationChannel) -> None:
    if not channel.gtid_positioning:
        raise Refused(
            ChangeRefusal.NO_GTID,
            f"{replica.key} uses file and offset, which are not valid on {target.key} without GTID; "
            "switch it to GTID first (`primacy replication gtid HOST:PORT on`)",
        )
    if replica.flavor is not target.flavor:
        raise Refused(ChangeRefusal.NO_GTID, f"GTIDs of {replica.key} and {target.key} are of different flavors")


def check_gtid_mode(instance: Instance) -> None:
    if instance.flavor is Flavor.MYSQL and instance.gtid_mode.upper() != "ON":
        mode = instance.gtid_mode or "not known"
        raise Refused(ChangeRefusal.NO_GTID, f"gtid_mode of {instance.key} is {mode}, not ON")


def check_sets(
    context: ChangeContext,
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
    gone, will_have = purged(target), _will_have(context, target, may_lag=may_lag)
    if has is None or gone is None or will_have is None:
        unknown = replica.key if has is None else target.key
        raise Refused(
            ChangeRefusal.POSITION_UNKNOWN, f"the executed or purged transactions of {unknown} could not be read"
        )
    lost = missing(gone, has)
    if lost:
        raise Refused(
            ChangeRefusal.PURGED,
            f"{target.key} has purged {lost}, which {replica.key} lacks: `primacy rebuild {replica.key}`",
        )
    alone = missing(has, will_have)
    if alone and source is not None:
        above = context.snapshot.instances.get(source)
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
            f"`primacy rebuild {replica.key}` exports them and replaces its data",
        )
    parted = (
        has.parted_domains(will_have)
        if isinstance(has, MariadbGtidSet) and isinstance(will_have, MariadbGtidSet)
        else ()
    )
    if parted:
        problem = f"the history of {replica.key} has diverged from that of {target.key} in domain {min(parted)}"
        raise Refused(ChangeRefusal.ERRANT_GTID, f"{problem}: `primacy rebuild {replica.key}`")


def _will_have(context: ChangeContext, target: Instance, *, may_lag: bool) -> GtidSet | None:
    """Return the transactions that a server has received; if it may lag, also those of the servers above it."""
    everything = executed(target)
    for source in target.sources:
        relayed = received(target, source)
        everything = union(everything, relayed) if everything is not None and relayed is not None else everything
    for key in context.above(target.key) if may_lag else ():
        upstream = context.snapshot.instances.get(key)
        has = executed(upstream) if upstream is not None else None
        if everything is not None and type(has) is type(everything):
            assert has is not None
            everything = union(everything, has)
    return everything


def repoint_steps(replica: Instance, channel: ReplicationChannel, target: Instance) -> tuple[Step, ...]:
    """Return the steps of a re-point by GTID.

    A MariaDB replica is refused by a source that lacks transactions of the replica: so replication is stopped first,
    until the source has caught up with it.
    """
    repoint = _repointed(replica, channel, target.key)
    if replica.flavor is not Flavor.MARIADB:
        return (repoint,)
    wait = change_step(target, f"catch up with {replica.key}", WaitForTransactions(replica.key))
    return stopped(replica, channel), wait, repoint
