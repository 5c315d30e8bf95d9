"""The replicas of a cluster that get reads, for ProxySQL and for applications that call the API. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Self

from services.recovery.core.model.servers.record import ClusterRecord
from services.shared.replication.data_age import DownPrimary, down_primary
from services.shared.replication.readiness import Readiness, readiness_for_reads
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class Readers:
    """The readiness of all members but the primary.

    Attributes:
        standbys: The name of the standby of each member that belongs to one.
        has_primary: The primary is known, and is not down.
    """

    replicas: Mapping[InstanceKey, Readiness]
    standbys: Mapping[InstanceKey, str]
    down: DownPrimary | None
    has_primary: bool

    @classmethod
    def of(cls, snapshot: TopologySnapshot, record: ClusterRecord) -> Self:
        members = {server.key: server for server in snapshot.members(record.cluster_id)}
        primary = snapshot.known_as(record.endpoint)
        down = down_primary(members[primary], members.values()) if primary in members else None
        replicas = {key: verdict for key, verdict in readiness_for_reads(members, primary).items() if key != primary}
        distant = (member for member in record.members if member.subcluster in record.standbys)
        standbys = {snapshot.known_as(member.endpoint): member.subcluster for member in distant}
        return cls(replicas, standbys, down, primary in members and down is None)

    def list_fit(self, max_lag: timedelta, standby: str = "") -> dict[InstanceKey, timedelta | None]:
        """Return the replicas that are fit for reads, with their lag: those of a standby, or those outside any."""
        return {
            key: readiness.data_age(self.down)
            for key, readiness in self.replicas.items()
            if self.standbys.get(key, "") == standby and not readiness.why_no_reads(max_lag, self.down)
        }
