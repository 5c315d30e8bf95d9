"""Commands of the state machine, and their encoding in the log: MessagePack with a tag and a version.

The encoding is deterministic (sorted keys), so that equal commands have equal bytes. Protobuf messages, such as the
steps of a recovery, are stored as they are; in JSON they would be base64, a third longer. A member that does not know
the tag or a field of a command must stop before it applies the entry (A3).

Times are Unix milliseconds, durations milliseconds. Durations are relative to the time of their entry, so that a
repeated request has the same content.
"""

from enum import IntEnum
from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Struct, UnsetType

from services.consensus.core.raft.model import Configuration, Entry, EntryKind, decode_configuration
from services.consensus.core.state.added_fields import used_fields, without_unused_fields
from services.shared.group.record import Closure, EffectKind, Pause, SavedFlushing
from services.shared.group_version import GroupVersion
from services.shared.topology.role import Role


class LogCommand(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="command"):
    """An immutable command, encoded under an explicit tag that never changes.

    Commands and all other values that are created for each entry are msgspec structs, not dataclasses: creating one
    takes a sixth of the time, and msgspec encodes them for the log.

    Attributes:
        version: Group version that introduced this command. For later fields, see `added_fields`.
    """

    version: Literal[1, 2] = 1


class AuditRecord(Struct, frozen=True):
    """One call: its id begins with the time, see `first_id`; `refused` is 1 if the caller lacked a role."""

    audit_id: str
    refused: int
    data: bytes


class AddAuditRecords(LogCommand, frozen=True, tag="add_audit_records"):
    """Add records, and delete those that are older than `keep_ms`. Existing records are not added again."""

    records: tuple[AuditRecord, ...]
    keep_ms: int


class IncidentWrite(Struct, frozen=True):
    """An encoded incident. Ids sort by the time at which incidents began."""

    incident_id: str
    is_open: bool
    data: bytes


class StoreIncidents(LogCommand, frozen=True, kw_only=True, tag="store_incidents"):
    """Store incidents, unless the entry is of a later `term`: the new leader has continued them."""

    term: int
    incidents: tuple[IncidentWrite, ...]
    version: Literal[5] = 5  # type: ignore[assignment]  # The older commands keep their stored type.


class Origin(Struct, frozen=True):
    """Origin of a write; a repeated request id returns the first response without effect."""

    request_id: str = ""
    owner: str = ""
    reason: str = ""


class RaiseGroupVersion(LogCommand, frozen=True, tag="raise_group_version"):
    """Activate a newer group version; the leader has checked that every voter supports it."""

    group_version: int


class ItemMask(Struct, frozen=True):
    """The parts of a stored item that a write changes.

    Attributes:
        numbers: Field numbers of the item's message; the other fields are kept.
        lifetime: The write also decides when the item ends.
        may_create: The write has everything that a new item needs.
    """

    numbers: tuple[int, ...]
    lifetime: bool
    may_create: bool


class PutItem(LogCommand, frozen=True, tag="put_item"):
    """Write an item, in place of the one with the same kind and key.

    Attributes:
        kind: Field of `RegistryItem`, such as `downtime`.
        key: Identifies the item among those of its kind.
        data: The encoded message, without the fields in `Item.FROM_LOG`.
        begin_ms: None = now.
        end_ms: None = `duration_ms` after the start.
        duration_ms: None = the item has no end.
        mask: What changes; unset = the whole item.
        expected_index: Log index that must have written the stored item, 0 = there must be none; unset = any.
    """

    origin: Origin
    kind: str
    key: str
    data: bytes
    begin_ms: int | None = None
    end_ms: int | None = None
    duration_ms: int | None = None
    mask: ItemMask | UnsetType = UNSET
    expected_index: int | UnsetType = UNSET


class RemoveItem(LogCommand, frozen=True, tag="remove_item"):
    """Delete an item.

    Attributes:
        expected_index: As in `PutItem`.
    """

    origin: Origin
    kind: str
    key: str
    expected_index: int | UnsetType = UNSET


class EndDue(LogCommand, frozen=True, tag="end_due"):
    """Delete expired items. Every entry does so; the leader proposes this one if there is no other."""


RegistryCommand = PutItem | RemoveItem


class UnknownCommand(Exception):
    """A log entry has no command that this version knows (A3)."""


class Phase(IntEnum):
    """Phase of a recovery step; the numbers are those of the proto enum."""

    INTENT = 1
    DONE = 2
    FAILED = 3
    UNKNOWN = 4


