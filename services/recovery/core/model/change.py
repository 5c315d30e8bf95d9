"""Values of topology changes: the request, the plan, its steps, its refusals."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from services.recovery.core.model.binary_logs import LogDisk
from services.recovery.core.model.step import Step
from services.shared.registry.policy import Policy
from services.shared.runtime.errors import DomainError
from services.shared.topology.key import InstanceKey


class ChangeKind(enum.Enum):
    """The kind of change; the names of `change.proto`."""

    RELOCATE = "relocate"
    RELOCATE_REPLICAS = "relocate_replicas"
    REPOINT = "repoint"
    MOVE_UP = "move_up"
    MAKE_CO_PRIMARY = "make_co_primary"
    TAKE_SIBLINGS = "take_siblings"
    TAKE_SOURCE = "take_source"
    REGROUP_REPLICAS = "regroup_replicas"
    DETACH = "detach"
    REATTACH = "reattach"
    START_REPLICATION = "start_replication"
    STOP_REPLICATION = "stop_replication"
    RESTART_REPLICATION = "restart_replication"
    RESET_REPLICA = "reset_replica"
    SKIP_TRANSACTION = "skip_transaction"
    CHANGE_DELAY = "change_delay"
    SET_READ_ONLY = "set_read_only"
    ENABLE_GTID = "enable_gtid"
    DISABLE_GTID = "disable_gtid"
    ENABLE_CLUSTER_GTID = "enable_cluster_gtid"
    INJECT_EMPTY = "inject_empty"
    SET_SEMI_SYNC = "set_semi_sync"
    PURGE_BINARY_LOGS = "purge_binary_logs"
    KILL_QUERY = "kill_query"
    DRAIN_CLIENTS = "drain_clients"
    CONFIGURE_SERVERS = "configure_servers"
    RELEASE_SERVER = "release_server"
    SET_PASSWORD = "set_password"  # noqa: S105


class ChangeRefusal(enum.Enum):
    """Why a change is not planned; the names are explained in `change.proto`."""

    UNREACHABLE = "unreachable"
    NOT_A_REPLICA = "not_a_replica"
    CHANNEL_NOT_NAMED = "channel_not_named"
    NOTHING_TO_DO = "nothing_to_do"
    SAME_INSTANCE = "same_instance"
    SOURCE_IS_DESCENDANT = "source_is_descendant"
    CANNOT_REPLICATE_FROM = "cannot_replicate_from"
    PURGED = "purged"
    ERRANT_GTID = "errant_gtid"
    POSITION_UNKNOWN = "position_unknown"
    NO_GTID = "no_gtid"
    GROUP_MEMBER = "group_member"
    SETTING_LOST = "setting_lost"
    NO_SOURCE_ABOVE = "no_source_above"
    NO_REPLICAS = "no_replicas"
    SOURCE_IS_REPLICA = "source_is_replica"
    WRITABLE = "writable"
    SECOND_WRITER = "second_writer"
    DETACHED = "detached"
    NOT_DETACHED = "not_detached"
    RUNNING = "running"
    NOT_FAILED = "not_failed"
    UNKNOWN_TRANSACTION = "unknown_transaction"
    UNSUPPORTED = "unsupported"
    TOO_MANY = "too_many"
    NOT_ERRANT = "not_errant"
    TOO_FEW_ACKNOWLEDGE = "too_few_acknowledge"
    LOG_NEEDED = "log_needed"
    UNKNOWN_LOG = "unknown_log"
    NO_SUCH_SESSION = "no_such_session"
    PROTECTED_SESSION = "protected_session"
    DELAYED = "delayed"
    NO_CREDENTIALS = "no_credentials"
    RELAY_LOG_NEEDED = "relay_log_needed"
    UNSAFE_WORKLOAD = "unsafe_workload"
    UNKNOWN_REPLICA = "unknown_replica"


@dataclass(frozen=True, slots=True)
class LeftOut:
    """An instance that is not changed although others are, with the reason."""

    instance: InstanceKey
    refusal: ChangeRefusal
    reason: str


@dataclass(frozen=True, slots=True)
class ServerFix:
    """Changes that a preflight asks for; fields as in `topology.proto`."""

    variables: Mapping[str, str] = field(default_factory=dict)
    channel_timers: bool = False
    super_read_only: bool = False


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    """A requested change. Each kind uses the fields of its request in `change.proto`, and ignores the other fields.

    Attributes:
        instance: The server to change. For RELOCATE_REPLICAS and REGROUP_REPLICAS, it is the source whose replicas
            move. For ENABLE_CLUSTER_GTID, it is the primary.
        read_only: For RELEASE_SERVER, True if the server must still start read-only.
        check_only: For PURGE_BINARY_LOGS, True if only the names and sizes of the logs are read for the plan.
        min_log_age: For PURGE_BINARY_LOGS, the age below which a log is marked as recent.
        retention: For PURGE_BINARY_LOGS, the policy that chooses the logs, or None for an operator's request.
        log_disk: For PURGE_BINARY_LOGS, the disk with the logs, or None if no agent reports it.
    """

    kind: ChangeKind
    instance: InstanceKey
    target: InstanceKey | None = None
    channel: str | None = None
    pattern: str = ""
    nicely: bool = False
    timeout: timedelta = timedelta(seconds=10)
    read_only: bool = True
    keep_open: bool = False
    delay: timedelta = timedelta()
    gtid_set: str = ""
    force: bool = False
    source_side: bool | None = None
    replica_side: bool | None = None
    oldest_log: str = ""
    min_log_age: timedelta | None = None
    retention: Policy | None = None
    log_disk: LogDisk | None = None
    connection_id: int = 0
    whole_session: bool = False
    observation_period: timedelta = timedelta(minutes=1)
    check_only: bool = False
    ignore_other_replicas: bool = False
    fixes: Mapping[InstanceKey, ServerFix] = field(default_factory=dict)
    expected_epoch: int | None = None
    request_id: str = ""
    owner: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """A planned change; fields as in `change.proto`."""

    kind: ChangeKind
    cluster_id: str
    instance: InstanceKey
    target: InstanceKey | None = None
    steps: tuple[Step, ...] = ()
    refusal: ChangeRefusal | None = None
    refusal_reason: str = ""
    left_out: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    owner: str = ""
    reason: str = ""
    closes_writes: bool | None = None
    given_up: tuple[InstanceKey, ...] = ()
    lost_protection: str = ""

    @property
    def is_goal_reached(self) -> bool:
        return self.refusal is ChangeRefusal.NOTHING_TO_DO and not self.left_out

    @property
    def lanes(self) -> tuple[tuple[Step, ...], ...]:
        """The steps of each lane; lanes run in parallel and fail independently."""
        numbers = dict.fromkeys(step.lane for step in self.steps)
        return tuple(tuple(step for step in self.steps if step.lane == number) for number in numbers)


class Refused(Exception):
    """A planner refuses the request; raised only within planners, which return it as a refused plan."""

    def __init__(self, refusal: ChangeRefusal, reason: str) -> None:
        super().__init__(reason)
        self.refusal = refusal
        self.reason = reason


@dataclass
class ChangeRefused(DomainError):
    """The planner refused a change.

    Attributes:
        refusal: Name of the `ChangeRefusal`.
    """

    refusal: str
    instance: str
    reason: str

    def __str__(self) -> str:
        return self.reason


@dataclass
class NothingToChange(ChangeRefused):
    """The goal of a change is reached already. For a client, that is a success."""

    plan: ChangePlan
