"""What one caller may ask for at a time."""

import asyncio
import json
import logging
import socket
from typing import Any

import grpc
import pytest
from google.protobuf.message import DecodeError
from primacy.recovery.v1.recovery_pb2 import GetRecoveryRequest

from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.logs import JsonFormatter
from services.shared.runtime.rpc.call_limits import (
    MAX_OPEN,
    MAX_PER_S,
    MAX_REQUEST,
    MAX_RUNNING,
    Arrivals,
    CallLimits,
    TooManyCalls,
)
from services.shared.runtime.rpc.connections import Connections
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import Caller, set_caller
from services.shared.runtime.security.identification import Identity
from services.shared.runtime.security.roles import Role


def decode(data: bytes) -> str:
    if data == b"nonsense":
        raise DecodeError
    return data.decode()


class Server:
    """One method behind the limits, whose calls end when `go_on` is set."""

    def __init__(self) -> None:
        self.running = 0
        self.go_on = asyncio.Event()
        self._limits = CallLimits()

    async def _answer(self, request: str, _: object) -> str:
        self.running += 1
        await self.go_on.wait()
        self.running -= 1
        return request

    async def call(self, data: bytes, role: Role = Role.VIEWER, name: str = "cert:eve") -> Any:
        set_caller(Caller(name, "", role))
        method: Any = grpc.unary_unary_rpc_method_handler(self._answer, request_deserializer=decode)
        handler = self._limits.wrap(method, "/example.Service/Method")
        return await handler.unary_unary(handler.request_deserializer(data), None)


@pytest.mark.parametrize(
    ("role", "data"),
    [
        pytest.param(Role.VIEWER, b"x" * (MAX_REQUEST[Role.VIEWER] + 1), id="long"),
        pytest.param(Role.OPERATOR, b"x" * (MAX_REQUEST[Role.OPERATOR] + 1), id="long-for-an-operator"),
        pytest.param(Role.NODE, b"nonsense", id="nonsense"),
    ],
)
async def test_request_that_no_caller_needs_is_refused(role: Role, data: bytes) -> None:
    server = Server()
    with pytest.raises(InvalidField):
        await server.call(data, role)
    assert not server.running


async def test_calls_of_a_viewer_wait_for_one_another_and_hold_up_nobody_else() -> None:
    server = Server()
    calls = [asyncio.create_task(server.call(b"a")) for _ in range(MAX_OPEN)]
    await asyncio.sleep(0)
    for _ in range(5):
        await asyncio.sleep(0)
    assert server.running == MAX_RUNNING
    with pytest.raises(TooManyCalls):
        await server.call(b"a")
    others = [
        asyncio.create_task(server.call(b"b", Role.NODE)),
        asyncio.create_task(server.call(b"b", name="cert:bob")),
    ]
    for _ in range(5):
        await asyncio.sleep(0)
    assert server.running == MAX_RUNNING + len(others)
    server.go_on.set()
    assert await asyncio.gather(*calls, *others) == ["a"] * MAX_OPEN + ["b"] * len(others)
    assert await server.call(b"a") == "a"


async def test_turn_of_a_viewer_ends_when_the_response_is_delivered() -> None:
    server, delivered = Server(), asyncio.Event()
    server.go_on.set()

    async def call() -> None:
        await server.call(b"a")
        await delivered.wait()  # gRPC sends the response in the same task.

    slow = [asyncio.create_task(call()) for _ in range(MAX_RUNNING)]
    await asyncio.sleep(0)
    another = asyncio.create_task(server.call(b"a"))
    done, _ = await asyncio.wait((another,), timeout=0.01)
    assert not done
    delivered.set()
    await asyncio.gather(*slow, another)


class Sender:
    """The context of a call whose request arrives when `arrive` is set; also the identification of its caller."""

    def __init__(self, name: str = "cert:eve") -> None:
        self._identity = Identity(name, own=name == "unix:root")
        self.arrive = asyncio.Event()
        self.is_read = False

    async def identify(self, _: object) -> Identity:
        return self._identity

    def invocation_metadata(self):
        return ()

    def peer(self) -> str:
        return "ipv4:10.1.0.7:1234"

    async def read(self) -> bytes:
        self.is_read = True
        await self.arrive.wait()
        return b"a"


