"""The conditions of the recovery rules in `rules.py`: predicates about one server of a cluster. Pure.

Each docstring states when its condition is true. `cluster/drift.py` explains data drift, `cluster/cluster.py` explains
standbys, and `docs/reference/roles.md` explains roles such as `claimed` and `rival`.

A condition that asserts `member.reading` may be used only in a rule whose states imply that the member responds. A
parameter named `primary` means that the condition is only for rules about the primary.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.classify import State, find_lost_from_record, find_new_setback
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.stops import is_slow_to_reconnect
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.servers.positions import find_own_transactions
from services.recovery.core.model.servers.record import TRANSIENT_CAUSES, StopCause
from services.recovery.core.model.servers.replicate_from import needs_address, why_not_replicate_from, why_out_of_order
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.durability.degradation import why_degrade
from services.recovery.core.procedures.durability.semi_sync import plan_semi_sync_before_writes
from services.recovery.core.procedures.repair.rebuild import needs_backup
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row
from services.recovery.core.rules.dispatch import find_refusal
from services.recovery.core.safety.rewind import why_no_rewind, why_tail_stays
from services.recovery.core.safety.unacknowledged import is_unacknowledged_surplus
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown, compare
from services.shared.registry.durability import is_endless, may_acknowledge, never_falls_back
from services.shared.registry.policy import Mode
from services.shared.replication.readiness import applier_failure
from services.shared.topology.drift import handling_of
from services.shared.topology.process import ProcessMatch, match_process, started_after
from services.shared.topology.role import REPLACED, Role

_MAX_REBOOT: Final = timedelta(hours=1)
"""How long after a promotion a restarted replica's channel to the old primary is blamed on a power cut.

A power cut can undo MariaDB's `CHANGE MASTER`. After this time, such a channel is taken to be intended.
"""

# Any member.


def takes_writes(member: Member, _: DecisionInput) -> bool:
    """The server at the member's address is writable, or commits writes of privileged accounts despite `read_only`."""
    return member.takes_writes


def admits_writes(member: Member, _: DecisionInput) -> bool:
    """The member takes writes, or has only `read_only`, which exempts privileged accounts."""
    return member.reading is not None and member.reading.admits_writes


def has_lost_fence(member: Member, _: DecisionInput) -> bool:
    """The member has restarted since its last fence, and at least privileged accounts can write there."""
    reading = member.reading
    assert reading is not None
    return reading.admits_writes and match_process(reading, member.record.fenced_process) is ProcessMatch.OTHER


def has_no_procedure(member: Member, inputs: DecisionInput) -> bool:
    """No recovery of this member is running. A running rejoin or rebuild may have lifted its fence on purpose."""
    return inputs.open is None or inputs.open.failed != member.key


def are_repairs_delayed(_: Member, inputs: DecisionInput) -> bool:
    """Rejoins and rebuilds of servers must wait, so they cannot be relied on to fence this member soon.

    They wait while another recovery is running, the primary is out of service, or a member is being promoted.
    """
    is_primary_read = inputs.primary.state is not State.UNREAD  # Wait for its probe, so the fence can compare.
    return inputs.open is not None or (is_primary_read and not inputs.cluster.is_repairable)


def is_read_only(member: Member, _: DecisionInput) -> bool:
    """The member responds, and has `read_only = ON`."""
    return member.is_read_only


def is_writable(member: Member, _: DecisionInput) -> bool:
    """The member has `read_only = OFF`, and can commit."""
    return member.reading is not None and member.reading.writable


def is_only_watched(_: Member, inputs: DecisionInput) -> bool:
    """The cluster's policy does not let primacy change servers automatically: the mode is not `act`."""
    return inputs.cluster.policy.mode is not Mode.ACT


# Drift.


def must_not_replicate(member: Member, _: DecisionInput) -> bool:
    """The member has data drift whose cause forbids its use as a replica."""
    return not handling_of(member.record.drift).replicates


