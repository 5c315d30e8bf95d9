"""Derives health problems from the reports of a cluster's agents. Pure.

Agents are optional, so a missing agent is not a problem. A virtual IP is different: applications depend on it.
"""

from collections.abc import Iterator, Mapping, Sequence

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.agents import get_tls_profile_for_agent, why_cannot_fetch
from services.recovery.core.model.servers.copies import CopyHosts, why_agents_cannot_copy
from services.recovery.core.procedures.repair.rebuild import may_use_agents, uses_clone_plugin
from services.recovery.health.group import report_not_ready
from services.recovery.health.verdict import build_problem
from services.shared.registry.policy import Policy
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey

type Reports = Mapping[InstanceKey, AgentReport]


def find_agent_problems(reports: Reports, primary: InstanceKey, candidate: InstanceKey | None) -> Iterator[Condition]:
    """Yield the reasons why applications cannot reach the primary, or could not reach its successor."""
    primary_report = reports.get(primary, AgentReport(silent=True))
    if primary_report.gate_closed and primary_report.running and not primary_report.silent:
        yield _report_unreachable(
            "gate-closed", f"the agent of {primary} blocks application connections to MySQL", primary
        )
    if primary_report.holds_replies and primary_report.running and not primary_report.silent:
        evidence = f"applications get no replies from {primary}: its agent reaches neither a replica nor a leader node"
        yield _report_unreachable("replies-held", evidence, primary)
    yield from _find_misplaced_addresses(reports, primary)
    yield from find_immovable_addresses(reports, primary, candidate)


def find_unwatched_servers(reports: Reports, members: Sequence[Instance]) -> Iterator[Condition]:
    """Yield a problem for each running server whose agent cannot or would not fence, rescue or copy it."""
    for member in members:
        report = reports.get(member.key)
        if report and report.leader_refusal and not report.silent:
            evidence = f"the agent of {member.key} rejects requests from primacy's leader node: {report.leader_refusal}"
            advice = f"run `primacy access invite --agent {member.key.host}`, and the printed command on that host"
            yield report_not_ready("agent-refuses-leader", evidence, advice, member.key)
        elif report and report.problems and not (report.silent or report.running) and member.responds:
            evidence = f"the agent of {member.key} {'; '.join(report.problems)}"
            yield report_not_ready("agent-not-watching", evidence, f"correct that on {member.key.host}", member.key)


def _find_misplaced_addresses(reports: Reports, primary: InstanceKey) -> Iterator[Condition]:
    """Yield a problem for each virtual IP that another server has, or else that the primary does not have."""
    for address in _list_addresses(reports):
        holders = [key for key, report in reports.items() if report.virtual_ips.get(address) and not report.silent]
        if stray := [key for key in holders if key != primary]:
            yield _report_unreachable(
                "virtual-ip-misplaced", f"{stray[0]} holds the virtual IP {address}, but is not the primary", stray[0]
            )
        elif not reports.get(primary, AgentReport()).virtual_ips.get(address) and _has_recent_report(reports):
            yield _report_unreachable(
                "virtual-ip-missing", f"the primary {primary} does not hold the virtual IP {address}", primary
            )


def find_immovable_addresses(reports: Reports, *servers: InstanceKey | None) -> Iterator[Condition]:
    """Yield a problem for each virtual IP that could not move from or to one of `servers`."""
    for address in _list_addresses(reports):
        for server in filter(None, servers):
            report = reports.get(server, AgentReport())
            if report.silent or address not in report.virtual_ips or any(address in text for text in report.problems):
                evidence = (
                    f"the virtual IP {address} would not move in a failover: "
                    f"{server} has no responding agent that can manage it"
                )
                yield report_not_ready("virtual-ip-unmanaged", evidence, _advise_agent_check(server), server)


def find_address_problems(reports: Reports, primary: InstanceKey) -> Iterator[Condition]:
    """Yield the reasons why a virtual IP may not be on the primary, or may also be on another server."""
    yield from _find_misplaced_addresses(reports, primary)
    yield from find_immovable_addresses(reports, primary)


