"""Decides whether a cluster is in sync or degraded, and when its primary stops waiting for semi-sync. Pure.

Invariant under strict durability (semi-sync without a timeout): a replica has every write that a client saw committed,
unless the cluster is recorded as degraded. That fact is committed through Raft, in this order:

    in sync -> degraded:  commit the fact -> end the wait                                        (operation `Degrade`)
    degraded -> in sync:  kill older sessions -> enable the wait -> read the end of the binary log
                          -> replicas receive that far -> commit the fact                 (operation `EndDegradation`)

The fact is committed with the journal entry of the step. A cluster runs one recovery at a time, so no failover can
intervene.

`degrade_after` decides only whether primacy may cause a degradation. Others can cause one under any strict policy: an
operator switches the wait off, a replica deletes its relay log, or the group is restored from a backup. primacy records
such an interruption before it repairs anything, and ends it in the same way.

A `degrade_after` that an operator has set is a fixed delay. By default, commits wait only for a replica that may come:

    every replica has ended or was stopped      at once
    the server runs out of connections          at once
    commits are stalled most of the time        at once; see `commit_stalls.py`
    a replica is silent                         after the failure timeout

Example of why the fact is committed first:

1. The only replica db2 goes down at GTID 100, and the commits on db1 wait.
2. primacy records the degradation, and then switches semi-sync off. db1 acknowledges 101, and dies.
3. The last probe of db1 may still show semi-sync. Without the record, a failover to db2 could claim to lose nothing.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.commit_stalls import CommitStalls
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Degrade, EndDegradation
from services.recovery.core.model.servers.positions import get_received, get_received_position, has_received
from services.recovery.core.model.step import StepState
from services.recovery.core.procedures.safety.durability import (
    get_enforced_durability,
    has_replicated_commits,
    has_restarted_or_changed_role,
    should_acknowledge,
    was_seen_strict,
)
from services.shared.registry.durability import are_commits_waiting, may_acknowledge, never_falls_back
from services.shared.registry.items import moment
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_PROBE_INTERVAL: Final = timedelta(seconds=1)
"""The start of a semi-sync wait is estimated as the previous probe's time, so it can be early by this much."""
_CONFIRMATION_TIME: Final = timedelta(milliseconds=200)
"""How long acknowledgements must be missing although every replica seems gone. A firewall may refuse only this node."""


def may_degrade(situation: Situation) -> bool:
    """Return whether primacy manages a cluster's semi-sync, and may turn it off when no replica acknowledges."""
    return situation.policy.may_degrade and get_enforced_durability(situation) is not None


def is_still_degraded(situation: Situation) -> bool:
    """Return whether the cluster is recorded as committing without semi-sync, and this recovery has not ended that."""
    has_begun = situation.cluster.is_degraded or any(step.get_operations(Degrade) for step in situation.steps)
    has_ended = any(step.state is StepState.DONE and step.get_operations(EndDegradation) for step in situation.steps)
    return has_begun and not has_ended


def why_not_in_sync(situation: Situation) -> str:
    """Return why a failed primary may have acknowledged writes that no replica has; empty if semi-sync may prove more.

    With a reason, `loss_bounds.py` does not use semi-sync to bound the loss of a failover.
    """
    cluster, primary = situation.cluster, situation.primary
    if (degrade_time := cluster.degrade_time) is not None:  # The last reading may still show the wait.
        return f"the cluster is degraded, so only {primary.key} may have the writes since {moment(degrade_time)}"
    if cluster.record is None and cluster.restored is not None:
        return f"primacy was restored from a backup, and has not confirmed {primary.key} as the primary since"
    return _why_possibly_forced(situation) or _why_unreplicated(situation)


def _why_possibly_forced(situation: Situation) -> str:
    """Return a message if an order to force writes, which the journal lacks, may have ended the primary's wait.

    Example:
    1. The nodes n2 and n3 are off, and the replica stops receiving. An operator forces writes on n1.
    2. n1 and the primary lose power. n2 and n3 start, with a last reading of the primary that shows semi-sync.
    3. Only n1 has the order, so that reading proves nothing until n1 has reported.

    If any node has run since the reading, the hosts were not off, as the command requires. Such an order cannot be told
    from the ordinary loss of a site, so it must not delay a failover: see `forced_writes.py`.
    """
    means, primary = situation.cluster.means, situation.primary
    if means.was_forced(primary.server_uuid):  # A failover may be running when the order arrives.
        return f"an operator has forced writes on {primary.key}, so only that server may have them"
    start_time, seen_time = means.unwatched_until(), primary.reading.last_seen_time
    if not situation.policy.is_strict or start_time is None or seen_time is None or seen_time >= start_time:
        return ""
    return "the running nodes were off when the primary failed, and a node that is still down may have forced writes"