class GrantLease(LogCommand, frozen=True, tag="grant_lease"):
    """Grant a lease to a session on a member's node (F1)."""

    name: str
    member_id: int
    session_id: str


class ReleaseLease(LogCommand, frozen=True, tag="release_lease"):
    """Release a lease."""

    name: str
    session_id: str
    fencing_token: int


class ExpireLease(LogCommand, frozen=True, tag="expire_lease"):
    """End the lease of an expired session (F3); no effect if there is a newer grant."""

    name: str
    fencing_token: int


class StepWrite(Struct, frozen=True):
    """One step as written by a command.

    Attributes:
        hold_ms: Longest time its statement may run; None = it ends before the lease does (F5).
        instance: `host:port` that the step changes; empty = none or unknown.
    """

    number: int
    phase: int
    hold_ms: int | None
    data: bytes
    instance: str = ""
    effects: tuple[EffectKind, ...] = ()


class StoredDrift(Struct, frozen=True, array_like=True):
    """One cause of the data drift of a member, by its number in `topology.proto`, which may be of a later release."""

    cause: int
    gtid_set: str | None = None


class ClusterMember(Struct, frozen=True, array_like=True):
    """A server in the record of a cluster, or a note that replaces it; fields as in `cluster.proto`."""

    server_uuid: str
    endpoint: str
    role: Role
    process: int = 0
    failures: int = 0
    next_try_ms: int | None = None
    position: str = ""
    failed_kind: str = ""
    acknowledged: bytes = b""
    errant: bytes = b""
    subcluster: str = ""
    owes_writes: bool = False
    drift: tuple[StoredDrift, ...] = ()
    stop_cause: str = ""
    last_process: int = 0
    rewind_id: str = ""
    has_privileged_clients: bool = False
    discarded: str = ""
    fenced_process: int = 0
    saved_flushing: Annotated[SavedFlushing | None, GroupVersion.V0_2] = None
    skip_trace: Annotated[str, GroupVersion.V0_2] = ""
    server_id: Annotated[int, GroupVersion.V0_3] = 0
    is_given_up: Annotated[bool, GroupVersion.V0_3] = False
    starts_read_only: Annotated[bool, GroupVersion.V0_4] = False
    writable_process: Annotated[int, GroupVersion.V0_4] = 0


class UpdateCluster(LogCommand, frozen=True, tag="update_cluster"):
    """Change the record of a cluster; fields as in `UpdateClusterRequest`, unset = unchanged."""

    fencing_token: int
    cluster_id: str
    expected_version: int
    notes: tuple[ClusterMember, ...] = ()
    removed: tuple[str, ...] = ()
    forgotten: tuple[str, ...] = ()
    pause: Pause | UnsetType | None = UNSET
    partner: str | UnsetType = UNSET
    upstreams: tuple[bytes, ...] | UnsetType = UNSET
    planned_work: bytes | UnsetType = UNSET
    merged_cluster_id: str = ""


class ItemWrite(Struct, frozen=True, array_like=True):
    """An item without an end, with fields as in `PutItem`; `data` is None to delete it. Thousands fit in one entry."""

    kind: str
    key: str
    data: bytes | None


class WriteDeclarations(LogCommand, frozen=True, kw_only=True, tag="write_declarations"):
    """Write items and change records of clusters, all or none.

    The leader has checked the items against the state of `expected_version`, so no member spends time on their rules.

    Attributes:
        expected_version: What `Registry.declared_version` must be.
    """

    origin: Origin
    fencing_token: int
    expected_version: str
    items: tuple[ItemWrite, ...]
    updates: tuple[UpdateCluster, ...]
    version: Literal[4] = 4  # type: ignore[assignment]  # The older commands keep their stored type.


class RegisterRecovery(LogCommand, frozen=True, tag="register_recovery"):
    """Open a recovery, with its first steps; a cluster has at most one that is open (F7).

    Attributes:
        block_period_ms: Anti-flapping period; 0 = none.
        automatic: Not requested by an operator: downtimes, a pause and the global switch can block it.
        policy_revision: Revision of the policies that the caller has checked; 0 = not checked.
        expected_epoch: Epoch that the cluster must have; None = not checked.
        expected_version: Version that the record of the cluster must have; None = not checked.
        closure: Closes the writes of the cluster; None opens them; unset = unchanged.
        routine: It is routine work; see `RecoveryRecord.is_routine`.
    """

    recovery_id: str
    fencing_token: int
    cluster_id: str
    failed_instance: str
    data: bytes
    block_period_ms: int
    steps: tuple[StepWrite, ...] = ()
    automatic: bool = False
    policy_revision: int = 0
    expected_epoch: int | None = None
    expected_version: int | None = None
    notes: tuple[ClusterMember, ...] = ()
    closure: Closure | UnsetType | None = UNSET
    routine: Annotated[bool, GroupVersion.V0_3] = False


