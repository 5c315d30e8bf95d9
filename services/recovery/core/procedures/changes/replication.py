"""Plans changes of a replica's channel: its threads, delay, positioning and semi-synchronous settings. Pure."""

from copy import replace

from services.recovery.core.model import sequences
from services.recovery.core.model.change import ChangePlan, ChangeRefusal, LeftOut, Refused
from services.recovery.core.model.operations import (
    ChangeSource,
    InjectEmpty,
    Operation,
    ResetReplica,
    SetDelay,
    SetPassword,
    SetSemiSync,
    SkipEventGroup,
    StartReplica,
    StopReplica,
    Threads,
    WaitForApplier,
    WaitForLogin,
    WaitForReplication,
)
from services.recovery.core.model.sequences import get_channel_name
from services.recovery.core.model.servers.record import StopCause
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.change import change_step, start_step, stop_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.repoint import (
    change_source_step,
    check_channel_settings,
    check_gtid_mode,
    check_move_by_gtid,
    check_relay_log,
    check_server_id,
)
from services.recovery.core.procedures.changes.upstream import renew_password_operations
from services.recovery.core.safety.relay_logs import why_not_reconnect
from services.shared.group_version import GroupVersion
from services.shared.mysql.change_source import LATER
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import DETACHED
from services.shared.topology.role import Role


def plan_start(context: ChangeContext) -> ChangePlan:
    replica = context.instance
    channel = _require_attached_channel(context, replica)
    if channel.replicating:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"both replication threads of {replica.key} are already running")
    if channel in replica.upstreams and channel.has_account_error:
        return plan_restart(context)
    start = _start_channel_step(context, replica, channel)
    if channel.is_connecting and not why_not_reconnect(replica, channel.source):
        # START REPLICA does not wake a thread that waits for its next attempt, by default for a minute.
        start = replace(
            start, operations=(StopReplica(Threads.IO, get_channel_name(replica, channel)), *start.operations)
        )
    return context.plan((*_semi_sync_at_start_steps(context, replica), start))


