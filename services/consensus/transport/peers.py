"""Streams to the other members of the newest configuration: two for each, on separate channels.

Each channel has its own connection, so that log entries never delay a heartbeat. A member outside the configuration
that was accepted because it has a newer one is answered at the endpoint in its hello. A member that leaves the group
stays connected for a while, so that it can be notified (M7).
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

import grpc
from primacy.consensus.v1 import raft_pb2 as pb
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from services.consensus.core.raft.messages import (
    AppendRequest,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Removed,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import NO_MEMBERS, Configuration
from services.consensus.core.raft.outputs import Outgoing
from services.consensus.core.raft.status import Unreached
from services.consensus.transport.convert_raft import (
    timeout_now_to_proto,
    vote_request_to_proto,
    vote_response_from_proto,
)
from services.consensus.transport.handshake import Handshake
from services.consensus.transport.peer_stream import PeerStream, StreamCallbacks
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import client_pings, open_channel
from services.shared.runtime.rpc.status import RemoteError

log = logging.getLogger(__name__)

REMOVED_MEMBER_S: Final = 15.0
"""How long a removed member stays connected."""
MAX_UNLISTED_MEMBERS: Final = 8
"""Maximum number of connected members outside the configuration."""
MAX_CALLS: Final = 8
"""Maximum number of concurrent unary calls to one member; further ones are dropped."""


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """Endpoint of a member, and the expected name in its certificate; empty = any."""

    endpoint: str
    name: str = ""


type OpenPeerChannel = Callable[[PeerAddress], grpc.aio.Channel]
"""Opens a channel with its own connection; names are resolved at each connection attempt (M9)."""


@dataclass(frozen=True, slots=True)
class PeerEvents:
    """Callbacks of the streams.

    Attributes:
        receive: Receives responses to vote requests, and the notice that this member was removed.
        unreachable: An open stream to a member broke (W3).
        answer_vote: Receives the core's response to a member's vote request.
        distrusted: A member reports that this member's store lost data; takes the reason.
    """

    receive: Callable[[Message], None]
    unreachable: Callable[[int], None]
    answer_vote: Callable[[int, PreVoteResponse | VoteResponse], None]
    distrusted: Callable[[str], None]


class PeerLink:
    """The two streams and the unary calls of one peer."""

    def __init__(self, member_id: int, address: PeerAddress, peers: Peers) -> None:
        self.address = address
        self._member_id = member_id
        self._handshake = handshake = peers.handshake
        self._events = events = peers.events
        self._vote_timeout_s = peers.vote_timeout_s
        self._pre_vote: asyncio.Task[None] | None = None
        self._refusal = Unreached()
        self._calls: set[asyncio.Task[None]] = set()

        def stream(kind: pb.Hello.StreamKind.ValueType) -> PeerStream:
            callbacks = StreamCallbacks(
                hello=lambda: handshake.make(member_id, kind),
                authenticated=lambda hello: handshake.check_answer(hello, member_id),
                broke=lambda: events.unreachable(member_id),
                refused=self._refused,
            )
            return PeerStream(lambda: peers.open_channel(address), callbacks)

        self.control = stream(pb.Hello.STREAM_KIND_CONTROL)
        self.data = stream(pb.Hello.STREAM_KIND_DATA)

    @property
    def reached(self) -> bool:
        """Whether the stream for heartbeats is open."""
        return self.control.connected

    @property
    def refusal(self) -> Unreached:
        """Why one of the two members refuses the other."""
        return self._refusal

    def send(self, message: Message) -> None:
        """Send a message on the stream for its kind."""
        match message:
            case AppendRequest():
                self.data.send(message)
            case PreVoteRequest():
                # One at a time: an overloaded member would get them faster than it responds, and never be in time.
                if self._pre_vote is None or self._pre_vote.done():
                    self._pre_vote = self._call(self._ask_for_vote(message))
            case VoteRequest():
                self._call(self._ask_for_vote(message))
            case TimeoutNow():
                self._call(self._hand_over(message))
            case PreVoteResponse() | VoteResponse():
                pass  # Sent as the response of the unary call; see `raft_server`.
            case _:
                self.control.send(message)

    def connect_now(self) -> None:
        """Open closed streams now, because the member has just made contact."""
        self.control.connect_now()
        self.data.connect_now()

    async def run(self) -> None:
        """Keep both streams open until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.control.run())
            group.create_task(self.data.run())

    def _call(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        if len(self._calls) >= MAX_CALLS:
            work.close()
            return None
        task = asyncio.ensure_future(work)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task

    async def _ask_for_vote(self, message: PreVoteRequest | VoteRequest) -> None:
        channel = self.control.channel
        if channel is None:
            return
        request = vote_request_to_proto(message, self._handshake.make(self._member_id))
        with contextlib.suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError):
            response = await pb_grpc.RaftServiceStub(channel).Vote(request, timeout=self._vote_timeout_s())
            if response.member_id == self._member_id:
                pre_vote = isinstance(message, PreVoteRequest)
                self._events.receive(vote_response_from_proto(response, pre_vote=pre_vote))

    async def _hand_over(self, message: TimeoutNow) -> None:
        channel = self.control.channel
        if channel is None:
            return
        request = timeout_now_to_proto(message, self._handshake.make(self._member_id))
        with contextlib.suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError):
            await pb_grpc.RaftServiceStub(channel).TimeoutNow(request, timeout=self._vote_timeout_s())

    def _refused(self, error: RemoteError | None) -> None:
        refusal = Unreached() if error is None else Unreached(error.message, _version_in(error))
        if error is not None and error.reason == "MEMBER_REMOVED":
            self._removed(error)
        if refusal != self._refusal:
            self._refusal = refusal
            if refusal.why:
                log.error("consensus.refused_by_peer", extra={"peer": self._member_id, "problem": refusal.why})
            if error is not None and error.reason == "STORE_FORGOTTEN":
                self._events.distrusted(refusal.why)

    def _removed(self, error: RemoteError) -> None:
        facts = error.metadata
        with contextlib.suppress(KeyError, ValueError):
            removal = Removed(self._member_id, int(facts["term"]), int(facts["configuration_index"]))
            self._events.receive(removal)


