"""No avoidable loss: no operation abandons or deletes a transaction that a reachable server still has. Pure.

This covers executed transactions, and those that are only in a relay log. The one exception is a loss that the policy
allows and the recovery reports. Even then, the new primary must first fetch what another replica has executed and can
send, whether or not that replica's SQL thread runs. See `docs/reference/safety.md#no-avoidable-loss`.

To *abandon* a transaction is to make a server writable that lacks it. A *holder* is a server that has such a
transaction. In the examples, db1 is the old primary, and db2 and db3 are its replicas.
"""

from collections.abc import Iterable, Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.classify import find_new_setback
from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.plan import Loss
from services.recovery.core.model.sequences import NOT_YET_KNOWN
from services.recovery.core.model.servers.positions import (
    build_salvage_statements,
    classify_transactions,
    get_failover_source,
    get_received,
    get_received_position,
    get_unapplied,
    has_applied_relay_log,
    with_relay_log_applied,
)
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.procedures.candidates.outcome import why_no_donor
from services.recovery.core.procedures.safety.durability import (
    has_replicated_commits,
    has_restarted_or_changed_role,
    is_confirmed_strict,
)
from services.shared.mysql.extra_transactions import (
    Has,
    Same,
    applied_position,
    compare,
    gtid_state_of,
    newest_by_server,
)
from services.shared.registry.items import moment
from services.shared.topology.gtid import NO_GTIDS, GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import start_time

_MAX_READING_AGE: Final = timedelta(seconds=30)
"""The maximum age of the last probe of a healthy replica, in the largest fleets."""


def why_abandons(situation: Situation, target: Instance, allowed_loss: Loss | None = None) -> str:
    """Return a message naming transactions that another server has and `target`, about to become writable, lacks.

    The result is empty if making `target` writable abandons nothing.

    Example:
    1. db1 dies. db2 has executed up to GTID 100, and db3 up to 105.
    2. Promoting db2 now would abandon 101 to 105, so the result names them.
    3. Even if the policy allows that loss, db2 must first try to fetch them, provided that db3 can send them.

    Args:
        allowed_loss: The loss that policy has allowed for this promotion.
    """
    for holder, transactions in find_abandoned(situation, target).items():
        # A set that the journal has shortened allows nothing.
        allowed_gtids = GtidSet.recorded(allowed_loss.gtid_set if allowed_loss else "")
        if missing_gtids := transactions.without(allowed_gtids) or find_fetchable(situation, target, holder):
            return f"{holder} has {missing_gtids}, which {target.key} lacks"
    cluster = situation.cluster
    # If the primary itself is reopened, it may have reused lost GTIDs, which hides them from the comparison above.
    for member in situation.direct_replicas if target.key == situation.failed else ():
        is_witness = member.responds and cluster.is_comparable(member)
        if is_witness and (lost_gtids := find_lost_in_setback(cluster.record_at(target.key), target, member)):
            return f"{member.key} has {lost_gtids}, which {target.key} has lost"
    if allowed_loss is None or not situation.automatic:
        return ""
    # An operator can keep these rows by adopting that server, so no automatic failover gives them up.
    if (original := find_complete_original(situation, target)) is not None:
        return f"{original} may have rows that {target.key} lacks, because {target.key} has data drift"
    if kept_gtids := find_kept_by_replaced(situation, target):
        return f"the replaced primary {min(kept_gtids)} has {kept_gtids[min(kept_gtids)]}, which {target.key} lacks"
    return ""


def find_kept_by_replaced(situation: Situation, replica: Instance) -> dict[InstanceKey, GtidSet]:
    """Return the transactions on each former primary or diverged server that promoting `replica` would abandon.

    Only servers without a replication channel are included: a failover cannot fetch transactions from them.
    """
    cluster = situation.cluster
    formers = (instance_of(situation.snapshot, key) for key in cluster.replaced - cluster.copying - {situation.failed})
    detached = (former.key for former in formers if not former.channels and cluster.is_comparable(former))
    return {key: missing_gtids for key in detached if (missing_gtids := find_abandoned(situation, replica).get(key))}


