"""The planned work of a cluster, as its record stores it. The fields are those of `cluster.proto`."""

from copy import replace
from dataclasses import dataclass
from datetime import datetime

from services.recovery.core.model.verification import Verification
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class DrainedServer:
    """A server that is out of service; `end_time` ends only its downtime.

    Attributes:
        process: Identifies the server's mysqld process at `begin_time`, so that a restart can be detected.
        recovery_id: The switchover, the copy or the closing of sessions that belongs to this drain, or "".
        replicas: The server's replicas, which have another source until it returns.
        joining: True for a blank server that is being added.
        clients_left: True once the drain is complete, with the sessions of applications closed. Later ones stay.
    """

    endpoint: InstanceKey
    owner: str
    reason: str
    begin_time: datetime
    end_time: datetime
    process: int = 0
    recovery_id: str = ""
    replicas: tuple[InstanceKey, ...] = ()
    joining: bool = False
    clients_left: bool = False


@dataclass(frozen=True, slots=True)
class Roll:
    """The progress of a roll, which services one server at a time. It is complete when no server remains.

    Attributes:
        task: Identifies the work that the client does on each server.
        remaining: The servers that have not returned yet, including `current`.
        current: The server whose turn it is, or None between two servers.
        serviced: True if the work on `current` has succeeded.
        return_time: When the last server of `finished` returned, which begins its soak.
        process: Identifies that server's mysqld process at `return_time`.
    """

    task: str
    client_id: str
    owner: str
    reason: str
    begin_time: datetime
    remaining: tuple[InstanceKey, ...] = ()
    finished: tuple[InstanceKey, ...] = ()
    current: InstanceKey | None = None
    serviced: bool = False
    return_time: datetime | None = None
    process: int = 0


@dataclass(frozen=True, slots=True)
class Drill:
    """A scheduled practice switchover, and the outcome of the previous drill."""

    owner: str
    next_time: datetime | None
    weekly: bool = False
    successor: InstanceKey | None = None
    last_time: datetime | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class PlannedWork:
    """The drained servers of a cluster, by endpoint, its roll, its drill, and the verifications of its replicas."""

    drained: tuple[DrainedServer, ...] = ()
    roll: Roll | None = None
    drill: Drill | None = None
    verifications: tuple[Verification, ...] = ()

    def with_drained(self, *servers: DrainedServer) -> PlannedWork:
        """Return a copy with these drained servers added. They replace any entries with the same endpoints."""
        by_endpoint = {server.endpoint: server for server in (*self.drained, *servers)}
        return replace(self, drained=tuple(by_endpoint[endpoint] for endpoint in sorted(by_endpoint)))

    def without_drained(self, *endpoints: InstanceKey) -> PlannedWork:
        return replace(self, drained=tuple(server for server in self.drained if server.endpoint not in endpoints))
