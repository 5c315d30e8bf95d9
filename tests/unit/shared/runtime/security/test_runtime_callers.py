"""Who makes a call, on loopback: the kernel names the Unix user, and another one needs a role."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from lab.nodes.certificates import trust_of, trust_state
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.process import user_name
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.callers import FORWARDED_CALLER, SERVICE, Caller, current_caller, forwarded_caller
from services.shared.runtime.security.identification import LoopbackIdentities, local_users
from services.shared.runtime.security.roles import Role
from tests.support.other_user import NOBODY, needs_root, relay_of, socket_of

ANN = Caller("cert:ann", "10.1.0.7:1234", Role.OPERATOR, ("shop*",))


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Notes who called."""

    def __init__(self) -> None:
        self.callers: list[Caller] = []

    async def ClearNames(self, request: Any, context: Any) -> discovery_pb2.ClearNamesResponse:
        self.callers.append(current_caller())
        return discovery_pb2.ClearNamesResponse()

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
        self.callers.append(current_caller())
        yield discovery_pb2.WatchTopologyResponse(revision=1)


async def call(endpoint: str, metadata: tuple[tuple[str, bytes], ...] = ()) -> None:
    async with open_channel(endpoint) as channel:
        stub: discovery_pb2_grpc.DiscoveryServiceAsyncStub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        async for _ in stub.WatchTopology(discovery_pb2.WatchTopologyRequest(), metadata=metadata):
            pass
        await stub.ClearNames(discovery_pb2.ClearNamesRequest(), metadata=metadata)


@needs_root
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "localhost"])
@pytest.mark.parametrize("is_viewer", [False, True])
async def test_another_user_of_the_host_has_only_the_role_that_it_was_given(host: str, is_viewer: bool) -> None:
    service, settings = Discovery(), ServiceSettings()  # type: ignore[abstract]
    own, other = f"unix:{user_name(0)}", f"unix:{user_name(NOBODY)}"
    trust = trust_of(settings, trust_state({other: "viewer"} if is_viewer else {}))
    server = GrpcServer(settings, "discovery.primacy", {}, ["primacy.discovery.v1.DiscoveryService"], trust=trust)
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(service, server.grpc)
    endpoint = f"{host}:{server.listen(f'{host}:0')}"
    await server.start()
    try:
        await call(endpoint)
        assert [(caller.name, caller.role) for caller in service.callers] == [(own, Role.NODE)] * 2
        service.callers.clear()
        async with relay_of(NOBODY, endpoint.replace("localhost", "127.0.0.1")) as theirs:
            with pytest.raises(grpc.aio.AioRpcError, match="sudo -u") as refused:
                await call(theirs, ((FORWARDED_CALLER, ANN.serialise()),))
        told = parse_error(refused.value)
        assert (told.code, told.reason, told.metadata["caller"]) == (
            grpc.StatusCode.PERMISSION_DENIED,
            "ROLE_MISSING",
            other,
        )
        assert [(caller.name, caller.role) for caller in service.callers] == [(other, Role.VIEWER)] * is_viewer
        service.callers.clear()
        await call(endpoint, ((FORWARDED_CALLER, ANN.serialise()),))
        assert service.callers == [ANN] * 2
    finally:
        await server.stop()


def test_outside_a_call_the_service_acts_itself() -> None:
    assert current_caller() == SERVICE
    ((_, data),) = forwarded_caller()
    assert Caller.parse(data) == SERVICE


@needs_root
def test_closed_connection_belongs_to_nobody() -> None:
    users = local_users()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket_of(NOBODY) as client:
        server = listener.getsockname()
        client.connect(server)
        accepted, peer = listener.accept()
        with accepted:
            owners = [users.owner(peer, server), users.owner(server, peer)]
            assert [owner and owner[0] for owner in owners] == [NOBODY, 0]
            client.close()
            assert users.owner(peer, server) is None


async def test_call_of_a_connection_that_has_ended_is_not_taken_for_the_next_one_at_its_port() -> None:
    """GRPC cancels the call in a moment; until then the socket found at the port may be that of another user."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        identities = LoopbackIdentities("127.0.0.1", port)
        with socket.create_connection(("127.0.0.1", port)) as client:
            peer = f"ipv4:127.0.0.1:{client.getsockname()[1]}"
            first = asyncio.ensure_future(identities.of(peer))
            await asyncio.sleep(0)
            assert not first.done(), "nothing is known yet of this socket"
            assert (await first).own
            again = asyncio.ensure_future(identities.of(peer))
            await asyncio.sleep(0)
            assert again.done(), "further calls do not wait"