def why_interrupted(situation: Situation) -> str:
    """Return why a strict cluster must be recorded as degraded; empty if it is in sync, or is recorded already.

    Args:
        situation: The primary must have been read before its replicas. Otherwise they seem to lack the newest commits.
    """
    cluster, primary = situation.cluster, situation.primary
    if is_still_degraded(situation) or not (situation.policy.is_strict and cluster.remembered.strict):
        return ""
    if primary.writable and not primary.semi_sync.is_active:
        return f"{primary.key} commits without waiting for a replica"
    if primary.traits.counts_waiting_commits and _lacks_position_of_acknowledger(situation):
        return ""  # Waiting commits cannot be told from completed ones. A failover meanwhile is still refused.
    return _why_unreplicated(situation)


def _lacks_position_of_acknowledger(situation: Situation) -> bool:
    """Return whether a semi-sync replica shows no position in the primary's log, as until it connects after a start."""
    primary = situation.primary.key
    replicas = (server for server in situation.servers if server.key in situation.cluster.acknowledgers - {primary})
    return any(get_received_position(replica, primary) is None for replica in replicas)


def _why_unreplicated(situation: Situation) -> str:
    """Return a message if a strict primary has completed a commit that none of its replicas has; else empty.

    Example on MariaDB, with one replica:
    1. The replica acknowledges GTIDs 101 to 200, but has applied only 100.
    2. Its link fails. The commit of 201 waits.
    3. An operator runs `STOP REPLICA; START REPLICA`, which deletes the relay log.
    4. The primary reports that all commits up to 200 have completed, and the replica has only 100.

    A primary that has just restarted or been promoted also has commits that no client saw, so this proves nothing.
    """
    primary, cluster = situation.primary, situation.cluster
    if not was_seen_strict(situation) or has_restarted_or_changed_role(situation, primary):
        return ""
    others = {server.key: server for server in situation.servers if server.key != primary.key}
    if not all(key in others and others[key].responds for key in cluster.acknowledgers - {primary.key}):
        return ""
    unreplicated_gtids = situation.as_writer(primary).executed_gtids
    # MySQL's executed set has only completed commits. MariaDB's position also has waiting ones, so there the file
    # position of the last completed commit must show a gap first.
    if isinstance(unreplicated_gtids, MysqlGtidSet):
        unreplicated_gtids = unreplicated_gtids.only_uuids([primary.server_uuid])
    elif primary.semi_sync.committed_position is None or has_replicated_commits(situation):
        return ""
    unreplicated_gtids = unreplicated_gtids.or_empty().without(
        *(get_received(other, primary.key) for other in others.values())
    )
    is_certain = isinstance(unreplicated_gtids, MysqlGtidSet) or not _lacks_position_of_acknowledger(situation)
    verb = "has" if is_certain else "may have"
    return f"{primary.key} {verb} completed commits that no replica has received" if unreplicated_gtids else ""


def compute_stall_time(
    previous_result: datetime | None, previous_reading: Instance | None, source: Instance
) -> datetime | None:
    """Return since when a writable source has lacked semi-sync acknowledgements; None: it gets them, or needs none.

    A hung replica stays connected, so a commit that waits during two successive probes also shows such a lack.
    `previous_reading` is the previous probe result of `source`, and `previous_result` is what this function returned
    for it.
    """
    semi_sync, seen_time = source.semi_sync, source.reading.last_seen_time
    if seen_time is None or not (source.writable and never_falls_back(semi_sync)):
        return None
    # The first reading with evidence can be seconds late: on MariaDB, waiting commits make one probe time out.
    wait_start = semi_sync.wait_start_time + _PROBE_INTERVAL if semi_sync.wait_start_time else seen_time
    if semi_sync.lacks_replicas:
        return previous_result or min(seen_time, wait_start)
    # Without two different readings of the semi-sync status, there is no new evidence.
    if previous_reading is None or semi_sync.read_time == previous_reading.semi_sync.read_time:
        return previous_result
    # The earlier wait has ended. On MariaDB, a client can also end it by killing its commit, so the stall continues if
    # the count of unacknowledged commits has changed.
    if semi_sync.wait_start_time != previous_reading.semi_sync.wait_start_time:
        return (
            previous_result
            if semi_sync.unacknowledged_count != previous_reading.semi_sync.unacknowledged_count
            else None
        )
    return previous_result or wait_start


def compute_degrade_deadline(
    cluster: Cluster, primary: InstanceKey, changing: Collection[InstanceKey | None] = ()
) -> datetime | None:
    """Return when to turn semi-sync off on a primary that gets no acknowledgements, by the policy's `degrade_after`.

    None if the primary does not lack acknowledgements, or the policy lets it wait forever. A cluster that is already
    recorded as degraded does not wait for `degrade_after` again.

    Args:
        changing: The servers that a running recovery changes. It may have stopped their replication for a moment.
    """
    policy, stalls = cluster.policy, _get_stalls(cluster, primary)
    start_times = cluster.stall_times.get(primary), stalls.current.start_time if stalls.current else None
    since = min(filter(None, start_times), default=None)
    if since is None or policy.degrade_after is None or not policy.may_degrade:
        return None
    if cluster.is_degraded:
        return since
    if policy.has_default_delay and (stalls.is_throttled or stalls.is_filling_server):
        return since
    if policy.has_default_delay and _are_replicas_gone(cluster, primary, changing):
        return since + _CONFIRMATION_TIME
    return since + policy.degrade_after


