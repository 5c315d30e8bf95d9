"""gRPC servicer of the calls that only nodes make: about the directory, the registry, trust and the audit log."""

from collections.abc import AsyncIterator, Sequence
from typing import Any

from msgspec.structs import replace
from primacy.consensus.v1 import state_pb2 as pb
from primacy.consensus.v1 import state_pb2_grpc

from services.consensus.api import convert
from services.consensus.api.declarations import write_declarations
from services.consensus.api.journal_server import AuditServicer
from services.consensus.api.registry_requests import KINDS, record_from_request, redeem_from_request
from services.consensus.api.registry_server import RegistryServicer, read_registry
from services.consensus.app import ConsensusApp
from services.consensus.core.errors import ItemUnknown, KeyRefused
from services.consensus.core.state.clusters import StoredCluster
from services.consensus.core.state.commands import IncidentWrite, Origin, StoreIncidents
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.incidents import INCIDENT, list_stored_after
from services.consensus.core.state.registry import Item, Registry
from services.consensus.core.state.trust import key_refusal, revocations_of
from services.consensus.member_trust import MemberTrust
from services.shared.runtime.errors import NoLeader
from services.shared.runtime.rpc.requests import uuid_from_request
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.system import new_uuid


class StateServicer(state_pb2_grpc.StateServiceServicer):
    """`primacy.consensus.v1.StateService`."""

    def __init__(self, app: ConsensusApp, registry: RegistryServicer, audit: AuditServicer, trust: MemberTrust) -> None:
        self._app = app
        self._registry = registry
        self._audit = audit
        self._trust = trust

    async def PublishPrimary(self, request: pb.PublishPrimaryRequest, context: Any) -> pb.PublishPrimaryResponse:
        primary = await self._app.ask(PublishedPrimary, convert.publish_from_proto(request))
        machine, cluster_id = self._app.loop.machine, primary.cluster_id
        is_current = machine.directory.get(cluster_id) == primary
        record = convert.cluster_to_proto(
            primary, machine.clusters.get(cluster_id) if is_current else StoredCluster(cluster_id)
        )
        return pb.PublishPrimaryResponse(primary=record.primary, record=record)

    async def PinServerKey(self, request: pb.PinServerKeyRequest, context: Any) -> pb.PinServerKeyResponse:
        item = await self._registry.put(KINDS["server_key"], request)
        return pb.PinServerKeyResponse(server_key=item.value)

    async def SetDurabilityState(
        self, request: pb.SetDurabilityStateRequest, context: Any
    ) -> pb.SetDurabilityStateResponse:
        item = await self._registry.put(KINDS["durability_state"], request)
        return pb.SetDurabilityStateResponse(durability_state=item.value)

    async def SetKnownRouter(self, request: pb.SetKnownRouterRequest, context: Any) -> pb.SetKnownRouterResponse:
        return pb.SetKnownRouterResponse(known_router=(await self._registry.put(KINDS["known_router"], request)).value)

    async def SetKnownAgent(self, request: pb.SetKnownAgentRequest, context: Any) -> pb.SetKnownAgentResponse:
        return pb.SetKnownAgentResponse(known_agent=(await self._registry.put(KINDS["known_agent"], request)).value)

    async def WriteDeclarations(
        self, request: pb.WriteDeclarationsRequest, context: Any
    ) -> pb.WriteDeclarationsResponse:
        return await write_declarations(self._app, request)

    async def CreateJoinToken(self, request: pb.CreateJoinTokenRequest, context: Any) -> pb.CreateJoinTokenResponse:
        await self._record_own_signer()
        item = await self._registry.put(KINDS["join_token"], request)
        return pb.CreateJoinTokenResponse(join_token=item.value)

    async def _record_own_signer(self) -> None:
        """Record the signer of a node that has founded or restored the group: it leads at its first invitation."""
        self._app.require_leader()
        signer = self._trust.own_signer(self._app.identity.member_id)
        if signer is not None and (registry := await read_registry(self._app)).get("signer", signer.key_id) is None:
            for revocation in tuple(revocations_of(registry, {signer.member_id}, "the node has a new authority")):
                await self._app.ask(
                    Item, replace(revocation, origin=replace(revocation.origin, request_id=str(new_uuid())))
                )
            await self._app.ask(Item, record_from_request(signer, Origin(str(new_uuid()), signer.node)))

    async def GetJoinToken(self, request: pb.GetJoinTokenRequest, context: Any) -> pb.GetJoinTokenResponse:
        token = _join_token(await read_registry(self._app), request.digest)
        self._trust.refresh()  # The client that has redeemed the token calls this member next.
        return pb.GetJoinTokenResponse(join_token=token.value)

    async def RedeemJoinToken(self, request: pb.RedeemJoinTokenRequest, context: Any) -> pb.RedeemJoinTokenResponse:
        self._app.require_leader()
        registry, kind = await read_registry(self._app), request.WhichOneof("issued")
        stored = _join_token(registry, request.digest)
        _check_key(registry, request.key_id, request.certificate.names)
        record = kind and record_from_request(getattr(request, kind), Origin(str(new_uuid()), stored.owner))
        token = await self._app.ask(Item, redeem_from_request(request, stored))
        if record:
            await self._app.ask(Item, record)
        self._trust.refresh()
        return pb.RedeemJoinTokenResponse(join_token=token.value)

    async def RecordCertificate(
        self, request: pb.RecordCertificateRequest, context: Any
    ) -> pb.RecordCertificateResponse:
        self._app.require_leader()
        _check_key(await read_registry(self._app), request.certificate.key_id, request.certificate.names)
        origin = Origin(uuid_from_request(request.request_id, "request_id"), current_caller().name)
        await self._app.ask(Item, record_from_request(request.certificate, origin))
        return pb.RecordCertificateResponse()

    async def WatchTrust(self, request: pb.WatchTrustRequest, context: Any) -> AsyncIterator[pb.WatchTrustResponse]:
        async for message in self._trust.watch():
            yield message

    async def AddAuditRecords(self, request: pb.AddAuditRecordsRequest, context: Any) -> pb.AddAuditRecordsResponse:
        await self._audit.add(request.records)
        return pb.AddAuditRecordsResponse()

    async def StoreIncidents(self, request: pb.StoreIncidentsRequest, context: Any) -> pb.StoreIncidentsResponse:
        writes = (IncidentWrite(incident.incident_id, incident.open, incident.data) for incident in request.incidents)
        if await self._app.ask(int, StoreIncidents(term=request.term, incidents=tuple(writes))) != request.term:
            raise NoLeader
        return pb.StoreIncidentsResponse()

    async def ReadIncidents(self, request: pb.ReadIncidentsRequest, context: Any) -> pb.ReadIncidentsResponse:
        registry = await read_registry(self._app, linearizable=request.linearizable)
        if not (items := list_stored_after(registry, request.after_index)):
            return pb.ReadIncidentsResponse(incident_ids=[item.key for item in registry.all(INCIDENT)])
        incidents = [pb.StoredIncident(incident_id=item.key, data=item.data) for item in items]
        return pb.ReadIncidentsResponse(incidents=incidents, log_index=items[-1].log_index)


def _join_token(registry: Registry, digest: str) -> Item:
    token = registry.get("join_token", digest)
    if token is None:
        raise ItemUnknown("join_token", "this secret")
    return token


def _check_key(registry: Registry, key_id: str, names: Sequence[str]) -> None:
    if problem := key_refusal(registry, key_id, names):
        raise KeyRefused(key_id, problem)
