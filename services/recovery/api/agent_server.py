"""Serves the streams of agents: keeps their reports, sends them the directory, and passes actions to them."""

import asyncio
import itertools
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Self

from cryptography import x509
from primacy.consensus.v1.registry_pb2 import IssuedCertificate, KnownAgent, NodeSigner
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.api.self_fence import build_self_fence
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.rewinds import Rewinds
from services.recovery.core.model.errors import GivenUp, HoldOver
from services.recovery.core.model.servers.agents import (
    AgentFailed,
    AgentRefused,
    LogOffer,
    PortRule,
    TailSearch,
    choose_port_rule,
    get_primary_host,
)
from services.recovery.core.model.servers.copies import (
    CopyHost,
)
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.procedures.engine.lease import LeaseGuard, to_nanoseconds
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.mapping import duration_to_proto, enum_mapping
from services.shared.mysql.option_file import permitted
from services.shared.runtime.clock import boottime_ns, monotonic_s, utc_now, wall_now
from services.shared.runtime.rpc.requests import fields_from_request
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.certificates import NodeKeys, is_due_agent_certificate
from services.shared.runtime.security.identification import address_of, certified_names
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


_SILENT_NS: Final = 2_500_000_000
"""An agent reports every second. One that has missed two reports is not asked, and no longer waited for."""
_FORGOTTEN_NS: Final = 24 * 3600 * 10**9
"""How long a silent agent is listed that the group has not stored, as during an upgrade."""
_VALID: Final = timedelta(seconds=1.5)
"""How long after it was sent an agent may begin an action. The lease, or the hold of the step, covers this time."""
_FENCE_S: Final = 3.0
_DISCONNECT_S: Final = 0.3
"""A failover waits for that, and the fence by SQL is safe without it."""
_SEARCH_S: Final = 10.0
"""Longest wait for the search in a binary log, whatever policy allows: the hold of the step must outlast it."""
_ORDER_VALID: Final = timedelta(seconds=3)
"""The same for the cut of a rewind, before which the agent must sync a file."""
_COPY_S: Final = 300.0
"""Longest wait for an order of a copy. Its check may first have to delete an earlier one."""
_MAX_START_S: Final = 6.0
"""An agent lets its server start within 5 s."""
_MAX_TAIL: Final = 17 << 20
"""More than an agent cuts."""
_POLL_S: Final = 0.1
_LATE_DRAIN: Final = timedelta(seconds=10)
"""Each assignment renews a drain for this long, which covers an election: the primary may be read-only by then."""
_LEAST_INTERVAL_S: Final = 0.01
"""Between two messages of one agent, which must not keep a leader busy."""

_port_rule_to_proto = enum_mapping(PortRule, pb.Assignment.Gate.DESCRIPTOR)[0]


@dataclass(eq=False)
class _Stream:
    """The connection of one agent.

    Attributes:
        hosts: The names and addresses at which its servers may be; the same for all streams of the agent.
        certificate: Its certificate, until its renewal starts.
        clock_ns: Its clock in the last report, which this node received at `received_ns` of its own.
        reports: Its last ones, by port; also on servers that discovery does not know.
        trust: The state from which it has got the keys of the group.
        outbox: The actions to send; None stands for a message without one.
    """

    hosts: tuple[str, ...]
    certificate: x509.Certificate | None
    renewal: asyncio.Task[bytes] | None = None
    is_open: bool = True
    clock_ns: int = 0
    received_ns: int = 0
    reports: Mapping[int, AgentReport] = field(default_factory=dict)
    trust: TrustState | None = None
    outbox: asyncio.Queue[pb.ConnectResponse | None] = field(default_factory=asyncio.Queue)
    results: dict[int, asyncio.Future[pb.AgentResult]] = field(default_factory=dict)

    @property
    def responds(self) -> bool:
        return self.is_open and boottime_ns() - self.received_ns < _SILENT_NS

    @property
    def expire_ns(self) -> int:
        """The end of a message that is sent now, on the agent's clock; the delay of its report makes that earlier."""
        return self.clock_ns + boottime_ns() - self.received_ns + to_nanoseconds(_VALID)

    def wake(self) -> None:
        if self.outbox.empty():
            self.outbox.put_nowait(None)


@dataclass(frozen=True, slots=True)
class _Host:
    """The last report on a server; `since_s` is the monotonic time of the first one about its process."""

    stream: _Stream
    port: int
    report: AgentReport
    since_s: float


