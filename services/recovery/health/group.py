"""The conditions of the group of nodes, and the problems that concern all clusters at once. Pure.

Each node checks itself and publishes a `NodeReport`. Every node combines all reports, so the verdict does not depend on
the node that is asked.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import combinations
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition, LostDataCenter
from primacy.consensus.v1 import consensus_pb2, primary_pb2
from primacy.recovery.v1.node_report_pb2 import NodeReport, RouterReport

from services.recovery.core.model import advised
from services.recovery.core.rules.decision.earlier_recoveries import CIRCUIT_BREAKER_RESET
from services.recovery.health.reach import NODE_CUT_OFF
from services.recovery.health.routers import find_uninformed_routers, find_unreachable_routers, find_update_problems
from services.recovery.health.sentences import format_names
from services.recovery.health.verdict import DATA_CENTER_LOST, NODE_DOWN, build_problem, combine_problems
from services.shared.advice.advice import Advice, Request, RunSql, by_hand
from services.shared.advice.convert import advice_from_proto
from services.shared.registry.items import Registry, author, moment
from services.shared.runtime.security.expiry import RENEW_WITHIN
from services.shared.topology.instance import Instance
from services.shared.topology.reading import STALE_AFTER

NO_QUORUM: Final = "no-quorum"
_DISK_NEARLY_FULL: Final = "node-disk-nearly-full"

report_not_ready: Final = partial(build_problem, Condition.TYPE_FAILOVER_READY)
_report_not_monitored: Final = partial(build_problem, Condition.TYPE_MONITORED)
_report_not_serving: Final = partial(build_problem, Condition.TYPE_SERVICES)

_QUORUM: Final = by_hand("start or reconnect a majority of the primacy nodes")
_BACKEND: Final = by_hand(
    "make the shared backend database reachable and writable; "
    "if it has lost commits, set up a new group of primacy nodes"
)
_MEMBER_BLOCKERS: Final = {
    "NO_QUORUM": ("has no contact with a majority of the voting nodes", "check its network"),
    "NO_BACKEND": ("cannot use the shared backend database", "see `primacy node status` on that node"),
    "NO_LEADER": ("knows no leader node", "check its network"),
    "STORE_STALLED": ("takes too long to write to its data store", "check its disk"),
    "STORE_FAILED": ("has a data store that has failed or is full", "check its disk"),
    "QUARANTINED": ("may have lost data, and does not vote", "replace it with a new node"),
    "CLOCK_DRIFT": ("cannot act as leader, because the nodes' clocks drift apart", "check NTP on every node"),
    "NOT_READY": (
        ("reports that the recovery service is not working"),
        "see the log of the recovery service on that node",
    ),
    "CATCHING_UP": ("lags far behind the leader node", "wait, or check its disk and network"),
    "VERSION": ("runs a primacy version that is too old for the other nodes", "upgrade it"),
    "REMOVED": ("was removed from the group of primacy nodes", "stop it, or add it as a new node"),
}


@dataclass(frozen=True, slots=True)
class GroupView:
    """One node's view of the group.

    Attributes:
        status: The status of the local consensus member, or None if it does not respond.
        peers: The report of each other member by name, or None for a member without a recent report.
        blindness: Why this node has no recent readings, or None if it has some.
        rebuild_refusals: The obstacles to a rebuild that this node's login checks have found, by cluster ID.
        cut_off_sites, cut_off_routers: Set by `mark_cut_off_sites`. These routers raise no separate alarm.
    """

    local: NodeReport
    status: consensus_pb2.GetStatusResponse | None
    peers: Mapping[str, NodeReport | None] = field(default_factory=dict)
    blindness: Condition | None = None
    lost_data_centers: Sequence[LostDataCenter] = ()
    rebuild_refusals: Mapping[str, str] = field(default_factory=dict)
    cut_off_sites: Sequence[str] = ()
    cut_off_routers: Sequence[str] = ()

    @property
    def reports(self) -> list[NodeReport]:
        """The reports of all nodes that respond, in the same order on every node."""
        return sorted((self.local, *filter(None, self.peers.values())), key=lambda report: report.node)

    @property
    def has_shared_backend(self) -> bool:
        return self.status is not None and bool(self.status.shared_backend)

    @property
    def voter_count(self) -> int | None:
        """The number of voting members; None = not known, or a shared database decides instead of a majority."""
        members = self.status.members if self.status is not None and not self.has_shared_backend else ()
        return sum(member.kind == consensus_pb2.MEMBER_KIND_VOTER for member in members) or None

    def may_lead(self, node: str) -> bool:
        return may_lead(node, self.status)

    @property
    def routers(self) -> list[RouterReport]:
        return [router for report in self.reports for router in self.routers_of(report)]

    def routers_of(self, report: NodeReport) -> list[RouterReport]:
        """Return a node's reports on routers, without the routers in a site that is cut off."""
        return [router for router in report.routers if router.name not in self.cut_off_routers]

    @property
    def reports_lost_quorum(self) -> bool:
        """Whether this node sends the alert: it is the first by name of those in contact, and none leads."""
        return self.reports[0] is self.local and not any(report.holds_lease for report in self.reports)


