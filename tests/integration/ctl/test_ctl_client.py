"""The client against real gRPC servers: which node is asked, and when the next one is."""

from contextlib import AsyncExitStack
from typing import Any

import pytest
from primacy.consensus.v1 import consensus_pb2, primary_pb2

from lab.nodes.suite import free_base_port
from services.ctl.client import PRIMARIES, Call, Suite
from services.ctl.failure import CtlError, Exit
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.errors import ClusterUnknown, DependencyUnavailable, NoLeader, NotLeader
from tests.integration.ctl.ctl_world import FOLLOWER, SILENCE, FakeNode, running

LIST = PRIMARIES.call(lambda stub: stub.ListPrimaries, primary_pb2.ListPrimariesRequest())
WATCH = PRIMARIES.stream(lambda stub: stub.WatchPrimaries, primary_pb2.WatchPrimariesRequest())


def entry(alias: str) -> primary_pb2.WatchPrimariesResponse:
    """Return a message of the directory's stream."""
    return primary_pb2.WatchPrimariesResponse(changed=[primary_pb2.Primary(alias=alias)])


def listed(alias: str) -> primary_pb2.ListPrimariesResponse:
    """Return a directory with one entry."""
    return primary_pb2.ListPrimariesResponse(primaries=[primary_pb2.Primary(alias=alias)])


async def fakes(stack: AsyncExitStack, *answers: dict[str, Any]) -> list[FakeNode]:
    """Run a node for each set of answers."""
    nodes = [FakeNode(NodeAddress("127.0.0.1", free_base_port(2)), each) for each in answers]
    return [await stack.enter_async_context(running(node)) for node in nodes]


async def suite_of(stack: AsyncExitStack, *nodes: NodeAddress, timeout_s: float = 2.0) -> Suite:
    """Return a client of nodes."""
    return await stack.enter_async_context(Suite(nodes, timeout_s))


async def watched(suite: Suite) -> list[str]:
    """Return the aliases of a stream until it ends or fails."""
    aliases = []
    async for message in suite.watch(WATCH):
        aliases += [primary.alias for primary in message.changed]
    return aliases


async def test_read_stops_at_the_first_answer() -> None:
    async with AsyncExitStack() as stack:
        first, second = await fakes(stack, {"ListPrimaries": listed("a")}, {"ListPrimaries": listed("b")})
        suite = await suite_of(stack, first.node, second.node)

        answer = await suite.first(LIST)

    assert answer.primaries[0].alias == "a"
    assert second.asked == []


def status_with(**fields: Any) -> consensus_pb2.GetStatusResponse:
    return consensus_pb2.GetStatusResponse(**{"term": 2, "leader": FOLLOWER.leader, "applied_index": 9, **fields})


@pytest.mark.parametrize(
    "status",
    [
        pytest.param(status_with(leader=None), id="cut-off"),
        pytest.param(status_with(applied_index=0), id="wiped"),
        pytest.param(status_with(applied_index=3), id="behind"),
        pytest.param(status_with(blockers=[consensus_pb2.BLOCKER_QUARANTINED]), id="quarantined"),
        pytest.param(status_with(term=1, leader={"name": "node1"}), id="deposed-leader"),
        pytest.param(status_with(applied_index=2, leader={"name": "node1"}), id="group-of-its-own"),
    ],
)
async def test_node_without_the_state_of_the_majority_is_not_asked(status: consensus_pb2.GetStatusResponse) -> None:
    async with AsyncExitStack() as stack:
        answers = {"ListPrimaries": listed("b"), "WatchPrimaries": [entry("b")]}
        first, second = await fakes(stack, {"GetStatus": status}, answers)
        suite = await suite_of(stack, first.node, second.node)

        assert await suite.first(LIST) == await suite.leader(LIST) == listed("b")
        assert await watched(suite) == ["b"]

    assert (first.asked, suite.may_be_outdated) == ([], False)


async def test_refusal_is_not_asked_for_a_second_time() -> None:
    async with AsyncExitStack() as stack:
        first, second = await fakes(stack, {"ListPrimaries": ClusterUnknown("x")}, {"ListPrimaries": listed("b")})
        suite = await suite_of(stack, first.node, second.node)

        with pytest.raises(CtlError, match="unknown cluster x"):
            await suite.first(LIST)

    assert second.asked == []


async def test_when_nobody_answers_all_are_named() -> None:
    nodes = [NodeAddress("127.0.0.1", free_base_port(2)) for _ in range(2)]
    async with AsyncExitStack() as stack:
        suite = await suite_of(stack, *nodes)

        with pytest.raises(CtlError) as failure:
            await suite.first(LIST)

    assert failure.value.exit_code is Exit.UNAVAILABLE
    assert all(node.endpoint(Service.CONSENSUS) in str(failure.value) for node in nodes)


