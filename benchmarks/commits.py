"""What the default durability costs a commit, against `async`: `make bench NAME=commits [RUNS=10]`.

For each flavour there are two clusters of three servers, each with one node: one has no policy, the other `async`. The
same inserts run on both in turn, from 1 and from 16 clients.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.report import progress, report
from lab import Flavor, Fleet, Lab, LabInstance
from lab.accounts import rebuild_grants
from lab.eventually import eventually
from lab.nodes.outcome import is_strict_in_force
from lab.nodes.suite import Suite

BENCH: Final = "commits"
_CLIENT_COUNTS: Final = (1, 16)
_RUN_S: Final = 1.0
_ROW_IDS: Final = itertools.count(1)


async def main() -> None:
    for flavor in Flavor:
        progress(f"starting two clusters of {flavor.value}")
        async with AsyncExitStack() as stack:
            fleets = {name: await _start(stack, flavor, name) for name in ("async", "default")}
            figures = defaultdict[tuple[str, int, str], list[float]](list)
            runs = range(int(os.environ.get("RUNS") or "10"))
            for _, clients, (name, fleet) in itertools.product(runs, _CLIENT_COUNTS, fleets.items()):
                times_s = await asyncio.to_thread(_time_commits, fleet.primary, clients)
                figures["commit_ms", clients, name].append(statistics.median(times_s) * 1e3)
                figures["commits_per_s", clients, name].append(len(times_s) / _RUN_S)
                await fleet.caught_up()  # Else the replicas would take the processor from the other cluster.
        for (metric, clients, name), values in sorted(figures.items()):
            report(BENCH, "insert", metric, values, flavor=flavor.value, clients=clients, durability=name)


async def _start(stack: AsyncExitStack, flavor: Flavor, durability: str) -> Fleet:
    fleet = await (await stack.enter_async_context(Lab())).deploy("p -> r1 r2", flavor=flavor)
    if flavor is Flavor.MYSQL:
        await fleet.primary.execute(*rebuild_grants(fleet.credentials))
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-bench-")))
    suite = await stack.enter_async_context(Suite(fleet, directory, nodes=1, asynchronous=durability == "async"))
    await suite.settled(fleet)
    if durability == "default":
        await eventually(partial(is_strict_in_force, suite.node(1)), within=60, message=suite.logs)
    return fleet


def _time_commits(primary: LabInstance, client_count: int) -> list[float]:
    """Return the duration of each insert that so many clients complete in one run."""

    def write(_: int) -> list[float]:
        times_s = []
        with primary.connect(account=primary.credentials.app) as connection:
            end_s = time.perf_counter() + _RUN_S
            while (start_s := time.perf_counter()) < end_s:
                connection.query(f"INSERT INTO app.writes (id) VALUES ({next(_ROW_IDS)})")
                times_s.append(time.perf_counter() - start_s)
        return times_s

    with ThreadPoolExecutor(client_count) as clients:
        return list(itertools.chain.from_iterable(clients.map(write, range(client_count))))


if __name__ == "__main__":
    asyncio.run(main())
