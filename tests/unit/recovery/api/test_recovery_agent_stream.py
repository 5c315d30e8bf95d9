"""What a node sends to an agent that connects to it."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from primacy.recovery.v1 import agent_pb2 as pb

from services.recovery.api.agent_server import AgentServicer
from services.recovery.controller.rewinds import Rewinds
from services.recovery.core.model.finding import ConsensusLeader
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import primary

NODES = ["n1:14053", "n2:14053"]


class PlaintextCall:
    """The context of a call without a certificate."""

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    def peer(self) -> str:
        return "ipv4:192.0.2.1:50000"


async def one_report() -> AsyncIterator[pb.ConnectRequest]:
    yield pb.ConnectRequest()


@pytest.mark.parametrize(("leader", "named"), [("node2", NODES), ("", [])], ids=["follower", "without a leader"])
async def test_follower_names_the_other_nodes_while_it_has_a_leader(leader: str, named: list[str]) -> None:
    node = Node(FakeFleet(primary()))
    node.node_state.leadership = ConsensusLeader(leader, NODES[1] if leader else "", local=False)
    servicer = AgentServicer(
        lambda: node.app.node, lambda: NODES, None, lambda *_: asyncio.sleep(0, ""), lambda: Rewinds(node.app)
    )

    first, *_ = [response async for response in servicer.Connect(one_report(), PlaintextCall())]

    assert (first.fencing_token, list(first.nodes)) == (0, named)