def does_primary_stay_after_loss(_: Member, inputs: DecisionInput) -> bool:
    """The primary has lost transactions in a restart, but keeps its role, and so may use their GTIDs again."""
    primary = inputs.primary
    is_set_back = primary.reading is not None and find_new_setback(primary.record, primary.reading) is not None
    return is_set_back and _stays_after_restart(primary, inputs)


def does_primary_stay_unflushed(_: Member, inputs: DecisionInput) -> bool:
    """The primary has restarted and keeps its role, but may have lost commits: it is not known to flush each one."""
    return evidence.may_have_lost_unseen(inputs.primary) and _stays_after_restart(inputs.primary, inputs)


def _stays_after_restart(primary: Member, inputs: DecisionInput) -> bool:
    """Return whether a restarted primary with GTIDs keeps its role, and so may reuse the GTIDs that it has lost.

    It keeps the role if it works or primacy may make it writable, no other member was promoted, and no member is known
    or suspected to have the lost transactions. Without GTIDs, each start begins a new binary log file, so no position
    names two transactions.
    """
    if primary.reading is None or primary.reading.allows_anonymous or not primary.has_restarted:
        return False
    policy = inputs.cluster.policy
    may_reopen = policy.mode is Mode.ACT and policy.reopen_restarted_primary
    stays = may_reopen or is_ready(primary, inputs)
    return stays and is_uncontested(primary, inputs) and not is_behind(primary, inputs)


# Promotions that are not published.


def is_promoted(member: Member, inputs: DecisionInput) -> bool:
    """The member looks promoted: it is writable, and none of its IO threads is connected.

    A restart alone can cause that state. So unless primacy has seen the same mysqld process read-only, the member must
    also have no replication channel in use. One exception allows a connected IO thread: primacy's own promotion of the
    member was interrupted before it removed the channel, and the old primary is still demoted.
    """
    reading = member.reading
    if reading is None or not reading.writable:
        return False
    if member.state is not State.SAME_PROCESS:
        return not (reading.is_receiving or reading.channels_in_use)
    # A promotion removes the channel last. Until then it is connected, but to a primary whose writes are blocked.
    is_unfinished = member.role is Role.CLAIMED and inputs.primary.record.owes_writes
    return is_unfinished or not reading.is_receiving


def may_have_branched(member: Member, inputs: DecisionInput) -> bool:
    """The member has no channel, and has or may have transactions of its own that the primary lacks."""
    if member.reading is None or member.reading.channels_in_use:
        return False
    return find_own_transactions(member.reading, inputs.primary.instance) != Same()


def has_primary_continued(member: Member, inputs: DecisionInput) -> bool:
    """The primary has not restarted, and a probe after the start of this member's promotion found it writable."""
    primary = inputs.primary
    if primary.reading is None or primary.has_restarted or is_out_of_service(primary, inputs):
        return False
    return inputs.cluster.is_read_after_change(primary.reading, member.key)


def is_primary_in_service(_: Member, inputs: DecisionInput) -> bool:
    """The primary takes writes, or there is no sufficient evidence yet that it has failed."""
    return not is_out_of_service(inputs.primary, inputs)


def is_primary_abandoned(member: Member, inputs: DecisionInput) -> bool:
    """The primary has become a replica, or none of its replicas responds, apart from this member and promoted ones."""
    return bool(inputs.primary.sources) or all(replica.key == member.key for replica in evidence.find_witnesses(inputs))


def is_in_group_of_primary(member: Member, inputs: DecisionInput) -> bool:
    """The member belongs to the replication group or Galera cluster of the primary."""
    member_group, primary_group = (
        server.group if server else None for server in (member.instance, inputs.primary.instance)
    )
    return member_group is not None and primary_group is not None and member_group.name == primary_group.name


