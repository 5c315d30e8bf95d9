"""Plans new sources: for one replica, all replicas of a source, all siblings, or a new co-primary. Pure.

A detached replica has `//host` as its source, which cannot exist. The other settings of its channel stay, so it can be
reattached.
"""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from copy import replace

from services.recovery.core.model import sequences
from services.recovery.core.model.change import ChangePlan, ChangeRefusal, LeftOut, Refused
from services.recovery.core.model.operations import (
    ChangeSource,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    WaitForReplication,
    WaitForTransactions,
    dialect_of,
    render_sql,
)
from services.recovery.core.model.servers.replicate_from import with_tls_if_offered
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.candidates.choice import choose_source
from services.recovery.core.procedures.candidates.outcome import predict_outcome
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.repoint import (
    can_match_commit_times,
    change_source_step,
    check_can_replicate_from,
    check_channel_settings,
    check_gtid_mode,
    check_gtid_sets,
    check_move_by_gtid,
    check_new_source,
    check_relay_log,
    check_server_id,
    plan_move_by_commit_times,
    plan_move_by_gtid,
    plan_move_by_position,
)
from services.shared.mysql.change_source import LATER
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey


def plan_relocate(context: ChangeContext) -> ChangePlan:
    return _plan_single_move(context, _get_target(context))


def plan_move_up(context: ChangeContext) -> ChangePlan:
    """Plan to move a replica up, to the source of its source."""
    source = context.get_channel(context.instance).source
    source_server = context.snapshot.instances.get(source)
    if source_server is None or not source_server.sources:
        raise Refused(
            ChangeRefusal.NO_SOURCE_ABOVE, f"{source} has no source: {context.request.instance} cannot move further up"
        )
    return _plan_single_move(context, source_server.sources[0])


def plan_repoint(context: ChangeContext) -> ChangePlan:
    """Plan to re-point a replica to its present source again. With another target, this is a relocation."""
    replica = context.instance
    channel = context.get_channel(replica)
    if context.request.target not in (None, channel.source):
        return plan_relocate(context)
    if not channel.gtid_positioning:
        raise Refused(
            ChangeRefusal.NO_GTID, f"{replica.key} uses file and offset, which are lost when it is re-pointed"
        )
    check_channel_settings(replica, channel)
    check_relay_log(context.snapshot, replica, channel)
    change = ChangeSource.of(channel, channel.source)
    purpose = f"fetch the unapplied transactions again from {channel.source}"
    step = change_source_step(
        replica, channel, change, purpose, context.cluster.get_threads_stopped_by_hand(replica, channel)
    )
    return context.plan((replace(step, undo=()),))


def plan_relocate_replicas(context: ChangeContext) -> ChangePlan:
    """Plan to move all replicas of a source, which may be dead, below another server."""
    target = _get_target(context)
    source = context.request.instance
    replicas = [replica for replica in context.list_replicas(source) if replica.key != target]
    if not replicas:
        raise _refuse_empty_move(context, target, f"{source} has no replicas that could be moved below {target}")
    return _plan_bulk_move(context, replicas, target, source)


def plan_take_siblings(context: ChangeContext) -> ChangePlan:
    replica = context.instance
    source = context.get_channel(replica).source
    siblings = [other for other in context.list_replicas(source) if other.key != replica.key]
    if not siblings:
        raise _refuse_empty_move(context, replica.key, f"{replica.key} has no siblings below {source}")
    return _plan_bulk_move(context, siblings, replica.key, source)


def _refuse_empty_move(context: ChangeContext, target: InstanceKey, reason: str) -> Refused:
    """The goal is reached if the target has such replicas, as after the same request. Otherwise a name may be wrong."""
    is_reached = any(replica.key != context.request.instance for replica in context.list_replicas(target))
    return Refused(ChangeRefusal.NOTHING_TO_DO if is_reached else ChangeRefusal.NO_REPLICAS, reason)


