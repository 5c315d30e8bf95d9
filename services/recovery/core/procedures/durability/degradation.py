"""Decides when a primary stops waiting for semi-sync, and when it waits again. Pure. See `safety/in_sync.py`.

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
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.commit_stalls import CommitStalls
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.positions import has_received
from services.recovery.core.procedures.durability.semi_sync import get_enforced_durability, should_acknowledge
from services.shared.registry.durability import are_commits_waiting, may_acknowledge, never_falls_back
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_PROBE_INTERVAL: Final = timedelta(seconds=1)
"""The start of a semi-sync wait is estimated as the previous probe's time, so it can be early by this much."""
_CONFIRMATION_TIME: Final = timedelta(milliseconds=200)
"""How long acknowledgements must be missing although every replica seems gone. A firewall may refuse only this node."""


def may_degrade(situation: Situation) -> bool:
    """Return whether primacy manages a cluster's semi-sync, and may turn it off when no replica acknowledges."""
    return situation.policy.may_degrade and get_enforced_durability(situation) is not None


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
