"""Assembles the communication between members: streams, server, snapshots, forwarded calls.

The server checks the hello of a member, then passes its messages to the member's loop.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import grpc
from primacy.consensus.v1 import raft_pb2 as pb
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from services.consensus.core.raft.messages import Message, PreVoteResponse, VoteResponse
from services.consensus.core.raft.model import Configuration, LogMark
from services.consensus.core.raft.outputs import Outgoing
from services.consensus.member_loop import MemberLoop
from services.consensus.pending import NotLeading
from services.consensus.settings import ConsensusSettings
from services.consensus.transport.convert_raft import (
    MalformedFrame,
    message_of,
    timeout_now_from_proto,
    vote_request_from_proto,
    vote_response_to_proto,
)
from services.consensus.transport.forward import Forwarder, ForwardHandler, MethodTable
from services.consensus.transport.handshake import Handshake, KnownGroup, PeerRefused
from services.consensus.transport.peers import MAX_FRAME_BYTES, PeerAddress, PeerEvents, Peers, open_peer_channel
from services.consensus.transport.snapshot_transfer import Route, SnapshotReceiver, SnapshotTransfers
from services.shared.runtime.errors import DependencyUnavailable, NoLeader
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import ErrorTable
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.identification import certified_names

HELLO_S: Final = 2.0
"""Time limit for the first frame of a stream."""
_MIN_VOTE_TIMEOUT_S: Final = 5.0
"""A late pre-vote counts in the next round. Without it, overloaded members would never get to an election, whose
failure lengthens their timers (E14)."""


class PendingVotes:
    """Matches the core's responses to waiting vote requests."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, bool, int], asyncio.Future[PreVoteResponse | VoteResponse]] = {}

    def expect(self, member_id: int, *, pre_vote: bool, term: int) -> asyncio.Future[PreVoteResponse | VoteResponse]:
        """Return a future for the response; a repeated request replaces the previous one."""
        key = (member_id, pre_vote, term)
        before = self._waiting.get(key)
        if before is not None:
            before.cancel()
        future: asyncio.Future[PreVoteResponse | VoteResponse] = asyncio.get_running_loop().create_future()
        self._waiting[key] = future
        future.add_done_callback(lambda done: self._forget(key, done))
        return future

    def answer(self, member_id: int, message: PreVoteResponse | VoteResponse) -> None:
        """Deliver a response of the core, if its request is still waiting."""
        key = (member_id, isinstance(message, PreVoteResponse), message.request_term)
        future = self._waiting.get(key)
        if future is not None and not future.done():
            future.set_result(message)

    def _forget(self, key: tuple[int, bool, int], done: asyncio.Future[Any]) -> None:
        if self._waiting.get(key) is done:
            del self._waiting[key]


class RaftServicer(pb_grpc.RaftServiceServicer):
    """Serves the other members."""

    def __init__(
        self,
        handshake: Handshake,
        votes: PendingVotes,
        snapshots: SnapshotReceiver,
        forwarded: ForwardHandler,
        receive: Callable[[Message], None],
        heard: Callable[[pb.Hello], None],
        *,
        vote_timeout_s: Callable[[], float],
    ) -> None:
        """Create the servicer; `heard` is called when a member has opened a stream."""
        self._handshake = handshake
        self._votes = votes
        self._snapshots = snapshots
        self._forwarded = forwarded
        self._receive = receive
        self._heard = heard
        self._vote_timeout_s = vote_timeout_s

    async def Vote(self, request: pb.VoteRequest, context: Any) -> pb.VoteResponse:
        self._handshake.check(request.hello, certified_names(context))
        message = vote_request_from_proto(request)
        future = self._votes.expect(message.sender, pre_vote=request.pre_vote, term=message.term)
        self._receive(message)
        await asyncio.wait((future,), timeout=self._vote_timeout_s())
        if not future.done() or future.cancelled():
            future.cancel()
            raise DependencyUnavailable("vote", "the vote was not durable in time, or the request was repeated")
        return vote_response_to_proto(future.result())

    async def TimeoutNow(self, request: pb.TimeoutNowRequest, context: Any) -> pb.TimeoutNowResponse:
        """Campaign, as the target of a leadership transfer."""
        self._handshake.check(request.hello, certified_names(context))
        self._receive(timeout_now_from_proto(request))
        return pb.TimeoutNowResponse()

    async def Append(
        self, request_iterator: AsyncIterator[pb.AppendRequest], context: Any
    ) -> AsyncIterator[pb.AppendResponse]:
        """Receive a member's messages until its stream ends."""
        first = await first_of(request_iterator)
        if first is None:
            return
        names = certified_names(context)
        caller = self._handshake.check(first.hello, names)
        yield pb.AppendResponse(hello=self._handshake.make(caller.member_id, first.hello.stream_kind))
        self._heard(caller)
        async for frame in request_iterator:
            try:
                message = message_of(frame, caller.member_id)
            except MalformedFrame as error:
                raise PeerRefused(str(error)) from error
            self._handshake.recheck(caller, names)
            self._receive(message)

    async def InstallSnapshot(
        self, request_iterator: AsyncIterator[pb.InstallSnapshotRequest], context: Any
    ) -> AsyncIterator[pb.InstallSnapshotResponse]:
        first = await first_of(request_iterator)
        if first is None:
            return
        caller = self._handshake.check(first.hello, certified_names(context))
        async for response in self._snapshots.receive(caller.member_id, first.snapshot, request_iterator):
            yield response

    async def Forward(
        self, request_iterator: AsyncIterator[pb.ForwardRequest], context: Any
    ) -> AsyncIterator[pb.ForwardResponse]:
        """Answer forwarded calls."""
        first = await first_of(request_iterator)
        if first is None:
            return
        names = certified_names(context)
        caller = self._handshake.check(first.hello, names)
        async for call in request_iterator:
            self._handshake.recheck(caller, names)
            yield await self._forwarded.answer(call)