def is_followed_by_primary(member: Member, inputs: DecisionInput) -> bool:
    """The primary is a read-only replica of the member, and provably not ahead of it; the cluster is not paused."""
    primary = inputs.primary
    follows = primary.is_read_only and primary.replicates and member.key in primary.sources and not member.sources
    return follows and isinstance(primary.compare_with(member), Same) and not inputs.cluster.is_paused(inputs.now)


def has_required_semi_sync(member: Member, inputs: DecisionInput) -> bool:
    """The member has the semi-sync settings that a new primary needs.

    Either its commits never fall back to asynchronous replication, or a promotion by primacy would not enforce that.
    """
    assert member.reading is not None
    is_required = plan_semi_sync_before_writes(inputs.situation(inputs.primary.key), member.reading)
    return not is_required or never_falls_back(member.reading.semi_sync)


def may_write_by_design(member: Member, inputs: DecisionInput) -> bool:
    """The member is meant to be writable.

    It is in a replication group or Galera cluster, or it is the declared co-primary, and the IO threads between it and
    the primary are connected in both directions.
    """
    reading, primary = member.reading, inputs.primary.instance
    assert reading is not None
    if reading.group is not None:
        return True
    if member.record.server_uuid != inputs.cluster.partner or primary is None:
        return False
    return reading.receives_from(primary.key) and primary.receives_from(member.key)


def is_undeclared_co_primary(member: Member, inputs: DecisionInput) -> bool:
    """The member and its source replicate from each other, without a `primacy cluster partner set` for the member."""
    assert member.reading is not None
    return member.reading.co_primary and member.record.server_uuid != inputs.cluster.partner


# Replicas.


def has_valid_source(member: Member, inputs: DecisionInput) -> bool:
    """The member replicates from the primary, or from a member whose recorded role is `replica`."""
    return member.replicates and _get_source_role(member, inputs) in (Role.PRIMARY, Role.REPLICA)


def is_attached(member: Member, inputs: DecisionInput) -> bool:
    """The member takes no writes, and replicates from the primary or from a member with the role `replica`."""
    return has_valid_source(member, inputs) and not member.takes_writes


def may_keep_source(member: Member, inputs: DecisionInput) -> bool:
    """The member may stay with its present source, and need not be re-pointed to the primary.

    False only if the source is a former primary and primacy can move the member automatically. The move matters because
    an indirect replica sends no semi-sync acknowledgements to the current primary.
    """
    cluster, reading, primary = inputs.cluster, member.reading, inputs.primary.instance
    assert reading is not None
    if not any(source.key in member.sources and was_primary(source, inputs) for source in cluster.others):
        return True
    if is_only_watched(member, inputs) or not may_rejoin(member, inputs) or cluster.standby_of(member.key):
        return True
    if primary is None or reading.allows_anonymous or len(reading.channels) > 1:
        return True
    return bool(why_not_replicate_from(reading, primary, cluster.policy))


def has_reverted_channel(member: Member, inputs: DecisionInput) -> bool:
    """A restart seems to have undone the last `CHANGE MASTER` of a MariaDB replica: `master.info` is not synced.

    The member was replicating before. Now it has no channel, or it has started below a former primary within
    `_MAX_REBOOT` of the promotion, and a rejoin could move it.
    """
    reading, record = member.reading, inputs.cluster.record
    assert reading is not None
    assert record is not None
    if not reading.traits.may_revert_channel or member.record.stop_cause is not None:
        return False
    if not reading.channels:
        return True
    is_soon = record.publish_time is not None and not started_after(reading, record.publish_time + _MAX_REBOOT)
    return is_soon and not may_keep_source(member, inputs)


def has_replaced_source(member: Member, inputs: DecisionInput) -> bool:
    """The member's source is a former primary that has not rejoined, or a server that needs or undergoes a rebuild."""
    return _get_source_role(member, inputs) in REPLACED


def has_intermediate_source(member: Member, inputs: DecisionInput) -> bool:
    """The member's only source is another replica, and the member is not in a standby.

    In a standby, such a replication chain is intended.
    """
    is_free = len(member.sources) == 1 and not inputs.cluster.standby_of(member.key)
    return is_free and _get_source_role(member, inputs) is Role.REPLICA


