"""Decides when the role of the primary returns to its home, by an ordinary switchover.

Example, with the home `east`:

1. db1 in east hangs for 3 s, and a failover promotes db3 in west.
2. db1 rejoins, and the cluster stays healthy for `home_after`.
3. A switchover promotes db1. If that fails, or a person switches over first, the role stays until the next failover.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ClusterHealth, ReplicaVerdict

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.shared.narration.causes import list_causes
from services.shared.registry.items import Registry
from services.shared.registry.policy import Mode, Policy
from services.shared.topology.key import InstanceKey

OWNER: Final = "primacy (home)"
"""Who has started the switchover, in the journal."""
_FAILURES_COUNT_FOR: Final = timedelta(days=1)
_MAX_FAILURES: Final = 2
_COOLDOWN: Final = "anti-flapping"


def find_displacing_failover(record: ClusterRecord, history: Sequence[Recovery]) -> Recovery | None:
    """Return the failover that promoted the present primary, unless a return has been tried since.

    Args:
        history: The recoveries of the cluster, oldest first.
    """
    for recovery in reversed(history):
        if recovery.kind is RecoveryKind.SWITCHOVER and recovery.started_by == OWNER:
            return None
        if recovery.recovery_id == record.recovery_id:
            return recovery if recovery.counts_as_promotion else None
    return None


def why_unsettled(
    record: ClusterRecord, policy: Policy, registry: Registry, health: ClusterHealth | None, now: datetime
) -> str:
    """Return why the time until the return does not run, or "" if the cluster is healthy and not under maintenance."""
    work = record.planned_work
    if policy.mode is not Mode.ACT or registry.recoveries_off is not None:
        return "automatic recovery is off"
    if record.is_paused(now):
        return "the cluster is paused"
    if record.closure is not None:
        return "its writes are closed"
    if work.drained or (work.roll is not None and work.roll.remaining):
        return "a drain or a roll is unfinished"
    if any(registry.downtime_of(record.cluster_id, member.endpoint, now) for member in record.members):
        return "a server is in downtime"
    if health is None or not health.conditions:
        return "its health is not known"
    causes = list_causes(health.conditions)
    if any(cause.reason == _COOLDOWN for cause in causes):  # A second failure at home would then be an outage.
        return "the failover cooldown has not ended"
    problems = (
        cause for cause in _list_relevant(health) if cause.status != Condition.STATUS_TRUE and not cause.accepted
    )
    return next((f"the cluster is not healthy: {cause.reason}" for cause in problems), "")


def find_last_problem_end(health: ClusterHealth) -> datetime:
    """Return when a condition last became true, which also shows a problem between two checks."""
    return max(condition.transition_time.ToDatetime(UTC) for condition in _list_relevant(health))


def _list_relevant(health: ClusterHealth) -> list[Condition]:
    """Return all but the readiness for a failover: a warning about a server's next start may stand for months."""
    return [condition for condition in health.conditions if condition.type != Condition.TYPE_FAILOVER_READY]


def list_targets(
    at_home: Collection[InstanceKey], health: ClusterHealth, history: Sequence[Recovery], now: datetime
) -> list[InstanceKey]:
    """Return the servers at home that may get the role: ready replicas that have not failed twice within a day."""
    ready = {replica.endpoint for replica in health.replicas if replica.grade == ReplicaVerdict.GRADE_READY}
    failovers = (recovery for recovery in history if recovery.counts_as_promotion and recovery.state.succeeded)
    recent = (failover for failover in failovers if now - (failover.end_time or now) < _FAILURES_COUNT_FOR)
    failures = Counter(failover.failed for failover in recent)
    return sorted(server for server in at_home if str(server) in ready and failures[server] < _MAX_FAILURES)