def plan_take_source(context: ChangeContext) -> ChangePlan:
    """Plan to swap a replica with its source: it moves up, then the source moves below it.

    Example: db1 -> db2 -> db3 becomes db1 -> db3 -> db2. Both moves are in one lane, so a failure of the second move
    undoes the first. That undo needs GTID or commit times, because the replica's old file position is outdated by then.
    """
    replica = context.instance
    channel = context.get_channel(replica)
    source = context.get_responding(channel.source)
    if not source.sources or source.co_primary or source.key == context.primary:
        raise Refused(
            ChangeRefusal.NO_SOURCE_ABOVE,
            f"{source.key} is a primary, which only a switchover replaces",
        )
    if source.read_only is not True:
        raise Refused(ChangeRefusal.WRITABLE, f"{source.key} is not read-only: {replica.key} would miss its writes")
    upper_source = context.get_responding(context.get_channel(source).source)
    up_steps = _move_steps(context, replica, upper_source)
    sibling = replace(replica, channels=(channel.from_source(upper_source.key),))
    # It takes over the acknowledgements too. Strict durability leaves them off on a replica of a replica.
    if upper_source.semi_sync.source_enabled and source.is_acknowledging and replica.semi_sync.replica_enabled is False:
        up_steps = (change_step(replica, "acknowledge commits", SetSemiSync(replica=True)), *up_steps)
        sibling = replace(sibling, semi_sync=replace(sibling.semi_sync, replica_enabled=True))
    halfway_context = replace(context, cluster=context.cluster.with_readings((sibling,)))
    down_steps = _move_steps(halfway_context, source, sibling)
    _check_acknowledgements(halfway_context, upper_source.key, down_steps)
    steps = (*up_steps, *_rollback_barrier_steps(sibling, source), *down_steps)
    # The replica would overtake a lagging source, and could not return below it.
    if replica.traits.refuses_replica_ahead:
        steps = (
            change_step(source, f"catch up with {upper_source.key}", WaitForTransactions(upper_source.key)),
            *steps,
        )
    return replace(context.plan(steps, notes=_list_notes(context, (replica, source))), target=upper_source.key)


def _rollback_barrier_steps(replica: Instance, former_source: Instance) -> tuple[Step, ...]:
    """Return steps that only wait, and whose undo stops a replica until its former source has caught up with it.

    MariaDB would refuse the returning replica if it were ahead.
    """
    if not replica.traits.refuses_replica_ahead:
        return ()
    catch_up, await_replication = WaitForTransactions(replica.key), WaitForReplication(replica.sources[0])
    return (
        replace(change_step(former_source, f"catch up with {replica.key}", catch_up), undo=(catch_up,)),
        replace(change_step(replica, "check replication", await_replication), undo=(StopReplica(),)),
    )


def plan_regroup(context: ChangeContext) -> ChangePlan:
    """Plan to move the replicas of a source, which may be dead, below the one that a failover would rank first."""
    source = context.snapshot.instances[context.request.instance]
    replicas = [replica for replica in context.list_replicas(source.key) if replica.key not in source.sources]
    if not replicas:
        raise Refused(ChangeRefusal.NO_REPLICAS, f"{source.key} has no replicas")
    if len(replicas) == 1:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replicas[0].key} is the only replica of {source.key}")
    chosen, lost_reasons = _choose_intermediate(context, source, replicas)
    return _plan_bulk_move(
        context, [replica for replica in replicas if replica is not chosen], chosen.key, source.key, lost_reasons
    )


def _choose_intermediate(
    context: ChangeContext, source: Instance, replicas: Sequence[Instance]
) -> tuple[Instance, Mapping[InstanceKey, str]]:
    """Return the replica that becomes the source of the others, and the reason for each replica that must stay."""
    is_alive = source.responds
    choice = choose_source(source, replicas, context.cluster)
    refusals = []
    best_key = choice.best and choice.best.candidate.key
    for replica in sorted(choice.ordered, key=lambda replica: replica.key != best_key):
        if replica.key in choice.refusals:
            refusals.append(f"{replica.key}: {choice.refusals[replica.key][1]}")
        elif choice.replica_set.holdings[replica.key].errant:
            refusals.append(f"{replica.key}: its errant transactions would spread")
        elif not (replica.replicating if is_alive else replica.channels[0].is_applying):
            refusals.append(f"{replica.key}: it does not replicate")
        else:
            # A replica that is ahead stays below a dead source, where a failover finds its transactions.
            return replica, {} if is_alive else predict_outcome(choice.replica_set, replica).lost
    raise Refused(
        ChangeRefusal.CANNOT_REPLICATE_FROM,
        f"no replica of {source.key} can be the source of the others: {'; '.join(refusals)}",
    )


