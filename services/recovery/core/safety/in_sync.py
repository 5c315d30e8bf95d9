"""Whether a strict cluster is *in sync*: a replica has every write that a client saw committed. Pure.

The proof by semi-sync holds only then. primacy stores two facts for it through Raft:

- `Cluster.remembered`: semi-sync without a timeout was seen in force, and these replicas may acknowledge.
- The degradation: commits may have completed without a replica. It is stored before primacy ends the wait.

Example of why the degradation is stored first:

1. The only replica db2 goes down at GTID 100, and the commits on db1 wait.
2. primacy records the degradation, and then switches semi-sync off. db1 acknowledges 101, and dies.
3. The last probe of db1 may still show semi-sync. Without the record, a failover to db2 could claim to lose nothing.
"""

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Degrade, EndDegradation
from services.recovery.core.model.servers.positions import (
    get_received,
    get_received_position,
    has_received,
    has_received_all,
)
from services.recovery.core.model.step import StepState
from services.shared.registry.items import moment
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import started_after


def has_restarted_or_changed_role(situation: Situation, server: Instance) -> bool:
    """Return whether a server has restarted or changed its role since primacy last stored the semi-sync state.

    If that state has no time (see `procedures/durability/stored_state.py`), every server counts as restarted.
    """
    has_restarted = started_after(server, situation.cluster.remembered_time)
    return has_restarted or server.key in situation.cluster.reassigned


def is_confirmed_strict(situation: Situation) -> bool:
    """Return whether semi-sync without a timeout is required, was observed on this primary, and is not suspended."""
    return (
        situation.policy.is_strict
        and not situation.cluster.is_degraded
        and situation.cluster.was_seen_strict(situation.failed)
    )


def has_replicated_commits(situation: Situation) -> bool:
    """Return whether a replica has received every commit that a MariaDB primary had completed at its last reading."""
    position = situation.primary.semi_sync.committed_position
    return any(has_received(replica, situation.failed, position) for replica in situation.direct_replicas)


def is_replicated(situation: Situation) -> bool:
    """Return whether enough acknowledging replicas have every transaction that the primary had when it was read.

    Example:
    1. db1 commits up to GTID 100 asynchronously, and db2 has received only 90. Then strict durability is enabled.
    2. If primacy stored the state as strict now, a failover to db2 would rely on semi-sync, which never covered 91 to
       100. So primacy first waits until db2 has received 100.
    """
    primary, replicas = situation.primary, situation.direct_replicas
    complete_count = sum(has_received_all(replica, primary) for replica in replicas if replica.is_acknowledging)
    return complete_count >= primary.semi_sync.wait_count


def find_absent_acknowledgers(situation: Situation) -> set[InstanceKey]:
    """Return the recorded semi-sync replicas that are unreachable, unless they have evidently stopped acknowledging.

    The evidence is that reachable replicas account for all semi-synchronous connections of the primary.

    Even then, a replica stays in the result until it has been unreachable for the policy's longest failure timeout.
    """
    primary, policy = situation.primary, situation.policy
    absent = situation.cluster.acknowledgers - {member.key for member in situation.servers if member.responds}
    if primary.semi_sync.clients != sum(replica.is_acknowledging for replica in situation.direct_replicas):
        return set(absent)
    seen_times = {replica.key: replica.reading.last_seen_time for replica in situation.direct_replicas}
    timeout = policy.longest_failure_timeout
    return {key for key in absent if (seen_time := seen_times.get(key)) and situation.now - seen_time < timeout}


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
    if not situation.cluster.was_seen_strict(situation.failed) or has_restarted_or_changed_role(situation, primary):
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
