"""Estimates the data loss of a failover: which commits that clients saw succeed the new primary may lack. Pure.

`estimate_loss` runs at the promotion, with a bound from `loss_bounds.py`. `actual_loss.py` corrects its result when the
old primary has returned. A loss that cannot be proven is reported as unknown, never as zero.

In the examples, db1 is the old primary, and db2 and db3 are its replicas.
"""

from collections.abc import Collection, Mapping
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of
from services.recovery.core.model.cluster.starts import forgets_read_only
from services.recovery.core.model.plan import (
    AcknowledgedState,
    AcknowledgedTransactions,
    Loss,
    LossState,
)
from services.recovery.core.model.servers.positions import ReplicaTransactions, find_own_transactions
from services.recovery.core.model.servers.replicas import Replicas
from services.recovery.core.model.step import StepKind
from services.recovery.core.safety.log_order import find_lowered_gtid, may_repeat_gtids
from services.recovery.core.safety.loss_bounds import (
    bound_by_binary_log,
    bound_by_fence_or_semi_sync,
    with_previous_reading,
)
from services.recovery.core.safety.no_avoidable_loss import (
    find_abandoned,
    find_hidden_by_own_writes,
    shows_waiting_commits,
)
from services.shared.group_version import GroupVersion
from services.shared.mysql.extra_transactions import Has, Unknown
from services.shared.registry.durability import NO_FALLBACK
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.drift import drift_text, why_loss_hidden
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.unlogged import why_log_may_be_off, why_unlogged

_NO_REPLAY: Final = "primacy assumes that the rest of its binary log, which shows no other GTID, is not a replay"
_MAX_SILENCE_BEFORE_END: Final = timedelta(seconds=10)
"""A crashed process frees its memory before its port closes, and an agent kills one only after the failure timeout."""


@dataclass(frozen=True, slots=True)
class _Promotion:
    """A replica as it was frozen, its transactions at the promotion, and those of all replicas."""

    successor: Instance
    gtids: GtidSet
    holdings: Mapping[InstanceKey, ReplicaTransactions]


def estimate_loss(situation: Situation, successor: Instance, successor_gtids: GtidSet) -> Loss:
    """Return the transactions that clients may lose if a replica is promoted when it has `successor_gtids`."""
    replicas = Replicas(situation.primary, situation.replicas)
    if not replicas.by_gtid:
        return _lose_unknown("without GTID the transactions of the failed primary are not known", situation, successor)
    if not successor_gtids.is_known:
        return _lose_unknown("the position of the new primary could not be read", situation, successor)
    own_holding = replicas.holdings.get(successor.key, ReplicaTransactions())
    holdings = {**replicas.holdings, successor.key: replace(own_holding, everything=successor_gtids)}
    loss = _estimate_primary_loss(situation, _Promotion(successor, successor_gtids, holdings))
    loss = _with_end_of_primary(loss, situation)
    if loss.state is not LossState.UNKNOWN and may_repeat_gtids(situation, successor):
        loss = replace(loss, proof=f"{loss.proof}; {_NO_REPLAY}")
    return with_other_losses(loss, situation, successor, successor_gtids)


def _lose_unknown(reason: str, situation: Situation, successor: Instance) -> Loss:
    return Loss(LossState.UNKNOWN, "", reason).with_doubt(_why_rows_may_be_missing(situation, successor))


def _with_end_of_primary(loss: Loss, situation: Situation) -> Loss:
    """Return the loss, marked as provisional if it rests on semi-sync and the primary may have run on unobserved."""
    if loss.acknowledged.until_time is None:  # Another proof than semi-sync.
        return loss
    was_seen_to_end = _was_seen_to_end(situation)
    is_final = was_seen_to_end and situation.process_ended
    acknowledged = replace(loss.acknowledged, was_seen_to_end=was_seen_to_end)
    return replace(loss, acknowledged=acknowledged, provisional=loss.state is LossState.PROVEN_NONE and not is_final)


def _was_seen_to_end(situation: Situation) -> bool:
    """Return whether the primary's port refused connections soon after its last good probe.

    A refusal after a long silence shows nothing: the host may have been cut off, and then have rebooted. Nor does a
    fencing hook.
    """
    reading = situation.primary.reading
    if reading.first_refused_time is None and not situation.process_ended:
        return False
    if reading.first_missed_time is None:  # A dry run assumes a crash of a primary that still responds.
        return True
    end_time = reading.first_refused_time or situation.now
    return reading.last_seen_time is not None and end_time - reading.last_seen_time <= _MAX_SILENCE_BEFORE_END


