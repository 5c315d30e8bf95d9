"""Computes the data loss of a failover: which commits that clients saw succeed the new primary may lack. Pure.

`estimate_loss` runs at the promotion, and `measure_actual_loss` corrects its result when the old primary has returned.
A loss that cannot be proven is reported as unknown, never as zero.

A commit is *acknowledged* once its client has seen it succeed. The *bound* (`AcknowledgedTransactions`) is a GTID set
that contains every acknowledged commit of the old primary. There are three proofs of a bound:

- Fence: the old primary was made read-only, and its GTID set was read afterwards (`_bound_by_fence_or_semi_sync`).
- Semi-sync: every commit waited for a replica, and enough replicas were read (the same function).
- Binary log: the agent on the host read the binary log after mysqld had ended (`_bound_by_binary_log`).

A proof by semi-sync is *provisional* ("none so far") while the old primary may still run. Its fence decides.

`docs/reference/safety.md#the-stated-loss` lists their assumptions. In the examples, db1 is the old primary, and db2 and
db3 are its replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import reduce
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of, is_absent
from services.recovery.core.model.plan import (
    AcknowledgedState,
    AcknowledgedTransactions,
    ExtraTransactions,
    Loss,
    LossState,
    RivalTransactions,
)
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import LogOffer, find_search_start
from services.recovery.core.model.servers.positions import (
    ReplicaTransactions,
    find_channel,
    find_own_transactions,
    get_executed,
    intersect,
    make_empty_set,
    subtract,
    union,
    union_all,
)
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.fence import FenceResult, UnacknowledgedCount, may_have_ended_wait
from services.recovery.core.model.steps.rescue import RescueResult
from services.recovery.core.procedures.safety.degradation import why_not_in_sync
from services.recovery.core.procedures.safety.durability import has_replicated_commits
from services.recovery.core.procedures.safety.log_order import find_lowered_gtid, may_repeat_gtids
from services.recovery.core.procedures.safety.no_avoidable_loss import find_abandoned, shows_waiting_commits
from services.shared.mysql.extra_transactions import (
    Comparison,
    Has,
    Unknown,
    compare,
    is_within,
    lost_own,
    without_writer,
)
from services.shared.mysql.gtid import GtidFormatError, GtidSet, MariadbGtidSet, MysqlGtidSet
from services.shared.registry.durability import (
    NO_FALLBACK,
    may_acknowledge,
    never_falls_back,
    outside_acknowledger_count,
)
from services.shared.registry.items import moment
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.drift import drift_text, why_loss_hidden
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, has_run_for, match_readings, start_time, started_after
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, is_flushing_each_commit

_MAX_TIMEOUT: Final = timedelta(days=365)
"""A cap on the semi-sync timeout: some servers accept values that would overflow a date."""
_MAX_READING_GAP: Final = timedelta(seconds=3)
"""The longest gap between two probe results that still count as consecutive.

It exceeds the probe interval, because discovery does not pass on every result in which only positions have changed.
"""
_NO_OPEN_RESTART: Final = "its option file prevents commits without a replica after an unnoticed restart"
"""An assumption in the loss report for MariaDB, which has no `SET PERSIST` for `read_only` or semi-sync."""
_SHUTDOWN: Final = "a normal shutdown acknowledges waiting commits, and no replica is known to have received them"
_CRASH_ASSUMED: Final = (
    "its binary log ends in a crash, so primacy assumes that it was not killed during a normal shutdown while cut off"
)
"""An assumption in the loss report for an old MySQL primary whose binary log ends in a crash.

A normal shutdown reports success to commits that wait for semi-sync. If mysqld is killed during that shutdown, its log
looks as after a power loss, which is far likelier.
"""
_NO_KILL_ASSUMED: Final = (
    "it has restarted, so primacy assumes that no KILL QUERY ended such a wait while it was cut off"
)
"""An assumption in the loss report for an old MariaDB primary whose count of unacknowledged commits is gone.