def source_lacks_binlogs(member: Member, _: DecisionInput) -> bool:
    """The member's source does not know the requested position, or has purged the binary logs (such as error 1236)."""
    assert member.reading is not None
    return any(channel.source_lacks_binlogs for channel in member.reading.channels)


def _get_source_role(member: Member, inputs: DecisionInput) -> Role | None:
    """Return the role of a member's source; None if the member has no current reading, or the source is no member.

    If several members have that address, one that discovery still finds is preferred.
    """
    keys = member.sources
    sources = (source for source in inputs.cluster.members if source.key in keys)
    source = min(sources, key=lambda source: source.instance is None, default=None)
    return None if source is None else source.role


def would_skip_transactions(member: Member, inputs: DecisionInput) -> bool:
    """A MariaDB member would skip transactions if it resumed from the primary, whose binary log is out of order."""
    cluster, primary = inputs.cluster, inputs.primary.reading
    if member.reading is None or primary is None or (member.role is Role.REPLICA and member.replicates):
        return False
    return bool(why_out_of_order(member.reading, primary, cluster.snapshot, cluster.inherited))


def cannot_apply(member: Member, inputs: DecisionInput) -> bool:
    """A rejoin or a rebuild of the member has failed, and its channel from the primary is broken.

    The applier has an error that a retry would not end, or the primary lacks the binary logs that the member needs.
    """
    failed_kind = member.record.failed_kind
    channels = member.reading.channels if member.reading is not None and failed_kind and failed_kind.attaches else ()
    return any(
        channel.source == inputs.primary.key and (applier_failure([channel]) or channel.source_lacks_binlogs)
        for channel in channels
    )


def was_primary(member: Member, inputs: DecisionInput) -> bool:
    """The member is a former primary of this cluster."""
    return inputs.cluster.was_primary(member.record.server_uuid)


def has_new_process(member: Member, inputs: DecisionInput) -> bool:
    """The member has restarted since primacy last saw it read-only, and is not meant to be writable.

    A co-primary that an operator has declared, and Galera or Group Replication members, are meant to be writable.
    """
    reading = member.reading
    assert reading is not None
    is_exempt = reading.group is not None or member.record.server_uuid == inputs.cluster.partner
    return not is_exempt and match_process(reading, member.record.last_process) is ProcessMatch.OTHER


def is_writable_by_default(member: Member, inputs: DecisionInput) -> bool:
    """The member is writable, was never seen read-only, and is neither a co-primary nor a member of a group."""
    reading = member.reading
    assert reading is not None
    is_exempt = reading.group is not None or reading.co_primary or member.record.server_uuid == inputs.cluster.partner
    return reading.writable and not (is_exempt or member.record.was_seen_read_only)


def is_cluster_at_rest(_: Member, inputs: DecisionInput) -> bool:
    """The primary takes writes, so no other server is meant to take them in its place, and no recovery is running."""
    return inputs.primary.takes_writes and inputs.open is None


def is_reinstalled(member: Member, _: DecisionInput) -> bool:
    """A server with another UUID responds at the member's address, and has no source."""
    return member.other_server is not None and not member.other_server.sources


def is_start_delayed(member: Member, inputs: DecisionInput) -> bool:
    """The member has crashed, and primacy's agent on its host delays the start of mysqld.

    The agent has found transactions at the end of the binary log that could be cut off before crash recovery.
    """
    return member.key in inputs.tails


def may_be_rewound(member: Member, inputs: DecisionInput) -> bool:
    """The last transactions of a crashed former primary may be cut from its binary log, so that it can rejoin.

    The policy must enable `rewind`, no client may have seen them committed, and no other member may have any of them.
    """
    if why_no_rewind(member, inputs.cluster.policy_of(member.key), inputs.now):
        return False
    return not why_tail_stays(member, inputs.cluster, inputs.tails[member.key])


