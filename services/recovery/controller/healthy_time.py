"""Computes since when a cluster has been healthy, from the health checks that the analysis service reports. Pure."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.servers.record import ClusterRecord

_OF_ABSENCE: Final = (Condition.TYPE_MONITORED, Condition.TYPE_REPLICATING)


def shows_problem(cluster: ClusterRecord | None, conditions: Sequence[Condition]) -> bool:
    """Return whether the health conditions that analysis reports for a cluster show a problem.

    A member that has diverged only by unacknowledged transactions may be down or not replicating without counting as a
    problem, because its rebuild stops and restarts it.
    """
    members = () if cluster is None else cluster.members
    awaited = {str(member.endpoint) for member in members if member.has_unacknowledged_surplus}

    def is_excused(cause: Condition) -> bool:
        is_absence = cause.type in _OF_ABSENCE or cause.status == Condition.STATUS_UNKNOWN
        is_awaited = awaited.issuperset((cause.instance, *cause.affected_instances))
        return cause.status == Condition.STATUS_TRUE or (is_absence and is_awaited)

    return not all(is_excused(cause) for condition in conditions for cause in (condition, *condition.further_causes))


def healthy_since(
    cluster: ClusterRecord, conditions: Sequence[Condition], problem_time: datetime | None
) -> datetime | None:
    """Return since when the health conditions of a cluster have shown no problem; None if unhealthy or unknown.

    Args:
        problem_time: When the last problem ended; None = not known. It is needed if a condition stays false only
            because of a member that awaits a rebuild: the condition's own timestamp then does not show when other
            problems ended.
    """
    if not conditions or shows_problem(cluster, conditions):
        return None
    since = max(condition.transition_time.ToDatetime(UTC) for condition in conditions)
    if all(condition.status == Condition.STATUS_TRUE for condition in conditions):
        return since
    return None if problem_time is None else max(since, problem_time)