A power loss is far likelier than a partition in which a driver ends a commit, followed by a restart.
"""
_NO_REPLAY: Final = "primacy assumes that the rest of its binary log, which shows no other GTID, is not a replay"
_ANONYMOUS: Final = "the gtid_mode of the old primary is not ON, so it may have transactions without a GTID"


def estimate_loss(
    situation: Situation, successor: Instance, holdings: Mapping[InstanceKey, ReplicaTransactions] | None
) -> Loss:
    """Return the transactions that clients may lose if a replica is promoted.

    Args:
        holdings: The transactions of each replica once the successor has caught up; None: they do not use GTIDs.
    """
    if holdings is None:
        reason = "without GTID the transactions of the failed primary are not known"
    elif (successor_gtids := holdings[successor.key].everything) is None:
        reason = "the position of the new primary could not be read"
    else:
        loss = _estimate_primary_loss(situation, successor, holdings, successor_gtids)
        if loss.state is not LossState.UNKNOWN and may_repeat_gtids(situation, successor):
            loss = replace(loss, proof=f"{loss.proof}; {_NO_REPLAY}")
        return with_other_losses(loss, situation, successor, successor_gtids)
    return Loss(LossState.UNKNOWN, "", reason).with_doubt(_why_rows_may_be_missing(situation, successor))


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
        if not instance_of(situation.snapshot, key).reading.last_check_valid:
            return f"{key} may have been writable for a moment"
    if gtid := find_lowered_gtid(situation):
        return f"{situation.failed} has logged {gtid} after a higher sequence number, and {successor.key} may lack it"
    cluster = situation.cluster
    return why_loss_hidden(cluster.drift_of(successor), successor.key) or _why_incomparable(cluster, situation.primary)


def _why_incomparable(cluster: Cluster, former: Instance) -> str:
    """Return why the GTIDs of a former primary do not stand for all its writes, or "" if they do."""
    return why_unlogged(former) if cluster.is_comparable(former) else drift_text(cluster.drift_of(former), former.key)


def why_unlogged(primary: Instance) -> str:
    """Return why a primary may have writes that reach no replica, although it acknowledges them; else empty."""
    if not primary.log_filters:
        return ""
    return f"{primary.key} keeps changes out of its binary log ({primary.log_filters}), so no replica has them"


def _estimate_primary_loss(
    situation: Situation,
    successor: Instance,
    holdings: Mapping[InstanceKey, ReplicaTransactions],
    successor_gtids: GtidSet,
) -> Loss:
    """Return which of the old primary's transactions a promotion of `successor` may lose, by the tightest proof.

    The last reading gives the first estimate. An earlier reading of a MariaDB primary, and then the binary log that its
    agent has read, replace that estimate if they prove a smaller loss.
    """
    loss = _compute_loss(
        *_bound_by_fence_or_semi_sync(situation, holdings), situation, successor, holdings, successor_gtids
    )
    if loss.state is LossState.BOUNDED and (earlier_situation := _with_previous_reading(situation)) is not None:
        loss = min(
            loss,
            _compute_loss(
                *_bound_by_fence_or_semi_sync(earlier_situation, holdings),
                earlier_situation,
                successor,
                holdings,
                successor_gtids,
            ),
            key=_rank_loss,
        )
    rescue = situation.rescue
    if rescue is None or loss.state is LossState.PROVEN_NONE:
        return loss
    if rescue.offer is not None and type(rescue.logged) is type(successor_gtids):
        # The log also has commits that were never acknowledged, so semi-sync may prove a smaller loss.
        loss_by_log = _compute_loss(
            *_bound_by_binary_log(situation, rescue, rescue.offer),
            situation,
            successor,
            holdings,
            successor_gtids,
            rescue.logged,
        )
        loss = min(loss_by_log, loss, key=_rank_loss)
    return replace(loss, proof=f"{loss.proof}; the rescue failed: {rescue.error}") if rescue.error else loss


def _rank_loss(loss: Loss) -> tuple[bool, int]:
    """Return a sort key that puts a proven loss before an unknown one, and then the smaller loss first."""
    return loss.state is LossState.UNKNOWN, loss.transaction_count or 0


def _with_previous_reading(situation: Situation) -> Situation | None:
    """Return `situation` with the GTID position that the failed MariaDB primary had at an earlier probe.

    MariaDB's position includes commits that still wait for a semi-sync acknowledgement, so the last position overstates
    the loss of a failover. Return None if the earlier position must not be used, for example because a commit may have
    completed without a replica between the two probes.

    Example:
    1. One probe reads db1 at sequence number 100. db2 receives 100, and then loses its connection.
    2. The commit of 101 waits for an acknowledgement. The next probe reads db1 at 101, and db1 dies.
    3. By the last position, the failover loses 101. By the earlier position it loses nothing, which is correct, because
       no client saw 101 committed.
    """
    last_reading, previous = situation.primary, situation.cluster.previous_readings.get(situation.failed)
    if previous is None or last_reading.reading.last_check_valid or situation.fenced_gtids is not None:
        return None
    if match_readings(previous, last_reading) is not ProcessMatch.SAME:
        return None
    unacknowledged_count = last_reading.semi_sync.unacknowledged_count
    if (
        unacknowledged_count is None
        or unacknowledged_count != previous.semi_sync.unacknowledged_count
        or not has_replicated_commits(situation)
    ):
        return None
    if not _has_waited_since(last_reading, previous):
        return None  # A probe would have seen those commits wait, so they have completed.
    reading = replace(last_reading.reading, last_seen_time=previous.reading.last_seen_time)
    earlier_primary = replace(
        last_reading, executed_gtid_set=previous.executed_gtid_set, semi_sync=previous.semi_sync, reading=reading
    )
    return situation.with_readings([earlier_primary])


def choose_previous_reading(kept_reading: Instance | None, old_reading: Instance, new_reading: Instance) -> Instance:
    """Return which earlier probe of a semi-sync MariaDB source to keep for computing the loss of a failover.

    `old_reading` and `new_reading` are successive probe results with different GTID positions. The result is normally
    `old_reading`. While the same commits still wait for an acknowledgement, it remains `kept_reading`, the probe from
    before those commits.
    """
    wait_start = new_reading.semi_sync.wait_start_time
    is_stuck = wait_start is not None and wait_start == old_reading.semi_sync.wait_start_time
    return (
        kept_reading
        if kept_reading is not None and is_stuck and _has_waited_since(new_reading, kept_reading)
        else old_reading
    )


def _has_waited_since(source: Instance, earlier_reading: Instance) -> bool:
    """Return whether all of a source's commits since the probe `earlier_reading` may still be waiting for semi-sync."""
    wait_start, earlier_time = _get_timeout_start(source), earlier_reading.reading.last_seen_time
    return wait_start is not None and earlier_time is not None and wait_start - earlier_time <= _MAX_READING_GAP


def _add_contender_writes(loss: Loss, situation: Situation, successor: Instance, successor_gtids: GtidSet) -> Loss:
    """Return `loss`, plus the writes on other possibly promoted members that the successor lacks.

    Such writes, or a member that cannot be compared, make the loss uncertain: the proofs cover only the old primary.
    """
    caught_up = replace(successor, executed_gtid_set=str(successor_gtids))
    for key in situation.cluster.addresses_of(Role.CLAIMED, Role.RIVAL):
        contender = instance_of(situation.snapshot, key)
        if key == successor.key or situation.steps_on(contender, StepKind.PROMOTE):  # See `maybe_promoted`.
            continue
        match (
            Unknown(unreachable)
            if (unreachable := describe_unreachable(contender))
            else find_own_transactions(contender, caught_up)
        ):
            case Has(own_gtids):
                lost_gtids = union(_parse_like(own_gtids, loss.gtid_set) or own_gtids, own_gtids)
                doubt = f"{key} may have been promoted, and has {own_gtids}, which the new primary lacks"
                rivals = (*loss.rivals, RivalTransactions(key, contender.server_uuid, str(own_gtids)))
                loss = replace(loss, gtid_set=str(lost_gtids), rivals=rivals, primary_gtid_set=loss.of_primary)
                loss = loss.with_doubt(doubt)
            case Unknown(why):
                loss = loss.with_doubt(f"{key} may have been promoted, and cannot be compared ({why})")
    return loss