def may_rejoin(member: Member, inputs: DecisionInput) -> bool:
    """The policy lets primacy attach the member to the primary as a replica without an operator's request."""
    return inputs.cluster.policy_of(member.key).rejoin_automatically


def can_rejoin_now(member: Member, inputs: DecisionInput) -> bool:
    """The member can be attached to the primary now: no precondition blocks that rejoin, and its dry run succeeds."""
    return find_refusal(build_rejoin_action(Row.FORMER_PRIMARY_RETURNS, member, inputs), inputs) is None


def needs_copy(member: Member, inputs: DecisionInput) -> bool:
    """The member needs a rebuild: a dry run refuses to attach it to the primary, not just because the primary lags."""
    if has_valid_source(member, inputs):  # It may seem ahead only because it was probed after the primary.
        return False
    refusal = find_refusal(build_rejoin_action(Row.LEFT_BEHIND, member, inputs), inputs)
    plan = refusal.plan if refusal is not None else None
    return plan is not None and plan.refusal is not PlanRefusal.SUCCESSOR_LAGGING


def build_rejoin_action(row: Row, member: Member, inputs: DecisionInput) -> Action:
    reason = f"it has the role `{member.role}`"
    return inputs.build_action(row, RecoveryKind.REJOIN, member.key, reason, inputs.primary.key)


def may_be_rebuilt(member: Member, inputs: DecisionInput) -> bool:
    """The policy allows an automatic rejoin and rebuild of the member, and the primary's data can be trusted.

    After a restart of the primary, that data is not trusted until primacy has checked it for lost transactions.
    """
    policy = inputs.cluster.policy_of(member.key)
    return policy.rejoin_automatically and policy.rebuild_automatically and not inputs.primary.has_restarted


def is_given_up(member: Member, inputs: DecisionInput) -> bool:
    """A purge has deleted binary logs that the member needs, and the primary cannot send those transactions."""
    return member.record.is_given_up and not member.replicates and evidence.lacks_purged(member, inputs)


def has_nothing_to_lose(member: Member, inputs: DecisionInput) -> bool:
    """A copy would destroy nothing: the member has no errant transactions or drift, and no operator holds it back."""
    reading, cluster = member.reading, inputs.cluster
    assert reading is not None
    is_held_back = member.record.stop_cause is StopCause.OPERATOR or any(
        channel.sql_delay for channel in reading.channels
    )
    if is_held_back or member.takes_writes or needs_backup(reading, cluster):
        return False
    return isinstance(_find_errant(member, inputs), Same)


def may_replace_given_up(member: Member, inputs: DecisionInput) -> bool:
    """The policy purges binary logs and rejoins servers, and the primary has been checked since its last restart."""
    policy = inputs.cluster.policy_of(member.key)
    return policy.purges_logs and policy.rejoin_automatically and not inputs.primary.has_restarted


def has_only_unacknowledged(member: Member, inputs: DecisionInput) -> bool:
    """The member takes no writes, and no client saw its errant transactions committed, as proven when it was fenced."""
    if not member.record.has_unacknowledged_surplus or member.takes_writes:
        return False
    return is_unacknowledged_surplus(_find_errant(member, inputs), member.record)


def _find_errant(member: Member, inputs: DecisionInput) -> Comparison:
    """Return the member's errant transactions, ignoring any that the primary wrote after its own last probe."""
    reading, primary = member.reading, inputs.primary.reading
    if reading is None or primary is None:
        return Unknown("one of them was not read")
    surplus = compare(inputs.situation(member.key).as_writer(reading), primary)
    if isinstance(surplus, Has) and primary.setback is None and has_valid_source(member, inputs):
        return Has(errant) if (errant := surplus.transactions.without_writer(primary)) else Same()
    return surplus


