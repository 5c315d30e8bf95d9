"""Who may call what: each method has a role, each certificate too, and the server compares them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pb2 import MethodOptions
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from services.shared.runtime.callers import current_caller
from services.shared.runtime.grpc_client import open_channel
from services.shared.runtime.grpc_server import GrpcServer, UnsafeListener
from services.shared.runtime.roles import INTERNAL_SERVICES, REQUIRED, Role, Roles, Token
from services.shared.runtime.settings import ServiceSettings
from services.shared.runtime.status import RemoteError, parse_error
from tests.support.certificates import Authority, Certificate
from tests.support.eventually import eventually

PROTOS = Path(__file__).parents[3] / "protos"
FILES = [
    import_module(".".join(path.relative_to(PROTOS).with_suffix("").parts) + "_pb2").DESCRIPTOR
    for path in sorted(PROTOS.glob("primacy/*/*/*.proto"))
    if path.name != "hook.proto"  # Users implement this service.
]
FILE: dict[str, Any] = {"node": ["node*"], "admin": ["ann"], "operator": ["*.ops.example", "unix:eve", "token:ci"]}


def test_every_method_has_a_role_and_no_other_name_has() -> None:
    services = [service for file in FILES for service in file.services_by_name.values()]
    methods = {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
    assert {name for name in REQUIRED if name.startswith("/primacy.")} == methods


def test_public_files_neither_contain_nor_import_internal_calls() -> None:
    services = {service.full_name: file for file in FILES for service in file.services_by_name.values()}
    internal = {services[name] for name in INTERNAL_SERVICES}
    assert {name for name, file in services.items() if file in internal} == INTERNAL_SERVICES
    assert not [file.name for file in FILES if file not in internal and internal & set(file.dependencies)]
    assert {path.split("/")[1] for path, role in REQUIRED.items() if role is Role.NODE} <= INTERNAL_SERVICES


def test_viewers_may_call_exactly_the_methods_that_declare_no_side_effects() -> None:
    for service in (service for file in FILES for service in file.services_by_name.values()):
        for method in service.methods:
            role = REQUIRED[f"/{service.full_name}/{method.name}"]
            only_reads = method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
            assert role is Role.NODE or only_reads == (role is Role.VIEWER), method.full_name


@pytest.mark.parametrize(
    ("names", "role"),
    [
        pytest.param({"cert:ann"}, Role.ADMIN, id="by-name"),
        pytest.param({"cert:x", "cert:bob.ops.example"}, Role.OPERATOR, id="by-pattern"),
        pytest.param({"cert:ann", "cert:node1"}, Role.NODE, id="the-highest"),
        pytest.param({"cert:somebody"}, Role.VIEWER, id="without-a-role"),
        pytest.param({"unix:ann"}, Role.VIEWER, id="of-another-kind"),
        pytest.param({"cert:unix:eve"}, Role.VIEWER, id="that-pretends-another-kind"),
        pytest.param({"unix:eve"}, Role.OPERATOR, id="of-a-unix-user"),
        pytest.param(set(), Role.VIEWER, id="without-a-name"),
    ],
)
def test_certificate_has_the_role_of_its_names(names: set[str], role: Role) -> None:
    assert Roles.parse(json.dumps(FILE)).role_of(names) is role


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"king": ["ann"]}',
        '{"admin": "ann"}',
        '{"admin": [1]}',
        '{"admin@shop": ["ann"]}',
        '{"operator@": ["ann"]}',
        '{"tokens": ["ci"]}',
        '{"tokens": {"ci": {"sha256": "secret"}}}',
        '{"tokens": {"ci": {"sha256": "%s", "expires": "2030-01-01"}}}' % ("0" * 64),
    ],
)
def test_file_without_roles_is_refused(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011  Its text is for people.
        Roles.parse(text)


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Answers one method that reads, as a stream, and one that changes something."""

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
        while True:
            yield discovery_pb2.WatchTopologyResponse(revision=1)
            await asyncio.sleep(0.05)

    async def ClearNames(self, request: Any, context: Any) -> discovery_pb2.ClearNamesResponse:
        self.caller = current_caller().name
        return discovery_pb2.ClearNamesResponse()


def secure_channel(port: int, certificate: Certificate) -> grpc.aio.Channel:
    credentials = grpc.ssl_channel_credentials(
        certificate.ca.read_bytes(), certificate.key.read_bytes(), certificate.cert.read_bytes()
    )
    return grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, (("grpc.ssl_target_name_override", "node1"),))


def stub(port: int, certificate: Certificate) -> discovery_pb2_grpc.DiscoveryServiceAsyncStub:
    return discovery_pb2_grpc.DiscoveryServiceStub(secure_channel(port, certificate))


