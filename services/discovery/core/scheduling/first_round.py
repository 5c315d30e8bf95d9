"""Orders the first probes after discovery starts, and detects when a cluster is fully probed. No I/O, no clock."""

from collections import deque
from collections.abc import Iterable

from services.discovery.core.topology.topology import Topology
from services.shared.topology.key import InstanceKey


class FirstRound:
    """Orders the first probes after a start cluster by cluster, so that each cluster soon has automatic failover.

    Attributes:
        unread: The endpoints whose first probe has not ended.
    """

    def __init__(self, topology: Topology, keys: Iterable[InstanceKey]) -> None:
        self._topology = topology
        self.unread = set(keys)
        # `_reported` has the servers that probes have found since the start, and is served before `_initial`.
        self._reported: deque[InstanceKey] = deque()
        self._initial: deque[InstanceKey] = deque()

    def queue_initial_probes(self) -> None:
        """Queue the first probes of the previously known and the configured servers, recorded clusters first."""
        topology, primary_endpoints = self._topology, self._topology.recorded_primary_endpoints

        def sort_key(key: InstanceKey) -> tuple[bool, str, InstanceKey]:
            if (stored := topology.instances.get(key)) is None:
                return key not in primary_endpoints, "", key
            return topology.get_record(stored.cluster_id) is None, stored.cluster_id, key

        self._initial.extend(sorted(self.unread, key=sort_key))

    def queue_reported_server(self, key: InstanceKey) -> None:
        """Queue a newly reported server ahead of the other first probes, so that its cluster is completed first."""
        self._reported.append(key)

    @property
    def has_next(self) -> bool:
        return bool(self._reported or self._initial)

    def pop_next_key(self) -> InstanceKey:
        """Remove and return the next server to probe; it may have been probed or removed while it was queued."""
        return (self._reported or self._initial).popleft()

    def has_read_cluster(self, cluster_id: str) -> bool:
        """Return whether all servers of a cluster have had their first probe since discovery started.

        Each known member, and each source or replica that one reports, must have been probed. The list of members must
        also be complete, which only the cluster's stored record or a healthy primary can show: if the primary is dead,
        any server that is not probed yet may be its replica.
        """
        topology, members = self._topology, self._topology.get_member_keys(cluster_id)
        if not (
            self.unread.isdisjoint(members)
            and all(self.unread.isdisjoint(topology.get_neighbours(key)) for key in members)
        ):
            return False
        if (record := topology.get_record(cluster_id)) is None or not record.members:
            return topology.is_healthy(cluster_id)
        read_uuids = {topology.instances[key].server_uuid for key in members}
        return all(member.server_uuid in read_uuids for member in record.members)
