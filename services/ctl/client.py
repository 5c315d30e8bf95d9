"""Typed calls to the services of one or more nodes, each with a deadline; finds the members and their leader.

A read uses the first node that is in contact with the majority (`Suite.current`). A call for the leader follows the
redirection in `NOT_LEADER`, and is repeated unchanged through an election, a late lease or a slow answer (`_Backoff`).
A stream continues on the next node when its node stops responding or is cut off. TLS files and tokens come from the
environment, or on a node from its file.
"""

import asyncio
import itertools
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Self, cast

import grpc
from primacy.consensus.v1 import consensus_pb2
lazy from primacy.analysis.v1 import analysis_pb2_grpc
lazy from primacy.consensus.v1 import (
    access_pb2_grpc,
    audit_pb2_grpc,
    consensus_pb2_grpc,
    primary_pb2_grpc,
    registry_pb2_grpc,
)
lazy from primacy.discovery.v1 import discovery_pb2_grpc
lazy from primacy.recovery.v1 import (
    cluster_pb2_grpc,
    event_pb2_grpc,
    export_pb2_grpc,
    fleet_pb2_grpc,
    health_pb2,
    health_pb2_grpc,
    incident_pb2_grpc,
    notification_pb2_grpc,
    planned_work_pb2_grpc,
    recovery_pb2,
    recovery_pb2_grpc,
    topology_pb2_grpc,
)

from services.ctl.client_settings import DEFAULT_SETTINGS, ClientSettings
from services.ctl.failure import CtlError, Exit
from services.ctl.nodes import union
from services.ctl.output import ListRequest, Page, all_pages
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.rpc.grpc_client import open_channel
lazy from services.ctl.call_failure import delay_text, describe
lazy from services.shared.runtime.rpc.forwarding import NEVER
lazy from services.shared.runtime.rpc.status import RemoteError, parse_error

type Method[StubT, RequestT, T] = Callable[[StubT], grpc.aio.UnaryUnaryMultiCallable[RequestT, T]]
"""Selects a method from its stub: `lambda stub: stub.GetStatus`."""
type StreamMethod[StubT, RequestT, T] = Callable[[StubT], grpc.aio.UnaryStreamMultiCallable[RequestT, T]]


@dataclass(frozen=True, slots=True)
class Call[T]:
    """A call that can be made to any node; `make` needs a channel and a timeout in seconds."""

    service: Service
    make: Callable[[grpc.aio.Channel, float], Awaitable[T]]
    request: Any = None


@dataclass(frozen=True, slots=True)
class StreamCall[T]:
    """A stream that can be opened on a channel to any node."""

    service: Service
    open: Callable[[grpc.aio.Channel], grpc.aio.UnaryStreamCall[Any, T]]
    is_quiet: bool = False
    """It may be silent after its first message. Only the pings of the channel then detect a frozen node."""


@dataclass(frozen=True, slots=True)
class Api[StubT]:
    """The methods of one gRPC service, and the service of a node that provides them."""

    service: Service
    stub: Callable[[grpc.aio.Channel], StubT]

    def call[RequestT, T](
        self, method: Method[StubT, RequestT, T], request: RequestT, *, passed_on: bool = True
    ) -> Call[T]:
        """Return a call of a method; without `passed_on`, the node must answer it itself instead of forwarding it."""
        metadata = () if passed_on else (NEVER,)
        return Call(
            self.service,
            lambda channel, timeout_s: method(self.stub(channel))(request, timeout=timeout_s, metadata=metadata),
            request,
        )

    def stream[RequestT, T](self, method: StreamMethod[StubT, RequestT, T], request: RequestT) -> StreamCall[T]:
        """Return a stream of a method."""
        return StreamCall(self.service, lambda channel: method(self.stub(channel))(request))