def _bound_by_binary_log(
    situation: Situation, rescue: RescueResult, offer: LogOffer
) -> tuple[AcknowledgedTransactions, str]:
    """Return the GTIDs in the failed primary's binary log, as an upper bound on the commits that clients saw succeed.

    `rescue` and `offer` describe the log, as primacy's agent on that host has read it. The second result is a sentence
    on why the bound holds, or why it may not.

    Example:
    1. mysqld on db1 crashes after logging GTID 105, but the host stays up. db2 has received only 100.
    2. The agent fences db1, and reads its binary log to the end.
    3. A client can only have seen logged commits, so promoting db2 loses at most 101 to 105.
    """
    doubt = offer.doubt and "its agent could not read its whole binary log"
    if not situation.is_fenced:
        doubt = "it was not fenced, and may acknowledge commits after a restart"
    elif offer.rebooted and not flushes_each_commit(situation.primary):
        doubt = "its host has restarted, and it did not flush each commit"
    elif situation.primary.allows_anonymous:
        doubt = _ANONYMOUS
    state = AcknowledgedState.UNKNOWN if doubt else AcknowledgedState.BOUNDED
    bound = AcknowledgedTransactions(state, str(rescue.logged), found_time=situation.now, process_ended=True)
    return bound, doubt or "the agent of the failed primary read its binary log after its process had ended"


def _compute_loss(
    acknowledged: AcknowledgedTransactions,
    evidence: str,
    situation: Situation,
    successor: Instance,
    holdings: Mapping[InstanceKey, ReplicaTransactions],
    successor_gtids: GtidSet,
    logged_gtids: GtidSet | None = None,
) -> Loss:
    """Return the transactions that promoting `successor` loses, and whether the loss is proven to be no larger.

    `acknowledged` bounds the commits that clients saw succeed, and `evidence` explains that bound or its absence.
    `holdings` has the GTIDs of each replica, and `logged_gtids` has the GTIDs in the old primary's binary log.
    """
    abandoned_gtids = find_abandoned(situation, replace(successor, executed_gtid_set=str(successor_gtids))).values()
    # The old primary's own GTID set is left out below if its surplus is proven to be commits that still waited.
    is_bounded = acknowledged.state is AcknowledgedState.BOUNDED
    primary_gtids = (
        None
        if is_bounded and shows_waiting_commits(situation)
        else get_executed(situation.as_writer(situation.primary))
    )
    if primary_gtids is not None and successor.writable and successor.setback is None:
        # A channel may have brought the successor's own writes to the old primary since the successor was read.
        primary_gtids = without_writer(primary_gtids, successor)
    # The loss is every transaction of the old primary that is known from any source, and that the successor lacks.
    gtid_sets = (primary_gtids, logged_gtids, *(holding.replicated for holding in holdings.values()), *abandoned_gtids)
    lost_gtids = subtract(
        reduce(
            union,
            (gtids for gtids in gtid_sets if gtids is not None and type(gtids) is type(successor_gtids)),
            successor_gtids,
        ),
        successor_gtids,
    )

    doubt = _why_unproven(situation) if is_bounded else evidence
    if doubt:
        return Loss(LossState.UNKNOWN, str(lost_gtids), doubt, acknowledged=acknowledged)
    if lost_gtids:
        proof = f"{evidence}; the new primary lacks {lost_gtids.count()} of its transactions"
        return Loss(LossState.BOUNDED, str(lost_gtids), proof, lost_gtids.count(), acknowledged)
    proof = f"{evidence}; the new primary has all of its transactions"
    may_still_run = acknowledged.until_time is not None and not situation.primary_has_ended
    return Loss(LossState.PROVEN_NONE, "", proof, acknowledged=acknowledged, provisional=may_still_run)


