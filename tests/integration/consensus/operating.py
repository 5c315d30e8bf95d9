"""What tests of a group's operations share: its members as it is told of them, and a writer beside it."""

import asyncio
from typing import Any

import grpc
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import lease_pb2, primary_pb2, state_pb2

from lab.eventually import eventually
from lab.nodes.consensus_group import Group, MemberProcess, acquire, new_id
from services.shared.runtime.rpc.status import parse_error

_PAUSE_S = 0.005
"""Between two rounds: without it the writer alone would keep a core busy."""


def described(member: MemberProcess) -> pb.Member:
    return pb.Member(
        member_id=member.member_id,
        name=member.name,
        raft_endpoint=f"127.0.0.1:{member.raft_port}",
        api_endpoint=member.api_endpoint,
    )


async def add(leader: MemberProcess, member: MemberProcess, *, auto_promote: bool = True) -> pb.AddMemberResponse:
    request = pb.AddMemberRequest(request_id=new_id(), member=described(member), auto_promote=auto_promote)
    return await leader.group.AddMember(request, timeout=10)


def voters(members: list[pb.Member]) -> set[int]:
    return {member.member_id for member in members if member.kind == pb.MEMBER_KIND_VOTER}


async def all_vote(member: MemberProcess, expected: set[int], *, within: float = 20) -> pb.GetStatusResponse:
    async def status() -> pb.GetStatusResponse | None:
        found = await member.status()
        return found if voters(list(found.members)) == expected else None

    found = await eventually(
        status, within=within, retry_on=grpc.aio.AioRpcError, message=lambda: member.output[-3000:]
    )
    assert found is not None
    return found


async def reaches(session: Any, state: lease_pb2.KeepAliveResponse.State.ValueType) -> None:
    """Read the stream of a session until it reports a state."""
    async with asyncio.timeout(20):
        while (await session.read()).state != state:
            pass


class Writer:
    """Publishes one primary after another, and remembers what was acknowledged."""

    def __init__(self, group: Group, members: list[MemberProcess]) -> None:
        self.acknowledged: list[str] = []
        self._group = group
        self.members = members
        self._task = asyncio.create_task(self._write())

    async def _write(self) -> None:
        request_id, token = new_id(), 0
        while True:
            for member in list(self.members):
                try:
                    if not token:
                        token = (await acquire(member)).lease.fencing_token
                    await member.state.PublishPrimary(self._request(request_id, token), timeout=1)
                except grpc.aio.AioRpcError as error:
                    if parse_error(error).reason in ("STALE_FENCING_TOKEN", "NOT_LEADER", "LEASE_HELD"):
                        token = 0
                    continue
                self.acknowledged.append(request_id)
                request_id = new_id()
            await asyncio.sleep(_PAUSE_S)

    def _request(self, request_id: str, token: int) -> state_pb2.PublishPrimaryRequest:
        request = state_pb2.PublishPrimaryRequest(
            request_id=request_id, fencing_token=token, cluster_id=request_id, alias=request_id, server_uuid="u"
        )
        request.endpoint = "db:3306"
        return request

    async def count(self, number: int) -> None:
        """Wait for so many more acknowledged writes."""
        until = len(self.acknowledged) + number

        async def enough() -> bool:
            return len(self.acknowledged) >= until

        await eventually(enough, within=30)

    async def close(self) -> None:
        """Write no more."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


async def stored(member: MemberProcess) -> set[str]:
    found: set[str] = set()
    request = primary_pb2.ListPrimariesRequest(page_size=1000)
    while True:
        page = await member.primary_service.ListPrimaries(request, timeout=10)
        found |= {primary.cluster_id for primary in page.primaries}
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token