def find_lost_in_setback(record: MemberRecord | None, primary: Instance, holder: Instance) -> GtidSet:
    """Return the transactions that a primary lost in a restart, and that its disconnected replica `holder` has.

    The primary may have used these GTIDs again, so that no comparison of positions shows them.

    Example:
    1. db2 receives up to GTID 105. db1 loses power, and restarts writable at 100.
    2. Clients write new transactions on db1, which get the GTIDs 101 to 110.
    3. db2 has not reconnected, and seems merely behind. In fact it has the only copy of the original 101 to 105.
    """
    setback, holder_gtids = find_new_setback(record, primary), get_received(holder, primary.key)
    if setback is None or is_connected_to_current_process(holder, primary):
        return NO_GTIDS
    return (primary.gtids_in(setback.gtid_set) & holder_gtids).or_empty()


def is_connected_to_current_process(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica's IO thread is connected to the current mysqld process of a primary.

    After a power cut, an IO thread reports its dead connection until `replica_net_timeout`. Each start of mysqld begins
    a new binary log file. So if the primary has lost transactions in a restart, a thread that reads another file than
    the primary's current one does not count as connected.
    """
    primary_position, read_position = primary.binlog_position, get_received_position(replica, primary.key)
    is_stale = (
        primary.setback is not None
        and primary_position is not None
        and read_position is not None
        and read_position.file != primary_position.file
    )
    return replica.receives_from(primary.key) and not is_stale


def find_complete_original(situation: Situation, replica: Instance) -> InstanceKey | None:
    """Return a server that has all GTIDs of `replica`, and may have rows that `replica` lacks; None if there is none.

    The server returned is a replaced primary, or the current primary if it has lost recorded transactions. Example:

    1. db2 filters out one table, so it has all GTIDs of db1, but not all rows.
    2. db1 is replaced by db3, and stays reachable without a channel. db3 dies before it takes a write.
    3. The result for db2 is db1. No comparison of GTIDs shows the missing rows, and no catch-up can supply them.
    """
    if not situation.cluster.may_lack_rows(replica):
        return None
    originals = set(situation.cluster.replaced) - {situation.failed}
    if _find_missing_from_record(situation, situation.primary):
        originals.add(situation.failed)
    for key in sorted(originals):
        original = instance_of(situation.snapshot, key)
        if not original.responds or original.channels:
            continue
        match compare(replica, original):  # A server that cannot be compared may be far behind.
            case Same():
                return key
            case Has(extra) if not situation.without_imports(extra):
                return key
    return None


def find_fetchable(situation: Situation, target: Instance, holder: InstanceKey) -> GtidSet:
    """Return the primary's transactions that the candidate `target` lacks, and can fetch from the replica `holder`.

    Only transactions that `holder` has executed are included, so its applier need not be running. Return None if
    `holder` has executed nothing more or cannot be a source of `target`, or if `target` has already tried to catch up.
    """
    donor = instance_of(situation.snapshot, holder)
    if donor.sources != (situation.failed,) or not donor.responds:
        return NO_GTIDS
    # Usually the holder has executed nothing more. Check that first, because the rest takes longer.
    if not (donor.executed_gtids - target.executed_gtids).or_empty():
        return NO_GTIDS
    was_candidate = any(step.state is not StepState.SKIPPED for step in situation.steps_on(donor, StepKind.PROMOTE))
    if was_candidate or _has_tried_to_catch_up(situation, target):
        return NO_GTIDS
    if why_no_donor(donor, target, situation.primary, situation.cluster):
        return NO_GTIDS
    donor_without_relay_log = replace(donor, channels=(replace(donor.channels[0], received_gtid_set=""),))
    return _find_missing(target, donor_without_relay_log, situation.primary, situation.servers)


def _has_tried_to_catch_up(situation: Situation, candidate: Instance) -> bool:
    """Return whether a candidate has already run a catch-up from another replica, with or without success."""
    return candidate.key in situation.passed_over or any(
        step.source != situation.failed and step.state.ended and step.state is not StepState.SKIPPED
        for step in situation.steps_on(candidate, StepKind.CATCH_UP)
    )


def find_abandoned(situation: Situation, target: Instance, *, with_imports: bool = False) -> dict[InstanceKey, GtidSet]:
    """Return, for each reachable server, the primary's transactions that it has and `target` has not executed.

    Promoting `target` now would abandon them. Errant transactions are left out: they never were on the primary. So are
    the waiting commits of a primary with a stalled disk, which no client saw succeed.

    A read-only primary keeps replicating from sources outside the cluster, so a comparison with the primary ignores
    those transactions, unless `with_imports` is set.
    """
    servers, primary = situation.servers, situation.primary
    if situation.failed_uuid not in ("", primary.server_uuid):  # It has returned without its data.
        primary = replace(primary, server_uuid=situation.failed_uuid)
    missing_by_holder = {
        member.key: _find_missing(target, member, primary, servers)
        for member in servers
        if member.key != target.key and member.responds
    }
    # In a crash, the primary may also have lost transactions that earlier primaries wrote.
    missing_by_holder = {
        holder: gtids or _find_recorded_on_holder(situation, target, holder)
        for holder, gtids in missing_by_holder.items()
    }
    for holder, gtids in missing_by_holder.items():
        if not with_imports and primary.key in (holder, target.key):
            missing_by_holder[holder] = situation.without_imports(gtids)
    if primary.stalled and shows_waiting_commits(situation):
        missing_by_holder.pop(primary.key, None)
    return {holder: transactions for holder, transactions in missing_by_holder.items() if transactions}


def find_hidden_by_own_writes(situation: Situation, successor: Instance) -> GtidSet:
    """Return the transactions of a MariaDB primary that a successor lacks, although its own writes have passed them.

    For example, a co-primary has received 0-1-100, and has then written 0-2-110. It still lacks 0-1-105. What a
    reachable server has is left out: the successor must fetch that, or `why_abandons` refuses its promotion.
    """
    caught_up, primary = with_relay_log_applied(successor), situation.primary
    own_domains = caught_up.executed_gtids.domains() - caught_up.executed_gtids.without_writer(successor).domains()
    if not own_domains or not primary.executed_gtids.is_known:
        return NO_GTIDS
    missing_gtids = _find_missing_on_mariadb(caught_up, primary, primary, situation.servers).only_domains(own_domains)
    return missing_gtids.without(*find_abandoned(situation, caught_up).values())


def _find_recorded_on_holder(situation: Situation, target: Instance, holder: InstanceKey) -> GtidSet:
    """Return the transactions of the primary's recorded position that `holder` has received and `target` lacks."""
    holder_gtids = get_received(instance_of(situation.snapshot, holder), situation.failed)
    return (_find_missing_from_record(situation, target) & holder_gtids).or_empty()


def _find_missing_from_record(situation: Situation, server: Instance) -> GtidSet:
    """Return the part of the primary's recorded position that `server` lacks; empty if no position is recorded."""
    recorded_gtids = situation.primary.gtids_in(situation.cluster.recorded_position(situation.failed))
    return recorded_gtids.or_empty().without(server.executed_gtids)


def shows_waiting_commits(situation: Situation) -> bool:
    """Return whether GTIDs seen on a failed MariaDB primary, but on no replica, were never acknowledged to clients.

    MariaDB's GTID position includes commits that still wait for semi-sync. If a replica has every commit that had
    completed at the same reading, the others were still waiting. That counts only if semi-sync without a timeout was
    confirmed, and no server has restarted or changed its role since. False if the primary was fenced and read
    afterwards.

    Example:
    1. The last probe reads db1 at sequence number 102, and shows that the commits up to 100 have completed.
    2. db1 dies. db2 has received 100, and no replica has received more.
    3. No replica has acknowledged 101 and 102, so no client saw them committed, and promoting db2 loses nothing.
    """
    primary = situation.primary
    if (
        not primary.traits.counts_waiting_commits
        or situation.fenced_gtids is not None
        or not is_confirmed_strict(situation)
    ):
        return False
    acknowledgers = (instance_of(situation.snapshot, key) for key in situation.cluster.acknowledgers)
    if any(
        has_restarted_or_changed_role(situation, server)
        for server in (primary, *situation.direct_replicas, *acknowledgers)
    ):
        return False
    return has_replicated_commits(situation)


def _find_missing(target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]) -> GtidSet:
    """Return the primary's transactions that `holder` has received and `target` has not executed; empty if unknown."""
    missing_gtids = (get_received(holder, get_failover_source(holder, primary.key)) - target.executed_gtids).or_empty()
    if isinstance(missing_gtids, MariadbGtidSet):
        return _find_missing_on_mariadb(target, holder, primary, servers)
    if not missing_gtids:
        return missing_gtids
    # Discovery reports the transactions that a primary lost in a crash as errant, so their UUID decides.
    written_by_primary = missing_gtids.only_uuids(filter(None, [primary.server_uuid]))
    is_replica = primary.key in holder.sources
    history = (
        classify_transactions(holder, primary, (member.server_uuid for member in servers)).replicated
        if is_replica
        else primary.executed_gtids
    )
    return written_by_primary.including(missing_gtids & history)


