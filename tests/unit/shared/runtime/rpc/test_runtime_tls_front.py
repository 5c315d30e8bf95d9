"""On the port with the TLS front, a token suffices, and a certificate means what it means on any other port."""

import asyncio
import contextlib
import socket
from datetime import timedelta

import grpc
import pytest

from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.certificates import Authority, bearer_token, trust_of, trust_state
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.call_limits import at_end
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.callers import PRESENTED_CALLER, CallerCredentials, current_caller
from services.shared.runtime.security.identification import Identity, certified_names
from services.shared.runtime.security.roles import REQUIRED, Role, role_of_callers

RECOVERY = "primacy.recovery.v1.RecoveryService"
READ, SWITCH, REBUILD, WATCH = (
    f"/{RECOVERY}/{name}" for name in ("GetEpoch", "StartSwitchover", "StartRebuild", "WatchRecovery")
)
RELAYED = "/primacy.consensus.v1.PrimaryService/GetPrimary"
INTERNAL = [method for method in REQUIRED if role_of_callers(method) in (Role.NODE, Role.AGENT)]
TOKENS = [bearer_token(role, role, f"{role}-secret") for role in ("viewer", "operator", "admin")]
TRUST = trust_state({}, *TOKENS, bearer_token("old", "admin", "old-secret", timedelta(seconds=-1)))
AS_ROOT = (PRESENTED_CALLER, CallerCredentials(Identity("unix:root", own=True), "10.0.0.1:1").serialise())
LARGE = 3 << 20


async def describe_caller(_request, context):
    caller = current_caller()
    return f"{caller.name} {caller.address.rpartition(':')[0]} {sorted(certified_names(context))}".encode()


def serve(server, handlers):
    for path, handler in handlers.items():
        _, service, method = path.split("/")
        server.grpc.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])


class Node:
    """A server with the front, which relays to one without."""

    def __init__(self, directory, stack, listen_host):
        self.authority, self._stack = Authority(directory), stack
        self.files = files = self.authority.issue("node1")
        settings = ServiceSettings(tls_cert_file=files.cert, tls_key_file=files.key, tls_ca_file=files.ca)
        self.trust, self.stream_ended = trust_of(settings, TRUST), asyncio.Event()
        describe = grpc.unary_unary_rpc_method_handler(describe_caller)
        self.plain = GrpcServer(settings, "consensus.primacy", {}, (), trust=self.trust)
        serve(self.plain, dict.fromkeys((RELAYED, READ), describe))
        self.plain_port = self.plain.listen("127.0.0.1:0")
        relay_to = {"consensus": f"127.0.0.1:{self.plain_port}"}
        self.server = GrpcServer(
            settings, "recovery.primacy", {}, (RECOVERY,), trust=self.trust, relay_to=relay_to, admits_tokens=True
        )
        serve(self.server, dict.fromkeys((READ, SWITCH, REBUILD, *INTERNAL), describe))
        serve(self.server, {WATCH: grpc.unary_stream_rpc_method_handler(self._watch)})
        self.port = self.server.listen(f"{listen_host}:0")
        self.host = "127.0.0.1"

    async def _watch(self, _request, _context):
        at_end(self.stream_ended.set)
        while True:
            yield bytes(LARGE)

    async def channel(self, certificate=None, port=None):
        own = () if certificate is None else (certificate.key.read_bytes(), certificate.cert.read_bytes())
        credentials = grpc.ssl_channel_credentials(self.files.ca.read_bytes(), *own)
        options = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
        options += (("grpc.ssl_target_name_override", "node1"),)
        channel = grpc.aio.secure_channel(f"{self.host}:{port or self.port}", credentials, options)
        return await self._stack.enter_async_context(channel)

    async def call(self, method, token="", *metadata, certificate=None, port=None):
        """Return the description of the caller, or the reason or the code of the error."""
        if token:
            metadata += (("authorization", f"Bearer {token}-secret"),)
        try:
            channel = await self.channel(certificate, port)
            return (await channel.unary_unary(method)(b"", metadata=metadata, timeout=60)).decode()
        except grpc.aio.AioRpcError as error:
            return parse_error(error).reason or error.code().name


@pytest.fixture
async def node(tmp_path, request):
    async with contextlib.AsyncExitStack() as stack:
        node = Node(tmp_path / "own", stack, getattr(request, "param", "127.0.0.1"))
        for server in (node.plain, node.server):
            await server.start()
            stack.push_async_callback(server.stop)
        yield node


@pytest.mark.parametrize(
    ("token", "method", "expected"),
    [
        ("viewer", READ, "token:viewer 127.0.0.1 []"),
        ("viewer", SWITCH, "ROLE_MISSING"),
        ("operator", SWITCH, "token:operator 127.0.0.1 []"),
        ("operator", REBUILD, "ROLE_MISSING"),
        ("admin", REBUILD, "token:admin 127.0.0.1 []"),
        ("viewer", RELAYED, "token:viewer 127.0.0.1 ['127.0.0.1', 'node1', 'primacy:role:node']"),
        *((token, method, "TOKEN_REFUSED") for token in ("", "wrong", "old") for method in (READ, RELAYED)),
    ],
)
async def test_token_has_its_role_and_no_token_has_none(node, token, method, expected):
    assert await node.call(method, token) == expected


