"""gRPC servicer of roles, bearer tokens, certificates and invitations, which are items of the registry."""

from collections.abc import Sequence
from typing import Any

from primacy.consensus.v1 import access_pb2 as pb
from primacy.consensus.v1 import access_pb2_grpc, registry_pb2

from services.consensus.api.registry_requests import KINDS, put_from_request, remove_from_request
from services.consensus.api.registry_server import read_registry, with_origin
from services.consensus.app import ConsensusApp
from services.consensus.core.errors import KeyRefused
from services.consensus.core.state.registry import Item, Registry
from services.consensus.core.state.trust import certificates
from services.consensus.member_trust import MemberTrust
from services.shared.runtime.rpc.paging import page_of


class AccessServicer(access_pb2_grpc.AccessServiceServicer):
    """`primacy.consensus.v1.AccessService`."""

    def __init__(self, app: ConsensusApp, trust: MemberTrust) -> None:
        self._app = app
        self._trust = trust

    async def SetRoleBinding(self, request: pb.SetRoleBindingRequest, context: Any) -> pb.SetRoleBindingResponse:
        return pb.SetRoleBindingResponse(role_binding=await self._put("role_binding", request))

    async def DeleteRoleBinding(
        self, request: pb.DeleteRoleBindingRequest, context: Any
    ) -> pb.DeleteRoleBindingResponse:
        return pb.DeleteRoleBindingResponse(role_binding=await self._remove("role_binding", request))

    async def ListRoleBindings(self, request: pb.ListRoleBindingsRequest, context: Any) -> pb.ListRoleBindingsResponse:
        page, token = await self._page("role_binding", request)
        return pb.ListRoleBindingsResponse(role_bindings=page, next_page_token=token)

    async def SetBearerToken(self, request: pb.SetBearerTokenRequest, context: Any) -> pb.SetBearerTokenResponse:
        return pb.SetBearerTokenResponse(bearer_token=_without_digest(await self._put("bearer_token", request)))

    async def DeleteBearerToken(
        self, request: pb.DeleteBearerTokenRequest, context: Any
    ) -> pb.DeleteBearerTokenResponse:
        return pb.DeleteBearerTokenResponse(bearer_token=_without_digest(await self._remove("bearer_token", request)))

    async def ListBearerTokens(self, request: pb.ListBearerTokensRequest, context: Any) -> pb.ListBearerTokensResponse:
        page, token = await self._page("bearer_token", request)
        return pb.ListBearerTokensResponse(bearer_tokens=map(_without_digest, page), next_page_token=token)

    async def RevokeCertificate(
        self, request: pb.RevokeCertificateRequest, context: Any
    ) -> pb.RevokeCertificateResponse:
        self._app.require_leader()
        signer = (await read_registry(self._app)).get("signer", request.key_id)
        is_of_member = signer is not None and signer.value.member_id in self._trust.member_ids
        if is_of_member or (request.key_id and request.key_id == self._trust.of_api.own_key_id):
            raise KeyRefused(request.key_id, "it belongs to a member; `primacy node remove` ends that one's access")
        return pb.RevokeCertificateResponse(revocation=await self._put("revocation", request))

    async def ListCertificates(self, request: pb.ListCertificatesRequest, context: Any) -> pb.ListCertificatesResponse:
        listed = certificates(await self._registry(request), self._trust.member_ids)
        page, token = page_of(
            listed, lambda entry: (" ".join(entry.names[:1]), entry.key_id), request.page_size, request.page_token
        )
        return pb.ListCertificatesResponse(certificates=page, next_page_token=token)

    async def DeleteJoinToken(self, request: pb.DeleteJoinTokenRequest, context: Any) -> pb.DeleteJoinTokenResponse:
        return pb.DeleteJoinTokenResponse(join_token=await self._remove("join_token", request))

    async def ListJoinTokens(self, request: pb.ListJoinTokensRequest, context: Any) -> pb.ListJoinTokensResponse:
        page, token = await self._page("join_token", request)
        return pb.ListJoinTokensResponse(join_tokens=page, next_page_token=token)

    async def _put(self, kind: str, request: Any) -> Any:
        return (await self._app.ask(Item, put_from_request(KINDS[kind], with_origin(request)))).value

    async def _remove(self, kind: str, request: Any) -> Any:
        return (await self._app.ask(Item, remove_from_request(KINDS[kind], with_origin(request)))).value

    async def _registry(self, request: Any) -> Registry:
        linearizable = request.consistency == registry_pb2.READ_CONSISTENCY_LINEARIZABLE
        return await read_registry(self._app, linearizable=linearizable)

    async def _page(self, kind: str, request: Any) -> tuple[Sequence[Any], str]:
        items = (await self._registry(request)).all(kind)
        page, token = page_of(items, lambda item: (item.key,), request.page_size, request.page_token)
        return [item.value for item in page], token


def _without_digest(token: registry_pb2.BearerToken) -> registry_pb2.BearerToken:
    return registry_pb2.BearerToken(
        holder=token.holder, role=token.role, expire_time=token.expire_time, written=token.written
    )
