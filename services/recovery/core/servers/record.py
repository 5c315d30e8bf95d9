"""The record of a cluster, as consensus stores it: its primary, its members with their roles, and its pause."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from services.recovery.core.model.plan import AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.channel import Upstream
from services.shared.topology.drift import Cause, Drift, handling_of, merged
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import FLUSHING_AT_COMMIT, Flavor
from services.shared.topology.snapshot import TopologySnapshot

MAX_POSITION: Final = 16_000
"""The most characters that consensus stores of a position in the record of a cluster."""


class StopCause(enum.Enum):
    """Why the replication of a member has stopped. A restart erases the evidence, so the record keeps the cause."""

    RESTART = "restart"
    """Replication ran until a restart, and was not started again. The server has kept its data, and uses GTIDs."""
    PASSING_ERROR = "passing_error"
    """Transient: the IO thread ran out of connection attempts, or the applier hit a lock wait timeout or deadlock."""
    CONFLICT = "conflict"
    """The applier has stopped at a data conflict, such as a duplicate key, and has not run since."""
    OPERATOR = "operator"
    """An operator keeps the replica from applying further transactions: see `stops.is_held_back`."""
    BACKUP = "backup"
    """Only the SQL thread was stopped, as backup tools do. It stays stopped unless a failover needs this replica."""
    LASTING = "lasting"
    """A permanent stop: no channel, any other error, an operator's stop of only the IO thread, or an unknown cause."""


TRANSIENT_CAUSES: Final = (StopCause.RESTART, StopCause.PASSING_ERROR)


@dataclass(frozen=True, slots=True)
class SavedFlushing:
    """The flush settings that a mysqld process had before a failover relaxed them; fields as in `cluster.proto`."""

    process: int
    sync_binlog: int
    flush_log: int
    relay_log_purge: bool

    @property
    def syncs_commits(self) -> bool:
        """Whether commits wait for the disk."""
        return self.sync_binlog > 0 or self.flush_log in FLUSHING_AT_COMMIT


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A server in the record of a cluster, identified by its UUID.

    Attributes:
        process: Start, in Unix seconds, of the mysqld process in which it was last confirmed read-only (the primary:
            writable); 0 = not confirmed.
        failures: Number of consecutive failed procedures of `failed_kind` for this member.
        next_try_time: No automatic procedure of that kind starts earlier; stored in whole milliseconds.
        position: A GTID set or position that it is known to have had; of a replaced primary, its entry of
            `ClusterRecord.inherited`. Empty = not known.
        acknowledged: The transactions that the member may have acknowledged to clients as the primary, according to the
            failover that replaced it; None = not known.
        errant: The classification of its errant transactions, by its last fence. Consensus removes both when the
            member becomes the primary or a replica.
        subcluster: Its part of a cluster with a standby; empty = there is none, or in a note: unchanged.
        owes_writes: The primary has a pending rollback: a recovery has demoted or blocked it, and has neither replaced
            it nor rolled back. Also set when an operator ends a write freeze.
        drift: Why the member may have other rows than its GTIDs imply. The primary's drift moves to all other members.
        stop_cause: None = its replication was running when it was last read.
        last_process: While `process` is 0, its last other value. The record already accounts for transactions that were
            lost up to that process.
        rewind_id: The recovery that has ordered its rewind; empty = none. Consensus removes it like `errant`.
        has_privileged_clients: Clients have written to it despite `read_only`, and it has not been rebuilt since.
        saved_flushing: The settings to restore, see `procedures/backlog.py`; None = its flushing is not relaxed.
        discarded: The GTID set that its last rewind or rebuild has removed; see `procedures/discarded_gtids.py`.
        fenced_process: The process in which it was last fenced; 0 = none. Consensus removes it like `errant`.
        skip_trace: The last `Instance.skip_trace` that `drift` accounts for; see `skips.py`.
        server_id: That of a MariaDB member whose UUID may be derived from another endpoint than its present one, so
            that every node recognizes it there; else 0.
        is_given_up: A purge has deleted binary logs that it needs, and it has not replicated since.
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

    def __post_init__(self) -> None:
        causes = [drift.cause for drift in self.drift if drift.cause is not Cause.UNKNOWN]
        assert len(causes) == len(set(causes)), "drift has one entry for each cause"

    @property
    def has_unacknowledged_surplus(self) -> bool:
        """Whether the member has diverged only by transactions that no client saw committed, as of its last fence."""
        is_proven = self.errant is not None and self.errant.harmless and bool(self.errant.never_acknowledged)
        return is_proven and self.needs_rebuild and not handling_of(self.drift).needs_backup

    @property
    def needs_rebuild(self) -> bool:
        return self.role in (Role.DIVERGED, Role.COPYING)

    def is_known_otherwise(self, server: Instance) -> bool:
        """Return whether a MariaDB server at the member's endpoint is the member, but has another UUID in discovery.

        Discovery derives a UUID from the server's main endpoint until it has received the record.
        """
        if server.flavor is not Flavor.MARIADB or server.server_uuid in ("", self.server_uuid):
            return False
        derived = mariadb_server_uuid(self.endpoint, server.server_id)
        return derived == self.server_uuid or 0 != self.server_id == server.server_id

    def unconfirmed(self) -> MemberRecord:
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
        """Return this record with the stop cause `CONFLICT` replaced by `LASTING`.

        For use once it is known whether the transaction is retried or skipped, so that a running applier is no longer
        taken as a sign of a skip.
        """
        return replace(self, stop_cause=StopCause.LASTING) if self.stop_cause is StopCause.CONFLICT else self

    def without_back_off(self) -> MemberRecord:
        return replace(self, failed_kind=None, failures=0, next_try_time=None)