def _start_channel_step(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> Step:
    """Return the step that starts a channel. If a thread is stopped and the source is down, the step does not wait.

    The failover of that source may need this replica. It would cancel the wait, and the rollback would stop the replica
    again.
    """
    check_server_id(context.snapshot, replica, channel.source)
    source = context.cluster.snapshot.at(channel.source)
    if source is None or not source.reading.has_failed or not channel.has_stopped_thread:
        return start_step(replica, channel, context.request.timeout)
    start = StartReplica(channel=get_channel_name(replica, channel))
    return change_step(replica, f"start replication, although {source.key} does not respond", start)


def plan_restart(context: ChangeContext) -> ChangePlan:
    """Plan to restart both threads of a replica, so that they adopt changed settings, or an upstream's password."""
    replica = context.instance
    channel = _require_attached_channel(context, replica)
    checks, stop = [], stop_step(replica, channel).operations
    if renewal := renew_password_operations(replica, channel, context.cluster.upstreams):
        # The check has its own step. Otherwise its failure would list the other statements as remaining, and an
        # operator who ran them by hand would end the import.
        checks, stop = [change_step(replica, "check the password", renewal[0], reversible=False)], renewal[1:]
    operations = stop + _start_channel_step(context, replica, channel).operations
    restart = change_step(replica, "restart replication", *operations, reversible=False)
    return context.plan((*checks, *_semi_sync_at_start_steps(context, replica), restart))


def plan_set_password(context: ChangeContext) -> ChangePlan:
    """Plan to give the configured password to each channel of a cluster that uses the replication account.

    All steps are in one lane, so the first failed login ends the change. Replicas that are not connected come first:
    if the password is wrong although no check shows it, no working replica is lost.
    """
    GroupVersion.V0_5.require(context.cluster.group_version, "setting the replication password")
    member, user = context.instance, context.details.replication_user
    if not (user and context.cluster.means.has_replication_account):
        reason = "the leader has no replication account: set mysql.replication_user and its password file on every node"
        raise Refused(ChangeRefusal.NO_CREDENTIALS, reason)
    if context.details.has_other_password:
        reason = f"{user} has another password on {member.key} than in mysql.replication_password_file on the leader"
        raise Refused(ChangeRefusal.NO_CREDENTIALS, f"{reason}: put the current one into that file on every node")
    steps, left_out = list[Step](), list[LeftOut]()
    for replica in sorted(context.cluster.servers, key=lambda server: server.is_receiving):
        for channel in replica.channels_in_use:
            is_member = any(server.key == channel.source for server in context.cluster.servers)
            if not is_member or (channel.settings is not None and channel.settings.user != user):
                continue
            try:
                steps.append(_set_password_step(context, context.get_responding(replica.key), channel))
            except Refused as refused:
                left_out.append(LeftOut(replica.key, refused.refusal, refused.reason))
    if not steps:
        reason = left_out[0].reason if left_out else f"no replica in the cluster of {member.key} logs in as {user}"
        return context.refuse(ChangeRefusal.NO_REPLICAS, reason, left_out)
    return context.plan(steps, left_out)


def _set_password_step(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> Step:
    """Return the step that sets the password of a channel, and starts only the threads that were running."""
    threads = Threads.IO  # MySQL keeps its relay log while the applier runs.
    if replica.traits.discards_relay_log or not channel.is_applying:
        check_relay_log(context.snapshot, replica, channel)
        threads = Threads.BOTH
    name, was_refused = get_channel_name(replica, channel), channel.has_account_error
    operations: list[Operation] = [StopReplica(threads, name), SetPassword(channel.name, "", channel.heartbeat_period)]
    if channel.is_applying and Threads.SQL in threads and channel.is_receiver_stopped and not was_refused:
        operations.append(StartReplica(Threads.SQL, name))
    elif was_refused or not channel.is_receiver_stopped:
        operations.append(StartReplica(threads if channel.is_applying else Threads.IO, name))
        operations.append(WaitForLogin(channel.source, channel=channel.name, timeout=context.request.timeout))
    return change_step(replica, "set the replication password", *operations, reversible=False)


def plan_stop(context: ChangeContext) -> ChangePlan:
    """Plan to stop both threads of a replica, at once, or after the relay log is applied."""
    replica = context.instance
    channel = context.get_channel(replica)
    if channel.is_stopped and not _would_be_started(context, replica, channel):
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"both replication threads of {replica.key} are already stopped")
    if channel.is_stopped or not context.request.nicely:
        return context.plan((stop_step(replica, channel),))
    if channel.sql_delay:
        raise Refused(
            ChangeRefusal.DELAYED,
            f"{replica.key} applies changes only after {channel.sql_delay.total_seconds():g} s: "
            "stop it at once, or change the delay first",
        )
    name, timeout = get_channel_name(replica, channel), context.request.timeout
    return context.plan(
        (
            change_step(replica, "stop the IO thread", StopReplica(Threads.IO, name), StartReplica(Threads.SQL, name)),
            change_step(replica, "apply the rest of the relay log", WaitForApplier(channel=name, timeout=timeout)),
            stop_step(replica, channel),
        )
    )


def _would_be_started(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> bool:
    """Return whether primacy may start a stopped channel, because the record does not show an operator's stop yet."""
    member = context.cluster.record_at(replica.key)
    if member is None or member.role is Role.PRIMARY or channel not in replica.channels:
        return False
    is_recorded = member.stop_cause in (StopCause.OPERATOR, StopCause.CONFLICT)
    return member.role in (Role.LEFT, Role.FENCED) or not is_recorded


def plan_reset(context: ChangeContext) -> ChangePlan:
    replica = context.instance
    if not (replica.channels or replica.upstreams):
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} has no replication channel")
    channel = context.get_channel(replica)
    return context.plan(
        (
            stop_step(replica, channel),
            change_step(replica, f"remove the channel from {channel.source}", ResetReplica(channel.name)),
        ),
        notes=("the account, the password and every setting of the channel are deleted: this cannot be undone",),
    )


def _require_attached_channel(context: ChangeContext, replica: Instance) -> ReplicationChannel:
    channel = context.get_channel(replica)
    if channel.source.host.startswith(DETACHED):
        raise Refused(ChangeRefusal.DETACHED, f"{replica.key} is detached from {channel.source}: reattach it")
    return channel


def _semi_sync_at_start_steps(context: ChangeContext, replica: Instance) -> tuple[Step, ...]:
    """Return the step that sets the semi-synchronous settings of a replica before it is started.

    A replica with a semi-sync priority does not wait for acknowledgements itself. Whether it acknowledges depends on
    its priority and its promotion rule, unless the policy sets a durability. The IO thread reads the setting when it
    starts.
    """
    should_acknowledge = replica.promotion_rule is not PromotionRule.MUST_NOT
    # `is` excludes None, which means that the plugin is missing or was not read.
    differs = replica.semi_sync.priority and replica.semi_sync.replica_enabled is (not should_acknowledge)
    acknowledges = should_acknowledge if differs and context.policy.durability is None else None
    must_disable_wait = replica.semi_sync.source_enabled and (acknowledges or (replica.semi_sync.priority or 0) > 0)
    if not must_disable_wait and acknowledges is None:
        return ()
    purpose = "set semi-synchronous replication as required by its priority and its source"
    return (
        change_step(replica, purpose, SetSemiSync(source=False if must_disable_wait else None, replica=acknowledges)),
    )


def plan_skip(context: ChangeContext) -> ChangePlan:
    """Plan to skip the transaction at which an applier has stopped with an error.

    With MySQL's GTIDs, an empty transaction takes its place. Without GTID, the skip counter is used. With MariaDB's
    GTIDs, the request is refused.
    """
    replica = context.instance
    channel = context.get_channel(replica)
    if not channel.has_applier_failed:
        raise Refused(ChangeRefusal.NOT_FAILED, f"the applier of {replica.key} did not stop with an error")
    if channel.gtid_positioning and not replica.traits.has_gtid_positions:
        gtid = context.details.failed_transaction
        if not gtid or gtid.upper().startswith("ANONYMOUS"):
            raise Refused(
                ChangeRefusal.UNKNOWN_TRANSACTION, f"{replica.key} does not report the transaction at which it stopped"
            )
        skip = change_step(replica, f"skip {gtid} with an empty transaction", InjectEmpty(gtid))
    elif channel.gtid_positioning:
        raise Refused(
            ChangeRefusal.UNSUPPORTED,
            f"{replica.key} uses MariaDB's GTIDs, where a skipped event may be part of a group: correct the data, or "
            "switch to file and offset first",
        )
    else:
        skip = change_step(replica, "skip one event group", SkipEventGroup())
    drift_notes = () if replica.key == context.primary else ("it then has data drift, and is promoted last",)
    return context.plan(
        (
            stop_step(replica, channel),
            skip,
            _start_channel_step(context, replica, channel),
        ),
        notes=(f"its applier stopped with error {channel.sql_errno}: {channel.sql_error}", *drift_notes),
    )


def plan_delay(context: ChangeContext) -> ChangePlan:
    """Plan to change the delay of a replica.

    Changing the delay while both threads are stopped deletes the relay logs, so on MySQL the IO thread keeps running.
    MariaDB requires both threads to be stopped, and fetches unapplied changes again.
    """
    replica = context.instance
    channel = context.get_channel(replica)
    delay = context.request.delay
    if channel.sql_delay == delay:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"the delay of {replica.key} is already {delay.total_seconds():g} s")
    check_channel_settings(replica, channel)
    discards_relay_log = replica.traits.discards_relay_log
    if not discards_relay_log and channel.is_receiver_stopped:
        raise Refused(
            ChangeRefusal.NOT_A_REPLICA,
            f"the IO thread of {replica.key} is stopped: its relay logs would be deleted; start replication first",
        )
    stop = StopReplica(Threads.BOTH if discards_relay_log else Threads.SQL, get_channel_name(replica, channel))
    change = SetDelay(channel.name, delay, receiving=not discards_relay_log, heartbeat_period=channel.heartbeat_period)
    wait = (
        (WaitForReplication(channel.source, channel=channel.name),)
        if channel.replicating and not channel.runs_until
        else ()
    )
    purpose = f"change the delay from {channel.sql_delay.total_seconds():g} s to {delay.total_seconds():g} s"
    # The undo of the stop starts exactly the threads that were running.
    return context.plan((change_step(replica, purpose, stop, change, *stop.undo(replica), *wait),))


