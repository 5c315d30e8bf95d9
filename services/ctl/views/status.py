"""Views of overall health in five lines (verdict, servers, findings, group, automatic recovery), and of each node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import consensus_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.health_check import SERVING
from services.ctl.text import (
    Cell,
    Line,
    bad,
    columns,
    dim,
    duration_text,
    endpoint_text,
    enum_code,
    enum_word,
    good,
    line,
    shortened,
    span_text,
    strong,
    time_text,
    warn,
)
from services.ctl.views.consensus import BLOCKER_SENTENCES
from services.ctl.views.findings import (
    blockers_lines,
    counted_blockers,
    finding_name,
    is_alarm,
    is_fresh,
    lost_center_text,
)
from services.ctl.views.registry import SWITCH_ON, scope_text

_LISTED: Final = 3
"""Maximum number of listed findings without action; further ones are only counted."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """Status of one node.

    Attributes:
        node: Its address: `host:base_port`.
        group: Status of its consensus service; None = it did not respond.
        error: Why it did not respond; empty = it did.
        health: By service: `serving`, `not serving`, or why it is unknown.
        probes: Status of its discovery service; None = it did not respond.
    """

    node: str
    group: consensus_pb2.GetStatusResponse | None
    error: str
    health: Mapping[str, str]
    probes: discovery_pb2.GetDiscoveryStatusResponse | None = None

    @property
    def healthy(self) -> bool:
        """Whether it responded, knows a leader, has no blockers, and all its services are serving."""
        group = self.group
        return (
            group is not None
            and group.HasField("leader")
            and not group.blockers
            and all(state == SERVING for state in self.health.values())
        )


def status_lines(
    nodes: Sequence[NodeStatus],
    blocked: Sequence[recovery_pb2.BlockedFinding] | None,
    now: datetime,
    *,
    full: bool = True,
) -> list[Line]:
    """Return one line per node (`log` is committed/applied), then the problems; `blocked` None = not known."""
    counted = blocked is not None and len(blocked) > _LISTED and not full
    blocked_lines = counted_blockers(blocked or ()) if counted else blockers_lines(blocked, now)
    return [*columns([_cells(node) for node in nodes]), *_problem_lines(nodes), *blocked_lines]


def _cells(status: NodeStatus) -> Sequence[Cell]:
    if status.group is None:
        return (strong(status.node), bad("unreachable"), line(dim(status.error), "  ", *_health(status.health)))
    group = status.group
    return (
        strong(group.member.name or status.node),
        status.node,
        _role(group),
        f"term {group.term}",
        _lease(group),
        _quorum(group),
        f"log {group.commit_index}/{group.applied_index}",
        _health(status.health),
    )


def _role(group: consensus_pb2.GetStatusResponse) -> Cell:
    """Return the role of the member, and its leader."""
    if group.role == consensus_pb2.ROLE_LEADER:
        return good("leads")
    if group.role == consensus_pb2.ROLE_FOLLOWER and group.HasField("leader"):
        return f"follows {group.leader.name}"
    return bad(f"{enum_word(consensus_pb2.Role, group.role)}, no leader")


def _lease(group: consensus_pb2.GetStatusResponse) -> Cell:
    if group.HasField("leader_lease_valid_for"):
        return good(f"lease {duration_text(group.leader_lease_valid_for)}")
    return bad("no lease") if group.role == consensus_pb2.ROLE_LEADER else dim("-")


def _quorum(group: consensus_pb2.GetStatusResponse) -> Cell:
    text = _voters_in_contact(group)
    if group.role == consensus_pb2.ROLE_FOLLOWER and group.quorum_have >= group.quorum_need:
        return "has quorum"  # A follower counts only itself and the leader: "2 of 3" would suggest a failure.
    return text if group.quorum_have >= group.quorum_need else bad(text)


def _voters_in_contact(group: consensus_pb2.GetStatusResponse) -> str:
    voters = sum(member.kind == consensus_pb2.MEMBER_KIND_VOTER for member in group.members)
    return f"{group.quorum_have} of {voters} {'voter' if voters == 1 else 'voters'}"


def _health(health: Mapping[str, str]) -> Line:
    """Return one word if all five services are serving; otherwise, those that are not."""
    failing = [f"{service} {state}" for service, state in health.items() if state != SERVING]
    return line(bad("; ".join(failing))) if failing else line(good("all serving"))


def _problem_lines(nodes: Sequence[NodeStatus]) -> list[Line]:
    """Return the blockers that nodes report, and members whose applied states differ."""
    lines = []
    for node in nodes:
        for blocker in node.group.blockers if node.group else ():
            code = enum_code(consensus_pb2.Blocker, blocker)
            lines.append(line(bad(code), f" on {node.node}: ", BLOCKER_SENTENCES.get(code, "")))
    return lines + [line(bad("STATES DIFFER"), f": {text}") for text in differing_states(nodes)]


def differing_states(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return the members that applied the same entries but have different states, which must never happen."""
    groups = [node.group for node in nodes if node.group is not None and node.group.state_digest]
    digests: dict[int, dict[str, list[str]]] = {}
    for group in groups:
        digests.setdefault(group.applied_index, {}).setdefault(group.state_digest, []).append(group.member.name)
    return [
        f"at log index {index}: " + " against ".join(", ".join(names) for names in by_digest.values())
        for index, by_digest in sorted(digests.items())
        if len(by_digest) > 1
    ]


