"""Views of the verdict on health with its conditions, and of each node. Nothing here judges."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2

from services.ctl.text import (
    COLUMNS,
    Cell,
    Line,
    age_text,
    bad,
    columns,
    dim,
    duration_text,
    endpoint_text,
    enum_code,
    enum_word,
    good,
    indent,
    line,
    shortened,
    strong,
    warn,
    width,
    wrapped,
)
from services.shared.topology.key import heading_of
from services.shared.wording import and_more
lazy from services.ctl.health_check import SERVING
lazy from services.ctl.views.advice import to_do_lines
lazy from services.ctl.views.cluster import last_promotion_lines, planned_work_lines, standby_line, unsettled_lines
lazy from services.ctl.views.consensus import BLOCKER_SENTENCES
lazy from services.ctl.views.verification import last_verification_lines
lazy from services.shared.advice.convert import advice_from_proto

_SCREEN: Final = 18
"""Lines for clusters and the group, after which further clusters get no story."""
_BEHIND: Final = 1.2
"""A node is overloaded if its interval between probes exceeds the setting by this factor; less may be temporary."""
_MAX_IGNORED: Final = 50


def verdict_of(response: health_pb2.GetHealthResponse, *, of_cluster: bool) -> tuple[int, str]:
    """Return the verdict on the requested cluster, or else on the fleet, with its summary."""
    if not of_cluster or not response.clusters:
        return response.fleet.verdict, response.fleet.summary
    cluster = response.clusters[0]
    return cluster.verdict, _headline(cluster)


def _headline(cluster: health_pb2.ClusterHealth) -> str:
    return f"{heading_of(cluster.name, cluster.primary)}: {_first_line(cluster.story)}"


def _first_line(story: health_pb2.Story) -> str:
    return " ".join((story.now, *story.why[:1]))


def health_lines(
    response: health_pb2.GetHealthResponse, now: datetime, *, of_cluster: bool = False, full: bool = False
) -> list[Line]:
    """Return the clusters that need attention, the stories of the worst ones, and the problems of the group.

    Args:
        full: Show every cluster, and every condition with its evidence.
    """
    verdict, summary = verdict_of(response, of_cluster=of_cluster)
    clusters = sorted(response.clusters, key=_display_order)
    stated = tuple(cluster.story.action for cluster in clusters[:1])
    problems = {cause.evidence: cause for cause in _not_true(response.fleet.conditions)}
    first = problems.pop(summary, None)
    lines = (
        [] if clusters and summary == _headline(clusters[0]) else wrapped([line(verdict_word(verdict), f": {summary}")])
    )
    if first is not None and not _is_stated(first, stated):
        lines += wrapped(indent(to_do_lines(first.advice, full=full)))
    group = [
        content
        for cause in problems.values()
        if not _is_stated(cause, stated)
        for content in (line(_scope(cause), f": {cause.evidence}."), *indent(to_do_lines(cause.advice, full=full)))
    ]

    attention = _attention_lines(clusters)
    for number, cluster in enumerate(clusters):
        word = line(verdict_word(cluster.verdict if lines else verdict), ": ")
        is_plain = bool(lines) and cluster.verdict == health_pb2.VERDICT_HEALTHY
        story = _story_lines(cluster, line() if is_plain else word, with_details=full or len(clusters) == 1, full=full)
        if number and not full and len(attention) + len(lines) + len(story) + len(group) > _SCREEN:
            counts = Counter(enum_word(health_pb2.Verdict, other.verdict) for other in clusters)
            total = f"{len(clusters)} clusters: " + ", ".join(f"{count} {word}" for word, count in counts.items())
            lines += wrapped([line(total, dim("; see `primacy status CLUSTER`"))])
            break
        lines += story
        if full or (len(clusters) == 1 and cluster.verdict == health_pb2.VERDICT_HEALTHY and not cluster.story.earlier):
            lines += wrapped(indent(last_promotion_lines(cluster, now)))
        if full or len(clusters) == 1:
            lines += wrapped(indent([*map(standby_line, cluster.standbys), *planned_work_lines(cluster, now)]))
        if full:
            lines += wrapped(indent(last_verification_lines(cluster, now)))
            lines += indent([*_conditions_lines(cluster.conditions, now), *unsettled_lines(cluster)])
    return [*attention, *lines, *(_group_lines(response.fleet, now) if full else wrapped(group))]


def _attention_lines(clusters: Sequence[health_pb2.ClusterHealth]) -> list[Line]:
    """Return one line for each cluster that is not healthy. A single one needs none, because its story comes first."""
    troubled = [cluster for cluster in clusters if cluster.verdict != health_pb2.VERDICT_HEALTHY]
    if len(troubled) < 2:
        return []
    heads = columns([(verdict_word(cluster.verdict), strong(cluster.name), "") for cluster in troubled])
    room = max(COLUMNS - width(heads[0]), COLUMNS // 2)
    texts = (
        _without_domain([member.endpoint for member in cluster.members], _first_line(cluster.story))
        for cluster in troubled
    )
    return [*(line(head, shortened(text, room)) for head, text in zip(heads, texts, strict=True)), line()]


def _display_order(cluster: health_pb2.ClusterHealth) -> tuple[int, bool, bool, str]:
    """Return a sort key: the worst clusters first, then healthy ones with a remark, as the last are only counted."""
    has_remark = cluster.verdict == health_pb2.VERDICT_HEALTHY and bool(cluster.rebuild_obstacle)
    return -cluster.verdict, not _accepts(cluster), not has_remark, cluster.name


def _is_stated(cause: Condition, actions: Sequence[str]) -> bool:
    return bool(cause.advice.options) and advice_from_proto(cause.advice).recommended.text in actions


def _scope(cause: Condition) -> Cell:
    return warn("All clusters" if cause.type in (Condition.TYPE_MONITORED, Condition.TYPE_FAILOVER_READY) else "Nodes")


def _story_lines(cluster: health_pb2.ClusterHealth, verdict: Line, *, with_details: bool, full: bool) -> list[Line]:
    story, abbreviate = cluster.story, partial(_without_domain, [member.endpoint for member in cluster.members])
    body = [line(abbreviate(sentence)) for sentence in story.why[1:]]
    if story.action:
        # Only the operator can weigh a longer outage against the writes that have one copy.
        needs_choice = cluster.HasField("degrade_time") and story.writes == health_pb2.Story.WRITES_FAIL
        body += to_do_lines(story.advice, full=full or needs_choice)
    elif cluster.verdict != health_pb2.VERDICT_HEALTHY:
        body.append(line(good("No urgent action is needed.")))
        body += to_do_lines(story.advice, full=True, label="Optional") if full else []
    body += _verdict_lines(cluster) if with_details and not full else []
    if story.earlier:
        body.append(line(dim("Earlier: "), abbreviate(story.earlier)))
    has_outage = story.writes not in (health_pb2.Story.WRITES_WORK, health_pb2.Story.WRITES_CLOSED)
    body += _rebuild_lines(cluster) if full or not has_outage else []
    if with_details:
        body += _agents_lines(cluster, full=full)
        body += to_do_lines(cluster.next_step, full=True, label="Next step")
    heading = strong(heading_of(cluster.name, cluster.primary))
    return wrapped([line(verdict, heading, f": {abbreviate(_first_line(story))}"), *indent(body)])


def _verdict_lines(cluster: health_pb2.ClusterHealth) -> list[Line]:
    """Return a line for the two verdicts whose names do not explain them."""
    if cluster.verdict == health_pb2.VERDICT_PENDING:
        return [line(dim("PENDING: this is only seconds old, and raises no alarm yet."))]
    if cluster.verdict != health_pb2.VERDICT_UNKNOWN:
        return []
    causes = (condition for condition in cluster.conditions if condition.type == cluster.cause)
    return [line(dim(f"UNKNOWN: not everything could be checked ({cause.evidence}).")) for cause in causes]


def _without_domain(endpoints: Sequence[str], sentence: str) -> str:
    """Return a sentence without the domain that all servers of a cluster share. Commands stay as they are."""
    hosts = [endpoint.rpartition(":")[0] for endpoint in endpoints]
    suffixes = (host[dot.start() :] for host in hosts[:1] for dot in re.finditer(r"\.", host))
    domain = next((suffix for suffix in suffixes if all(host.endswith(suffix) for host in hosts)), "")
    if not domain[-1:].isalpha():  # Addresses have no domain.
        return sentence
    parts = re.split("(`[^`]*`)", sentence)  # A pattern with the hosts would have to be compiled for each cluster.
    for host in hosts:
        parts[::2] = [part.replace(host, host.removesuffix(domain)) for part in parts[::2]]
    return "".join(parts)


def _group_lines(fleet: health_pb2.FleetHealth, now: datetime) -> list[Line]:
    if not fleet.conditions:
        return []
    read = f"last read {duration_text(fleet.staleness)} ago" if fleet.HasField("staleness") else "never read"
    title = line("group", dim(f", as seen by {fleet.node}; servers were {read}"))
    return [title, *indent(_conditions_lines(fleet.conditions, now))]


def verdict_word(verdict: int) -> Cell:
    if verdict == health_pb2.VERDICT_HEALTHY:
        return good("healthy")
    return (bad if verdict == health_pb2.VERDICT_CRITICAL else warn)(enum_code(health_pb2.Verdict, verdict))


def _accepts(cluster: health_pb2.ClusterHealth) -> bool:
    return any(condition.accepted for condition in cluster.conditions)


def _not_true(conditions: Sequence[Condition]) -> Sequence[Condition]:
    return [condition for condition in conditions if condition.status != Condition.STATUS_TRUE]


def _conditions_lines(conditions: Sequence[Condition], now: datetime) -> list[Line]:
    rows: list[tuple[Cell, ...]] = []
    for condition in conditions:
        age = age_text(condition.transition_time, now) if condition.HasField("transition_time") else "?"
        reason = strong(f"{condition.reason}: " if condition.reason else "")
        rows.append((_name(condition), _status(condition), dim(age), line(reason, condition.evidence)))
        if condition.accepted:
            rows.append(("", "", "", dim(f"accepted: {condition.accepted}")))
        elif condition.advice.options:
            rows.append(("", "", "", f"fix: {condition.advice.text}"))
    return columns(rows)


def _name(condition: Condition) -> str:
    return enum_code(Condition.Type, condition.type).title().replace("_", "")


def _status(condition: Condition) -> Cell:
    word = enum_word(Condition.Status, condition.status)
    if condition.status == Condition.STATUS_TRUE:
        return good(word)
    if condition.accepted or condition.pending:
        return dim(word if condition.accepted else f"{word}, pending")
    return bad(word) if condition.severity == analysis_pb2.SEVERITY_CRITICAL else warn(word)


def _rebuild_lines(cluster: health_pb2.ClusterHealth) -> list[Line]:
    if not cluster.rebuild_obstacle or any(cluster.rebuild_obstacle in sentence for sentence in cluster.story.why):
        return []
    return [line(warn("a rebuild would fail"), f": {cluster.rebuild_obstacle}")]


def _agents_lines(cluster: health_pb2.ClusterHealth, *, full: bool) -> list[Line]:
    """Return a line for each agent that reports a problem; with `full`, for each agent.

    The summary of what agents add to a failover would distract from an alarm, so it is then left to `full`.
    """
    if not cluster.agents:
        return [line(f"agents: {cluster.agents_summary}")] if full and cluster.agents_summary else []
    rows = [
        (endpoint_text(server), *_agent_cells(report))
        for server, report in sorted(cluster.agents.items())
        if full or report.silent or not report.running or _agent_problems(report)
    ]
    if full or cluster.verdict == health_pb2.VERDICT_HEALTHY:
        return [line(f"agents: {cluster.agents_summary}"), *indent(columns(rows))]
    return [line("agents on the database hosts:"), *indent(columns(rows))] if rows else []


def _agent_cells(report: health_pb2.AgentReport) -> tuple[Cell, Cell]:
    if report.silent:
        return warn("does not respond"), ""
    facts = [
        *(f"has {address}" for address, is_held in sorted(report.virtual_ips.items()) if is_held),
        *([f"{min(report.free_percent.values())} % of its disk free"] if report.free_percent else []),
    ]
    state = good("running") if report.running else bad("mysqld has ended") if report.process else warn("no process")
    problems = _agent_problems(report)
    return state, line(dim(", ".join(facts)), "; " if facts and problems else "", warn("; ".join(problems)))


def _agent_problems(report: health_pb2.AgentReport) -> list[str]:
    refusal = [f"rejects requests from primacy's leader node: {report.leader_refusal}"] if report.leader_refusal else []
    return [
        *refusal,
        *["mysqld waits for its disk"] * report.stalled,
        *["the agent blocks application connections to it"] * report.gate_closed,
        *["the agent holds back its replies to applications"] * report.holds_replies,
        *report.problems,
    ]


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
    def is_ready(self) -> bool:
        """Whether it responded, knows a leader, has no blockers, and all its services are serving."""
        group = self.group
        return (
            group is not None
            and group.HasField("leader")
            and not group.blockers
            and all(state == SERVING for state in self.health.values())
        )


def nodes_lines(nodes: Sequence[NodeStatus]) -> list[Line]:
    """Return one line per node (`log` is committed/applied), their problems, and the endpoints that they ignore."""
    table = columns([_cells(node) for node in nodes])
    return [*table, *_problem_lines(nodes), *_behind_lines(nodes), *_ignored_lines(ignored_endpoints(nodes))]


def unlisted_nodes_lines(nodes: Sequence[NodeStatus]) -> list[Line]:
    """Return a warning if the group has further members, whose addresses cannot be derived, as in containers."""
    member_count = max((len(node.group.members) for node in nodes if node.group is not None), default=0)
    if member_count <= len(nodes):
        return []
    return [line(warn(f"primacy has {member_count} nodes"), ": to see all, name them in --nodes or PRIMACY_NODES")]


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
    if group.shared_backend:
        return bad("no backend") if group.backend_problem else "has backend"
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
    """Return the blockers that nodes report."""
    lines = []
    for node in nodes:
        for blocker in node.group.blockers if node.group else ():
            code = enum_code(consensus_pb2.Blocker, blocker)
            lines.append(line(bad(code), f" on {node.node}: ", BLOCKER_SENTENCES.get(code, "")))
    return lines


def _behind_lines(nodes: Sequence[NodeStatus]) -> list[Line]:
    """Return a line for each node that does not keep up with its probes."""
    return [
        line(
            warn(f"{node.node} is behind"),
            f": it probes replicas every {duration_text(probes.poll)} instead of {duration_text(probes.poll_setting)}",
        )
        for node in nodes
        if (probes := node.probes) and probes.poll.ToTimedelta() > _BEHIND * probes.poll_setting.ToTimedelta()
    ]


def ignored_endpoints(nodes: Sequence[NodeStatus]) -> list[discovery_pb2.RefusedEndpoint]:
    """Return the endpoints that a server reports and that a node ignores."""
    reported = [refusal for node in nodes if node.probes is not None for refusal in node.probes.refused]
    return list({endpoint_text(refusal.endpoint): refusal for refusal in reported}.values())


def _ignored_lines(ignored: Sequence[discovery_pb2.RefusedEndpoint]) -> list[Line]:
    lines = columns([("ignored", endpoint_text(entry.endpoint), entry.reason) for entry in ignored[:_MAX_IGNORED]])
    rest = len(ignored) - _MAX_IGNORED
    return [*lines, line(dim(and_more(rest, "{}: --output json has them all")))] if rest > 0 else lines
