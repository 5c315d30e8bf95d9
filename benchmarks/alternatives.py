"""Write outages of primacy beside Group Replication and Galera, as root: `make bench NAME=alternatives [RUNS=10]`.

Each run starts three servers with their defaults; primacy has no policy. One application writes to the first server,
which is then killed, or whose packets are all dropped. The outage lasts until another server acknowledges a write. The
systems take turns, and those that wait for a timeout get every third run. Before primacy's primary vanishes, three
network outages of 1.5 s must cause no failover.

`MODE` is `kill` or `vanish`, and `CELLS` a regular expression for the names of the systems. `NAME=commits` compares the
cost of a commit.
"""

import asyncio
import itertools
import os
import re
import time
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

from benchmarks.application import Application, Connection
from benchmarks.phases import phases_of
from benchmarks.report import percentile, progress, report, report_value, table
from benchmarks.systems import GALERA, GROUP_REPLICATION, TUNED_GROUP_REPLICATION, System, running
from lab import Flavor, LabInstance
from lab.nodes.outcome import ended_recovery, recovery_of
from lab.nodes.suite import Suite

BENCH: Final = "alternatives"
_FAULTS: Final = {"kill": LabInstance.kill, "vanish": LabInstance.vanish}
_SYSTEMS: Final = (
    System("primacy, MySQL", Flavor.MYSQL, nodes=3),
    System("primacy, MySQL, one node", Flavor.MYSQL, nodes=1),
    System("primacy, MariaDB", Flavor.MARIADB, nodes=3),
    GROUP_REPLICATION,
    TUNED_GROUP_REPLICATION,
    GALERA,
)
_BLIP_COUNT: Final = 3
_BLIP_S: Final = 1.5
_AFTER_BLIP_S: Final = 3.0
"""TCP retransmits after 1.4 s and 3 s, so connections stay silent for twice as long as the network."""


@dataclass
class Figures:
    """What the runs of one system with one fault gave."""

    outages_ms: list[float] = field(default_factory=list)
    phases_ms: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    lost_count: int = 0
    blip_count: int = 0


async def main() -> None:
    faults = [fault for fault in _FAULTS if (os.environ.get("MODE") or fault) == fault]
    systems = [system for system in _SYSTEMS if re.search(os.environ.get("CELLS", ""), system.name)]
    if not (faults and systems):
        raise SystemExit(f"MODE is kill or vanish, and CELLS matches one of: {'; '.join(s.name for s in _SYSTEMS)}")
    measured = {case: Figures() for case in itertools.product(faults, systems)}
    for run, (fault, system) in itertools.product(range(int(os.environ.get("RUNS") or "10")), measured):
        if run % 3 and not (system.nodes and fault == "kill"):
            continue
        await _run(system, fault, figures := measured[fault, system])
        progress(f"{system.name}, {fault}: {figures.outages_ms[-1]:.0f} ms")
    for (fault, system), figures in measured.items():
        report(BENCH, fault, "write_outage_ms", figures.outages_ms, system=system.name)
        for phase, times_ms in figures.phases_ms.items():
            report(BENCH, fault, f"phase_{phase}_ms", times_ms, system=system.name)
        report_value(BENCH, fault, "lost_acknowledged_writes", figures.lost_count, system=system.name)
        if figures.blip_count:
            report_value(BENCH, fault, "blips_without_failover", figures.blip_count, system=system.name)
    rows = (
        [system.name, *(f"{percentile(measured[fault, system].outages_ms, 0.5):.0f}" for fault in faults)]
        for system in systems
    )
    table(["median write outage, ms", *faults], *rows)


async def _run(system: System, fault: str, figures: Figures) -> None:
    async with running(system) as started:
        primary, suite = started.servers[0], started.suite
        with closing(Application(started.servers, _log_in, itertools.count(1))) as application:
            await asyncio.to_thread(application.write_to, primary)
            for _ in range(_BLIP_COUNT if suite and fault == "vanish" else 0):
                assert suite is not None
                await _blip(suite, primary, application)
                figures.blip_count += 1
            start_time = time.time()
            _FAULTS[fault](primary)
            if fault == "vanish":
                start_time = time.time()  # The packet filter takes a moment to start.
            successor, end_time = await asyncio.to_thread(application.await_successor, primary)
        figures.outages_ms.append((end_time - start_time) * 1e3)
        rows = await successor.query("SELECT id FROM app.writes")
        figures.lost_count += len(application.acknowledged - {row["id"] for row in rows})
        for phase, elapsed_ms in phases_of(await ended_recovery(suite, primary), start_time).items() if suite else ():
            figures.phases_ms[phase].append(elapsed_ms)


async def _blip(suite: Suite, primary: LabInstance, application: Application[LabInstance]) -> None:
    """Cut the primary off for a moment while the application writes; exit if that causes a failover."""
    writes = asyncio.create_task(asyncio.to_thread(application.write_to, primary, _BLIP_S + _AFTER_BLIP_S))
    primary.vanish()
    await asyncio.sleep(_BLIP_S)
    primary.reappear()
    await asyncio.wait([writes])
    if await recovery_of(await suite.leader(), primary):
        raise SystemExit(f"a network outage of {_BLIP_S} s has caused a failover\n{suite.logs()}")
    writes.result()


def _log_in(server: LabInstance) -> Connection:
    return server.connect(account=server.credentials.app, timeout_s=120)


if __name__ == "__main__":
    asyncio.run(main())
