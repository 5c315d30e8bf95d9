"""Converts between values of consensus and proto messages of the API. Pure.

Requests are validated here: everything that passes fits into the columns of the store.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from google.protobuf import duration_pb2
from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from primacy.consensus.v1 import cluster_pb2, journal_pb2, lease_pb2, primary_pb2, state_pb2
from primacy.consensus.v1 import consensus_pb2 as pb

from services.consensus.core.state.clusters import StoredCluster
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AdoptRecovery,
    CloseRecovery,
    ClusterMember,
    NoteStop,
    Phase,
    PublishPrimary,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
    UpdateCluster,
)
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.lease_table import LeaseGrant
from services.consensus.core.state.recovery_record import Acknowledgement, Hold, RecoveryRecord, StepRecord, StopRecord
from services.consensus.lease_holders import Validity
from services.shared.group.convert import closure_from_proto, drain_to_proto, pause_from_proto
from services.shared.group.record import MAX_POSITION, Closure, EffectKind
from services.shared.mapping import duration_from_proto, mapping, milliseconds_to_time, time_to_proto
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.rpc.requests import key_from_request, optional_uuid_from_request, uuid_from_request
from services.shared.runtime.rpc.status import shown
from services.shared.runtime.security.expiry import Lifetime
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

MAX_DATA_BYTES: Final = 256 * 1024
MAX_TEXT: Final = 255
MAX_SERVER_UUID: Final = 64
MAX_INSTANCE: Final = 263
"""`host:port`; an IPv6 address is in brackets."""
MAX_STEPS: Final = 1_000
MAX_STATEMENT: Final = 1_000
_MAX_DRAIN_MS: Final = 10_000
_ROLES: Final = frozenset(role.value for role in Role)
_EFFECTS: Final = frozenset(kind.value for kind in EffectKind)
_PHASES: Final = frozenset(phase.value for phase in Phase)
_MILLISECOND: Final = timedelta(milliseconds=1)
_MAX_S: Final = 3_660 * 86_400
_MAX_SECONDS: Final = 32_503_680_000
"""The year 3000 in Unix time."""


# Requests.


def text_from_request(text: str, field: str, *, required: bool = True, longest: int = MAX_TEXT) -> str:
    """Return a text without white space at its ends, of up to `longest` characters, or raise `InvalidField`."""
    if required and not text:
        raise InvalidField(field, "is required")
    if len(text) > longest:
        raise InvalidField(field, f"is longer than {longest} characters")
    if text != text.strip():  # Databases differ in whether a trailing space of a key is significant.
        raise InvalidField(field, "starts or ends with white space")
    return text


def token_from_request(token: int, field: str = "fencing_token") -> int:
    """Return a fencing token, or raise `InvalidField`."""
    if not 0 < token < 2**63:
        raise InvalidField(field, "is required: the fencing token of the lease")
    return token


def _index_from_request(index: int, field: str) -> int:
    if index >= 2**63:
        raise InvalidField(field, "is not a log index")
    return index


def _data_from_request(data: bytes, field: str, within: str = "") -> bytes:
    if len(data) > MAX_DATA_BYTES:
        raise InvalidField(f"{within}.{field}" if within else field, f"is longer than {MAX_DATA_BYTES} bytes")
    return data


def duration_from_request(duration: duration_pb2.Duration, field: str) -> timedelta:
    """Return a duration, or raise `InvalidField` if it is negative or too long."""
    if duration.seconds < 0 or duration.nanos < 0:
        raise InvalidField(field, "is negative")
    if duration.seconds > _MAX_S:
        raise InvalidField(field, "is longer than ten years")
    return duration_from_proto(duration)


def _milliseconds(duration: duration_pb2.Duration, field: str) -> int:
    return round(duration_from_request(duration, field) / _MILLISECOND)


def publish_from_proto(request: state_pb2.PublishPrimaryRequest) -> PublishPrimary:
    endpoint = key_from_request(request.endpoint, "endpoint")
    return PublishPrimary(
        request_id=uuid_from_request(request.request_id, "request_id"),
        fencing_token=token_from_request(request.fencing_token),
        cluster_id=uuid_from_request(request.cluster_id, "cluster_id"),
        alias=text_from_request(request.alias, "alias", required=False),
        host=endpoint.host,
        port=endpoint.port,
        server_uuid=text_from_request(request.server_uuid, "server_uuid", required=False, longest=MAX_SERVER_UUID),
        recovery_id=optional_uuid_from_request(request.recovery_id, "recovery_id"),
        replaced_epoch=request.replaced_epoch,
        ends_closure=request.ends_closure,
        notes=_notes_from_request(request.notes),
    )


def update_from_proto(request: journal_pb2.UpdateClusterRequest) -> UpdateCluster:
    command = UpdateCluster(
        fencing_token=token_from_request(request.fencing_token),
        cluster_id=uuid_from_request(request.cluster_id, "cluster_id"),
        expected_version=request.expected_version,
        notes=_notes_from_request(request.notes),
        removed=tuple(_server_uuid(text, "removed") for text in request.removed),
        forgotten=tuple(_server_uuid(text, "forgotten") for text in request.forgotten),
        partner=request.partner and _server_uuid(request.partner, "partner") if request.HasField("partner") else UNSET,
        merged_cluster_id=optional_uuid_from_request(request.merged_cluster_id, "merged_cluster_id"),
    )
    if request.HasField("upstreams"):
        if request.upstreams.ByteSize() > MAX_DATA_BYTES:
            raise InvalidField("upstreams", f"is larger than {MAX_DATA_BYTES} bytes")
        upstreams = tuple(upstream.SerializeToString() for upstream in request.upstreams.upstreams)
        command = replace(command, upstreams=upstreams)
    if request.HasField("planned_work"):
        planned_work = _data_from_request(request.planned_work.SerializeToString(), "planned_work")
        command = replace(command, planned_work=planned_work)
    if request.HasField("pause"):
        text_from_request(request.pause.owner, "pause.owner")
        text_from_request(request.pause.reason, "pause.reason", longest=MAX_STATEMENT)
        _check_time(request.pause.end_time.seconds, "pause.end_time")
        return replace(command, pause=pause_from_proto(request.pause))
    return replace(command, pause=None) if request.resume else command


def _server_uuid(text: str, field: str) -> str:
    return text_from_request(text, field, longest=MAX_SERVER_UUID)


def _check_time(unix_s: int, field: str) -> None:
    if not 0 <= unix_s < _MAX_SECONDS:
        raise InvalidField(field, "is not between the years 1970 and 3000")


def _notes_from_request(notes: Sequence[cluster_pb2.ClusterMember]) -> tuple[ClusterMember, ...]:
    for note in notes:
        text_from_request(note.server_uuid, "notes.server_uuid", required=False, longest=MAX_SERVER_UUID)
        key_from_request(note.endpoint, "notes.endpoint")
        _check_time(note.next_try_time.seconds, "notes.next_try_time")
        text_from_request(note.failed_kind, "notes.failed_kind", required=False)
        text_from_request(note.stop_cause, "notes.stop_cause", required=False)
        _data_from_request(note.acknowledged + note.errant, "notes.errant")
        text_from_request(note.subcluster, "notes.subcluster", required=False)
        text_from_request(note.rewind_id, "notes.rewind_id", required=False)
        text_from_request(note.skip_trace, "notes.skip_trace", required=False)
        if note.role not in _ROLES:
            raise InvalidField("notes.role", "is required")
        if len({drift.cause for drift in note.drift}) < len(note.drift):
            raise InvalidField("notes.drift", "has a cause twice")
        drifts = (("drift", drift.gtid_set) for drift in note.drift)
        for name, gtid_set in (("position", note.position), ("discarded", note.discarded), *drifts):
            if len(gtid_set) > MAX_POSITION:
                raise InvalidField(f"notes.{name}", f"is longer than {MAX_POSITION} characters")
    return tuple(map(_member_from_proto, notes))


def register_from_proto(request: journal_pb2.RegisterRecoveryRequest) -> RegisterRecovery:
    return RegisterRecovery(
        recovery_id=uuid_from_request(request.recovery_id, "recovery_id"),
        fencing_token=token_from_request(request.fencing_token),
        cluster_id=uuid_from_request(request.cluster_id, "cluster_id"),
        failed_instance=text_from_request(request.failed_instance, "failed_instance"),
        data=_data_from_request(request.data, "data"),
        block_period_ms=_milliseconds(request.block_period, "block_period"),
        steps=_steps_from_request(request.steps, ["steps"] * len(request.steps)),
        automatic=request.automatic,
        policy_revision=_index_from_request(request.policy_revision, "policy_revision"),
        expected_epoch=request.expected_epoch if request.HasField("expected_epoch") else None,
        expected_version=request.expected_version if request.HasField("expected_version") else None,
        notes=_notes_from_request(request.notes),
        closure=_closure_from_request(request),
        routine=request.routine,
    )


def _closure_from_request(request: journal_pb2.RegisterRecoveryRequest) -> Closure | UnsetType | None:
    if not request.HasField("closure"):
        return None if request.open_writes else UNSET
    text_from_request(request.closure.owner, "closure.owner", required=False, longest=MAX_STATEMENT)
    text_from_request(request.closure.reason, "closure.reason", required=False, longest=MAX_STATEMENT)
    _check_time(request.closure.begin_time.seconds, "closure.begin_time")
    return closure_from_proto(request.closure)


def adopt_from_proto(request: journal_pb2.AdoptRecoveryRequest) -> AdoptRecovery:
    recovery_id = uuid_from_request(request.recovery_id, "recovery_id")
    return AdoptRecovery(recovery_id, token_from_request(request.fencing_token))


def record_steps_from_proto(request: journal_pb2.RecordStepRequest) -> RecordSteps:
    first, more = request.step, request.more_steps
    return RecordSteps(
        recovery_id=uuid_from_request(request.recovery_id, "recovery_id"),
        fencing_token=token_from_request(request.fencing_token),
        steps=_steps_from_request((first, *more), ("step", *["more_steps"] * len(more)))
        if more
        else (_step_from_request(first, "step"),),
        recovery_data=_data_from_request(request.recovery_data, "recovery_data"),
        notes=_notes_from_request(request.notes),
        drain_ms=min(_milliseconds(request.drain, "drain"), _MAX_DRAIN_MS) if request.HasField("drain") else None,
    )


def close_from_proto(request: journal_pb2.CloseRecoveryRequest) -> CloseRecovery:
    return CloseRecovery(
        recovery_id=uuid_from_request(request.recovery_id, "recovery_id"),
        fencing_token=token_from_request(request.fencing_token),
        data=_data_from_request(request.data, "data"),
        successful=request.successful,
        notes=_notes_from_request(request.notes),
    )


def acknowledge_from_proto(request: journal_pb2.AcknowledgeRecoveriesRequest) -> AcknowledgeRecoveries:
    owner = text_from_request(request.owner, "owner")
    reason = text_from_request(request.reason, "reason", longest=MAX_STATEMENT)
    match request.WhichOneof("which"):
        case "all":
            return AcknowledgeRecoveries(owner, reason)
        case "recovery_id":
            recovery_id = uuid_from_request(request.recovery_id, "recovery_id")
            return AcknowledgeRecoveries(owner, reason, recovery_id=recovery_id)
        case "cluster_id":
            cluster_id = uuid_from_request(request.cluster_id, "cluster_id")
            return AcknowledgeRecoveries(owner, reason, cluster_id=cluster_id)
        case "failed_instance":
            instance = text_from_request(request.failed_instance, "failed_instance")
            return AcknowledgeRecoveries(owner, reason, failed_instance=instance)
        case _:
            raise InvalidField("which", "is required: a recovery, a cluster, an instance, or `all`")


def note_stop_from_proto(request: journal_pb2.NoteStopRequest) -> NoteStop:
    stop = request.stop
    if stop.step < 1:
        raise InvalidField("stop.step", "is required: steps are numbered from 1")
    _check_time(stop.stop_time.seconds, "stop.stop_time")
    return NoteStop(
        recovery_id=uuid_from_request(request.recovery_id, "recovery_id"),
        fencing_token=token_from_request(stop.fencing_token, "stop.fencing_token"),
        step=stop.step,
        statement=text_from_request(stop.statement, "stop.statement", required=False, longest=MAX_STATEMENT),
        outcome_known=stop.outcome_known,
        stop_ms=stop.stop_time.ToMilliseconds(),
    )


def _steps_from_request(steps: Sequence[journal_pb2.StepRecord], fields: Sequence[str]) -> tuple[StepWrite, ...]:
    if len(steps) > MAX_STEPS:
        raise InvalidField(fields[-1], f"at most {MAX_STEPS} in one request")
    if len(steps) > 1 and len({step.number for step in steps}) != len(steps):
        raise InvalidField(f"{fields[-1]}.number", "is used twice")
    return tuple(_step_from_request(step, field) for step, field in zip(steps, fields, strict=True))


def _step_from_request(step: journal_pb2.StepRecord, field: str) -> StepWrite:
    if step.number < 1:
        raise InvalidField(f"{field}.number", "is required: steps are numbered from 1")
    if step.phase not in _PHASES:
        raise InvalidField(f"{field}.phase", "is required")
    hold_ms = _milliseconds(step.hold, f"{field}.hold") if step.HasField("hold") else None
    data, instance = _data_from_request(step.data, "data", field), step.instance
    if instance:
        text_from_request(instance, f"{field}.instance", longest=MAX_INSTANCE)
    if step.effects:
        key_from_request(instance, f"{field}.instance")
    if not _EFFECTS.issuperset(step.effects):
        raise InvalidField(f"{field}.effects", "has an unknown kind")
    return StepWrite(step.number, step.phase, hold_ms, data, instance, tuple(map(EffectKind, step.effects)))


# Responses.


lease_to_proto, _ = mapping(LeaseGrant, pb.Lease, names={"grant_term": "", "live": ""})


def validity_to_proto(validity: Validity, boot_id: str) -> lease_pb2.LeaseValidity:
    """Return how long a lease can be relied upon."""
    return lease_pb2.LeaseValidity(
        lease_seq=validity.lease_seq,
        valid_until_boottime_ns=validity.valid_until_ns,
        boot_id=boot_id,
        valid_for=nanoseconds_to_proto(validity.remaining_ns),
    )


def primary_to_proto(primary: PublishedPrimary, alias: str = "") -> primary_pb2.Primary:
    """Return a cluster's primary; empty `alias` = the registry has no name for the cluster."""
    return primary_pb2.Primary(
        cluster_id=primary.cluster_id,
        alias=alias or primary.alias,
        published_alias=primary.alias,
        host=primary.host,
        port=primary.port,
        endpoint=str(InstanceKey(primary.host, primary.port)),
        server_uuid=primary.server_uuid,
        epoch=primary.epoch,
        publish_time=milliseconds_to_time(primary.publish_ms),
        recovery_id=primary.recovery_id,
        former=[
            primary_pb2.FormerPrimary(
                endpoint=str(InstanceKey(former.host, former.port)),
                server_uuid=former.server_uuid,
                epoch=former.epoch,
            )
            for former in primary.former
        ],
        log_index=primary.log_index,
    )


