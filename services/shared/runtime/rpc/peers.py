"""Where a service runs on the other nodes, according to the membership of the Raft group."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NoReturn, Self

import grpc
from primacy.consensus.v1 import consensus_pb2, consensus_pb2_grpc

from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import end_if_cancelled

log = logging.getLogger(__name__)

_CALL_S: Final = 1.0
_RETRY_S: Final = 0.1
_POLL_S: Final = 5.0


class Peers:
    """Channels to one service on the other nodes. The last known members apply while consensus does not respond."""

    def __init__(
        self, service: Service, open_channel: OpenChannel, consensus_endpoint: str, fixed: Sequence[str] | None = None
    ) -> None:
        """Create it in the event loop; as a context manager, it closes its channels in the end.

        Args:
            consensus_endpoint: Consensus on this node; empty = there is no group.
            fixed: Endpoints that apply instead of the membership.
        """
        self._service = service
        self._open_channel = open_channel
        self._consensus = open_channel(consensus_endpoint) if consensus_endpoint and fixed is None else None
        self._opened: dict[str, grpc.aio.Channel] = {}
        self.endpoints: Sequence[str] | None = None if self._consensus is not None else fixed or ()
        """None: the membership is not known yet, or this node has not been added to it."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        for channel in filter(None, (self._consensus, *self._opened.values())):
            await channel.close()

    def channel(self, endpoint: str) -> grpc.aio.Channel:
        if endpoint not in self._opened:
            self._opened[endpoint] = self._open_channel(endpoint)
        return self._opened[endpoint]

    async def current(self) -> Mapping[str, grpc.aio.Channel]:
        """Read the membership now, within a second; return the channels by endpoint."""
        await self._read()
        return {endpoint: self.channel(endpoint) for endpoint in self.endpoints or ()}

    async def known(self) -> Sequence[str]:
        """Wait until the membership is known, and return the endpoints."""
        while await self._read() is None:  # noqa: ASYNC110  It polls consensus, not an event.
            await asyncio.sleep(_RETRY_S)
        return self.endpoints or ()

    async def follow(self, changed: Callable[[Sequence[str]], None]) -> NoReturn:
        """Call `changed` with the endpoints as soon as they are known, and within seconds of each change."""
        reported = await self.known()
        changed(reported)
        while True:
            await asyncio.sleep(_POLL_S)
            if (endpoints := await self.known()) != reported:
                reported = endpoints
                changed(endpoints)

    async def _read(self) -> Sequence[str] | None:
        if self._consensus is None:
            return self.endpoints
        group = consensus_pb2_grpc.GroupServiceStub(self._consensus)
        try:
            status = await group.GetStatus(consensus_pb2.GetStatusRequest(), timeout=_CALL_S, wait_for_ready=True)
        except grpc.aio.AioRpcError:
            end_if_cancelled()
            return self.endpoints
        others = [member for member in status.members if member.member_id != status.member.member_id]
        endpoints = sorted(_endpoint(member, self._service) for member in others)
        if len(others) < len(status.members) and endpoints != self.endpoints:
            self.endpoints = endpoints
            log.info("peers.changed", extra={"endpoints": endpoints})
        return self.endpoints


def _endpoint(member: consensus_pb2.Member, service: Service) -> str:
    host, _, port = member.api_endpoint.rpartition(":")
    return NodeAddress(host.strip("[]"), int(port) - Service.CONSENSUS.value).endpoint(service)
