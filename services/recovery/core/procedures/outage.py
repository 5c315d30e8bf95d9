"""Measures for how long a failover or a switchover has left applications without writes. Pure.

The outage begins when the old primary was last known to serve applications. It ends when commits complete on the new
primary, and the routers point at it. Both times follow from the recorded steps, so measuring delays no application.

Example: db1 dies at 0 s, and db2 is published at 1.0 s. Its first semi-sync replica connects at 1.3 s, and the last
router switches at 1.2 s. The outage is 1.3 s.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.operations import Degrade, WaitForClients
from services.recovery.core.model.recovery import AUTOMATIC
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.procedures.logins import has_moved
from services.recovery.core.procedures.promotion import get_promotion_wait_count, list_own_replicas, will_acknowledge
from services.recovery.core.procedures.run import Run
from services.recovery.core.safety.durability import is_acknowledging
from services.recovery.core.steps.configure import is_enlistment
from services.shared.topology.instance import Instance
from services.shared.topology.reading import STALE_AFTER

_MAX_UNCERTAINTY: Final = timedelta(seconds=2)
"""An outage is not recorded if its start is less certain than this. An election usually takes less time."""


def estimate_failure_time(primary: Instance | None, finding: Finding | None) -> datetime | None:
    """Return since when a primary has taken no writes, or None if it has not failed.

    A crashed process is noticed at once, unless this node was paused. A primary that only stopped responding may have
    failed right after the last contact, which is a reading or an event that a replica received.
    """
    if primary is None:
        return None
    if not primary.reading.has_failed:
        return primary.commit_wait.begin_time if primary.commit_wait is not None else None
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
    elif (start_time := _find_outage_start(run)) is not None:
        route_time = min(run.route_time or commit_time, run.now)  # It may be by the clock of another node.
        run.update(outage=max(commit_time + commit_delay, route_time) - start_time)


def record_outage_of_rollback(run: Run) -> None:
    """Record the outage of a switchover that has just been rolled back, if applications have noticed it."""
    if not run.cluster.is_closed and (start_time := _find_outage_start(run)) is not None:
        run.update(outage=run.now - start_time)


def _find_outage_start(run: Run) -> datetime | None:
    """Return when the old primary last served applications. Return None if unknown, as after a promotion by hand."""
    recovery = run.recovery
    if recovery.kind is RecoveryKind.SWITCHOVER:
        blocks = (step for step in recovery.steps if step.kind is StepKind.BLOCK)
        noticed_blocks = (
            step for step in blocks if step.get_operations(WaitForClients) or step.state is not StepState.SKIPPED
        )
        start_time = next((step.start_time for step in noticed_blocks), None)
        # If the old primary could still commit after a change of leader, some applications have written meanwhile while
        # others waited. Then the outage has no clear start.
        served_time = run.served_times.get(recovery.failed)
        return None if start_time and served_time and served_time - start_time > _MAX_UNCERTAINTY else start_time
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
        enlist_times.get(replica.key) or publish_time for replica in list_own_replicas(run) if is_acknowledging(replica)
    )
    connect_times = sorted((*connect_times, *own_replica_times))
    if len(connect_times) < wait_count:
        releases = (step for step in recovery.steps if step.state is StepState.DONE and step.get_operations(Degrade))
        return next((step.end_time for step in releases), None if run.receiving else run.now)
    return max([publish_time, *connect_times[:wait_count]])
