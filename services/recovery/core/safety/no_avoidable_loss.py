"""No avoidable loss: no operation abandons or deletes a transaction that a reachable server still has. Pure.

This covers executed transactions, and those that are only in a relay log. The one exception is a loss that the policy
allows and the recovery reports. Even then, the new primary must first fetch what another replica has executed and can
send, whether or not that replica's SQL thread runs. See `docs/concepts/safety.md#no-avoidable-loss`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.candidates.outcome import why_no_donor
from services.recovery.core.cluster.classify import find_new_setback
from services.recovery.core.cluster.member import is_receiving
from services.recovery.core.cluster.situation import Situation, instance_of
from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.plan import Loss
from services.recovery.core.model.sequences import NOT_YET_KNOWN
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.safety.durability import has_replicated_commits, is_confirmed_strict, is_disturbed
from services.recovery.core.servers.positions import (
    applied_all,
    by_position,
    channel_from,
    executed,
    held,
    missing,
    parsed,
    read_from,
    received,
    received_position,
    salvage,
    shared,
    unapplied,
    without,
)
from services.recovery.core.servers.record import MemberRecord
from services.shared.mysql.extra_transactions import (
    Has,
    Same,
    applied_position,
    compare,
    newest_by_server,
)
from services.shared.mysql.gtid import GtidFormatError, GtidSet, MariadbGtidSet, MysqlGtidSet
from services.shared.registry.items import moment
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import start_time
from services.shared.topology.server import Flavor

_OLDEST_READING: Final = timedelta(seconds=30)
"""The maximum age of the last probe of a healthy replica, in the largest fleets."""


def why_abandons(situation: Situation, target: Instance, allowed: Loss | None = None) -> str:
    """Return a message naming transactions that another server has and `target`, about to become writable, lacks.

    The result is empty if making `target` writable abandons nothing.

    Args:
        allowed: The loss that policy has allowed for this promotion.
    """
    for holder, transactions in abandoned(situation, target).items():
        with suppress(GtidFormatError):  # A set that the journal has shortened allows nothing.
            transactions = missing(transactions, type(transactions).parse(allowed.gtid_set if allowed else ""))
        if lacking := transactions or donation(situation, target, holder):
            return f"{holder} has {lacking}, which {target.key} lacks"
    cluster = situation.cluster
    for member in situation.direct_replicas if target.key == situation.failed else ():
        is_witness = member.reading.last_check_valid and cluster.is_comparable(member)
        if is_witness and (lost := lost_in_setback(cluster.record_at(target.key), target, member)):
            return f"{member.key} has {lost}, which {target.key} has lost"
    if allowed is None or not situation.automatic:
        return ""
    # An operator can keep these rows by adopting that server, so no automatic failover gives them up.
    if (original := complete_original(situation, target)) is not None:
        return f"{original} may have rows that {target.key} lacks because of its data drift"
    if kept := kept_by_replaced(situation, target):
        return f"the replaced primary {min(kept)} has {kept[min(kept)]}, which {target.key} lacks"
    return ""


def kept_by_replaced(situation: Situation, replica: Instance) -> dict[InstanceKey, GtidSet]:
    """Return, by former primary or diverged server, its transactions that promoting `replica` would abandon.

    Only servers without a replication channel are included: a failover cannot fetch transactions from them.
    """
    cluster = situation.cluster
    formers = (instance_of(situation.snapshot, key) for key in cluster.replaced - cluster.copying - {situation.failed})
    detached = (former.key for former in formers if not former.channels and cluster.is_comparable(former))
    return {key: lacking for key in detached if (lacking := abandoned(situation, replica).get(key))}


def lost_in_setback(record: MemberRecord | None, primary: Instance, holder: Instance) -> GtidSet | None:
    """Return the transactions that a primary lost in a restart, and that its disconnected replica `holder` has.

    The primary may have used these GTIDs again, so that no comparison of positions shows them.
    """
    setback, has = find_new_setback(record, primary), received(holder, primary.key)
    if setback is None or is_fed(holder, primary):
        return None
    return shared(parsed(primary.flavor, setback.gtid_set), has)


def is_fed(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica's IO thread is connected to the current mysqld process of a primary.

    After a power cut, an IO thread reports its dead connection until `replica_net_timeout`. Each start of mysqld begins
    a new binary log file. So if the primary has lost transactions in a restart, a thread that reads another file than
    the primary's current one does not count as connected.
    """
    written, read = primary.binlog_position, received_position(replica, primary.key)
    is_stale = primary.setback is not None and written is not None and read is not None and read.file != written.file
    return is_receiving(replica, primary.key) and not is_stale


