"""Queues of the streams to peers, who is reached, and how answers find their callers."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import raft_pb2 as pb
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from lab.eventually import eventually
from services.consensus.core.raft.messages import (
    AppendAck,
    AppendReject,
    AppendRequest,
    Heartbeat,
    Message,
    PreVoteRequest,
    Removed,
    TimeoutNow,
    VoteRefusal,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import Configuration, RaftMember, configuration_of
from services.consensus.core.raft.outputs import Outgoing
from services.consensus.core.raft.status import Unreached
from services.consensus.server import ERRORS
from services.consensus.transport.grpc_transport import PendingVotes, RaftServicer
from services.consensus.transport.handshake import Handshake, KnownGroup
from services.consensus.transport.peer_stream import MAX_QUEUE, SendQueue
from services.consensus.transport.peers import PeerAddress, PeerEvents, Peers
from services.shared.runtime.rpc.grpc_server import ErrorInterceptor


def beat(round_: int) -> Heartbeat:
    return Heartbeat(1, 1, 0, 0, 0, round_)


def ack(match_index: int) -> AppendAck:
    return AppendAck(1, 1, match_index, 0, 0)


def append(prev_index: int) -> AppendRequest:
    return AppendRequest(1, 1, prev_index, 1, (), 0, 0, 0)


async def drain(queue: SendQueue, count: int) -> list[object]:
    return [await queue.get() for _ in range(count)]


async def test_newer_heartbeat_and_ack_replace_unsent_older_ones() -> None:
    queue = SendQueue()
    refusal = AppendReject(1, 1, 5, 4, 1, 0, 0)
    for message in (beat(1), ack(7), refusal, beat(2), ack(8)):
        queue.put(message)
    assert await drain(queue, 3) == [refusal, beat(2), ack(8)]


async def test_queue_is_bounded_and_drops_the_oldest() -> None:
    queue = SendQueue()
    for index in range(MAX_QUEUE + 2):
        queue.put(append(index))
    assert await drain(queue, MAX_QUEUE) == [append(index) for index in range(2, MAX_QUEUE + 2)]


async def test_answer_goes_to_the_call_that_asked() -> None:
    desk = PendingVotes()
    pre_vote = desk.expect(2, pre_vote=True, term=5)
    vote = desk.expect(2, pre_vote=False, term=5)
    answer = VoteResponse(1, 5, 5, VoteRefusal.NONE)
    desk.answer(2, VoteResponse(1, 4, 4, VoteRefusal.NONE))
    desk.answer(2, answer)
    assert vote.result() == answer
    assert not pre_vote.done()


async def test_repeated_question_takes_over() -> None:
    desk = PendingVotes()
    first, second = (desk.expect(2, pre_vote=False, term=5) for _ in range(2))
    desk.answer(2, VoteResponse(1, 5, 5, VoteRefusal.NONE))
    assert first.cancelled()
    assert second.done()


# Streams between members that are objects of this process, over real connections.


class End:
    """One member's side of the wire, with what it heard."""

    def __init__(self, member_id: int, configuration: Configuration, index: int = 1) -> None:
        self.member_id = member_id
        self.view = KnownGroup(1, configuration, index, configuration, index)
        self.received: list[Message] = []
        self.lost: list[int] = []
        self.distrusted: list[str] = []
        self.patience_s = 1.0

    async def start(self, port: int = 0) -> None:
        votes = PendingVotes()
        self.server = grpc.aio.server(interceptors=(ErrorInterceptor("consensus", ERRORS),))
        self.port = self.server.add_insecure_port(f"127.0.0.1:{port}")
        self.endpoint = f"127.0.0.1:{self.port}"
        myself = pb.Hello(
            member_id=self.member_id,
            incarnation=f"store{self.member_id}",
            raft_endpoint=self.endpoint,
            group_version_max=4,
        )
        self.handshake = Handshake(myself, "g", lambda: self.view, lambda _: None)
        self.peers = Peers(
            self.member_id,
            self.handshake,
            self._open,
            PeerEvents(self.received.append, self.lost.append, votes.answer, self.distrusted.append),
            vote_timeout_s=lambda: self.patience_s,
        )
        nobody: Any = None
        servicer = RaftServicer(
            self.handshake,
            votes,
            nobody,
            nobody,
            self.received.append,
            self.peers.heard,
            vote_timeout_s=lambda: self.patience_s,
        )
        pb_grpc.add_RaftServiceServicer_to_server(servicer, self.server)
        await self.server.start()
        self.running = asyncio.ensure_future(self.peers.run())

    def follow(self, configuration: Configuration, index: int) -> None:
        self.view = KnownGroup(1, configuration, index, configuration, index)
        self.peers.configure(configuration)

    async def stop(self) -> None:
        self.running.cancel()
        await asyncio.wait((self.running,))
        await self.server.stop(None)

    def send(self, to: int, message: Message) -> None:
        self.peers.send(Outgoing(to, message))

    def refusal_of(self, member_id: int) -> Unreached:
        return self.peers.unreached().get(member_id, Unreached())

    @staticmethod
    def _open(address: PeerAddress) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(address.endpoint, options=(("grpc.use_local_subchannel_pool", 1),))


def group_of(*ends: End) -> Configuration:
    return configuration_of(
        RaftMember(end.member_id, name=f"node{end.member_id}", raft_endpoint=end.endpoint) for end in ends
    )


@pytest.fixture
async def ends() -> AsyncIterator[tuple[End, ...]]:
    """Three members that know nobody yet."""
    made = tuple(End(member_id, Configuration(())) for member_id in (1, 2, 3))
    for end in made:
        await end.start()
    yield made
    for end in made:
        await end.stop()


