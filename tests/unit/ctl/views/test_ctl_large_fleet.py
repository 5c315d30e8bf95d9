"""What a person reads of thousands of servers fits on a screen, the worst first."""

from datetime import UTC, datetime, timedelta

from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.ctl.text import Line, plain
from services.ctl.views.cluster_list import chosen_clusters, clusters_lines
from services.ctl.views.findings import findings_lines

NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)


def text(lines: list[Line]) -> str:
    """Return lines as they are printed without colours."""
    return "\n".join(map(plain, lines))


def cluster(number: int) -> topology_pb2.Cluster:
    """Return a cluster of twelve servers."""
    endpoint = f"db{number}:3306"
    return topology_pb2.Cluster(cluster_id=f"c{number}", alias=f"shop{number}", primary=endpoint, instance_count=12)


def finding(number: int, kind: pb.FindingKind.ValueType, code: str, lost: str = "") -> pb.Finding:
    """Return a critical finding of the primary of a cluster."""
    endpoint = f"db{number}:3306"
    return pb.Finding(
        cluster_id=f"c{number}",
        instance=endpoint,
        kind=kind,
        orchestrator_code=code,
        severity=pb.SEVERITY_CRITICAL,
        lost_data_center=lost,
    )


DEAD = finding(7, pb.FINDING_KIND_DEAD_PRIMARY, "DeadMaster")
CLUSTERS = [cluster(1), cluster(2), cluster(7)]


def test_clusters_take_a_line_each_worst_first() -> None:
    assert (
        text(clusters_lines(chosen_clusters(CLUSTERS, [DEAD])))
        == """\
shop7  primary db7:3306  12 servers  dead-primary
shop1  primary db1:3306  12 servers
shop2  primary db2:3306  12 servers"""
    )


def test_clusters_are_chosen_by_problem_name_and_place() -> None:
    def names(**chosen: object) -> list[str]:
        return [each.alias for each, _ in chosen_clusters(CLUSTERS, [DEAD], **chosen)]  # type: ignore[arg-type]

    assert names(problems=True) == ["shop7"]
    assert names(name="DB1:") == ["shop1"]
    assert names(within={"c2"}) == ["shop2"]


def test_only_a_screen_of_clusters_is_shown() -> None:
    found = chosen_clusters([cluster(number) for number in range(100)], [])
    assert len(clusters_lines(found)) == 41
    assert "and 60 more" in text(clusters_lines(found))
    assert len(clusters_lines(found, 0)) == 100


def test_findings_of_a_lost_data_center_are_folded_below_it() -> None:
    lost = pb.LostDataCenter(name="dc1", server_count=302, unreachable_count=300)
    dead = [finding(number, pb.FINDING_KIND_DEAD_PRIMARY, "DeadMaster", "dc1") for number in range(16)]
    assert text(findings_lines([*dead, DEAD], timedelta(), NOW, (), [lost])).startswith(
        """\
CRITICAL data centre dc1 is lost: 300 of 302 servers do not respond
  16  dead-primary  db0:3306, db1:3306, db2:3306 and 13 more
CRITICAL dead-primary db7:3306"""
    )
