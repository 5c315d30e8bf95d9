"""Advice for a replica that is down, stopped, detached, lagging or unfit. Pure."""

from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.servers.replicate_from import find_id_twin
from services.recovery.core.rules.advice import dry_runs, rejoin
from services.recovery.core.rules.advice.password import advise_new_password
from services.recovery.core.rules.advice.problem import Problem, find_reported_channel, is_primary
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import DecisionInput
from services.recovery.core.safety.relay_logs import why_only_copy
from services.shared.advice.advice import NO_ADVICE, Advice, StopClients, WaitUntil, by_hand
from services.shared.advice.login import account_remedy, may_have_old_password
from services.shared.advice.replication import (
    MISSING_DATA,
    NEW_SERVER_ID,
    NEW_UUID,
    has_storage_error,
    stopped_thread_remedy,
)
from services.shared.mysql.extra_transactions import Same, compare, why_cannot_catch_up
from services.shared.topology.channel import NO_CONFLICT_ERRORS, UNREADABLE_RELAY_LOG, ReplicationChannel
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.role import REPLACED

_RESTARTED: Final = Advice.of(WaitUntil("the status shows that it replicates again"))
"""The advice for a stopped thread that runs in a reading which analysis has not seen yet."""


def advise_down_server(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    loses_writes = evidence.may_have_only_copy(inputs.cluster, server.key)
    return problem.manual | dry_runs.advise_forget(server.key, accept_loss=loses_writes)


def advise_group_member(problem: Problem, server: Instance, _: DecisionInput) -> Advice:
    forgetting = dry_runs.advise_forget(server.key, "it has left the replication group permanently")
    return problem.manual | (forgetting if server.is_outside_group else NO_ADVICE)


def advise_stopped_channel(problem: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a channel that does not replicate properly.

    The first checks find the cases in which a start would be harmful or useless. In the other cases, the advice is to
    remove the cause of the error, if there is one, and to start the channel. A skip or a rebuild may be the
    alternative.
    """
    channel = find_reported_channel(problem, replica)
    if channel is None or not replica.responds:  # Analysis has another reading.
        return problem.manual or Advice.of(WaitUntil("primacy has probed it again"))
    source = inputs.cluster.snapshot.at(channel.source)
    if channel.replicating:  # It lacks transactions that it skips, or that its source cannot send.
        is_broken = problem.kind is FindingKind.REPLICA_BROKEN
        return _advise_missing_transactions(problem, replica, inputs) if is_broken else _RESTARTED
    if problem.kind is FindingKind.REPLICA_NOT_APPLYING and inputs.cluster.role_of(replica.key) in REPLACED:
        return _advise_unfinished_rejoin(replica, inputs)
    if reason := why_not_start(channel, replica, inputs):
        return by_hand(f"do not start replication: {reason}")
    if find_id_twin(inputs.cluster.snapshot, replica, channel.source):
        start_request = advised.start_replication(replica.key, dry_runs.get_channel_argument(channel.name, replica))
        return by_hand(NEW_SERVER_ID.format(server=replica.key)).then(start_request)
    if source is not None and source.shares_uuid and source.server_uuid == replica.server_uuid:
        return by_hand(NEW_UUID.format(server=replica.key))
    if source is not None and _is_useless_source(source, replica, channel, inputs):
        return rejoin.advise_rejoin_or_rebuild(inputs, replica.key)

    if channel.has_account_error and problem.manual:
        return advise_refused_login(channel, replica, inputs)
    if refetch := _advise_new_relay_log(channel, replica, inputs):
        return refetch
    start = dry_runs.advise_channel_start(channel.name, replica, inputs)
    if separation := _advise_duplicate_replica(channel, replica, inputs):
        return separation.then(*start.steps)
    if problem.manual:
        return problem.manual.then(*start.steps)
    if problem.kind is not FindingKind.REPLICA_BROKEN:
        return start or (NO_ADVICE if channel.has_stopped_thread else _RESTARTED)
    remedy = by_hand(stopped_thread_remedy(replica.key, channel)).then(*start.steps)
    if channel.sql_errno in MISSING_DATA:
        rebuild = rejoin.advise_rebuild(inputs, replica.key).when(
            "the missing rows cannot be restored, for example because they were in a temporary table"
        )
        return remedy.then(advised.verify(replica.key)) | rebuild
    return remedy | _advise_skip_or_rebuild(channel, replica, inputs)


def advise_refused_login(channel: ReplicationChannel, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a channel whose source refuses its account. A new password is the usual cause, and affects all."""
    restart = advised.restart_replication(replica.key, dry_runs.get_channel_argument(channel.name, replica))
    by_sql = by_hand(account_remedy(channel)).then(restart)
    if not may_have_old_password(channel):
        return by_sql
    renewal = advise_new_password(channel.source, has_account=inputs.cluster.means.has_replication_account)
    return dry_runs.prepend_mode_change(inputs, replica.key, renewal) | by_sql.when("the password is unchanged")


def _advise_missing_transactions(problem: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    if not replica.has_missed_transactions:
        return rejoin.advise_rejoin_or_rebuild(inputs, replica.key)
    # A new connection would fetch them, but apply them after later changes of the same rows.
    return rejoin.advise_rebuild(inputs, replica.key).after(*problem.manual.steps)


def _advise_unfinished_rejoin(server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a former primary that only receives. A start of its applier would end the lock that binds clients."""
    attachment = rejoin.advise_rejoin_or_rebuild(inputs, server.key)
    is_locked = server.traits.lacks_super_read_only and server.tx_read_only
    if is_locked and attachment.steps[-1:] == (advised.rejoin(server.key),):
        return Advice.of(StopClients(server.key), advised.rejoin(server.key))
    return attachment


def _advise_new_relay_log(channel: ReplicationChannel, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise a re-point to the same source if the relay log is damaged. A start would stop at the same event."""
    if channel.sql_errno not in UNREADABLE_RELAY_LOG or not channel.applier_errors <= UNREADABLE_RELAY_LOG:
        return NO_ADVICE
    return dry_runs.advise_channel_change(ChangeKind.REPOINT, advised.repoint, channel.name, replica, inputs)


def _advise_duplicate_replica(channel: ReplicationChannel, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise a new identity for a replica whose connection has failed, if a sibling has its server ID or UUID.

    A source disconnects a replica when another one with its identity connects, so a start alone would swap them.
    """
    if channel.is_receiving or channel.is_receiver_stopped_cleanly:
        return NO_ADVICE
    for other in inputs.cluster.snapshot.direct_replicas(channel.source):
        if other.key == replica.key or not other.responds:
            continue
        if other.server_uuid and other.server_uuid == replica.server_uuid:
            return by_hand(f"{NEW_UUID.format(server=replica.key)}, because {other.key} has the same")
        if other.server_id and other.server_id == replica.server_id:
            return by_hand(f"{NEW_SERVER_ID.format(server=replica.key)}, because {other.key} has the same")
    return NO_ADVICE


def why_not_start(channel: ReplicationChannel, replica: Instance, inputs: DecisionInput) -> str:
    """Return why starting a stopped channel would mix two histories, or "" if nothing indicates that."""
    source = inputs.cluster.snapshot.at(channel.source)
    if source is None:
        return ""
    if source.setback is not None and (channel.io_errno or channel.sql_errno):
        return f"the binary log position of {source.key} went backwards, so its rows may differ from the replica's"
    if _is_ahead_of_read_only_primary(source, replica, inputs):
        return f"the replica has transactions that {source.key} has lost"
    return ""


def _is_ahead_of_read_only_primary(source: Instance, replica: Instance, inputs: DecisionInput) -> bool:
    primary = inputs.cluster.primary
    if primary is None or primary.key != source.key or not primary.is_read_only:
        return False
    return any(member.key == replica.key for member in evidence.find_members_ahead_of_primary(inputs))


def _is_useless_source(source: Instance, replica: Instance, channel: ReplicationChannel, inputs: DecisionInput) -> bool:
    """Return whether a replica could catch up from the primary, but not from its current source."""
    if not inputs.cluster.is_led or is_primary(replica, inputs) or channel.is_receiving:
        return False
    if inputs.cluster.role_of(source.key) in REPLACED:
        return True
    if not source.responds or not channel.gtid_positioning:
        return False
    was_refused = channel.source_lacks_binlogs
    lacks_last_gtid = replica.traits.refuses_replica_ahead and not isinstance(compare(replica, source), Same)
    is_ahead = was_refused and (lacks_last_gtid or why_only_copy(replica, source.key, [source]))
    return bool(is_ahead or why_cannot_catch_up(replica, source))


def _advise_skip_or_rebuild(channel: ReplicationChannel, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise the alternative to correcting a replication error: skip the transaction, or rebuild the replica."""
    if has_storage_error(channel):  # The next transaction would fail too, and so would a copy.
        return NO_ADVICE
    if channel.sql_errno and replica.traits.has_gtid_positions and channel.gtid_positioning:
        return rejoin.advise_rebuild(inputs, replica.key).when("its rows differ")
    if channel.applier_errors - NO_CONFLICT_ERRORS:
        return Advice.of(advised.skip_transaction(replica.key, dry_runs.get_channel_argument(channel.name, replica)))
    if channel.source_lacks_binlogs:
        return rejoin.advise_rebuild(inputs, replica.key).when("its source no longer has the binary logs that it needs")
    return NO_ADVICE


def advise_stopped_replicas(problem: Problem, source: Instance, inputs: DecisionInput) -> Advice:
    """Advise on the first replica of `source` whose channel was stopped without an error."""
    for replica in inputs.cluster.snapshot.direct_replicas(source.key):
        for channel in replica.channels if replica.responds else ():
            if channel.source == source.key and channel.is_stopped_by_hand:
                return advise_stopped_channel(Problem(problem.kind, replica.key, channel.name), replica, inputs)
    return problem.manual


def advise_stranded_replica(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    return problem.manual | rejoin.advise_rejoin_or_rebuild(inputs, server.key)


def advise_detached_replica(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    attachment = rejoin.advise_rejoin_or_rebuild(inputs, server.key)
    if not server.channels:
        return attachment | dry_runs.advise_forget(server.key, "it was removed on purpose")
    if dry_runs.why_change_refused(inputs, ChangeRequest(ChangeKind.REATTACH, server.key)):
        return attachment
    return (
        dry_runs.advise_channel_change(ChangeKind.REATTACH, advised.reattach, problem.channel, server, inputs)
        | attachment
    )


def advise_lag(problem: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    # An option file that suits every role enables this wait on replicas too. A durability disables it by itself.
    if not (replica.read_only and replica.semi_sync.source_enabled and inputs.cluster.policy.durability is None):
        return problem.manual
    request = advised.stop_waiting_for_replicas(replica.key)
    return problem.manual | Advice.of(request, when="its SQL thread waits for semi-sync acknowledgements")


def advise_unfit_replica(problem: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    has_gtids = all(channel.gtid_positioning for channel in replica.channels)
    return problem.manual if has_gtids else Advice.of(advised.enable_gtid(dry_runs.get_cluster_name(inputs)))


def advise_incomplete_gtids(_: Problem, __: Instance, inputs: DecisionInput) -> Advice:
    return Advice.of(advised.enable_gtid(dry_runs.get_cluster_name(inputs)).that("completes the change to GTIDs"))
