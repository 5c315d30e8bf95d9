"""Decides whether a node is cut off from servers that another node reads. Pure.

A leader that cannot read a cluster cannot fail it over. So a node that is cut off reports that it is not ready, and
consensus transfers the leadership. If no node reads the servers, they are probably down, and a transfer would not help.

Nodes are compared by inclusion. If each of two nodes reads a cluster that the other does not, neither is cut off, so
the leadership never moves back and forth.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.node_report_pb2 import NodeReport, Reach

from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.health.sentences import format_names
from services.recovery.health.verdict import build_problem
from services.shared.topology.instance import Instance
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.wording import quoted

NODE_CUT_OFF: Final = "node-cut-off"
CONFIRM_AFTER_S: Final = 5.0
"""Nodes notice the failure of all servers of a cluster within one poll interval of each other."""


@dataclass(frozen=True, slots=True)
class CutOff:
    """The clusters that a node cannot read, although `peer` can.

    Attributes:
        cluster_ids: The clusters in which the node reads no server. Empty if it reads no server at all.
    """

    peer: str
    cluster_ids: frozenset[str] = frozenset()


def measure_reach(snapshot: TopologySnapshot, records: Iterable[ClusterRecord]) -> Reach:
    """Return which clusters a node can read. A server whose probe is merely late counts as read."""
    unread = (
        record for record in records if all(server.reading.has_failed for server in _list_members(snapshot, record))
    )
    return Reach(
        reads_servers=reads_any_server(snapshot), unread_cluster_ids=sorted(record.cluster_id for record in unread)
    )


def reads_any_server(snapshot: TopologySnapshot) -> bool:
    return not all(server.reading.has_failed for server in snapshot.instances.values())


def find_cut_off(own_reach: Reach, peers: Iterable[NodeReport]) -> CutOff | None:
    """Return the first peer that reads all of this node's clusters and more, with those extra clusters; else None."""
    unread = frozenset(own_reach.unread_cluster_ids)
    for peer in peers:
        if peer.has_readings and peer.reach.reads_servers:
            if not own_reach.reads_servers:
                return CutOff(peer.node)
            if unread > set(peer.reach.unread_cluster_ids):
                return CutOff(peer.node, unread.difference(peer.reach.unread_cluster_ids))
    return None


def was_probed_since(
    cut_off: CutOff, snapshot: TopologySnapshot, records: Mapping[str, ClusterRecord], since: datetime
) -> bool:
    """Return whether each server that the node cannot read was probed after `since`.

    Probes of dead servers back off to 15 s. After a power cut, a node may notice their return that much later than its
    peers, without being cut off.

    A server that has no completed probe at all counts as probed.
    """
    servers: Collection[Instance] = snapshot.instances.values()
    if cut_off.cluster_ids:
        servers = [
            server for cluster_id in cut_off.cluster_ids for server in _list_members(snapshot, records[cluster_id])
        ]
    return all((server.reading.last_checked_time or since) >= since for server in servers)


def report_cut_off(node: str, cut_off: CutOff, records: Mapping[str, ClusterRecord]) -> Condition:
    names = sorted(record.alias for cluster_id in cut_off.cluster_ids if (record := records.get(cluster_id)))
    of_clusters = f" of {format_names(names)}" if names else ""
    evidence = f"{node} cannot be leader: it cannot probe any server{of_clusters}, although {cut_off.peer} can"
    advice = (
        f"see the log of the discovery service on {node}, and check its firewall, DNS and password; "
        f"if it should only vote, run `primacy node update {quoted(node)} --preference 0`"
    )
    return build_problem(Condition.TYPE_MONITORED, NODE_CUT_OFF, evidence, advice)


def report_blind_voter(node: str) -> Condition:
    evidence = f"{node} only votes, and cannot probe any server"
    return build_problem(Condition.TYPE_MONITORED, NODE_CUT_OFF, evidence, "run `primacy status` on another node")


def _list_members(snapshot: TopologySnapshot, record: ClusterRecord) -> Iterable[Instance]:
    return filter(None, map(snapshot.at, (record.endpoint, *(member.endpoint for member in record.members))))
