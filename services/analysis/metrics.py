"""Prometheus gauges of analysis, computed at each scrape."""

from collections.abc import Iterable
from typing import Final

from opentelemetry.metrics import Meter, Observation

from services.analysis.app import AnalysisApp
from services.shared.runtime.telemetry.providers import add_gauge

PREFIX: Final = "primacy_analysis_"

type Values = Iterable[Observation]


def make_gauges(meter: Meter, app: AnalysisApp) -> None:
    add_gauge(meter, PREFIX + "findings", "Current findings, by orchestrator's failure code.", lambda: _by_code(app))
    add_gauge(
        meter,
        PREFIX + "alarms",
        "Alarms, by severity and kind: findings that are no longer pending, without instances in downtime.",
        lambda: _alarms(app),
    )
    add_gauge(
        meter,
        PREFIX + "evidence_age_seconds",
        "Age of the newest evidence; absent if there is none.",
        lambda: _staleness(app),
    )
    add_gauge(
        meter,
        PREFIX + "unheard",
        "Dependencies that do not respond: other nodes, consensus, its journal and the store.",
        lambda: _one(app.unheard),
    )


def _one(value: float) -> Values:
    return [Observation(value)]


def _by_code(app: AnalysisApp) -> Values:
    return [Observation(count, {"code": code}) for code, count in sorted(app.count_findings().items())]


def _alarms(app: AnalysisApp) -> Values:
    counts = sorted(app.count_alarms().items())
    return [Observation(count, {"severity": severity, "kind": kind}) for (severity, kind), count in counts]


def _staleness(app: AnalysisApp) -> Values:
    age = app.staleness()
    return [] if age is None else [Observation(age.total_seconds())]
