"""What the default durability costs a commit, against the alternatives: `make bench NAME=commits [RUNS=10]`.

For each flavour there are three clusters of three servers: primacy without a policy, primacy with `async`, and Group
Replication or Galera. The same inserts run on them in turn, from 1 and from 16 clients.

`MODE=stock` measures a MariaDB pair with the distribution's options instead, on a disk: without primacy, with the
default durability, and with its semi-sync alone.
"""

import asyncio
import itertools
import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.report import progress, report
from benchmarks.systems import GALERA, GROUP_REPLICATION, System, running
from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import suite_of
from lab.nodes.outcome import await_protection

BENCH: Final = "commits"
_CLIENT_COUNTS: Final = (1, 16)
_RUN_S: Final = 1.0
_ON_DISK: Final = Path("build/bench").resolve()
"""The usual directory of the lab is in memory, where a flush costs nothing."""
_ROW_IDS: Final = itertools.count(1)


async def main() -> None:
    runs = range(int(os.environ.get("RUNS") or "10"))
    if os.environ.get("MODE") == "stock":
        await _measure_stock_mariadb(runs)
        return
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
            for _, clients, (name, servers) in itertools.product(runs, _CLIENT_COUNTS, clusters.items()):
                times_s = await asyncio.to_thread(_time_commits, servers[0], clients)
                figures["commit_ms", clients, name].append(statistics.median(times_s) * 1e3)
                figures["commits_per_s", clients, name].append(len(times_s) / _RUN_S)
                # Else the replicas would take the processor from the next cluster.
                await eventually(partial(_have_all_rows, servers), within=60)
        for (metric, clients, name), values in sorted(figures.items()):
            report(BENCH, "insert", metric, values, flavor=flavor.value, clients=clients, system=name)


async def _measure_stock_mariadb(runs: range) -> None:
    figures = defaultdict[tuple[str, int, str], list[float]](list)

    async def measure(name: str) -> None:
        for clients in _CLIENT_COUNTS:
            times_s = await asyncio.to_thread(_time_commits, fleet.primary, clients)
            figures["commit_ms", clients, name].append(statistics.median(times_s) * 1e3)
            figures["commits_per_s", clients, name].append(len(times_s) / _RUN_S)
            await eventually(partial(_have_all_rows, tuple(fleet)), within=60)

    async with Lab(_ON_DISK) as lab:
        fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=("--sync-binlog=0", "--binlog-format=MIXED"))
        for _ in runs:
            await measure("unmanaged")
        with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
            async with suite_of(fleet, Path(directory)) as suite:
                await suite.settled(fleet)
                await await_protection(suite)
        for _, (name, sync_binlog) in itertools.product(runs, (("primacy", 1), ("primacy, without the flush", 0))):
            for server in fleet:  # The node has ended, so it reverts nothing.
                await server.execute(f"SET GLOBAL sync_binlog = {sync_binlog}")
            await measure(name)
    for (metric, clients, name), values in sorted(figures.items()):
        report(BENCH, "stock", metric, values, flavor=Flavor.MARIADB.value, clients=clients, system=name)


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