async def delivered(sender: End, receiver: End, message: Message) -> None:
    """Send until it arrives: what is sent before the streams are open is lost."""

    async def arrived() -> bool:
        sender.send(receiver.member_id, message)
        await asyncio.sleep(0.01)
        return message in receiver.received

    await eventually(arrived, within=5)


async def test_member_is_reached_once_the_configuration_has_it(ends: tuple[End, ...]) -> None:
    one, two, three = ends
    both = group_of(one, two)
    one.follow(both, 1)
    two.follow(both, 1)
    await delivered(one, two, beat(1))
    one.send(3, beat(9))
    everybody = group_of(one, two, three)
    for end in ends:
        end.follow(everybody, 5)
    await delivered(one, three, beat(2))
    await delivered(one, three, append(4))
    assert beat(9) not in three.received


async def test_member_that_is_behind_answers_a_leader_it_does_not_know(ends: tuple[End, ...]) -> None:
    one, two, three = ends
    two.follow(group_of(two, three), 1)
    one.follow(group_of(one, two, three), 7)
    await delivered(one, two, beat(1))
    await delivered(two, one, AppendAck(2, 1, 3, 0, 0))


async def test_changed_endpoint_is_followed(ends: tuple[End, ...]) -> None:
    one, two, three = ends
    elsewhere = RaftMember(2, name="node2", raft_endpoint=three.endpoint)
    one.follow(group_of(one).with_member(elsewhere, 1), 1)
    two.follow(group_of(one, two), 1)
    await eventually(lambda: "check the endpoints" in one.refusal_of(2).why, within=5)
    one.follow(group_of(one, two), 2)
    await delivered(one, two, beat(1))
    assert one.peers.unreached() == {}


async def test_removed_member_is_told_when_it_knocks(ends: tuple[End, ...]) -> None:
    one, two, three = ends
    three.follow(group_of(one, two, three), 1)
    without = group_of(one, two)
    one.view = KnownGroup(4, without, 9, without, 9)
    await eventually(lambda: Removed(1, 4, 9) in three.received or None, within=5)


async def test_member_removed_while_its_stream_is_open_is_told_at_its_next_word(ends: tuple[End, ...]) -> None:
    one, two, three = ends
    everybody = group_of(*ends)
    for end in ends:
        end.follow(everybody, 1)
    await delivered(three, one, Heartbeat(3, 1, 0, 0, 0, 1))
    one.follow(group_of(one, two), 9)
    three.send(1, Heartbeat(3, 1, 0, 0, 0, 2))
    await eventually(lambda: Removed(1, 1, 9) in three.received or None, within=5)
    assert Heartbeat(3, 1, 0, 0, 0, 2) not in one.received


async def test_timeout_now_arrives(ends: tuple[End, ...]) -> None:
    one, two, _ = ends
    both = group_of(one, two)
    one.follow(both, 1)
    two.follow(both, 1)
    await delivered(one, two, TimeoutNow(1, 6))


async def test_vote_is_waited_for_as_long_as_the_election_timeout(ends: tuple[End, ...]) -> None:
    """Longer timers are set where answers take long, and those are votes, too."""
    one, two, _ = ends
    one.patience_s = two.patience_s = 0.02
    both = group_of(one, two)
    one.follow(both, 1)
    two.follow(both, 1)
    await delivered(one, two, beat(1))
    one.patience_s = two.patience_s = 5
    question, answer = VoteRequest(1, 9, 1, 1), VoteResponse(2, 9, 9, VoteRefusal.NONE)
    await delivered(one, two, question)
    asyncio.get_running_loop().call_later(0.1, two.send, 1, answer)
    await eventually(lambda: answer in one.received or None, within=5)


async def test_slow_member_gets_one_pre_vote_request_at_a_time(ends: tuple[End, ...]) -> None:
    one, two, _ = ends
    one.patience_s = two.patience_s = 30
    for end in (one, two):
        end.follow(group_of(one, two), 1)
    await delivered(one, two, beat(1))
    request = PreVoteRequest(1, 9, 1, 1)
    for _round in range(3):
        one.send(2, request)
    await delivered(one, two, VoteRequest(1, 9, 1, 1))
    await eventually(lambda: request in two.received, within=5)
    assert two.received.count(request) == 1


async def test_vote_of_a_member_that_lost_its_store_does_not_arrive(ends: tuple[End, ...]) -> None:
    one, two, _ = ends
    remembered = RaftMember(2, incarnation="its first store", name="node2", raft_endpoint=two.endpoint)
    one.follow(group_of(one).with_member(remembered, 1), 1)
    two.follow(group_of(one, two), 1)

    async def refused() -> bool:
        one.send(2, VoteRequest(1, 9, 1, 1))
        two.send(1, VoteResponse(2, 9, 9, VoteRefusal.NONE))
        await asyncio.sleep(0)
        return bool(two.distrusted)

    await eventually(refused, within=5)
    await eventually(lambda: "replace it with a new member" in one.refusal_of(2).why, within=5)
    assert one.received == []


async def test_older_release_learns_which_version_the_group_speaks(ends: tuple[End, ...]) -> None:
    """It may not have applied the version, and will not before it is upgraded."""
    one, two, _ = ends
    both = group_of(one, two)
    one.view = KnownGroup(4, both, 1, both, 1, group_version=5)
    two.follow(both, 1)
    await eventually(lambda: two.refusal_of(1).group_version == 5, within=5)


async def test_broken_stream_is_reported_and_opened_again(ends: tuple[End, ...]) -> None:
    one, two, _ = ends
    both = group_of(one, two)
    one.follow(both, 1)
    two.follow(both, 1)
    await delivered(one, two, beat(1))
    await two.stop()
    await eventually(lambda: 2 in one.lost or None, within=5)
    await two.start(two.port)
    await delivered(one, two, beat(2))
