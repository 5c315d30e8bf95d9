"""Reports the MariaDB servers of a strict cluster that may start writable. Pure. See `core/model/cluster/starts.py`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.starts import has_started_writable, will_start_read_only
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.core.procedures.safety.startup_options import get_writable_option_file
from services.recovery.health.agents import Reports
from services.recovery.health.group import report_not_ready
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.topology.instance import Instance

STARTS_WRITABLE: Final = "starts-writable"


def check_starts(cluster: Cluster, primary: Instance, reports: Reports) -> Iterator[Condition]:
    """Yield one problem if any responding member lacks evidence of a read-only start, or its agent refutes that."""
    if not cluster.policy.is_strict or primary.group is not None or not cluster.others:
        return
    writable, unknown = list[Instance](), list[Instance]()
    causes = {key: report.writable_start for key, report in reports.items() if report.writable_start}
    for member in sorted(cluster.members, key=lambda member: member.key != primary.key):
        server, record = member.instance, cluster.with_observed_start(member)
        if server is None or not server.traits.forgets_read_only or server.downtime or server.reading.has_failed:
            continue
        if server.key in causes:
            writable.append(server)
        elif not will_start_read_only(record, server, cluster.option_files.get(server.key)):
            (writable if has_started_writable(record, server) else unknown).append(server)
    if servers := (*writable, *unknown):
        first, cause = servers[0], causes.get(servers[0].key, "")
        evidence = (
            f"writes may be lost after a restart, because {first.key} {'starts' if writable else 'may start'} writable"
            + (f" ({cause})" if cause else "")
            + (f", and so may {len(servers) - 1} more" if len(servers) > 1 else "")
        )
        yield report_not_ready(STARTS_WRITABLE, evidence, _advise_read_only_start(cluster, first, cause), first.key)


def _advise_read_only_start(cluster: Cluster, server: Instance, cause: str) -> Advice:
    roll = advise_rolling_restart(cluster.snapshot.scope_argument(cluster.cluster_id)).steps
    file = get_writable_option_file(cluster, server)
    if cause and (file is None or "read_only" in file.options):
        return by_hand(f"correct that on {server.key.host}, so that the server starts with `read_only = ON`")
    if file is None:
        agent = by_hand(
            f"install an agent that keeps the option file of {server.key}:"
            f" `primacy access invite --agent {server.key.host}`"
        )
        lines = by_hand(f"add the lines that `primacy preflight {server.key} --apply` prints to its option file")
        return agent | lines.then(*roll)
    if "read_only" in file.options:
        return by_hand(
            f"remove the setting that overrides `read_only` in the agent's option file for {server.key}"
        ).then(*roll)
    return Advice.of(WaitUntil("its agent has stored the option file"))
