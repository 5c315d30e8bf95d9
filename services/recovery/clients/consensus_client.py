"""Client of the consensus service on this node: journal, directory, lease, policies. Translates its errors."""

from collections.abc import Awaitable, Callable, Sequence
from copy import replace
from datetime import timedelta
from typing import Any, Final, NoReturn

import grpc
from primacy.consensus.v1 import consensus_pb2_grpc as pb_grpc
from primacy.consensus.v1 import (
    journal_pb2,
    journal_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    state_pb2,
    state_pb2_grpc,
)

from services.recovery.core.model.errors import AntiFlapping, DeclarationRefused, RecoveryOpen
from services.recovery.core.model.recovery import InterruptedStep, JournalRecord, Recovery, RecoverySelection
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate
from services.recovery.core.model.step import Step
from services.recovery.core.procedures.engine.lease import LeaseState
from services.recovery.core.procedures.promotion.switchover import get_client_wait
from services.recovery.core.rules.decision.gates import parse_consensus_refusal
from services.recovery.core.safety.closed_writes import get_requested_closure, opens_writes
from services.recovery.messages.convert import (
    lease_from_proto,
    members_to_proto,
    planned_work_to_proto,
    primary_from_proto,
    record_from_proto,
    recovery_to_proto,
    step_record_to_proto,
    stop_to_proto,
    upstreams_to_proto,
)
from services.recovery.ports import JournalRefused, JournalUnavailable, LeaseRefused
from services.shared.group.convert import closure_to_proto, pause_to_proto
from services.shared.mapping import duration_to_proto
from services.shared.registry.items import DISCOVERING_POOL
from services.shared.runtime.errors import (
    DependencyUnavailable,
    DomainError,
    EpochChanged,
    InvalidField,
    RecordChanged,
    RecoveryUnknown,
    StaleFencingToken,
)
from services.shared.runtime.rpc.progress import QUIET
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.runtime.security.callers import forwarded_caller
from services.shared.runtime.system import new_uuid
from services.shared.runtime.telemetry.trace_context import trace_metadata
from services.shared.topology.channel import Upstream
from services.shared.topology.convert import key_to_proto
from services.shared.topology.key import InstanceKey

LEASE: Final = "recovery"
"""Name of the lease that is required for changes on servers."""

_WRITE_TIMEOUT_S: Final = 2.0
_USER_TIMEOUT_S: Final = 5.0
"""Longest wait for the commit of what a user decides."""
_DECLARATIONS_TIMEOUT_S: Final = 30.0
_TOO_LARGE: Final = (grpc.StatusCode.RESOURCE_EXHAUSTED, "")
"""How gRPC itself refuses a long message."""
_CHECK_TIMEOUT_S: Final = 2.5
"""A response is useful for as long as the lease lasts, which is seconds on an overloaded node."""
_HELD: Final = frozenset({lease_pb2.KeepAliveResponse.STATE_LIVE, lease_pb2.KeepAliveResponse.STATE_DRAINING})
"""States in which the lease is held. During a leadership transfer only the running step may continue."""
_TRANSIENT: Final = frozenset({"NOT_LEADER", "NO_LEADER", "OVERLOADED", "OUTCOME_UNKNOWN"})
_TRANSIENT_CODES: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
"""Temporary errors; the lease limits how long a call is repeated."""


