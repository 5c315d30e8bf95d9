"""Keeps a stream to each node of the present group, and passes on only the messages of the nodes that are obeyed."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final, NoReturn

import grpc
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc
from primacy.recovery.v1.health_pb2 import AgentReport

from services.agent.addresses import resolve
from services.agent.membership import CertificateCheck, Peer, refusal_of
from services.agent.memory import Memory
from services.agent.node_certificates import certificate_check, identify
from services.agent.settings import AgentSettings
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import client_pings, follow, open_channel, open_pinned_channel

log = logging.getLogger(__name__)

_REPORT_S: Final = 1.0
_SILENCE: Final = timedelta(seconds=3)
"""A node responds to each report. After a longer silence, a new connection is quicker than TCP's retransmissions."""
_RECONNECT_S: Final = 0.5
_CONFIRMATION_S: Final = 5.0
"""How long the other nodes get to dispute a node that no majority confirms. A connection that hangs is retried once."""
_SHORT_CONFIRMATION_S: Final = 2.0
"""The same for a drop-in, which delays the start or the shutdown of a server."""
_CHANNEL_OPTIONS: Final = (*client_pings(timeout_ms=5_000), ("grpc.use_local_subchannel_pool", 1))

Outbox = asyncio.Queue[pb.AgentResult | None]
"""What a stream sends next: a report with a result, or one without."""


@dataclass(eq=False)
class _Stream(Peer):
    """The connection to one node.

    Attributes:
        trust: The last `TrustState` that the node has sent, serialized.
        refusal: As returned by `refusal_of`.
        claim: The fencing token in its last message; 0 = it does not claim to lead.
        claim_refusal: Why that claim was refused when it arrived; empty if it was not.
    """

    outbox: Outbox = field(default_factory=Outbox)
    first_response_s: float = 0.0
    trust: bytes | None = None
    refusal: str | None = None
    claim: int = 0
    claim_refusal: str = ""

    def wake(self) -> None:
        if self.outbox.empty():
            self.outbox.put_nowait(None)