def may_lead(node: str, status: consensus_pb2.GetStatusResponse | None) -> bool:
    """Return False for a member with preference 0, which only votes."""
    members = status.members if status is not None else ()
    return not any(
        member.name == node and member.HasField("preference") and not member.preference for member in members
    )


def mark_cut_off_sites(view: GroupView, servers: Collection[Instance]) -> GroupView:
    """Return the view with each site whose nodes, servers and routers have all become unreachable together.

    A silent router that declares no site is assumed to be in that site. Nothing is marked without a quorum, because
    this node may then be the one that is cut off.
    """
    status, routers = view.status, view.routers
    if status is None or status.quorum_have < status.quorum_need or not (silent := find_unreachable_routers(routers)):
        return view
    responding = {report.node for report in view.reports}
    sites = {member.site for member in status.members if member.site} & {server.data_center for server in servers}
    sites -= {member.site for member in status.members if member.name in responding}
    sites -= {server.data_center for server in servers if not server.reading.has_failed}
    elsewhere = {router.name for router in routers if router.site and router.site not in sites}
    absent = [name for name in silent if name not in elsewhere]
    return replace(view, cut_off_sites=sorted(sites), cut_off_routers=absent) if sites and absent else view


def restrict_advice_without_quorum(advice: Advice, restore: Advice) -> Advice:
    """Return advice without commands or SQL: commands would fail, and a majority elsewhere may have another primary."""
    kept = (option for option in advice.options if not any(isinstance(step, Request | RunSql) for step in option.steps))
    harmless = Advice(tuple(kept))
    return advice if harmless == advice else restore | harmless


def report_service_down(node: str, service: str) -> Condition:
    return _report_not_serving(
        "service-down", f"the {service} service on {node} is not serving", "start it, or see its log"
    )


def why_blind(node: str, services_down: Collection[str], staleness: timedelta | None) -> Condition | None:
    """Return why a node has no recent readings of servers; None if it has some."""
    for service in ("discovery", "analysis"):
        if service in services_down:
            return report_service_down(node, service)
    if staleness is not None and staleness <= STALE_AFTER:
        return None
    evidence = f"{node} has not probed any MySQL server recently"
    return _report_not_monitored(
        "no-readings", evidence, "see the log of the discovery service on that node", unknown=True
    )


def report_overload(node: str) -> Condition:
    evidence = f"{node} cannot probe all MySQL servers in time"
    return _report_not_monitored(
        "old-readings", evidence, "give the discovery service more CPU, or raise its poll interval"
    )


def report_disk_nearly_full(node: str, directory: str, free_bytes: int) -> Condition:
    evidence = f"{node} has only {free_bytes >> 20} MiB free in {directory}; with a full disk, it cannot vote or lead"
    return _report_not_serving(_DISK_NEARLY_FULL, evidence, f"free space in {directory} on {node}")


def should_transfer_leadership(own_problems: Iterable[Condition], peers: Iterable[NodeReport]) -> bool:
    """Return whether this node is short of disk space, and a healthy peer could lead instead.

    On a database host, the server that fills the disk is the one that needs a failover. The leader would then fail at
    its first write, in the middle of that failover. If all nodes are short of space, a transfer would not help.
    """
    return any(cause.reason == _DISK_NEARLY_FULL for cause in own_problems) and any(
        peer.has_readings and not any(cause.reason in (_DISK_NEARLY_FULL, NODE_CUT_OFF) for cause in peer.problems)
        for peer in peers
    )


def report_disk_read_only(node: str, directory: str) -> Condition:
    advice = "check the owner of that directory, and whether its file system is mounted read-only"
    return _report_not_serving("node-disk-read-only", f"{node} cannot write to {directory}", advice)


def report_failing_store(node: str) -> Condition:
    advice = by_hand(f"check the disk of {node}; the log of the discovery service has the error")
    advice |= by_hand("stop the node, delete discovery.db*, and start it").when("that cache file is damaged")
    return _report_not_serving(
        "store-failing", f"the discovery service on {node} cannot write to its cache file", advice
    )