def _has_recent_report(reports: Reports) -> bool:
    """Return whether any agent reports to this node. A virtual IP stays in place while its agent is silent."""
    return any(not report.silent for report in reports.values())


def _list_addresses(reports: Reports) -> list[str]:
    return sorted({address for report in reports.values() for address in report.virtual_ips})


def _report_unreachable(reason: str, evidence: str, server: InstanceKey) -> Condition:
    return build_problem(
        Condition.TYPE_FAILOVER_READY, reason, evidence, _advise_agent_check(server), server, critical=True
    )


def _advise_agent_check(server: InstanceKey) -> str:
    return f"check agent.toml and `journalctl --unit primacy-agent` on {server.host}"


def summarize_agents(reports: Reports, primary: InstanceKey, members: Sequence[Instance], policy: Policy) -> str:
    """Return a clause on how the agents would help a failover; without agents, on what a strict cluster lacks."""
    if not reports and policy.is_strict and any(primary in member.sources for member in members):
        return "none; with them, a primary that is cut off would serve no stale read, and lose no write at a shutdown"
    primary_report = reports.get(primary)
    is_unwatched = any(cause.instance == str(primary) for cause in find_unwatched_servers(reports, members))
    if primary_report is None or primary_report.silent or not primary_report.process or is_unwatched:
        return f"{primary} has no working agent, so a failover gets no help from its host" if reports else ""
    fence = "can fence the primary in a failover, if its host is up"
    if primary_report.self_fence_armed:
        fence = "can fence the primary in a failover, also if its host is cut off"
    replicas = [member for member in members if primary in member.sources]
    if not policy.rescue_timeout or not replicas:
        return fence
    if any(member.key == primary and member.settings and member.settings.binlog_encryption for member in members):
        return f"{fence}, but cannot fetch its binary log, which is encrypted"
    reasons = ((replica.key, _why_no_rescue(replica, primary, reports)) for replica in replicas)
    refusals = [f"{key} {reason}" for key, reason in reasons if reason]
    if len(refusals) == len(replicas):
        return f"{fence}, but cannot fetch its binary log: {refusals[0]}"
    return (f"{fence}, and fetch its binary log") + (f", but not for every replica: {refusals[0]}" if refusals else "")


def _why_no_rescue(replica: Instance, primary: InstanceKey, reports: Reports) -> str:
    """Return why a replica could not fetch the primary's log from its agent, or "". The primary must have a report."""
    primary_report, replica_report = reports[primary], reports.get(replica.key, AgentReport())
    if reason := why_cannot_fetch(replica, primary):
        return reason
    if get_tls_profile_for_agent(replica) and not primary_report.has_rescue_certificate:
        return (
            "checks its source's TLS certificate; "
            f"set rescue_cert_file and rescue_key_file in agent.toml on {primary.host}"
        )
    if replica_report.rescue_blocked and not replica_report.silent:
        return f"cannot reach port {primary_report.rescue_port} of {primary.host}; open it in the firewall"
    return ""


def why_no_copy(
    reports: Reports, hosts: CopyHosts, primary: Instance, members: Sequence[Instance], policy: Policy
) -> str:
    """Return why a rebuild would fail without a hook, or "" if it would work or none is expected.

    If agents are set up for copies, each running member is checked against them. Otherwise there is an obstacle only if
    the policy rebuilds automatically, and the clone plugin cannot be used.
    """
    if may_use_agents(primary, policy) and any(report.HasField("copy") for report in reports.values()):
        running = responding(members)
        return next(filter(None, (why_agents_cannot_copy(member, primary, hosts) for member in running)), "")
    rewinds = policy.rewind and primary.key in reports and reports[primary.key].asks_for_rewinds
    may_be_rebuilt = policy.rebuild_automatically or (policy.rebuild_unacknowledged and not rewinds)
    if not may_be_rebuilt or primary.flavor is None or uses_clone_plugin(dialect_of(primary), policy):
        return ""
    agents = " or allow the agents to copy data" if may_use_agents(primary, policy) else ""
    return f"{primary.key} may need a rebuild from another server after a crash; configure a `rebuild` hook{agents}"