def shares_unacknowledged(member: Member, inputs: DecisionInput) -> bool:
    """The member has errant transactions, all received from a former primary that never acknowledged them to clients.

    The member cannot have completed those commits itself: it sends no semi-sync acknowledgements, or the former
    primary's process had already ended at the failover.
    """
    assert member.reading is not None
    source = inputs.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.record.acknowledged is None or inputs.primary.reading is None:
        return False
    if may_acknowledge(member.reading) and not source.record.acknowledged.process_ended:
        return False
    surplus = member.compare_with(inputs.primary)
    is_from_source = isinstance(surplus, Has) and member.compare_with(source) == Same() and not member.record.drift
    return is_from_source and is_unacknowledged_surplus(surplus, source.record)


def may_discard_unacknowledged(member: Member, inputs: DecisionInput) -> bool:
    """The policy allows an automatic rebuild that discards errant transactions which no client saw committed.

    False after a restart of the primary, until primacy has checked the primary for lost transactions.
    """
    policy = inputs.cluster.policy_of(member.key)
    return policy.rejoin_automatically and policy.rebuild_unacknowledged and not inputs.primary.has_restarted


def awaits_no_rebuild(member: Member, inputs: DecisionInput) -> bool:
    """The member is not about to be rebuilt for errant transactions that no client saw committed.

    A former primary replicates without any repair if it restarts with a channel, as after a crash during a switchover.
    As a `replica` it would lose the proof that allows that rebuild. If the rebuild is refused or has failed, the member
    is better than no replica.
    """
    is_due = has_only_unacknowledged(member, inputs) and may_discard_unacknowledged(member, inputs)
    if not (is_due and isinstance(_find_errant(member, inputs), Has)):
        return True
    rebuild = inputs.build_action(
        Row.ONLY_UNACKNOWLEDGED_WRITES, RecoveryKind.REBUILD, member.key, "", inputs.primary.key
    )
    return member.record.failed_kind is RecoveryKind.REBUILD or find_refusal(rebuild, inputs) is not None


def has_no_unread_replica(member: Member, inputs: DecisionInput) -> bool:
    """Every replica of the member has been probed since primacy last changed that replica.

    A replica may have received the member's errant transactions, whose classification ends with the member's rebuild.
    """
    unread = (other.instance for other in inputs.cluster.others if other.state is State.UNREAD)
    return not any(replica is not None and member.key in replica.sources for replica in unread)


def has_transient_stop(member: Member, _: DecisionInput) -> bool:
    """The member's replication stopped for a transient cause: a restart, a lock, or a failed change, for example."""
    return member.record.stop_cause in TRANSIENT_CAUSES


def needs_reconnection(member: Member, inputs: DecisionInput) -> bool:
    """The member's source responds, but the IO thread may not connect for long.

    Either the source has restarted, and the next attempt is far off or goes to its former address. Or commits wait for
    the member, and it cannot resolve the name of the source.
    """
    source = inputs.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.reading is None or member.reading is None:
        return False
    replica, snapshot = member.reading, inputs.cluster.snapshot
    return is_slow_to_reconnect(replica, source.reading) or needs_address(replica, source.reading, snapshot)


def may_be_started(member: Member, inputs: DecisionInput) -> bool:
    """The policy lets primacy start the member's stopped replication threads (`start_stopped_replication`)."""
    return inputs.cluster.policy_of(member.key).start_stopped_replication


def can_resume(member: Member, inputs: DecisionInput) -> bool:
    """The member can safely resume replication from its source.

    The source responds, and is the primary or a `replica`. Both servers are known to have no errant transactions, and
    neither has lost transactions. If the primary has restarted, primacy has since checked it for lost transactions.
    """
    source = inputs.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.role not in (Role.PRIMARY, Role.REPLICA) or inputs.primary.has_restarted:
        return False
    return all(
        reading is not None and not (reading.errant_gtid_set or reading.errant_gtid_unknown_reason or reading.setback)
        for reading in (member.reading, source.reading)
    )


# The primary.


