"""The causes in the conditions of a cluster's health. Pure."""

from collections.abc import Iterable

from primacy.analysis.v1.analysis_pb2 import Condition


def list_causes(conditions: Iterable[Condition]) -> list[Condition]:
    """Return the conditions that are not true, each followed by its further causes."""
    unmet = (condition for condition in conditions if condition.status != Condition.STATUS_TRUE)
    return [cause for condition in unmet for cause in (condition, *condition.further_causes)]