def _bound_by_fence_or_semi_sync(
    situation: Situation, holdings: Mapping[InstanceKey, ReplicaTransactions]
) -> tuple[AcknowledgedTransactions, str]:
    """Return the bound on the primary's acknowledged commits, with its evidence or the reason why there is no bound.

    Example of the proof by a fence:

    1. primacy makes db1 read-only for every account, and then reads its GTID set, which ends at 100.
    2. db1 can commit nothing more, so the bound is 1 to 100.

    Example of the proof by semi-sync, with a wait count of 1 and no timeout:

    1. The last probe reads db1 at GTID 90. db1 continues to 101, and dies.
    2. db2 has received 101, and db3 has received 100. Both respond, and neither has restarted.
    3. Each acknowledged commit has reached db2 or db3, so the bound is 1 to 101.
    4. If db2 were down too, db3 alone could not prove that 101 was never acknowledged, so there would be no bound.
    """
    primary, now = situation.primary, situation.now
    if primary.allows_anonymous:
        return AcknowledgedTransactions(AcknowledgedState.UNKNOWN, found_time=now), _ANONYMOUS
    if situation.fenced_gtids is not None:
        bound = AcknowledgedTransactions(AcknowledgedState.BOUNDED, str(situation.fenced_gtids), found_time=now)
        return bound, "the old primary was made read-only before its final position was read"

    if evidence := why_not_in_sync(situation):
        return AcknowledgedTransactions(AcknowledgedState.AT_ONCE, found_time=now), evidence

    is_asynchronous = primary.semi_sync.source_enabled is False
    no_bound = AcknowledgedTransactions(
        AcknowledgedState.AT_ONCE if is_asynchronous else AcknowledgedState.UNKNOWN, found_time=now
    )
    primary_gtids, seen_time, timeout = get_executed(primary), primary.reading.last_seen_time, primary.semi_sync.timeout
    if refusal := _why_not_semi_sync(primary, now):
        return no_bound, refusal
    wait_start = _get_timeout_start(primary)
    if primary_gtids is None or primary.flavor is None or seen_time is None or timeout is None or wait_start is None:
        return no_bound, "the executed GTID set of the failed primary was never read"
    fence_times = (step.end_time for step in situation.steps_on(primary, StepKind.FENCE) if may_have_ended_wait(step))
    if any(time and time >= seen_time for time in (situation.cluster.waits_in_doubt.get(primary.key), *fence_times)):
        return no_bound, "semi-sync may be off, because the primary stopped responding while primacy was fencing it"

    possible_keys, read_replicas = _find_acknowledgers(situation, holdings)
    known_count = len(possible_keys) + outside_acknowledger_count(primary, situation.servers)
    wait_count, unread_count = (
        _get_wait_count(primary),
        max(primary.semi_sync.clients or 0, known_count) - len(read_replicas),
    )
    # If the unread replicas alone could have completed a commit, no read replica needs to have it.
    if unread_count >= wait_count:
        replicas = "a semi-sync replica" if unread_count == 1 else f"{unread_count} semi-sync replicas"
        be, have = ("is", "has") if unread_count == 1 else ("are", "have")
        state = f"{be} unreachable, {have} just restarted, or {be} not monitored"
        return no_bound, f"the last commits may be only on {replicas} that {state}"
    if _may_have_acknowledged_in_shutdown(primary, read_replicas):
        return no_bound, _SHUTDOWN
    received_gtids = union_all(
        primary.flavor, filter(None, (holdings[replica.key].replicated for replica in read_replicas))
    )
    timeout_time, has_ended = wait_start + min(timeout, _MAX_TIMEOUT), situation.primary_has_ended
    # If mysqld ended during a fence, it may have restarted unnoticed before that fence.
    is_last_process = has_ended and not (situation.fence and situation.fence.state is StepState.UNKNOWN)
    assumptions = [
        *([] if has_ended else [f"it is fenced before its timeout ends at {moment(timeout_time, '%Y-%m-%d %H:%M')}"]),
        *(["no normal shutdown went unnoticed"] if primary.flavor is Flavor.MYSQL else []),
        *(["no KILL QUERY ends a waiting commit"] if primary.flavor is Flavor.MARIADB and not has_ended else []),
        *([_NO_OPEN_RESTART] if primary.flavor is Flavor.MARIADB and not is_last_process else []),
    ]
    evidence = f"semi-sync was active (wait count {wait_count}, semi-sync replicas checked: {len(read_replicas)})"
    bound_gtids = received_gtids if shows_waiting_commits(situation) else union(primary_gtids, received_gtids)
    bound = AcknowledgedTransactions(
        AcknowledgedState.BOUNDED,
        str(bound_gtids),
        timeout_time,
        seen_time,
        situation.process_ended,
        _find_received_position(primary, read_replicas),
        primary.semi_sync.unacknowledged_count if primary.flavor is Flavor.MARIADB else None,
    )
    return bound, evidence + (f", assuming that {' and '.join(assumptions)}" if assumptions else "")


def _may_have_acknowledged_in_shutdown(primary: Instance, replicas: Iterable[Instance]) -> bool:
    """Return whether a MySQL primary has reported its shutdown, and has sent none of `replicas` a heartbeat since.

    At a shutdown, MySQL releases waiting commits at once, but serves its replicas for 8 s more while any session is
    idle, as the session of primacy's leader is. A heartbeat shows that a replica has received the whole binary log.

    Example:
    1. The replicas are cut off at GTID 100, so the commit of 101 waits on db1.
    2. An operator shuts db1 down, and the client of 101 sees success.
    3. No replica has 101, although semi-sync was active. Without a later heartbeat, primacy cannot exclude this case.
    """
    shutdown_time = primary.reading.first_missed_time
    if primary.flavor is not Flavor.MYSQL or not primary.reading.shutting_down:
        return False
    channels = filter(None, (find_channel(replica, primary.key) for replica in replicas))
    return not any(shutdown_time and channel.idle_time and channel.idle_time > shutdown_time for channel in channels)


def _find_received_position(primary: Instance, replicas: Iterable[Instance]) -> BinlogPosition | None:
    """Return the primary's last known binary log file, and an offset up to which a replica has received all of it."""
    if primary.binlog_position is None:
        return None
    file, starts = primary.binlog_position.file, (find_search_start(replica, primary) for replica in replicas)
    return BinlogPosition(file, max((start.position for start in starts if start and start.file == file), default=0))


def _find_acknowledgers(
    situation: Situation, holdings: Mapping[InstanceKey, ReplicaTransactions]
) -> tuple[set[InstanceKey], list[Instance]]:
    """Return the servers that may have sent semi-sync acknowledgements, and the subset whose GTIDs are known.

    If the primary waits for k of n replicas, any n - k + 1 of them together have every acknowledged commit, and the
    rest cannot complete another. For example, with n = 3 and k = 1, all three must be read; with k = 2, any two.
    """
    primary, policy, replicas = situation.primary, situation.policy, situation.direct_replicas
    intact_replicas = [
        replica
        for replica in replicas
        if _has_all_it_acknowledged(replica, holdings[replica.key], primary, situation.now)
    ]
    if not policy.is_strict:
        possible_keys = {replica.key for replica in replicas if replica.semi_sync.replica_enabled}
        # A replica that had stopped receiving acknowledged nothing: another client may have taken its place.
        intact_replicas = [replica for replica in intact_replicas if replica.semi_sync.replica_status is not False]
    else:
        # Recorded acknowledgers count too, except those that have kept running and are no direct replicas any more.
        moved_keys = {member.key for member in situation.servers if _has_kept_running(member, primary, situation.now)}
        moved_keys -= {replica.key for replica in replicas}
        possible_keys = {
            replica.key for replica in replicas if may_acknowledge(replica) and not _is_retired(situation, replica)
        }
        possible_keys |= situation.cluster.acknowledgers - moved_keys - {primary.key}
    return possible_keys, [replica for replica in intact_replicas if replica.key in possible_keys]


def _is_retired(situation: Situation, replica: Instance) -> bool:
    """Return whether a replica has been unreachable since before primacy last recorded the semi-sync replicas.

    False if the replica shares a wholly unreachable data center with a primary that may still run: it could have
    started there unnoticed, and acknowledged commits.

    Example, under strict durability:

    1. db3 goes down on Monday.
    2. On Tuesday, primacy records db2 as the only semi-sync replica, and db2 has every transaction of db1.
    3. db1 dies on Wednesday. db3 cannot have the only copy of a commit, so the proof does not need db3.
    """
    state, seen_time, site = situation.cluster.remembered, replica.reading.last_seen_time, situation.primary.data_center
    reached_sites = {member.data_center for member in situation.servers if member.reading.last_check_valid}
    if not situation.primary_has_ended and replica.data_center == site and site not in reached_sites:
        return False
    return (
        state.strict
        and not replica.reading.last_check_valid
        and (seen_time or situation.now) < state.read_time.ToDatetime(UTC)
    )