class ConsensusClient:
    """The journal, the directory and the lease of the group, through the local member."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.group = pb_grpc.GroupServiceStub(channel)
        self.registry = registry_pb2_grpc.RegistryServiceStub(channel)
        self.state = state_pb2_grpc.StateServiceStub(channel)
        self.records = journal_pb2_grpc.JournalServiceStub(channel)
        self.leases = lease_pb2_grpc.LeaseServiceStub(channel)

    async def register(
        self,
        recovery: Recovery,
        steps: Sequence[Step],
        block_period: timedelta,
        policy_revision: int,
        notes: Sequence[MemberRecord] = (),
    ) -> JournalRecord:
        request = journal_pb2.RegisterRecoveryRequest(
            recovery_id=recovery.recovery_id,
            fencing_token=recovery.fencing_token,
            cluster_id=recovery.cluster_id,
            failed_instance=str(recovery.failed),
            data=_data(recovery),
            block_period=duration_to_proto(block_period),
            steps=[step_record_to_proto(step) for step in steps],
            automatic=recovery.yields_to_maintenance,
            policy_revision=policy_revision,
            expected_epoch=recovery.expected_epoch,
            expected_version=recovery.expected_version,
            notes=members_to_proto(notes),
            routine=recovery.is_routine,
        )
        if (closure := get_requested_closure(recovery)) is not None:
            request.closure.CopyFrom(closure_to_proto(closure))
        elif opens_writes(recovery):
            request.open_writes = True
        response = await _call(recovery, self.records.RegisterRecovery(request, **_within()))
        return record_from_proto(response.record)

    async def resume(self, recovery_id: str, fencing_token: int) -> JournalRecord:
        request = journal_pb2.AdoptRecoveryRequest(recovery_id=recovery_id, fencing_token=fencing_token)
        response = await _call(recovery_id, self.records.AdoptRecovery(request, **_within()))
        return record_from_proto(response.record)

    async def record(self, recovery: Recovery, steps: Sequence[Step], notes: Sequence[MemberRecord] = ()) -> None:
        records = [step_record_to_proto(step) for step in steps]
        request = journal_pb2.RecordStepRequest(
            recovery_id=recovery.recovery_id,
            fencing_token=recovery.fencing_token,
            step=records[0],
            more_steps=records[1:],
            recovery_data=_data(recovery),
            drain=duration_to_proto(get_client_wait(recovery, steps)),
            notes=members_to_proto(notes),
        )
        await _call(recovery, self.records.RecordStep(request, **_within()))

    async def close(self, recovery: Recovery, notes: Sequence[MemberRecord] = ()) -> JournalRecord:
        request = journal_pb2.CloseRecoveryRequest(
            recovery_id=recovery.recovery_id,
            fencing_token=recovery.fencing_token,
            data=_data(recovery),
            successful=recovery.starts_cooldown,
            notes=members_to_proto(notes),
        )
        response = await _call(recovery, self.records.CloseRecovery(request, **_within()))
        return record_from_proto(response.record)

    async def note_stop(self, stop: InterruptedStep) -> None:
        request = journal_pb2.NoteStopRequest(recovery_id=stop.recovery_id, stop=stop_to_proto(stop))
        await _call(stop.recovery_id, self.records.NoteStop(request, timeout=_WRITE_TIMEOUT_S))

    async def get(self, recovery_id: str) -> JournalRecord:
        request = journal_pb2.GetRecordRequest(recovery_id=recovery_id)
        response = await _call(recovery_id, self.records.GetRecord(request, timeout=_WRITE_TIMEOUT_S))
        return record_from_proto(response.record)

    async def publish(
        self,
        request_id: str,
        fencing_token: int,
        primary: ClusterRecord,
        recovery_id: str,
        notes: Sequence[MemberRecord] = (),
        *,
        ends_closure: bool = False,
    ) -> ClusterRecord:
        request = state_pb2.PublishPrimaryRequest(
            request_id=request_id,
            fencing_token=fencing_token,
            cluster_id=primary.cluster_id,
            alias=primary.alias,
            endpoint=key_to_proto(primary.endpoint),
            server_uuid=primary.server_uuid,
            recovery_id=recovery_id,
            replaced_epoch=0 if recovery_id else primary.epoch,
            ends_closure=ends_closure,
            notes=members_to_proto(notes),
        )
        response = await _call(recovery_id, self.state.PublishPrimary(request, **_within()))
        return primary_from_proto(response.record)

    async def note_members(
        self,
        fencing_token: int,
        entry: ClusterRecord,
        notes: Sequence[MemberRecord],
        removed: Sequence[str] = (),
        upstreams: Sequence[Upstream] | None = None,
    ) -> ClusterRecord:
        request = journal_pb2.UpdateClusterRequest(
            notes=members_to_proto(notes), removed=removed, upstreams=upstreams_to_proto(upstreams)
        )
        return primary_from_proto((await self._update(fencing_token, entry, request)).record)

    async def update_cluster(self, fencing_token: int, entry: ClusterRecord, update: RecordUpdate) -> ClusterRecord:
        response = await self._update(fencing_token, entry, _update_to_proto(update))
        if not response.applied:
            raise RecordChanged(response.record.version, entry.version)
        return primary_from_proto(response.record)

    async def write_declarations(
        self, request: state_pb2.WriteDeclarationsRequest, updates: Sequence[tuple[ClusterRecord, RecordUpdate]]
    ) -> Sequence[state_pb2.WriteDeclarationsResponse.Refusal]:
        """Send a request with changes of records; raise `RecordChanged` if it is based on an outdated state."""
        for record, update in updates:
            request.updates.add(
                fencing_token=request.fencing_token, cluster_id=record.cluster_id, expected_version=record.version
            ).MergeFrom(_update_to_proto(update))
        try:
            return list((await self.state.WriteDeclarations(request, timeout=_DECLARATIONS_TIMEOUT_S)).refusals)
        except grpc.aio.AioRpcError as error:
            remote = parse_error(error)
            if remote.reason == "FLEET_CHANGED":
                raise RecordChanged(0, 0) from None
            if remote.reason == "COMMAND_TOO_LARGE" or (remote.code, remote.reason) == _TOO_LARGE:
                raise DeclarationRefused(
                    "the changes exceed the 1 MiB of a log entry: apply a part of the file first"
                ) from None
            if remote.reason == "UPGRADE_UNFINISHED" or remote.code is grpc.StatusCode.INVALID_ARGUMENT:
                raise DeclarationRefused(remote.message) from None
            _raise("", remote)

    async def mark_discovering(self, owner: str, lifetime: timedelta | None) -> None:
        name, reason = DISCOVERING_POOL, "a fleet file is discovering clusters"
        if lifetime is None:
            deletion = registry_pb2.DeletePoolRequest(name=name, owner=owner, reason=reason)
            await _call("", self.registry.DeletePool(deletion, **_within()))
        else:
            request = registry_pb2.SetPoolRequest(
                name=name, owner=owner, reason=reason, expire_after=duration_to_proto(lifetime)
            )
            await _call("", self.registry.SetPool(request, **_within()))

    async def name_cluster(self, cluster_id: str, alias: str, owner: str) -> None:
        request = registry_pb2.SetClusterNameRequest(cluster=cluster_id, alias=alias, owner=owner, force=True)
        await _call("", self.registry.SetClusterName(request, timeout=_USER_TIMEOUT_S, metadata=forwarded_caller()))

    async def end_downtime(self, downtime: registry_pb2.Downtime, reason: str) -> None:
        request = registry_pb2.EndDowntimeRequest(
            instance=downtime.instance, etag=downtime.etag, owner="primacy", reason=reason
        )
        await _call("", self.registry.EndDowntime(request, **_within()))

    async def set_site(self, endpoint: InstanceKey, site: str, owner: str) -> None:
        request = registry_pb2.SetSiteRequest(instance=str(endpoint), site=site, owner=owner, force=True)
        await _call("", self.registry.SetSite(request, timeout=_USER_TIMEOUT_S, metadata=forwarded_caller()))

    async def _update(
        self, fencing_token: int, entry: ClusterRecord, request: journal_pb2.UpdateClusterRequest
    ) -> journal_pb2.UpdateClusterResponse:
        request.fencing_token, request.cluster_id = fencing_token, entry.cluster_id
        request.expected_version = entry.version
        return await _call("", self.records.UpdateCluster(request, **_within()))

    async def record_certificate(self, certificate: registry_pb2.IssuedCertificate) -> None:
        """Record a certificate that this node has signed; raise `JournalRefused` or `JournalUnavailable`."""
        request = state_pb2.RecordCertificateRequest(request_id=str(new_uuid()), certificate=certificate)
        await _call("", self.state.RecordCertificate(request, timeout=_WRITE_TIMEOUT_S))

    async def set_durability_state(self, node: str, state: registry_pb2.DurabilityState) -> None:
        """Store what is in force in a cluster; raise `JournalRefused` or `JournalUnavailable`."""
        request = state_pb2.SetDurabilityStateRequest(
            request_id=str(new_uuid()), owner=node or "recovery", durability_state=state, force=True
        )
        await _call("", self.state.SetDurabilityState(request, timeout=_WRITE_TIMEOUT_S))

    async def set_known_agent(self, node: str, agent: registry_pb2.KnownAgent) -> None:
        """Store an agent; raise `JournalRefused` or `JournalUnavailable`."""
        request = state_pb2.SetKnownAgentRequest(
            request_id=str(new_uuid()), owner=node or "recovery", known_agent=agent, force=True
        )
        await _call("", self.state.SetKnownAgent(request, timeout=_WRITE_TIMEOUT_S))

    async def acknowledge(self, owner: str, reason: str, which: RecoverySelection) -> int:
        request = journal_pb2.AcknowledgeRecoveriesRequest(owner=owner, reason=reason)
        if which.recovery_id:
            request.recovery_id = which.recovery_id
        elif which.cluster_id:
            request.cluster_id = which.cluster_id
        elif which.failed is not None:
            request.failed_instance = str(which.failed)
        else:
            request.all = True
        call = self.records.AcknowledgeRecoveries(request, timeout=_USER_TIMEOUT_S, metadata=forwarded_caller())
        return (await _translating_errors(which.recovery_id, call)).count

    async def acquire(self, session_id: str) -> LeaseState:
        """Acquire the lease for a session.

        Raises:
            LeaseRefused: Another session holds it, this member is not the leader, or there was no answer.
        """
        request = lease_pb2.AcquireRequest(name=LEASE, session_id=session_id)
        try:
            response = await self.leases.Acquire(request, timeout=_WRITE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            remote = parse_error(error)
            raise LeaseRefused(remote.reason or remote.code.name, remote.message) from None
        return lease_from_proto(response.lease.fencing_token, response.validity)

    def keep_alive(self) -> Any:
        return self.leases.KeepAlive(metadata=QUIET)

    async def release(self, session_id: str, fencing_token: int) -> None:
        request = lease_pb2.ReleaseRequest(name=LEASE, session_id=session_id, fencing_token=fencing_token)
        try:
            await self.leases.Release(request, timeout=_WRITE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise LeaseRefused(parse_error(error).reason, error.details() or "") from None


def checker(channel: grpc.Channel, session_id: str) -> Callable[[int, bool], LeaseState | None]:
    """Return a function that keeps the lease with a fencing token alive, and returns it; None = lost.

    It blocks, and raises `RpcError`. Its second argument is whether this process is working.
    """
    keep_alive = lease_pb2_grpc.LeaseServiceStub(channel).KeepAlive

    def state(token: int, able: bool) -> LeaseState | None:
        call = keep_alive(
            iter((keep_alive_message(session_id, able=able, fencing_token=token),)), timeout=_CHECK_TIMEOUT_S
        )
        try:
            return lease_told(token, next(call))
        finally:
            call.cancel()

    return state


def keep_alive_message(
    session_id: str, *, able: bool, fencing_token: int = 0, at_rest: bool = False
) -> lease_pb2.KeepAliveRequest:
    """Return a message that keeps the lease with a fencing token, or only says that this process is present (0)."""
    return lease_pb2.KeepAliveRequest(
        name=LEASE, session_id=session_id, fencing_token=fencing_token, not_ready=not able, at_rest=at_rest
    )


def lease_told(token: int, message: lease_pb2.KeepAliveResponse) -> LeaseState | None:
    if message.state not in _HELD:
        return None
    draining = message.state == lease_pb2.KeepAliveResponse.STATE_DRAINING
    return replace(lease_from_proto(token, message.validity), draining=draining)


def _update_to_proto(update: RecordUpdate) -> journal_pb2.UpdateClusterRequest:
    request = journal_pb2.UpdateClusterRequest(
        notes=members_to_proto(update.notes),
        forgotten=update.forgotten,
        pause=None if update.pause is None else pause_to_proto(update.pause),
        partner=update.partner,
        upstreams=upstreams_to_proto(update.upstreams),
        planned_work=None if update.planned_work is None else planned_work_to_proto(update.planned_work),
        merged_cluster_id=update.merged_cluster_id,
    )
    if update.resume:
        request.resume = True
    return request


def _within() -> dict[str, Any]:
    """Return the options of a write by a recovery: consensus adds its spans to the trace."""
    return {"timeout": _WRITE_TIMEOUT_S, "metadata": trace_metadata()}


def _data(recovery: Recovery) -> bytes:
    return recovery_to_proto(recovery, with_steps=False).SerializeToString()


async def _call[T](subject: Recovery | str, call: Awaitable[T]) -> T:
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        _raise(subject, parse_error(error))


def _raise(subject: Recovery | str, remote: RemoteError) -> NoReturn:
    facts = remote.metadata
    cluster_id = subject.cluster_id if isinstance(subject, Recovery) else ""
    recovery_id = subject.recovery_id if isinstance(subject, Recovery) else subject
    forbidden = parse_consensus_refusal(remote.reason, facts)
    if forbidden is not None:
        raise forbidden
    match remote.reason:
        case "RECOVERY_OPEN":
            raise RecoveryOpen(facts.get("cluster_id", cluster_id), facts.get("recovery_id", ""))
        case "EPOCH_CHANGED":
            raise EpochChanged(int(facts["current"]), int(facts["expected"]))
        case "RECORD_CHANGED":
            raise RecordChanged(int(facts["current"]), int(facts["expected"]))
        case "ANTI_FLAPPING":
            raise AntiFlapping(cluster_id)
        case "STALE_FENCING_TOKEN":
            raise StaleFencingToken(int(facts.get("newest", 0)), int(facts.get("offered", 0)))
        case "RECOVERY_UNKNOWN" | "RECOVERY_CLOSED":
            raise RecoveryUnknown(recovery_id)
        case reason if reason in _TRANSIENT or remote.code in _TRANSIENT_CODES:
            raise JournalUnavailable(f"{reason or remote.code.name}: {remote.message}")
        case reason:
            raise JournalRefused(f"{reason or remote.code.name}: {remote.message}")


async def _translating_errors[T](subject: str, call: Awaitable[T]) -> T:
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise _as_ours(subject, parse_error(error)) from None


def _as_ours(subject: str, remote: RemoteError) -> DomainError:
    match remote.reason:
        case "RECOVERY_UNKNOWN":
            return RecoveryUnknown(subject)
        case "INVALID_FIELD":
            return InvalidField(remote.metadata.get("field", ""), remote.metadata.get("problem", remote.message))
        case _:
            return DependencyUnavailable("consensus", remote.message or remote.code.name)
