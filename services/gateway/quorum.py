"""Tells a pending election from a partition, by asking the other voters whether they have lost the leader too.

See `docs/reference/routing.md#routing-without-a-leader`.
"""

import asyncio
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Final, NoReturn

import grpc
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import consensus_pb2_grpc

from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.rpc.grpc_client import response_or_none

_CALL_S: Final = 1.0
_PAUSE_S: Final = 0.2
"""Between two checks, however many clusters request one."""
_SAME_TIME: Final = timedelta(seconds=1)
"""Contacts that differ by less are the same loss of a leader. Heartbeats are at most 200 ms apart."""


def is_majority_leaderless(own: pb.GetStatusResponse, others: Iterable[pb.GetStatusResponse]) -> bool:
    """Return whether a majority of the voters has had no leader since this node lost it.

    Each step of a failover needs a majority, so none can have run elsewhere. A voter that has heard from a leader later
    than this node does not count, even if it has none now. Neither does one that does not know, as after its restart.
    With a shared backend, a single node can lead, so a majority proves nothing.
    """
    if own.shared_backend or not own.HasField("staleness"):
        return False
    least = max(own.staleness.ToTimedelta() - _SAME_TIME, _SAME_TIME)
    leaderless = {status.member.member_id for status in (own, *others) if status.staleness.ToTimedelta() >= least}
    voters = {member.member_id for member in own.members if member.kind == pb.MEMBER_KIND_VOTER}
    return 2 * len(leaderless & voters) > len(voters)


class QuorumCheck:
    """Reads the status of the voters on request.

    Attributes:
        leaderless_at: The last monotonic time at which `is_majority_leaderless` was true.
    """

    def __init__(self, consensus: grpc.aio.Channel, channel_to: Callable[[str], grpc.aio.Channel]) -> None:
        """Take the channel to consensus on this node, and a function that returns one for another endpoint."""
        self._consensus = consensus
        self._channel_to = channel_to
        self._requested = asyncio.Event()
        self.leaderless_at = float("-inf")

    def request(self) -> None:
        """Start a check, or let one follow the check that is running."""
        self._requested.set()

    async def run(self) -> NoReturn:
        while True:
            await self._requested.wait()
            self._requested.clear()
            await self._check()
            await asyncio.sleep(_PAUSE_S)

    async def _check(self) -> None:
        began_at = monotonic_s()
        own = await _read_status(self._consensus)
        if own is None or own.shared_backend:
            return
        others: list[pb.GetStatusResponse] = []

        async def ask(member: pb.Member) -> None:
            if (status := await _read_status(self._channel_to(member.api_endpoint))) is not None:
                others.append(status)
            # At each response, because the former leader is silent until the deadline.
            if is_majority_leaderless(own, others):
                self.leaderless_at = began_at

        async with asyncio.TaskGroup() as tasks:
            for member in own.members:
                if member.kind == pb.MEMBER_KIND_VOTER and member.member_id != own.member.member_id:
                    tasks.create_task(ask(member))


async def _read_status(channel: grpc.aio.Channel) -> pb.GetStatusResponse | None:
    group = consensus_pb2_grpc.GroupServiceStub(channel)
    return await response_or_none(group.GetStatus(pb.GetStatusRequest(), timeout=_CALL_S))