# A stub is imported when a command first calls it.
DISCOVERY: Final = Api(Service.DISCOVERY, lambda channel: discovery_pb2_grpc.DiscoveryServiceStub(channel))
ANALYSIS: Final = Api(Service.ANALYSIS, lambda channel: analysis_pb2_grpc.AnalysisServiceStub(channel))
RECOVERY: Final = Api(Service.RECOVERY, lambda channel: recovery_pb2_grpc.RecoveryServiceStub(channel))
HEALTH: Final = Api(Service.RECOVERY, lambda channel: health_pb2_grpc.HealthServiceStub(channel))
INCIDENTS: Final = Api(Service.RECOVERY, lambda channel: incident_pb2_grpc.IncidentServiceStub(channel))
EVENTS: Final = Api(Service.RECOVERY, lambda channel: event_pb2_grpc.EventServiceStub(channel))
TOPOLOGY: Final = Api(Service.RECOVERY, lambda channel: topology_pb2_grpc.TopologyServiceStub(channel))
CLUSTERS: Final = Api(Service.RECOVERY, lambda channel: cluster_pb2_grpc.ClusterServiceStub(channel))
PLANNED_WORK: Final = Api(Service.RECOVERY, lambda channel: planned_work_pb2_grpc.PlannedWorkServiceStub(channel))
FLEET: Final = Api(Service.RECOVERY, lambda channel: fleet_pb2_grpc.FleetServiceStub(channel))
EXPORTS: Final = Api(Service.RECOVERY, lambda channel: export_pb2_grpc.ExportServiceStub(channel))
NOTIFICATIONS: Final = Api(Service.RECOVERY, lambda channel: notification_pb2_grpc.NotificationServiceStub(channel))
GROUP: Final = Api(Service.CONSENSUS, lambda channel: consensus_pb2_grpc.GroupServiceStub(channel))
ACCESS: Final = Api(Service.CONSENSUS, lambda channel: access_pb2_grpc.AccessServiceStub(channel))
AUDIT: Final = Api(Service.CONSENSUS, lambda channel: audit_pb2_grpc.AuditServiceStub(channel))
PRIMARIES: Final = Api(Service.CONSENSUS, lambda channel: primary_pb2_grpc.PrimaryServiceStub(channel))
REGISTRY: Final = Api(Service.CONSENSUS, lambda channel: registry_pb2_grpc.RegistryServiceStub(channel))


_TRY_ANOTHER_NODE: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    }
)
_TRANSIENT: Final = frozenset({
    "NO_LEADER", "NOT_LEADER", "DEPENDENCY_UNAVAILABLE", "OUTCOME_UNKNOWN", "OVERLOADED", "INDEX_NOT_APPLIED",
    "TRUST_OUTDATED", "TOO_MANY_CALLS",
})  # fmt: skip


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
    def is_transient(self) -> bool:
        """Whether a service runs there, and may accept the same call later."""
        return self.remote.reason in _TRANSIENT or self.remote.code is grpc.StatusCode.DEADLINE_EXCEEDED

    @property
    def is_disconnected(self) -> bool:
        """Whether no service listens there, or it has closed the connection."""
        return self.remote.code is grpc.StatusCode.UNAVAILABLE and not self.remote.reason

    @property
    def may_have_acted(self) -> bool:
        """Whether the call may have taken effect nevertheless."""
        return self.remote.reason in {"", "OUTCOME_UNKNOWN", "DEPENDENCY_UNAVAILABLE"}

    def described(self) -> CtlError:
        return describe(self.where, self.remote)


class NoNodeResponds(Exception):
    """Every node that was asked has failed, at least one."""

    def __init__(self, failures: tuple[CallFailed, ...]) -> None:
        assert failures
        super().__init__(", ".join(failure.where for failure in failures))
        self.failures = failures
        self.main_failure = next((failure for failure in failures if failure.remote.reason), failures[0])

    def described(self) -> CtlError:
        """Return one error for the user: the most informative one, and the other nodes that did not respond."""
        main = self.main_failure
        error = main.described()
        others = [failure.where.partition(" at ")[2] for failure in self.failures if failure is not main]
        if main.remote.reason or not others:
            return error
        return CtlError(f"{error} (also no response from {', '.join(others)})", Exit(error.exit_code))


def open_ctl_channel(endpoint: str, settings: ClientSettings) -> grpc.aio.Channel:
    """Open a channel to a service, with the credentials of the settings."""
    return open_channel(endpoint, settings, token=settings.token_for(endpoint))