_member_from_proto = mapping(ClusterMember, cluster_pb2.ClusterMember, names={"next_try_ms": "next_try_time"})[1]
_cluster_to_proto = mapping(
    StoredCluster,
    journal_pb2.ClusterRecord,
    names={"cluster_id": "", "drain": "", "upstreams": "", "planned_work": "", "degrade_ms": "degrade_time"},
    without=("primary", "upstreams", "planned_work"),
)[0]


def restored_cluster_to_proto(record: StoredCluster) -> journal_pb2.ClusterRecord:
    message = _cluster_to_proto(record)
    message.primary.cluster_id = record.cluster_id
    return message


def cluster_to_proto(primary: PublishedPrimary, record: StoredCluster) -> journal_pb2.ClusterRecord:
    message = _cluster_to_proto(record)
    if record.planned_work:
        message.planned_work.ParseFromString(record.planned_work)
    message.primary.CopyFrom(primary_to_proto(primary))
    message.primary.writes_closed = record.closure is not None
    if record.drain is not None:
        message.primary.drain.CopyFrom(drain_to_proto(record.drain))
    for upstream in record.upstreams:
        message.upstreams.add().ParseFromString(upstream)
    return message


def subclusters_to_proto(record: StoredCluster) -> list[primary_pb2.Subcluster]:
    return [
        primary_pb2.Subcluster(
            name=name,
            endpoints=[member.endpoint for member in members],
            standby=all(member.role is not Role.PRIMARY for member in members),
        )
        for name, members in record.subclusters.items()
    ]


