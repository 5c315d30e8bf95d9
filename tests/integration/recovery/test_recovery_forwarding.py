"""A call that only the leading node may carry out is answered by any node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1 import recovery_pb2_grpc

from lab.nodes.certificates import Authority, Certificate
from services.recovery.api.recovery_server import (
    ERROR_DOMAIN,
    ERRORS,
    FORWARD_WITHIN_S,
    SERVICE_NAME,
    RecoveryServicer,
    carrying,
)
from services.recovery.core.model.finding import ConsensusLeader
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.forwarding import NEVER, ForwardInterceptor
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from tests.support.recovery.node import Node, dead_primary, running

FAILED = "p"
REQUEST = "0b8e4d3a-0000-4000-8000-0000000000ab"


class Served:
    """A node that is served, and a stub for it."""

    def __init__(self, node: Node, endpoint: str, channel: grpc.aio.Channel) -> None:
        self.node = node
        self.endpoint = endpoint
        self.stub: Any = recovery_pb2_grpc.RecoveryServiceStub(channel)


@asynccontextmanager
async def served(settings: ServiceSettings) -> AsyncIterator[Served]:
    node = Node(dead_primary())
    forwarding = ForwardInterceptor(carrying(partial(open_channel, settings=settings)), FORWARD_WITHIN_S)
    server = GrpcServer(settings, ERROR_DOMAIN, ERRORS, [SERVICE_NAME], interceptors=[forwarding])
    port = server.listen("127.0.0.1:0")
    recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(RecoveryServicer(node.app), server.grpc)
    await server.start()
    async with open_channel(f"127.0.0.1:{port}", settings) as channel, running(node):
        yield Served(node, f"127.0.0.1:{port}", channel)
    await server.grpc.stop(None)


def with_certificate(certificate: Certificate) -> ServiceSettings:
    return ServiceSettings(tls_cert_file=certificate.cert, tls_key_file=certificate.key, tls_ca_file=certificate.ca)


def follow(follower: Served, leader: Served) -> None:
    follower.node.node_state.leadership = ConsensusLeader("node1", leader.endpoint)


@pytest_asyncio.fixture(name="leader")
async def leader_of() -> AsyncIterator[Served]:
    async with served(ServiceSettings()) as node:
        yield node


@pytest_asyncio.fixture(name="follower")
async def follower_of(leader: Served) -> AsyncIterator[Served]:
    async with served(ServiceSettings()) as node:
        follow(node, leader)
        yield node


async def test_follower_has_the_leader_start_a_recovery(leader: Served, follower: Served) -> None:
    leader.node.report_for_operator()
    request = pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED, owner="ada")
    started = (await follower.stub.StartRecovery(request, timeout=10)).recovery
    assert (started.recovery_id, started.started_by) == (REQUEST, "ada")
    assert (await leader.node.closed()).recovery_id == REQUEST
    assert follower.node.executor.commands == []


async def test_nodes_with_certificates_carry_calls_as_well(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    first, second = (with_certificate(authority.issue(name)) for name in ("node1", "node2"))
    async with served(first) as leader, served(second) as follower:
        follow(follower, leader)
        leader.node.report_for_operator()
        await follower.stub.StartRecovery(pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED), timeout=10)
        assert (await leader.node.closed()).recovery_id == REQUEST
        async with open_channel(leader.endpoint) as channel:
            stranger: Any = recovery_pb2_grpc.RecoveryServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await stranger.StartRecovery(pb.StartRecoveryRequest(instance=FAILED), timeout=5)
    assert refusal.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


async def test_refusal_of_the_leader_is_told_as_it_is(leader: Served, follower: Served) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await follower.stub.StartRecovery(pb.StartRecoveryRequest(instance=FAILED))
    assert parse_error(refusal.value).reason == "NO_ACTIONABLE_FINDING"
    forwarded = await follower.stub.ListAttempts(pb.ListAttemptsRequest())
    assert [each.refusal for each in forwarded.attempts] == ["NO_ACTIONABLE_FINDING"]
    assert not (await follower.stub.ListAttempts(pb.ListAttemptsRequest(), metadata=(NEVER,))).attempts


async def test_who_follows_the_leader_itself_is_told_where_it_is(leader: Served, follower: Served) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await follower.stub.StartRecovery(pb.StartRecoveryRequest(instance=FAILED), metadata=(NEVER,))
    remote = parse_error(refusal.value)
    assert (remote.reason, remote.metadata["endpoint"]) == ("NOT_LEADER", leader.endpoint)


async def test_call_is_carried_on_once_only(leader: Served, follower: Served) -> None:
    leader.node.node_state.leadership = ConsensusLeader("node2", follower.endpoint)
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await follower.stub.StartRecovery(pb.StartRecoveryRequest(instance=FAILED), timeout=10)
    assert parse_error(refusal.value).metadata["endpoint"] == follower.endpoint


async def test_leader_that_does_not_answer_is_named(follower: Served) -> None:
    follower.node.node_state.leadership = ConsensusLeader("node9", "127.0.0.1:1")
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await follower.stub.StartRecovery(pb.StartRecoveryRequest(instance=FAILED), timeout=10)
    remote = parse_error(refusal.value)
    assert (remote.code, remote.reason) == (grpc.StatusCode.UNAVAILABLE, "DEPENDENCY_UNAVAILABLE")
    assert "node9" in remote.message


async def test_recovery_that_was_just_started_is_found(leader: Served) -> None:
    leader.node.report_for_operator()
    await leader.stub.StartRecovery(pb.StartRecoveryRequest(request_id=REQUEST, instance=FAILED))
    watch = leader.stub.WatchRecovery(
        pb.WatchRecoveryRequest(recovery_id=REQUEST, view=pb.RECOVERY_VIEW_FULL), timeout=10
    )
    first = watch.read()
    await leader.node.closed()
    leader.node.echo()
    assert (await first).recovery.recovery_id == REQUEST
