"""Combines the messages of `WatchTopology`; after an interruption it requests only what it missed."""

from copy import replace

from primacy.discovery.v1 import discovery_pb2 as pb

from services.shared.topology.convert import reading_update_from_proto, snapshot_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import renewed
from services.shared.topology.snapshot import Cluster, TopologySnapshot


class TopologyFollower:
    """The topology that one reader has received, over all its streams.

    Attributes:
        is_partial: It lacks clusters that discovery has not read yet. Only the first snapshot may, so that no cluster
            vanishes during its recovery.
    """

    def __init__(self) -> None:
        self.is_partial = False
        self._has_snapshot = False
        self._revision = 0
        self._instances: dict[InstanceKey, Instance] = {}
        self._clusters: dict[str, Cluster] = {}

    def request(self) -> pb.WatchTopologyRequest:
        """Return the request for a stream that continues where the last one ended.

        If it is refused, or returns nothing, the next one starts with a snapshot again.
        """
        revision, self._revision = self._revision, 0
        self._instances, self._clusters = {}, {}
        return pb.WatchTopologyRequest(
            after_revision=revision,
            separate_readings=True,
            separate_positions=True,
            snapshot_parts=True,
            accept_partial=not self._has_snapshot,
        )

    def take(self, message: pb.WatchTopologyResponse) -> TopologySnapshot | None:
        """Add a message; return the snapshot if the message completes one, else None."""
        kind = message.WhichOneof("event")
        if kind != "snapshot_part":
            self._revision = message.revision or self._revision
            self.is_partial &= message.partial or message.progress.starting
            return snapshot_from_proto(message.snapshot) if kind == "snapshot" else None
        part = snapshot_from_proto(message.snapshot_part.part)
        newer = map(reading_update_from_proto, message.snapshot_part.readings)
        self._instances |= part.instances
        self._instances |= {update.key: renewed(part.instances[update.key], update) for update in newer}
        self._clusters |= part.clusters
        if not message.snapshot_part.last:
            return None
        self._revision, self.is_partial, self._has_snapshot = message.revision, message.partial, True
        whole = replace(part, instances=self._instances, clusters=self._clusters)
        self._instances, self._clusters = {}, {}
        return whole
