"""gRPC servicer of the group: converts requests and delegates."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from copy import replace
from functools import partial
from itertools import starmap
from typing import Any, Final

from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import consensus_pb2_grpc as pb_grpc

from services.consensus.api import convert_group as convert
from services.consensus.api.convert import duration_from_request, expiring_credential_to_proto
from services.consensus.api.convert_group import status_to_proto
from services.consensus.app import ConsensusApp
from services.consensus.core.raft.model import Configuration
from services.consensus.group_changes import GroupChange, GroupChanges
from services.shared.runtime.clock import until_tick_s, wall_now
from services.shared.runtime.errors import RequestIdReused
from services.shared.runtime.rpc.progress import PROGRESS_S
from services.shared.runtime.rpc.requests import digest_of, fields_from_request
from services.shared.runtime.security.expiry import ExpiringCredentials

_MAX_REQUEST_IDS: Final = 1_000


class GroupServicer(pb_grpc.GroupServiceServicer):
    """Membership, version and leadership of the Raft group."""

    def __init__(
        self, app: ConsensusApp, changes: GroupChanges, listed: Configuration, expiring: ExpiringCredentials
    ) -> None:
        """Bind the use cases; `listed` are the members in the settings."""
        self._listed = listed
        self._app = app
        self._changes = changes
        self._expiring = expiring
        self._digests: dict[str, str] = {}

    @contextmanager
    def _binding_id(self, request: Any) -> Iterator[None]:
        """Raise `RequestIdReused` if this leader has carried out a different request with the same id.

        The log needs no ids, because a change of members names its goal, and so can be repeated on any leader.
        """
        request_id, digest = "" if request.validate_only else request.request_id.lower(), digest_of(request)
        if self._digests.get(request_id, digest) != digest:
            raise RequestIdReused(request_id)
        yield
        if request_id:
            self._digests = dict([*self._digests.items(), (request_id, digest)][-_MAX_REQUEST_IDS:])

    async def GetStatus(self, request: pb.GetStatusRequest, context: Any) -> pb.GetStatusResponse:
        status = status_to_proto(self._app, self._listed)
        status.expiring_credentials.extend(starmap(expiring_credential_to_proto, self._expiring.in_use(wall_now())))
        return status

    async def WatchLeader(self, request: pb.WatchLeaderRequest, context: Any) -> AsyncIterator[pb.WatchLeaderResponse]:
        loop = self._app.loop
        progress = False
        while True:
            count, status = loop.view.changed.count, loop.status()
            yield pb.WatchLeaderResponse(
                revision=count,
                leader=convert.leader_to_proto(self._app.leader()),
                term=loop.view.leadership.term,
                leads_with_lease=loop.leads_with_lease(),
                progress=progress,
                members=convert.members_to_proto(loop.view.configuration),
                configuration_index=status.configuration_index,
                draining=loop.view.draining,
                store_server_uuid=self._app.identity.store_server_uuid,
                backend_server_uuid=status.backend.server_uuid if status.backend else "",
                serving=self._app.is_serving(),
            )
            progress = not await loop.view.changed.wait_beyond(count, until_tick_s(PROGRESS_S))

    async def AddMember(self, request: pb.AddMemberRequest, context: Any) -> pb.AddMemberResponse:
        given = fields_from_request(request, "member", member=convert.learner_from_request)
        member = replace(convert.with_id(given["member"], given["request_id"]), auto_promote=request.auto_promote)
        with self._binding_id(request):
            done = await self._changes.add(member, force=request.force, validate_only=request.validate_only)
        return pb.AddMemberResponse(member_id=member.member_id, **_changed_to_proto(done))

    async def PromoteMember(self, request: pb.PromoteMemberRequest, context: Any) -> pb.PromoteMemberResponse:
        member_id = fields_from_request(request, member_id=convert.member_id_from_request)["member_id"]
        with self._binding_id(request):
            done = await self._changes.promote(member_id, force=request.force, validate_only=request.validate_only)
        return pb.PromoteMemberResponse(**_changed_to_proto(done))

    async def RemoveMember(self, request: pb.RemoveMemberRequest, context: Any) -> pb.RemoveMemberResponse:
        member_id = fields_from_request(request, member_id=convert.member_id_from_request)["member_id"]
        with self._binding_id(request):
            done = await self._changes.remove(member_id, force=request.force, validate_only=request.validate_only)
        return pb.RemoveMemberResponse(**_changed_to_proto(done))

    async def UpdateMember(self, request: pb.UpdateMemberRequest, context: Any) -> pb.UpdateMemberResponse:
        parse_member = partial(convert.changes_from_request, paths=request.update_mask.paths)
        changes = fields_from_request(request, "member", member=parse_member)["member"]
        is_conditional = request.HasField("expected_configuration_index")
        with self._binding_id(request):
            done = await self._changes.update(
                changes["member_id"],
                lambda known: replace(known, **changes),
                validate_only=request.validate_only,
                expected_index=request.expected_configuration_index if is_conditional else None,
            )
        return pb.UpdateMemberResponse(**_changed_to_proto(done))

    async def RaiseGroupVersion(
        self, request: pb.RaiseGroupVersionRequest, context: Any
    ) -> pb.RaiseGroupVersionResponse:
        version = await self._changes.raise_version(request.version, validate_only=request.validate_only)
        return pb.RaiseGroupVersionResponse(version=version)

    async def TransferLeadership(
        self, request: pb.TransferLeadershipRequest, context: Any
    ) -> pb.TransferLeadershipResponse:
        hold_s = duration_from_request(request.hold, "hold").total_seconds()
        done = await self._changes.transfer(
            request.member_id, hold_s=hold_s, force=request.force, validate_only=request.validate_only
        )
        return pb.TransferLeadershipResponse(leader=convert.leader_to_proto(done.leader), term=done.term)


def _changed_to_proto(done: GroupChange) -> dict[str, Any]:
    """Return the fields that all responses to a membership change have."""
    return {
        "members": convert.members_to_proto(done.configuration),
        "configuration_index": done.index,
        "warnings": done.warnings,
    }