def has_every_copy(situation: Situation, successor: Instance, loss: Loss) -> bool:
    """Return whether every server that could have an acknowledged transaction was read, and the successor lacks none.

    A failover may then proceed without a proof of zero loss. Example, with servers that do not flush each commit:

    1. All servers lose power, and restart. db1 returns at GTID 98, and db2 and db3 return at 100.
    2. primacy fences db1, and reads all three servers. db1 may have acknowledged 101, so the loss is unknown.
    3. No server has 101, so refusing to promote db2 would not bring that transaction back.
    """
    contenders = situation.cluster.addresses_of(Role.CLAIMED, Role.RIVAL)
    holders = {*situation.cluster.acknowledgers, *situation.maybe_promoted, *contenders}
    holders |= {replica.key for replica in situation.direct_replicas if not _is_retired(situation, replica)}
    all_read = all(instance_of(situation.snapshot, key).reading.last_check_valid for key in holders)
    is_compared = situation.fenced_gtids is not None and loss.acknowledged.state is AcknowledgedState.BOUNDED
    is_partial = situation.cluster.handling_of(successor).hides_loss or bool(why_unlogged(situation.primary))
    # The disk of a degraded primary has the only copy of its writes, so only an operator can declare it lost.
    is_gone = is_absent(situation.primary) and not (situation.cluster.is_degraded and situation.automatic)
    return all_read and (is_compared or is_gone) and not (is_partial or loss.gtid_set)


def is_unacknowledged(loss: Loss) -> bool:
    """Return whether it is proven that no client saw any of the transactions in a failover's `loss` committed."""
    # A `Loss` does not name its flavor, so both parsers are tried.
    if loss.state is LossState.BOUNDED and loss.acknowledged.state is AcknowledgedState.BOUNDED:
        for kind in (MysqlGtidSet, MariadbGtidSet):
            with suppress(GtidFormatError):
                return not intersect(kind.parse(loss.gtid_set), kind.parse(loss.acknowledged.gtid_set))
    return False


def _why_unproven(situation: Situation) -> str:
    """Return why the old primary may have acknowledged, or may yet acknowledge, unknown commits; else empty.

    Example, with MySQL's default semi-sync timeout of 10 s:

    1. A network partition cuts db1 off from primacy and the replicas, but not from its clients.
    2. primacy reads all replicas after 5 s, while the commits on db1 still wait.
    3. After 10 s, db1 falls back to asynchronous replication, and acknowledges commits that no replica has.
    """
    primary, timeout = situation.primary, situation.primary.semi_sync.timeout or timedelta()
    if situation.fenced_gtids is not None:
        may_have_crashed = (
            situation.kind.counts_as_promotion and primary.settings is not None and not flushes_each_commit(primary)
        )
        if may_have_crashed or primary.setback is not None or find_abandoned(situation, primary):
            return f"{primary.key} may have lost its last transactions in a crash, and some may be on no replica"
    elif not situation.primary_has_ended and timeout < NO_FALLBACK:
        return (
            f"{primary.key} may still be running, and commits without any replica"
            f" once its semi-sync timeout of {timeout.total_seconds():g} s has passed"
        )
    return ""


def why_crash_may_lose(recovery: Recovery, server: Instance) -> str:
    """Return why a server may have lost transactions in a restart since a recovery began, or "" if it cannot have."""
    if recovery.start_time and started_after(server, recovery.start_time) and not flushes_each_commit(server):
        return f"{server.key} has restarted meanwhile, and is not known to flush each commit"
    return ""


def flushes_each_commit(server: Instance) -> bool:
    """Return whether a server is known to keep every acknowledged transaction through a crash of its host."""
    settings = server.settings
    return settings is not None and is_flushing_each_commit(settings.flush_log_at_commit, settings.sync_binlog)


def _has_all_it_acknowledged(replica: Instance, holding: ReplicaTransactions, failed: Instance, now: datetime) -> bool:
    """Return whether `holding`, the GTIDs read from a replica, has every commit that it acknowledged by semi-sync.

    That requires a known GTID set, and a responding replica that has not restarted since the last successful probe of
    the primary `failed`: a restart can discard the relay log.

    Example:
    1. db2 acknowledges GTID 101, which is only in its relay log.
    2. db1 dies. db2 restarts, and discards its relay log.
    3. db2 now reports 100, although a client saw 101 committed, so the proof must not count db2 as read.
    """
    return holding.replicated is not None and _has_kept_running(replica, failed, now)


def _has_kept_running(replica: Instance, failed: Instance, now: datetime) -> bool:
    """Return whether a server responds, and has not restarted since the last good probe of the primary.

    The caller must know that `failed` was read at least once.
    """
    if not replica.reading.last_check_valid:
        return False
    assert failed.reading.last_seen_time is not None
    return has_run_for(replica, now - failed.reading.last_seen_time)


def _get_wait_count(failed: Instance) -> int:
    # MariaDB always waits for one replica and has no setting for the number.
    return 1 if failed.flavor is Flavor.MARIADB else failed.semi_sync.wait_for_replica_count or 0


def _get_timeout_start(failed: Instance) -> datetime | None:
    """Return the earliest time at which the semi-sync timeout of a failed primary may have begun; None = not known.

    If the primary never falls back to asynchronous replication, the exact time does not matter, so the time of its last
    successful probe is used if the start is unknown.
    """
    semi_sync = failed.semi_sync
    return semi_sync.wait_start_time or (failed.reading.last_seen_time if never_falls_back(semi_sync) else None)