_LONGEST: Final = 160
"""Two lines of a terminal."""
_BEHIND: Final = 1.2
"""A node is overloaded if its interval between probes exceeds the setting by this factor; less may be temporary."""
_MOST_REFUSED: Final = 50


@dataclass(frozen=True, slots=True)
class FleetStatus:
    """State of the fleet; None = no service responded.

    Attributes:
        nodes: Every node that was asked.
        findings: Current findings, most urgent first.
        staleness: Age of the newest evidence.
        standing: Effective policy of the fleet, the global switch and the brake.
        policies: Policies of clusters and instances.
        lost: Data centres that are lost.
    """

    nodes: Sequence[NodeStatus]
    findings: Sequence[analysis_pb2.Finding] | None
    staleness: timedelta | None
    clusters: Sequence[topology_pb2.Cluster] | None
    standing: policy_pb2.GetPolicyResponse | None
    policies: Sequence[registry_pb2.Policy] | None
    lost: Sequence[analysis_pb2.LostDataCenter] = ()

    @property
    def alarms(self) -> list[analysis_pb2.Finding]:
        """Findings that need an operator's attention."""
        return [finding for finding in self.findings or () if is_alarm(finding)]

    @property
    def is_known(self) -> bool:
        """Whether recent findings are available."""
        return self.findings is not None and is_fresh(self.staleness)

    @property
    def is_held_back(self) -> bool:
        """Whether a dead primary would not be replaced automatically now, although the policy allows it."""
        return self.standing is not None and (
            not self.standing.recoveries_on or self.standing.brake.HasField("paused_until_time")
        )

    @property
    def refused(self) -> Sequence[discovery_pb2.RefusedEndpoint]:
        """Endpoints that a server reports and that a node ignores."""
        reported = [refusal for node in self.nodes if node.probes is not None for refusal in node.probes.refused]
        return list({endpoint_text(refusal.endpoint): refusal for refusal in reported}.values())

    @property
    def has_old_readings(self) -> bool:
        """A node does not keep up with its probes: its readings of some servers are too old to be valid."""
        return any(node.probes is not None and node.probes.outdated_count > 0 for node in self.nodes)

    @property
    def is_healthy(self) -> bool:
        """Whether every node is healthy."""
        return all(node.healthy for node in self.nodes)


def fleet_lines(fleet: FleetStatus) -> list[Line]:
    """Return the five lines."""
    rows: list[tuple[Cell, Cell]] = [
        ("servers", _servers(fleet)),
        ("findings", _findings(fleet)),
        ("group", _group(fleet.nodes)),
        ("automation", _automation(fleet)),
    ]
    return [_verdict(fleet), *columns(rows)]


def _verdict(fleet: FleetStatus) -> Line:
    if fleet.lost:
        return line(bad("CRITICAL"), " ", strong("; ".join(map(lost_center_text, fleet.lost))))
    if fleet.alarms:
        worst = fleet.alarms[0]
        mark = bad if worst.severity == analysis_pb2.SEVERITY_CRITICAL else warn
        severity = enum_code(analysis_pb2.Severity, worst.severity) if worst.severity else "WRONG"
        where = endpoint_text(worst.instance)
        name = finding_name(worst) if where in worst.description else f"{finding_name(worst)} {where}"
        return line(mark(severity), " ", strong(name), f": {shortened(worst.description, _LONGEST)}")
    if not fleet.is_known:
        return line(bad("not known"), ": no service reports findings, or its data is old")
    if not fleet.is_healthy:
        return line(warn("no finding"), ", but a node of primacy is not healthy")
    if fleet.has_old_readings:
        return line(warn("no finding"), ", but some servers were not read in time")
    if fleet.is_held_back:
        return line(warn("no finding"), ", but a dead primary would not be replaced automatically")
    return line(good("healthy"))


def _servers(fleet: FleetStatus) -> Cell:
    if fleet.clusters is None:
        return bad("not known: no discovery service responds")
    servers = sum(cluster.instance_count for cluster in fleet.clusters)
    read = "never read" if fleet.staleness is None else f"last read {span_text(fleet.staleness)} ago"
    age = dim(f", {read}") if is_fresh(fleet.staleness) else bad(f", {read}")
    more = warn(f"; ignored: {_first_of(fleet.refused)}, see `primacy status --full`") if fleet.refused else ""
    return line(
        f"{_count(servers, 'server')} in {_count(len(fleet.clusters), 'cluster')}", age, *_behind(fleet.nodes), more
    )