def _check_acknowledgements(context: ChangeContext, key: InstanceKey, steps: Sequence[Step]) -> None:
    """Check that commits on a source do not begin to wait when these steps move replicas away from it."""
    source = context.snapshot.instances.get(key)
    if source is None or not (source.writable and source.semi_sync.source_enabled):
        return
    acknowledgers_before = {
        replica.key for replica in context.snapshot.direct_replicas(source.key) if replica.is_acknowledging
    }
    # Of the steps of a move, only the re-point has a `source`.
    acknowledgers_after = acknowledgers_before - {step.instance for step in steps if step.source}
    needed_count = source.semi_sync.wait_count
    if len(acknowledgers_after) < needed_count <= len(acknowledgers_before):
        raise Refused(
            ChangeRefusal.TOO_FEW_ACKNOWLEDGE,
            f"commits on {source.key} wait for {needed_count} replicas, but only {len(acknowledgers_after)} would"
            " acknowledge afterwards: first enable semi-synchronous replication on a replica that is not moved",
        )


def _get_target(context: ChangeContext) -> InstanceKey:
    target = context.request.target
    assert target is not None, "the API requires a target"
    return target


def _move_steps(
    context: ChangeContext, replica: Instance, target: Instance, *, is_only_move: bool = False
) -> tuple[Step, ...]:
    """Return the steps that re-point a replica to another source.

    A channel with GTID positioning moves by GTID. Any other channel moves to an exact file position if possible, and
    otherwise by a match of commit times. If neither is possible, the move is refused.

    Args:
        is_only_move: No other replica is moved, so replication on other servers may be stopped if there is no GTID.
    """
    channel = context.get_channel(replica)
    if channel.source == target.key:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} already replicates from {target.key}")
    check_new_source(context.cluster, replica, target)
    by_position = is_only_move and not channel.gtid_positioning
    can_use_commit_times = can_match_commit_times(replica, channel, target)
    if not (by_position or can_use_commit_times):
        check_move_by_gtid(context.snapshot, replica, target, channel)
    check_relay_log(context.snapshot, replica, channel)
    if by_position:  # An exact position is better than a match, which causes data drift.
        # If there is no exact position, fall through to the match. Without a match, the refusal is final.
        with suppress(Refused) if can_use_commit_times else nullcontext():
            return plan_move_by_position(context.snapshot, replica, channel, target, context.request.timeout)
    plan_move = plan_move_by_commit_times if can_use_commit_times else plan_move_by_gtid
    return plan_move(replica, channel, target, context.cluster.get_threads_stopped_by_hand(replica, channel))


def _plan_single_move(context: ChangeContext, target: InstanceKey) -> ChangePlan:
    replica = context.instance
    steps = _move_steps(context, replica, context.get_responding(target), is_only_move=True)
    _check_acknowledgements(context, context.get_channel(replica).source, steps)
    plan = context.plan(steps, notes=_list_notes(context, (replica,)))
    return replace(plan, target=target)


def _plan_bulk_move(
    context: ChangeContext,
    replicas: Sequence[Instance],
    target: InstanceKey,
    source: InstanceKey,
    excluded: Mapping[InstanceKey, str] = frozendict(),
) -> ChangePlan:
    """Plan one lane for each replica. A replica that cannot be moved is left out, and does not affect the others."""
    target_server = context.get_responding(target)
    steps: list[Step] = []
    left_out: list[LeftOut] = []
    moved_replicas: list[Instance] = []
    for lane, replica in enumerate(replicas, start=1):
        if replica.key in excluded:
            left_out.append(LeftOut(replica.key, ChangeRefusal.CANNOT_REPLICATE_FROM, excluded[replica.key]))
            continue
        try:
            move = _move_steps(
                _select_channel(context, replica, source), context.get_responding(replica.key), target_server
            )
        except Refused as refused:
            left_out.append(LeftOut(replica.key, refused.refusal, refused.reason))
        else:
            steps += [replace(step, lane=lane) for step in move]
            moved_replicas.append(replica)
    if not steps:
        first_left_out = left_out[0]
        return context.refuse(first_left_out.refusal, f"none of them can be moved: {first_left_out.reason}", left_out)
    _check_acknowledgements(context, source, steps)
    return replace(context.plan(steps, left_out, _list_notes(context, moved_replicas)), target=target)


def _select_channel(context: ChangeContext, replica: Instance, source: InstanceKey) -> ChangeContext:
    """Return the context with a request that names the replica's channel from this source."""
    name = next((channel.name for channel in replica.channels if channel.source == source), None)
    return replace(context, request=replace(context.request, channel=name))