def complete_original(situation: Situation, replica: Instance) -> InstanceKey | None:
    """Return a server that has all GTIDs of `replica`, and may have rows that `replica` lacks; None = there is none.

    For example, a filtered replica has the GTIDs of its former primary, but not all rows. The server returned is a
    replaced primary, or the current one if it has lost recorded transactions. No comparison of GTIDs shows the missing
    rows, and no catch-up can supply them.
    """
    if not situation.cluster.may_lack_rows(replica):
        return None
    originals = set(situation.cluster.replaced) - {situation.failed}
    if _lacking_of_record(situation, situation.primary):
        originals.add(situation.failed)
    for key in sorted(originals):
        original = instance_of(situation.snapshot, key)
        if not original.reading.last_check_valid or original.channels:
            continue
        match compare(replica, original):  # One that cannot be compared may be of any age.
            case Same():
                return key
            case Has(extra) if not situation.without_imports(extra):
                return key
    return None


def donation(situation: Situation, target: Instance, holder: InstanceKey) -> GtidSet | None:
    """Return the primary's transactions that the candidate `target` lacks, and can fetch from the replica `holder`.

    Only transactions that `holder` has executed are included, so its applier need not be running. Return None if
    `holder` has executed nothing more or cannot be a source of `target`, or if `target` has already tried to catch up.
    """
    donor, has = instance_of(situation.snapshot, holder), executed(target)
    if donor.sources != (situation.failed,) or not donor.reading.last_check_valid:
        return None
    if has is None or not without(executed(donor) or has, has):  # The usual case; the rest takes longer.
        return None
    was_candidate = any(step.state is not StepState.SKIPPED for step in situation.steps_on(donor, StepKind.PROMOTE))
    if was_candidate or _has_tried_to_catch_up(situation, target):
        return None
    if why_no_donor(donor, target, situation.primary, situation.cluster):
        return None
    as_it_is = replace(donor, channels=(replace(donor.channels[0], received_gtid_set=""),))
    return _lacking(target, as_it_is, situation.primary, situation.servers)


def _has_tried_to_catch_up(situation: Situation, candidate: Instance) -> bool:
    return candidate.key in situation.passed_over or any(
        step.source != situation.failed and step.state.ended and step.state is not StepState.SKIPPED
        for step in situation.steps_on(candidate, StepKind.CATCH_UP)
    )


def abandoned(situation: Situation, target: Instance, *, with_imports: bool = False) -> dict[InstanceKey, GtidSet]:
    """Return, for each reachable server, the primary's transactions that it has and `target` has not executed.

    Promoting `target` now would abandon them. Errant transactions are left out: they never were on the primary. So are
    the waiting commits of a primary with a stalled disk, which no client saw succeed.

    A read-only primary keeps replicating from sources outside the cluster, so a comparison with the primary ignores
    those transactions, unless `with_imports` is set.
    """
    servers, primary = situation.servers, situation.primary
    if situation.failed_uuid not in ("", primary.server_uuid):  # It has returned without its data.
        primary = replace(primary, server_uuid=situation.failed_uuid)
    lacking = {
        member.key: _lacking(target, member, primary, servers)
        for member in servers
        if member.key != target.key and member.reading.last_check_valid
    }
    # A crash may also have taken what the primary had inherited from earlier ones.
    lacking = {holder: lost or _lost_of_record(situation, target, holder) for holder, lost in lacking.items()}
    for holder, lost in lacking.items():
        if lost and not with_imports and primary.key in (holder, target.key):
            lacking[holder] = situation.without_imports(lost)
    if primary.stalled and shows_waiting_commits(situation):
        lacking.pop(primary.key, None)
    return {holder: transactions for holder, transactions in lacking.items() if transactions}


