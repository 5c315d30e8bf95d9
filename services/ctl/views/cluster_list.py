"""Lists with one line for each cluster: by their worst findings, or with their published primaries."""

from collections.abc import Collection, Sequence
from typing import Final

from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import primary_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.text import (
    Cell,
    Line,
    bad,
    columns,
    dim,
    endpoint_text,
    grouped,
    line,
    strong,
    time_text,
    warn,
)
from services.shared.wording import and_more
lazy from services.ctl.views.findings import finding_name, is_alarm

LINES: Final = 40
"""As many as fit on a screen."""


def chosen_clusters(
    clusters: Sequence[topology_pb2.Cluster],
    findings: Sequence[analysis_pb2.Finding],
    *,
    name: str = "",
    problems: bool = False,
    within: Collection[str] | None = None,
) -> list[tuple[topology_pb2.Cluster, list[analysis_pb2.Finding]]]:
    """Return the selected clusters with their findings, the worst first.

    Args:
        findings: All findings, the most urgent first.
        name: Only clusters whose alias, domain or primary contains this text.
        problems: Only clusters with findings, or without a primary.
        within: Only clusters with these ids; None = all.
    """
    alarms = grouped((finding.cluster_id, finding) for finding in findings if is_alarm(finding))
    entries = [
        (cluster, alarms.get(cluster.cluster_id, []))
        for cluster in clusters
        if (within is None or cluster.cluster_id in within) and name.lower() in _names(cluster)
    ]
    wrong = [entry for entry in entries if entry[1] or not entry[0].primary]
    return sorted(wrong if problems else entries, key=_rank)


def _names(cluster: topology_pb2.Cluster) -> str:
    return f"{cluster.alias} {cluster.domain} {endpoint_text(cluster.primary)}".lower()


def _rank(entry: tuple[topology_pb2.Cluster, Sequence[analysis_pb2.Finding]]) -> tuple[int, bool, int, str, str]:
    cluster, alarms = entry
    severity = max((finding.severity for finding in alarms), default=0)
    return -severity, bool(cluster.primary), -len(alarms), cluster.alias, cluster.cluster_id


def clusters_lines(
    clusters: Sequence[tuple[topology_pb2.Cluster, Sequence[analysis_pb2.Finding]]], most: int = LINES
) -> list[Line]:
    """Return one line per chosen cluster, at most `most` (0 = all), then the number of omitted clusters."""
    if not clusters:
        return [line("no cluster matches")]
    shown = clusters[: most or None]
    left = len(clusters) - len(shown)
    rest = and_more(left, "{}; --problems, --name and --data-center filter the list, --limit 0 shows all")
    return [*columns([_row(cluster, alarms) for cluster, alarms in shown]), *([line(dim(rest))] if left else [])]


def _row(cluster: topology_pb2.Cluster, alarms: Sequence[analysis_pb2.Finding]) -> tuple[Cell, ...]:
    primary = endpoint_text(cluster.primary) if cluster.primary else ""
    role: Cell = f"primary {primary}" if primary else warn("no primary, or more than one")
    count = f"{cluster.instance_count} server{'' if cluster.instance_count == 1 else 's'}"
    return strong(cluster.alias), role, count, _worst_finding(alarms)


def _worst_finding(alarms: Sequence[analysis_pb2.Finding]) -> Cell:
    if not alarms:
        return ""
    worst = alarms[0]
    mark = bad if worst.severity == analysis_pb2.SEVERITY_CRITICAL else warn
    return mark(finding_name(worst) + and_more(len(alarms) - 1))


def primaries_lines(primaries: Sequence[primary_pb2.Primary]) -> list[Line]:
    """Return one line per cluster, aligned."""
    if not primaries:
        return [line("primacy has not announced a primary for any cluster yet")]
    return columns([_primary_cells(primary) for primary in primaries])


def _primary_cells(primary: primary_pb2.Primary) -> Sequence[Cell]:
    since = time_text(primary.publish_time) if primary.HasField("publish_time") else "-"
    how = f"recovery {primary.recovery_id}" if primary.recovery_id else "discovered"
    formerly = ", ".join(endpoint_text(former.endpoint) for former in primary.former[:2])
    return (
        primary.alias or primary.cluster_id,
        strong(endpoint_text(primary.endpoint)),
        f"epoch {primary.epoch}",
        since,
        dim(how + (f", formerly {formerly}" if formerly else "")),
    )
