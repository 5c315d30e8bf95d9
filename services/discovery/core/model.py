"""The value types and errors of the discovery service, such as probe results and changes of the topology."""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from services.shared.group.record import ForgottenMember
from services.shared.runtime.errors import DomainError
from services.shared.topology.channel import Upstream
from services.shared.topology.drift import Drifts
from services.shared.topology.instance import Downtime, Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, ReadingGap
from services.shared.topology.role import Role
from services.shared.topology.snapshot import Cluster
from services.shared.topology.value import Value


class ProbeDepth(enum.Enum):
    """The amount of data that a probe reads."""

    BURST = 0
    """The smallest probe, used to confirm a failure: replication status, read-only variables and executed GTIDs."""
    ROUTINE = 1
    """The regular probe: also reads the list of replicas, the binary log position and the semi-sync state."""
    FULL = 2
    """The largest probe: also reads values that rarely change, such as the server's version and settings."""


@dataclass(frozen=True, slots=True)
class ProbeFailure:
    """A probe that failed.

    Attributes:
        number: The error number from MySQL or the operating system, or 0 for a timeout.
        partial: The server responded, but some values could not be read.
        shutting_down: The server reported its shutdown on the last connection, and refuses new connections.
    """

    kind: FailureKind
    number: int
    problem: str
    partial: bool = False
    shutting_down: bool = False


