"""Reports the servers of a strict cluster that may start writable. Pure. See `core/model/cluster/starts.py`."""

from collections.abc import Iterator
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.starts import forgets_read_only, has_started_writable
from services.recovery.core.rules.advice.starts import advise_read_only_start
from services.recovery.health.group import report_not_ready
from services.shared.topology.instance import Instance

STARTS_WRITABLE: Final = "starts-writable"


def check_starts(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield one problem if any responding member lacks evidence of a read-only start, or its agent refutes that."""
    if not cluster.policy.is_strict or primary.group is not None or not cluster.others:
        return
    writable, unknown = list[Instance](), list[Instance]()
    for member in sorted(cluster.members, key=lambda member: member.key != primary.key):
        server, record = member.instance, cluster.with_next_start(member)
        if server is None or not forgets_read_only(server) or server.downtime or server.reading.has_failed:
            continue
        if cluster.writable_starts.get(server.key):
            writable.append(server)
        elif not record.starts_read_only:
            (writable if has_started_writable(record, server) else unknown).append(server)
    if servers := (*writable, *unknown):
        first, cause = servers[0], cluster.writable_starts.get(servers[0].key, "")
        evidence = (
            f"writes may be lost after a restart, because {first.key} {'starts' if writable else 'may start'} writable"
            + (f" ({cause})" if cause else "")
            + (f", and so may {len(servers) - 1} more" if len(servers) > 1 else "")
        )
        yield report_not_ready(STARTS_WRITABLE, evidence, advise_read_only_start(cluster, first), first.key)
