"""The conditions in `rules.py`. Each is a statement about one member. Pure."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from services.recovery.core.cluster.classify import State, lost_of_record, new_setback
from services.recovery.core.cluster.member import Member, is_receiving
from services.recovery.core.cluster.stops import pauses_past_return
from services.recovery.core.decision import evidence
from services.recovery.core.decision.decision import Action, DecisionInput, Row
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.dispatch import refusal_of
from services.recovery.core.safety.degradation import why_degrade
from services.recovery.core.safety.durability import before_writes
from services.recovery.core.safety.loss import is_unacknowledged_surplus
from services.recovery.core.safety.rewind import why_no_rewind, why_tail_stays
from services.recovery.core.servers.positions import own_transactions
from services.recovery.core.servers.record import TRANSIENT_CAUSES
from services.recovery.core.servers.replicate_from import why_not_replicate_from, why_out_of_order
from services.shared.mysql.extra_transactions import Has, Same, Unknown, compare
from services.shared.registry.durability import NO_FALLBACK, may_acknowledge, never_falls_back
from services.shared.registry.policy import Mode
from services.shared.topology.channel import BINLOG_UNAVAILABLE
from services.shared.topology.drift import handling_of
from services.shared.topology.process import ProcessMatch, match_process, started_after
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import Flavor

_MAX_REBOOT: Final = timedelta(hours=1)
"""A replica that starts below a former primary later than this after the promotion was put there on purpose."""

# Any member.


def takes_writes(member: Member, _: DecisionInput) -> bool:
    """The server at its address is writable, or commits writes of privileged accounts."""
    return member.takes_writes


def admits_writes(member: Member, _: DecisionInput) -> bool:
    """It takes writes, or has only `read_only`, which exempts privileged accounts."""
    return member.reading is not None and member.reading.admits_writes


def has_lost_fence(member: Member, _: DecisionInput) -> bool:
    """It has restarted since its last fence, and privileged accounts can write there."""
    reading = member.reading
    assert reading is not None
    return reading.admits_writes and match_process(reading, member.record.fenced_process) is ProcessMatch.OTHER


def has_no_procedure(member: Member, known: DecisionInput) -> bool:
    """No procedure for it is open: a rejoin or a rebuild lifts the fence of its server on purpose."""
    return known.open is None or known.open.failed != member.key


def repairs_wait(_: Member, known: DecisionInput) -> bool:
    """No repair can fence it now: a procedure is open, the primary is not in place, or a member is `claimed`."""
    is_judged = known.primary.state is not State.UNREAD  # Its reading is due, and lets one fence also compare.
    return known.open is not None or (is_judged and not known.cluster.is_repairable)


def is_read_only(member: Member, _: DecisionInput) -> bool:
    """It has `read_only`."""
    return member.is_read_only


def is_writable(member: Member, _: DecisionInput) -> bool:
    """It lacks `read_only`, and can commit."""
    return member.reading is not None and member.reading.writable


def is_only_watched(_: Member, known: DecisionInput) -> bool:
    """The mode of the cluster is not `act`."""
    return known.cluster.policy.mode is not Mode.ACT


# Drift.


def must_not_replicate(member: Member, _: DecisionInput) -> bool:
    """Its drift rules it out as a replica."""
    return not handling_of(member.record.drift).replicates


def primary_stays_after_loss(_: Member, known: DecisionInput) -> bool:
    """The primary has lost transactions in its restart, and no rival, replica or policy stops its reopening."""
    primary = known.primary
    is_set_back = primary.reading is not None and new_setback(primary.record, primary.reading) is not None
    return is_set_back and _stays_after_restart(primary, known)


def primary_stays_unflushed(_: Member, known: DecisionInput) -> bool:
    """The primary has restarted, does not flush each commit, and no rival, replica or policy stops its reopening."""
    return evidence.may_have_lost_unseen(known.primary) and _stays_after_restart(known.primary, known)


def _stays_after_restart(primary: Member, known: DecisionInput) -> bool:
    """Without GTIDs, a new process writes a new file, so no position names two transactions."""
    if primary.reading is None or primary.reading.allows_anonymous or not primary.has_restarted:
        return False
    policy = known.cluster.policy
    may_reopen = policy.mode is Mode.ACT and policy.reopen_restarted_primary and not known.cluster.is_paused(known.now)
    stays = may_reopen or is_ready(primary, known)
    return stays and is_uncontested(primary, known) and not is_behind(primary, known)


# Promotions that are not published.


def is_promoted(member: Member, known: DecisionInput) -> bool:
    """It is writable, and has no channel, or was read-only in this process and is no longer fed by a source."""
    reading = member.reading
    if reading is None or not reading.writable:
        return False
    if member.state is not State.SAME_PROCESS:
        return not (is_receiving(reading) or reading.channels_in_use)
    # A promotion removes the channel last. Until then it is connected, but to a primary whose writes are blocked.
    is_unfinished = member.role is Role.CLAIMED and known.primary.record.owes_writes
    return is_unfinished or not is_receiving(reading)


def may_have_branched(member: Member, known: DecisionInput) -> bool:
    """It has no channel, and has or may have transactions of its own that the primary lacks."""
    if member.reading is None or member.reading.channels_in_use:
        return False
    return own_transactions(member.reading, known.primary.instance) != Same()


def primary_has_continued(member: Member, known: DecisionInput) -> bool:
    """The primary has not restarted, and was read writable after this member was claimed."""
    primary = known.primary
    if primary.reading is None or primary.has_restarted or is_out(primary, known):
        return False
    return known.cluster.is_read_after_change(primary.reading, member.key)


def primary_is_in_service(_: Member, known: DecisionInput) -> bool:
    """The primary is not out."""
    return not is_out(known.primary, known)


def primary_is_abandoned(member: Member, known: DecisionInput) -> bool:
    """The primary has become a replica, or no other replica of it responds."""
    return bool(known.primary.sources) or all(replica.key == member.key for replica in evidence.witnesses(known))


def is_in_group_of_primary(member: Member, known: DecisionInput) -> bool:
    """It belongs to the replication group or Galera cluster of the primary."""
    own, of_primary = (server.group if server else None for server in (member.instance, known.primary.instance))
    return own is not None and of_primary is not None and own.name == of_primary.name


def is_followed_by_primary(member: Member, known: DecisionInput) -> bool:
    """The primary is its read-only replica, and provably has nothing more; the cluster is not paused."""
    primary = known.primary
    follows = primary.is_read_only and primary.replicates and member.key in primary.sources and not member.sources
    return follows and isinstance(primary.compared_with(member), Same) and not known.cluster.is_paused(known.now)


def waits_as_required(member: Member, known: DecisionInput) -> bool:
    """Its commits wait for replicas without a fallback, or a promotion would not enable that wait either."""
    assert member.reading is not None
    is_required = before_writes(known.situation(known.primary.key), member.reading)
    return not is_required or never_falls_back(member.reading.semi_sync)


def may_write_by_design(member: Member, known: DecisionInput) -> bool:
    """It is in a group, or it is the declared co-primary, and it and the primary receive from each other."""
    reading, primary = member.reading, known.primary.instance
    assert reading is not None
    if reading.group is not None:
        return True
    if member.record.server_uuid != known.cluster.partner or primary is None:
        return False
    return is_receiving(reading, primary.key) and is_receiving(primary, member.key)


def is_undeclared_co_primary(member: Member, known: DecisionInput) -> bool:
    """It and its source replicate from each other, and `primacy cluster partner set` has not declared it."""
    assert member.reading is not None
    return member.reading.co_primary and member.record.server_uuid != known.cluster.partner


# Replicas.


def follows(member: Member, known: DecisionInput) -> bool:
    """It replicates from the primary or from a `replica`."""
    return member.replicates and _role_of_source(member, known) in (Role.PRIMARY, Role.REPLICA)


def is_attached(member: Member, known: DecisionInput) -> bool:
    """It follows, and takes no writes."""
    return follows(member, known) and not member.takes_writes


def may_keep_source(member: Member, known: DecisionInput) -> bool:
    """Its source is no former primary, below which it would acknowledge nothing, or no rejoin could move it."""
    cluster, reading, primary = known.cluster, member.reading, known.primary.instance
    assert reading is not None
    if not any(source.key in member.sources and was_primary(source, known) for source in cluster.others):
        return True
    if is_only_watched(member, known) or not may_rejoin(member, known) or cluster.standby_of(member.key):
        return True
    if primary is None or reading.allows_anonymous or len(reading.channels) > 1:
        return True
    return bool(why_not_replicate_from(reading, primary, cluster.policy))


def has_earlier_channel(member: Member, known: DecisionInput) -> bool:
    """MariaDB does not sync `master.info`: it was replicating, and has no source now, or a former primary."""
    reading, record = member.reading, known.cluster.record
    assert reading is not None
    assert record is not None
    if reading.flavor is not Flavor.MARIADB or member.record.stop_cause is not None:
        return False
    if not reading.channels:
        return True
    is_soon = record.publish_time is not None and not started_after(reading, record.publish_time + _MAX_REBOOT)
    return is_soon and not may_keep_source(member, known)


def has_replaced_source(member: Member, known: DecisionInput) -> bool:
    """Its source is `deposed`, `fenced`, `diverged` or `copying`."""
    return _role_of_source(member, known) in REPLACED


def has_intermediate_source(member: Member, known: DecisionInput) -> bool:
    """Its only source is another `replica`, and it is in no standby."""
    is_free = len(member.sources) == 1 and not known.cluster.standby_of(member.key)
    return is_free and _role_of_source(member, known) is Role.REPLICA


def source_lacks_binlogs(member: Member, _: DecisionInput) -> bool:
    """Its source has refused it, because it does not know its position, or has purged what it needs."""
    assert member.reading is not None
    return any(channel.io_errno in BINLOG_UNAVAILABLE for channel in member.reading.channels)


def _role_of_source(member: Member, known: DecisionInput) -> Role | None:
    keys = member.sources
    sources = (source for source in known.cluster.members if source.key in keys)
    source = min(sources, key=lambda source: source.instance is None, default=None)
    return None if source is None else source.role


def would_skip(member: Member, known: DecisionInput) -> bool:
    """MariaDB: it would skip transactions if it resumed from the primary, whose log is out of order."""
    cluster, primary = known.cluster, known.primary.reading
    if member.reading is None or primary is None or (member.role is Role.REPLICA and member.replicates):
        return False
    return bool(why_out_of_order(member.reading, primary, cluster.snapshot, cluster.inherited))


def cannot_apply(member: Member, known: DecisionInput) -> bool:
    """A rejoin has failed, and its channel from the primary has an error that only a copy removes."""
    channels = member.reading.channels if member.reading is not None and member.record.failures else ()
    return any(
        channel.source == known.primary.key and (channel.sql_errno or channel.io_errno in BINLOG_UNAVAILABLE)
        for channel in channels
    )


def was_primary(member: Member, known: DecisionInput) -> bool:
    """It was the primary in an earlier epoch."""
    return known.cluster.record is not None and member.record.server_uuid in known.cluster.record.former_uuids


def has_new_process(member: Member, known: DecisionInput) -> bool:
    """It has restarted since it was last read-only, and is neither the declared co-primary nor in a group."""
    reading = member.reading
    assert reading is not None
    is_exempt = reading.group is not None or member.record.server_uuid == known.cluster.partner
    return not is_exempt and match_process(reading, member.record.last_process) is ProcessMatch.OTHER


def is_reinstalled(member: Member, _: DecisionInput) -> bool:
    """The server at its address has no source."""
    return member.other_server is not None and not member.other_server.sources


def is_starting(member: Member, known: DecisionInput) -> bool:
    """Its start after a crash waits, and its agent has found transactions that could be cut from its binary log."""
    return member.key in known.tails


def may_be_rewound(member: Member, known: DecisionInput) -> bool:
    """Its policy has `rewind`, it has provably acknowledged none of them, and no other member has any."""
    if why_no_rewind(member, known.policy_of(member.key), known.now):
        return False
    return not why_tail_stays(member, known.cluster, known.tails[member.key])


def may_rejoin(member: Member, known: DecisionInput) -> bool:
    """Its policy has `rejoin_automatically`."""
    return known.policy_of(member.key).rejoin_automatically


def can_rejoin_now(member: Member, known: DecisionInput) -> bool:
    """No gate and no guard objects to its rejoin."""
    return refusal_of(rejoin_of(Row.FORMER_PRIMARY_RETURNS, member, known), known) is None


def needs_copy(member: Member, known: DecisionInput) -> bool:
    """Its rejoin is refused, and waiting for the primary would not change that."""
    if follows(member, known):  # It may only have been read after the primary.
        return False
    refusal = refusal_of(rejoin_of(Row.LEFT_BEHIND, member, known), known)
    plan = refusal.plan if refusal is not None else None
    return plan is not None and plan.refusal is not PlanRefusal.SUCCESSOR_LAGGING


def rejoin_of(row: Row, member: Member, known: DecisionInput) -> Action:
    reason = f"it has the role `{member.role.value}`"
    return known.action(row, RecoveryKind.REJOIN, member.key, reason, known.primary.key)


def may_be_rebuilt(member: Member, known: DecisionInput) -> bool:
    """Its policy has `rejoin_automatically` and `rebuild_automatically`, and no restart of the primary is in doubt."""
    policy = known.policy_of(member.key)
    return policy.rejoin_automatically and policy.rebuild_automatically and not known.primary.has_restarted


def has_only_unacknowledged(member: Member, known: DecisionInput) -> bool:
    """It takes no writes, and its fence has proven that no client saw any of its errant transactions committed."""
    reading, primary = member.reading, known.primary.reading
    if not member.record.has_unacknowledged_surplus or member.takes_writes or reading is None or primary is None:
        return False
    return is_unacknowledged_surplus(compare(known.situation(member.key).as_writer(reading), primary), member.record)


def shares_unacknowledged(member: Member, known: DecisionInput) -> bool:
    """It has errant transactions, all from the unacknowledged ones of its source, and cannot have acknowledged them."""
    assert member.reading is not None
    source = known.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.record.acknowledged is None or known.primary.reading is None:
        return False
    if may_acknowledge(member.reading) and not source.record.acknowledged.process_ended:
        return False
    surplus = member.compared_with(known.primary)
    is_from_source = isinstance(surplus, Has) and member.compared_with(source) == Same() and not member.record.drift
    return is_from_source and is_unacknowledged_surplus(surplus, source.record)


def may_discard_those(member: Member, known: DecisionInput) -> bool:
    """Its policy has `rejoin_automatically` and `rebuild_unacknowledged`, and no restart of the primary is in doubt."""
    policy = known.policy_of(member.key)
    return policy.rejoin_automatically and policy.rebuild_unacknowledged and not known.primary.has_restarted


def has_transient_stop(member: Member, _: DecisionInput) -> bool:
    """A restart, a lock or the last connection attempt has stopped its replication, and no operator has."""
    return member.record.stop_cause in TRANSIENT_CAUSES


def has_missed_return(member: Member, known: DecisionInput) -> bool:
    """Its source has started during its pause between two connection attempts, which may last much longer."""
    source = known.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.reading is None or member.reading is None:
        return False
    return pauses_past_return(member.reading, source.reading)


def may_be_started(member: Member, known: DecisionInput) -> bool:
    """Its policy has `start_stopped_replication`."""
    return known.policy_of(member.key).start_stopped_replication


def can_resume(member: Member, known: DecisionInput) -> bool:
    """Its source responds, and is the primary or a `replica`; neither may have errant transactions, or was set back."""
    source = known.cluster.member_at(member.sources[0]) if member.sources else None
    if source is None or source.role not in (Role.PRIMARY, Role.REPLICA) or known.primary.has_restarted:
        return False
    return all(
        reading is not None and not (reading.errant_gtid_set or reading.errant_gtid_unknown_reason or reading.setback)
        for reading in (member.reading, source.reading)
    )


# The primary.


def is_out(primary: Member, known: DecisionInput) -> bool:
    """It takes no writes, its failure is confirmed, or it is silent and has no replica left that could confirm that."""
    if evidence.failure_of_primary(known) is not None:
        return True
    match primary.state:
        case State.OTHER_SERVER:
            return True
        case State.SILENT:
            return primary.instance is None or not evidence.witnesses(known)
        case State.UNREAD:
            return False
    return not primary.takes_writes


def has_failed(_: Member, known: DecisionInput) -> bool:
    """Analysis has confirmed that it is dead or stalled."""
    return evidence.failure_of_primary(known) is not None


def follows_other_cluster(primary: Member, known: DecisionInput) -> bool:
    """Its source is a member of another cluster, and is no upstream: a snapshot can restore an old channel."""
    assert primary.reading is not None
    return bool(primary.sources) and primary.reading.cluster_id != known.cluster.cluster_id


def is_contested(_: Member, known: DecisionInput) -> bool:
    """A member is `claimed` or a `rival`."""
    return bool(known.cluster.contenders)


def is_uncontested(_: Member, known: DecisionInput) -> bool:
    """No member is `claimed` or a `rival`."""
    return not known.cluster.contenders


def has_certain_successor(primary: Member, known: DecisionInput) -> bool:
    """One member is `claimed` and promoted, none is a `rival`, and a primary that responds can be compared with it."""
    match known.cluster.contenders:
        case [successor] if (
            successor.role is Role.CLAIMED and not successor.has_restarted and is_promoted(successor, known)
        ):
            return primary.reading is None or not isinstance(primary.compared_with(successor), Unknown)
    return False


def is_behind_member(_: Member, known: DecisionInput) -> bool:
    """A member that responds has transactions that it has lost."""
    return bool(evidence.lost_in_restart(known))


def may_be_behind_silent_replica(_: Member, known: DecisionInput) -> bool:
    """A silent replica may have what it has lost: in a setback or, if losses are limited, for lack of a flush."""
    return bool(evidence.unreachable_replicas(known))


def is_behind(primary: Member, known: DecisionInput) -> bool:
    """A member has transactions that it has lost, or a silent replica may have them."""
    return may_be_behind_silent_replica(primary, known) or is_behind_member(primary, known)


def has_kept_all(primary: Member, known: DecisionInput) -> bool:
    """It is not behind, by readings of all members since its restart."""
    return evidence.is_compared_with_all(known) and not is_behind(primary, known)


def needs_manual_promotion(primary: Member, known: DecisionInput) -> bool:
    """It is gone or behind, and no replica responds that a failover could use, but another member does."""
    if primary.takes_writes or known.open is not None:
        return False
    is_gone = primary.is_absent and is_out(primary, known)
    is_lost = is_gone or (primary.has_restarted and is_behind_member(primary, known))
    return is_lost and bool(evidence.manual_candidates(known))


def needs_reopening(primary: Member, known: DecisionInput) -> bool:
    """It is read-only or partly fenced while writes are open, or a restart or a switchover has left it a channel."""
    assert primary.reading is not None
    is_blocked = not known.cluster.is_closed and (primary.is_read_only or primary.reading.is_partly_fenced)
    has_idle_channel = primary.is_read_only and bool(primary.sources) and not primary.replicates
    is_demoted = primary.record.owes_writes and (has_idle_channel or primary.reading.channels_left_over)
    return is_blocked or is_demoted or _has_restored_channel(primary, known)


def is_closed(_: Member, known: DecisionInput) -> bool:
    """An operator has closed the writes of its cluster."""
    return known.cluster.is_closed


def is_ready(primary: Member, known: DecisionInput) -> bool:
    """It is writable and has its strict wait, or is read-only if writes are closed, and needs no reopening."""
    is_open = is_writable(primary, known) and not has_lost_semi_sync(primary, known)
    is_as_intended = primary.is_read_only if known.cluster.is_closed else is_open
    return is_as_intended and not needs_reopening(primary, known)


def has_lost_semi_sync(primary: Member, known: DecisionInput) -> bool:
    """It has restarted without the wait of strict durability, and primacy may reopen it with that wait."""
    assert primary.reading is not None
    if not primary.has_restarted or is_only_watched(primary, known):
        return False
    semi_sync = primary.reading.semi_sync
    is_lost = semi_sync.source_enabled is False or (semi_sync.timeout is not None and semi_sync.timeout < NO_FALLBACK)
    may_reopen = known.policy_of(primary.key).reopen_restarted_primary
    waits = before_writes(known.situation(primary.key), primary.reading) if is_lost and may_reopen else ()
    return any(wait.source for wait in waits)


def _has_restored_channel(primary: Member, known: DecisionInput) -> bool:
    """A restart has started the channel of its demotion, or one from a former primary whose removal was undone."""
    channels = primary.reading.channels if primary.reading is not None and primary.has_restarted else ()
    sources = {channel.source for channel in channels}  # Also of a left-over channel, which the start has started.
    strays = set(filter(known.cluster.is_stray_source, sources))
    members = (member for member in known.cluster.others if member.key in strays)
    return any(primary.record.owes_writes or was_primary(member, known) for member in members)


def must_degrade(primary: Member, known: DecisionInput) -> bool:
    """Its policy has `degrade_after`, and its acknowledgements are overdue or come only from a drained replica."""
    return known.cluster.policy.may_degrade and bool(why_degrade(known.situation(primary.key)))


def has_pending_rollback(primary: Member, _: DecisionInput) -> bool:
    """An operator has opened the cluster, or a recovery has demoted or blocked it and could not roll back."""
    return primary.record.owes_writes


def cannot_be_reopened(primary: Member, known: DecisionInput) -> bool:
    """A gate or a guard refuses its reopening, other than the pause after a failed attempt."""
    reopening = known.action(Row.FENCE_IN_FLIGHT, RecoveryKind.READ_ONLY_PRIMARY, primary.key, "")
    if (refusal := refusal_of(reopening, known)) is None:
        return False
    blocked = refusal.blocked
    return blocked is None or blocked.blocker is not BlockerKind.LAST_ATTEMPT_FAILED or blocked.until_time is None


def has_outdated_record(primary: Member, _: DecisionInput) -> bool:
    """The record names transactions that a reset of its binary log has removed."""
    reading = primary.reading
    assert reading is not None
    return reading.setback is not None and bool(lost_of_record(primary.record, reading))