def _get_stalls(cluster: Cluster, primary: InstanceKey) -> CommitStalls:
    return cluster.commit_stalls.get(primary, CommitStalls())


def _are_replicas_gone(cluster: Cluster, primary: InstanceKey, changing: Collection[InstanceKey | None]) -> bool:
    """Return whether so many semi-sync replicas have ended or were stopped that no commit can complete."""
    source = cluster.snapshot.at(primary)
    # The record lists a replica that had semi-sync before only after the first reconciliation.
    unlisted = {
        replica.key
        for replica in cluster.snapshot.direct_replicas(primary)
        if replica.responds and (may_acknowledge(replica) or replica.key in changing)
    }
    remaining = [key for key in (cluster.acknowledgers | unlisted) - {primary} if not _is_gone(cluster, key, changing)]
    return source is not None and len(remaining) < source.semi_sync.wait_count


def _is_gone(cluster: Cluster, key: InstanceKey, changing: Collection[InstanceKey | None]) -> bool:
    replica = cluster.snapshot.at(key)
    if replica is None:
        return False
    is_stopped = cluster.is_current(replica) and not replica.may_receive and key not in changing
    return is_stopped or replica.reading.has_ended


def is_on_probation(situation: Situation) -> bool:
    """Return whether a degradation must last although a replica has caught up, because it has lagged a moment ago."""
    degrade_time, stalls = situation.cluster.degrade_time, _get_stalls(situation.cluster, situation.primary.key)
    if degrade_time is None or not situation.policy.has_default_delay:
        return False
    return stalls.is_on_probation(degrade_time, situation.now)


def why_degrade(situation: Situation, changing: Collection[InstanceKey | None] = ()) -> str:
    """Return why the primary should stop waiting for semi-sync acknowledgements now; empty if it should not.

    There are two reasons: draining a semi-sync replica leaves too few others, or acknowledgements are overdue by
    `compute_degrade_deadline`, which also explains `changing`.
    """
    primary, cluster, semi_sync = situation.primary, situation.cluster, situation.primary.semi_sync
    if not (may_degrade(situation) and semi_sync.source_enabled and cluster.is_in_place(primary)):
        return ""
    wait_count, drained = semi_sync.wait_count, cluster.drained - {primary.key}
    connected = {replica.key for replica in situation.direct_replicas if replica.is_acknowledging}
    if (leaving := drained & (connected | cluster.acknowledgers)) and len(
        find_replicas_in_service(situation)
    ) < wait_count:
        return f"{min(leaving)} is drained, and no other replica could acknowledge commits"
    deadline, stalls = compute_degrade_deadline(cluster, primary.key, changing), _get_stalls(cluster, primary.key)
    if deadline is None or situation.now < deadline:
        return ""
    if situation.policy.has_default_delay and stalls.is_throttled:
        return "its commits have waited for a replica most of the time"
    # The server's count of waiting sessions can stay too high, so that an idle primary seems to wait.
    is_confirmed = (
        semi_sync.lacks_replicas
        or primary.commit_wait is not None
        or stalls.current is not None
        or len(find_replicas_nearly_in_sync(situation)) < wait_count
    )
    return "too few replicas acknowledge its commits" if is_confirmed else ""


def find_replicas_in_service(situation: Situation) -> list[Instance]:
    """Return the connected replicas that should send semi-sync acknowledgements, and are not out of service."""
    return [
        replica
        for replica in situation.direct_replicas
        if replica.key not in situation.cluster.drained and should_acknowledge(situation, situation.primary, replica)
        if replica.is_acknowledging or replica.is_replicating
    ]


def find_replicas_nearly_in_sync(situation: Situation) -> list[Instance]:
    """Return the semi-sync replicas in service that have received the primary's binary log as of its last probe."""
    primary = situation.primary
    replicas = (replica for replica in find_replicas_in_service(situation) if replica.is_acknowledging)
    return [replica for replica in replicas if has_received(replica, primary.key, primary.binlog_position)]


def are_received_commits_waiting(situation: Situation) -> bool:
    """Return whether commits wait for an acknowledgement, although enough semi-sync replicas seem to have them.

    A replica never acknowledges what it has received before its semi-sync connection began.
    """
    primary = situation.primary
    if primary.semi_sync.lacks_replicas or not are_commits_waiting(primary):
        return False
    return len(find_replicas_nearly_in_sync(situation)) >= primary.semi_sync.wait_count