def _list_notes(context: ChangeContext, replicas: Sequence[Instance]) -> list[str]:
    notes = []
    for replica in replicas:
        if any(context.cluster.get_threads_stopped_by_hand(replica, channel) for channel in replica.channels):
            notes.append(f"replication of {replica.key} stays stopped, as an operator has left it")
        elif not any(channel.has_running_thread for channel in replica.channels):
            notes.append(f"replication of {replica.key} is stopped, and will be started")
    return notes


def plan_co_primary(context: ChangeContext) -> ChangePlan:
    """Plan replication in the opposite direction too. The replica stays read-only, so only one server is writable."""
    replica = context.instance
    channel = context.get_channel(replica)
    primary = context.get_responding(channel.source)
    _check_co_primary(context, replica, primary, channel)
    if foreign_gtids := foreign_writes(primary):
        raise Refused(
            ChangeRefusal.POSITION_UNKNOWN,
            f"{primary.key} has written {foreign_gtids} under another server_id, and would apply that again; "
            "run SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos there",
        )
    user = context.details.replication_user
    if not user:
        raise Refused(
            ChangeRefusal.NO_CREDENTIALS,
            f"no replication account is known for {primary.key}; set mysql.replication_user and "
            "its password file, or a query, or grant primacy's account SELECT on mysql.slave_master_info",
        )
    channel = with_tls_if_offered(channel, context.cluster.servers)
    attach = sequences.create_channel(primary, replica.key).with_settings_from(channel, user), StartReplica(channel="")
    try:
        render_sql(attach, dialect_of(primary))
    except ValueError as error:
        raise Refused(ChangeRefusal.SETTING_LOST, f"a setting of the channel of {replica.key}: {error}") from None
    purpose = f"replicate from {replica.key}, which already replicates from it"
    step = replace(change_step(primary, purpose, *attach, WaitForReplication(replica.key)), source=replica.key)
    return context.plan((step,), notes=(f"{replica.key} stays read-only",))


def _check_co_primary(
    context: ChangeContext, replica: Instance, primary: Instance, channel: ReplicationChannel
) -> None:
    if replica.key in primary.sources:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{primary.key} already replicates from {replica.key}")
    if primary.channels:
        primary_source = primary.channels[0].source
        raise Refused(
            ChangeRefusal.SOURCE_IS_REPLICA, f"{primary.key} replicates from {primary_source}: move {replica.key} up"
        )
    if replica.read_only is not True:
        raise Refused(ChangeRefusal.WRITABLE, f"{replica.key} is not read-only: make it read-only first")
    if not channel.gtid_positioning:
        raise Refused(ChangeRefusal.NO_GTID, f"{replica.key} uses file and offset; a co-primary needs GTID")
    check_gtid_mode(primary)
    check_can_replicate_from(primary, replica, context.policy)
    # Only the replica is checked: the primary would fetch its errant transactions. The primary itself may be ahead.
    check_gtid_sets(context.snapshot, replica, primary)


def plan_detach(context: ChangeContext) -> ChangePlan:
    replica = context.instance
    channel = context.get_channel(replica)
    if channel.source.host.startswith(DETACHED):
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} is already detached")
    check_relay_log(context.snapshot, replica, channel)
    detached_source = InstanceKey(DETACHED + channel.endpoint.host, channel.endpoint.port)
    change = _rename_source(replica, channel, detached_source)
    purpose = f"set a source address that does not exist: {detached_source}"
    return context.plan((change_source_step(replica, channel, change, purpose, Threads.BOTH),))


def plan_reattach(context: ChangeContext) -> ChangePlan:
    replica = context.instance
    channel = context.get_channel(replica)
    if not channel.source.host.startswith(DETACHED):
        refusal = ChangeRefusal.NOTHING_TO_DO if channel.replicating else ChangeRefusal.NOT_DETACHED
        raise Refused(refusal, f"{replica.key} is not detached: its source is {channel.source}")
    source = InstanceKey(channel.source.host.removeprefix(DETACHED), channel.source.port)
    check_server_id(context.snapshot, replica, source)
    change = _rename_source(replica, channel, source)
    return context.plan((change_source_step(replica, channel, change, f"replicate from {source} again"),))


def _rename_source(replica: Instance, channel: ReplicationChannel, source: InstanceKey) -> ChangeSource:
    """Return the operation that changes the source's name and keeps the position of the channel."""
    check_channel_settings(replica, channel)
    if channel.gtid_positioning:
        return ChangeSource.of(channel, source, keep_position=True)
    return ChangeSource.of(channel, source, LATER)
