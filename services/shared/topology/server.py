"""What a server reports about itself: flavor, settings, semi-synchronous replication, GTIDs, group, grey failures.

Unknown values are `None` or empty, never zero: a value that was not read must not count as good.
"""

import enum
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import Value

FLUSHING_AT_COMMIT: Final = (1, 3)
"""The durable values of `innodb_flush_log_at_trx_commit`. MariaDB's 3 flushes once more than 1."""


def is_flushing_each_commit(flush_log_at_commit: int | None, sync_binlog: int | None, *, logs: bool = True) -> bool:
    """Return whether these settings keep every commit through a power cut. A value that was not read does not.

    Args:
        logs: The commits go to a binary log. Crash recovery then rolls back a transaction that this log has lost.
    """
    return flush_log_at_commit in FLUSHING_AT_COMMIT and (sync_binlog == 1 or not logs)


class Flavor(enum.Enum):
    """Family of a server; GTID sets of different flavors cannot be compared."""

    MYSQL = "mysql"
    MARIADB = "mariadb"


class SemiSync(Value, frozen=True):
    """Semi-synchronous replication as reported by the server; None = not read, or the plugin is not installed."""

    source_enabled: bool | None = None
    source_status: bool | None = None
    wait_for_replica_count: int | None = None
    clients: int | None = None
    timeout: timedelta | None = None
    replica_enabled: bool | None = None
    replica_status: bool | None = None
    priority: int | None = None
    read_time: datetime | None = None
    wait_point: str = ""
    unacknowledged_count: int | None = None
    waits_without_replicas: bool | None = None
    """False: commits are acknowledged at once when too few replicas are connected, whatever the timeout is."""
    wait_start_time: datetime | None = None
    """No commit that waited at this reading, or waits later, began to wait before this time."""
    committed_position: BinlogPosition | None = None
    """MariaDB: the end of the last commit that no longer waits. Its GTID position also has the waiting commits."""

    @property
    def acknowledgement_count(self) -> int | None:
        """The number of replicas that acknowledge each commit now; 0 = it is asynchronous, None = unknown."""
        if not self.source_enabled or self.source_status is False:
            return 0
        if self.source_status is None or self.clients is None:
            return None
        return 0 if self.lacks_replicas else self.wait_count

    @property
    def lacks_replicas(self) -> bool:
        """Whether commits may be waiting, because fewer replicas are connected than have to acknowledge them."""
        return bool(self.source_enabled) and (self.clients or 0) < self.wait_count

    @property
    def wait_count(self) -> int:
        """The number of replicas that a commit waits for while the source side is enabled; 1 unless it reports more."""
        return self.wait_for_replica_count or 1

    @property
    def is_active(self) -> bool:
        """Whether the source side is enabled, and known not to have fallen back to asynchronous replication."""
        return bool(self.source_enabled and self.source_status)

    @property
    def blocks_commits(self) -> bool:
        """Whether it lacks replicas, and is known to wait for them."""
        return self.lacks_replicas and self.is_active

    @property
    def may_block_commits(self) -> bool:
        """Whether it lacks replicas, and is not known to have stopped waiting for them."""
        return self.lacks_replicas and self.source_status is not False


@dataclass(frozen=True, slots=True)
class MariadbGtidState:
    """Additional GTID state of MariaDB; the fields are those of `topology.proto`."""

    replica_position: str = ""
    binlog_state: str = ""


@dataclass(frozen=True, slots=True)
class IdleEvent:
    """A scheduled event that does not run on this server.

    Attributes:
        definer: `user@host`.
        by_replication: Disabled because it was replicated from a source, where it may run; False: it was disabled by an
            operator.
    """

    database: str
    name: str
    definer: str
    by_replication: bool


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """Settings that affect the safety of a server; None or empty = not supported. Fields as in `topology.proto`."""

    binlog_row_image: str = ""
    sync_binlog: int | None = None
    flush_log_at_commit: int | None = None
    binlog_expire: timedelta | None = None
    binlog_encryption: bool | None = None
    binlog_transaction_compression: bool | None = None
    report_host: str = ""
    report_port: int | None = None
    port: int | None = None
    replica_net_timeout: timedelta | None = None
    parallel_workers: int | None = None
    preserve_commit_order: bool | None = None
    max_connections: int | None = None
    offline_mode: bool | None = None
    enforce_gtid_consistency: str = ""
    idle_events: tuple[IdleEvent, ...] = ()
    startup_options: tuple[str, ...] = ()
    gtid_domain_id: int | None = None
    storage_features: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()
    max_binlog_size: int | None = None


