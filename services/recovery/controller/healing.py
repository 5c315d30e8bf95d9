"""Acknowledges promotions from which their cluster has healed; the rule is in `core/cluster/healing.py`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, NoReturn

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.cluster.healing import HEALED_REASON, healed_promotions
from services.recovery.core.cluster.record import ClusterRecord
from services.recovery.core.model.recovery import RecoverySelection
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 5.0
_OF_ABSENCE: Final = (Condition.TYPE_MONITORED, Condition.TYPE_REPLICATING)


async def lift_blocks(node: RecoveryNode) -> NoReturn:
    """Check the clusters that have had a promotion, while this node leads; until cancelled."""
    state = node.state
    while True:
        await asyncio.sleep(_INTERVAL_S)
        for cluster in [cluster for cluster in state.primaries.values() if cluster.former]:
            if not (state.ready and node.may_act) or state.staleness is None:
                break
            cluster_id = cluster.cluster_id
            about = state.records_about(cluster_id, cluster.endpoint)
            records = [record for record in about if record.recovery.cluster_id == cluster_id]
            period = node.policies.policy(cluster_id).block_period
            since = healthy_since(cluster, state.conditions.get(cluster_id, ()))
            for recovery in healed_promotions(cluster, records, since, period, utc_now()):
                try:
                    await node.consensus.acknowledge("primacy", HEALED_REASON, RecoverySelection(recovery.recovery_id))
                except DomainError:  # The next round tries again.
                    break
                log.info("recovery.block_lifted", extra={"cluster": cluster_id, "recovery_id": recovery.recovery_id})


def healthy_since(cluster: ClusterRecord, conditions: Sequence[Condition]) -> datetime | None:
    """Return since when the conditions of analysis have shown no problem; None: they show one.

    The absence of a member with an unacknowledged surplus does not count: its copy stops and restarts it.
    """
    awaited = {str(member.endpoint) for member in cluster.members if member.has_unacknowledged_surplus}

    def is_excused(cause: Condition) -> bool:
        is_absence = cause.type in _OF_ABSENCE or cause.status == Condition.STATUS_UNKNOWN
        return cause.status == Condition.STATUS_TRUE or (is_absence and cause.instance in awaited)

    if not all(is_excused(cause) for condition in conditions for cause in (condition, *condition.further_causes)):
        return None
    return max((condition.transition_time.ToDatetime(UTC) for condition in conditions), default=None)
