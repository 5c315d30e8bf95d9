"""Typed calls to the services of one or more nodes, each with a deadline; finds the members and their leader.

A read uses the first node that responds. A call for the leader follows the redirection in `NOT_LEADER`. A stream
continues on the next node when its node stops responding. TLS files and tokens come from the environment.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar, cast

import grpc
from primacy.analysis.v1 import analysis_pb2_grpc
from primacy.consensus.v1 import audit_pb2_grpc, consensus_pb2, consensus_pb2_grpc
from primacy.discovery.v1 import discovery_pb2_grpc
from primacy.recovery.v1 import notification_pb2_grpc, recovery_pb2, recovery_pb2_grpc, topology_pb2_grpc

from services.ctl.failure import CtlError, Exit, describe
from services.ctl.nodes import NodeAddress, Service, union
from services.ctl.output import ListT, PageT, all_pages
from services.shared.runtime.forwarding import NEVER
from services.shared.runtime.grpc_client import open_channel
from services.shared.runtime.status import RemoteError, parse_error
from services.shared.runtime.values import ALL_SERVICES

if TYPE_CHECKING:
    from services.ctl.settings import CtlSettings

SETTINGS_PREFIX: Final = "PRIMACY_CTL_"
"""Prefix of the variables of the command line."""

T = TypeVar("T")
StubT = TypeVar("StubT")
RequestT = TypeVar("RequestT")
Method = Callable[[StubT], grpc.aio.UnaryUnaryMultiCallable[RequestT, T]]
"""Selects a method from its stub: `lambda stub: stub.GetStatus`."""
StreamMethod = Callable[[StubT], grpc.aio.UnaryStreamMultiCallable[RequestT, T]]


@dataclass(frozen=True, slots=True)
class Call(Generic[T]):
    """A call that can be made to any node; `make` needs a channel and a timeout in seconds."""

    service: Service
    make: Callable[[grpc.aio.Channel, float], Awaitable[T]]


@dataclass(frozen=True, slots=True)
class StreamCall(Generic[T]):
    """A stream that can be opened on a channel to any node."""

    service: Service
    open: Callable[[grpc.aio.Channel], grpc.aio.UnaryStreamCall[Any, T]]


@dataclass(frozen=True, slots=True)
class Api(Generic[StubT]):
    """The methods of one gRPC service, and the service of a node that provides them."""

    service: Service
    stub: Callable[[grpc.aio.Channel], StubT]

    def call(self, method: Method[StubT, RequestT, T], request: RequestT, *, passed_on: bool = True) -> Call[T]:
        """Return a call of a method; without `passed_on`, the node must answer it itself instead of forwarding it."""
        metadata = () if passed_on else (NEVER,)
        return Call(
            self.service,
            lambda channel, timeout_s: method(self.stub(channel))(request, timeout=timeout_s, metadata=metadata),
        )

    def stream(self, method: StreamMethod[StubT, RequestT, T], request: RequestT) -> StreamCall[T]:
        """Return a stream of a method."""
        return StreamCall(self.service, lambda channel: method(self.stub(channel))(request))


DISCOVERY: Final = Api(Service.DISCOVERY, discovery_pb2_grpc.DiscoveryServiceStub)
ANALYSIS: Final = Api(Service.ANALYSIS, analysis_pb2_grpc.AnalysisServiceStub)
RECOVERY: Final = Api(Service.RECOVERY, recovery_pb2_grpc.RecoveryServiceStub)
TOPOLOGY: Final = Api(Service.RECOVERY, topology_pb2_grpc.TopologyServiceStub)
NOTIFICATIONS: Final = Api(Service.RECOVERY, notification_pb2_grpc.NotificationServiceStub)
GROUP: Final = Api(Service.CONSENSUS, consensus_pb2_grpc.GroupServiceStub)
AUDIT: Final = Api(Service.CONSENSUS, audit_pb2_grpc.AuditServiceStub)
REGISTRY: Final = Api(Service.CONSENSUS, consensus_pb2_grpc.RegistryServiceStub)


_TRY_ANOTHER_NODE: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    }
)


class CallFailed(Exception):
    """A call to one service failed; `where` is the service and its endpoint."""

    def __init__(self, where: str, remote: RemoteError) -> None:
        super().__init__(where)
        self.where = where
        self.remote = remote

    @property
    def is_retryable_elsewhere(self) -> bool:
        """Whether another node may be able to respond."""
        return self.remote.code in _TRY_ANOTHER_NODE or self.remote.reason == "NOT_LEADER"

    @property
    def electing(self) -> bool:
        """Whether the call may succeed once a leader has been elected."""
        return self.remote.reason in {"NO_LEADER", "NOT_LEADER"}

    def described(self) -> CtlError:
        return describe(self.where, self.remote)


class NoNodeResponds(Exception):
    """Every node that was asked has failed, at least one."""

    def __init__(self, failures: tuple[CallFailed, ...]) -> None:
        assert failures
        super().__init__(", ".join(failure.where for failure in failures))
        self.failures = failures

    @property
    def electing(self) -> bool:
        """Whether the call may succeed once a leader has been elected."""
        return any(failure.electing for failure in self.failures)

    def described(self) -> CtlError:
        """Return one error for the user: the most informative one, and the other nodes that did not respond."""
        telling = next((failure for failure in self.failures if failure.remote.reason), self.failures[0])
        error = telling.described()
        others = [failure.where.partition(" at ")[2] for failure in self.failures if failure is not telling]
        if telling.remote.reason or not others:
            return error
        return CtlError(f"{error} (also no response from {', '.join(others)})", Exit(error.exit_code))


def load_ctl_settings() -> CtlSettings | None:
    """Return the settings of the command line, None = no variable sets one: importing their module takes long."""
    if not any(name.upper().startswith((SETTINGS_PREFIX, ALL_SERVICES)) for name in os.environ):
        return None
    from services.ctl.settings import CtlSettings
    from services.shared.runtime.settings import load_settings

    return load_settings(CtlSettings, os.environ)


def open_ctl_channel(endpoint: str, settings: CtlSettings | None) -> grpc.aio.Channel:
    """Open a channel to a service, with the credentials of the settings; None = without TLS and without a token."""
    return open_channel(endpoint, settings, token="" if settings is None else settings.token_for(endpoint))


_ELECTION_PAUSE_S: Final = 0.25
"""Pause before the nodes are asked again for a leader: a fraction of an election."""


@dataclass(frozen=True, slots=True)
class NodeResult(Generic[T]):
    """Result of a call to one node: a value or an error."""

    node: NodeAddress
    value: T | None
    error: CtlError | None


class Suite:
    """Client for the nodes of a deployment. Use it as an async context manager; it owns its channels."""

    def __init__(self, nodes: Sequence[NodeAddress], timeout_s: float, settings: CtlSettings | None = None) -> None:
        """Create a client that asks nodes in their order; `timeout_s` limits each call, and the silence of a stream."""
        assert nodes
        self.nodes = tuple(nodes)
        self.timeout_s = timeout_s
        self.settings = settings
        self._channels: dict[str, grpc.aio.Channel] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for channel in self._channels.values():
            await channel.close()

    def channel(self, endpoint: str) -> grpc.aio.Channel:
        """Return the shared channel to an endpoint."""
        if endpoint not in self._channels:
            self._channels[endpoint] = open_ctl_channel(endpoint, self.settings)
        return self._channels[endpoint]

    async def at(self, endpoint: str, call: Call[T]) -> T:
        """Make one call to one endpoint, or raise `CallFailed`."""
        try:
            return await call.make(self.channel(endpoint), self.timeout_s)
        except grpc.aio.AioRpcError as error:
            raise CallFailed(f"{call.service.label} at {endpoint}", parse_error(error)) from None

    async def first(self, call: Call[T], nodes: Sequence[NodeAddress] = ()) -> T:
        """Return the response of the first node that has one to a read-only call, or raise `CtlError`."""
        failures: list[CallFailed] = []
        for node in nodes or self.nodes:
            try:
                return await self.at(node.endpoint(call.service), call)
            except CallFailed as failure:
                if not failure.is_retryable_elsewhere:
                    raise failure.described() from None
                failures.append(failure)
        raise NoNodeResponds(tuple(failures)).described()

    async def all(
        self, api: Api[StubT], method: Method[StubT, ListT, PageT], request: ListT, *, from_leader: bool = False
    ) -> PageT:
        """Return all pages of a list as one, from the first node that responds or the leader, or raise `CtlError`."""
        ask = self.leader if from_leader else self.first
        return await all_pages(lambda page: ask(api.call(method, page)), request)

    async def every(self, call: Call[T], nodes: Sequence[NodeAddress] = ()) -> list[NodeResult[T]]:
        """Call all nodes concurrently and return their results in order."""
        return list(await asyncio.gather(*(self._answer(call, node) for node in nodes or self.nodes)))

    async def _answer(self, call: Call[T], node: NodeAddress) -> NodeResult[T]:
        try:
            value = await self.at(node.endpoint(call.service), call)
        except CallFailed as failure:
            return NodeResult(node, None, failure.described())
        return NodeResult(node, value, None)

    async def leader(self, call: Call[T]) -> T:
        """Return the leader's response to an idempotent call, or raise `CtlError`; repeat it during an election."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.timeout_s
        while True:
            try:
                return await self._follow_leader(call)
            except NoNodeResponds as nobody:
                if not nobody.electing or loop.time() + _ELECTION_PAUSE_S > deadline:
                    raise nobody.described() from None
            await asyncio.sleep(_ELECTION_PAUSE_S)

    async def _follow_leader(self, call: Call[T]) -> T:
        """Ask each node at most once, continuing with the leader that a refusal names."""
        queue = [node.endpoint(call.service) for node in self.nodes]
        failures: dict[str, CallFailed] = {}
        while queue:
            endpoint = queue.pop(0)
            if endpoint in failures:
                continue
            try:
                return await self.at(endpoint, call)
            except CallFailed as failure:
                if not failure.is_retryable_elsewhere:
                    raise failure.described() from None
                failures[endpoint] = failure
                queue[:0] = [name for name in (failure.remote.metadata.get("endpoint", ""),) if name]
        raise NoNodeResponds(tuple(failures.values()))

    async def watch(self, stream: StreamCall[T], nodes: Sequence[NodeAddress] = ()) -> AsyncIterator[T]:
        """Yield the messages of a stream; when its node fails or stops responding, continue with that of the next node.

        The stream of another node starts with a snapshot again, so messages may be repeated.

        Raises:
            CtlError: A node refused the call, or the last node has stopped responding.
        """
        failures: list[CallFailed] = []
        ring = list(nodes or self.nodes)
        while len(failures) < len(ring):
            node = ring[len(failures)]
            try:
                async for message in self._read(node.endpoint(stream.service), stream):
                    failures = []
                    ring = [node, *(other for other in ring if other != node)]
                    yield message
                return
            except CallFailed as failure:
                if not failure.is_retryable_elsewhere:
                    raise failure.described() from None
                failures.append(failure)
        raise NoNodeResponds(tuple(failures)).described()

    async def _read(self, endpoint: str, stream: StreamCall[T]) -> AsyncIterator[T]:
        where = f"{stream.service.label} at {endpoint}"
        call = stream.open(self.channel(endpoint))
        try:
            while True:
                async with asyncio.timeout(self.timeout_s):
                    message = await call.read()
                if message is grpc.aio.EOF:
                    return
                yield cast(T, message)
        except TimeoutError:
            silent = RemoteError(grpc.StatusCode.DEADLINE_EXCEEDED, "", "silent", {})
            raise CallFailed(where, silent) from None
        except grpc.aio.AioRpcError as error:
            if _interrupted(error):
                raise asyncio.CancelledError from None
            raise CallFailed(where, parse_error(error)) from None
        finally:
            call.cancel()


