"""Explains the replication threads that primacy itself has left stopped. Pure."""

from collections.abc import Sequence
from copy import deepcopy
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.steps.fence import UNNAMED_CLIENT
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED

_LOCKED: Final = "overrides tx_read_only"
"""Only this error of a step leaves an applier stopped on purpose."""


def explain_own_stops(condition: Condition, cluster: Cluster, history: Sequence[Recovery]) -> Condition:
    """Return a condition that says why primacy has not started the applier of a former primary.

    Args:
        history: The recoveries of the cluster, oldest first.
    """
    if condition.type != Condition.TYPE_REPLICATING or not (condition.reason and cluster.replaced):
        return condition
    condition = deepcopy(condition)
    for cause in (condition, *condition.further_causes):
        if cause.reason == FindingKind.REPLICA_NOT_APPLYING.code:
            server = InstanceKey.parse(cause.instance)
            if cluster.role_of(server) in REPLACED and (error := _find_error(server, history)):
                cause.evidence = f"primacy has not started the SQL thread of {server}, because {error}"
    return condition


def _find_error(server: InstanceKey, history: Sequence[Recovery]) -> str:
    """Return the last error of a locked server since it was replaced, if possible one that names a client.

    Only the first attempt sees the client. After it, the keeper of the lock kills each session that waits.
    """
    errors: list[str] = []
    for recovery in history:
        if recovery.failed == server and recovery.counts_as_promotion:
            errors.clear()
        errors += (step.error for step in recovery.steps if step.instance == server and _LOCKED in step.error)
    return max(reversed(errors), key=lambda error: UNNAMED_CLIENT not in error, default="")
