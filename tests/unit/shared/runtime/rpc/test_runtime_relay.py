"""A relayed call has the same caller, result and audit record as a direct one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.consensus.v1.registry_pb2 import SetTagRequest

from lab.nodes.certificates import Authority, bearer_token, trust_of, trust_state
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.call_limits import MAX_STREAMS_OF_CALLER
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.interceptors import at_end
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.runtime.security.callers import (
    FORWARDED_CALLER,
    PRESENTED_CALLER,
    Caller,
    CallerCredentials,
    current_caller,
)
from services.shared.runtime.security.identification import Identity
from services.shared.runtime.security.roles import REQUIRED, Role

REGISTRY = "primacy.consensus.v1.RegistryService"
RECOVERY = "primacy.recovery.v1.RecoveryService"
SET_TAG = f"/{REGISTRY}/SetTag"
WATCH = "/primacy.consensus.v1.GroupService/WatchLeader"
TRUST = trust_state({"cert:ann": "operator", "cert:bob": "operator@shop"}, bearer_token("ci", "operator", "secret"))
AS_ROOT = (PRESENTED_CALLER, CallerCredentials(Identity("unix:root", own=True), "10.0.0.1:1").serialise())
AS_ANN = (FORWARDED_CALLER, Caller("cert:ann", "10.0.0.1:1", Role.ADMIN).serialise())


class Node:
    """A server with two methods of consensus, and one that relays to it; both with TLS."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self._authority, self._stack = Authority(directory), stack
        self.records: list[Any] = []
        self.stream_sent, self.stream_ended = asyncio.Event(), asyncio.Event()
        settings = self._settings("node1")
        trust = trust_of(settings, TRUST)
        self.consensus = GrpcServer(settings, "consensus.primacy", {}, (REGISTRY,), trust=trust, audit=self._record)
        handlers: dict[str, Any] = {
            SET_TAG: grpc.unary_unary_rpc_method_handler(self._set_tag, SetTagRequest.FromString),
            WATCH: grpc.unary_stream_rpc_method_handler(self._watch),
        }
        for path, handler in handlers.items():
            _, service, method = path.split("/")
            generic = grpc.method_handlers_generic_handler(service, {method: handler})
            self.consensus.grpc.add_generic_rpc_handlers([generic])
        self.direct_port = self.consensus.listen("127.0.0.1:0")
        relay_to = {"consensus": f"127.0.0.1:{self.direct_port}"}
        self.recovery = GrpcServer(
            settings, "recovery.primacy", {}, (RECOVERY,), trust=trust, audit=self._record, relay_to=relay_to
        )
        self.relay_port = self.recovery.listen("127.0.0.1:0")

    def _settings(self, name: str) -> ServiceSettings:
        files = self._authority.issue(name)
        return ServiceSettings(tls_cert_file=files.cert, tls_key_file=files.key, tls_ca_file=files.ca)

    async def _record(self, request: Any) -> None:
        self.records += request.records

    async def _set_tag(self, _request: Any, _context: Any) -> bytes:
        return b""

    async def _watch(self, request: bytes, _context: Any) -> AsyncIterator[bytes]:
        at_end(self.stream_ended.set)
        yield current_caller().name.encode()
        if request:
            yield bytes(16 << 20)  # More than a client accepts without reading.
        self.stream_sent.set()
        await asyncio.Event().wait()

    async def channel(self, name: str, port: int) -> Any:
        return await self._stack.enter_async_context(open_channel(f"127.0.0.1:{port}", self._settings(name)))

    async def call(self, name: str, port: int, method: str, *metadata: Any) -> RemoteError:
        """Return the status of a call with an empty request."""
        try:
            await (await self.channel(name, port)).unary_unary(method)(b"", metadata=metadata, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            return parse_error(error)
        return RemoteError(grpc.StatusCode.OK, "", "", {})


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with AsyncExitStack() as stack:
        node = Node(tmp_path, stack)
        for server in (node.consensus, node.recovery):
            await server.start()
            stack.push_async_callback(server.stop)
        yield node


@pytest.mark.parametrize(
    ("name", "metadata", "caller", "reason"),
    [
        pytest.param("ann", (), "cert:ann", "", id="operator"),
        pytest.param("eve", (), "cert:eve", "ROLE_MISSING", id="viewer"),
        pytest.param("bob", (), "cert:bob", "CLUSTER_NOT_ALLOWED", id="operator of another cluster"),
        pytest.param("eve", (("authorization", "Bearer secret"),), "token:ci", "", id="token"),
        pytest.param("ann", (("authorization", "Bearer wrong"),), "cert:ann", "TOKEN_REFUSED", id="wrong token"),
        pytest.param("eve", (AS_ROOT,), "cert:eve", "ROLE_MISSING", id="forged credentials"),
        pytest.param("eve", (AS_ANN,), "cert:eve", "ROLE_MISSING", id="forged caller"),
        pytest.param(
            "eve", (AS_ROOT, ("authorization", "Bearer wrong")), "cert:eve", "TOKEN_REFUSED", id="forged, wrong token"
        ),
    ],
)
async def test_relayed_call_equals_direct_call(node: Node, name: str, metadata: Any, caller: str, reason: str) -> None:
    direct, relayed = [await node.call(name, port, SET_TAG, *metadata) for port in (node.direct_port, node.relay_port)]
    assert (relayed, relayed.reason) == (direct, reason)
    await node.recovery.stop()
    await node.consensus.stop()
    assert [(record.caller, record.reason) for record in node.records] == [(caller, reason)] * 2


async def test_methods_for_nodes_are_not_relayed(node: Node) -> None:
    method = next(path for path in REQUIRED if path.endswith("LeaseService/Acquire"))
    await node.consensus.stop()
    assert (await node.call("ann", node.relay_port, method)).code is grpc.StatusCode.UNIMPLEMENTED
    assert (await node.call("ann", node.relay_port, SET_TAG)).reason == "DEPENDENCY_UNAVAILABLE"


async def test_wrong_port_names_the_right_one(node: Node) -> None:
    error = await node.call("ann", node.direct_port, "/primacy.discovery.v1.DiscoveryService/GetCluster")
    assert error.reason == "WRONG_PORT"
    assert f"discovery, normally at port {node.direct_port - 3}" in error.message


@pytest.mark.parametrize("message", [pytest.param(b"", id="relay reads"), pytest.param(b"more", id="relay writes")])
async def test_cancelled_stream_ends_at_the_service(node: Node, message: bytes) -> None:
    stream = (await node.channel("eve", node.relay_port)).unary_stream(WATCH)(message)
    assert await stream.read() == b"cert:eve"
    await node.stream_sent.wait()
    await node.call("ann", node.relay_port, SET_TAG)  # A round trip, in which the relay receives the last message.
    stream.cancel()
    await node.stream_ended.wait()


async def test_stopping_relay_ends_streams_as_unavailable(node: Node) -> None:
    stream = (await node.channel("eve", node.relay_port)).unary_stream(WATCH)(b"")
    await stream.read()
    await node.recovery.stop()
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await stream.read()
    assert parse_error(failure.value).reason == "DEPENDENCY_UNAVAILABLE"


@pytest.mark.slow
@pytest.mark.parametrize("is_relayed", [False, True])
async def test_streams_of_a_viewer_fill_one_channel_and_leave_room_for_calls(node: Node, is_relayed: bool) -> None:
    port = node.relay_port if is_relayed else node.direct_port
    channel = await node.channel("eve", port)
    streams: list[Any] = []
    while len(streams) < MAX_STREAMS_OF_CALLER:
        burst = [channel.unary_stream(WATCH)(b"", timeout=120) for _ in range(1_000)]
        assert set(await asyncio.gather(*(stream.read() for stream in burst))) == {b"cert:eve"}
        streams += burst

    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await channel.unary_stream(WATCH)(b"").read()
    assert parse_error(failure.value).reason == "TOO_MANY_STREAMS"
    assert f"{MAX_STREAMS_OF_CALLER} open streams for cert:eve" in parse_error(failure.value).message
    assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
    assert await (await node.channel("ann", port)).unary_stream(WATCH)(b"").read() == b"cert:ann"
    for stream in streams:
        stream.cancel()