_ELECTION_PAUSE_S: Final = 0.25
"""Pause before the nodes are asked again for a leader: a fraction of an election."""
_MAX_RETRY_S: Final = 60.0
_MAX_RETRY_TIMEOUTS: Final = 6
"""A call is repeated for a minute, or for this many times its timeout if that is shorter."""
_QUIET_S: Final = 1.0
"""A shorter delay is not reported."""
_ELECTION_S: Final = 2.0
"""Longest wait for a leader before a read uses a node without one."""
_STATUS_S: Final = 5.0
"""Longest wait for the status of a node, also in commands whose calls may take minutes."""
_STRAGGLERS_S: Final = 0.3
"""Longest wait for the other nodes after one has reported a majority."""
_RECHECK_S: Final = 2.0
"""How long the choice of nodes is valid."""
_OUTDATED: Final = frozenset(
    {
        consensus_pb2.BLOCKER_NO_QUORUM,
        consensus_pb2.BLOCKER_NO_BACKEND,
        consensus_pb2.BLOCKER_STORE_STALLED,
        consensus_pb2.BLOCKER_STORE_FAILED,
        consensus_pb2.BLOCKER_QUARANTINED,
        consensus_pb2.BLOCKER_CATCHING_UP,
        consensus_pb2.BLOCKER_VERSION,
        consensus_pb2.BLOCKER_REMOVED,
    }
)
"""Blockers with which a member may lack committed entries."""


def _follows_majority(status: consensus_pb2.GetStatusResponse) -> bool:
    return status.HasField("leader") and status.applied_index > 0 and _OUTDATED.isdisjoint(status.blockers)


def _current_nodes(statuses: Mapping[NodeAddress, consensus_pb2.GetStatusResponse]) -> tuple[NodeAddress, ...]:
    """Return the nodes that follow the newest leader: those that have applied the most first, else in their order.

    Nodes that only vote come last, because they need not reach any server.
    """
    following = {node: status for node, status in statuses.items() if _follows_majority(status)}
    if not following:
        return ()
    # A deposed leader, or a wiped node that has formed a group of its own, also reports a leader.
    newest = max(following.values(), key=lambda status: (status.term, status.applied_index))
    nodes = [node for node, status in following.items() if (status.term, status.leader) == (newest.term, newest.leader)]
    return tuple(sorted(nodes, key=lambda node: (_only_votes(following[node]), -following[node].applied_index)))


def _only_votes(status: consensus_pb2.GetStatusResponse) -> bool:
    own = (member for member in status.members if member.member_id == status.member.member_id)
    return any(member.HasField("preference") and not member.preference for member in own)


class _Backoff:
    """The pauses between the attempts of one call. They are reported on stderr, once for each reason."""

    def __init__(self, timeout_s: float) -> None:
        self._limit_s = min(_MAX_RETRY_S, _MAX_RETRY_TIMEOUTS * timeout_s)
        self._began_s: float | None = None
        self._reported: set[str] = set()

    async def pause(self, failed: NoNodeResponds) -> None:
        """Wait before the next attempt, or raise `CtlError` if the time is over."""
        self._began_s = self._began_s or monotonic_s()
        waited_s, failure = monotonic_s() - self._began_s, failed.main_failure
        if waited_s >= self._limit_s:
            raise failed.described() from None
        is_late = waited_s >= _QUIET_S or failure.remote.code is grpc.StatusCode.DEADLINE_EXCEEDED
        if is_late and failure.remote.reason not in self._reported:
            self._reported.add(failure.remote.reason)
            reason = delay_text(failure.where, failure.remote)
            sys.stderr.write(f"primacy: {reason}; trying again for up to {self._limit_s - waited_s:.0f} s\n")
        await asyncio.sleep(_ELECTION_PAUSE_S)


@dataclass(frozen=True, slots=True)
class NodeResult[T]:
    """Result of a call to one node: a value or an error."""

    node: NodeAddress
    value: T | None
    error: CtlError | None