def plan_enable_gtid(context: ChangeContext) -> ChangePlan:
    """Plan to switch a replica to GTID auto-positioning, with the same source."""
    replica = context.instance
    channel = context.get_channel(replica)
    if channel.gtid_positioning:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} already uses GTID auto-positioning")
    check_gtid_mode(replica)
    gtid_channel = replace(channel, gtid_positioning=True)
    check_move_by_gtid(context.snapshot, replica, context.get_responding(channel.source), gtid_channel)
    change = ChangeSource.of(channel, channel.source)
    purpose, kept_stopped = "switch to GTID auto-positioning", _get_threads_to_keep_stopped(context, channel)
    return context.plan((change_source_step(replica, channel, change, purpose, kept_stopped),))


def plan_disable_gtid(context: ChangeContext) -> ChangePlan:
    """Plan to switch a replica to file and offset, with the same source."""
    replica = context.instance
    channel = context.get_channel(replica)
    if not channel.gtid_positioning:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{replica.key} already uses file and offset")
    if channel.settings is not None and channel.settings.gtid_only:
        raise Refused(ChangeRefusal.NO_GTID, f"the channel of {replica.key} stores no file positions (GTID_ONLY = 1)")
    check_channel_settings(replica, channel)
    change = ChangeSource.of(channel, channel.source, LATER)
    purpose, kept_stopped = "switch to file and offset", _get_threads_to_keep_stopped(context, channel)
    return context.plan((change_source_step(replica, channel, change, purpose, kept_stopped),))


