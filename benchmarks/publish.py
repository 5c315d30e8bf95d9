"""Runs the benchmarks of `docs/concepts/benchmarks.md`, and writes their figures: `make benchmarks`, as root.

The output of all runs is kept in `results.jsonl`, from which `make docs` generates the page. Nothing is written unless
every benchmark of this checkout succeeds. `RUNS` is the number of failovers per case, and `FULL=1` adds the benchmarks
that take long; without it, the tables of availability and reads are kept. `SECTIONS=fleet,node` measures only those
sections, and keeps all other figures.
"""

import json
import os
import platform
import sys
import time
from datetime import UTC, datetime
from typing import Final

import psutil

from benchmarks.checkouts import commit_of, measured
from benchmarks.report import progress
from docs.reference.benchmarks import (
    DETAILS_PAGE,
    PAGE,
    README,
    RESULTS,
    benchmarks_page,
    measurements_page,
    with_current_figures,
)

type _Benchmark = tuple[str, str, dict[str, str]]
"""The section of the page, the module of the benchmark, and its variables."""

_FLEET: Final = {"MODE": "early,cost,kill", "REST": "60", "SECONDS": "20"}
_QUICK: Final[tuple[_Benchmark, ...]] = (
    ("alternatives", "alternatives", {}),
    ("commits", "commits", {}),
    ("outages", "outages", {}),
    ("round_trips", "round_trips", {}),
    ("node", "node", {"SECONDS": "10"}),
    ("idle", "idle", {"SECONDS": "10"}),
    *(("fleet", "fleet", {"INSTANCES": size, **_FLEET}) for size in ("1000", "10000")),
)
_LONG: Final[tuple[_Benchmark, ...]] = (("availability", "availability", {}), ("reads", "reads", {}))
"""They run only on request. Otherwise their figures are kept."""
_FULL: Final[tuple[_Benchmark, ...]] = (
    *_QUICK[:5],
    ("idle", "idle", {"SECONDS": "60"}),
    *(("fleet", "fleet", {"INSTANCES": size, **_FLEET}) for size in ("1000", "3000", "10000")),
    ("agent", "failover", {"PROFILE": "large", "AGENT": "1"}),
    *(("paths", "failover", {"MODE": mode}) for mode in ("client", "haproxy", "forwarder", "leader")),
    ("planned", "planned", {}),
    ("planned", "planned", {"BUSY": "1"}),
    *_LONG,
)
_SEPARATE: Final = ("alternatives", "commits", "outages", "node", "idle", "fleet", "availability", "reads")
"""The sections that can be measured without the others."""
_SELECTING: Final = (
    "SEED",
    "CELLS",
    "NODES",
    "TIMEOUT_S",
    "MODE",
    "PROFILE",
    "FLAVOR",
    "AGENT",
    "DURABILITY",
    "RTT_MS",
    "INSTANCES",
    "BEFORE",
    "BUSY",
)
"""Variables of the caller that would select something other than the page states."""


def main() -> None:
    """Run the benchmarks; exit with the name of the first that fails."""
    is_full = os.environ.get("FULL") == "1"
    machine = {
        "section": "machine",
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": commit_of("HEAD"),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "python": platform.python_version(),
        "busy_percent": round(psutil.cpu_percent(interval=1)),
    }
    inherited = {name: value for name, value in os.environ.items() if name not in _SELECTING}
    chosen = [section for section in os.environ.get("SECTIONS", "").split(",") if section]
    if not set(chosen) <= set(_SEPARATE):
        raise SystemExit(f"SECTIONS may name only {', '.join(_SEPARATE)}")
    earlier = [json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()]
    lines = [machine]
    if chosen:
        lines = [line for line in earlier if line.get("of", line["section"]) not in chosen]
        lines += (machine | {"of": section} for section in chosen)
    elif not is_full:
        runs = {line.get("of"): line for line in earlier if line["section"] == "machine"}
        for kept, _, _ in _LONG:
            table = [line for line in earlier if line["section"] == kept]
            lines += (runs.get(kept, runs[None]) | {"of": kept}, *table) if table else ()
    requested = _LONG if chosen else ()
    for section, module, variables in _FULL if is_full else (*_QUICK, *requested):
        if chosen and section not in chosen:
            continue
        start_s = time.monotonic()
        figures = measured(module, inherited | variables)
        lines += ({"section": section, **line} for line in figures)
        progress(f"{section}: {time.monotonic() - start_s:.0f} s")
    RESULTS.write_text("".join(f"{json.dumps(line)}\n" for line in lines), encoding="utf-8")
    DETAILS_PAGE.write_text(measurements_page(), encoding="utf-8")
    README.write_text(with_current_figures(README.read_text(encoding="utf-8")), encoding="utf-8")
    PAGE.write_text(page := benchmarks_page(), encoding="utf-8")
    sys.stdout.write(page)


if __name__ == "__main__":
    main()