def _lost_of_record(situation: Situation, target: Instance, holder: InstanceKey) -> GtidSet | None:
    """Return the transactions of the primary's recorded position that `holder` has received and `target` lacks."""
    lacking = _lacking_of_record(situation, target)
    kept = received(instance_of(situation.snapshot, holder), situation.failed)
    return shared(lacking, kept)


def _lacking_of_record(situation: Situation, server: Instance) -> GtidSet | None:
    had = executed(replace(situation.primary, executed_gtid_set=situation.cluster.recorded_position(situation.failed)))
    return without(had, executed(server)) if had else None


def shows_waiting_commits(situation: Situation) -> bool:
    """Return whether GTIDs seen on a failed MariaDB primary, but on no replica, were never acknowledged to clients.

    MariaDB's GTID position includes commits that still wait for semi-sync. If a replica has every commit that had
    completed at the same reading, the others were still waiting. That counts only if semi-sync without a timeout was
    confirmed, and no server has restarted or changed its role since. False if the primary was fenced and read
    afterwards.
    """
    primary = situation.primary
    if primary.flavor is not Flavor.MARIADB or situation.fenced_gtids is not None or not is_confirmed_strict(situation):
        return False
    listed = (instance_of(situation.snapshot, key) for key in situation.cluster.acknowledgers)
    if any(is_disturbed(situation, server) for server in (primary, *situation.direct_replicas, *listed)):
        return False
    return has_replicated_commits(situation)


def _lacking(target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]) -> GtidSet | None:
    has, everything = executed(target), received(holder, read_from(holder, primary.key))
    if isinstance(has, MariadbGtidSet) and isinstance(everything, MariadbGtidSet):
        return _lacking_on_mariadb(target, holder, primary, servers)
    if not isinstance(has, MysqlGtidSet) or not isinstance(everything, MysqlGtidSet):
        return None
    lacking = everything.subtract(has)
    if not lacking:
        return lacking
    # Discovery reports the transactions that a primary lost in a crash as errant, so their UUID decides.
    certain = lacking.only_uuids(filter(None, [primary.server_uuid]))
    is_replica = primary.key in holder.sources
    history = (
        held(holder, primary, (member.server_uuid for member in servers)).replicated
        if is_replica
        else executed(primary)
    )
    return certain.union(lacking.intersect(history)) if isinstance(history, MysqlGtidSet) else certain


def _lacking_on_mariadb(target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]) -> GtidSet:
    """Return the primary's transactions that `holder` has and `target` lacks, compared by domain and server ID.

    Sequence numbers alone are not enough: 0-1-101 and 0-2-101 are different transactions.
    """
    state = target.mariadb_gtid_state
    if state and target.key == primary.key and target.sources:  # A restored channel may have skipped what it has lost.
        replicated_up_to, position = applied_position(target), ""
    else:
        replicated_up_to, position = state.replica_position if state else "", target.executed_gtid_set
    has = newest_by_server(f"{state.binlog_state if state else ''},{replicated_up_to},{position}")
    # A server that was made from a backup knows only the newest writer of a domain. Its own writes prove nothing.
    copied = {origin: number for origin, number in has.items() if origin[1] != target.server_id}
    copied |= newest_by_server(replicated_up_to)
    relayed = ",".join(channel.received_gtid_set for channel in holder.channels)
    replicated = holder.key == primary.key or holder.sources == (primary.key,)
    errant_writers = {member.server_id for member in servers}
    lacking = []
    newest = newest_by_server(f"{holder.executed_gtid_set},{relayed}")
    if holder.key == primary.key and holder.sources and holder.mariadb_gtid_state:
        # A transaction of its source replaces its own in the position.
        written = newest_by_server(holder.mariadb_gtid_state.binlog_state)
        newest = {origin: number for origin, number in written.items() if origin[1] == primary.server_id} | newest
    for (domain, writer), last in newest.items():
        in_domain = max((number for (other, _), number in copied.items() if other == domain), default=0)
        reached = has.get((domain, writer), in_domain)
        if last > reached and (writer == primary.server_id or (replicated and writer not in errant_writers)):
            lacking.append(f"{domain}-{writer}-{reached + 1}-{last}")
    return MariadbGtidSet.parse(",".join(lacking))