def is_out_of_service(primary: Member, inputs: DecisionInput) -> bool:
    """The primary is out of service.

    Its failure is confirmed, it responds but takes no writes, another server has its address, or it is unreachable and
    no replica is left that could confirm a failure.
    """
    if evidence.find_primary_failure(inputs) is not None:
        return True
    match primary.state:
        case State.OTHER_SERVER:
            return True
        case State.SILENT:
            return primary.instance is None or not evidence.find_witnesses(inputs)
        case State.UNREAD:
            return False
    return not primary.takes_writes


def has_primary_failed(_: Member, inputs: DecisionInput) -> bool:
    """Analysis has confirmed that the primary is dead or stalled."""
    return evidence.find_primary_failure(inputs) is not None


def follows_other_cluster(primary: Member, inputs: DecisionInput) -> bool:
    """The primary has become a replica in another cluster, as after the restore of a disk snapshot.

    A channel that is known to import external data (an upstream) is ignored.
    """
    assert primary.reading is not None
    return bool(primary.sources) and primary.reading.cluster_id != inputs.cluster.cluster_id


def is_contested(_: Member, inputs: DecisionInput) -> bool:
    """A member besides the primary is being promoted (`claimed`), or is the other side of a split brain (`rival`)."""
    return bool(inputs.cluster.contenders)


def is_uncontested(_: Member, inputs: DecisionInput) -> bool:
    """No member is being promoted (role `claimed`), and none is the other side of a split brain (role `rival`)."""
    return not inputs.cluster.contenders


def has_certain_successor(primary: Member, inputs: DecisionInput) -> bool:
    """Exactly one member competes with the primary, and that member has evidently been promoted to replace it.

    The member has the role `claimed` (promotion begun), is writable, and has not restarted. If the primary responds,
    the transactions of the two servers must be comparable.
    """
    match inputs.cluster.contenders:
        case [successor] if (
            successor.role is Role.CLAIMED and not successor.has_restarted and is_promoted(successor, inputs)
        ):
            return primary.reading is None or not isinstance(primary.compare_with(successor), Unknown)
    return False


def is_behind_member(_: Member, inputs: DecisionInput) -> bool:
    """A responding member has transactions that the primary has lost in a restart."""
    return bool(evidence.describe_restart_loss(inputs))


def may_be_behind_silent_replica(_: Member, inputs: DecisionInput) -> bool:
    """An unreachable replica may have transactions that the primary has lost in a restart.

    Either the loss is known, or the primary may not flush each commit and the policy does not put availability first.
    """
    return bool(evidence.find_unreachable_holders(inputs))


def is_behind(primary: Member, inputs: DecisionInput) -> bool:
    """A member has transactions that the primary has lost, or an unreachable replica may have them."""
    return may_be_behind_silent_replica(primary, inputs) or is_behind_member(primary, inputs)


def has_lost_nothing(primary: Member, inputs: DecisionInput) -> bool:
    """The members were probed since the primary restarted, and the primary is not behind any of them."""
    return evidence.is_compared_with_all(inputs) and not is_behind(primary, inputs)


def needs_manual_promotion(primary: Member, inputs: DecisionInput) -> bool:
    """The primary is gone or behind a member, and only an operator can promote any of the responding members."""
    if primary.takes_writes or inputs.open is not None:
        return False
    is_gone = primary.is_absent and is_out_of_service(primary, inputs)
    is_lost = is_gone or (primary.has_restarted and is_behind_member(primary, inputs))
    return is_lost and bool(evidence.find_manual_candidates(inputs))


def needs_reopening(primary: Member, inputs: DecisionInput) -> bool:
    """The primary must be made writable again, or has a replication channel that must be removed.

    In the first case it is read-only or partly fenced, although no operator has frozen writes. In the second, an
    unfinished switchover has left the channel, or a restart has restored it.
    """
    assert primary.reading is not None
    if primary.state is State.LOST_DATA and any(member.state is State.UNREAD for member in inputs.cluster.others):
        return False  # The probe that is due may show that a member has what the primary has lost.
    is_blocked = not inputs.cluster.is_closed and (primary.is_read_only or primary.reading.is_partly_fenced)
    has_idle_channel = primary.is_read_only and bool(primary.sources) and not primary.replicates
    is_demoted = primary.record.owes_writes and (has_idle_channel or primary.reading.channels_left_over)
    return is_blocked or is_demoted or _has_restored_channel(primary, inputs)