def as_former_replica(writer: Instance, primary: InstanceKey) -> Instance:
    """Return a server that an operator has promoted by hand as the replica that it was, to compare it with others.

    Otherwise, on MariaDB, its own writes would count as writes of the primary.
    """
    channels = writer.channels_in_use or (ReplicationChannel(primary, gtid_positioning=True),)
    replica = replace(writer, channels=channels, channels_left_over=False)
    return replica.with_executed(writer.replicated_gtids) if writer.replicated_gtids else replica


def with_other_losses(loss: Loss, situation: Situation, successor: Instance, successor_gtids: GtidSet) -> Loss:
    """Return a failover's `loss`, plus the losses that the old primary's GTIDs do not show.

    The successor may lack rows despite equal GTIDs, and clients may have written on other promoted members.
    """
    return _add_contender_writes(
        loss.with_doubt(_why_rows_may_be_missing(situation, successor)), situation, successor, successor_gtids
    )


def _why_rows_may_be_missing(situation: Situation, successor: Instance) -> str:
    """Return why a successor may lack acknowledged rows even with every GTID of the old primary, or "" if it cannot."""
    for key in sorted(situation.maybe_promoted - {successor.key}):
        if not instance_of(situation.snapshot, key).responds:
            return f"{key} may have been writable for a moment"
    if gtid := find_lowered_gtid(situation):
        return f"{situation.failed} has logged {gtid} after a higher sequence number, and {successor.key} may lack it"
    cluster = situation.cluster
    if reason := why_log_may_be_off(situation.primary, situation.direct_replicas):
        return reason
    return why_loss_hidden(cluster.drift_of(successor), successor.key) or why_incomparable(cluster, situation.primary)


def why_incomparable(cluster: Cluster, former: Instance) -> str:
    """Return why the GTIDs of a former primary do not stand for all its writes, or "" if they do."""
    return why_unlogged(former) if cluster.is_comparable(former) else drift_text(cluster.drift_of(former), former.key)


def _estimate_primary_loss(situation: Situation, promotion: _Promotion) -> Loss:
    """Return which of the old primary's transactions a promotion may lose, by the tightest proof.

    The last reading gives the first estimate. An earlier reading of a MariaDB primary, and then the binary log that its
    agent has read, replace that estimate if they prove a smaller loss.
    """
    loss = _compute_loss(situation, promotion, *bound_by_fence_or_semi_sync(situation, promotion.holdings))
    earlier = with_previous_reading(situation) if loss.state is LossState.BOUNDED else None
    if earlier is not None:
        earlier_loss = _compute_loss(earlier, promotion, *bound_by_fence_or_semi_sync(earlier, promotion.holdings))
        loss = min(loss, earlier_loss, key=_rank_loss)
    rescue = situation.rescue
    if rescue is None or loss.state is LossState.PROVEN_NONE:
        return loss
    if rescue.offer is not None and (rescue.logged - promotion.gtids).is_known:
        # The log also has commits that were never acknowledged, so semi-sync may prove a smaller loss.
        bound, evidence = bound_by_binary_log(situation, rescue, rescue.offer)
        loss = min(_compute_loss(situation, promotion, bound, evidence, rescue.logged), loss, key=_rank_loss)
    return replace(loss, proof=f"{loss.proof}; the rescue failed: {rescue.error}") if rescue.error else loss


def _rank_loss(loss: Loss) -> tuple[bool, int]:
    """Return a sort key that puts a proven loss before an unknown one, and then the smaller loss first."""
    return loss.state is LossState.UNKNOWN, loss.transaction_count or 0


def _add_contender_writes(loss: Loss, situation: Situation, successor: Instance, successor_gtids: GtidSet) -> Loss:
    """Return `loss`, plus the writes on other possibly promoted members that the successor lacks.

    Such writes, or a member that cannot be compared, make the loss uncertain: the proofs cover only the old primary.
    """
    for key in situation.cluster.addresses_of(Role.CLAIMED, Role.RIVAL):
        contender = instance_of(situation.snapshot, key)
        if key == successor.key or situation.steps_on(contender, StepKind.PROMOTE):  # See `maybe_promoted`.
            continue
        comparison = find_own_transactions(contender, successor.with_executed(successor_gtids))
        if unreachable := describe_unreachable(contender):
            comparison = Unknown(unreachable)
        match comparison:
            case Has(own_gtids):
                doubt = f"{key} may have been promoted, and has {own_gtids}, which the new primary lacks"
                loss = loss.with_rival(key, contender.server_uuid, own_gtids).with_doubt(doubt)
            case Unknown(why):
                loss = loss.with_doubt(f"{key} may have been promoted, and cannot be compared ({why})")
    return loss