def _why_not_semi_sync(failed: Instance, now: datetime) -> str:
    """Return why the failed primary may have acknowledged commits without a replica, or "" if it always waited."""
    semi_sync, seen_time = failed.semi_sync, failed.reading.last_seen_time
    if seen_time is None:
        return failed.reading.error if is_absent(failed) else "the failed primary was never read"
    if not semi_sync.source_enabled:
        return f"replication is asynchronous, so commits after {moment(seen_time, '%H:%M:%S')} may be lost"
    if semi_sync.source_status is None:
        return "whether the primary waited for replicas is not known"
    if not semi_sync.source_status:
        return "the primary had fallen back to asynchronous replication when it was last seen"
    if _get_wait_count(failed) < 1 or semi_sync.clients is None:
        return "how many acknowledgements the primary waited for is not known"
    if semi_sync.waits_without_replicas is False:
        return "the primary acknowledged commits at once when too few replicas were connected (wait_no_replica = OFF)"
    if (wait_start := _get_timeout_start(failed)) is None:
        return "how long the commits of the primary had waited for replicas is not known"
    if semi_sync.timeout is None or now - wait_start >= semi_sync.timeout:
        return "the primary's semi-sync timeout may have expired since it was last seen, so replicas may lack commits"
    return ""


def measure_actual_loss(
    recovery: Recovery, fence: FenceResult, primary: Instance | None, cluster: Cluster
) -> tuple[Loss, ExtraTransactions]:
    """Compare a fenced former primary with the current one, and return the transactions that the failover lost.

    The first result is the loss with its proof. The second splits the same transactions by whether clients may have
    seen them committed.

    Example:
    1. db1 dies under asynchronous replication. db2 is promoted at GTID 100, and the loss is unknown.
    2. db1 returns, and is fenced at 103. It flushes each commit, so it still has every commit that it acknowledged.
    3. The loss is bounded by 101 to 103. db1 waited for no replica, so clients may have seen all three committed.

    Args:
        recovery: Provides the failover's bound, and any earlier classification of the extra transactions.
        primary: The current primary, read after the fence; None: it did not respond.
    """
    former, acknowledged = fence.reading, (recovery.loss or Loss(LossState.UNKNOWN)).acknowledged
    comparison = Unknown("one of them was not read") if former is None or primary is None else compare(former, primary)
    if isinstance(comparison, Unknown):
        reason = f"the transactions of this server, or of the current primary, are not known: {comparison.why}"
        return Loss(LossState.UNKNOWN, "", reason, acknowledged=acknowledged), ExtraTransactions(reason=reason)

    assert former is not None
    assert primary is not None
    extra_gtids = (
        comparison.transactions if isinstance(comparison, Has) else make_empty_set(former.flavor or Flavor.MYSQL)
    )
    if fence.still_written:
        state, proof = LossState.UNKNOWN, "some accounts can still write to the former primary"
    elif former.settings is not None and not flushes_each_commit(former):
        state, proof = LossState.UNKNOWN, "the former primary does not flush each commit, and may have lost some"
    elif former.allows_anonymous:
        state, proof = LossState.UNKNOWN, _ANONYMOUS
    elif extra_gtids:
        state, proof = LossState.BOUNDED, "the current primary lacks these transactions of the former one"
    else:
        state, proof = LossState.PROVEN_NONE, "the current primary has all transactions of the former one"
    # An earlier classification saw more than this fence, such as commits that still waited. Keep it if it proves all
    # extra transactions unacknowledged, or covers exactly these. Otherwise classify again.
    extra = recovery.extra
    if (
        extra is not None
        and extra_gtids
        and former.setback is None
        and is_within(extra_gtids, extra.never_acknowledged)
    ):
        extra = ExtraTransactions(str(extra_gtids), reason=extra.reason)
    elif extra is None or not is_same_classification(extra, extra_gtids):
        extra = classify_errant(extra_gtids, acknowledged, _build_history(fence, former))
    doubt = _why_incomparable(cluster, former) or _why_own_writes_lost(cluster, former, primary)
    return Loss(state, str(extra_gtids), proof, acknowledged=acknowledged).with_doubt(doubt), extra


def find_unacknowledged_at_fence(
    fence: FenceResult, acknowledged: AcknowledgedTransactions
) -> ExtraTransactions | None:
    """Return the commits that still awaited semi-sync when a former MySQL primary was fenced; None: none are proven.

    Fencing ends the waiting sessions, so only the first fence can observe them.
    """
    if fence.reading is None or not isinstance(executed_gtids := get_executed(fence.reading), MysqlGtidSet):
        return None
    extra = classify_errant(executed_gtids, acknowledged, _build_history(fence, fence.reading))
    return ExtraTransactions(extra.never_acknowledged, reason=extra.reason) if extra.never_acknowledged else None


def _build_history(fence: FenceResult, former: Instance) -> FormerPrimaryHistory:
    times = former.reading.last_checked_time, start_time(former)
    return FormerPrimaryHistory(
        *times, fence.wrote, fence.was_shut_down, fence.was_waiting, fence.log_end, fence.unacknowledged
    )


def _why_own_writes_lost(cluster: Cluster, former: Instance, primary: Instance) -> str:
    """Return a warning if the old primary `former` has lost transactions that it wrote itself, or "" if it has not.

    `former` may then also have lost later transactions that no server has. The comparison uses the current primary plus
    the GTIDs recorded at the promotion, because the current primary may have lost the same transactions.
    """
    inherited = cluster.inherited.get(former.key)
    if inherited and cluster.role_of(former.key) in (Role.DEPOSED, Role.FENCED):
        if (state := primary.mariadb_gtid_state) is None:
            primary = replace(primary, executed_gtid_set=_join_gtid_sets(primary.executed_gtid_set, inherited))
        else:
            state = replace(state, binlog_state=_join_gtid_sets(state.binlog_state, inherited))
            primary = replace(primary, mariadb_gtid_state=state)
    lost = lost_own(former, primary)
    return f"{former.key} has lost its own {lost}, and may have lost later transactions" if lost else ""


def describe_read_only_bypass(primary: InstanceKey, clients: Collection[str]) -> str:
    """Return a switchover's warning that these privileged clients bypass MariaDB's `read_only`; empty without any."""
    if not clients:
        return ""
    return (
        f"read_only does not apply to {', '.join(sorted(clients))}: if such a client keeps using {primary}"
        " and overrides tx_read_only, its writes may be lost; revoke READ_ONLY ADMIN (before 10.11: SUPER) from it"
    )


