"""Tables of a fleet. They leave out details, but never a cluster or a server."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Final

from primacy.recovery.v1 import health_pb2, report_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.text import (
    UNKNOWN,
    Cell,
    Line,
    bad,
    columns,
    dim,
    endpoint_text,
    line,
    second_text,
    section,
    span_text,
    strong,
    warn,
    wrapped,
)
from services.shared.wording import and_more
lazy from services.ctl.views.status import verdict_word
lazy from services.ctl.views.topology import HEADER, cells
lazy from services.shared.narration.recoveries import format_outage
lazy from services.shared.topology.instance import Instance
lazy from services.shared.topology.role import Role

_SHOWN_GAPS: Final = 5


def _table(header: Iterable[str], rows: Sequence[Sequence[Cell]], nothing: str) -> list[Line]:
    return columns([tuple(map(dim, header)), *rows]) if rows else [line(nothing)]


def cluster_table_lines(
    clusters: Iterable[health_pb2.ClusterHealth], discovered: Iterable[topology_pb2.Cluster]
) -> list[Line]:
    by_id = defaultdict(topology_pb2.Cluster, {cluster.cluster_id: cluster for cluster in discovered})
    rows = [
        (
            strong(cluster.name),
            verdict_word(cluster.verdict),
            endpoint_text(cluster.primary or by_id[cluster.cluster_id].primary),
            str(by_id[cluster.cluster_id].instance_count or UNKNOWN),
            cluster.story.now,
        )
        for cluster in clusters
    ]
    return _table(("CLUSTER", "HEALTH", "PRIMARY", "SERVERS", "NOW"), rows, "no cluster matches")


def role_of(server: Instance) -> Role | None:
    """Return the recorded role, or else the apparent one: a single server has no record."""
    if server.role is None and server.version:
        return Role.REPLICA if not server.is_top else None if server.is_read_only else Role.PRIMARY
    return server.role


def server_table_lines(servers: Iterable[Instance], cluster_names: Mapping[str, str]) -> list[Line]:
    """Return the servers by cluster, each primary first."""
    named = [(cluster_names.get(server.cluster_id, server.cluster_id or "-"), server) for server in servers]
    named.sort(key=lambda entry: (entry[0], role_of(entry[1]) is not Role.PRIMARY, entry[1].key))
    rows: list[Sequence[Cell]] = [
        (strong(str(server.key)), name, str(role_of(server) or "-"), *cells(server)) for name, server in named
    ]
    return _table((HEADER[0], "CLUSTER", "ROLE", *HEADER[1:]), rows, "no server matches")


def report_lines(report: report_pb2.GetReportResponse, labels: Sequence[str] = ()) -> list[Line]:
    """Return a line for each cluster, the recoveries that may have lost data, and what is missing from the figures."""
    header = ("CLUSTER", "FAILOVERS", "SWITCHOVERS", "NO WRITES", "LOST", "ONE COPY", "UNPROTECTED", "UNOBSERVED")
    is_pruned = report.HasField("journal_begin_time")
    losses = [
        line(f"{cluster.name}: `primacy history {recovery_id[:8]}`")
        for cluster in report.clusters
        for recovery_id in cluster.lossy_recovery_ids
    ]
    longest = sorted(report.gaps, key=_length, reverse=True)[:_SHOWN_GAPS]
    gaps = [line(f"{_period_text(gap)} ({span_text(_length(gap))})") for gap in report.gaps if gap in longest]
    if omitted := len(report.gaps) - len(gaps):
        gaps.append(line(dim(and_more(omitted, "{}, which are shorter; see --output json"))))
    if_empty = f"no cluster has the labels {','.join(labels)}" if labels else "no cluster is known"
    notes = []
    if is_pruned:
        since = second_text(report.journal_begin_time)
        notes.append(f"The journal begins at {since}: earlier recoveries, with their losses and outages, are missing.")
    if report.silent_nodes:
        notes.append(f"No response from {', '.join(report.silent_nodes)}, which may have observed more.")
    return [
        line(_period_text(report.period)),
        *_table(header, [_report_cells(cluster, "+" * is_pruned) for cluster in report.clusters], if_empty),
        *section("possible losses", losses),
        *section("not observed by any node", gaps),
        *wrapped(line(warn(note)) for note in notes),
    ]


def _report_cells(cluster: report_pb2.ClusterReport, or_more: str) -> tuple[Cell, ...]:
    def time_cell(field: str) -> Cell:
        if not cluster.HasField(field):  # type: ignore[arg-type]
            return warn(UNKNOWN)
        time: timedelta = getattr(cluster, field).ToTimedelta()
        return "0" if not time else format_outage(time) if time < timedelta(minutes=10) else span_text(time)

    lost: Cell = f"0{or_more}"
    if cluster.lossy_recovery_ids:
        is_bounded = cluster.HasField("max_lost_transactions") and not or_more
        lost = bad(f"<={cluster.max_lost_transactions}" if is_bounded else "unknown")
    return (
        strong(cluster.name),
        f"{cluster.failover_count}{or_more}",
        f"{cluster.switchover_count}{or_more}",
        time_cell("without_writes"),
        lost,
        *map(time_cell, ("one_copy", "unprotected", "unobserved")),
    )


def _length(period: report_pb2.Period) -> timedelta:
    return period.end_time.ToDatetime() - period.begin_time.ToDatetime()


def _period_text(period: report_pb2.Period) -> str:
    return f"{second_text(period.begin_time)} to {second_text(period.end_time)}"
