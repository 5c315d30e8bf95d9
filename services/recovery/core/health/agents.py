"""What the agents of a cluster mean for its health. Pure.

A missing agent is no problem: it is optional. A virtual IP is a router, so applications depend on it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.health.group import not_ready
from services.recovery.core.health.verdict import problem
from services.shared.registry.policy import Policy
from services.shared.topology.key import InstanceKey

Reports = Mapping[InstanceKey, AgentReport]


def agent_problems(reports: Reports, primary: InstanceKey, candidate: InstanceKey | None) -> Iterator[Condition]:
    """Yield what keeps applications from the primary now, or from its successor after a failover."""
    own = reports.get(primary, AgentReport(silent=True))
    if own.gate_closed and own.running and not own.silent:
        yield _unreachable("gate-closed", f"the agent of {primary} refuses the connections of applications", primary)
    for address in sorted({address for report in reports.values() for address in report.virtual_ips}):
        holders = [key for key, report in reports.items() if report.virtual_ips.get(address) and not report.silent]
        if stray := [key for key in holders if key != primary]:
            yield _unreachable("virtual-ip-misplaced", f"{stray[0]} has {address}, and is not the primary", stray[0])
        elif not holders and not own.silent:
            yield _unreachable("virtual-ip-missing", f"{primary} does not have {address}", primary)
        for server in filter(None, (primary, candidate)):
            report = reports.get(server, AgentReport())
            if report.silent or address not in report.virtual_ips or any(address in text for text in report.problems):
                evidence = f"{address} would not move: {server} has no responding agent that can manage it"
                yield not_ready("virtual-ip-unmanaged", evidence, _remedy(server), server)


def _unreachable(reason: str, evidence: str, server: InstanceKey) -> Condition:
    return problem(Condition.TYPE_FAILOVER_READY, reason, evidence, _remedy(server), server, critical=True)


def _remedy(server: InstanceKey) -> str:
    return f"check agent.toml and `journalctl --unit primacy-agent` on {server.host}"


def agents_summary(reports: Reports, primary: InstanceKey, policy: Policy) -> str:
    """Return what the agents change for a failover of a primary; empty if the cluster has none."""
    own = reports.get(primary)
    if own is None or own.silent or not own.process:
        return f"{primary} has no working agent, so a failover runs without one" if reports else ""
    rescue = " and rescues its last transactions" if policy.rescue_timeout else ""
    return f"if only the process of {primary} dies or hangs, its agent fences it{rescue}"