async def test_unfinished_requests_of_a_caller_are_received_a_few_at_a_time() -> None:
    async def answer(request: bytes, _: object) -> bytes:
        return request

    async def refuse(error: Exception, _: object) -> None:
        raise error

    eve, root = Sender(), Sender("unix:root")
    arrivals = Arrivals(eve, TrustSource(ServiceSettings()))  # type: ignore[arg-type]
    method = arrivals.handler("", grpc.unary_unary_rpc_method_handler(answer), refuse).stream_unary
    senders = [Sender() for _ in range(MAX_OPEN)]
    calls = [asyncio.create_task(method(None, sender)) for sender in senders]
    await asyncio.sleep(0.01)
    assert sum(sender.is_read for sender in senders) == MAX_RUNNING
    with pytest.raises(TooManyCalls):
        await method(None, Sender())
    of_root = Arrivals(root, TrustSource(ServiceSettings())).handler(  # type: ignore[arg-type]
        "", grpc.unary_unary_rpc_method_handler(answer), refuse
    )
    root.arrive.set()
    assert await of_root.stream_unary(None, root) == b"a"
    for sender in senders:
        sender.arrive.set()
    assert await asyncio.gather(*calls) == [b"a"] * MAX_OPEN


async def test_lines_of_a_call_name_the_recovery_that_it_is_about() -> None:
    async def line(_request: object, _context: object) -> str:
        return JsonFormatter("recovery", "node1").format(logging.makeLogRecord({"msg": "event"}))

    method: Any = grpc.unary_unary_rpc_method_handler(line, request_deserializer=GetRecoveryRequest.FromString)
    handler = CallLimits().wrap(method, "/primacy.recovery.v1.RecoveryService/GetRecovery")
    written = await handler.unary_unary(GetRecoveryRequest(recovery_id="r-1").SerializeToString(), None)
    assert json.loads(written)["recovery_id"] == "r-1"


@pytest.mark.parametrize(
    ("method", "most"),
    [("/grpc.health.v1.Health/Check", MAX_PER_S), ("/primacy.consensus.v1.LeaseService/KeepAlive", MAX_PER_S // 50)],
)
async def test_caller_with_a_flood_of_calls_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, method: str, most: int
) -> None:
    async def answer(request: bytes, _: object) -> bytes:
        return request

    async def refuse(error: Exception, _: object) -> None:
        raise error

    eve = Sender()
    ended: list[str] = []
    eve.arrive.set()
    arrivals = Arrivals(eve, TrustSource(ServiceSettings()))  # type: ignore[arg-type]
    monkeypatch.setattr(arrivals.connections, "end", ended.append)
    call = arrivals.handler(method, grpc.unary_unary_rpc_method_handler(answer), refuse).stream_unary
    for _ in range(most):
        assert await call(None, eve) == b"a"
    for _ in range(2):
        with pytest.raises(TooManyCalls):
            await call(None, eve)
    assert ended == ["10.1.0.7:1234"] * 2


def test_server_ends_the_connection_of_one_client() -> None:
    connections = Connections()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connections.port = listener.getsockname()[1]
        eve, ann = (socket.create_connection(listener.getsockname(), timeout=5) for _ in range(2))
        accepted = [listener.accept()[0] for _ in range(2)]
        connections.end("{}:{}".format(*eve.getsockname()))
        assert eve.recv(1) == b""
        for each in accepted:
            if each.getpeername() == ann.getsockname():
                each.send(b"a")
        assert ann.recv(1) == b"a"
        for each in (eve, ann, *accepted):
            each.close()


async def test_bursts_of_calls_on_one_connection_are_not_refused() -> None:
    server = GrpcServer(ServiceSettings(), "example.primacy", {}, ())
    port = server.listen("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/grpc.health.v1.Health/Check")
            for calls in (1, 100, 100, 100):
                await asyncio.gather(*(check(b"", timeout=60) for _ in range(calls)))
    finally:
        await server.grpc.stop(None)
