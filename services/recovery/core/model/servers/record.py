"""The record of a cluster, as consensus stores it: its primary, its members with their roles, and its pause.

The record is primacy's memory of a cluster, shared by all nodes. It holds the facts that a probe cannot show, or that a
restart erases. A *note* is a changed `MemberRecord` that recovery writes to the record. A mysqld *process* is
identified by its start time in Unix seconds, so a different value means that the server has restarted.
"""

import enum
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from services.recovery.core.model.plan import AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.step import RecoveryKind
from services.shared.group.record import Closure, Drain, Pause, SavedFlushing, ServerEffect, unix_ms_of
from services.shared.topology.channel import Upstream
from services.shared.topology.drift import Cause, Drift, handling_of, merged
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import UNUSABLE, Role
from services.shared.topology.snapshot import TopologySnapshot


class StopCause(enum.Enum):
    """Why the replication of a member has stopped. A restart erases the evidence, so the record keeps the cause."""

    RESTART = "restart"
    """Replication ran until a restart, and was not started again. The server has kept its data, and uses GTIDs."""
    TRANSIENT_ERROR = "passing_error"
    """The IO thread ran out of connection attempts, or the applier hit a lock wait timeout or deadlock."""
    STOPPING = "stopping"
    """A topology change has failed because its `STOP REPLICA` did not end in time. The server still completes it."""
    FAILED_CHANGE = "failed_change"
    """The server has completed that stop, or the stop of an IO thread that another recovery could not wait for."""
    CONFLICT = "conflict"
    """The applier has stopped at a data conflict, such as a duplicate key, and has not run since."""
    OPERATOR = "operator"
    """An operator keeps the replica from applying further transactions: see `stops.is_held_back`."""
    BACKUP = "backup"
    """Only the SQL thread was stopped, as backup tools do. It stays stopped unless a failover needs this replica."""
    PERMANENT = "lasting"
    """No channel, any other error, an operator's stop of only the IO thread, or an unknown cause."""


