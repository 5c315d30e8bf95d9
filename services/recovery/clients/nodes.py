"""Collects the evidence about the group: checks this node, and fetches the reports of the others."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from importlib.metadata import version
from typing import Final, NoReturn, Protocol

import grpc
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2, consensus_pb2_grpc
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import node_report_pb2, node_report_pb2_grpc
from primacy.recovery.v1.node_report_pb2 import RouterReport

from services.recovery.clients.consensus_client import LEASE
from services.recovery.clients.feeds import Feeds
from services.recovery.clients.gateway import Haproxies
from services.recovery.clients.node_files import expiry_times, hook_problems
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.procedures.repair.forced_writes import ForcedWrites
from services.recovery.health import group, reach
from services.recovery.health.readiness import report_other_group
from services.recovery.ports import RouterPort
from services.recovery.settings import RecoverySettings
from services.shared.mapping import mapping, time_from_proto, time_to_proto
from services.shared.runtime.clock import from_wall, monotonic_s, until_tick_s, utc_now
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import response_or_none
from services.shared.runtime.system import in_thread

_CALL_S: Final = 3.0
_GROUP_INTERVAL_S: Final = 1.0
_NODE_INTERVAL_S: Final = 3.0
_FIRST_INTERVAL_S: Final = 0.25
"""Intervals grow from this one: the first polls find services that are still starting, and no cluster is ready then."""
_order_to_proto, _order_from_proto = mapping(ForcedWrites, node_report_pb2.ForcedWrites)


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
        self._start_time = node.leaderless.unwatched_until = utc_now()
        """The earliest start of this process, and of those that have reported to it."""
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

    def peer_channels(self) -> dict[str, grpc.aio.Channel | None]:
        """Return a channel to recovery on each other node, by name; None if it did not respond to the last poll."""
        return {
            member.name: self._channel(member.recovery_endpoint) if self._reports.get(member.name) else None
            for member in self._members
        }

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
            forced_writes=map(_order_to_proto, self._list_orders()),
            start_time=time_to_proto(self._start_time),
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

    def _list_orders(self) -> list[ForcedWrites]:
        """Return the orders to report. Those of other nodes are included, because the leader may never reach them."""
        state = self._node.state
        orders = self._node.leaderless.list_unrecorded(state.journal.records)
        return [order for order in orders if order.cluster_id in state.primaries or not state.ready]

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
        self._note_unwatched_time()

    def _note_unwatched_time(self) -> None:
        leaderless = self._node.leaderless
        has_unheard_node = any(member.name not in leaderless.orders for member in self._members)
        if self._status is not None:  # Otherwise the members may not be known.
            leaderless.unwatched_until = self._start_time if has_unheard_node else None

    async def _read_report(self, member: consensus_pb2.Member) -> None:
        response = None
        if member.recovery_endpoint:
            peer = node_report_pb2_grpc.NodeReportServiceStub(self._channel(member.recovery_endpoint))
            response = await response_or_none(
                peer.GetNodeReport(node_report_pb2.GetNodeReportRequest(), timeout=_CALL_S)
            )
        self._reports[member.name] = None if response is None else response.report
        leaderless = self._node.leaderless
        leaderless.silent_nodes = {other.name for other in self._members if not self._reports.get(other.name)}
        if response is not None:
            leaderless.orders[member.name] = list(map(_order_from_proto, response.report.forced_writes))
            if response.report.HasField("start_time"):
                self._start_time = min(self._start_time, time_from_proto(response.report.start_time))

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