def why_wait_for_replicas(situation: Situation, candidate: Instance, loss: Loss) -> str:
    """Return why an automatic failover waits for unreachable replicas that may be ahead of `candidate`; else empty.

    It waits only if `candidate` is known to lack transactions, and at most for the policy's `replica_wait`. That time
    counts from the primary's failure, or from the candidate's start if that is later, as after a power cut.
    """
    failure_time = situation.primary.reading.last_seen_time
    if not situation.automatic or not loss.gtid_set or failure_time is None:
        return ""
    until = max(failure_time, start_time(candidate) or failure_time) + situation.policy.replica_wait
    holders = [
        str(replica.key)
        for replica in situation.snapshot.direct_replicas(situation.failed)
        if not replica.reading.last_check_valid and _may_have_more(replica, candidate, situation.failed, failure_time)
    ]
    if not holders or situation.now >= until:
        return ""
    return (
        f"{candidate.key} lacks {loss.gtid_set}, which {', '.join(holders)} may have, so the failover waits until"
        f" {moment(until, '%H:%M:%S')} (replica_wait)"
    )


def _may_have_more(replica: Instance, candidate: Instance, primary: InstanceKey, failure_time: datetime) -> bool:
    """Return whether an unreachable replica was ahead of the candidate, or was still receiving around the failure."""
    has, seen_time = received(replica, primary), replica.reading.last_seen_time
    if has and without(has, received(candidate, primary)):
        return True
    return bool(seen_time and is_receiving(replica) and failure_time - seen_time < _OLDEST_READING)


def why_not_reconnect(instance: Instance, source: InstanceKey) -> str:
    """Return why a restart of the IO thread could delete received transactions; empty if it cannot."""
    channel = channel_from(instance, source)
    if channel is None:
        return f"it no longer replicates from {source}"
    stopped = StopReplica(Threads.IO, channel.name).apply(instance)
    if not StartReplica(Threads.IO, channel.name).discards_relay_log(stopped) or applied_all(instance, source):
        return ""
    return "its applier is stopped: a start of its IO thread would delete its relay log"


def why_only_copy(replica: Instance, source: InstanceKey, servers: Iterable[Instance]) -> str:
    """Return why the relay log of a replica must be kept, with the remedy; empty if reachable servers have all of it.

    Args:
        servers: Read after the replica; otherwise they may seem to lack its newest transactions.
    """
    if applied_all(replica, source):
        return ""
    others = [server for server in servers if server.reading.last_check_valid and server.key != replica.key]
    left = unapplied(replica, source)
    if by_position(replica, source):
        end = received_position(replica, source)
        never_started = end is None or end == NOT_YET_KNOWN
        if never_started or any(other.key == source or received_position(other, source) == end for other in others):
            return ""
    elif left is not None:
        for has in map(executed, others):
            left = without(left, has)
            if not left:
                return ""
    return (
        f"{replica.key} has {left or 'changes'} in its relay log that it has not applied, and no other reachable server"
        f" has them: they would be deleted. Let it apply them first: {'; '.join(salvage(replica, source))}"
    )