class AdoptRecovery(LogCommand, frozen=True, tag="adopt_recovery"):
    """Take over an open recovery with a newer fencing token (F10)."""

    recovery_id: str
    fencing_token: int


class RecordSteps(LogCommand, frozen=True, tag="record_steps"):
    """Write steps of a recovery, all or none. Empty `recovery_data` leaves the data of the record unchanged.

    Attributes:
        drain_ms: Begins a drain of the cluster with this length; 0 ends it, None changes nothing.
    """

    recovery_id: str
    fencing_token: int
    steps: tuple[StepWrite, ...]
    recovery_data: bytes
    notes: tuple[ClusterMember, ...] = ()
    drain_ms: int | None = None


class CloseRecovery(LogCommand, frozen=True, tag="close_recovery"):
    """Close a recovery."""

    recovery_id: str
    fencing_token: int
    data: bytes
    successful: bool
    notes: tuple[ClusterMember, ...] = ()


class NoteStop(LogCommand, frozen=True, tag="note_stop"):
    """Record that a recovery stopped within a step because it had lost its lease (F8).

    Attributes:
        fencing_token: Token of that recovery; it need not be the newest.
        statement: Statement that was sent but not answered, without secrets; empty = none.
        stop_ms: Unix milliseconds of that node's clock.
    """

    recovery_id: str
    fencing_token: int
    step: int
    statement: str
    outcome_known: bool
    stop_ms: int


class AcknowledgeRecoveries(LogCommand, frozen=True, tag="acknowledge_recoveries"):
    """Acknowledge recoveries, so that they block no others, by id, cluster or instance; all empty = every one."""

    owner: str
    reason: str
    recovery_id: str = ""
    cluster_id: str = ""
    failed_instance: str = ""


class PublishPrimary(LogCommand, frozen=True, tag="publish_primary"):
    """Publish the primary of a cluster.

    Attributes:
        recovery_id: Recovery that promoted it; empty = discovered.
        replaced_epoch: For a discovered primary, the epoch of the entry to replace; 0 = there must be none.
        ends_closure: The write freeze in the record is from a backup, and the primary has been made writable since.
    """

    request_id: str
    fencing_token: int
    cluster_id: str
    alias: str
    host: str
    port: int
    server_uuid: str
    recovery_id: str
    replaced_epoch: int = 0
    notes: tuple[ClusterMember, ...] = ()
    ends_closure: Annotated[bool, GroupVersion.V0_5] = False


Command = (
    GrantLease
    | ReleaseLease
    | ExpireLease
    | RegisterRecovery
    | AdoptRecovery
    | RecordSteps
    | CloseRecovery
    | NoteStop
    | AcknowledgeRecoveries
    | PublishPrimary
    | UpdateCluster
    | RegistryCommand
    | WriteDeclarations
    | EndDue
    | RaiseGroupVersion
    | AddAuditRecords
    | StoreIncidents
)

_ENCODER: Final = msgspec.msgpack.Encoder(order="sorted")
_DECODER: Final[msgspec.msgpack.Decoder[Command]] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    return _ENCODER.encode(without_unused_fields(command))


def decode_command(data: bytes) -> Command:
    """Decode the command of a log entry; raise `UnknownCommand` for that of a newer version."""
    try:
        return _DECODER.decode(data)
    except msgspec.MsgspecError as error:
        raise UnknownCommand(f"the entry has no command that this version knows: {error}") from error


def require_readable(command: Command, group_version: int) -> None:
    """Check that every member can read a command; once committed, an unreadable one would stop them (A3).

    Raises:
        UpgradeUnfinished: The command, or a field that it uses, needs a newer group version.
        UnknownCommand: A value does not have the type of its field, which is a bug of the caller.
    """
    GroupVersion(command.version).require(group_version, "this request")
    for name, since in used_fields(command):
        since.require(group_version, f"`{name}`")
    decode_command(encode_command(command))


def decode_entry(entry: Entry) -> Command | Configuration | None:
    """Return the command or configuration of an entry, None for a NOOP, or raise `UnknownCommand` (A3)."""
    match entry.kind:
        case EntryKind.NOOP:
            return None
        case EntryKind.COMMAND:
            return decode_command(entry.data)
        case EntryKind.CONFIG:
            try:
                return decode_configuration(entry.data)
            except ValueError as error:
                raise UnknownCommand(str(error)) from error