async def first_of[T](requests: AsyncIterator[T]) -> T | None:
    """Return the first frame of a stream, None if it has none; raise `PeerRefused` if there was none in time."""
    try:
        async with asyncio.timeout(HELLO_S):
            return await anext(requests, None)
    except TimeoutError:
        raise PeerRefused(f"no hello within {HELLO_S:g} s") from None


SERVICES: Final = ("primacy.consensus.v1.RaftService",)
SERVER_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MAX_FRAME_BYTES),
    ("grpc.max_send_message_length", MAX_FRAME_BYTES),
    ("grpc.max_concurrent_streams", 64),
    ("grpc.http2.bdp_probe", 1),  # Only members send long messages here: snapshots, also to distant data centres.
    # Connections without a prompt handshake are closed, so that they cannot exhaust the server's memory (W1).
    ("grpc.server_handshake_timeout_ms", 2_000),
    ("grpc.max_connection_idle_ms", 30_000),
    ("grpc.max_allowed_incoming_connections", 256),
)


class PeerTransport:
    """Connects the loop of this member to the other members."""

    def __init__(
        self,
        settings: ConsensusSettings,
        myself: pb.Hello,
        group_id: str,
        loop: MemberLoop,
        methods: MethodTable,
        table: ErrorTable,
        domain: str,
        adopt: Callable[[str], None],
        trust: TrustSource,
    ) -> None:
        """Build the parts; call it in the event loop that will run them.

        Args:
            group_id: Its group; empty = it waits to be added to one.
            methods: Methods that other members may call through forwarding.
            adopt: Called once with the id of the group that this member joins.
        """
        votes = PendingVotes()
        self._settings = settings
        self._loop = loop
        self._view = KnownGroup()
        self.handshake = Handshake(myself, group_id, self._group_view, adopt)
        self.peers = Peers(
            myself.member_id,
            self.handshake,
            self._open_channel,
            PeerEvents(loop.receive, loop.unreachable, votes.answer, loop.set_quarantine),
            vote_timeout_s=self._round_s,
        )
        self._snapshots = SnapshotTransfers(self._route, self._term, settings.snapshot_bandwidth)
        self._arriving = SnapshotReceiver(loop.install_snapshot, self._term)
        self.forwarder = Forwarder(lambda: loop.view.leadership.leader, self._open_route)
        self._server = GrpcServer(settings, domain, table, SERVICES, options=SERVER_OPTIONS, trust=trust)
        servicer = RaftServicer(
            self.handshake,
            votes,
            self._arriving,
            ForwardHandler(methods, self._read_index, domain, table),
            loop.receive,
            self.peers.heard,
            vote_timeout_s=self._round_s,
        )
        pb_grpc.add_RaftServiceServicer_to_server(servicer, self._server.grpc)
        self.peers.configure(loop.view.configuration)

    def listen(self) -> int:
        """Bind the listener for peers and return its port; errors as in `GrpcServer.listen`."""
        return self._server.listen(self._settings.raft_listen)

    async def start(self) -> None:
        await self._server.start()
        await self._server.set_all_serving(serving=True)

    async def run(self) -> None:
        """Keep streams to peers open until cancelled."""
        await self.peers.run()

    async def stop(self) -> None:
        """Close all connections."""
        await self._server.grpc.stop(None)
        self._arriving.close()

    # Implementation of `ports.Transport`.

    def send(self, outgoing: Outgoing) -> None:
        """Send one message without blocking."""
        self.peers.send(outgoing)

    async def send_snapshot(self, member_id: int, mark: LogMark, data: bytes) -> bool:
        """Send a snapshot; return whether the member has installed it, or did not need it."""
        return await self._snapshots.send(member_id, mark, data)

    def configure(self, configuration: Configuration) -> None:
        """Connect to the members of a configuration."""
        self.peers.configure(configuration)

    async def _read_index(self, within_s: float) -> int:
        try:
            return await self._loop.read_index(within_s)
        except NotLeading:
            raise NoLeader from None

    def _open_channel(self, address: PeerAddress) -> grpc.aio.Channel:
        return open_peer_channel(address.endpoint, address.name, self._settings)

    def _route(self, member_id: int) -> Route | None:
        address = self.peers.address(member_id)
        return None if address is None else Route(self._open_channel(address), self.handshake.make(member_id))

    def _open_route(self, member_id: int) -> Route | None:
        channel = self.peers.channel(member_id)
        return None if channel is None else Route(channel, self.handshake.make(member_id))

    def _round_s(self) -> float:
        """Return how long an election may take: the candidate and its voters must first write to their disks."""
        return max(self._loop.timers.election_max / 1e9, _MIN_VOTE_TIMEOUT_S)

    def _term(self) -> int:
        return self._loop.view.leadership.term

    def _group_view(self) -> KnownGroup:
        loop, mark, known = self._loop, self._loop.machine.mark, self._view
        if (
            known.newest is not loop.view.configuration
            or known.committed is not mark.configuration
            or known.term != self._term()
            or known.group_version != loop.machine.group.version
            or known.leader != loop.view.leadership.leader
        ):
            self._view = KnownGroup(
                self._term(),
                loop.view.configuration,
                loop.status().configuration_index,
                mark.configuration,
                mark.configuration_index,
                loop.machine.group.version,
                loop.view.leadership.leader,
            )
        return self._view
