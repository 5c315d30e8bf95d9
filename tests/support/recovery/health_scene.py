"""A health monitor over a fleet of values."""

from datetime import timedelta
from typing import Any

from primacy.analysis.v1.analysis_pb2 import ClusterConditions, Condition
from primacy.consensus.v1.consensus_pb2 import GetStatusResponse
from primacy.recovery.v1 import node_report_pb2

from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.health.group import GroupView
from services.recovery.health.monitor import HealthMonitor
from services.recovery.health.verdict import ANALYSIS_CONDITION_TYPES
from services.shared.topology.channel import ThreadState
from services.shared.topology.server import SemiSync
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import ACKER, CLUSTER, NOW, READ, SEMI_SYNC, P, primary, replica, snapshot, uuid


def report(node: str, **changes: Any) -> node_report_pb2.NodeReport:
    fields: dict[str, Any] = {"has_readings": True, "state_digest": "aa", "checked_cluster_ids": [CLUSTER], **changes}
    return node_report_pb2.NodeReport(node=node, **fields)


class Scene:
    """A healthy cluster and a group of two nodes, as node1 knows them."""

    def __init__(self, semi_sync: SemiSync = SEMI_SYNC) -> None:
        replicas = [replica(name, io_state=ThreadState.ON, semi_sync=ACKER) for name in "ab"]
        servers = (primary(reading=READ, semi_sync=semi_sync), *replicas)
        self.node, self.now = Node(FakeFleet(*servers)), NOW
        self.state = self.node.node_state
        self.state.replace_topology(snapshot(*servers))
        self.state.change_primaries([ClusterRecord(CLUSTER, "shop", P, uuid(1), 1)], first=True)
        proven = [Condition(type=kind, status=Condition.STATUS_TRUE) for kind in ANALYSIS_CONDITION_TYPES]
        self.state.change_conditions([ClusterConditions(cluster_id=CLUSTER, conditions=proven)], first=True)
        status = GetStatusResponse(quorum_have=2, quorum_need=2)
        self.view = GroupView(report("node1", holds_lease=True), status, {"node2": report("node2")})
        self.monitor = HealthMonitor(self.node.app, lambda: self.view, lambda: self.now)

    async def verdict(self, after_s: float = 0) -> int:
        self.now += timedelta(seconds=after_s)
        await self.monitor.refresh()
        return self.monitor.fleet.verdict

    @property
    def ready(self) -> Condition:
        return self.monitor.clusters[CLUSTER].conditions[-1]
