"""Figures as JSON lines on standard output; progress on standard error."""

import json
import math
import sys
from collections.abc import Sequence
from typing import Final

EXIT_TARGET_MISSED: Final = 3
"""The exit code of a benchmark whose figures are complete, and show a failure of primacy. They are still published."""


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of values, at least one; `share` 0.5 is the median."""
    ordered = sorted(values)
    return ordered[max(math.ceil(share * len(ordered)) - 1, 0)]


def report(bench: str, mode: str, metric: str, values: Sequence[float], **facts: object) -> None:
    """Print one metric: count, minimum, median, 99th percentile and maximum; nothing when there are no values."""
    if not values:
        return
    figures = {
        "n": len(values),
        "min": round(min(values), 3),
        "p50": round(percentile(values, 0.5), 3),
        "p99": round(percentile(values, 0.99), 3),
        "max": round(max(values), 3),
    }
    _print({"bench": bench, "mode": mode, "metric": metric, **facts, **figures})


def report_value(bench: str, mode: str, metric: str, value: float, **facts: object) -> None:
    """Print one metric that has one figure only."""
    _print({"bench": bench, "mode": mode, "metric": metric, **facts, "value": round(value, 3)})


def report_missing(bench: str, mode: str, metric: str, reason: str, **facts: object) -> None:
    """Print a metric that could not be measured, with the reason."""
    _print({"bench": bench, "mode": mode, "metric": metric, **facts, "value": None, "reason": reason})


def progress(text: str) -> None:
    """Say how far it is."""
    sys.stderr.write(text + "\n")
    sys.stderr.flush()


def table(*rows: Sequence[str]) -> None:
    """Show figures to people, in columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        progress("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def _print(line: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()
