"""The input of planned work, and the moves that it returns."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.errant import ErrantContent, may_have_harmless_errant
from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.planned_work import DrainedServer, PlannedWork
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.software import Software
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class JobContext:
    """The input of planned work: a cluster without an open recovery.

    Attributes:
        situation: The situation of the cluster's primary, with new readings of all members.
        discovered: The servers as discovery reports them. Routers and alarms follow this view.
        marks: The first reading of each server in this request. Its replicas must reach that position.
        conditions: The conditions that analysis reports.
        health: This node's view of the cluster's health, including whether a failover would work. None if it has no
            view yet.
        blockers: Why primacy does not act on a server, with the remedy.
        is_reconciled: primacy may change the semi-sync settings of the cluster's servers now.
        ended: Returns an ended recovery by its ID, or None if it has not started or has left the journal.
        new_id: An unused ID for a recovery.
        software: The results of this request's `Inspect` moves. A server that could not be read has None.
        errant_content: Returns what a replica's errant transactions contain, or None if they have not been read.
    """

    situation: Situation
    discovered: TopologySnapshot
    marks: Mapping[InstanceKey, Instance]
    conditions: Sequence[Condition]
    health: ClusterHealth | None
    blockers: Mapping[InstanceKey, str]
    is_reconciled: bool
    ended: Callable[[str], Recovery | None]
    new_id: str
    software: Mapping[InstanceKey, Software | None]
    errant_content: Callable[[Instance], ErrantContent | None]

    @property
    def cluster(self) -> Cluster:
        return self.situation.cluster

    @property
    def record(self) -> ClusterRecord:
        assert self.cluster.record is not None, "work is accepted only for a published cluster"
        return self.cluster.record

    @property
    def work(self) -> PlannedWork:
        return self.record.planned_work

    @property
    def primary(self) -> Instance:
        return self.situation.primary

    @property
    def now(self) -> datetime:
        return self.situation.now

    def server(self, endpoint: InstanceKey) -> Instance:
        snapshot = self.situation.snapshot
        return instance_of(snapshot, snapshot.known_as(endpoint))

    def drain_of(self, endpoint: InstanceKey) -> DrainedServer | None:
        key = self.server(endpoint).key
        return next((drain for drain in self.work.drained if self.server(drain.endpoint).key == key), None)

    def wait_for_injection(self, replica: Instance) -> Waiting | None:
        """Return a wait while a MySQL replica has errant transactions that primacy may inject, as after a restart."""
        is_read = replica.responds and self.primary.responds
        if not (is_read and self._is_reconciled_replica(replica)):
            return None
        own_gtids = (replica.executed_gtids - self.primary.executed_gtids).only_uuids([replica.server_uuid])
        if not own_gtids.is_known:
            return None
        discovered_replica = instance_of(self.discovered, replica.key)
        # Discovery may not have reported the replica's own transactions as errant yet.
        is_unreported = own_gtids and not discovered_replica.errant_gtid_set
        if is_unreported or may_have_harmless_errant(discovered_replica, self.errant_content(discovered_replica)):
            return Waiting(
                f"{replica.key} has errant transactions, which are injected if they change no data", replica.key
            )
        return None

    def _is_reconciled_replica(self, server: Instance) -> bool:
        is_excluded = server.writable or (server.downtime is not None and not server.downtime.is_drain)
        is_replica = self.role_of(server) is Role.REPLICA and server.replicating and not server.co_primary
        return self.is_reconciled and self.primary.writable and is_replica and not is_excluded

    def role_of(self, server: Instance) -> Role | None:
        member = self.record.member(server.server_uuid)
        return None if member is None else member.role


@dataclass(frozen=True, slots=True)
class Store:
    """Write the record. With a `refusal`, the request then fails."""

    work: PlannedWork
    effects: tuple[str, ...] = ()
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class Switchover:
    """Start a switchover, with the recovery ID from the drain's entry."""

    successor: InstanceKey
    drain: DrainedServer
    force: bool = False


@dataclass(frozen=True, slots=True)
class Copy:
    """Start the rebuild of a blank server."""

    drain: DrainedServer


@dataclass(frozen=True, slots=True)
class CloseSessions:
    """Start to close the application sessions on a drained replica, with the recovery ID from the drain's entry."""

    drain: DrainedServer
    timeout: timedelta


@dataclass(frozen=True, slots=True)
class Change:
    """Run a topology change. If `afterwards` is set, it is stored in any case, and a failure is only reported."""

    request: ChangeRequest
    effect: str
    afterwards: PlannedWork | None = None


@dataclass(frozen=True, slots=True)
class Inspect:
    """Read the plugins and options of servers."""

    servers: tuple[InstanceKey, ...]


@dataclass(frozen=True, slots=True)
class Waiting:
    """Nothing can be done now. `unread` is a server whose state discovery has not seen yet."""

    reason: str
    unread: InstanceKey | None = None


type Move = Store | Switchover | Copy | CloseSessions | Change | Inspect | Waiting