def _get_threads_to_keep_stopped(context: ChangeContext, channel: ReplicationChannel) -> Threads:
    """Return the threads that an operator has stopped, or both threads if the channel is not running at all."""
    return (
        context.cluster.get_threads_stopped_by_hand(context.instance, channel)
        if channel.has_running_thread
        else Threads.BOTH
    )


def plan_semi_sync_switch(context: ChangeContext) -> ChangePlan:
    """Plan to change the source side of an instance, its replica side, or both."""
    instance = context.instance
    if context.policy.durability is not None:
        raise Refused(ChangeRefusal.UNSUPPORTED, "the durability of its cluster decides this setting")
    wanted_by_side = {"source": context.request.source_side, "replica": context.request.replica_side}
    enabled_by_side = {"source": instance.semi_sync.source_enabled, "replica": instance.semi_sync.replica_enabled}
    steps = []
    for side, value in wanted_by_side.items():
        if value is None or enabled_by_side[side] is value:
            continue
        if enabled_by_side[side] is None:
            raise Refused(
                ChangeRefusal.UNSUPPORTED,
                f"the semi-synchronous plugin of the {side} side is not installed at {instance.key}, or was not read",
            )
        build_step = _source_side_step if side == "source" else _replica_side_step
        steps.append(build_step(context, instance, value))
    if not steps:
        raise Refused(
            ChangeRefusal.NOTHING_TO_DO, f"semi-synchronous replication of {instance.key} already has this setting"
        )
    return context.plan(steps)


def _source_side_step(context: ChangeContext, instance: Instance, enabled: bool) -> Step:
    needed_count = instance.semi_sync.wait_count
    acknowledgers = [replica for replica in context.snapshot.direct_replicas(instance.key) if replica.is_acknowledging]
    if enabled and len(acknowledgers) < needed_count:
        raise Refused(
            ChangeRefusal.TOO_FEW_ACKNOWLEDGE,
            f"{instance.key} would wait for {needed_count} replicas, but {len(acknowledgers)} would acknowledge: "
            "enable the replica side on others first",
        )
    purpose = "wait for replicas to acknowledge" if enabled else "stop waiting for acknowledgements"
    return change_step(instance, purpose, SetSemiSync(source=enabled))


def _replica_side_step(context: ChangeContext, instance: Instance, enabled: bool) -> Step:
    for source in (context.snapshot.instances.get(key) for key in instance.sources):
        if enabled or source is None or not source.semi_sync.source_enabled:
            continue
        needed_count = source.semi_sync.wait_count
        other_acknowledgers = [
            replica
            for replica in context.snapshot.direct_replicas(source.key)
            if replica.key != instance.key and replica.is_acknowledging
        ]
        if len(other_acknowledgers) < needed_count:
            raise Refused(
                ChangeRefusal.TOO_FEW_ACKNOWLEDGE,
                f"commits on {source.key} wait for {needed_count} replicas; without this one only "
                f"{len(other_acknowledgers)} acknowledge: they would wait until the timeout",
            )
    purpose = "acknowledge received transactions" if enabled else "stop acknowledging"
    operations, undo = (sequences.set_acknowledging(instance, value) for value in (enabled, not enabled))
    return replace(change_step(instance, purpose, *operations), undo=undo)