class EffectKind(enum.Enum):
    """An effect of a step that is recorded because probes would show it too late; described in `cluster.proto`."""

    ACKNOWLEDGES = "acknowledges"
    REASSIGNED = "reassigned"
    WAIT_IN_DOUBT = "wait_in_doubt"
    DEGRADED = "degraded"
    IN_SYNC = "in_sync"


@dataclass(frozen=True, slots=True)
class ServerEffect:
    """The last effect of one kind on a server; `version` is the first one of the cluster's record that had it."""

    endpoint: InstanceKey
    kind: EffectKind | None
    version: int
    write_time: datetime


@dataclass(frozen=True, slots=True)
class Pause:
    """An operator has paused a cluster; `end_time` None = until it is resumed. An expired pause stays in the record."""

    owner: str
    reason: str
    end_time: datetime | None

    def is_active(self, now: datetime) -> bool:
        return self.end_time is None or now < self.end_time


@dataclass(frozen=True, slots=True)
class Closure:
    """A write freeze, set by an operator: the primary of the cluster stays read-only, whichever server that is."""

    owner: str
    reason: str
    begin_time: datetime

    def __str__(self) -> str:
        return f"writes are closed by {self.owner}" + (f" ({self.reason})" if self.reason else "")


@dataclass(frozen=True, slots=True)
class ReplacedPrimary:
    """A server that used to be the primary of a cluster."""

    endpoint: InstanceKey
    server_uuid: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Drain:
    """A switchover asks clients to wait, at most until `end_time` on the clock of the leader that began it."""

    log_index: int
    end_time: datetime


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The record of a cluster: its primary and its members; fields as in `Primary` and `ClusterRecord` of the protos.

    Attributes:
        log_index: Log index of the entry: larger is newer, across all clusters; 0 = not known.
        version: Increases with every change of the primary, the members, the pause or the partner.
        members: Including the primary, by endpoint.
        partner: Server UUID of the declared co-primary; empty = none. Its promotion makes the old primary the partner.
        forgotten: Server UUIDs whose membership an operator has ended. A note makes such a server a member again.
        merged_into: The cluster of which this one has become a standby; empty = none.
        closure: The write freeze; None = there is none.
        degrade_time: Since when the primary may have acknowledged writes that no replica has; None = not degraded.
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
        """Return the member that responds at an endpoint, else the one that is recorded there; the primary first."""
        recorded = (member for member in self.members if snapshot.known_as(member.endpoint) == endpoint)
        at_address = min(recorded, key=lambda member: member.role is not Role.PRIMARY, default=None)
        if at_address is not None and at_address.role is Role.PRIMARY:
            return at_address
        return self.member(snapshot.uuid_of(endpoint)) or at_address

    @property
    def is_forgotten(self) -> bool:
        """Whether an operator has forgotten the whole cluster or made it a standby; it counts as not published."""
        return bool(self.merged_into) or (self.server_uuid in self.forgotten and not self.members)

    @property
    def subclusters(self) -> list[str]:
        """The sorted names of the cluster's subclusters; empty: the cluster has no standby."""
        return sorted({member.subcluster for member in self.members} - {""})

    @property
    def active_subcluster(self) -> str:
        """The subcluster that has the primary. Every other one is a standby."""
        return next((member.subcluster for member in self.members if member.server_uuid == self.server_uuid), "")

    @property
    def standbys(self) -> list[str]:
        return [name for name in self.subclusters if name != self.active_subcluster]

    def is_paused(self, now: datetime) -> bool:
        return self.pause is not None and self.pause.is_active(now)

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
    """What an operator changes in the record of a cluster; fields as in `UpdateClusterRequest`, None = unchanged."""

    notes: tuple[MemberRecord, ...] = ()
    forgotten: tuple[str, ...] = ()
    pause: Pause | None = None
    resume: bool = False
    partner: str | None = None
    upstreams: tuple[Upstream, ...] | None = None
    planned_work: PlannedWork | None = None
    merged_cluster_id: str = ""