async def test_leader_named_by_a_refusal_is_asked_although_nobody_named_it_here() -> None:
    async with AsyncExitStack() as stack:
        (leader,) = await fakes(stack, {"ListPrimaries": listed("led")})
        refusal = NotLeader("node1", leader.node.endpoint(Service.CONSENSUS))
        (follower,) = await fakes(stack, {"ListPrimaries": refusal})
        suite = await suite_of(stack, follower.node)

        answer = await suite.leader(LIST)

    assert answer.primaries[0].alias == "led"


async def test_followers_that_name_each_other_end_at_the_deadline() -> None:
    async with AsyncExitStack() as stack:
        first, second = await fakes(stack, {}, {})
        first.answers["ListPrimaries"] = NotLeader("node2", second.node.endpoint(Service.CONSENSUS))
        second.answers["ListPrimaries"] = NotLeader("node1", first.node.endpoint(Service.CONSENSUS))
        suite = await suite_of(stack, first.node, timeout_s=0.6)

        with pytest.raises(CtlError, match="is not the leader") as failure:
            await suite.leader(LIST)

    assert failure.value.exit_code is Exit.REFUSED


@pytest.mark.parametrize("obstacle", [NoLeader(), DependencyUnavailable("recovery", "the lease has just ended")])
async def test_call_is_repeated_until_its_obstacle_has_passed(obstacle: Exception) -> None:
    async with AsyncExitStack() as stack:
        (node,) = await fakes(stack, {"ListPrimaries": obstacle})
        suite = await suite_of(stack, node.node)
        calls = 0

        def call(channel: Any, timeout: float) -> Any:
            nonlocal calls
            calls += 1
            if calls == 2:
                node.answers["ListPrimaries"] = listed("elected")
            return LIST.make(channel, timeout)

        answer = await suite.leader(Call(LIST.service, call))

    assert answer.primaries[0].alias == "elected"


async def test_call_that_is_not_repeatable_ends_with_an_unknown_outcome_but_passes_over_a_closed_port() -> None:
    async with AsyncExitStack() as stack:
        lost, other = await fakes(
            stack, {"ListPrimaries": DependencyUnavailable("consensus", "lost")}, {"ListPrimaries": listed("b")}
        )
        suite = await suite_of(stack, lost.node, other.node)
        with pytest.raises(CtlError, match="may have taken effect"):
            await suite.leader(LIST, is_repeatable=False)
        assert other.asked == []

        closed = NodeAddress("127.0.0.1", free_base_port(2)).endpoint(Service.CONSENSUS)
        lost.answers["ListPrimaries"] = NotLeader("gone", closed)
        suite = await suite_of(stack, lost.node, other.node)
        assert (await suite.leader(LIST, is_repeatable=False)).primaries[0].alias == "b"


async def test_refusal_after_an_unknown_outcome_keeps_its_reason() -> None:
    async with AsyncExitStack() as stack:
        (node,) = await fakes(stack, {"ListPrimaries": DependencyUnavailable("consensus", "lost")})
        suite = await suite_of(stack, node.node)

        def call(channel: Any, timeout: float) -> Any:
            if node.asked:
                node.answers["ListPrimaries"] = ClusterUnknown("shop")
            return LIST.make(channel, timeout)

        with pytest.raises(CtlError, match="earlier attempt") as raised:
            await suite.leader(Call(LIST.service, call))
    assert raised.value.reason == "CLUSTER_UNKNOWN"


async def test_without_any_node_a_leader_is_not_waited_for() -> None:
    async with AsyncExitStack() as stack:
        suite = await suite_of(stack, NodeAddress("127.0.0.1", free_base_port(2)), timeout_s=3600)

        with pytest.raises(CtlError, match="does not respond"):
            await suite.leader(LIST)


async def test_watch_goes_on_with_the_next_node_when_one_falls_silent() -> None:
    async with AsyncExitStack() as stack:
        first, second = await fakes(stack, {"WatchPrimaries": [entry("a"), SILENCE]}, {"WatchPrimaries": [entry("b")]})
        suite = await suite_of(stack, first.node, second.node)

        assert await watched(suite) == ["a", "b"]


async def test_watch_passes_over_a_node_that_is_gone() -> None:
    async with AsyncExitStack() as stack:
        (second,) = await fakes(stack, {"WatchPrimaries": [entry("b")]})
        suite = await suite_of(stack, NodeAddress("127.0.0.1", free_base_port(2)), second.node)

        assert await watched(suite) == ["b"]


async def test_watch_ends_when_the_only_node_falls_silent() -> None:
    async with AsyncExitStack() as stack:
        (node,) = await fakes(stack, {"WatchPrimaries": [SILENCE]})
        suite = await suite_of(stack, node.node, timeout_s=0.3)

        with pytest.raises(CtlError, match="did not respond in time"):
            await watched(suite)
