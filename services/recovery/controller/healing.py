"""Ends the failover cooldown of clusters that are healthy again; the rule is in `core/rules/decision/healing.py`."""

import asyncio
import logging
from typing import Final, NoReturn

from services.recovery.controller.healthy_time import healthy_since
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.recovery import RecoverySelection
from services.recovery.core.rules.decision.healing import HEALED_REASON, find_healed_promotions
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 5.0


async def lift_blocks(node: RecoveryNode) -> NoReturn:
    """End the failover cooldown of clusters that have stayed healthy, by acknowledging their recent failovers.

    Runs until cancelled, and acts only while this node holds the leader lease.
    """
    state = node.state
    while True:
        await asyncio.sleep(_INTERVAL_S)
        for cluster in [cluster for cluster in state.primaries.values() if cluster.former]:
            if not (state.ready and node.may_act) or state.staleness is None:
                break
            cluster_id = cluster.cluster_id
            about = state.journal.records_about(cluster_id, cluster.endpoint)
            records = [record for record in about if record.recovery.cluster_id == cluster_id]
            period = node.policies.policy(cluster_id).block_period
            since = healthy_since(cluster, state.conditions.get(cluster_id, ()), state.problem_times.get(cluster_id))
            for recovery in find_healed_promotions(cluster, records, since, period, utc_now()):
                try:
                    await node.consensus.acknowledge("primacy", HEALED_REASON, RecoverySelection(recovery.recovery_id))
                except DomainError:  # The next round tries again.
                    break
                log.info("recovery.block_lifted", extra={"cluster": cluster_id, "recovery_id": recovery.recovery_id})
