"""What arithmetic on large GTID sets costs: `RUNS=50 INTERVALS=10000 python -m benchmarks.gtid`.

Two sets of so many intervals each, of one server, the second a transaction later, so that every interval overlaps one
of the other and is cut. MySQL's sets and MariaDB's share the arithmetic; MySQL's are measured.
"""

import os
import time
from collections.abc import Callable
from typing import Final

from benchmarks.report import report
from services.shared.topology.gtid import MysqlGtidSet

BENCH: Final = "gtid"
UUID: Final = "3e11fa47-71ca-11e1-9e33-c80aa9429562"


def text(intervals: int, first: int) -> str:
    """Return a set of intervals of two transactions with a gap of two after each."""
    spans = (f"{number}-{number + 1}" for number in range(first, first + 4 * intervals, 4))
    return f"{UUID}:" + ":".join(spans)


def main() -> None:
    """Run the benchmark as the environment asks."""
    runs, intervals = int(os.environ.get("RUNS", "10")), int(os.environ.get("INTERVALS", "10000"))
    mine, theirs = text(intervals, 1), text(intervals, 2)
    left, right = MysqlGtidSet.parse(mine), MysqlGtidSet.parse(theirs)
    measured: dict[str, Callable[[], object]] = {
        "parse": lambda: MysqlGtidSet.parse(mine),
        "format": lambda: str(left),
        "union": lambda: left | right,
        "subtract": lambda: left - right,
        "intersect": lambda: left & right,
        "contains": lambda: left.contains(right),
    }
    for name, work in measured.items():
        took: list[float] = []
        for _ in range(runs):
            began = time.perf_counter()
            work()
            took.append((time.perf_counter() - began) * 1000)
        report(BENCH, "mysql", f"{name}_ms", took, intervals=intervals)


if __name__ == "__main__":
    main()