class GroupMemberState(enum.Enum):
    """State of a member according to its group; only `ONLINE` counts as participating."""

    UNKNOWN = "unknown"
    ONLINE = "online"
    RECOVERING = "recovering"
    OFFLINE = "offline"
    ERROR = "error"
    UNREACHABLE = "unreachable"


class GroupMemberRole(enum.Enum):
    """Role of a member of a replication group."""

    UNKNOWN = "unknown"
    PRIMARY = "primary"
    SECONDARY = "secondary"


@dataclass(frozen=True, slots=True)
class GroupMember:
    """One member as seen by a member of the group."""

    key: InstanceKey
    server_uuid: str = ""
    state: GroupMemberState = GroupMemberState.UNKNOWN
    role: GroupMemberRole = GroupMemberRole.UNKNOWN
    version: str = ""


@dataclass(frozen=True, slots=True)
class GroupState:
    """A replication group as seen by one of its members. The fields are those of `topology.proto`."""

    name: str
    single_primary: bool | None = None
    state: GroupMemberState = GroupMemberState.UNKNOWN
    role: GroupMemberRole = GroupMemberRole.UNKNOWN
    view_id: str = ""
    members: tuple[GroupMember, ...] = ()

    @property
    def is_wsrep(self) -> bool:
        """Whether this is a Galera cluster: its members know each other by address only, not by server UUID."""
        return self.single_primary is False and not any(member.server_uuid for member in self.members)

    @property
    def can_commit(self) -> bool:
        """Whether this member is in contact with the majority of its group: otherwise its commits wait, or fail.

        Such a member is still writable according to `read_only`, and still reports the primary of before.
        """
        if self.is_wsrep:
            return self.state is not GroupMemberState.ERROR
        unreachable = sum(member.state is GroupMemberState.UNREACHABLE for member in self.members)
        return not unreachable or 2 * unreachable < len(self.members)


class WaitCause(enum.Enum):
    """Why the commits of a server wait; the value of each is explained in `topology.proto`."""

    UNKNOWN = "unknown"
    STORAGE = "storage"
    DISK_FULL = "disk_full"
    SEMI_SYNC = "semi_sync"
    LOCK = "lock"
    BUSY = "busy"

    @property
    def is_failure(self) -> bool:
        """Whether the server itself has failed, so that another one would do better."""
        return self in (WaitCause.STORAGE, WaitCause.DISK_FULL)

    @property
    def text(self) -> str:
        return {
            WaitCause.STORAGE: "its disk is frozen or full, and completes no write",
            WaitCause.DISK_FULL: "its disk is full",
            WaitCause.SEMI_SYNC: "no replica acknowledges",
            WaitCause.LOCK: "a session holds or requests a lock, as a backup or an ALTER TABLE does",
            WaitCause.BUSY: "a large transaction is being committed, or its disk is overloaded",
        }.get(self, "the cause is not known")


@dataclass(frozen=True, slots=True)
class BlockingSession:
    """The session that commits wait for. The fields are those of `topology.proto`."""

    connection_id: int
    user: str
    begin_time: datetime


@dataclass(frozen=True, slots=True)
class CommitWait:
    """Sessions wait to commit, and the position of the server does not advance."""

    begin_time: datetime
    cause: WaitCause = WaitCause.UNKNOWN
    blocker: BlockingSession | None = None
    has_queue: bool = False

    @property
    def stops_writes(self) -> bool:
        """False if a single session waits without a known cause, because it may only be slow."""
        return self.cause is not WaitCause.UNKNOWN or self.has_queue


class WriteProbeState(enum.Enum):
    """Result of the last write probe of a primary; `READ_ONLY` is not a failure: the instance is not a primary."""

    UNKNOWN = "unknown"
    OK = "ok"
    SLOW = "slow"
    BLOCKED = "blocked"
    DISK_FULL = "disk_full"
    READ_ONLY_FILE_SYSTEM = "read_only_file_system"
    READ_ONLY = "read_only"
    FAILED = "failed"


FAILED_WRITES = frozenset(
    {WriteProbeState.BLOCKED, WriteProbeState.DISK_FULL, WriteProbeState.READ_ONLY_FILE_SYSTEM, WriteProbeState.FAILED}
)


@dataclass(frozen=True, slots=True)
class GreyState:
    """How well a responding instance does its work. The fields are those of `topology.proto`."""

    write_state: WriteProbeState = WriteProbeState.UNKNOWN
    error_number: int = 0
    last_write_time: datetime | None = None
    write_latency: timedelta | None = None
    recent_latency: timedelta | None = None
    baseline_latency: timedelta | None = None
    saturated: bool | None = None
