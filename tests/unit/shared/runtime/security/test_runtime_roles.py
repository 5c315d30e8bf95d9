"""Who may call what: each method has a role, each certificate too, and the server compares them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pb2 import MethodOptions
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub
from primacy.analysis.v1 import verdict_pb2, verdict_pb2_grpc
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate, bearer_token, trust_of, trust_state
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer, UnsafeListener
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.certificates import key_id, read_key
from services.shared.runtime.security.roles import INTERNAL_SERVICES, REQUIRED, Role
from tests.support.tls_stubs import secure_channel, stub

PROTOS = Path(__file__).parents[5] / "protos"
FILES = [
    import_module(".".join(path.relative_to(PROTOS).with_suffix("").parts) + "_pb2").DESCRIPTOR
    for path in sorted(PROTOS.glob("primacy/*/*/*.proto"))
    if path.name != "hook.proto"  # Users implement this service.
]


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


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Answers one method that reads, as a stream, and one that changes something."""

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
        while True:
            yield discovery_pb2.WatchTopologyResponse(revision=1)
            await asyncio.sleep(0.05)

    async def ClearNames(self, request: Any, context: Any) -> discovery_pb2.ClearNamesResponse:
        self.caller = current_caller().name
        return discovery_pb2.ClearNamesResponse()


def settings_of(own: Certificate) -> ServiceSettings:
    return ServiceSettings(tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca)


@asynccontextmanager
async def serving(
    own: Certificate, trust: TrustSource | None = None, servicer: Discovery | None = None
) -> AsyncIterator[int]:
    """Serve with TLS and yield the port."""
    server = GrpcServer(
        settings_of(own), "discovery.primacy", {}, ["primacy.discovery.v1.DiscoveryService"], trust=trust
    )
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer or Discovery(), server.grpc)  # type: ignore[abstract]
    port = server.listen("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop()


class Verdicts(verdict_pb2_grpc.VerdictServiceServicer):
    """An internal service that only reads."""

    async def WatchVerdicts(self, request: Any, context: Any) -> AsyncIterator[verdict_pb2.WatchVerdictsResponse]:
        yield verdict_pb2.WatchVerdictsResponse()


async def test_internal_service_is_served_to_nodes_only_and_is_not_in_reflection(tmp_path: Path) -> None:
    authority, name = Authority(tmp_path), "primacy.analysis.v1.VerdictService"
    own = authority.issue("node1")
    server = GrpcServer(settings_of(own), "analysis.primacy", {}, [name])
    verdict_pb2_grpc.add_VerdictServiceServicer_to_server(Verdicts(), server.grpc)
    port, request = server.listen("127.0.0.1:0"), verdict_pb2.WatchVerdictsRequest()
    await server.start()
    try:
        async with secure_channel(port, own) as node, secure_channel(port, authority.issue("ann", "admin")) as admin:
            await verdict_pb2_grpc.VerdictServiceStub(node).WatchVerdicts(request).read()
            refusal = await refused(verdict_pb2_grpc.VerdictServiceStub(admin).WatchVerdicts(request).read())
            assert (refusal.code, refusal.reason) == (grpc.StatusCode.UNIMPLEMENTED, "NOT_PUBLIC")
            questions = [
                ServerReflectionRequest(list_services=""),
                *(ServerReflectionRequest(file_containing_symbol=service) for service in INTERNAL_SERVICES),
            ]
            reflection: Any = ServerReflectionStub(admin)  # type: ignore[arg-type]
            listing, *described = [answer async for answer in reflection.ServerReflectionInfo(iter(questions))]
    finally:
        await server.stop()
    assert name not in {service.name for service in listing.list_services_response.service}
    assert all(answer.HasField("error_response") for answer in described)


async def test_new_connections_see_a_renewed_certificate(tmp_path: Path) -> None:
    authority, other = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    own, renewed = authority.issue("node1"), other.issue("node1")
    async with serving(own) as port:
        await stub(port, authority.issue("ann", "admin")).ClearNames(discovery_pb2.ClearNamesRequest())
        for before, after in ((own.cert, renewed.cert), (own.key, renewed.key), (own.ca, renewed.ca)):
            before.write_bytes(after.read_bytes())
        await stub(port, other.issue("ann", "admin")).ClearNames(discovery_pb2.ClearNamesRequest())


async def test_service_shows_its_renewed_certificate_in_later_calls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    own, renewed = authority.issue("node1"), authority.issue("node1b")
    settings = settings_of(own)
    servicer = Discovery()  # type: ignore[abstract]
    async with (
        serving(authority.issue("node2"), None, servicer) as port,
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
    own, secret, clear = authority.issue("node1"), "s3cret", discovery_pb2.ClearNamesRequest()
    tokens = bearer_token("ci", "operator", secret), bearer_token("old", "operator", "ended", timedelta())
    async with serving(
        own, trust_of(settings_of(own), trust_state({"cert:*.ops.example": "operator"}, *tokens))
    ) as port:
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
    own, eve, renewed = authority.issue("node1"), authority.issue("eve"), authority.issue("eve", beside="new")
    trust = trust_of(settings_of(own))
    async with serving(own, trust) as port:
        stream: Any = stub(port, eve).WatchTopology(discovery_pb2.WatchTopologyRequest())
        assert (await stream.read()).revision == 1
        trust.update(TrustState(revoked_key_ids=[key_id(read_key(eve.key).public_key())]))

        async def read_on() -> None:
            while await stream.read() is not grpc.aio.EOF:
                pass

        assert (await refused(asyncio.wait_for(read_on(), 10))).reason == "CERTIFICATE_REFUSED"
        clear = discovery_pb2.ClearNamesRequest()
        reasons = [(await refused(stub(port, caller).ClearNames(clear))).reason for caller in (eve, renewed)]
        assert reasons == ["CERTIFICATE_REFUSED", "ROLE_MISSING"]


async def test_node_that_may_have_missed_a_revocation_lets_only_itself_change_anything(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    own, ann, clear = authority.issue("node1"), authority.issue("ann", "admin"), discovery_pb2.ClearNamesRequest()
    trust = trust_of(settings_of(own))
    trust.current = False
    async with serving(own, trust) as port:

        async def read() -> None:
            stream: Any = stub(port, ann).WatchTopology(discovery_pb2.WatchTopologyRequest())
            await stream.read()
            stream.cancel()

        await read()
        assert (await refused(stub(port, ann).ClearNames(clear))).reason == "TRUST_OUTDATED"
        trust.update(None)  # As after a restart.
        assert (await refused(read())).reason == "TRUST_OUTDATED"
        await stub(port, own).ClearNames(clear)


async def test_server_does_not_start_with_a_damaged_certificate(tmp_path: Path) -> None:
    own = Authority(tmp_path).issue("node1")
    own.cert.write_text("damaged")
    with pytest.raises(UnsafeListener, match="no usable certificate"):
        GrpcServer(settings_of(own), "discovery.primacy", {}, []).listen("127.0.0.1:0")


async def test_request_is_not_decoded_for_a_caller_without_the_role(tmp_path: Path) -> None:
    """Two MiB of empty messages take a second of the event loop, in which a leader loses its lease."""
    authority = Authority(tmp_path)
    async with serving(authority.issue("node1")) as port:
        channel = secure_channel(port, authority.issue("reader"))
        call: Any = channel.unary_unary("/primacy.discovery.v1.DiscoveryService/ClearNames")
        told = await refused(call(b"\xff\xff"))
        assert told.reason == "ROLE_MISSING"
