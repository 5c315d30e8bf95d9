"""The nodes that an agent calls. They have no TLS and send no keys, like those of 0.2.0, so only the lists count."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc

from lab.eventually import eventually
from services.agent.memory import Memory
from services.agent.nodes import Nodes
from services.agent.settings import JOIN_FILE, AgentSettings, ServerSettings, TlsFiles
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.config.nodes import Service

UNREACHABLE = "127.0.0.1:1"


class Node:
    def __init__(self) -> None:
        self.server = grpc.aio.server()
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.endpoint = f"127.0.0.1:{self.port}"
        self.token = 0
        self.members: list[str] = []
        servicer: Any = self
        self.HandOver = self.Rewind = self.Connect
        agent_pb2_grpc.add_AgentServiceServicer_to_server(servicer, self.server)

    async def Connect(self, requests: AsyncIterator[pb.ConnectRequest], context: Any) -> None:
        while True:
            expire_ns = boottime_ns() + 60 * 10**9
            await context.write(pb.ConnectResponse(fencing_token=self.token, expire_ns=expire_ns, nodes=self.members))
            await asyncio.sleep(0.02)


@pytest.fixture
async def group() -> AsyncIterator[list[Node]]:
    nodes = [Node() for _ in range(3)]
    for node in nodes:
        await node.server.start()
    yield nodes
    for node in nodes:
        await node.server.stop(None)


@contextlib.asynccontextmanager
async def following(memory: Memory, node: Node, host: str = "127.0.0.1") -> AsyncIterator[Nodes]:
    """Run the streams of an agent whose file names one node."""
    address = f"{host}:{node.port - Service.RECOVERY.value}"
    nodes = Nodes(AgentSettings((address,), (ServerSettings(3306),), TlsFiles("", "", ""), "", True), memory)
    task = asyncio.create_task(nodes.run())
    try:
        yield nodes
    finally:
        task.cancel()
        await asyncio.wait([task])


async def lead(nodes: Nodes, memory: Memory, leader: Node, *others: str) -> None:
    leader.token, leader.members = memory.facts.fencing_token + 1, sorted([leader.endpoint, *others])
    await eventually(
        lambda: (list(memory.facts.nodes), nodes.endpoints) == (leader.members, {*leader.members}), within=30
    )


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_agent_follows_while_all_nodes_are_replaced_and_never_returns_to_its_file(
    group: list[Node], tmp_path: Path, host: str
) -> None:
    (a, b, c), memory = group, Memory(tmp_path / "state.json")
    async with following(memory, a, host) as nodes:
        await lead(nodes, memory, a)
        for old, new in ((a, b), (b, c)):
            new.members = [old.endpoint, new.endpoint]
            await lead(nodes, memory, old, new.endpoint)
            old.token = 0
            await lead(nodes, memory, new, old.endpoint)
            await lead(nodes, memory, new)
    async with following(memory, a, host) as nodes:
        assert nodes.endpoints == {c.endpoint}
    async with following(memory, b) as nodes:
        assert nodes.endpoints == {b.endpoint, c.endpoint}, "an operator has edited the file"


async def test_removed_node_of_the_file_is_dropped_while_another_node_is_down(
    group: list[Node], tmp_path: Path
) -> None:
    (a, b, _), memory = group, Memory(tmp_path / "state.json")
    a.members = [a.endpoint, b.endpoint, UNREACHABLE]
    memory.facts.nodes = tuple(a.members)  # As 0.2.0 has stored them.
    async with following(memory, a) as nodes:
        await lead(nodes, memory, b, UNREACHABLE)


async def test_file_stays_in_use_behind_a_port_mapping(group: list[Node], tmp_path: Path) -> None:
    (a, *_), memory = group, Memory(tmp_path / "state.json")
    a.token, a.members = 1, [UNREACHABLE]
    async with following(memory, a) as nodes:
        await eventually(lambda: memory.facts.nodes, within=30)
        assert nodes.endpoints == {a.endpoint, UNREACHABLE}


def test_state_of_the_previous_release_lasts_until_the_agent_joins_again(tmp_path: Path) -> None:
    file = tmp_path / "state.json"
    file.write_text('{"fencing_token": 9, "nodes": ["a:1"], "epochs": {"shop": 3}, "processes": {}}')
    assert Memory(file).facts.fencing_token == 9
    (tmp_path / JOIN_FILE).write_text("new")
    facts = Memory(file).facts
    assert (facts.fencing_token, facts.nodes, facts.epochs) == (0, (), {})
