"""What the default durability costs a commit, against the alternatives: `make bench NAME=commits [RUNS=10]`.

For each flavour there are three clusters of three servers: primacy without a policy, primacy with `async`, and Group
Replication or Galera. The same inserts run on them in turn, from 1 and from 16 clients.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.report import progress, report
from benchmarks.systems import GALERA, GROUP_REPLICATION, System, running
from lab import Flavor, LabInstance
from lab.eventually import eventually

BENCH: Final = "commits"
_CLIENT_COUNTS: Final = (1, 16)
_RUN_S: Final = 1.0
_ROW_IDS: Final = itertools.count(1)


async def main() -> None:
    for flavor, alternative in ((Flavor.MYSQL, GROUP_REPLICATION), (Flavor.MARIADB, GALERA)):
        progress(f"starting three clusters of {flavor.value}")
        systems = (
            System("primacy, async", flavor, nodes=1, is_tuned=True),
            System("primacy", flavor, nodes=1),
            alternative,
        )
        async with AsyncExitStack() as stack:
            clusters = {system.name: (await stack.enter_async_context(running(system))).servers for system in systems}
            figures = defaultdict[tuple[str, int, str], list[float]](list)
            runs = range(int(os.environ.get("RUNS") or "10"))
            for _, clients, (name, servers) in itertools.product(runs, _CLIENT_COUNTS, clusters.items()):
                times_s = await asyncio.to_thread(_time_commits, servers[0], clients)
                figures["commit_ms", clients, name].append(statistics.median(times_s) * 1e3)
                figures["commits_per_s", clients, name].append(len(times_s) / _RUN_S)
                # Else the replicas would take the processor from the next cluster.
                await eventually(partial(_have_all_rows, servers), within=60)
        for (metric, clients, name), values in sorted(figures.items()):
            report(BENCH, "insert", metric, values, flavor=flavor.value, clients=clients, system=name)


async def _have_all_rows(servers: Sequence[LabInstance]) -> bool:
    newest = [await server.query("SELECT MAX(id) FROM app.writes") for server in servers]
    return all(rows == newest[0] for rows in newest)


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
