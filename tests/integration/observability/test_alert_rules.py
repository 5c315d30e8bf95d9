"""The alert rules of Prometheus fire for what they are about, and for nothing else: checked by Prometheus' own tool."""

import json
import re
from pathlib import Path
from typing import Final

import pytest

from lab.nodes.forked import REPOSITORY
from tests.support.alert_rules import DASHBOARDS, RULES, Case, alerts, check_alerts, promtool

SHOP: Final = 'cluster="shop",cluster_id="c1"'


def node(name: str, *, leads: bool = False, group: int = 0, shop: int = 0, explained: bool = False) -> dict[str, str]:
    return {
        f'primacy_recovery_leader{{instance="{name}"}}': str(int(leads)),
        f'primacy_recovery_group_verdict{{instance="{name}"}}': str(group),
        f'primacy_recovery_cluster_verdict{{{SHOP},instance="{name}"}}': str(shop),
        **({f'primacy_recovery_cluster_explained{{{SHOP},instance="{name}"}}': "1"} if explained else {}),
    }


CUT_OFF: Final = node("n3", group=4, shop=3, explained=True)
CASES: Final[dict[str, Case]] = {
    "healthy": (node("n1", leads=True) | node("n2"), []),
    "pending": (node("n1", leads=True, group=1, shop=1), []),
    "dead primary": (node("n1", leads=True, shop=4) | node("n2", shop=4), [("PrimacyClusterCritical", "shop")]),
    "unknown": (node("n1", leads=True, shop=2), [("PrimacyClusterUnhealthy", "shop")]),
    "node cut off": (node("n1", leads=True, group=3) | node("n3", group=4, shop=4), [("PrimacyGroupUnhealthy", "")]),
    "two outages": (
        node("n1", leads=True, group=3, shop=3) | CUT_OFF,
        [("PrimacyGroupUnhealthy", ""), ("PrimacyClusterUnhealthy", "shop")],
    ),
    "degraded": (
        node("n1", leads=True) | {f'primacy_recovery_degraded_seconds{{{SHOP},instance="n1"}}': "1000"},
        [("PrimacyClusterDegraded", "shop")],
    ),
    "no quorum": (CUT_OFF, [("PrimacyGroupCritical", "")]),
    "no quorum on two nodes": (CUT_OFF | node("n1", group=4, shop=3, explained=True), [("PrimacyGroupCritical", "")]),
    "no node": ({"up": "0"}, [("PrimacyNoVerdict", "")]),
}


def test_one_outage_raises_one_alert(tmp_path: Path) -> None:
    promtool("check", "rules", str(RULES))
    check_alerts(tmp_path, list(CASES.values()))


def test_labels_of_the_targets_change_no_alert(tmp_path: Path) -> None:
    def labelled(series: str) -> str:
        return re.sub(r'instance="(\w+)"', r'instance="\1",job="primacy",site="site-\1",pod="pod-\1"', series)

    cases = [({labelled(name): value for name, value in series.items()}, firing) for series, firing in CASES.values()]
    check_alerts(tmp_path, cases)


def test_leader_of_one_job_does_not_speak_for_the_group_of_another(tmp_path: Path) -> None:
    jobs = {"eu": node("n1", leads=True), "us": CUT_OFF}
    series = {name.replace("{", f'{{job="{job}",'): value for job in jobs for name, value in jobs[job].items()}
    check_alerts(tmp_path, [(series, [("PrimacyGroupCritical", "")])])


@pytest.mark.parametrize("file", sorted(DASHBOARDS.glob("*.json")), ids=lambda file: file.stem)
def test_dashboard_reads_the_data_source_that_its_viewer_selects(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    assert set(re.findall(r'"datasource": \{[^}]*"uid": "([^"]*)"', text)) == {"${datasource}"}
    variable = json.loads(text)["templating"]["list"][0]
    assert (variable["name"], variable["type"], variable["query"]) == ("datasource", "datasource", "prometheus")


def test_alert_names_cluster_and_cause_and_links_to_their_pages(tmp_path: Path) -> None:
    series, firing = CASES["dead primary"]
    cause = {f'primacy_recovery_cluster_condition{{{SHOP},condition="Writable",reason="dead-primary"}}': "4"}
    alert = {
        "exp_labels": {"cluster": "shop", "cluster_id": "c1", "severity": "critical"},
        "exp_annotations": {
            "summary": "Writes to cluster shop are refused or lost, or may be.",
            "description": "Writable: dead-primary. ",
            "console_url": "https://node1/#/cluster/c1",
            "runbook_url": "https://wiki/how-to/alerts.md#primacyclustercritical",
        },
    }
    check_alerts(
        tmp_path,
        [({**series, **cause}, firing)],
        external_labels={"primacy_console": "https://node1", "primacy_docs": "https://wiki"},
        alert_rule_test=[{"eval_time": "5m", "alertname": "PrimacyClusterCritical", "exp_alerts": [alert]}],
    )


@pytest.mark.parametrize("name", alerts())
def test_each_alert_has_a_page_that_says_what_to_do(name: str) -> None:
    assert alerts()[name]["annotations"]["runbook_url"].endswith(f"/alerts.md#{name.lower()}")
    assert f"\n## {name}\n" in (REPOSITORY / "docs/how-to/alerts.md").read_text(encoding="utf-8")