def correct_loss(expected: Loss | None, actual: Loss) -> Loss:
    """Return the expected loss of a failover, corrected by the comparison with its returned old primary.

    Transactions that were already known to be lost stay in the result, and so does any reason why the loss may be
    larger.
    """
    actual = actual.with_doubt_of(expected)
    # If the failover named no lost GTIDs, a conclusive comparison replaces its estimate. If only the failover named
    # some, its estimate stays. If both did, the sets are joined.
    if expected is None or (not expected.gtid_set and (actual.gtid_set or actual.state is LossState.PROVEN_NONE)):
        return actual
    if not actual.gtid_set:
        return expected
    if rivals := tuple(dict.fromkeys((*expected.rivals, *actual.rivals))):
        actual = replace(
            actual, rivals=rivals, primary_gtid_set=_join_gtid_sets(expected.of_primary, actual.of_primary)
        )
    for kind in (MysqlGtidSet, MariadbGtidSet):
        with suppress(GtidFormatError):
            return replace(actual, gtid_set=str(kind.parse(f"{expected.gtid_set},{actual.gtid_set}")))
    return replace(actual, state=LossState.UNKNOWN)


def with_actual_loss(failover: Recovery, recoveries: Sequence[Recovery]) -> Recovery:
    """Return a past failover or switchover with its data loss corrected by what was later found on the old primary.

    The stored record of a finished recovery is immutable, so the correction comes from the first later recovery, such
    as a rejoin, that found extra transactions on that server. If no client saw them committed, the loss stays as it
    was: the server may have lost others in its crash.

    Once the old primary has been a replica again, its extra transactions are ordinary errant transactions, not a loss.
    Two exceptions suggest that clients kept writing to the old address: the server had to be fenced again, or it is
    MariaDB, whose `read_only` exempts privileged accounts, and was rebuilt within a day.

    Args:
        recoveries: The recoveries of the cluster, oldest first, including the failover.
    """
    repoint = failover.last_step(StepKind.REPOINT, failover.failed)
    has_returned = repoint is not None and repoint.state is StepState.DONE
    for later in recoveries[recoveries.index(failover) + 1 :]:
        # Once the old primary has been promoted again, its transactions have nothing to do with this failover.
        if later.successor == failover.failed and later.epoch:
            break
        is_soon = later.start_time and failover.end_time and later.start_time - failover.end_time < timedelta(days=1)
        may_be_clients = is_soon and any(step.dialect.mariadb for step in failover.steps)
        if later.failed != failover.failed or (has_returned and later.kind.attaches and not may_be_clients):
            continue
        if not has_returned and failover.loss is not None and failover.loss.state is LossState.UNKNOWN:
            failover = replace(failover, loss=failover.loss.with_doubt_of(later.loss))
        if not has_returned and failover.loss is not None and _confirms_no_loss(later):
            failover = replace(failover, loss=replace(failover.loss, provisional=False))
        has_returned |= later.kind.attaches and later.state.succeeded
        if later.extra is not None and later.loss is not None and later.loss.gtid_set:
            proof = f"corrected by recovery {later.recovery_id}: {later.loss.proof}; {later.extra.reason}"
            return replace(
                failover,
                extra=later.extra,
                loss=failover.loss
                if later.extra.harmless
                else correct_loss(failover.loss, replace(later.loss, proof=proof)),
            )
    return failover


def _confirms_no_loss(comparison: Recovery) -> bool:
    """Return whether a recovery has compared a former primary, and found no transaction that a client saw committed."""
    loss, extra = comparison.loss, comparison.extra
    if loss is None or extra is None or not extra.harmless or _NO_KILL_ASSUMED in extra.reason:
        return False
    return loss.state is LossState.PROVEN_NONE or bool(extra.never_acknowledged)


@dataclass(frozen=True, slots=True)
class FormerPrimaryHistory:
    """Evidence on whether a former primary has restarted or completed commits between its failover and its fencing.

    Attributes:
        start_time: When the process that was fenced had started; None = not read.
        wrote_since_start: True if that process has written transactions of its own to its binary log; None = not known.
        was_shut_down, was_waiting, log_end, unacknowledged: See `FenceResult`.
    """

    fenced_time: datetime | None
    start_time: datetime | None
    wrote_since_start: bool | None
    was_shut_down: bool | None = None
    was_waiting: bool | None = None
    log_end: BinlogPosition | None = None
    unacknowledged: UnacknowledgedCount | None = None


def classify_errant(
    extra: GtidSet, acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory
) -> ExtraTransactions:
    """Classify errant transactions by whether a client may have seen them committed."""
    if not extra:
        return ExtraTransactions(reason="the current primary has all transactions of the former one")
    match acknowledged.state:
        case AcknowledgedState.AT_ONCE:
            reason = "it waited for no replica: any of its commits may have been acknowledged to clients"
            return ExtraTransactions(possibly_acknowledged=str(extra), reason=reason)
        case AcknowledgedState.BOUNDED:
            return _classify_by_bound(extra, acknowledged, history)
        case _:
            reason = "the failover could not determine which commits it had acknowledged"
            return ExtraTransactions(unknown=str(extra), reason=reason)


def is_same_classification(classification: ExtraTransactions | None, extra: GtidSet) -> bool:
    """Return whether an earlier `classification` of errant GTIDs covers exactly the GTIDs `extra`.

    The caller then keeps that classification, which used the time of the first fence. A new classification would
    wrongly assume that the semi-sync wait could have timed out since, although a fenced server completes no client's
    commit.
    """
    if classification is None:
        return False
    parts = [
        _parse_like(extra, text)
        for text in (classification.never_acknowledged, classification.possibly_acknowledged, classification.unknown)
    ]
    parsed_parts = [part for part in parts if part is not None]
    return len(parsed_parts) == len(parts) and bool(extra) and reduce(union, parsed_parts) == extra