def _interrupted(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call ended because this task is being cancelled, which gRPC may report as a status."""
    task = asyncio.current_task()
    return error.code() is grpc.StatusCode.CANCELLED and task is not None and task.cancelling() > 0


GET_STATUS: Final = GROUP.call(lambda stub: stub.GetStatus, consensus_pb2.GetStatusRequest())
"""Requests the status of one member."""


def members(group: consensus_pb2.GetStatusResponse) -> tuple[NodeAddress, ...]:
    """Return the nodes that a member knows, by id, except those with a non-standard port layout."""
    nodes = (node_of(peer.member) for peer in group.peers)
    return tuple(node for node in nodes if node is not None)


def node_of(member: consensus_pb2.Member) -> NodeAddress | None:
    """Return the node of a member; None if its ports are not consecutive."""
    return NodeAddress.of_consensus(member.api_endpoint, member.recovery_endpoint)


async def known_nodes(suite: Suite) -> tuple[NodeAddress, ...]:
    """Return the specified nodes, then the other members that they know, if any member responds.

    A member that was specified by another name, such as `localhost`, is returned once, by the name that the group uses.
    """
    try:
        group = await group_status(suite)
    except CtlError:
        return suite.nodes
    known = members(group)
    if set(suite.nodes) <= set(known):
        return union(suite.nodes, known)
    addresses = set().union(*await asyncio.gather(*map(_addresses, known)))
    own = [node in known or addresses.isdisjoint(await _addresses(node)) for node in suite.nodes]
    return union(itertools.compress(suite.nodes, own), known)


async def _addresses(node: NodeAddress) -> set[tuple[str, int]]:
    """Return the addresses to which the name of a node resolves, with its base port; empty if it does not."""
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(node.host, node.base_port, type=socket.SOCK_STREAM)
    except OSError:
        return set()
    return {(str(address[0]), node.base_port) for *_, address in address_infos}


async def leader_first(suite: Suite) -> tuple[NodeAddress, ...]:
    """Return the specified nodes, the leader's node first if it is known."""
    try:
        group = await group_status(suite)
    except CtlError:
        return suite.nodes
    leader = node_of(group.leader) if group.HasField("leader") else None
    return union((leader,) if leader else await _leading(suite), suite.nodes)


async def _leading(suite: Suite) -> tuple[NodeAddress, ...]:
    """Return the specified nodes that report to be the leader, newest term first."""
    answers = await suite.every(GET_STATUS)
    leaders = [
        (answer.value.term, answer.node)
        for answer in answers
        if answer.value is not None and answer.value.role == consensus_pb2.ROLE_LEADER
    ]
    return tuple(node for _, node in sorted(leaders, reverse=True))


async def group_status(suite: Suite) -> consensus_pb2.GetStatusResponse:
    """Return the status of the first member that responds, or raise `CtlError`."""
    return await suite.first(GET_STATUS)


async def blocked_findings(suite: Suite) -> list[recovery_pb2.BlockedFinding] | None:
    """Return the blocked findings from the leader's node, else from any other; None = no node responded."""
    call = RECOVERY.call(lambda stub: stub.ListBlockers, recovery_pb2.ListBlockersRequest(), passed_on=False)
    try:
        response = await suite.first(call, await leader_first(suite))
    except CtlError:
        return None
    return list(response.blocked)


async def expected_epoch(suite: Suite, cluster: str, given: int | None) -> int:
    """Return the epoch for a request: the given one, else the current one, so that no retry hits a new primary."""
    if given is not None:
        return given
    request = recovery_pb2.GetEpochRequest(cluster=cluster)
    return (await suite.leader(RECOVERY.call(lambda stub: stub.GetEpoch, request))).epoch