TRANSIENT_CAUSES: Final = (StopCause.RESTART, StopCause.TRANSIENT_ERROR, StopCause.FAILED_CHANGE)


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A server in the record of a cluster, identified by its UUID.

    Attributes:
        process: The process in which the member was last confirmed read-only (for the primary: writable), or 0.
        failures: The number of consecutive failed procedures of `failed_kind` for this member.
        next_try_time: The earliest start of the next automatic procedure of that kind, in whole milliseconds.
        position: A GTID set or position that the member is known to have had, or "". For a replaced primary, see
            `ClusterRecord.inherited`.
        acknowledged: For a replaced primary, the transactions that it may have acknowledged to clients, according to
            the failover. None means unknown.
        errant: The member's errant transactions, as its last fence classified them. Consensus removes this field and
            `acknowledged` when the member becomes the primary or a replica.
        subcluster: The member's subcluster, if the cluster has a standby. In a note, "" means unchanged.
        owes_writes: True if the primary has a pending rollback: a recovery has demoted or blocked it, and has neither
            replaced it nor rolled back. It is also set when an operator ends a write freeze.
        drift: Why the member may have other rows than its GTIDs imply. The primary's drift moves to all other members.
        stop_cause: Why replication has stopped, or None if it was running at the last reading.
        last_process: The previous value of `process`, while that is 0. The record already accounts for the transactions
            that were lost up to that process.
        rewind_id: The ID of the recovery that has ordered a rewind, or "". Consensus removes it like `errant`.
        has_privileged_clients: True if clients have written despite `read_only`, and no rebuild has followed.
        saved_flushing: The flush settings to restore, or None if they are not relaxed; see `promotion/backlog.py`.
        discarded: The GTID set that the last rewind or rebuild has removed; see `repair/discarded_gtids.py`.
        fenced_process: The process in which the member was last fenced, or 0. Consensus removes it like `errant`.
        skip_trace: The last `Instance.skip_trace` that `drift` accounts for; see `skips.py`.
        server_id: The server ID of a MariaDB member whose UUID may be derived from another endpoint, otherwise 0. It
            lets every node recognize the member at its current endpoint.
        is_given_up: True if a purge has deleted binary logs that the member needs, and it has not replicated since.
        starts_read_only: True if there is evidence that a MariaDB member will start read-only; see `starts.py`.
        writable_process: The process of its last observed start if that was writable, or 0.
    """

    server_uuid: str
    endpoint: InstanceKey
    role: Role
    process: int = 0
    failures: int = 0
    next_try_time: datetime | None = None
    position: str = ""
    failed_kind: RecoveryKind | None = None
    acknowledged: AcknowledgedTransactions | None = None
    errant: ExtraTransactions | None = None
    subcluster: str = ""
    owes_writes: bool = False
    drift: tuple[Drift, ...] = ()
    stop_cause: StopCause | None = None
    last_process: int = 0
    rewind_id: str = ""
    has_privileged_clients: bool = False
    discarded: str = ""
    fenced_process: int = 0
    saved_flushing: SavedFlushing | None = None
    skip_trace: str = ""
    server_id: int = 0
    is_given_up: bool = False
    starts_read_only: bool = False
    writable_process: int = 0

    def __post_init__(self) -> None:
        causes = [drift.cause for drift in self.drift if drift.cause is not Cause.UNKNOWN]
        assert len(causes) == len(set(causes)), "drift has one entry for each cause"

    @property
    def has_unacknowledged_surplus(self) -> bool:
        """Whether the member has diverged only by transactions that no client saw committed, as of its last fence."""
        is_proven = self.errant is not None and self.errant.harmless and bool(self.errant.never_acknowledged)
        return is_proven and self.needs_rebuild and not handling_of(self.drift).needs_backup

    @property
    def was_seen_read_only(self) -> bool:
        """Whether a process of this replica has ever been confirmed."""
        return bool(self.process or self.last_process)

    @property
    def needs_rebuild(self) -> bool:
        return self.role in UNUSABLE

    def has_other_uuid_in_discovery(self, server: Instance) -> bool:
        """Return whether a MariaDB server at the member's endpoint is the member, but has another UUID in discovery.

        Discovery derives a UUID from the server's main endpoint until it has received the record.
        """
        if not server.traits.lacks_server_uuid or server.server_uuid in ("", self.server_uuid):
            return False
        derived_uuid = mariadb_server_uuid(self.endpoint, server.server_id)
        # The server is the member if the recorded UUID derives from this endpoint and its server ID, or if the record
        # stores a server ID (not 0) and that ID matches.
        return derived_uuid == self.server_uuid or 0 != self.server_id == server.server_id

    def without_confirmed_process(self) -> MemberRecord:
        """Return this record without a confirmed process, so that the member is not classified as restarted."""
        return replace(self, process=0, last_process=self.process or self.last_process)

    def with_drift(self, *drifts: Drift) -> MemberRecord:
        return replace(self, drift=merged(*self.drift, *drifts)) if drifts else self

    def without_drift(self, cause: Cause) -> MemberRecord:
        return replace(self, drift=tuple(drift for drift in self.drift if drift.cause is not cause))

    def with_data_of_primary(self) -> MemberRecord:
        """Return this record without drift and conflict, as after a rebuild or a comparison that found equal rows."""
        return replace(self.without_conflict(), drift=())

    def without_conflict(self) -> MemberRecord:
        """Return this record with the stop cause `CONFLICT` replaced by `PERMANENT`.

        Call this once it is known whether the transaction is retried or skipped, so that a running applier is no longer
        taken as a sign of a skip.
        """
        return replace(self, stop_cause=StopCause.PERMANENT) if self.stop_cause is StopCause.CONFLICT else self

    def without_back_off(self) -> MemberRecord:
        return replace(self, failed_kind=None, failures=0, next_try_time=None)


@dataclass(frozen=True, slots=True)
class ReplacedPrimary:
    """A server that used to be the primary of a cluster."""

    endpoint: InstanceKey
    server_uuid: str
    epoch: int


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The record of a cluster: its primary and its members; fields as in `Primary` and `ClusterRecord` of the protos.

    Attributes:
        log_index: The index of the Raft log entry, or 0 if unknown. A larger index is newer, across all clusters.
        version: Increases with every change of the primary, the members, the pause or the partner.
        members: All members including the primary, sorted by endpoint.
        partner: The UUID of the declared co-primary, or "". If it is promoted, the old primary becomes the partner.
        forgotten: The UUIDs of the servers that an operator has removed. A note makes such a server a member again.
        merged_into: If this cluster has become a standby of another cluster, the ID of that cluster; otherwise "".
        closure: The write freeze, if an operator has set one.
        degrade_time: If the cluster is degraded, since when the primary may have acknowledged writes that no replica
            has.
    """

    cluster_id: str
    alias: str
    endpoint: InstanceKey
    server_uuid: str
    epoch: int
    former: tuple[ReplacedPrimary, ...] = ()
    log_index: int = 0
    publish_time: datetime | None = None
    recovery_id: str = ""
    version: int = 0
    members: tuple[MemberRecord, ...] = ()
    pause: Pause | None = None
    partner: str = ""
    forgotten: frozenset[str] = frozenset()
    drain: Drain | None = None
    upstreams: tuple[Upstream, ...] = ()
    planned_work: PlannedWork = field(default_factory=PlannedWork)
    effects: tuple[ServerEffect, ...] = ()
    merged_into: str = ""
    closure: Closure | None = None
    degrade_time: datetime | None = None

    def member(self, server_uuid: str) -> MemberRecord | None:
        return next((member for member in self.members if member.server_uuid == server_uuid), None)

    def member_at(self, snapshot: TopologySnapshot, endpoint: InstanceKey) -> MemberRecord | None:
        """Return the member at an endpoint, or None.

        The primary wins if it is recorded there. Next comes the member that responds there, then any recorded member.
        """
        recorded_members = (member for member in self.members if snapshot.known_as(member.endpoint) == endpoint)
        recorded_member = min(recorded_members, key=lambda member: member.role is not Role.PRIMARY, default=None)
        if recorded_member is not None and recorded_member.role is Role.PRIMARY:
            return recorded_member
        return self.member(snapshot.uuid_of(endpoint)) or recorded_member

    @property
    def is_forgotten(self) -> bool:
        """Whether an operator has forgotten the whole cluster or made it a standby; it counts as not published."""
        return bool(self.merged_into) or (self.server_uuid in self.forgotten and not self.members)

    @property
    def subclusters(self) -> list[str]:
        """The sorted names of the cluster's subclusters. The list is empty if the cluster has no standby."""
        return sorted({member.subcluster for member in self.members} - {""})

    @property
    def active_subcluster(self) -> str:
        """The subcluster that has the primary. Every other subcluster is a standby."""
        return next((member.subcluster for member in self.members if member.server_uuid == self.server_uuid), "")

    @property
    def standbys(self) -> list[str]:
        return [name for name in self.subclusters if name != self.active_subcluster]

    def is_paused(self, now: datetime) -> bool:
        return self.pause is not None and self.pause.is_active(unix_ms_of(now))

    @property
    def inherited(self) -> dict[InstanceKey, str]:
        """For each replaced primary, which of its transactions its successor had at the promotion.

        For MariaDB, that is the whole `gtid_binlog_state` of the successor.
        """
        replaced = (member for member in self.members if member.server_uuid != self.server_uuid and member.position)
        return {member.endpoint: member.position for member in replaced}

    @property
    def former_uuids(self) -> set[str]:
        """The server UUIDs of the other servers that were the primary before."""
        return {former.server_uuid for former in self.former} - {"", self.server_uuid}


@dataclass(frozen=True, slots=True)
class RecordUpdate:
    """An operator's change of a cluster record; fields as in `UpdateClusterRequest`. None means unchanged."""

    notes: tuple[MemberRecord, ...] = ()
    forgotten: tuple[str, ...] = ()
    pause: Pause | None = None
    resume: bool = False
    partner: str | None = None
    upstreams: tuple[Upstream, ...] | None = None
    planned_work: PlannedWork | None = None
    merged_cluster_id: str = ""