def _find_missing_on_mariadb(
    target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]
) -> GtidSet:
    """Return the primary's transactions that `holder` has and `target` lacks, compared by domain and server ID.

    Sequence numbers alone are not enough: 0-1-101 and 0-2-101 are different transactions.
    """
    state = target.mariadb_gtid_state
    if state and target.key == primary.key and target.sources:  # A restored channel can skip lost GTIDs.
        replicated_up_to, position = applied_position(target), ""
    else:
        replicated_up_to, position = state.replica_position if state else "", target.executed_gtid_set
    target_newest = newest_by_server(f"{state.binlog_state if state else ''},{replicated_up_to},{position}")
    # A server that was made from a backup knows only the newest writer of a domain. Its own writes prove nothing.
    copied = {origin: number for origin, number in target_newest.items() if origin[1] != target.server_id}
    copied |= newest_by_server(replicated_up_to)
    relayed = ",".join(channel.received_gtid_set for channel in holder.channels)
    is_from_primary = holder.key == primary.key or holder.sources == (primary.key,)
    errant_writers = {member.server_id for member in servers}
    missing_ranges = []
    holder_newest = newest_by_server(f"{holder.executed_gtid_set},{relayed}")
    if holder.key == primary.key and holder.sources and holder.mariadb_gtid_state:
        # A replicated transaction hides the primary's own last transaction in its GTID position.
        written = newest_by_server(holder.mariadb_gtid_state.binlog_state)
        holder_newest = {
            origin: number for origin, number in written.items() if origin[1] == primary.server_id
        } | holder_newest
    # Compare each writer's newest number. For a writer that the target does not know, the target's newest copied number
    # in that domain stands in. A gap counts if the primary wrote it, or if the holder got it through the primary from a
    # writer that is no member.
    for (domain, writer), last in holder_newest.items():
        in_domain = max((number for (other_domain, _), number in copied.items() if other_domain == domain), default=0)
        reached = target_newest.get((domain, writer), in_domain)
        if last > reached and (writer == primary.server_id or (is_from_primary and writer not in errant_writers)):
            missing_ranges.append(f"{domain}-{writer}-{reached + 1}-{last}")
    return MariadbGtidSet.parse(",".join(missing_ranges))