@dataclass(frozen=True, slots=True)
class _Start:
    """A server that waits for a rewind.

    Attributes:
        ahead_ns: The least by which the clock of its host is ahead of this node's.
        result: Gets the last request of its agent; one with an error if the stream has ended before.
    """

    gtid_set: str
    ahead_ns: int
    order: asyncio.Future[pb.RewindResponse] = field(default_factory=asyncio.Future)
    result: asyncio.Future[pb.RewindRequest] = field(default_factory=asyncio.Future)


@dataclass(frozen=True, slots=True)
class AgentRenewals:
    """Renews the certificates of agents; `record` raises `JournalRefused` or `JournalUnavailable`."""

    keys: NodeKeys
    record: Callable[[IssuedCertificate], Awaitable[None]]

    @classmethod
    def of(cls, certificate_file: Path | None, record: Callable[[IssuedCertificate], Awaitable[None]]) -> Self | None:
        """Return them for the node with this certificate; None = it signs nothing."""
        keys = None if certificate_file is None else NodeKeys.of(certificate_file)
        return None if keys is None else cls(keys, record)

    async def renew(self, present: x509.Certificate) -> bytes:
        """Return a new certificate, empty = none. The group records it first, so that it outlasts this node."""
        try:
            signer = self.keys.signer()
            renewed = signer.renew_agent(present, wall_now())
            await self.record(signer.record(renewed))
        except (OSError, ValueError, JournalRefused, JournalUnavailable) as error:
            log.error("certificate.not_renewed", extra={"file": str(self.keys.signer_key), "problem": str(error)})
            return b""
        return renewed


def _hosts_of(context: Any) -> tuple[str, ...]:
    """Return the names and addresses at which the servers of a calling agent may be."""
    return tuple(sorted(certified_names(context) or [address_of(context.peer()).rpartition(":")[0].strip("[]")]))


def _keys_of_nodes(trust: TrustState) -> TrustState:
    """Return the part of the trust with which an agent tells the members from removed nodes."""
    signers = (NodeSigner(key_id=signer.key_id, certificate=signer.certificate) for signer in trust.signers)
    return TrustState(
        signers=signers, former_signer_key_ids=trust.former_signer_key_ids, revoked_key_ids=trust.revoked_key_ids
    )


def _token_for(guard: LeaseGuard, valid: timedelta) -> int:
    """Return the fencing token for a request that is valid this long; raise `AgentFailed` or `LeaseLost`."""
    try:
        guard.check_wait()
        guard.check(to_nanoseconds(valid))
    except (GivenUp, HoldOver) as over:
        raise AgentFailed(f"it was not asked: {over}") from None
    return guard.token


def _search_to_proto(search: TailSearch) -> pb.RewindResponse.Search:
    return pb.RewindResponse.Search(
        gtid_set=search.gtid_set,
        log_file=search.start.file,
        log_position=search.start.position,
        server_id=search.server_id,
        server_uuid=search.server_uuid,
    )


def _option_file_of(report: AgentReport) -> OptionFile | None:
    """Return the file that the leader could have written. An agent may send anything, and plans show these values."""
    if not report.HasField("option_file") or report.leader_refusal:
        return None
    return OptionFile(permitted(report.option_file.options), permitted(report.option_file.installed))


def _declined(server: InstanceKey | None, reason: str) -> pb.RewindResponse:
    log.info("recovery.not_rewound", extra={"instance": str(server or ""), "reason": reason})
    return pb.RewindResponse(outcome=reason)


