"""The alert rules and dashboards, and a real Prometheus and its tool to test them."""

import asyncio
import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode
from urllib.request import urlopen

import yaml

from lab.nodes.forked import REPOSITORY
from lab.packages import loaded
from lab.stores import PROMETHEUS, StoreKind, StoreServer, find_program

RULES: Final = REPOSITORY / "compose" / "observability" / "alerts.yaml"
DASHBOARDS: Final = REPOSITORY / "compose" / "observability" / "grafana" / "dashboards"


Case = tuple[Mapping[str, str], Sequence[tuple[str, str]]]
"""Series with their values, and all alerts that fire: the name of the rule, and the cluster or nothing."""


def promtool(*arguments: str, stdin: str = "") -> None:
    """Run the tool.

    Raises:
        AssertionError: It failed; the text is its output.
    """
    root = find_program(PROMETHEUS)
    command = [*loaded(root, Path("usr/bin/promtool")), *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@cache
def alerts() -> dict[str, dict[str, Any]]:
    """Return the rules by name."""
    rules = yaml.safe_load(RULES.read_text(encoding="utf-8"))
    return {rule["alert"]: rule for group in rules["groups"] for rule in group["rules"] if "alert" in rule}


def series_of(scrape: str, instance: str) -> dict[str, str]:
    """Return the values in a text of `/metrics` by series, with the label that Prometheus adds."""
    found = re.findall(r"^(primacy_\w+)(?:\{(.*)\})? (\S+)$", scrape, re.MULTILINE)
    return {f'{name}{{{labels + "," if labels else ""}instance="{instance}"}}': value for name, labels, value in found}


def check_alerts(directory: Path, cases: Sequence[Case], **more: Any) -> None:
    """Assert which alerts fire after series had the same values for 90 minutes; `more` is added to each test."""
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": f"{value}x100"} for name, value in series.items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname, cluster) (ALERTS{alertstate="firing"})',
                    "eval_time": "90m",
                    "exp_samples": [{"labels": _labels(*alert), "value": 1} for alert in firing],
                }
            ],
            **more,
        }
        for series, firing in cases
    ]
    file = directory / "rules_test.yaml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    promtool("test", "rules", str(file))


def _labels(name: str, cluster: str) -> str:
    return f'{{alertname="{name}",cluster="{cluster}"}}' if cluster else f'{{alertname="{name}"}}'


def panel_queries() -> dict[str, str]:
    """Return the queries of all dashboards, by names of dashboard and panel."""
    return {
        f"{dashboard['title']}: {panel['title']}": target["expr"].replace("$cluster", ".+")
        for dashboard in (json.loads(each.read_text(encoding="utf-8")) for each in DASHBOARDS.glob("*.json"))
        for panel in dashboard["panels"]
        for target in panel["targets"]
    }


class Prometheus(StoreServer):
    """A real Prometheus with our rules, which reads metrics each second; an async context manager."""

    def __init__(self, parent: Path, targets: Sequence[str]) -> None:
        """Keep its files below a folder, and read these addresses."""
        job = {"job_name": "primacy", "static_configs": [{"targets": list(targets)}]}
        often = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        self._configuration = {"global": often, "rule_files": [str(RULES)], "scrape_configs": [job]}
        super().__init__(StoreKind("http", PROMETHEUS, 1, self._command), parent)

    def _command(self, root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
        file = data / "prometheus.yml"
        file.write_text(json.dumps(self._configuration), encoding="utf-8")
        return (
            *loaded(root, Path("usr/bin/prometheus")),
            f"--config.file={file}",
            f"--storage.tsdb.path={data / 'tsdb'}",
            f"--web.listen-address=127.0.0.1:{ports[0]}",
        )

    async def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the present series of an expression."""
        url = f"{self.address}/api/v1/query?{urlencode({'query': expression})}"

        def ask() -> Any:
            with urlopen(url, timeout=5) as response:
                return json.load(response)

        found: list[dict[str, Any]] = (await asyncio.to_thread(ask))["data"]["result"]
        return found


def metrics_in_use() -> set[str]:
    """Return the names of all metrics in alert rules and dashboards."""
    text = " ".join(each.read_text(encoding="utf-8") for each in (RULES, *DASHBOARDS.glob("*.json")))
    return {re.sub(r"_(bucket|count)$", "", name) for name in re.findall(r"primacy_[a-z]+_[a-z_]+", text)}