class Suite:
    """Client for the nodes of a deployment. Use it as an async context manager; it owns its channels."""

    def __init__(
        self, nodes: Sequence[NodeAddress], timeout_s: float, settings: ClientSettings = DEFAULT_SETTINGS
    ) -> None:
        """Create a client that asks nodes in their order; `timeout_s` limits each call, and the silence of a stream."""
        assert nodes
        self.nodes = tuple(nodes)
        self.timeout_s = timeout_s
        self.settings = settings
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._current: tuple[NodeAddress, ...] = ()
        self._current_until = float("-inf")
        self._choosing = asyncio.Lock()
        self._was_connected = False
        self.may_be_outdated = False
        """A read was answered by a node that is not in contact with a leader."""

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

    async def at[T](self, endpoint: str, call: Call[T]) -> T:
        """Make one call to one endpoint, or raise `CallFailed`."""
        try:
            response = await call.make(self.channel(endpoint), self.timeout_s)
        except grpc.aio.AioRpcError as error:
            raise CallFailed(f"{call.service.label} at {endpoint}", parse_error(error)) from None
        self._was_connected = True
        return response

    async def current(self) -> tuple[NodeAddress, ...]:
        """Return the nodes that have the state of the majority, in the order to ask them; empty = none responds.

        A node that is cut off or has lost its store responds like any other, with an old or empty state.
        """
        async with self._choosing:  # Concurrent calls share one round of requests for the status.
            return await self._choose_nodes()

    async def _choose_nodes(self) -> tuple[NodeAddress, ...]:
        deadline = monotonic_s() + min(self.timeout_s, _ELECTION_S)
        while monotonic_s() >= self._current_until:
            statuses = await self._statuses(self.nodes)
            others = {node for status in statuses.values() for node in members(status)} - set(self.nodes)
            if statuses and all(map(_only_votes, statuses.values())):
                statuses, others = statuses | await self._statuses(sorted(others)), set()
            self._current = _current_nodes(statuses) or _current_nodes(await self._statuses(sorted(others)))
            if self._current or not statuses or monotonic_s() >= deadline:
                self._current_until = monotonic_s() + _RECHECK_S
            else:
                await asyncio.sleep(_ELECTION_PAUSE_S)
        return self._current

    async def _statuses(self, nodes: Sequence[NodeAddress]) -> dict[NodeAddress, consensus_pb2.GetStatusResponse]:
        """Return the status of the nodes that respond, in their order."""
        calls = [asyncio.create_task(self._answer(GET_STATUS, node)) for node in nodes]
        pending, deadline = set(calls), monotonic_s() + _STATUS_S
        try:
            while pending and (left_s := deadline - monotonic_s()) > 0:
                done, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                statuses = filter(None, (call.result().value for call in done))
                if any(
                    _follows_majority(status) and (status.quorum_need > 1 or status.shared_backend)
                    for status in statuses
                ):
                    deadline = min(deadline, monotonic_s() + _STRAGGLERS_S)
        finally:
            for call in pending:
                call.cancel()
        results = [call.result() for call in calls if call not in pending]
        return {result.node: result.value for result in results if result.value is not None}

    async def first[T](self, call: Call[T], nodes: Sequence[NodeAddress] = ()) -> T:
        """Return the first response to a read-only call from `nodes`, by default the current ones, or raise `CtlError`.

        If no node is current, any may respond, with a warning: old data is of use during an outage.
        """
        failures: list[CallFailed] = []
        chosen = nodes or await self.current()
        for node in chosen or self.nodes:
            try:
                response = await self.at(node.endpoint(call.service), call)
            except CallFailed as failure:
                if not failure.is_retryable_elsewhere:
                    raise failure.described() from None
                failures.append(failure)
            else:
                if not chosen and not self.may_be_outdated:
                    self.may_be_outdated = True
                    _warn_outdated(node)
                return response
        raise NoNodeResponds(tuple(failures)).described()

    async def all[StubT, ListT: ListRequest, PageT: Page](
        self, api: Api[StubT], method: Method[StubT, ListT, PageT], request: ListT, *, from_leader: bool = False
    ) -> PageT:
        """Return all pages of a list as one, from the first node that responds or the leader, or raise `CtlError`."""
        ask = self.leader if from_leader else self.first
        return await all_pages(lambda page: ask(api.call(method, page)), request)

    async def every[T](self, call: Call[T], nodes: Sequence[NodeAddress] = ()) -> list[NodeResult[T]]:
        """Call all nodes concurrently and return their results in order."""
        return list(await asyncio.gather(*(self._answer(call, node) for node in nodes or self.nodes)))

    async def _answer[T](self, call: Call[T], node: NodeAddress) -> NodeResult[T]:
        try:
            value = await self.at(node.endpoint(call.service), call)
        except CallFailed as failure:
            return NodeResult(node, None, failure.described())
        return NodeResult(node, value, None)

    async def leader[T](self, call: Call[T], *, is_repeatable: bool = True) -> T:
        """Return the leader's response, or raise `CtlError`.

        The same request is sent again while the obstacle may pass. So it must be idempotent, have a request id, or be
        refused once it has taken effect. Without `is_repeatable`, an attempt with an unknown outcome is the last.
        """
        patience, may_have_acted = _Backoff(self.timeout_s), False
        while True:
            try:
                return await self._follow_leader(call, await self.current() or self.nodes, is_repeatable=is_repeatable)
            except NoNodeResponds as failed:
                if not self._may_pass(failed):
                    raise failed.described() from None
                may_have_acted |= any(failure.may_have_acted for failure in failed.failures)
                await patience.pause(failed)
            except CtlError as error:
                if not may_have_acted:
                    raise
                hint = "an earlier attempt got no answer, and may have taken effect"
                raise CtlError(f"{error} ({hint})", error.exit_code, error.reason) from None

    def _may_pass(self, failed: NoNodeResponds) -> bool:
        """Return whether to wait. If no node has ever responded, the address is more likely wrong than restarting."""
        return any(
            failure.is_transient or (failure.is_disconnected and self._was_connected) for failure in failed.failures
        )

    async def _follow_leader[T](self, call: Call[T], nodes: Sequence[NodeAddress], *, is_repeatable: bool) -> T:
        """Ask each node at most once, continuing with the leader that a refusal names."""
        queue = [node.endpoint(call.service) for node in nodes]
        failures: dict[str, CallFailed] = {}
        while queue:
            endpoint = queue.pop(0)
            if endpoint in failures:
                continue
            may_repeat = is_repeatable or await self._refuses_connection(endpoint)
            try:
                return await self.at(endpoint, call)
            except CallFailed as failure:
                if not failure.is_retryable_elsewhere:
                    raise failure.described() from None
                if failure.may_have_acted and not may_repeat:
                    error, hint = failure.described(), "it may have taken effect: check that before you repeat it"
                    raise CtlError(f"{error} ({hint})", error.exit_code, error.reason) from None
                failures[endpoint] = failure
                queue[:0] = [name for name in (failure.remote.metadata.get("endpoint", ""),) if name]
        raise NoNodeResponds(tuple(failures.values()))

    async def _refuses_connection(self, endpoint: str) -> bool:
        """Return whether connecting has failed, so that a call fails without being sent."""
        channel, states = self.channel(endpoint), grpc.ChannelConnectivity
        with suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                while (state := channel.get_state(try_to_connect=True)) in (states.IDLE, states.CONNECTING):
                    await channel.wait_for_state_change(state)
        return channel.get_state() is states.TRANSIENT_FAILURE

    async def watch[T](self, stream: StreamCall[T], *, own_work: bool = False) -> AsyncIterator[T]:
        """Yield the messages of a stream; when its node fails or is cut off, continue with that of the next node.

        The stream of another node starts with a snapshot again, so messages may be repeated.

        Args:
            own_work: It shows what the leader has just accepted. It is then opened again like a call of `leader`, also
                while no node has learned of that work.

        Raises:
            CtlError: A node refused the call, or the last node has stopped responding.
        """
        failures: dict[NodeAddress, CallFailed] = {}
        patience = _Backoff(self.timeout_s)
        while True:
            current = await self.current()
            node = next((node for node in current or self.nodes if node not in failures), None)
            if node is None:
                failed = NoNodeResponds(tuple(failures.values()))
                if not own_work:
                    raise failed.described()
                await patience.pause(failed)
                failures.clear()
                continue
            needs_warning = not current
            try:
                async with aclosing(self.stream_at(node.endpoint(stream.service), stream)) as messages:
                    async for message in messages:
                        failures, patience = {}, _Backoff(self.timeout_s)
                        if needs_warning:
                            _warn_outdated(node)
                            needs_warning = False
                        yield message
                        if await self._is_left_behind(node):
                            break
                    else:
                        return
            except CallFailed as failure:
                is_behind = own_work and failure.remote.code is grpc.StatusCode.NOT_FOUND
                if not (failure.is_retryable_elsewhere or is_behind):
                    raise failure.described() from None
                failures[node] = failure
                self._current_until = float("-inf")

    async def _is_left_behind(self, node: NodeAddress) -> bool:
        """Return whether a node has lost contact with the majority, and another one has not."""
        if monotonic_s() < self._current_until:
            return bool(self._current) and node not in self._current
        if node in self._current and _current_nodes(await self._statuses((node,))):
            # Waiting for the other nodes would delay the stream.
            self._current, self._current_until = (node,), monotonic_s() + _RECHECK_S
            return False
        return node not in (await self.current() or (node,))

    async def stream_at[T](self, endpoint: str, stream: StreamCall[T]) -> AsyncGenerator[T]:
        """Yield the messages of a stream from one endpoint, or raise `CallFailed`."""
        where = f"{stream.service.label} at {endpoint}"
        call = stream.open(self.channel(endpoint))
        silence_s: float | None = self.timeout_s
        try:
            while True:
                async with asyncio.timeout(silence_s):
                    message = await call.read()
                silence_s = None if stream.is_quiet else silence_s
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


