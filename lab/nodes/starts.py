"""Spares tests the restart with which a primary of MariaDB or MySQL 5.7 shows primacy that it starts read-only.

Without that evidence, or an agent, a policy that forbids a loss refuses the failover of such a primary. The lab's
primaries take writes before any node runs, so the evidence is written into the record of their cluster instead. How a
primary really starts is still up to the test: `start("--read-only=ON")`.
"""

from typing import TYPE_CHECKING

from primacy.consensus.v1 import journal_pb2, journal_pb2_grpc
from primacy.topology.v1 import topology_pb2

from services.shared.runtime.config.nodes import Service

if TYPE_CHECKING:
    from lab.nodes.suite import SuiteNode


async def record_read_only_starts(node: SuiteNode) -> bool:
    """Record that each such primary will start read-only; return False if that must be repeated."""
    instances = await node.instances()
    servers = {
        key: server
        for key, server in instances.items()
        if server.flavor == topology_pb2.FLAVOR_MARIADB or server.version.startswith("5.7")
    }
    if not servers:
        return True
    journal = journal_pb2_grpc.JournalServiceStub(node.channel(Service.CONSENSUS))
    watch = journal.WatchClusters(journal_pb2.WatchClustersRequest(), timeout=5)
    records = (await anext(aiter(watch))).changed
    watch.cancel()
    status = await node.status()
    tokens = [lease.fencing_token for lease in status.leases if lease.name == "recovery"]
    for record in records:
        primary = next((member for member in record.members if member.role == topology_pb2.ROLE_PRIMARY), None)
        server = servers.get(record.primary.endpoint)
        if primary is None or server is None or primary.starts_read_only:
            continue
        if not tokens:
            return False
        # With the process, a node that sees how it has started does not replace the evidence.
        primary.starts_read_only, primary.writable_process = True, server.process
        request = journal_pb2.UpdateClusterRequest(
            fencing_token=tokens[0],
            cluster_id=record.primary.cluster_id,
            expected_version=record.version,
            notes=[primary],
        )
        if not (await journal.UpdateCluster(request, timeout=5)).applied:
            return False
    return True