def _first_of(refused: Sequence[discovery_pb2.RefusedEndpoint]) -> str:
    others = len(refused) - 1
    return endpoint_text(refused[0].endpoint) + (f" and {_count(others, 'other endpoint')}" if others else "")


def _behind(nodes: Sequence[NodeStatus]) -> list[Cell]:
    """Return the report of the node whose probes are most delayed; nothing if all nodes keep up."""
    behind = [
        (node.probes.outdated_count, node.probes.poll.ToTimedelta(), node)
        for node in nodes
        if node.probes is not None
        and (
            node.probes.outdated_count
            or node.probes.poll.ToTimedelta() > _BEHIND * node.probes.poll_setting.ToTimedelta()
        )
    ]
    if not behind:
        return []
    old, poll, node = max(behind, key=lambda entry: entry[:2])
    assert node.probes is not None
    pauses = f"{span_text(poll)} instead of {span_text(node.probes.poll_setting.ToTimedelta())}"
    warning = warn(f"; {node.node} is behind: it reads replicas every {pauses}")
    return [warning, bad(f", and the last reading of {_count(old, 'server')} is too old")] if old else [warning]


def refused_lines(refused: Sequence[discovery_pb2.RefusedEndpoint]) -> list[Line]:
    """Return a line for each ignored endpoint, with the reason; only the first ones if there are many."""
    lines = columns(
        [("ignored", endpoint_text(refusal.endpoint), refusal.reason) for refusal in refused[:_MOST_REFUSED]]
    )
    rest = len(refused) - _MOST_REFUSED
    return [*lines, line(dim(f"and {rest} more: `GetDiscoveryStatus` has them all"))] if rest > 0 else lines


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _findings(fleet: FleetStatus) -> Cell:
    if fleet.findings is None:
        return bad("not known: no analysis service responds")
    critical = sum(alarm.severity == analysis_pb2.SEVERITY_CRITICAL for alarm in fleet.alarms)
    warnings = len(fleet.alarms) - critical
    rest = len(fleet.findings) - len(fleet.alarms)
    counts = [
        text
        for number, text in (
            (critical, bad(f"{critical} critical")),
            (warnings, warn(_count(warnings, "warning"))),
            (rest, dim(f"{rest} less urgent")),
        )
        if number
    ]
    if not counts:
        return good("none")
    return line(*(cell for part in counts for cell in (part, ", ")), dim("see `primacy findings`"))


def _group(nodes: Sequence[NodeStatus]) -> Cell:
    well = sum(node.healthy for node in nodes)
    group = next((node.group for node in nodes if node.group is not None and node.group.HasField("leader")), None)
    leads: Cell = bad("no leader") if group is None else f"{group.leader.name} leads"
    quorum = _fleet_quorum(nodes)
    serving: Cell = f"{_count(len(nodes), 'node')}, all serving"
    if well < len(nodes):
        serving = bad(f"{len(nodes) - well} of {_count(len(nodes), 'node')} not healthy")
    return line(leads, ", ", serving, quorum)


def _fleet_quorum(nodes: Sequence[NodeStatus]) -> Cell:
    """Return how many of the voters are in contact with the leader."""
    leading = [node.group for node in nodes if node.group and node.group.role == consensus_pb2.ROLE_LEADER]
    if not leading:
        return ""
    newest = max(leading, key=lambda group: group.term)
    return f", {_voters_in_contact(newest)}"


def _automation(fleet: FleetStatus) -> Cell:
    standing = fleet.standing
    if standing is None:
        return bad("not known: no recovery service responds")
    if not standing.recoveries_on:
        by = standing.recoveries_off_by
        return line(bad("off in the whole fleet"), f", by {by.owner}: {by.reason or '-'}; ", dim(SWITCH_ON))
    if standing.brake.HasField("paused_until_time"):
        until = time_text(standing.brake.paused_until_time)
        return line(warn(f"paused until {until}"), " after too many recoveries; ", dim("primacy acknowledge --all"))
    mode = enum_word(registry_pb2.Policy.Mode, standing.effective.mode)
    acts = standing.effective.mode == registry_pb2.Policy.MODE_ACT
    state = good("on") if acts else warn(f"set to {mode}")
    others = [policy for policy in fleet.policies or () if _holds_back(policy)]
    names = ", ".join(map(_scope, others[:3])) + (f" and {len(others) - 3} more" if len(others) > 3 else "")
    return line(state, *((", but not for ", warn(names)) if others else ()))


def _holds_back(policy: registry_pb2.Policy) -> bool:
    mode = policy.mode
    narrow = policy.WhichOneof("scope") != "fleet"
    return narrow and mode not in (registry_pb2.Policy.MODE_UNSPECIFIED, registry_pb2.Policy.MODE_ACT)


def _scope(policy: registry_pb2.Policy) -> str:
    return f"{scope_text(policy)} ({enum_word(registry_pb2.Policy.Mode, policy.mode)})"