def why_wait_for_replicas(situation: Situation, candidate: Instance, loss: Loss) -> str:
    """Return why an automatic failover waits for unreachable replicas that may be ahead of `candidate`; else empty.

    It waits only if `candidate` is known to lack transactions, and at most for the policy's `replica_wait`. That time
    counts from the primary's failure, or from the candidate's start if that is later, as after a power cut.

    Example:
    1. The last probe reads db1 at GTID 105. Then db1 and db3 lose power, while db3 is still receiving.
    2. db2 has only 100, so its promotion would lose 101 to 105.
    3. db3 may return with those transactions, so the failover waits.
    """
    failure_time = situation.primary.reading.last_seen_time
    if not situation.automatic or not loss.gtid_set or failure_time is None:
        return ""
    until = max(failure_time, start_time(candidate) or failure_time) + situation.policy.replica_wait
    holders = [
        str(replica.key)
        for replica in situation.snapshot.direct_replicas(situation.failed)
        if not replica.responds and _may_have_more(replica, candidate, situation.failed, failure_time)
    ]
    if not holders or situation.now >= until:
        return ""
    return (
        f"{candidate.key} lacks transactions ({loss.gtid_set}) that {', '.join(holders)} may have, so the failover"
        f" waits until {moment(until, '%H:%M:%S')} for a response (the policy's replica_wait)"
    )