def _compute_loss(
    situation: Situation,
    promotion: _Promotion,
    acknowledged: AcknowledgedTransactions,
    evidence: str,
    logged_gtids: GtidSet = NO_GTIDS,
) -> Loss:
    """Return the transactions that a promotion loses, and whether the loss is proven to be no larger.

    Args:
        acknowledged: The bound on the commits that clients saw succeed.
        evidence: Explains that bound, or its absence.
        logged_gtids: The GTIDs in the old primary's binary log.
    """
    successor, is_bounded = promotion.successor, acknowledged.state is AcknowledgedState.BOUNDED
    # The old primary's own GTID set is left out if its surplus is proven to be commits that still waited.
    is_left_out = is_bounded and shows_waiting_commits(situation)
    primary_gtids = NO_GTIDS if is_left_out else situation.as_writer(situation.primary).executed_gtids
    if successor.writable and successor.setback is None:
        # A channel may have brought the successor's own writes to the old primary since the successor was read.
        primary_gtids = primary_gtids.without_writer(successor)
    # The loss is every transaction of the old primary that is known from any source, and that the successor lacks.
    on_replicas = [holding.replicated for holding in promotion.holdings.values()]
    on_other_servers = find_abandoned(situation, successor.with_executed(promotion.gtids)).values()
    known_gtids = promotion.gtids.including(primary_gtids, logged_gtids, *on_replicas, *on_other_servers)
    lost_gtids = known_gtids - promotion.gtids
    if not is_left_out:
        lost_gtids = lost_gtids.including(find_hidden_by_own_writes(situation, successor))

    doubt = _why_unproven(situation) if is_bounded else evidence
    if doubt:
        return Loss(LossState.UNKNOWN, str(lost_gtids), doubt, acknowledged=acknowledged)
    if lost_gtids:
        proof = f"{evidence}; the new primary lacks {lost_gtids.count()} of its transactions"
        return Loss(LossState.BOUNDED, str(lost_gtids), proof, lost_gtids.count(), acknowledged)
    proof = f"{evidence}; the new primary has all of its transactions"
    return Loss(LossState.PROVEN_NONE, "", proof, acknowledged=acknowledged)


def _why_unproven(situation: Situation) -> str:
    """Return why the old primary may have acknowledged, or may yet acknowledge, unknown commits; else empty.

    Example, with MySQL's default semi-sync timeout of 10 s:

    1. A network partition cuts db1 off from primacy and the replicas, but not from its clients.
    2. primacy reads all replicas after 5 s, while the commits on db1 still wait.
    3. After 10 s, db1 falls back to asynchronous replication, and acknowledges commits that no replica has.
    """
    primary, timeout = situation.primary, situation.primary.semi_sync.timeout or timedelta()
    if situation.fenced_gtids is not None:
        skips_flushes = primary.settings is not None and not primary.flushes_each_commit
        may_have_crashed = situation.kind.counts_as_promotion and skips_flushes
        if may_have_crashed or primary.setback is not None or find_abandoned(situation, primary):
            return f"{primary.key} may have lost its last transactions in a crash, and some may be on no replica"
    elif not situation.primary_has_ended and timeout < NO_FALLBACK:
        return (
            f"{primary.key} may still be running, and commits without any replica"
            f" once its semi-sync timeout of {timeout.total_seconds():g} s has passed"
        )
    elif may_return_writable(situation):
        return f"{primary.key} may start writable, and would then acknowledge writes that no replica gets"
    return ""


def may_return_writable(situation: Situation) -> bool:
    """Return whether nothing keeps a failed primary without `SET PERSIST` from taking writes after a restart.

    Example:
    1. db1 crashes. db2 has all its transactions, and is promoted.
    2. systemd restarts db1, whose option file has neither `read_only` nor semi-sync.
    3. Clients that still use db1 commit there until primacy has noticed it. Without the failover, these writes stay.
    """
    cluster, primary = situation.cluster, situation.primary
    if situation.is_fenced or not forgets_read_only(primary):
        return False
    if not cluster.records_starts or cluster.group_version < GroupVersion.V0_5:
        return False
    member = cluster.member_at(primary.key)
    return member is None or not cluster.with_next_start(member).starts_read_only


def describe_read_only_bypass(primary: InstanceKey, clients: Collection[str]) -> str:
    """Return a switchover's warning that these privileged clients bypass MariaDB's `read_only`; empty without any."""
    if not clients:
        return ""
    return (
        f"read_only does not apply to {', '.join(sorted(clients))}: if such a client keeps using {primary}"
        " and overrides tx_read_only, its writes may be lost; revoke READ_ONLY ADMIN (before 10.11: SUPER) from it"
    )
