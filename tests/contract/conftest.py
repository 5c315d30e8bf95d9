"""What the contract tests talk to: a whole suite of three nodes that watches a primary and two replicas."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

import grpc
import pytest
import pytest_asyncio

from lab import Lab
from lab.eventually import eventually
from lab.nodes.consensus_group import STEADY
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.config.nodes import Service
from tests.contract.tools import BufCurl, Grpcurl, Tool, find_grpcurl

GRPC_SERVICES = tuple(service for service in Service if service is not Service.GATEWAY)


@dataclass(frozen=True, slots=True)
class NodeEndpoints:
    """Where the services of one node are."""

    discovery: str
    analysis: str
    recovery: str
    consensus: str

    @classmethod
    def of(cls, node: SuiteNode) -> NodeEndpoints:
        """Return the endpoints of a node."""
        return cls(**{service.label: node.node.endpoint(service) for service in GRPC_SERVICES})


@dataclass(frozen=True, slots=True)
class Staging:
    """A suite and what it watches.

    Attributes:
        primary: Where the primary is, `host:port`.
        replicas: Where its replicas are.
        password: Of the account the suite has on the servers.
        leader: The node that leads.
        followers: The others.
    """

    primary: str
    replicas: tuple[str, ...]
    password: str
    leader: NodeEndpoints
    followers: tuple[NodeEndpoints, ...]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def staging(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Staging]:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        settings = {f"PRIMACY_CONSENSUS_{name.upper()}": value for name, value in STEADY.items()}
        async with Suite(fleet, tmp_path_factory.mktemp("staging"), settings=settings, asynchronous=True) as suite:
            await suite.settled(fleet)
            for node in suite.nodes:
                await eventually(partial(_healthy, node), within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)
            leader = await suite.leader()
            yield Staging(
                primary=fleet.primary.endpoint,
                replicas=tuple(replica.endpoint for replica in fleet.replicas),
                password=fleet.credentials.management.password,
                leader=NodeEndpoints.of(leader),
                followers=tuple(NodeEndpoints.of(node) for node in suite.nodes if node is not leader),
            )


async def _healthy(node: SuiteNode) -> bool:
    answers = [
        await BufCurl().call(node.node.endpoint(each), "grpc.health.v1.Health/Check", {}) for each in GRPC_SERVICES
    ]
    assert [answer.messages for answer in answers] == [({"status": "SERVING"},)] * len(answers), GRPC_SERVICES
    return True


async def _tool(name: str) -> Tool:
    if name == "buf-reflection":
        return BufCurl()
    if name == "buf-schema":
        return BufCurl("--schema", "protos")
    return Grpcurl(await asyncio.to_thread(find_grpcurl))


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["buf-reflection", "buf-schema", "grpcurl"])
async def tool(request: pytest.FixtureRequest) -> Tool:
    return await _tool(request.param)


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["buf-reflection", "grpcurl"])
async def reflecting_tool(request: pytest.FixtureRequest) -> Tool:
    return await _tool(request.param)
