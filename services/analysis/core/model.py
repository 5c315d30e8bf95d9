"""The immutable values of analysis: findings, limits, explanations, and the votes that other nodes ask for.

Votes for other nodes ignore downtimes and filters: these determine whether to act on a finding, not what this node
observes.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import ClusterConditions

from services.analysis.core.kinds import Notice, Severity, StructureWarning
from services.analysis.core.replica import InstanceType, ReplicaCounts
from services.shared.registry.observers import Observation
from services.shared.registry.policy import Policy
from services.shared.runtime.config.patterns import matches_host
from services.shared.topology.channel import REASONABLE_LAG, BinlogPosition
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import ReadingUpdate
from services.shared.topology.snapshot import Cluster


@dataclass(frozen=True, slots=True)
class PeerVote:
    """A vote for another node. `held` is its age, not a timestamp, because the clocks of nodes may differ."""

    instance: InstanceKey
    kind: FindingKind
    held: timedelta = timedelta()


@dataclass(frozen=True, slots=True)
class VoteChanges:
    """New or changed votes, and instances that are no longer analysed."""

    changed: tuple[PeerVote, ...] = ()
    ended: tuple[InstanceKey, ...] = ()


class Votes:
    """The current votes, and their changes since they were last sent."""

    def __init__(self) -> None:
        self._held: dict[InstanceKey, tuple[FindingKind, datetime]] = {}
        self._untold: set[InstanceKey] = set()

    def note(self, key: InstanceKey, kind: FindingKind, now: datetime) -> None:
        before = self._held.get(key)
        if before is None or before[0] is not kind:
            self._held[key] = (kind, now)
            self._untold.add(key)

    def drop(self, key: InstanceKey) -> None:
        if self._held.pop(key, None) is not None:
            self._untold.add(key)

    def since(self, key: InstanceKey) -> tuple[FindingKind, datetime] | None:
        """Return the vote on an instance, and its start time; None if the instance is not analysed."""
        return self._held.get(key)

    def everything(self, now: datetime) -> VoteChanges:
        return VoteChanges(tuple(self._peer_vote(key, now) for key in sorted(self._held)))

    def take_changes(self, now: datetime) -> VoteChanges | None:
        """Return the changes since the last call, or None."""
        if not self._untold:
            return None
        keys, self._untold = sorted(self._untold), set()
        there = tuple(self._peer_vote(key, now) for key in keys if key in self._held)
        return VoteChanges(there, tuple(key for key in keys if key not in self._held))

    def _peer_vote(self, key: InstanceKey, now: datetime) -> PeerVote:
        kind, since = self._held[key]
        return PeerVote(key, kind, max(timedelta(), now - since))


@dataclass(frozen=True, slots=True)
class AnalysisLimits:
    """The limits that rules compare with.

    Attributes:
        lag: A replica with a higher lag counts as lagging.
        locked_semi_sync: How long the binary log position must be unchanged before a lock counts as proven;
            None = `lag`.
        reduce: Healthy instances without replicas are not analysed.
        ignored_hosts: Regular expressions; instances whose host name matches one of them are never reported.
    """

    lag: timedelta = REASONABLE_LAG
    locked_semi_sync: timedelta | None = None
    enforce_exact_semi_sync_replicas: bool = False
    recover_read_only_primary: bool = False
    reduce: bool = True
    ignored_hosts: tuple[str, ...] = ()
    failure_timeout: timedelta = Policy().failure_timeout
    stall_timeout: timedelta = Policy().stall_timeout

    @property
    def standstill(self) -> timedelta:
        """How long a binary log position must be unchanged to count as stale."""
        return self.locked_semi_sync or self.lag

    def ignoring(self, key: InstanceKey) -> str | None:
        """Return the filter that matches a server, or None. Only a filter with a colon sees the port."""
        return next((pattern for pattern in self.ignored_hosts if matches_host(pattern, key, with_port=False)), None)


@dataclass(frozen=True, slots=True)
class Finding:
    """The finding for one instance, with the same fields as in `analysis.proto`.

    Attributes:
        primary: It has no source and is not a secondary of a replication group, regardless of `instance_type`.
        cluster_primary: The instance is the primary that its cluster is named after.
        replaced: Another server was promoted in place of the instance; only its replicas still need a recovery.
        may_still_run: It does not respond, but its host has not refused the connection either.
        rejection: The cause and the remedy if it rejects probes, for example with too many connections.
    """

    instance: InstanceKey
    kind: FindingKind
    cluster_id: str = ""
    cluster_alias: str = ""
    server_uuid: str = ""
    description: str = ""
    warnings: tuple[StructureWarning, ...] = ()
    instance_type: InstanceType = InstanceType.PRIMARY
    primary: bool = False
    cluster_primary: bool = False
    actionable: bool = False
    downtimed: bool = False
    replicas_downtimed: bool = False
    connection_test_time: datetime | None = None
    last_contact_time: datetime | None = None
    conclusive: bool = False
    sources: tuple[InstanceKey, ...] = ()
    counts: ReplicaCounts = field(default_factory=ReplicaCounts)
    replicas: tuple[InstanceKey, ...] = ()
    detect_time: datetime | None = None
    evidence_time: datetime | None = None
    severity: Severity = Severity.WARNING
    replaced: bool = False
    may_still_run: bool = False
    rejection: tuple[str, str] | None = None
    recent_changes: int = 0
    observation: Observation = field(default_factory=Observation)

    @property
    def skippable(self) -> bool:
        """Whether recovery ignores it because of a downtime."""
        return self.downtimed or self.replicas_downtimed

    @property
    def place(self) -> tuple[int, int, int, str, int]:
        """Sort key for lists: primaries, cluster primaries, instances with more replicas first; then host and port."""
        return (
            not self.primary,
            not self.cluster_primary,
            -self.counts.replicas,
            self.instance.host,
            self.instance.port,
        )


Reported = Finding | Notice
"""A finding of the decision table or a notice; both share one list, one stream and one message."""


@dataclass(frozen=True, slots=True)
class InstanceMemory:
    """Facts about one instance from earlier probes.

    Attributes:
        suspected_position: Its binary log position, if a lock is suspected.
        suspect_time: End of the probe that first returned this position.
    """

    instance: InstanceKey
    suspected_position: BinlogPosition | None = None
    suspect_time: datetime | None = None
    pseudo_gtid: bool = False


@dataclass(frozen=True, slots=True)
class FindingChanges:
    """Changes of findings. All findings and notices of an instance are sent together and replace the previous ones.

    Attributes:
        revision: Grows with every change.
        changed: All findings and notices of the instances with a change, in list order.
        ended: Instances that no longer have a finding or notice, by endpoint.
        clusters: The clusters whose conditions have changed.
    """

    revision: int
    changed: tuple[Reported, ...] = ()
    ended: tuple[InstanceKey, ...] = ()
    clusters: tuple[ClusterConditions, ...] = ()


def kind_to_proto(kind: FindingKind) -> analysis_pb2.FindingKind.ValueType:
    return analysis_pb2.FindingKind.Value(f"FINDING_KIND_{kind.name}")


@dataclass(frozen=True, slots=True)
class TopologyDelta:
    """Changes of a topology since the previous event."""

    changed_instances: tuple[Instance, ...] = ()
    removed_instances: tuple[InstanceKey, ...] = ()
    changed_clusters: tuple[Cluster, ...] = ()
    removed_cluster_ids: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PeerMessage:
    """A message from the analysis of another node.

    Attributes:
        changes: Its new and ended votes; the first message contains all votes.
        staleness: Age of its newest evidence; None if it has none.
    """

    node: str
    changes: VoteChanges
    staleness: timedelta | None


@dataclass(frozen=True, slots=True)
class TopologyProgress:
    """A keep-alive message: the topology has not changed.

    Attributes:
        staleness: Time since the end of the last probe of any instance; None if there was none.
    """

    staleness: timedelta | None = None
    updates: tuple[ReadingUpdate, ...] = ()
