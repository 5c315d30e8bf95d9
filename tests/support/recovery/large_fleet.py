"""Fleets of thousands of servers as values: clusters in several data centres, of which one may be gone."""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any, Final
from uuid import NAMESPACE_DNS, uuid5

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.servers.record import ClusterRecord
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.support.recovery.topologies import NOW, READ, SEEN, UNREADABLE, primary, record_of, replica

CENTERS: Final = 4
PER_CLUSTER: Final = 12


@dataclass(frozen=True)
class LargeFleet:
    """Clusters of one primary and eleven replicas, spread over four data centres.

    Attributes:
        snapshot: The topology.
    """

    snapshot: TopologySnapshot

    @classmethod
    def of(cls, instances: int) -> LargeFleet:
        """Return about so many healthy servers."""
        members = [each for number in range(instances // PER_CLUSTER) for each in _cluster(number)]
        clusters = {
            each.cluster_id: Cluster(each.cluster_id, f"shop{number}", each.key, PER_CLUSTER)
            for number, each in enumerate(members[::PER_CLUSTER])
        }
        return cls(TopologySnapshot(1, NOW, clusters, {each.key: each for each in members}))

    @property
    def primaries(self) -> Sequence[Instance]:
        """The primary of each cluster."""
        return [each for each in self.snapshot.instances.values() if not each.channels]

    def published(self) -> list[ClusterRecord]:
        """Return the directory that names them all."""
        return [
            replace(
                record_of(each, *(server for server in self.snapshot.members(each.cluster_id) if server.channels)),
                cluster_id=each.cluster_id,
                alias=f"shop{number}",
                epoch=1,
                publish_time=SEEN,
            )
            for number, each in enumerate(self.primaries)
        ]

    def without(self, center: int) -> LargeFleet:
        """Return the fleet as it is when one data centre does not respond."""
        gone = [each for each in self.snapshot.instances.values() if each.data_center == f"dc{center}"]
        lost = {each.key for each in gone}
        orphans = [
            replace(each, channels=(replace(each.channels[0], io_state=ThreadState.CONNECTING),))
            for each in self.snapshot.instances.values()
            if each.channels and each.channels[0].source in lost and each.key not in lost
        ]
        changed = [replace(each, reading=UNREADABLE) for each in gone]
        return LargeFleet(self.snapshot.with_instances([*changed, *orphans]))

    def findings(self) -> list[Finding]:
        """Return a finding for each server that does not respond; those of primaries call for a recovery."""
        return [
            Finding(each.cluster_id, "", each.key, FindingKind.DEAD_PRIMARY, actionable=True)
            for each in self.primaries
            if not each.reading.last_check_valid
        ]


def _cluster(number: int) -> list[Instance]:
    cluster_id = str(uuid5(NAMESPACE_DNS, f"cluster{number}"))
    keys = [InstanceKey(f"db{number}-{member}", 3306) for member in range(PER_CLUSTER)]
    uuids = [str(uuid5(NAMESPACE_DNS, str(key))) for key in keys]
    executed = f"{uuids[0]}:1-1000000"
    members = []
    for member, (key, uuid) in enumerate(zip(keys, uuids, strict=True)):
        facts: dict[str, Any] = {
            "key": key,
            "server_uuid": uuid,
            "server_id": number * PER_CLUSTER + member + 1,
            "cluster_id": cluster_id,
            "data_center": f"dc{(number + member) % CENTERS}",
            "executed_gtid_set": executed,
            "reading": READ,
        }
        if member:
            channel = ReplicationChannel(
                source=keys[0],
                source_uuid=uuids[0],
                io_state=ThreadState.ON,
                sql_state=ThreadState.ON,
                gtid_positioning=True,
                received_gtid_set=executed,
            )
            members.append(replica(str(member), channels=(channel,), **facts))
        else:
            members.append(primary(**facts))
    return members
