"""The other services find their peers in the membership of the group."""

import contextlib
from pathlib import Path

import grpc

from lab.eventually import eventually
from lab.nodes.consensus_group import MemberProcess, consensus_group
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.peers import Peers
from tests.integration.consensus.operating import add


def discovery_of(member: MemberProcess) -> str:
    return f"127.0.0.1:{int(member.api_endpoint.rpartition(':')[2]) - Service.CONSENSUS.value}"


async def test_peers_follow_the_membership_and_outlast_consensus(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, size=1) as group, contextlib.AsyncExitStack() as stack:
        first, second = group.member(1), await group.joiner(stack, 2)
        of_first, of_second = (Peers(Service.DISCOVERY, open_channel, one.api_endpoint) for one in (first, second))
        stack.push_async_callback(of_first.close)
        stack.push_async_callback(of_second.close)
        first.start()
        second.start()
        assert not await of_first.known()
        await eventually(second.status, within=30, retry_on=grpc.aio.AioRpcError)
        await of_second.current()
        assert of_second.endpoints is None, "a node that waits to be added does not know that it has no peers"

        await add(await group.leader(), second)
        assert await of_second.known() == [discovery_of(first)]
        assert list(await eventually(of_first.current, within=30)) == [discovery_of(second)]

        first.kill()
        assert list(await of_first.current()) == [discovery_of(second)]