@asynccontextmanager
async def serving(own: Certificate, roles_file: Path, servicer: Discovery | None = None) -> AsyncIterator[int]:
    """Serve with TLS and yield the port."""
    settings = ServiceSettings(tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca, roles_file=roles_file)
    server = GrpcServer(settings, "discovery.primacy", {}, ["primacy.discovery.v1.DiscoveryService"])
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer or Discovery(), server.grpc)  # type: ignore[abstract]
    port = server.listen("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop()


async def test_new_connections_see_a_renewed_certificate(tmp_path: Path) -> None:
    authority, other = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    own, renewed = authority.issue("node1"), other.issue("node1")
    async with serving(own, authority.roles_file) as port:
        await stub(port, authority.issue("ann")).ClearNames(discovery_pb2.ClearNamesRequest())
        for before, after in ((own.cert, renewed.cert), (own.key, renewed.key), (own.ca, renewed.ca)):
            before.write_bytes(after.read_bytes())
        await stub(port, other.issue("ann")).ClearNames(discovery_pb2.ClearNamesRequest())


async def test_service_shows_its_renewed_certificate_in_later_calls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    own, renewed = authority.issue("node1"), authority.issue("node1b")
    settings = ServiceSettings(
        tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca, roles_file=authority.roles_file
    )
    servicer = Discovery()  # type: ignore[abstract]
    async with (
        serving(authority.issue("node2"), authority.roles_file, servicer) as port,
        open_channel(f"127.0.0.1:{port}", settings) as channel,
    ):
        other: discovery_pb2_grpc.DiscoveryServiceAsyncStub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        stream: Any = other.WatchTopology(discovery_pb2.WatchTopologyRequest())
        await stream.read()

        async def seen_as() -> str:
            await other.ClearNames(discovery_pb2.ClearNamesRequest())
            return servicer.caller

        assert await seen_as() == "cert:node1"
        for before, after in ((own.key, renewed.key), (own.cert, renewed.cert)):
            before.write_bytes(after.read_bytes())

        async def renewed_one() -> bool:
            return await seen_as() == "cert:node1b"

        await eventually(renewed_one, within=10)
        assert (await stream.read()).revision == 1
        stream.cancel()


async def refused(call: Awaitable[Any]) -> RemoteError:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    return parse_error(error.value)


async def test_server_refuses_what_the_role_of_the_caller_does_not_allow(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    secret, until = "s3cret", datetime.now(UTC)
    tokens = {
        "ci": Token.of(secret, until + timedelta(days=1)).as_json(),
        "old": Token.of("ended", until).as_json(),
    }
    authority.roles_file.write_text(json.dumps({**FILE, "tokens": tokens}), encoding="utf-8")
    clear = discovery_pb2.ClearNamesRequest()
    async with serving(authority.issue("node1"), authority.roles_file) as port:
        reader, operator = stub(port, authority.issue("reader")), stub(port, authority.issue("bob.ops.example"))
        await operator.ClearNames(clear)
        stream: Any = reader.WatchTopology(discovery_pb2.WatchTopologyRequest())
        assert (await stream.read()).revision == 1
        stream.cancel()
        told = await refused(reader.ClearNames(clear))
        assert (told.code, told.reason) == (grpc.StatusCode.PERMISSION_DENIED, "ROLE_MISSING")
        assert (told.metadata["caller"], told.metadata["required"]) == ("cert:reader", "operator")

        await reader.ClearNames(clear, metadata=(("authorization", f"Bearer {secret}"),))
        for wrong in ("ended", "s3cre"):
            told = await refused(operator.ClearNames(clear, metadata=(("authorization", f"bearer {wrong}"),)))
            assert (told.code, told.reason) == (grpc.StatusCode.UNAUTHENTICATED, "TOKEN_REFUSED")


async def test_revoked_certificate_loses_streams_that_are_open(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with serving(authority.issue("node1"), authority.roles_file) as port:
        caller = stub(port, authority.issue("eve"))
        stream: Any = caller.WatchTopology(discovery_pb2.WatchTopologyRequest())
        assert (await stream.read()).revision == 1
        authority.roles_file.write_text('{"node": ["*"], "revoked": ["eve"]}', encoding="utf-8")

        async def read_on() -> None:
            while await stream.read() is not grpc.aio.EOF:
                pass

        assert (await refused(asyncio.wait_for(read_on(), 10))).reason == "ROLE_MISSING"
        assert (await refused(caller.ClearNames(discovery_pb2.ClearNamesRequest()))).metadata["role"] == "revoked"


async def test_certificates_need_roles(tmp_path: Path) -> None:
    own = Authority(tmp_path).issue("node1")
    settings = ServiceSettings(tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca)
    with pytest.raises(UnsafeListener, match="primacy certs"):
        GrpcServer(settings, "discovery.primacy", {}, []).listen("127.0.0.1:0")
    with pytest.raises(ValueError, match="cannot read"):
        ServiceSettings(roles_file=tmp_path / "absent.json")


async def test_request_is_not_decoded_for_a_caller_without_the_role(tmp_path: Path) -> None:
    """Two MiB of empty messages take a second of the event loop, in which a leader loses its lease."""
    authority = Authority(tmp_path)
    authority.roles_file.write_text(json.dumps(FILE), encoding="utf-8")
    async with serving(authority.issue("node1"), authority.roles_file) as port:
        channel = secure_channel(port, authority.issue("reader"))
        call: Any = channel.unary_unary("/primacy.discovery.v1.DiscoveryService/ClearNames")
        told = await refused(call(b"\xff\xff"))
        assert told.reason == "ROLE_MISSING"
