"""Proves which commits a failed primary can have acknowledged. Pure.

A commit is *acknowledged* once its client has seen it succeed. The *bound* (`AcknowledgedTransactions`) is a GTID set
that contains every acknowledged commit of the old primary. There are three proofs of a bound:

- Fence: the old primary was made read-only, and its GTID set was read afterwards (`bound_by_fence_or_semi_sync`).
- Semi-sync: every commit waited for a replica, and enough replicas were read (the same function).
- Binary log: the agent on the host read the binary log after mysqld had ended (`bound_by_binary_log`).

A proof by semi-sync is *provisional* ("none so far") unless the old primary was seen to end. Its fence decides.

`docs/reference/safety.md#the-stated-loss` lists their assumptions. In the examples, db1 is the old primary, and db2 and
db3 are its replicas.
"""

from collections.abc import Iterable, Iterator, Mapping
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import Situation, is_absent
from services.recovery.core.model.cluster.starts import forgets_read_only
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import LogOffer, find_search_start
from services.recovery.core.model.servers.positions import ReplicaTransactions
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.rescue import RescueResult
from services.recovery.core.safety.filled_log import why_filled_log_may_lose
from services.recovery.core.safety.in_sync import has_replicated_commits, why_not_in_sync
from services.recovery.core.safety.no_avoidable_loss import shows_waiting_commits
from services.recovery.core.safety.shutdown import why_shutdown_may_lose
from services.shared.registry.durability import may_acknowledge, never_falls_back, outside_acknowledger_count
from services.shared.registry.items import moment
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.gtid import NO_GTIDS
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, has_run_for, match_readings, started_after

_MAX_TIMEOUT: Final = timedelta(days=365)
"""A cap on the semi-sync timeout: some servers accept values that would overflow a date."""
_MAX_READING_GAP: Final = timedelta(seconds=3)
"""The longest gap between two probe results that still count as consecutive.

It exceeds the probe interval, because discovery does not pass on every result in which only positions have changed.
"""
_NO_OPEN_RESTART: Final = "its option file prevents commits without a replica after an unnoticed restart"
"""An assumption in the loss report for MariaDB, which has no `SET PERSIST` for `read_only` or semi-sync."""
ANONYMOUS: Final = "the gtid_mode of the old primary is not ON, so it may have transactions without a GTID"


def with_previous_reading(situation: Situation) -> Situation | None:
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
    if previous is None or last_reading.responds or situation.fenced_gtids is not None:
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
        last_reading.with_executed(previous.executed_gtids), semi_sync=previous.semi_sync, reading=reading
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
    if kept_reading is not None and is_stuck and _has_waited_since(new_reading, kept_reading):
        return kept_reading
    return old_reading


def _has_waited_since(source: Instance, earlier_reading: Instance) -> bool:
    """Return whether all of a source's commits since the probe `earlier_reading` may still be waiting for semi-sync."""
    wait_start, earlier_time = _get_timeout_start(source), earlier_reading.reading.last_seen_time
    return wait_start is not None and earlier_time is not None and wait_start - earlier_time <= _MAX_READING_GAP