def report_unreadable_file(node: str, file: str) -> Condition:
    evidence = f"{file} is missing or not readable on {node}, whose services would not start again"
    return _report_not_serving("file-unreadable", evidence, "restore that file, or its permissions")


def report_unreachable_hook(node: str, hook: str, error: str) -> Condition:
    evidence = f"{node} cannot connect to the receiver of hook {hook} ({error})"
    return report_not_ready("hook-unreachable", evidence, "start that receiver, or correct the address of the hook")


def find_member_problems(node: str, status: consensus_pb2.GetStatusResponse) -> Iterator[Condition]:
    names = {number: name.removeprefix("BLOCKER_") for name, number in consensus_pb2.Blocker.items()}
    for blocker in status.blockers:
        name = names.get(blocker, "BLOCKED")
        evidence, advice = _MEMBER_BLOCKERS.get(name, ("is blocked", "see its log"))
        yield _report_not_serving(
            f"member-{name.lower().replace('_', '-')}", f"the consensus service on {node} {evidence}", advice
        )
    yield from map(_report_expiring_credential, status.expiring_credentials)


def _report_expiring_credential(credential: primary_pb2.ExpiringCredential) -> Condition:
    expiry = moment(credential.expire_time.ToDatetime(UTC))
    evidence = f"a client at {credential.host} uses {credential.name}, which expires at {expiry}"
    advice = "give that client a new certificate or token; an application without one misses failovers"
    return build_problem(Condition.TYPE_CERTIFICATES, "client-credential-expires", evidence, advice)


def find_certificate_problems(
    node: str, expiry_times: Mapping[str, datetime | None], now: datetime
) -> Iterator[Condition]:
    """Yield a problem for each file whose certificate expires soon, or cannot be read (None)."""
    invalid = partial(build_problem, Condition.TYPE_CERTIFICATES, advice="replace the file; services need no restart")
    for file, expiry in expiry_times.items():
        if expiry is None:
            yield invalid("certificate-unreadable", f"{file} on {node} has no readable certificate")
        elif expiry <= now:
            yield invalid("certificate-expired", f"{file} on {node} expired at {moment(expiry)}", critical=True)
        elif expiry - now < RENEW_WITHIN:
            yield invalid("certificate-expires", f"{file} on {node} expires at {moment(expiry)}")


def assess_group(
    view: GroupView, leader: str, cluster_ids: Collection[str], registry: Registry, paused_until: datetime | None
) -> list[Condition]:
    """Return the conditions of the group, in the order of their types.

    Args:
        leader: The current leader, or "" if there is none. It is newer than the status in `view`.
        paused_until: When the tripped circuit breaker resets, or None if it has not tripped.
    """
    no_quorum = _find_quorum_problem(view, leader)
    problems = [
        *(
            (no_quorum, report_not_ready(no_quorum.reason, no_quorum.evidence, advise_quorum(view)))
            if no_quorum
            else ()
        ),
        *_find_coverage_problems(view, cluster_ids),
        *_find_automation_problems(view, leader, registry, paused_until),
        # Every node reports the same expiring credential.
        *{(cause.reason, cause.evidence): cause for report in view.reports for cause in report.problems}.values(),
        *(cause for report in view.reports for cause in find_update_problems(report.node, view.routers_of(report))),
        *find_uninformed_routers(view.routers),
        *_find_silent_nodes(view),
        *_find_node_differences(view.reports),
    ]
    led = "through the shared backend" if view.has_shared_backend else "a majority of the voting nodes"
    proofs = {
        Condition.TYPE_MONITORED: "every responding node probes its MySQL servers in time",
        Condition.TYPE_FAILOVER_READY: "automatic recoveries are neither switched off nor paused",
        Condition.TYPE_QUORUM: f"{leader} leads {led}",
        Condition.TYPE_SERVICES: f"all services are serving on {', '.join(report.node for report in view.reports)}",
        Condition.TYPE_CERTIFICATES: f"no certificate in use expires within {RENEW_WITHIN.days} days",
        Condition.TYPE_VERSIONS: f"all nodes run version {view.local.version}",
    }
    return [combine_problems(condition_type, problems, proof) for condition_type, proof in proofs.items()]


