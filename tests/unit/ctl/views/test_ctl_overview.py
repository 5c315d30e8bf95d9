"""The report, the preflight of a fleet, and the times that they take as options."""

from datetime import UTC, datetime, timedelta

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import report_pb2 as pb

from services.ctl.arguments import parse_period
from services.ctl.failure import CtlError
from services.ctl.text import plain
from services.ctl.views.overview import report_lines
from services.ctl.views.plan import fleet_preflight_lines

NOW, DAY = datetime(2026, 1, 31, tzinfo=UTC), timedelta(days=1)
NEW = pb.ClusterReport(name="new", unobserved=30 * DAY)
SHOP = pb.ClusterReport(
    name="shop",
    failover_count=1,
    without_writes=timedelta(seconds=0.84),
    one_copy=timedelta(),
    unprotected=timedelta(hours=2),
    unobserved=DAY,
    lossy_recovery_ids=["0b8e4d3a-1"],
    max_lost_transactions=3,
)


def shown(**facts):
    period = pb.Period(begin_time=NOW - 30 * DAY, end_time=NOW)
    return "\n".join(map(plain, report_lines(pb.GetReportResponse(period=period, clusters=[NEW, SHOP], **facts))))


def test_report_shows_no_zero_for_a_time_that_was_not_observed():
    assert shown(gaps=[pb.Period(begin_time=NOW - DAY, end_time=NOW)]).splitlines() == [
        "2026-01-01 00:00:00Z to 2026-01-31 00:00:00Z",
        "CLUSTER  FAILOVERS  SWITCHOVERS  NO WRITES  LOST  ONE COPY  UNPROTECTED  UNOBSERVED",
        "new      0          0            ?          0     ?         ?            30d00h",
        "shop     1          0            0.8 s      <=3   0         2h00m        24h00m",
        "possible losses",
        "  shop: `primacy history 0b8e4d3a`",
        "not observed by any node",
        "  2026-01-30 00:00:00Z to 2026-01-31 00:00:00Z (24h00m)",
    ]


def test_counts_of_a_pruned_journal_are_lower_bounds():
    text = " ".join(shown(journal_begin_time=NOW - DAY, silent_nodes=["node2"]).split())
    for part in ("new 0+ 0+ ? 0+", "shop 1+ 0+ 0.8 s unknown", "begins at 2026-01-30", "No response from node2"):
        assert part in text


def test_preflight_of_a_fleet_has_a_finding_once_with_all_its_clusters():
    names = [f"c{number}" for number in range(1000)]
    report = analysis_pb2.PreflightResponse()
    for name in names:
        report.advice.add(check="sync-binlog", problem=f"is {len(name)}", cluster=name, instance=f"{name}:1")
    text = " ".join(map(plain, fleet_preflight_lines(report)))
    assert text.count("sync-binlog") == 1
    assert set(text.replace(",", "").split()) >= set(names)


@pytest.mark.parametrize("since", ["2026-01-31T00:00Z", "2026-01-31 00:00:00Z", "2026-01-31T01:00+01:00"])
def test_period_takes_times_and_ages(since):
    begin, end = parse_period(since, "1h")
    assert begin == NOW
    assert end < datetime.now(UTC) - timedelta(minutes=59)


@pytest.mark.parametrize("period", [("31.1.2026", ""), ("1h", "2h"), ("2999-01-01", ""), ("", "99999999d")])
def test_mistaken_period_is_refused(period):
    with pytest.raises(CtlError):
        parse_period(*period)


def test_empty_report_names_the_labels_that_no_cluster_has() -> None:
    lines = report_lines(pb.GetReportResponse(), ["team=pay", "tier=1"])
    assert plain(lines[1]) == "no cluster has the labels team=pay,tier=1"