class ProbeResult(Value, frozen=True):
    """The result of one probe.

    Attributes:
        outcome: The instance as the server reported it, without derived fields, or the failure.
        started_ns: When the probe started, in nanoseconds of `CLOCK_BOOTTIME`.
        finished_ns: When the probe ended, on the same clock.
        gaps: Values that could not be read although the server responds.
        peer: The remote address of the connection, or "" if it is unknown or the connection failed.
        late_ns: The part of the probe's duration that this node caused, for example because it was short of CPU time.
    """

    key: InstanceKey
    depth: ProbeDepth
    outcome: Instance | ProbeFailure
    started_ns: int
    finished_ns: int
    finish_time: datetime
    gaps: tuple[ReadingGap, ...] = ()
    peer: str = ""
    late_ns: int = 0

    @property
    def latency(self) -> timedelta:
        """The duration of the probe."""
        return timedelta(0, 0, (self.finished_ns - self.started_ns) // 1000)

    @property
    def server_latency(self) -> timedelta:
        """The duration of the probe, without the delay that this node has caused itself."""
        return timedelta(0, 0, max(self.finished_ns - self.started_ns - self.late_ns, 0) // 1000)


@dataclass(frozen=True, slots=True)
class ProbeLimits:
    """The thresholds after which a probe counts as slow, and its result as outdated.

    With the defaults, a server is probed every 5 s, and its last result is no longer trusted after 6 s.

    Attributes:
        poll: The probe interval.
        grace: How much longer than `poll` a result stays valid if the next probe is late.
        slow: A probe that takes longer than this marks the server as slow.
    """

    poll: timedelta = timedelta(seconds=5)
    grace: timedelta = timedelta(seconds=1)
    slow: timedelta = timedelta(milliseconds=500)


@dataclass(frozen=True, slots=True)
class QueryResults:
    """The results of the SQL queries that operators have configured to read a server's labels and replication lag.

    Attributes:
        rows: Rows of the successful queries, by query name.
    """

    rows: Mapping[str, Sequence[Mapping[str, Any]]]
    gaps: tuple[ReadingGap, ...] = ()


@dataclass(frozen=True, slots=True)
class RecordedMember:
    """A server in the record of a cluster; `role` is None for a role that only a later primacy version knows."""

    server_uuid: str
    endpoint: InstanceKey
    role: Role | None
    drift: Drifts = ()
    server_id: int = 0


@dataclass(frozen=True, slots=True)
class DirectoryEntry:
    """Discovery's copy of a cluster's Raft-replicated record: its name, its primary, and its members with roles.

    Attributes:
        alias: The name of the cluster, or "" if it has none.
        server_uuid: The UUID of the recorded primary.
        epoch: A counter that grows with each change of the primary.
        members: The recorded members. A member that has lost its source stays in the cluster, on every node.
        endpoint: The endpoint of the primary, or None if no primary is recorded or the whole cluster was forgotten.
        replica_uuids: The replicas that never were the primary, and so never had its channels from external sources
            (upstreams); only listed if the cluster has upstreams.
        forgotten_primary_uuids: The former primaries that were forgotten; only listed if the cluster has upstreams.
        drained: The drained servers other than the primary, with their downtimes.
    """

    cluster_id: str
    alias: str
    server_uuid: str
    epoch: int
    members: tuple[RecordedMember, ...] = ()
    endpoint: InstanceKey | None = None
    forgotten: tuple[ForgottenMember, ...] = ()
    upstreams: tuple[Upstream, ...] = ()
    replica_uuids: tuple[str, ...] = ()
    forgotten_primary_uuids: tuple[str, ...] = ()
    drained: tuple[tuple[InstanceKey, Downtime], ...] = ()
    writes_closed: bool = False


@dataclass(frozen=True, slots=True)
class Delta:
    """The servers and clusters that were added, changed or removed by one update of the topology; false if empty.

    For example, a probe of an idle replica puts it in `renewed`. A replica that has applied a transaction is in
    `changed` and in `positions_only`. A replica with a new source is only in `changed`.

    Attributes:
        renewed: The servers whose new reading differs only in its timestamps. They are not in `changed`.
        positions_only: The servers in `changed` that need not be sent in full, because only their replication positions
            or their `outdated` flag changed.
    """

    changed: Mapping[InstanceKey, Instance] = field(default_factory=dict)
    removed: frozenset[InstanceKey] = frozenset()
    changed_clusters: Mapping[str, Cluster] = field(default_factory=dict)
    removed_clusters: frozenset[str] = frozenset()
    renewed: Mapping[InstanceKey, Instance] = field(default_factory=dict)
    positions_only: frozenset[InstanceKey] = field(default=frozenset(), compare=False)

    @property
    def is_quiet(self) -> bool:
        """Whether this topology change removes no server, and changes only replication positions and probe times."""
        return not self.removed and self.changed.keys() == self.positions_only

    def __bool__(self) -> bool:
        return bool(self.changed or self.renewed or self.removed or self.changed_clusters or self.removed_clusters)


@dataclass(frozen=True, slots=True)
class StoredTopology:
    """The instances and cluster aliases that discovery loads from its store at startup.

    Attributes:
        aliases: The alias of each cluster by id.
    """

    instances: tuple[Instance, ...] = ()
    aliases: Mapping[str, str] = field(default_factory=dict)


@dataclass
class NameNotResolved(DomainError):
    """A host name has no address."""

    name: str
    problem: str

    def __str__(self) -> str:
        return f"{self.name} has no address: {self.problem}; check the name and the DNS configuration of this node"


@dataclass
class TopologyTooLarge(DomainError):
    """The requested topology has too many servers to fit into one gRPC message."""

    instance_count: int

    def __str__(self) -> str:
        return (
            f"{self.instance_count} instances do not fit into one message: request one cluster, or use"
            " WatchTopology with snapshot_parts"
        )


@dataclass
class EndpointIgnored(DomainError):
    """A filter of the operator excludes an endpoint from probes."""

    instance: str
    reason: str

    def __str__(self) -> str:
        return f"{self.instance} is not probed: {self.reason}; change the setting, or name another server"


@dataclass(frozen=True, slots=True)
class PoolState:
    """The load of one probe pool, which limits how many server probes of one class run concurrently.

    Attributes:
        places: Maximum number of concurrent probes.
        max_wait: How long the oldest queued probe has waited, or None if the queue is empty.
    """

    name: str
    places: int
    running: int
    waiting: int
    max_wait: timedelta | None = None


@dataclass(frozen=True, slots=True)
class Status:
    """The progress and load of this node's probing of MySQL servers; fields as in `GetDiscoveryStatusResponse`."""

    ready: bool
    pending_count: int
    instance_count: int
    pools: tuple[PoolState, ...]
    trying: tuple[InstanceKey, ...]
    refused: Mapping[InstanceKey, str]
    bursts: tuple[InstanceKey, ...]
    watcher_count: int
    poll: timedelta
    poll_setting: timedelta
    outdated_count: int
    store_failing: bool = False


@dataclass
class InstanceUnreachable(DomainError):
    """A server that is not monitored yet does not respond to the attempt to discover it."""

    instance: str
    problem: str

    def __str__(self) -> str:
        return f"{self.instance} does not respond: {self.problem}"


@dataclass
class AccountRefused(DomainError):
    """A server rejects the account of the probes."""

    instance: str
    error_number: int
    problem: str

    def __str__(self) -> str:
        number = self.error_number
        return f"{self.instance} rejects the probe account ({number}): {self.problem}; check its password and grants"


@dataclass
class InstanceNotRead(DomainError):
    """A server that is not monitored yet responds, but the queries for its state fail.

    Attributes:
        error_number: The MySQL error number, or 0 if there is none.
    """

    instance: str
    error_number: int
    problem: str

    def __str__(self) -> str:
        return f"{self.instance} responds but cannot be read ({self.error_number}): {self.problem}"
