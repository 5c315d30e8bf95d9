"""Collects the evidence about the group: checks this node, and fetches the reports of the others."""

from __future__ import annotations

import asyncio
import http.client
import json
import re
import shutil
import ssl
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final, NoReturn, Protocol
from urllib.parse import quote

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from google.protobuf import json_format
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2, consensus_pb2_grpc
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import node_report_pb2, node_report_pb2_grpc
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.clients.consensus_client import LEASE
from services.recovery.clients.feeds import Feeds
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.hooks import HookPoint, Hooks, RunProgram
from services.recovery.health import group, reach
from services.recovery.health.readiness import report_other_group
from services.recovery.ports import RouterPort
from services.recovery.settings import RecoverySettings
from services.shared.runtime.clock import from_wall, monotonic_s, until_tick_s, utc_now, wall_clock_step
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import response_or_none
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.runtime.system import in_thread

_CALL_S: Final = 3.0
_ANSWER_S: Final = 0.8
"""What the gateway gets beyond its wait for routers; less than the leader gives this node."""
_INTERPRETER: Final = re.compile(r"#! *(?:/usr/bin/env +(?=\w))?([^ \t\n\0]+)")
"""As for the kernel, the carriage return of a file with Windows line endings is a part of the name."""
_ROUTERS: Final = "/routers"
_HTTP_ERRORS: Final = (OSError, ValueError, http.client.HTTPException)
_GROUP_INTERVAL_S: Final = 1.0
_NODE_INTERVAL_S: Final = 3.0
_FIRST_INTERVAL_S: Final = 0.25
"""Intervals grow from this one: the first polls find services that are still starting, and no cluster is ready then."""
_CONNECTION_S: Final = 30.0
"""How long a connection to the gateway is used: only a new one shows that it accepts clients, and its certificate."""


class Logins(Protocol):
    """The results of this node's logins, by cluster ID; see `NodeReport`."""

    @property
    def checked(self) -> Sequence[str]: ...

    @property
    def problems(self) -> Mapping[str, Condition]: ...

    @property
    def rebuild_refusals(self) -> Mapping[str, str]: ...

    async def run(self) -> None:
        """Check logins until cancelled."""

    async def check_now(self, cluster_id: str) -> None:
        """Check the logins of a cluster ahead of its turn, and wait a few seconds at most for the result."""


class Gateway(Protocol):
    """The gateway of this node. None: it does not respond, or is not healthy."""

    async def routers(self) -> Sequence[RouterReport] | None:
        """Return what it knows about HAProxies."""

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        """Return what the HAProxies of a cluster answer now."""

    async def forget(self, name: str) -> bool:
        """Make it forget an HAProxy that does not follow it; return whether it did."""

    async def routes(self) -> Mapping[str, tuple[int, bool | None]] | None:
        """Return by cluster ID the epoch of each primary, and whether it may receive writes; None = no evidence."""