def _version_in(error: RemoteError) -> int:
    """Return the group version that a refusing member requires; 0 = another reason."""
    version = error.metadata.get("group_version", "") if error.reason == "VERSION_NOT_SPOKEN" else ""
    return int(version) if version.isdecimal() else 0


class Peers:
    """All streams of this member."""

    def __init__(
        self,
        member_id: int,
        handshake: Handshake,
        open_channel: OpenPeerChannel,
        events: PeerEvents,
        *,
        vote_timeout_s: Callable[[], float],
    ) -> None:
        """Create the object without streams; votes are useful for `vote_timeout_s()`. See `configure` and `run`."""
        self._member_id = member_id
        self.handshake = handshake
        self.open_channel = open_channel
        self.events = events
        self.vote_timeout_s = vote_timeout_s
        self._links: dict[int, PeerLink] = {}
        self._guests: list[int] = []
        self._configuration = NO_MEMBERS
        self._running: dict[int, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None

    def configure(self, configuration: Configuration) -> None:
        """Connect to the members of a configuration, learners included, at their endpoints."""
        self._configuration = configuration
        for member in configuration.members:
            if member.member_id != self._member_id:
                self._guests = [guest for guest in self._guests if guest != member.member_id]
                self._link(member.member_id, PeerAddress(member.raft_endpoint, member.name))
        for member_id in self._links.keys() - set(configuration.ids) - set(self._guests):
            asyncio.get_running_loop().call_later(REMOVED_MEMBER_S, self._part, member_id)

    def heard(self, hello: pb.Hello) -> None:
        """Reconnect to a member that has opened a stream to this one, without waiting for the backoff."""
        member_id = hello.member_id
        if member_id not in self._configuration.ids and hello.raft_endpoint:
            self._guests = [*(guest for guest in self._guests if guest != member_id), member_id]
            self._link(member_id, PeerAddress(hello.raft_endpoint))
            for guest in self._guests[:-MAX_UNLISTED_MEMBERS]:
                self._part(guest)
        if member_id in self._links:
            self._links[member_id].connect_now()

    def send(self, outgoing: Outgoing) -> None:
        """Send one message without blocking; it may be lost."""
        message = outgoing.message
        if isinstance(message, (PreVoteResponse, VoteResponse)):
            self.events.answer_vote(outgoing.to, message)
        elif outgoing.to in self._links:
            self._links[outgoing.to].send(message)

    def address(self, member_id: int) -> PeerAddress | None:
        """Return where a member is; None for an unknown id."""
        link = self._links.get(member_id)
        return None if link is None else link.address

    def channel(self, member_id: int) -> grpc.aio.Channel | None:
        """Return the connection for log entries to a member; None = there is none now."""
        link = self._links.get(member_id)
        return None if link is None else link.data.channel

    def unreached(self) -> dict[int, Unreached]:
        """Return the members without an open stream, each with the reason of a refusal."""
        members = ((member_id, self._links.get(member_id)) for member_id in self._configuration.ids)
        return {member_id: link.refusal for member_id, link in members if link is not None and not link.reached}

    async def run(self) -> None:
        """Keep all streams open until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            for member_id in self._links:
                self._open(member_id)
            await asyncio.get_running_loop().create_future()

    def _link(self, member_id: int, address: PeerAddress) -> None:
        known = self._links.get(member_id)
        if known is not None and known.address == address:
            return
        self._close(member_id)
        self._links[member_id] = PeerLink(member_id, address, self)
        self._open(member_id)

    def _open(self, member_id: int) -> None:
        if self._group is not None:
            self._running[member_id] = self._group.create_task(self._links[member_id].run())

    def _close(self, member_id: int) -> None:
        self._links.pop(member_id, None)
        running = self._running.pop(member_id, None)
        if running is not None:
            running.cancel()
            self.events.unreachable(member_id)

    def _part(self, member_id: int) -> None:
        if member_id not in self._configuration.ids:
            self._guests = [guest for guest in self._guests if guest != member_id]
            self._close(member_id)


MAX_FRAME_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a message between members; a longer one ends the stream (W5)."""
_OPTIONS: Final = (
    ("grpc.use_local_subchannel_pool", 1),
    *client_pings(timeout_ms=2_000),
    ("grpc.max_receive_message_length", MAX_FRAME_BYTES),
    ("grpc.max_send_message_length", MAX_FRAME_BYTES),
)


def open_peer_channel(endpoint: str, name: str, settings: ServiceSettings) -> grpc.aio.Channel:
    """Open a channel with its own connection.

    Args:
        endpoint: `host:port`, resolved at each connection attempt (M9).
        name: Expected name in the member's certificate, independent of its endpoint (W1); empty = the endpoint's host.
        settings: TLS files of this process; without them, the channel is not encrypted.
    """
    named = (("grpc.ssl_target_name_override", name),) if name and settings.tls_enabled else ()
    return open_channel(endpoint, settings, (*_OPTIONS, *named))
