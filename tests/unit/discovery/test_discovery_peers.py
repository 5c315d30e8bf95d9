"""What one node is told to watch, all watch."""

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import grpc
import pytest
import pytest_asyncio
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from services.discovery.peers import PeersInterceptor
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import InstanceUnknown
from services.shared.runtime.rpc.forwarding import NEVER
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer

DB1 = "db1"


class Node(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Notes what it is told; does not know `nobody`."""

    def __init__(self) -> None:
        self.told: list[str] = []

    async def Discover(self, request: pb.DiscoverRequest, context: Any) -> pb.DiscoverResponse:
        self.told.append(f"discover {request.instance}")
        return pb.DiscoverResponse()

    async def Forget(self, request: pb.ForgetRequest, context: Any) -> pb.ForgetResponse:
        if request.instance == "nobody":
            raise InstanceUnknown("nobody")
        self.told.append(f"forget {request.instance}")
        return pb.ForgetResponse()

    async def Refresh(self, request: pb.RefreshRequest, context: Any) -> pb.RefreshResponse:
        self.told.append("refresh")
        return pb.RefreshResponse()


class Suite:
    """Three nodes that know one another, and a stub of the first; a fourth one is not there."""

    def __init__(self) -> None:
        self.nodes = [Node() for _ in range(3)]  # type: ignore[abstract]  # The other methods are not called.
        self.stub: Any = None

    @property
    def told(self) -> list[list[str]]:
        return [node.told for node in self.nodes]


async def unchanged(peers: dict[str, grpc.aio.Channel]) -> dict[str, grpc.aio.Channel]:
    return peers


@pytest_asyncio.fixture
async def suite() -> AsyncIterator[Suite]:
    suite, servers = Suite(), []
    channels: list[dict[str, grpc.aio.Channel]] = [{} for _ in suite.nodes]
    for node, peers in zip(suite.nodes, channels, strict=True):
        forwarding = PeersInterceptor(partial(unchanged, peers))
        server = GrpcServer(ServiceSettings(), "discovery.primacy", {}, (), interceptors=[forwarding])
        discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(node, server.grpc)
        servers.append((server, f"127.0.0.1:{server.listen('127.0.0.1:0')}"))
        await server.start()
    for number, peers in enumerate(channels):
        others = [endpoint for slot, (_, endpoint) in enumerate(servers) if slot != number]
        peers.update({endpoint: open_channel(endpoint) for endpoint in (*others, "127.0.0.1:1")})
    async with open_channel(servers[0][1]) as channel:
        suite.stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        yield suite
    for peers in channels:
        for each in peers.values():
            await each.close()
    for server, _ in servers:
        await server.grpc.stop(None)


async def test_others_are_told_once_and_one_that_is_away_keeps_nobody(suite: Suite) -> None:
    await suite.stub.Discover(pb.DiscoverRequest(instance=DB1), timeout=10)
    await suite.stub.Forget(pb.ForgetRequest(instance=DB1), timeout=10)
    assert suite.told == [["discover db1", "forget db1"]] * 3


async def test_call_for_one_node_stays_there(suite: Suite) -> None:
    await suite.stub.Discover(pb.DiscoverRequest(instance=DB1), timeout=10, metadata=(NEVER,))
    await suite.stub.Refresh(pb.RefreshRequest(instance=DB1), timeout=10)
    assert suite.told == [["discover db1", "refresh"], [], []]


async def test_what_fails_here_is_not_passed_on(suite: Suite) -> None:
    with pytest.raises(grpc.aio.AioRpcError):
        await suite.stub.Forget(pb.ForgetRequest(instance="nobody"), timeout=10)
    assert suite.told == [[], [], []]