mapping(Acknowledgement, journal_pb2.Acknowledgement, names={"write_ms": "time"})
mapping(StopRecord, journal_pb2.Stop, names={"stop_ms": "stop_time", "log_index": ""})
mapping(
    StepRecord,
    journal_pb2.StepRecord,
    names={"hold_ms": "hold", "intent_ms": "intent_time", "end_ms": "end_time", "log_index": ""},
    without=("effects",),
)
hold_to_proto = mapping(Hold, pb.Hold, names={"bound_ms": "bound", "propose_ms": "propose_time"})[0]
_record_to_proto = mapping(
    RecoveryRecord,
    journal_pb2.RecoveryRecord,
    names={
        "is_open": "open",
        "register_ms": "register_time",
        "close_ms": "close_time",
        **dict.fromkeys(("successful", "successor", "log_index"), ""),
    },
    without=("log_index",),
)[0]


def recovery_to_proto(recovery: RecoveryRecord) -> journal_pb2.RecoveryRecord:
    """Return a record with the log index of its last change, which may be its acknowledgement."""
    message = _record_to_proto(recovery)
    message.log_index = recovery.newest_index
    return message


def nanoseconds_to_proto(nanoseconds: int) -> duration_pb2.Duration:
    return duration_pb2.Duration(seconds=nanoseconds // 1_000_000_000, nanos=nanoseconds % 1_000_000_000)


def expiring_credential_to_proto(credential: Lifetime, host: str = "") -> primary_pb2.ExpiringCredential:
    expiry = time_to_proto(credential.expire_time)
    return primary_pb2.ExpiringCredential(name=shown(credential.name), expire_time=expiry, host=host)
