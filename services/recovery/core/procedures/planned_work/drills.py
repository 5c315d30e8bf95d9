"""Decides whether a drill, which is a scheduled switchover, runs, and when the next drill is due."""

from copy import replace
from datetime import datetime, timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.recovery.core.model.planned_work import Drill, PlannedWork

_WEEK: Final = timedelta(days=7)
_MAX_DELAY: Final = timedelta(minutes=10)
"""A drill that is later than this is skipped, because the operator has chosen a quiet hour for it."""


def is_drill_due(drill: Drill | None, now: datetime) -> bool:
    return drill is not None and drill.next_time is not None and drill.next_time <= now


def why_skipped(work: PlannedWork, health: ClusterHealth | None, now: datetime) -> str:
    """Return why a due drill does not run, or "" if it runs. Even a problem that an operator accepted prevents it."""
    assert work.drill is not None
    if now - (work.drill.next_time or now) > _MAX_DELAY:
        return "no node was the leader at that time"
    if work.drained:
        return f"{work.drained[0].endpoint} was drained"
    if work.roll is not None and work.roll.remaining:
        return "a roll was unfinished"
    if health is None:
        return "the health of the cluster was not known"
    problems = (condition.evidence for condition in health.conditions if condition.status != Condition.STATUS_TRUE)
    return next((f"the cluster was not healthy: {evidence}" for evidence in problems), "")


def record_drill_outcome(drill: Drill, problem: str, now: datetime) -> Drill:
    """Return a drill that was due, with its outcome and its next time."""
    assert drill.next_time is not None
    # If whole weeks were missed, the outcome belongs to the latest time that was due.
    last_time = drill.next_time + (now - drill.next_time) // _WEEK * _WEEK if drill.weekly else drill.next_time
    return replace(drill, next_time=last_time + _WEEK if drill.weekly else None, last_time=last_time, problem=problem)