@pytest.mark.parametrize("method", sorted({method.split("/")[1]: method for method in INTERNAL}.values()))
async def test_no_token_calls_a_method_for_nodes_or_agents(node, method):
    assert await node.call(method, "admin") == "NOT_PUBLIC"


async def test_token_cannot_call_for_another_caller(node):
    assert [await node.call(method, "admin", AS_ROOT) for method in (READ, RELAYED)] == ["ROLE_MISSING"] * 2


async def test_other_ports_still_need_a_certificate(node):
    assert await node.call(READ, "admin", port=node.plain_port) == "UNAVAILABLE"


@pytest.mark.parametrize(("name", "role"), [("ann", "admin"), ("node2", "")])
async def test_certificate_has_the_same_names_as_without_the_front(node, name, role):
    certificate = node.authority.issue(name, role)
    with_front, without = [
        await node.call(READ, certificate=certificate, port=port) for port in (None, node.plain_port)
    ]
    assert (with_front, with_front.split()[0]) == (without, f"cert:{name}")


@pytest.mark.parametrize(
    ("node", "host"), [("[::1]", "[::1]"), ("0.0.0.0", "[::1]"), ("[::]", "127.0.0.1")], indirect=["node"]
)
async def test_caller_has_its_address_in_either_ip_version(node, host):
    if not socket.has_dualstack_ipv6():
        raise MissingPrerequisite("the kernel has no IPv6")
    node.host = host
    callers = [await node.call(method, "viewer") for method in (READ, RELAYED)]
    callers.append(await node.call(READ, certificate=node.authority.issue("ann", "admin")))
    assert [caller.split()[:2] for caller in callers] == [["token:viewer", host]] * 2 + [["cert:ann", host]]


async def test_bad_certificate_is_refused_even_with_a_token(node, tmp_path):
    expired, foreign = node.authority.issue("ann", valid_for=timedelta(days=-1)), Authority(tmp_path).issue("node1")
    assert [await node.call(READ, "admin", certificate=bad) for bad in (expired, foreign)] == ["UNAVAILABLE"] * 2


async def test_inner_socket_serves_only_the_front(node):
    async with grpc.aio.insecure_channel(node.server.front.inner_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await channel.unary_unary(READ)(b"", metadata=(("authorization", "Bearer admin-secret"),), timeout=60)
    assert error.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_new_connections_get_a_replaced_authority_and_certificate(node, tmp_path):
    replacement = Authority(tmp_path).issue("node1")
    for name in ("key", "cert", "ca"):
        getattr(node.files, name).write_bytes(getattr(replacement, name).read_bytes())
    assert await node.call(READ, "viewer") == "token:viewer 127.0.0.1 []"


async def has_ended(call):
    return await call.read() is grpc.aio.EOF


async def test_stream_carries_large_messages_and_ends_with_its_token(node):
    call = (await node.channel()).unary_stream(WATCH)(b"", metadata=(("authorization", "Bearer viewer-secret"),))
    assert [len(await call.read()) for _ in range(3)] == [LARGE] * 3
    node.trust.update(trust_state({}))
    with pytest.raises(grpc.aio.AioRpcError, match="UNAUTHENTICATED"):
        await eventually(lambda: has_ended(call), within=60)


async def test_stream_ends_with_its_connection(node):
    channel = await node.channel()
    await channel.unary_stream(WATCH)(b"", metadata=(("authorization", "Bearer viewer-secret"),)).read()
    await channel.close()
    await eventually(node.stream_ended.is_set, within=60)


@pytest.mark.slow
async def test_only_a_connection_without_any_credential_is_closed(node):
    stranger, known = await node.channel(), await node.channel()
    await known.unary_unary(READ)(b"", metadata=(("authorization", "Bearer viewer-secret"),), timeout=60)
    await stranger.channel_ready()
    with socket.create_connection(("127.0.0.1", node.port)) as silent:
        await stranger.wait_for_state_change(grpc.ChannelConnectivity.READY)
        assert silent.recv(1) == b""
    assert known.get_state() is grpc.ChannelConnectivity.READY


async def test_credential_that_is_used_shortly_before_its_expiry_is_reported(node):
    now, tokens = wall_now(), []
    for name, age, left in (("due", 300, 13), ("early", 300, 15), ("brief", 1, 1)):
        tokens.append(token := bearer_token(name, "viewer", f"{name}-secret", timedelta(days=left)))
        token.written.write_time.FromDatetime(now - timedelta(days=age))
    node.trust.update(trust_state({}, *tokens))
    for token in tokens:
        await node.call(READ, token.holder)
    for name, left in (("shop", timedelta(seconds=60)), ("node2", timedelta(seconds=60)), ("ann", timedelta(days=1))):
        await node.call(READ, certificate=node.authority.issue(name, valid_for=left))
    in_use = node.trust.expiring.in_use
    assert [(credential.name, host) for credential, host in in_use(now)] == [
        ("token:due", "127.0.0.1"),
        ("cert:shop", "127.0.0.1"),
    ]
    assert in_use(now + timedelta(minutes=15)) == []