def _warn_outdated(node: NodeAddress) -> None:
    sys.stderr.write(
        f"primacy: {node} is not in contact with a leader, so its answer may be outdated; see `primacy node status`\n"
    )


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
        group = await suite.first(GET_STATUS, await suite.current() or suite.nodes)
    except CtlError:
        return suite.nodes
    known = members(group)
    if set(suite.nodes) <= set(known):
        return union(suite.nodes, known)
    settings = suite.settings
    if suite.nodes == (settings.local_address,) and settings.address in known:
        return union((settings.address,), known)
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
    """Return the current nodes, the leader's node first; empty if there are none."""
    current = await suite.current()
    results = await suite.every(GET_STATUS, current) if current else []
    statuses = {result.node: result.value for result in results if result.value is not None}
    leading = [node for node, status in statuses.items() if status.role == consensus_pb2.ROLE_LEADER]
    return union(leading or filter(None, (node_of(status.leader) for status in statuses.values())), current)


async def get_health(
    suite: Suite, cluster: str, *, is_basic: bool = False, labels: Sequence[str] = ()
) -> health_pb2.GetHealthResponse:
    """Return the health of one cluster, or if it is empty of all with the labels; or raise `CtlError`."""

    async def get_page(request: health_pb2.GetHealthRequest) -> health_pb2.GetHealthResponse:
        page = await suite.first(HEALTH.call(lambda stub: stub.GetHealth, request))
        if request.page_token:
            page.ClearField("fleet")  # Merging it would repeat the conditions of the group.
        return page

    view = health_pb2.HEALTH_VIEW_BASIC if is_basic else health_pb2.HEALTH_VIEW_UNSPECIFIED
    return await all_pages(get_page, health_pb2.GetHealthRequest(cluster=cluster, view=view, labels=labels))


async def get_cluster_names(suite: Suite) -> dict[str, str]:
    """Return the names of the clusters by UUID, as `primacy status` has them; empty if no node responds."""
    try:
        return {cluster.cluster_id: cluster.name for cluster in (await get_health(suite, "", is_basic=True)).clusters}
    except CtlError:
        return {}


async def blocked_findings(suite: Suite, cluster: str = "") -> list[recovery_pb2.BlockedFinding] | None:
    """Return the blocked findings from the leader's node, else from any other; None = no node responded."""
    request = recovery_pb2.ListBlockersRequest(cluster=cluster, view=recovery_pb2.BLOCKER_VIEW_FULL)
    call = RECOVERY.call(lambda stub: stub.ListBlockers, request, passed_on=False)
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
