"""No avoidable loss: no operation abandons or deletes a transaction that a reachable server still has. Pure.

This covers executed transactions, and those that are only in a relay log. The one exception is a loss that the policy
allows and the recovery reports. Even then, the new primary must first fetch what another replica has executed and can
send, whether or not that replica's SQL thread runs. See `docs/reference/safety.md#no-avoidable-loss`.

To *abandon* a transaction is to make a server writable that lacks it. A *holder* is a server that has such a
transaction. In the examples, db1 is the old primary, and db2 and db3 are its replicas.
"""

from copy import replace

from services.recovery.core.model.cluster.classify import find_new_setback
from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.plan import Loss
from services.recovery.core.model.servers.missing import (
    find_missing,
    find_missing_on_mariadb,
)
from services.recovery.core.model.servers.positions import (
    get_received,
    get_received_position,
    with_relay_log_applied,
)
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.safety.donors import why_no_donor
from services.recovery.core.safety.in_sync import (
    has_replicated_commits,
    has_restarted_or_changed_role,
    is_confirmed_strict,
)
from services.shared.mysql.extra_transactions import (
    Has,
    Same,
    compare,
)
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey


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
        allowed_gtids = allowed_loss.gtids if allowed_loss else NO_GTIDS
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
    return (setback.gtids & holder_gtids).or_empty()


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

    Only transactions that `holder` has executed are included, so its applier need not be running. The set is empty if
    `holder` cannot be a source of `target`, or if `target` has already tried to catch up.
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
    return find_missing(target, donor_without_relay_log, situation.primary, situation.servers)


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
    abandoned = {}
    for holder in responding(servers):
        if holder.key == target.key:
            continue
        if holder.key == primary.key and primary.stalled and shows_waiting_commits(situation):
            continue
        # In a crash, the primary may also have lost transactions that earlier primaries wrote.
        gtids = find_missing(target, holder, primary, servers) or _find_recorded_on_holder(
            situation, target, holder.key
        )
        if not with_imports and primary.key in (holder.key, target.key):
            gtids = situation.without_imports(gtids)
        if gtids:
            abandoned[holder.key] = gtids
    return abandoned


def find_hidden_by_own_writes(situation: Situation, successor: Instance) -> GtidSet:
    """Return the transactions of a MariaDB primary that a successor lacks, although its own writes have passed them.

    For example, a co-primary has received 0-1-100, and has then written 0-2-110. It still lacks 0-1-105. What a
    reachable server has is left out: the successor must fetch that, or `why_abandons` refuses its promotion.
    """
    caught_up, primary = with_relay_log_applied(successor), situation.primary
    own_domains = caught_up.executed_gtids.domains() - caught_up.executed_gtids.without_writer(successor).domains()
    if not own_domains or not primary.executed_gtids.is_known:
        return NO_GTIDS
    missing_gtids = find_missing_on_mariadb(caught_up, primary, primary, situation.servers).only_domains(own_domains)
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