def bound_by_binary_log(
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
    elif offer.rebooted and not situation.primary.flushes_each_commit:
        doubt = "its host has restarted, and it did not flush each commit"
    elif situation.primary.allows_anonymous:
        doubt = ANONYMOUS
    state = AcknowledgedState.UNKNOWN if doubt else AcknowledgedState.BOUNDED
    bound = AcknowledgedTransactions(state, str(rescue.logged), found_time=situation.now, process_ended=True)
    return bound, doubt or "the agent of the failed primary read its binary log after its process had ended"


def bound_by_fence_or_semi_sync(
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
        return AcknowledgedTransactions(AcknowledgedState.UNKNOWN, found_time=now), ANONYMOUS
    if situation.fenced_gtids is not None:
        bound = AcknowledgedTransactions(AcknowledgedState.BOUNDED, str(situation.fenced_gtids), found_time=now)
        return bound, "the old primary was made read-only before its final position was read"

    if reason := why_not_in_sync(situation):
        return AcknowledgedTransactions(AcknowledgedState.AT_ONCE, found_time=now), reason

    is_asynchronous = primary.semi_sync.source_enabled is False
    no_bound = AcknowledgedTransactions(
        AcknowledgedState.AT_ONCE if is_asynchronous else AcknowledgedState.UNKNOWN, found_time=now
    )
    primary_gtids = primary.executed_gtids
    seen_time, timeout = primary.reading.last_seen_time, primary.semi_sync.timeout
    if refusal := _why_not_semi_sync(primary, now):
        return no_bound, refusal
    wait_start = _get_timeout_start(primary)
    if not primary_gtids.is_known or seen_time is None or timeout is None or wait_start is None:
        return no_bound, "the executed GTID set of the failed primary was never read"
    if (doubt_time := situation.cluster.waits_in_doubt.get(primary.key)) and doubt_time >= seen_time:
        return no_bound, "semi-sync may be off, because the primary stopped responding while primacy was changing it"

    possible_keys, read_replicas = _find_acknowledgers(situation, holdings)
    doubt = (
        _why_too_few_read(situation, len(possible_keys), len(read_replicas))
        or why_shutdown_may_lose(situation, read_replicas)
        or why_filled_log_may_lose(primary, read_replicas)
    )
    if doubt:
        return no_bound, doubt
    bound_gtids = NO_GTIDS.including(*(holdings[replica.key].replicated for replica in read_replicas))
    if not shows_waiting_commits(situation):
        bound_gtids = primary_gtids | bound_gtids
    timeout_time = wait_start + min(timeout, _MAX_TIMEOUT)
    bound = AcknowledgedTransactions(
        AcknowledgedState.BOUNDED,
        str(bound_gtids),
        timeout_time,
        seen_time,
        situation.process_ended,
        _find_received_position(primary, read_replicas),
        primary.semi_sync.unacknowledged_count if primary.traits.counts_waiting_commits else None,
    )
    facts = f"wait count {_get_wait_count(primary)}, semi-sync replicas checked: {len(read_replicas)}"
    return (
        bound,
        f"semi-sync was active ({facts}), assuming that {' and '.join(_list_assumptions(situation, timeout_time))}",
    )


def _why_too_few_read(situation: Situation, possible_count: int, read_count: int) -> str:
    """Return a message if the unread replicas alone could have completed a commit, which no read one needs to have."""
    primary = situation.primary
    known_count = possible_count + outside_acknowledger_count(primary, situation.servers)
    unread_count = max(primary.semi_sync.clients or 0, known_count) - read_count
    if unread_count < _get_wait_count(primary):
        return ""
    if unread_count == 1:
        replicas = "a semi-sync replica that is unreachable, has just restarted, or is not monitored"
    else:
        replicas = f"{unread_count} semi-sync replicas that are unreachable, have just restarted, or are not monitored"
    return f"the last commits may be only on {replicas}"


def _list_assumptions(situation: Situation, timeout_time: datetime) -> Iterator[str]:
    """Yield what a proof by semi-sync assumes about this primary."""
    primary, has_ended = situation.primary, situation.primary_has_ended
    if not has_ended:
        yield f"it is fenced before its timeout ends at {moment(timeout_time, '%Y-%m-%d %H:%M')}"
    yield "no normal shutdown went unnoticed"
    if primary.traits.completes_killed_commits and not has_ended:
        yield "no KILL QUERY ends a waiting commit"
    # If mysqld ended during a fence, it may have restarted unnoticed before that fence.
    has_ended_in_fence = situation.fence is not None and situation.fence.state is StepState.UNKNOWN
    if forgets_read_only(primary) and (has_ended_in_fence or not has_ended):
        yield _NO_OPEN_RESTART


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
            replica.key for replica in replicas if may_acknowledge(replica) and not is_retired(situation, replica)
        }
        possible_keys |= situation.cluster.acknowledgers - moved_keys - {primary.key}
    return possible_keys, [replica for replica in intact_replicas if replica.key in possible_keys]


def is_retired(situation: Situation, replica: Instance) -> bool:
    """Return whether a replica has been unreachable since before primacy last recorded the semi-sync replicas.

    False if the replica shares a wholly unreachable data center with a primary that may still run: it could have
    started there unnoticed, and acknowledged commits.

    Example, under strict durability:

    1. db3 goes down on Monday.
    2. On Tuesday, primacy records db2 as the only semi-sync replica, and db2 has every transaction of db1.
    3. db1 dies on Wednesday. db3 cannot have the only copy of a commit, so the proof does not need db3.
    """
    cluster, seen_time = situation.cluster, replica.reading.last_seen_time or situation.now
    if not cluster.remembered.strict or replica.responds or seen_time >= cluster.remembered_time:
        return False
    site = situation.primary.data_center.casefold()
    reached_sites = {member.data_center.casefold() for member in situation.servers if member.responds}
    return situation.primary_has_ended or replica.data_center.casefold() != site or site in reached_sites


def why_crash_may_lose(recovery: Recovery, server: Instance) -> str:
    """Return why a server may have lost transactions in a restart since a recovery began, or "" if it cannot have."""
    if recovery.start_time and started_after(server, recovery.start_time) and not server.flushes_each_commit:
        return f"{server.key} has restarted meanwhile, and is not known to flush each commit"
    return ""


def _has_all_it_acknowledged(replica: Instance, holding: ReplicaTransactions, failed: Instance, now: datetime) -> bool:
    """Return whether `holding`, the GTIDs read from a replica, counts as all that it acknowledged by semi-sync.

    That requires a known GTID set, and a responding replica that has not restarted since the last successful probe of
    the primary `failed`: a restart can discard the relay log. `in_sync.py` notices other losses of a relay log, but not
    of commits after that probe.

    Example:
    1. db2 acknowledges GTID 101, which is only in its relay log.
    2. db1 dies. db2 restarts, and discards its relay log.
    3. db2 now reports 100, although a client saw 101 committed, so the proof must not count db2 as read.
    """
    return holding.replicated.is_known and _has_kept_running(replica, failed, now)


def _has_kept_running(replica: Instance, failed: Instance, now: datetime) -> bool:
    """Return whether a server responds, and has not restarted since the last good probe of the primary.

    The caller must know that `failed` was read at least once.
    """
    if not replica.responds:
        return False
    assert failed.reading.last_seen_time is not None
    return has_run_for(replica, now - failed.reading.last_seen_time)


def _get_wait_count(failed: Instance) -> int:
    return 1 if failed.traits.waits_for_one_replica else failed.semi_sync.wait_for_replica_count or 0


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