class Haproxies:
    """The `RouterPort` of the HAProxies that follow the gateway of this node.

    Attributes:
        names: Those that the gateway knew when it last responded.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._reports: Sequence[RouterReport] = ()
        self.names: set[str] = set()

    def reports(self) -> Sequence[RouterReport]:
        return self._reports

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        return await self._gateway.check(request)

    async def refresh(self) -> bool:
        """Renew the reports; return whether the gateway has responded."""
        reports = await self._gateway.routers()
        self._reports = reports or ()
        if reports is not None:
            self.names = {report.name for report in reports}
        return reports is not None

    async def forget(self, name: str) -> bool:
        """Make the gateway forget an HAProxy that does not follow it; return whether it did."""
        if was_known := await self._gateway.forget(name):
            self._reports = [report for report in self._reports if report.name != name]
            self.names.discard(name)
        return was_known


class GroupWatch:
    """Polls the services of this node, and recovery on the other nodes."""

    def __init__(
        self,
        settings: RecoverySettings,
        node: RecoveryNode,
        feeds: Feeds,
        logins: Logins,
        routers: Sequence[RouterPort],
        haproxies: Haproxies,
        open_channel: OpenChannel,
        check_host: Callable[[], Sequence[Condition]] | None,
    ) -> None:
        self._settings = settings
        self._node = node
        self._feeds = feeds
        self._logins = logins
        self._routers = routers
        self._haproxies = haproxies
        self._open_channel = open_channel
        self._check_host = check_host
        self._host_problems: Sequence[Condition] = ()
        self._version = version("primacy")
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._status: consensus_pb2.GetStatusResponse | None = None
        self._members: Sequence[consensus_pb2.Member] = ()
        """The other members, as last known."""
        self._reports: dict[str, node_report_pb2.NodeReport | None] = {}
        self._problems = [group.report_service_down(node.name, "recovery")]
        self._lost_data_centers: Sequence[analysis_pb2.LostDataCenter] = ()
        self._reach: node_report_pb2.Reach | None = None
        self._behind_since: tuple[datetime, float] | None = None
        """Since when a peer has read more servers than this node, also in monotonic time."""
        self._cut_off: reach.CutOff | None = None
        self._may_lead = True
        """As last known; False for a node with preference 0."""

    def view(self) -> group.GroupView:
        peers = {member.name: self._reports.get(member.name) for member in self._members}
        return group.GroupView(
            self.report(),
            self._status,
            peers,
            self._blindness(),
            self._lost_data_centers,
            self._logins.rebuild_refusals,
        )

    @property
    def recovery_endpoints(self) -> list[str]:
        """The recovery services of all members; empty = not known."""
        members = self._status.members if self._status is not None else ()
        return sorted(filter(None, (member.recovery_endpoint for member in members)))

    @property
    def haproxies(self) -> list[str]:
        """The names of the HAProxies that any node knows."""
        names = (router.name for router in self.view().routers if router.kind == RouterReport.KIND_HAPROXY)
        return sorted({*names, *self._haproxies.names})

    @property
    def knows_routers(self) -> bool:
        """Whether any node knows a router."""
        of_peers = (report.routers for report in self._reports.values() if report)
        return any((self._haproxies.names, *of_peers, *(port.reports() for port in self._routers)))

    @property
    def has_ready_peer(self) -> bool:
        """Whether another node has recent readings of all clusters."""
        return any(report and report.has_readings for report in self._reports.values())

    @property
    def must_not_lead(self) -> bool:
        """Whether this node is cut off from servers, or short of disk space, and another node is not.

        For a node that only votes, that matters only while it leads.
        """
        is_unfit = self._cut_off is not None or self._lacks_disk_space
        return is_unfit and (self._may_lead or self._node.state.leadership.local)

    @property
    def _lacks_disk_space(self) -> bool:
        reports = filter(None, (self._reports.get(member.name) for member in self._members))
        peers = (report for report in reports if group.may_lead(report.node, self._status))
        return group.should_transfer_leadership(self._host_problems, peers)

    @property
    def _is_blind_voter(self) -> bool:
        """Whether this node only votes, and reads no server. That is normal, so no peer needs to confirm it.

        It also holds while such a node leads, which it may do for a moment when the quorum returns.
        """
        snapshot = self._node.state.snapshot
        return not self._may_lead and bool(snapshot.instances) and not reach.reads_any_server(snapshot)

    def responding_peers(self) -> list[node_report_pb2_grpc.NodeReportServiceAsyncStub]:
        return [
            node_report_pb2_grpc.NodeReportServiceStub(self._channel(member.recovery_endpoint))
            for member in self._members
            if self._reports.get(member.name) is not None
        ]

    def report(self) -> node_report_pb2.NodeReport:
        node, status, blindness = self._node, self._status or consensus_pb2.GetStatusResponse(), self._blindness()
        # By consensus: the copy in this process lapses for a moment whenever the event loop is busy.
        holds_lease = status.HasField("leader_lease_valid_for") and any(lease.name == LEASE for lease in status.leases)
        of_member = list(group.find_member_problems(node.name, status))
        of_readings = self._cut_off_problem() or blindness
        if self._cut_off is not None or self._lacks_disk_space:  # That is why the member is not ready.
            of_member = [cause for cause in of_member if cause.reason != "member-not-ready"]
        if not self._may_lead and (self._cut_off is not None or self._is_blind_voter):
            of_readings = None
        return node_report_pb2.NodeReport(
            node=node.name,
            version=self._version,
            mode=self._settings.policy.value,
            applied_index=status.applied_index,
            state_digest=status.state_digest,
            holds_lease=holds_lease and self._feeds.serving,
            has_readings=blindness is None,
            reach=self._reach,
            has_fencing_hook=bool(node.side_effects.hooks.at(HookPoint.FENCE)),
            checked_cluster_ids=self._logins.checked,
            login_problems={
                **self._logins.problems,
                **{cluster_id: report_other_group(other) for cluster_id, other in node.state.other_groups.items()},
            },
            routers=[report for port in self._routers for report in port.reports()],
            problems=[
                *(group.report_service_down(node.name, service) for service in self._feeds.services_down),
                *filter(None, [of_readings]),
                *of_member,
                *self._problems,
                *self._host_problems,
            ],
        )

    def _blindness(self) -> Condition | None:
        # The readings of a node that reaches no server would show a false outage.
        if self._is_blind_voter:
            return reach.report_blind_voter(self._node.name)
        if self._cut_off is not None and not self._cut_off.cluster_ids:
            return self._cut_off_problem()
        return group.why_blind(self._node.name, self._feeds.services_down, self._node.state.staleness)

    def _cut_off_problem(self) -> Condition | None:
        if self._cut_off is None:
            return None
        return reach.report_cut_off(self._node.name, self._cut_off, self._node.state.primaries)

    async def _compare_with_peers(self) -> None:
        """Fetch the reports of the other nodes, and find out whether one that may lead reads more servers."""
        await self.read_reports()
        state, snapshot = self._node.state, self._node.state.snapshot
        self._reach = reach.measure_reach(snapshot, state.primaries.values()) if state.ready else None
        reports = filter(None, (self._reports.get(member.name) for member in self._members))
        peers = (report for report in reports if group.may_lead(report.node, self._status))
        if self._reach is None or (cut_off := reach.find_cut_off(self._reach, peers)) is None:
            self._behind_since = self._cut_off = None
            return
        since, since_s = self._behind_since = self._behind_since or (utc_now(), monotonic_s())
        is_lasting = monotonic_s() - since_s >= reach.CONFIRM_AFTER_S
        if self._cut_off or (is_lasting and reach.was_probed_since(cut_off, snapshot, state.primaries, since)):
            self._cut_off = cut_off

    def _is_calm(self) -> bool:
        """Return whether the last polls have found no problem, and the group has had the same leader since."""
        status, leadership = self._status, self._node.state.leadership
        if status is None or not leadership.leader or status.term != leadership.term or self._behind_since:
            return False
        reports = (self.report(), *(self._reports.get(member.name) for member in self._members))
        return all(report is not None and not report.problems for report in reports) and any(
            report.holds_lease for report in filter(None, reports)
        )

    async def run(self) -> None:
        """Poll until cancelled."""
        repeat = partial(_repeat, is_calm=self._is_calm)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(repeat(self._read_status, _GROUP_INTERVAL_S))
                tasks.create_task(repeat(self._compare_with_peers, _GROUP_INTERVAL_S))
                tasks.create_task(repeat(self._check_node, _NODE_INTERVAL_S))
                if self._check_host is not None:  # It may wait for the network, which must not delay the others.
                    tasks.create_task(repeat(partial(self._read_host, self._check_host), _NODE_INTERVAL_S))
        finally:
            self._status, self._reports = None, {}
            self._reach = self._behind_since = self._cut_off = None
            self._problems = [group.report_service_down(self._node.name, "recovery")]
            while self._channels:
                await self._channels.popitem()[1].close()

    def _channel(self, endpoint: str) -> grpc.aio.Channel:
        if endpoint not in self._channels:
            self._channels[endpoint] = self._open_channel(endpoint)
        return self._channels[endpoint]

    async def _read_status(self) -> None:
        consensus = consensus_pb2_grpc.GroupServiceStub(self._channel(self._settings.consensus_endpoint))
        status = self._status = await response_or_none(
            consensus.GetStatus(consensus_pb2.GetStatusRequest(), timeout=_CALL_S)
        )
        if status is not None:
            self._members = [member for member in status.members if member.member_id != status.member.member_id]
            self._may_lead = group.may_lead(self._node.name, status)
            store_ids = {member.member_id: member.incarnation for member in status.members if member.incarnation}
            self._node.state.store_ids |= frozenset(store_ids.values())
            self._node.state.store_id = store_ids.get(status.member.member_id, "")

    async def read_reports(self) -> None:
        await asyncio.gather(*map(self._read_report, self._members))

    async def _read_report(self, member: consensus_pb2.Member) -> None:
        response = None
        if member.recovery_endpoint:
            peer = node_report_pb2_grpc.NodeReportServiceStub(self._channel(member.recovery_endpoint))
            response = await response_or_none(
                peer.GetNodeReport(node_report_pb2.GetNodeReportRequest(), timeout=_CALL_S)
            )
        self._reports[member.name] = None if response is None else response.report

    async def _check_node(self) -> None:
        settings, name = self._settings, self._node.name
        discovery = discovery_pb2_grpc.DiscoveryServiceStub(self._channel(settings.discovery_endpoint))
        analysis = analysis_pb2_grpc.AnalysisServiceStub(self._channel(settings.analysis_endpoint))
        probes, findings, has_gateway, problems = await asyncio.gather(
            response_or_none(discovery.GetDiscoveryStatus(discovery_pb2.GetDiscoveryStatusRequest(), timeout=_CALL_S)),
            response_or_none(analysis.ListFindings(analysis_pb2.ListFindingsRequest(page_size=1), timeout=_CALL_S)),
            self._haproxies.refresh(),
            in_thread(self._file_problems),
        )
        if not has_gateway:
            problems.append(group.report_service_down(name, "gateway"))
        if probes is not None and probes.outdated_count:
            problems.append(group.report_overload(name))
        if probes is not None and probes.store_failing:
            problems.append(group.report_failing_store(name))
        self._problems = problems
        self._lost_data_centers = () if findings is None else findings.lost_data_centers

    async def _read_host(self, check: Callable[[], Sequence[Condition]]) -> None:
        self._host_problems = await in_thread(check)

    def _file_problems(self) -> list[Condition]:
        problems = list(hook_problems(self._node.name, self._node.side_effects.hooks))
        if self._settings.tls_enabled:
            authorities, _, chain = self._settings.tls_files
            expiries = {file: time and from_wall(time) for file, time in expiry_times(chain, authorities).items()}
            problems += group.find_certificate_problems(self._node.name, expiries, utc_now())
        return problems


async def _repeat(poll: Callable[[], Awaitable[None]], interval_s: float, is_calm: Callable[[], bool]) -> NoReturn:
    """Poll at an interval, or at twice that interval while nothing is wrong: each call takes 2 ms of processor time."""
    pause_s = _FIRST_INTERVAL_S
    while pause_s < interval_s:
        await poll()
        await asyncio.sleep(pause_s)
        pause_s *= 1.25
    while True:
        await poll()
        await asyncio.sleep(until_tick_s(interval_s))
        if is_calm():
            await asyncio.sleep(until_tick_s(interval_s))


class GatewayClient:
    """The `Gateway` of this node. Periodic reads share a connection: a TLS handshake for each took 2 % of a core."""

    def __init__(self, settings: RecoverySettings) -> None:
        self._settings = settings
        self._connection: http.client.HTTPConnection | None = None
        self._connected_s = 0.0

    async def routers(self) -> Sequence[RouterReport] | None:
        return await in_thread(self._routers) if self._settings.gateway_endpoint else ()

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        if not self._settings.gateway_endpoint:
            return ()
        timeout_s = request.wait.ToTimedelta().total_seconds() + _ANSWER_S
        return _reports_in(await in_thread(self._once, "POST", _ROUTERS, json_format.MessageToJson(request), timeout_s))

    async def forget(self, name: str) -> bool:
        if not self._settings.gateway_endpoint:
            return False
        return await in_thread(self._once, "DELETE", f"{_ROUTERS}?name={quote(name)}", "", _CALL_S) is not None

    async def routes(self) -> Mapping[str, tuple[int, bool | None]] | None:
        if not self._settings.gateway_endpoint:
            return None
        body = await in_thread(self._once, "GET", "/standings", "", _CALL_S)
        if body is None:
            return None
        return {cluster_id: (route["epoch"], route["routed"]) for cluster_id, route in json.loads(body).items()}

    def _routers(self) -> Sequence[RouterReport] | None:
        if monotonic_s() >= self._connected_s + _CONNECTION_S:
            self.close()
        may_be_closed = self._connection is not None
        if self._get("/health") is None and (not may_be_closed or self._get("/health") is None):
            return None
        return _reports_in(self._get(_ROUTERS)) or ()

    def _get(self, path: str) -> str | None:
        """Return the body of a response; None unless its status is 200, and then the connection is closed."""
        with suppress(*_HTTP_ERRORS):
            if self._connection is None:
                self._connection, self._connected_s = self._connect(_CALL_S), monotonic_s()
            return _request(self._connection, "GET", path)
        self.close()
        return None

    def _once(self, method: str, path: str, body: str, timeout_s: float) -> str | None:
        """Like `_get`, on a connection of its own."""
        with suppress(*_HTTP_ERRORS), closing(self._connect(timeout_s)) as connection:
            return _request(connection, method, path, body)
        return None

    def _connect(self, timeout_s: float) -> http.client.HTTPConnection:
        endpoint = self._settings.gateway_endpoint
        if not self._settings.tls_enabled:
            return http.client.HTTPConnection(endpoint, timeout=timeout_s)
        authorities, key, chain = self._settings.tls_files
        context = ssl.create_default_context(cafile=authorities)
        context.load_cert_chain(chain, key)
        return http.client.HTTPSConnection(endpoint, timeout=timeout_s, context=context)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _request(connection: http.client.HTTPConnection, method: str, path: str, body: str | None = None) -> str:
    connection.request(method, path, body, headers={"Host": "localhost"})
    with connection.getresponse() as response:
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(response.status)
        return response.read().decode()


def _reports_in(body: str | None) -> Sequence[RouterReport] | None:
    response = node_report_pb2.CheckRoutersResponse()
    with suppress(json_format.ParseError):
        if body is not None:
            return shifted(json_format.Parse(body, response, ignore_unknown_fields=True), -wall_clock_step()).routers
    return None


def hook_problems(node: str, hooks: Hooks) -> Iterator[Condition]:
    """Yield a problem for each hook whose program cannot be started. No hook is called."""
    for hook in hooks.hooks:
        match hook.action:
            case RunProgram((program, *_), environment) if "{" not in program:  # A placeholder has no value yet.
                if missing := _missing_program(program, environment.get("PATH")):
                    evidence = f"{missing}, the program of hook {hook.subject}, is missing or not executable on {node}"
                    yield group.report_not_ready("hook-missing", evidence, "install it, or remove the hook")
            case _:
                pass


def _missing_program(program: str, path: str | None) -> str:
    """Return a program, or the interpreter in its first line, if that cannot be started; otherwise empty."""
    if (file := shutil.which(program, path=path)) is None:
        return program
    with suppress(OSError), Path(file).open("rb") as script:
        if match := _INTERPRETER.match(script.readline(256).decode(errors="replace")):
            return "" if shutil.which(match[1], path=path) else repr(match[1])
    return ""


def expiry_times(chain_file: Path, authorities_file: Path) -> dict[str, datetime | None]:
    """Return when a certificate chain and its authority expire, by file; None: the file cannot be read.

    A bundle may keep authorities that are no longer used, so the one that issued the chain counts.
    """
    chain, authorities = _certificates(chain_file), _certificates(authorities_file)
    issuers = []
    for authority in authorities if chain else ():
        with suppress(ValueError, TypeError, InvalidSignature):
            chain[-1].verify_directly_issued_by(authority)
            issuers.append(authority)
    return {
        str(chain_file): min((certificate.not_valid_after_utc for certificate in chain), default=None),
        str(authorities_file): max((issuer.not_valid_after_utc for issuer in issuers or authorities), default=None),
    }


def _certificates(file: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except (OSError, ValueError):
        return []
