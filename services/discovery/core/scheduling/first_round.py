"""The first probes after a start: their order, and when a cluster has been read. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from services.discovery.core.topology.topology import Topology
from services.shared.topology.key import InstanceKey


class FirstRound:
    """Orders the first probes by cluster, recorded clusters first, so that each is protected as early as possible.

    Attributes:
        unread: The endpoints whose first probe has not ended.
    """

    def __init__(self, topology: Topology, keys: Iterable[InstanceKey]) -> None:
        self._topology = topology
        self.unread = set(keys)
        self._reported: deque[InstanceKey] = deque()
        self._initial: deque[InstanceKey] = deque()

    def begin(self) -> None:
        """Queue the stored instances and the seeds, those of recorded clusters first."""
        topology, published = self._topology, self._topology.published_endpoints

        def place(key: InstanceKey) -> tuple[bool, str, InstanceKey]:
            if (stored := topology.instances.get(key)) is None:
                return key not in published, "", key
            return topology.record(stored.cluster_id) is None, stored.cluster_id, key

        self._initial.extend(sorted(self.unread, key=place))

    def put_ahead(self, key: InstanceKey) -> None:
        """Queue an endpoint ahead of the stored instances and seeds, because its cluster is being read."""
        self._reported.append(key)

    @property
    def has_next(self) -> bool:
        return bool(self._reported or self._initial)

    def take(self) -> InstanceKey:
        """Return the next endpoint; it may have been read or forgotten while it was queued."""
        return (self._reported or self._initial).popleft()

    def has_read(self, cluster_id: str) -> bool:
        """Return whether a cluster is complete: no remaining first probe is expected to add a member.

        Each member, and each endpoint that one reports, has been probed. Only a record or a healthy primary lists all
        members: any unread seed may be a replica of a dead primary.
        """
        topology, members = self._topology, self._topology.members(cluster_id)
        if not (
            self.unread.isdisjoint(members) and all(self.unread.isdisjoint(topology.neighbours(key)) for key in members)
        ):
            return False
        if (record := topology.record(cluster_id)) is None or not record.members:
            return topology.is_healthy(cluster_id)
        known = {topology.instances[key].server_uuid for key in members}
        return all(member.server_uuid in known for member in record.members)