def _find_quorum_problem(view: GroupView, leader: str) -> Condition | None:
    status = view.status
    if status is None:
        down = report_service_down(view.local.node, "consensus")
        return build_problem(
            Condition.TYPE_QUORUM, down.reason, down.evidence, advice_from_proto(down.advice), unknown=True
        )
    if leader and status.quorum_have >= status.quorum_need:
        return None
    evidence = f"the primacy node {view.local.node} sees no leader with a quorum, so no failover can start"
    if status.backend_problem:
        evidence = (
            f"{view.local.node} cannot use the shared backend database, and starts no failover: "
            f"{status.backend_problem}"
        )
    return build_problem(Condition.TYPE_QUORUM, NO_QUORUM, evidence, advise_quorum(view), critical=True)


def advise_quorum(view: GroupView) -> Advice:
    return _BACKEND if view.has_shared_backend else _QUORUM


def _find_coverage_problems(view: GroupView, cluster_ids: Collection[str]) -> Iterator[Condition]:
    for lost in view.lost_data_centers:
        evidence = (
            f"data center {lost.name} is lost: {lost.unreachable_count} of {lost.server_count} servers do not respond"
        )
        yield _report_not_monitored(DATA_CENTER_LOST, evidence, "check the power and the network there", critical=True)
    node, advice = view.local.node, "add a server with `primacy discover HOST:PORT`"
    if not cluster_ids:
        yield _report_not_monitored("no-clusters", f"{node} knows no cluster", advice, unknown=True)
    for report in filter(None, view.peers.values()):
        if missing := set(report.checked_cluster_ids).difference(cluster_ids):
            evidence = f"{report.node} manages cluster {min(missing)}, which {node} does not know"
            yield _report_not_monitored("cluster-missing", evidence, advice, unknown=True)
    if view.blindness is not None:
        cause = view.blindness
        yield _report_not_monitored(cause.reason, cause.evidence, advice_from_proto(cause.advice), unknown=True)


def _find_automation_problems(
    view: GroupView, leader: str, registry: Registry, paused_until: datetime | None
) -> Iterator[Condition]:
    if (switch := registry.recoveries_off) is not None:
        evidence = f"automatic recoveries are switched off by {author(switch.written)}"
        yield report_not_ready("recoveries-off", evidence, Advice.of(advised.enable_recoveries()))
    if paused_until is not None:
        evidence = f"automatic recoveries are paused until {moment(paused_until)}, because too many have run recently"
        yield report_not_ready("brake", evidence, CIRCUIT_BREAKER_RESET)
    if not any(report.holds_lease for report in view.reports):
        evidence = "no recovery can start until a primacy node is confirmed as leader"
        yield report_not_ready(
            "no-lease", evidence, f"see the logs of the recovery and consensus services on {leader}", unknown=True
        )


def _find_silent_nodes(view: GroupView) -> Iterator[Condition]:
    """Yield the nodes without a recent report, as one problem for each condition that depends on their reports."""
    if names := ", ".join(sorted(name for name, report in view.peers.items() if report is None)):
        why = (
            NODE_DOWN,
            f"the recovery service on {names} does not respond",
            "start the node, or check the network and the recovery service address registered for that node",
        )
        if view.cut_off_sites:
            sites = format_names(view.cut_off_sites)
            evidence = (
                f"site {sites} is cut off or down: its servers, the primacy nodes {names} and the router "
                f"{format_names(view.cut_off_routers)} do not respond; the other sites route to the primary"
            )
            why = NODE_DOWN, evidence, f"check the network and the power of {sites}"
        yield _report_not_serving(*why)
        yield build_problem(Condition.TYPE_CERTIFICATES, *why, unknown=True)
        yield build_problem(Condition.TYPE_VERSIONS, *why, unknown=True)


def _find_node_differences(reports: Sequence[NodeReport]) -> Iterator[Condition]:
    for first, second in combinations(reports, 2):
        comparable = first.applied_index == second.applied_index and first.state_digest and second.state_digest
        if comparable and first.state_digest != second.state_digest:
            evidence = f"{first.node} and {second.node} have applied the same Raft log entries, but their states differ"
            advice = "back up the data stores of both nodes, and replace the node that differs from the majority"
            yield _report_not_serving("states-differ", evidence, advice, critical=True)
        if first.version != second.version:
            evidence = f"{first.node} runs version {first.version}, {second.node} runs {second.version}"
            yield build_problem(Condition.TYPE_VERSIONS, "versions-differ", evidence, "complete the upgrade")
        if first.mode != second.mode:
            evidence = f"{first.node} runs in mode {first.mode}, {second.node} in mode {second.mode}"
            yield report_not_ready("modes-differ", evidence, "give all nodes the same recovery.policy")