def has_write_freeze(_: Member, inputs: DecisionInput) -> bool:
    """An operator has set a write freeze on the cluster."""
    return inputs.cluster.is_closed


def is_ready(primary: Member, inputs: DecisionInput) -> bool:
    """The primary needs no repair: it has no leftover channel, and accepts or refuses writes as intended.

    If an operator has frozen writes, it is read-only. Otherwise it is writable, is not partly fenced, and has not lost
    semi-sync settings in a restart that primacy would restore.
    """
    is_open = is_writable(primary, inputs) and not has_lost_semi_sync(primary, inputs)
    is_as_intended = primary.is_read_only if inputs.cluster.is_closed else is_open
    return is_as_intended and not needs_reopening(primary, inputs)


def has_lost_semi_sync(primary: Member, inputs: DecisionInput) -> bool:
    """A restart has disabled the primary's unlimited semi-sync wait, and the policy lets primacy restore that wait."""
    assert primary.reading is not None
    if not primary.has_restarted or is_only_watched(primary, inputs):
        return False
    semi_sync = primary.reading.semi_sync
    is_lost = semi_sync.source_enabled is False or (semi_sync.timeout is not None and not is_endless(semi_sync.timeout))
    may_reopen = inputs.cluster.policy_of(primary.key).reopen_restarted_primary
    operations = (
        plan_semi_sync_before_writes(inputs.situation(primary.key), primary.reading) if is_lost and may_reopen else ()
    )
    return any(operation.source for operation in operations)


def _has_restored_channel(primary: Member, inputs: DecisionInput) -> bool:
    """The primary has restarted with an obsolete channel: from its own demotion, or from a former primary."""
    channels = primary.reading.channels if primary.reading is not None and primary.has_restarted else ()
    sources = {channel.source for channel in channels}  # A restart also starts left-over channels.
    strays = set(filter(inputs.cluster.is_stray_source, sources))
    members = (member for member in inputs.cluster.others if member.key in strays)
    return any(primary.record.owes_writes or was_primary(member, inputs) for member in members)


def must_degrade(primary: Member, inputs: DecisionInput) -> bool:
    """The primary should stop waiting for semi-sync acknowledgements, as the policy `degrade_after` allows.

    The acknowledgements are overdue, or depend on a replica that is being taken out of service.
    """
    changing = {step.instance for step in inputs.open.steps} if inputs.open else set()
    return inputs.cluster.policy.may_degrade and bool(why_degrade(inputs.situation(primary.key), changing))


def has_pending_rollback(primary: Member, _: DecisionInput) -> bool:
    """The primary is due to be made writable: the rollback of its demotion failed, or a write freeze has ended."""
    return primary.record.owes_writes


def cannot_be_reopened(primary: Member, inputs: DecisionInput) -> bool:
    """A precondition or a dry run forbids making the primary writable; a timed delay before a retry is ignored."""
    reopening = inputs.build_action(Row.FENCE_IN_FLIGHT, RecoveryKind.READ_ONLY_PRIMARY, primary.key, "")
    if (refusal := find_refusal(reopening, inputs)) is None:
        return False
    blocked = refusal.blocked
    return blocked is None or blocked.blocker is not BlockerKind.LAST_ATTEMPT_FAILED or blocked.until_time is None


def has_outdated_record(primary: Member, _: DecisionInput) -> bool:
    """The recorded position of the primary has transactions that a reset of its binary log has removed."""
    reading = primary.reading
    assert reading is not None
    return reading.setback is not None and bool(find_lost_from_record(primary.record, reading))