def is_unacknowledged_surplus(surplus: Comparison, member: MemberRecord | None) -> bool:
    """Return whether the record proves that no client saw any of the errant transactions of a member committed."""
    if member is None or member.errant is None or not member.has_unacknowledged_surplus or isinstance(surplus, Unknown):
        return False
    return not isinstance(surplus, Has) or is_within(surplus.transactions, member.errant.never_acknowledged)


def has_lost_only_unacknowledged(failover: Recovery) -> bool:
    """Return whether the comparison of its old primary has proven that no client saw a lost transaction committed.

    Args:
        failover: The result of `with_actual_loss`.
    """
    loss, extra = failover.loss, failover.extra
    if loss is None or extra is None or not (extra.harmless and extra.never_acknowledged):
        return False
    for kind in (MysqlGtidSet, MariadbGtidSet):
        with suppress(GtidFormatError):
            if is_within(kind.parse(loss.gtid_set), extra.never_acknowledged):
                return True
    return False


def _classify_by_bound(
    extra: GtidSet, acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory
) -> ExtraTransactions:
    """Classify the errant GTIDs `extra` of a former primary by comparing them with the bound from its failover.

    Example, with a bound from semi-sync:

    1. db1 hangs. The failover finds that the replicas have received up to GTID 100, which becomes the bound.
    2. db1 responds again, and is fenced before its semi-sync timeout. The commits of 101 and 102 were still waiting.
    3. Both GTIDs are beyond the bound, so no client saw them committed.
    4. If the timeout had expired before the fence, both would count as possibly acknowledged.
    """
    bound = _parse_like(extra, acknowledged.gtid_set)
    if bound is None:
        return ExtraTransactions(
            unknown=str(extra), reason="the record of its acknowledged commits could not be parsed"
        )
    within_bound, beyond_bound = intersect(extra, bound), subtract(extra, bound)
    if acknowledged.until_time is None:  # A fence or its binary log gave the bound, which says nothing about semi-sync.
        reason = "it had committed them before its failover, and clients may have seen them"
        if beyond_bound:
            reason = "it has transactions that its failover did not find there, and clients may have seen them"
        return ExtraTransactions(possibly_acknowledged=str(extra), reason=reason)
    mysql = isinstance(extra, MysqlGtidSet)
    doubt, is_possibly_acknowledged = _why_bound_ends(acknowledged, history, mysql=mysql)
    if not doubt:
        reason = "it waited for a replica to receive each commit, and the unacknowledged ones were still waiting"
        if not acknowledged.process_ended and _has_started_since(acknowledged, history):
            reason += f"; {_CRASH_ASSUMED if mysql else _NO_KILL_ASSUMED}"
        return ExtraTransactions(str(beyond_bound), str(within_bound), reason=reason)
    if is_possibly_acknowledged:
        return ExtraTransactions(possibly_acknowledged=str(extra), reason=doubt)
    return ExtraTransactions(possibly_acknowledged=str(within_bound), unknown=str(beyond_bound), reason=doubt)


def _has_started_since(acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory) -> bool:
    return bool(history.start_time and acknowledged.found_time and history.start_time > acknowledged.found_time)


def _why_bound_ends(
    acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory, *, mysql: bool
) -> tuple[str, bool]:
    """Return why a former primary may have acknowledged commits beyond its bound, or "" if it cannot have.

    The flag is True if those commits count as possibly acknowledged, and False if they count as unknown.
    """
    if history.start_time is None or history.fenced_time is None or acknowledged.found_time is None:
        return "it is not known whether it restarted since its failover", False
    # A supervisor may start the next process before the failover has found the bound.
    has_restarted = acknowledged.process_ended or _has_started_since(acknowledged, history)
    wait_end_time = history.start_time if has_restarted else history.fenced_time
    if acknowledged.until_time is not None and wait_end_time >= acknowledged.until_time:
        return "its wait for replicas may have timed out before it stopped or became read-only", True
    if not has_restarted and not history.was_waiting:
        return "an operator or an earlier fence has ended its wait for replicas", False
    if not has_restarted:
        return ("", False) if mysql else _why_waits_were_ended(acknowledged, history.unacknowledged)
    if history.wrote_since_start:
        return "it restarted, and was writable afterwards", True
    if history.wrote_since_start is None:
        return "it is not known whether it was writable after its restart", False
    if mysql and history.was_shut_down:
        return "it was shut down normally, at which MySQL acknowledges waiting commits", True
    if mysql and history.was_shut_down is None:
        return "its binary log does not show that it crashed, and a normal shutdown acknowledges waiting commits", False
    position_at_failover, position_at_fence = acknowledged.log_position, history.log_end
    # Each start begins a new file, so a single start leaves the log exactly one file further.
    if (
        position_at_failover is None
        or position_at_fence is None
        or position_at_fence.files_after(position_at_failover) != 1
    ):
        return "it may have started more than once, and have taken writes in between", False
    return "", False


def _why_waits_were_ended(
    acknowledged: AcknowledgedTransactions, at_fence: UnacknowledgedCount | None
) -> tuple[str, bool]:
    """Return why a MariaDB primary that kept running may have completed waiting commits, like `_why_bound_ends`.

    Example:
    1. db1 is cut off with a count of 0, and the commit of 101 waits.
    2. A driver sends `KILL QUERY` at its timeout. The commit completes, and its client sees success.
    3. The fence finds a count of 1. It cannot tell which commits those were, so all extra ones count as acknowledged.
    """
    before, found_time = acknowledged.unacknowledged_count, acknowledged.found_time
    if (
        before is None
        or at_fence is None
        or at_fence.count is None
        or not found_time
        or at_fence.read_time < found_time
    ):
        return "it is not known whether it has completed commits without a replica", False
    if at_fence.count != before:
        return "it has completed commits without a replica, as after a KILL QUERY, and clients may have seen them", True
    return "", False


def _join_gtid_sets(*gtid_sets: str) -> str:
    return ",".join(filter(None, gtid_sets))


def _parse_like(example: GtidSet, text: str) -> GtidSet | None:
    """Parse a GTID set in the flavor of `example`, or return None if the text is not of that flavor."""
    try:
        return type(example).parse(text)
    except GtidFormatError:
        return None