def _may_have_more(replica: Instance, candidate: Instance, primary: InstanceKey, failure_time: datetime) -> bool:
    """Return whether an unreachable replica was ahead of the candidate, or was still receiving around the failure."""
    replica_gtids, seen_time = get_received(replica, primary), replica.reading.last_seen_time
    if replica_gtids.without(get_received(candidate, primary)).or_empty():
        return True
    return bool(seen_time and replica.is_receiving and failure_time - seen_time < _MAX_READING_AGE)


def why_not_reconnect(instance: Instance, source: InstanceKey) -> str:
    """Return why a restart of the IO thread could delete received transactions; empty if it cannot."""
    channel = instance.channel_from(source)
    if channel is None:
        return f"it no longer replicates from {source}"
    stopped = StopReplica(Threads.IO, channel.name).apply(instance)
    if not StartReplica(Threads.IO, channel.name).discards_relay_log(stopped) or has_applied_relay_log(
        instance, source
    ):
        return ""
    return "its applier is stopped: a start of its IO thread would delete its relay log"


def why_only_copy(replica: Instance, source: InstanceKey, servers: Iterable[Instance]) -> str:
    """Return why the relay log of a replica must be kept, with the remedy; empty if reachable servers have all of it.

    Example:
    1. db2 has received up to GTID 105, but has applied only 100. db1 dies, and db3 has executed 100.
    2. Re-pointing db2 would delete its relay log, which is the only reachable copy of 101 to 105.

    Args:
        servers: Read after the replica; otherwise they may seem to lack its newest transactions.
    """
    if has_applied_relay_log(replica, source):
        return ""
    others = (server for server in servers if server.responds and server.key != replica.key)
    rest = get_unapplied(replica, source)
    if replica.uses_file_position(source):
        received_end = get_received_position(replica, source)
        never_started = received_end is None or received_end == NOT_YET_KNOWN
        if never_started or any(
            other.key == source or get_received_position(other, source) == received_end for other in others
        ):
            return ""
    else:
        for other in others:
            rest = rest.without(_find_executed_of_same_history(other, rest))
            if not rest:
                return ""
    return (
        f"{replica.key} has {rest.or_empty() or 'changes'} in its relay log that it has not applied, and no other"
        f" reachable server has them: they would be deleted. Let it apply them first:"
        f" {'; '.join(build_salvage_statements(replica, source))}"
    )


def _find_executed_of_same_history(server: Instance, transactions: GtidSet) -> GtidSet:
    """Return the executed GTIDs of a server that may be compared with some transactions.

    On MariaDB only the writers of those transactions count: a new primary at 0-2-900 does not have 0-1-101.
    """
    if not isinstance(transactions, MariadbGtidSet) or not server.traits.has_gtid_positions:
        return server.executed_gtids
    newest = newest_by_server(gtid_state_of(server))
    origins = (origin for origin in newest_by_server(str(transactions)) if origin in newest)
    return MariadbGtidSet.parse(",".join(f"{domain}-{writer}-{newest[domain, writer]}" for domain, writer in origins))