class AgentServicer(agent_pb2_grpc.AgentServiceServicer):
    """The `Agents` of this node."""

    def __init__(
        self,
        node: Callable[[], RecoveryNode],
        nodes: Callable[[], Sequence[str]],
        renewals: AgentRenewals | None,
        hand_over: Callable[[InstanceKey, str, str], Awaitable[str]],
        rewinds: Callable[[], Rewinds],
        trust: Callable[[], TrustState | None] = lambda: None,
    ) -> None:
        """Create it; `nodes` returns the recovery services of the group, and `hand_over` is that of planned work."""
        self._trust = trust
        self._hand_over = hand_over
        self._rewinds = rewinds
        self._starts: dict[InstanceKey, _Start] = {}
        self._node = node
        self._nodes = nodes
        self._renewals = renewals
        self._hosts: dict[InstanceKey, _Host] = {}
        self._stored: Mapping[InstanceKey, KnownAgent] = {}
        self._keys_of: defaultdict[tuple[str, ...], dict[int, InstanceKey]] = defaultdict(dict)
        """The servers of each agent, by port. A server that is known by its address stays so after its death."""
        self._routes: dict[str, object] = {}
        self._publications = -1
        self._action_ids = itertools.count(1)
        self._streams: list[_Stream] = []

    # The stream.

    async def Connect(self, requests: AsyncIterator[pb.ConnectRequest], context: Any) -> AsyncIterator[Any]:
        chain = b"".join(context.auth_context().get("x509_pem_cert", ()))
        stream = _Stream(_hosts_of(context), x509.load_pem_x509_certificate(chain) if chain else None)
        log.info("recovery.agent_connected", extra={"caller": current_caller().name})
        reader = asyncio.create_task(self._read(requests, stream))
        self._streams.append(stream)
        try:
            while (action := await stream.outbox.get()) is not None or stream.is_open:
                yield action or self._response(stream)
            if reader.done():
                reader.result()
        finally:
            stream.is_open = False
            self._streams.remove(stream)
            reader.cancel()
            if stream.renewal is not None:
                stream.renewal.cancel()

    async def HandOver(self, request: pb.HandOverRequest, context: Any) -> pb.HandOverResponse:
        request_id, node = fields_from_request(request, "request_id")["request_id"], self._node()
        if not (node.may_act and node.state.ready):
            return pb.HandOverResponse()
        key = self._keys_of.get(_hosts_of(context), {}).get(request.port)
        if key is None:
            return pb.HandOverResponse(leads=True, outcome=f"this agent has reported no server at port {request.port}")
        return pb.HandOverResponse(leads=True, outcome=await self._hand_over(key, request_id, f"agent of {key.host}"))

    async def Rewind(self, requests: AsyncIterator[pb.RewindRequest], context: Any) -> AsyncIterator[Any]:
        node, deadline_s = self._node(), asyncio.get_running_loop().time() + _MAX_START_S

        async def in_time[T](work: Awaitable[T]) -> T:
            async with asyncio.timeout_at(deadline_s):
                return await work

        with suppress(TimeoutError, StopAsyncIteration):  # The server starts by now.
            port = (await in_time(anext(requests))).port
            if not (node.may_act and node.state.ready):
                return
            server = self._server_at(_hosts_of(context), port)
            search = (
                await in_time(self._rewinds().search_for(server))
                if server
                else f"the leader knows no server of this host at port {port}"
            )
            if server is None or isinstance(search, str):
                yield _declined(server, str(search))
                return
            yield pb.RewindResponse(search=_search_to_proto(search))
            tail = await in_time(anext(requests))
            if tail.error or not tail.gtid_set:
                yield _declined(server, tail.error or "the primary has all its transactions")
                return
            start = self._starts[server] = _Start(tail.gtid_set, tail.clock_ns - boottime_ns())
            result = pb.RewindRequest(error="its server has not waited")
            try:
                response = await in_time(self._order_or_refusal(server, start))
                yield response
                if response.HasField("order"):
                    result = await in_time(anext(requests))
                    yield pb.RewindResponse(outcome="its result is recorded")
            finally:
                start.result.set_result(result)
                if self._starts.get(server) is start:
                    del self._starts[server]

    async def _order_or_refusal(self, server: InstanceKey, start: _Start) -> pb.RewindResponse:
        refusal = asyncio.create_task(self._rewinds().refusal(server, start.gtid_set))
        ends: list[asyncio.Future[Any]] = [start.order, refusal]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            refusal.cancel()
        return start.order.result() if start.order.done() else _declined(server, refusal.result())

    def end_streams(self) -> None:
        for stream in self._streams:
            stream.is_open = False
            stream.wake()

    def notice(self) -> None:
        """Send a new primary or a drain to the agents of a cluster at once: its virtual IP waits for that."""
        state = self._node().state
        if state.publications == self._publications or not self._hosts:
            return
        known, self._publications = self._routes, state.publications
        self._routes = {cluster_id: (primary.epoch, primary.drain) for cluster_id, primary in state.primaries.items()}
        for cluster_id in sorted(cluster_id for cluster_id, _ in self._routes.items() - known.items()):
            for member in state.snapshot.members(cluster_id):
                if member.key in self._hosts:
                    self._hosts[member.key].stream.wake()

    async def _read(self, requests: AsyncIterator[pb.ConnectRequest], stream: _Stream) -> None:
        try:
            async for request in requests:
                stream.clock_ns, stream.received_ns, stream.reports = request.clock_ns, boottime_ns(), request.servers
                for port, report in request.servers.items():
                    self._note(stream, port, report)
                if (result := stream.results.pop(request.result.action_id, None)) is not None:
                    result.set_result(request.result)
                else:
                    stream.wake()
                    await asyncio.sleep(0 if stream.results else _LEAST_INTERVAL_S)
        finally:
            stream.is_open = False
            stream.wake()
            for key, host in self._hosts.items():
                if host.stream is stream:
                    self._node().state.note_option_file(key, None)

    def _server_at(self, hosts: tuple[str, ...], port: int) -> InstanceKey | None:
        snapshot = self._node().state.snapshot
        servers = filter(None, (snapshot.at(InstanceKey.of(host, port)) for host in hosts))
        key = next((server.key for server in servers), self._keys_of.get(hosts, {}).get(port))
        return key if key in snapshot.instances else None

    def _note(self, stream: _Stream, port: int, report: AgentReport) -> None:
        if (key := self._server_at(stream.hosts, port)) is None:
            return
        self._keys_of[stream.hosts][port], last = key, self._hosts.get(key)
        is_same = last is not None and last.report.process == report.process
        if last is not None and last.report.running and not report.running:
            log.warning("recovery.process_ended", extra={"instance": str(key), "server_process": report.process})
        self._hosts[key] = _Host(stream, port, report, last.since_s if last and is_same else monotonic_s())
        self._node().state.note_option_file(key, _option_file_of(report))
        if report.running:  # The agent checks the next start only while a process shows how the server is started.
            self._node().state.note_writable_start(key, report.writable_start)

    def _response(self, stream: _Stream) -> pb.ConnectResponse:
        token = self._node().token
        response = pb.ConnectResponse(
            fencing_token=token or 0, expire_ns=stream.expire_ns, assignments=dict(self._assignments(stream))
        )
        if token is not None or self._node().state.leadership.leader:  # A node without a leader may have been removed.
            response.nodes.extend(self._nodes())
        if (trust := self._trust()) is not None and trust is not stream.trust:
            stream.trust = trust
            response.trust.CopyFrom(_keys_of_nodes(trust))
        if token is not None:
            response.certificate = self._renewal(stream)
        if token is not None and self._node().state.ready:
            for port in stream.reports:
                response.self_fences[port].CopyFrom(self._self_fence(self._server_at(stream.hosts, port)))
        return response

    def _self_fence(self, key: InstanceKey | None) -> pb.SelfFence:
        node = self._node()
        topology = node.policies.topology()
        if key is None or (server := topology.instances.get(key)) is None:
            return pb.SelfFence(role=pb.SelfFence.ROLE_OTHER)
        return build_self_fence(
            node.cluster(server.cluster_id, topology),
            server,
            is_failing_over=self._is_failing_over(key),
            is_in_maintenance=bool(node.policies.why_not_reconciled(server)),
        )

    def _is_failing_over(self, server: InstanceKey) -> bool:
        recoveries = (record.recovery for record in self._node().state.journal.open_records())
        return any(recovery.failed == server and recovery.kind.begins_with_freeze for recovery in recoveries)

    def _assignments(self, stream: _Stream) -> Iterator[tuple[int, pb.Assignment]]:
        state = self._node().state
        if not state.ready_in_part or not state.leadership.leader:  # Its directory may be outdated.
            return
        for port, key in self._keys_of[stream.hosts].items():
            server, host = state.snapshot.instances.get(key), self._hosts.get(key)
            if server is not None and host is not None and (primary := state.primaries.get(server.cluster_id)):
                primary_key = state.snapshot.known_as(primary.endpoint)
                is_primary, of_primary = primary_key == key, self._hosts.get(primary_key)
                assignment = pb.Assignment(cluster_id=primary.cluster_id, epoch=primary.epoch, is_primary=is_primary)
                assignment.gate = _port_rule_to_proto(self._port_rule(server, host, is_primary=is_primary))
                if is_primary and primary.drain is not None:
                    remaining = max(primary.drain.end_time - utc_now(), _LATE_DRAIN)
                    assignment.drain_ms = remaining // timedelta(milliseconds=1)
                if not is_primary and of_primary is not None and of_primary.report.rescue_port:
                    assignment.rescue_host = get_primary_host(server, primary_key)
                    assignment.rescue_port = of_primary.report.rescue_port
                yield port, assignment

    def _port_rule(self, server: Instance, host: _Host, *, is_primary: bool) -> PortRule:
        node = self._node()
        if not node.policies.allows_changes(server.cluster_id, server.key):
            return PortRule.OPEN
        return choose_port_rule(
            server,
            timedelta(seconds=monotonic_s() - host.since_s) if host.report.running else None,
            is_replaced=not is_primary and server.key in node.cluster(server.cluster_id, node.state.snapshot).replaced,
            is_failing_over=self._is_failing_over(server.key),
        )

    def _renewal(self, stream: _Stream) -> bytes:
        """Return a new certificate for an agent once it is ready; start at most one attempt per stream."""
        if self._renewals and stream.certificate and is_due_agent_certificate(stream.certificate, wall_now()):
            stream.renewal, stream.certificate = asyncio.create_task(self._renewals.renew(stream.certificate)), None
        if stream.renewal is None or not stream.renewal.done():
            return b""
        renewal, stream.renewal = stream.renewal, None
        return renewal.result()

    # What recoveries and the verdict use.

    def reports(self) -> dict[InstanceKey, AgentReport]:
        known, oldest_ns = self._node().state.snapshot.instances, boottime_ns() - _FORGOTTEN_NS
        before, self._stored = self._stored, self._node().state.registry.agents
        forgotten = {key for key in before.keys() - self._stored.keys() if not self.watches(key)}
        self._hosts = {key: host for key, host in self._hosts.items() if key in known and key not in forgotten}
        reports = {
            key: AgentReport(silent=True, virtual_ips=dict.fromkeys(agent.virtual_ips, False))
            for key, agent in self._stored.items()
            if key in known and key not in self._hosts
        }
        for key, host in self._hosts.items():
            if key in self._stored or host.stream.received_ns > oldest_ns:
                host.report.silent = not host.stream.responds
                reports[key] = host.report
        return reports

    def watches(self, server: InstanceKey) -> bool:
        host = self._hosts.get(server)
        return (
            host is not None and host.stream.responds and bool(host.report.process) and not host.report.leader_refusal
        )

    async def fence(self, server: InstanceKey, guard: LeaseGuard, *, kill: bool) -> tuple[str, bool]:
        process = self._hosts[server].report.process if kill and server in self._hosts else ""
        action = pb.AgentAction(fence=pb.AgentAction.Fence(process=process))
        result = await self._request(server, action, guard, _FENCE_S)
        return result.outcome, server in self._hosts and self._hosts[server].report.gate_closed

    async def disconnect_clients(self, server: InstanceKey, guard: LeaseGuard) -> None:
        if (host := self._hosts.get(server)) is not None and host.report.running and host.report.self_fence_armed:
            action = pb.AgentAction(disconnect_clients=pb.AgentAction.DisconnectClients())
            await self._request(server, action, guard, _DISCONNECT_S)

    async def release_hold(self, server: InstanceKey) -> None:
        await self._request(server, pb.AgentAction(release_hold=pb.AgentAction.ReleaseHold()), None, _FENCE_S)

    async def unblock_port(self, server: InstanceKey, guard: LeaseGuard) -> None:
        if server in self._hosts and self._hosts[server].report.gate_closed:
            await self._request(server, pb.AgentAction(open_gate=pb.AgentAction.OpenGate()), guard, _FENCE_S)

    async def serve_log(
        self, server: InstanceKey, replica: Instance, start: BinlogPosition, timeout: timedelta, guard: LeaseGuard
    ) -> LogOffer:
        serve = pb.AgentAction.ServeLog(
            gtid_set=replica.executed_gtid_set,
            log_file=start.file,
            log_position=start.position,
            server_id=replica.server_id,
            timeout=duration_to_proto(timeout),
        )
        if (primary := self._node().state.snapshot.instances.get(server)) is None:
            raise AgentFailed("its server was forgotten")
        logged = primary.binlog_gtid_position or primary.executed_gtid_set  # MariaDB's may include unlogged ones.
        serve.history.CopyFrom(
            pb.AgentAction.History(server_id=primary.server_id, server_uuid=primary.server_uuid, gtid_set=logged)
        )
        within_s = min(timeout.total_seconds(), _SEARCH_S)
        result = await self._request(server, pb.AgentAction(serve_log=serve), guard, within_s)
        return LogOffer(result.gtid_set, result.doubt, result.rebooted, result.port, result.password)

    async def write_option_file(self, server: InstanceKey, options: Mapping[str, str], guard: LeaseGuard) -> str:
        action = pb.AgentAction(write_option_file=pb.AgentAction.WriteOptionFile(options=options))
        return (await self._request(server, action, guard, _SEARCH_S)).outcome

    def asks_for_rewinds(self, server: InstanceKey) -> bool:
        host = self._hosts.get(server)
        return host is not None and host.report.asks_for_rewinds

    def tails(self) -> dict[InstanceKey, str]:
        return {server: start.gtid_set for server, start in self._starts.items() if not start.order.done()}

    async def rewind(self, server: InstanceKey, recovery_id: str, gtid_set: str, guard: LeaseGuard) -> str:
        if self.tails().get(server) != gtid_set:
            raise AgentFailed("its server no longer waits")
        start, token = self._starts[server], _token_for(guard, _ORDER_VALID)
        expire_ns = boottime_ns() + start.ahead_ns + to_nanoseconds(_ORDER_VALID)
        order = pb.RewindResponse.Order(recovery_id=recovery_id, fencing_token=token, expire_ns=expire_ns)
        start.order.set_result(pb.RewindResponse(order=order))
        await asyncio.wait([start.result], timeout=_MAX_START_S)
        result = start.result.result() if start.result.done() else pb.RewindRequest(error="it does not respond")
        if result.error:
            raise AgentFailed(result.error)
        return result.saved_file

    async def read_tail(self, server: InstanceKey, recovery_id: str) -> bytes:
        tail = bytearray()
        while len(tail) <= _MAX_TAIL:
            action = pb.AgentAction(read_tail=pb.AgentAction.ReadTail(recovery_id=recovery_id, offset=len(tail)))
            if not (part := (await self._request(server, action, None, _FENCE_S)).data):
                return bytes(tail)
            tail += part
        raise AgentFailed("the file is too long")

    def copy_host(self, server: InstanceKey) -> CopyHost | None:
        host = self._hosts.get(server) or self._unknown_host(server)
        if host is None or not host.report.HasField("copy"):
            return None
        report = host.report.copy
        obstacle = report.obstacle if host.stream.responds else "the agent does not respond; start primacy-agent"
        return CopyHost(obstacle, report.tool_version, report.data_bytes, report.free_bytes)

    def _unknown_host(self, server: InstanceKey) -> _Host | None:
        """Return the last report on a server that discovery did not know then, such as one that is being added."""
        known, port = self._node().state.snapshot.instances.get(server), server.port
        names = {key.host for key in (server, *(known.other_endpoints if known else ()))}
        for stream in reversed(self._streams):
            if not names.isdisjoint(stream.hosts) and port in stream.reports:
                return _Host(stream, port, stream.reports[port], monotonic_s())
        return None

    async def copy(self, server: InstanceKey, order: pb.CopyOrder, guard: LeaseGuard | None) -> pb.CopyStatus:
        return (await self._request(server, pb.AgentAction(copy=order), guard, _COPY_S, held=timedelta())).copy

    def end_copy(self, server: InstanceKey, copy_id: str) -> None:
        if (host := self._hosts.get(server)) is not None:
            action = pb.AgentAction(port=host.port, copy=pb.CopyOrder(copy_id=copy_id, end=pb.CopyOrder.End()))
            host.stream.outbox.put_nowait(pb.ConnectResponse(action=action))

    async def _request(
        self,
        server: InstanceKey,
        action: pb.AgentAction,
        guard: LeaseGuard | None,
        within_s: float,
        held: timedelta = _VALID,
    ) -> pb.AgentResult:
        """Return the result of an action; one without a guard must not change the server.

        Args:
            held: For how long the lease or the hold of the step must still be valid.
        """
        if server in self._hosts and (refusal := self._hosts[server].report.leader_refusal):
            raise AgentRefused(f"it refuses the leader: {refusal}")
        if not self.watches(server):
            raise AgentFailed("it does not respond")
        token = 0 if guard is None else _token_for(guard, held)
        host, deadline_s = self._hosts[server], monotonic_s() + within_s
        stream, action.port, action.action_id = host.stream, host.port, next(self._action_ids)
        result = stream.results[action.action_id] = asyncio.Future[pb.AgentResult]()
        stream.outbox.put_nowait(pb.ConnectResponse(fencing_token=token, expire_ns=stream.expire_ns, action=action))
        try:
            while not result.done() and stream.responds and monotonic_s() < deadline_s:
                await asyncio.wait([result], timeout=_POLL_S)
        finally:
            stream.results.pop(action.action_id, None)
        if not result.done():
            raise AgentFailed(f"no result within {within_s:g} s" if stream.responds else "it has stopped responding")
        if error := result.result().error:
            raise AgentRefused(error)
        return result.result()