class Nodes:
    """Create it in the event loop."""

    def __init__(
        self,
        settings: AgentSettings,
        memory: Memory,
        reports: Callable[[], Mapping[int, AgentReport]] = dict,
        receive: Callable[[pb.ConnectResponse, Outbox], None] = lambda *_: None,
        confirmation_s: float = _CONFIRMATION_S,
    ) -> None:
        """Prepare it; `reports` returns new reports on the servers, and `receive` gets the messages to obey."""
        self._settings = settings
        self._memory = memory
        self._reports = reports
        self._receive = receive
        self._confirmation_s = confirmation_s
        self._tasks = asyncio.TaskGroup()
        self._followers: dict[str, asyncio.Task[NoReturn]] = {}
        self._streams: dict[str, _Stream] = {}
        """Those on which the node has responded."""
        self._judged = asyncio.Event()
        self._addresses: dict[str, list[IPv4Address | IPv6Address]] = {}
        self._named: set[str] = set()
        """The nodes that any node has named since the last message of a leader."""
        self._stored_check: tuple[bytes, CertificateCheck | None] = (b"", None)

    @property
    def endpoints(self) -> set[str]:
        """The recovery services to call."""
        facts = self._memory.facts
        return {*facts.nodes, *self._named} | ({*self._settings.node_endpoints} - {*facts.replaced_nodes})

    @property
    def addresses(self) -> set[IPv4Address | IPv6Address]:
        return {address for addresses in self._addresses.values() for address in addresses}

    @property
    def addresses_by_node(self) -> list[frozenset[str]]:
        endpoints = self._memory.facts.nodes or self.endpoints
        return [frozenset(map(str, self._addresses.get(endpoint, ()))) for endpoint in endpoints]

    @property
    def ports(self) -> set[int]:
        return {int(endpoint.rpartition(":")[2]) for endpoint in self.endpoints}

    async def run(self) -> None:
        """Follow the nodes until cancelled."""
        async with self._tasks:
            self._follow_nodes()
            while True:
                await asyncio.sleep(_REPORT_S)
                self.report()

    def report(self) -> None:
        """Send a report to all nodes."""
        for stream in self._streams.values():
            stream.wake()

    @asynccontextmanager
    async def channel_to(self, endpoint: str) -> AsyncIterator[grpc.aio.Channel]:
        """Wait until the node at an endpoint is obeyed, which may never happen; yield a channel to that very node."""
        while (stream := self._streams.get(endpoint)) is None or not stream.is_obeyed:
            self._judged.clear()
            await self._judged.wait()
        async with self._open_channel(stream) as channel:
            yield channel

    def why_outdated(self, response: pb.ConnectResponse) -> str:
        """Return why a message is not a current one of the newest leader; empty if it is."""
        newest = self._memory.facts.fencing_token
        if not response.fencing_token or response.fencing_token < newest:
            return f"the fencing token is {newest} by now, not {response.fencing_token}"
        return "the request has arrived too late" if boottime_ns() > response.expire_ns else ""

    # The connections.

    def _follow_nodes(self) -> None:
        endpoints = self.endpoints
        for endpoint in self._followers.keys() - endpoints:
            self._followers.pop(endpoint).cancel()
            self._addresses.pop(endpoint, None)
            self._streams.pop(endpoint, None)
            self.report()  # A node with two endpoints sends its actions on the stream of the last report.
        for endpoint in endpoints - self._followers.keys():
            self._followers[endpoint] = self._tasks.create_task(self._follow(endpoint))

    async def _follow(self, endpoint: str) -> NoReturn:
        is_connected: bool | None = None
        while True:
            stream = _Stream(endpoint)
            try:
                await self._identify(stream)
                async with self._open_channel(stream) as channel:
                    call = agent_pb2_grpc.AgentServiceStub(channel).Connect()
                    sender = self._tasks.create_task(self._send(call, stream))
                    try:
                        async with aclosing(follow(call, f"recovery at {endpoint}", _SILENCE)) as responses:
                            async for response in responses:
                                if not is_connected:
                                    log.info("agent.connected", extra={"endpoint": endpoint})
                                is_connected = True
                                self._take(response, stream)
                    finally:
                        sender.cancel()
                        if self._streams.get(endpoint) is stream:
                            del self._streams[endpoint]
            except (DependencyUnavailable, OSError, OverflowError, ValueError) as error:
                if is_connected is not False:
                    log.warning("agent.disconnected", extra={"endpoint": endpoint, "problem": str(error)})
                is_connected = False
            await asyncio.sleep(_RECONNECT_S)

    async def _identify(self, stream: _Stream) -> None:
        host, _, port = stream.endpoint.rpartition(":")
        host = host.strip("[]")
        addresses = self._addresses[stream.endpoint] = await resolve(host)
        if self._settings.tls_enabled:
            stream.identity = await identify(host, [str(address) for address in addresses], int(port), self._settings)

    def _open_channel(self, stream: _Stream) -> grpc.aio.Channel:
        if stream.identity is None or stream.identity.certificate is None:
            return open_channel(stream.endpoint, self._settings, _CHANNEL_OPTIONS)
        return open_pinned_channel(stream.endpoint, self._settings, stream.identity.certificate, _CHANNEL_OPTIONS)

    async def _send(self, call: Any, stream: _Stream) -> None:
        result = None
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The reader of the stream reports its end.
            while True:
                # A node sends no actions for servers that it has no reports on, so none arrives before it is judged.
                reports = {} if stream.refusal is None else self._reports()
                for report in reports.values():
                    report.leader_refusal = self._leader_refusal(stream)
                await call.write(pb.ConnectRequest(clock_ns=boottime_ns(), servers=reports, result=result))
                result = await stream.outbox.get()

    def _leader_refusal(self, stream: _Stream) -> str:
        """Return why the agent refuses the leader of a node, which may be that node itself."""
        members = (other for other in self._streams.values() if not stream.disowns(other))
        return stream.claim_refusal if stream.claim else max((other.claim_refusal for other in members), default="")

    # The messages.

    def _take(self, response: pb.ConnectResponse, stream: _Stream) -> None:
        facts, token = self._memory.facts, response.fencing_token
        if (
            self._followers.get(stream.endpoint) is not asyncio.current_task()
        ):  # The message was on its way when the node was removed.
            return
        if self._streams.get(stream.endpoint) is not stream:
            self._streams[stream.endpoint], stream.first_response_s = stream, time.monotonic()
        if response.HasField("trust") and stream.identity is not None:
            stream.check = certificate_check(response.trust, self._settings)
            stream.trust = response.trust.SerializeToString()
        if not response.HasField("action"):
            stream.nodes = frozenset(response.nodes)
        self._judge()
        if not response.HasField("action"):
            stream.claim, stream.claim_refusal = token, (stream.refusal or "") if token else ""
            if stream.is_obeyed and 0 < token < facts.fencing_token:
                stream.claim_refusal = f"its fencing token is {token}, and the agent has stored {facts.fencing_token}"

        if stream.is_obeyed:
            facts.fencing_token = max(facts.fencing_token, token)
        if stream.is_obeyed and response.nodes and not self.why_outdated(response):
            self._adopt_group_of(stream)
        elif not any(other.claim and other.is_obeyed and not other.claim_refusal for other in self._streams.values()):
            self._named.update(response.nodes)  # An agent may know only a follower, which must lead it to the leader.
        self._follow_nodes()

        if stream.is_obeyed:
            self._receive(response, stream.outbox)
        elif response.HasField("action"):
            error = f"the agent refuses this node: {stream.refusal or 'no other node has confirmed it yet'}"
            stream.outbox.put_nowait(pb.AgentResult(action_id=response.action.action_id, error=error))

    def _adopt_group_of(self, leader: _Stream) -> None:
        """Store the list of nodes and the keys that the leader has sent."""
        facts, replaced = self._memory.facts, {*self._settings.node_endpoints}
        if not self._streams.keys() >= {*leader.nodes}:
            # Behind a port mapping, an address that only the file has may be the only way to a node.
            replaced &= {*facts.replaced_nodes, *facts.nodes, *leader.nodes}
        facts.nodes, facts.replaced_nodes = tuple(sorted(leader.nodes)), tuple(sorted(replaced))
        if leader.trust is not None:
            facts.trust = leader.trust
        self._named.clear()
        self._judge()

    def _judge(self) -> None:
        """Decide which nodes are obeyed; raise `OSError` or `ValueError` if the agent's TLS files are unusable."""
        facts = self._memory.facts
        if facts.trust != self._stored_check[0] and self._settings.tls_enabled:
            self._stored_check = facts.trust, certificate_check(TrustState.FromString(facts.trust), self._settings)
        aliases = {*self._settings.node_endpoints} - {*facts.nodes, *facts.replaced_nodes}
        for stream in self._streams.values():
            stream.is_alias = stream.endpoint in aliases
        for stream in self._streams.values():
            waited = time.monotonic() - stream.first_response_s >= self._confirmation_s
            refusal = refusal_of(stream, self._streams, facts.nodes, self._stored_check[1], waited=waited)
            if refusal != stream.refusal:
                if refusal:
                    log.warning("agent.node_refused", extra={"endpoint": stream.endpoint, "problem": refusal})
                stream.refusal, stream.is_obeyed = refusal, refusal == ""
                stream.wake()
                self._judged.set()


@asynccontextmanager
async def nodes_for_drop_in(settings: AgentSettings, memory: Memory) -> AsyncIterator[Nodes]:
    """Follow the nodes during a block, without reports on servers. Nothing is written to the agent's files."""
    log.addHandler(logging.NullHandler())  # A drop-in prints only its outcome.
    nodes = Nodes(settings, memory, confirmation_s=_SHORT_CONFIRMATION_S)
    task = asyncio.create_task(nodes.run())
    try:
        yield nodes
    finally:
        task.cancel()
        await asyncio.wait([task])
