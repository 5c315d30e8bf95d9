"""gRPC servicer of the writes that only nodes make to the directory, the registry and the audit log."""

from __future__ import annotations

from typing import Any

from primacy.consensus.v1 import state_pb2 as pb
from primacy.consensus.v1 import state_pb2_grpc

from services.consensus.api import convert
from services.consensus.api.journal_server import AuditServicer
from services.consensus.api.registry_requests import KINDS, redeem_from_request
from services.consensus.api.registry_server import RegistryServicer, read_registry
from services.consensus.app import ConsensusApp
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.registry import Item


class StateServicer(state_pb2_grpc.StateServiceServicer):
    """`primacy.consensus.v1.StateService`."""

    def __init__(self, app: ConsensusApp, registry: RegistryServicer, audit: AuditServicer) -> None:
        self._app = app
        self._registry = registry
        self._audit = audit

    async def PublishPrimary(self, request: pb.PublishPrimaryRequest, context: Any) -> pb.PublishPrimaryResponse:
        primary = await self._app.ask(PublishedPrimary, convert.publish_from_proto(request))
        return pb.PublishPrimaryResponse(primary=convert.primary_to_proto(primary))

    async def PinServerKey(self, request: pb.PinServerKeyRequest, context: Any) -> pb.PinServerKeyResponse:
        item = await self._registry.put(KINDS["server_key"], request)
        return pb.PinServerKeyResponse(server_key=item.value)

    async def SetDurabilityState(
        self, request: pb.SetDurabilityStateRequest, context: Any
    ) -> pb.SetDurabilityStateResponse:
        item = await self._registry.put(KINDS["durability_state"], request)
        return pb.SetDurabilityStateResponse(durability_state=item.value)

    async def CreateJoinToken(self, request: pb.CreateJoinTokenRequest, context: Any) -> pb.CreateJoinTokenResponse:
        item = await self._registry.put(KINDS["join_token"], request)
        return pb.CreateJoinTokenResponse(join_token=item.value)

    async def RedeemJoinToken(self, request: pb.RedeemJoinTokenRequest, context: Any) -> pb.RedeemJoinTokenResponse:
        # Any client can have a gateway make this call, so an unknown token must not cost an entry of the log.
        registry = await read_registry(self._app, linearizable=True, min_index=0)
        item = await self._app.ask(Item, redeem_from_request(request, registry))
        return pb.RedeemJoinTokenResponse(join_token=item.value)

    async def AddAuditRecords(self, request: pb.AddAuditRecordsRequest, context: Any) -> pb.AddAuditRecordsResponse:
        await self._audit.add(request.records)
        return pb.AddAuditRecordsResponse()
