"""Measures for how long a failover or a switchover has left applications without writes. Pure.

The outage begins when the old primary was last known to serve applications. It ends when commits complete on the new
primary, and the routers point at it. Both times follow from the recorded steps, so measuring delays no application.

Example: db1 dies at 0 s, and db2 is published at 1.0 s. Its first semi-sync replica connects at 1.3 s, and the last
router switches at 1.2 s. The outage is 1.3 s.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.operations import Degrade, WaitForClients
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.model.steps.configure import is_enlistment
from services.recovery.core.procedures.promotion.followers import (
    get_promotion_wait_count,
    list_own_replicas,
    will_acknowledge,
)
from services.recovery.core.procedures.promotion.logins import has_moved
from services.recovery.core.procedures.run import Run
from services.shared.mysql.commit_waits import MIN_WAIT_S
from services.shared.topology.instance import Instance
from services.shared.topology.reading import STALE_AFTER
from services.shared.topology.server import WaitCause
from services.shared.topology.snapshot import TopologySnapshot

_MAX_UNCERTAINTY: Final = timedelta(seconds=2)
"""An outage is not recorded if its start is less certain than this. An election usually takes less time."""
_HALF_PROBE_INTERVAL: Final = timedelta(milliseconds=500)
"""A semi-sync wait is dated to the last probe before it, and so begins this much later on average."""


def estimate_failure_time(
    primary: Instance | None, finding: Finding | None, snapshot: TopologySnapshot
) -> datetime | None:
    """Return since when a primary has taken no writes, or None if it has not failed.

    Its commits may have stopped before it did. Example: the link to its replicas stalls at 0 s, and mysqld dies at 5 s.
    Applications have had no commit since 0 s.
    """
    if primary is None:
        return None
    wait, seen_time = primary.commit_wait, primary.reading.last_seen_time
    if not primary.reading.has_failed:
        return None if wait is None else _estimate_wait_start(primary, ()) or wait.begin_time
    end_time = _estimate_end_time(primary, finding)
    contact_time = finding.last_contact_time if finding is not None else None
    if contact_time and seen_time and contact_time - seen_time > _MAX_UNCERTAINTY:
        return end_time  # Replicas have received from it long after the last probe, so its wait may have ended.
    wait_start = _estimate_wait_start(primary, snapshot.direct_replicas(primary.key))
    return min(filter(None, (end_time, wait_start)), default=None)


def _estimate_wait_start(primary: Instance, replicas: Sequence[Instance]) -> datetime | None:
    """Return since when no commit had completed at the last successful probe, or None if nothing shows such a wait."""
    wait, semi_sync = primary.commit_wait, primary.semi_sync
    awaits_replica = wait.cause is WaitCause.SEMI_SYNC if wait else _has_unreceived_events(primary, replicas)
    start_time, noticed_time = semi_sync.wait_start_time, wait.begin_time if wait else primary.reading.last_seen_time
    # A much older start comes from a count of waiting sessions that has stayed too high; see `SemiSyncWaits`.
    is_recent = start_time and noticed_time and noticed_time - start_time <= STALE_AFTER
    if awaits_replica and semi_sync.source_status and start_time and is_recent:
        return start_time + _HALF_PROBE_INTERVAL
    if wait is None or not wait.stops_writes:
        return None
    return wait.begin_time - timedelta(seconds=MIN_WAIT_S)


def _has_unreceived_events(primary: Instance, replicas: Sequence[Instance]) -> bool:
    """Return whether every semi-sync replica still lacks a part of the log that the primary had at its last probe.

    This proves a wait that was too short to be reported as `commit_wait`.
    """
    logged, seen_time = primary.binlog_position, primary.reading.last_seen_time
    if logged is None or seen_time is None:
        return False
    lacks_events = [
        (replica.reading.last_seen_time or seen_time) > seen_time
        and channel.read_position is not None
        and not channel.has_stale_read_position
        and logged.follows(channel.read_position)
        for replica in replicas
        if replica.semi_sync.replica_enabled
        for channel in replica.channels
    ]
    return bool(lacks_events) and all(lacks_events)


def _estimate_end_time(primary: Instance, finding: Finding | None) -> datetime | None:
    """Return when a failed primary has stopped responding.

    A crashed process is noticed at once, unless this node was paused. A primary that only stopped responding may have
    failed right after the last contact, which is a reading or an event that a replica received.
    """
    if finding is not None and finding.last_contact_time is not None:
        return finding.last_contact_time
    seen_time = primary.reading.last_seen_time
    if primary.suspicion is None or not primary.suspicion.nothing_listens:
        return seen_time
    noticed_time = min(filter(None, (primary.suspicion.begin_time, finding.detect_time if finding else None)))
    return seen_time if seen_time and noticed_time - seen_time > STALE_AFTER else noticed_time


def record_outage(run: Run, commit_delay: timedelta | None) -> None:
    """Record the outage of a completed promotion. It stays open unless commits and routers were seen to work.

    Args:
        commit_delay: The result of `complete_promotion`.
    """
    if run.cluster.is_closed:  # Applications have no writes to lose.
        return
    if commit_delay is None or run.recovery.routing_error or (commit_time := _find_first_commit_time(run)) is None:
        run.update(outage_open=True)
    elif (start_time := _find_certain_start(run)) is not None:
        route_time = min(run.route_time or commit_time, run.now)  # It may be by the clock of another node.
        end_time = max(commit_time + commit_delay, route_time)
        run.update(outage=end_time - start_time, outage_end_time=end_time)


def record_outage_of_rollback(run: Run) -> None:
    """Record the outage of a switchover that has just been rolled back, if applications have noticed it."""
    if not run.cluster.is_closed and (start_time := _find_certain_start(run)) is not None:
        run.update(outage=run.now - start_time, outage_end_time=run.now)


def _find_certain_start(run: Run) -> datetime | None:
    """Return the start of the outage, or None if it has no clear one.

    If the old primary of a switchover could still commit after a change of leader, some applications have written
    meanwhile while others waited.
    """
    recovery, start_time = run.recovery, find_outage_start(run.recovery)
    served_time = run.served_times.get(recovery.failed) if recovery.kind is RecoveryKind.SWITCHOVER else None
    return None if start_time and served_time and served_time - start_time > _MAX_UNCERTAINTY else start_time


def find_outage_start(recovery: Recovery) -> datetime | None:
    """Return when the old primary last served applications. Return None if unknown, as after a promotion by hand."""
    if recovery.kind is RecoveryKind.SWITCHOVER:
        blocks = (step for step in recovery.steps if step.kind is StepKind.BLOCK)
        noticed_blocks = (
            step for step in blocks if step.get_operations(WaitForClients) or step.state is not StepState.SKIPPED
        )
        return next((step.start_time for step in noticed_blocks), None)
    if recovery.started_by != AUTOMATIC:
        return recovery.failure_time or recovery.start_time  # A primary that has not failed is fenced first.
    return (recovery.failure_time or recovery.detect_time) if recovery.requested_successor is None else None


def _find_first_commit_time(run: Run) -> datetime | None:
    """Return when the new primary was both published and had enough semi-sync replicas. It must be published.

    If the promotion has enabled no wait, that is the time of the publication. If too few replicas acknowledge, it is
    the time of the degradation. Without a degradation, it is now, or None while a replica still receives its backlog.
    """
    recovery = run.recovery
    publish = recovery.last_step(StepKind.PUBLISH)
    assert publish is not None
    publish_time, record = publish.end_time or run.now, run.cluster.record
    if record is not None and record.recovery_id == recovery.recovery_id and record.publish_time is not None:
        publish_time = record.publish_time  # A former leader was lost after the publication, maybe before its record.
    if not (wait_count := get_promotion_wait_count(run)):
        return publish_time
    # If commits completed when this leader took over, the interrupted re-points had taken effect.
    states = (StepState.DONE, StepState.UNKNOWN) if recovery.successor in run.served_times else (StepState.DONE,)
    connections = (
        step
        for step in reversed(recovery.steps)  # The earliest step of each replica counts.
        if (step.kind is StepKind.REPOINT and step.state in states and step.source is None)
        or (step.kind is StepKind.LOG_IN and has_moved(run, step))
    )
    end_times = {
        step.instance: step.end_time or publish_time for step in connections if step.instance not in run.receiving
    }
    connect_times = sorted(end_time for key, end_time in end_times.items() if key and will_acknowledge(run, key))
    enlist_times = {step.instance: step.end_time for step in recovery.steps if is_enlistment(step)}
    own_replica_times = (
        enlist_times.get(replica.key) or publish_time for replica in list_own_replicas(run) if replica.is_acknowledging
    )
    connect_times = sorted((*connect_times, *own_replica_times))
    if len(connect_times) < wait_count:
        releases = (step for step in recovery.steps if step.state is StepState.DONE and step.get_operations(Degrade))
        return next((step.end_time for step in releases), None if run.receiving else run.now)
    return max([publish_time, *connect_times[:wait_count]])
