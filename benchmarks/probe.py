"""What watching many servers costs: `RUNS=5 ENDPOINTS=1000 SHARE=0.2 SECONDS=30 python -m benchmarks.probe`.

A few real servers respond at many endpoints (see `addressed_fleet`); discovery's prober, poller, topology and store run
in this process, without its gRPC server. `MODE` is a list of what to measure, all by default:

- `poll`: all endpoints at the default poll: CPU per probe, memory per 1,000, staleness of every endpoint each second.
- `hung`: the same with `SHARE` of the endpoints hung (one of five servers is stopped): staleness of the healthy ones.
- `rate`: 2,000 probes per second are due: how many there are, and what one costs then.
- `burst`: four servers: from kill -9 of a primary to the suspicion, and from that to complete evidence.
- `watch`: as many instances as values, `WATCHERS` streams in another process: from a change to its arrival at the last.
"""

import asyncio
import gc
import os
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from benchmarks.addressed_fleet import AddressedFleet, AddressedProber
from benchmarks.report import progress, report, report_value
from benchmarks.watchers import measure_watchers
from lab import Fleet, Lab
from lab.eventually import eventually
from services.discovery.app import DiscoveryApp
from services.discovery.core.model import StoredTopology
from services.discovery.settings import DiscoverySettings
from services.discovery.store import SqlStore, StoreWriter
from services.shared.runtime.system import RealSystem
from services.shared.topology.key import InstanceKey

BENCH: Final = "probe"
MODES: Final = ("poll", "hung", "rate", "burst", "watch")
FIVE: Final = "p -> r1 r2 r3 r4"
FOUR: Final = "p -> r1 r2 r3"


@dataclass
class Watching:
    """Discovery at work.

    Attributes:
        app: Its use cases.
        prober: What reads the servers.
    """

    app: DiscoveryApp
    prober: AddressedProber

    @property
    def probes(self) -> int:
        """Probes that have ended."""
        return sum(self.prober.probes.values())

    @property
    def cpu_s(self) -> float:
        """CPU time of this process."""
        return time.process_time() - self.prober.disguise_s

    def ages_s(self, keys: frozenset[InstanceKey], clock: RealSystem) -> list[float]:
        """Return how old the last good reading of each endpoint is."""
        now = clock.utc_now()
        seen = (one.reading.last_seen_time for one in self.app.instances() if one.key in keys)
        return [(now - time_).total_seconds() for time_ in seen if time_ is not None]


@asynccontextmanager
async def watching(fleet: Fleet, settings: DiscoverySettings, clock: RealSystem) -> AsyncIterator[Watching]:
    """Watch endpoints until the block ends; begins when all have been read once."""
    account = fleet.credentials.reader
    connection = replace(settings.probe_connection(), user=account.user, password=account.password)
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        store = SqlStore.open(f"sqlite:///{Path(directory)}/discovery.db")
        writer = StoreWriter(store, timedelta(seconds=3))
        writer.start()
        app = DiscoveryApp(settings, clock, writer, StoredTopology())
        prober = AddressedProber(connection, settings.pool_sizes, clock, app.on_signal)
        prober.probes = {}
        running = asyncio.create_task(app.run(prober))
        try:
            await asyncio.wait_for(app.wait_ready(), 120)
            yield Watching(app, prober)
        finally:
            running.cancel()
            await asyncio.wait((running,))
            await prober.close()
            await asyncio.to_thread(writer.close)
            store.close()


async def measure_poll(lab: Lab, endpoints: int, seconds: float, share: float) -> None:
    """Measure the default poll, and with a share hung when `share` is more than none."""
    mode = "hung" if share else "poll"
    fleet = await AddressedFleet.deploy(lab, FIVE, endpoints)
    clock = RealSystem()
    names = [instance.name for instance in fleet.fleet]
    keys = {name: frozenset(fleet.keys(name)) for name in names}
    everything = frozenset().union(*keys.values())
    before_mb = resident_mb()
    async with watching(fleet.fleet, DiscoverySettings(seeds=tuple(map(str, everything))), clock) as watched:
        hung: frozenset[InstanceKey] = frozenset()
        if share:
            hung = keys["r4"]
            fleet.fleet["r4"].stop()
        try:
            await asyncio.sleep(10)  # Connections are new, bursts go on: not what a poll costs.
            healthy, facts = everything - hung, {"endpoints": len(everything), "hung": len(hung)}
            progress(f"{mode}: measuring {facts} for {seconds:.0f} s")
            ages: list[float] = []
            cpu_s, probes, began = watched.cpu_s, watched.probes, time.monotonic()
            while time.monotonic() - began < seconds:
                await asyncio.sleep(1)
                ages += watched.ages_s(healthy, clock)
            cpu_s, probes, took = (
                watched.cpu_s - cpu_s,
                watched.probes - probes,
                time.monotonic() - began,
            )
            report(BENCH, mode, "staleness_ms", [age * 1000 for age in ages], **facts)
            report_value(BENCH, mode, "cpu_ms_per_probe", cpu_s * 1000 / probes, **facts)
            report_value(BENCH, mode, "probes_per_s", probes / took, **facts)
            gc.collect()
            grown = (resident_mb() - before_mb) * 1000 / len(everything)
            report_value(BENCH, mode, "memory_mb_per_1000", grown, **facts)
        finally:
            if share:
                fleet.fleet["r4"].resume()


async def measure_rate(lab: Lab, endpoints: int, seconds: float) -> None:
    """Measure how many probes per second there can be."""
    fleet = await AddressedFleet.deploy(lab, FIVE, endpoints)
    keys = [key for instance in fleet.fleet for key in fleet.keys(instance.name)]
    poll = timedelta(seconds=len(keys) / 2000)
    fast = DiscoverySettings(seeds=tuple(map(str, keys)), poll=poll, primary_poll=poll)
    async with watching(fleet.fleet, fast, RealSystem()) as watched:
        await asyncio.sleep(5)
        progress(f"rate: measuring {len(keys)} endpoints for {seconds:.0f} s")
        cpu_s, probes, began = watched.cpu_s, watched.probes, time.monotonic()
        await asyncio.sleep(seconds)
        cpu_s, probes, took = watched.cpu_s - cpu_s, watched.probes - probes, time.monotonic() - began
    report_value(BENCH, "rate", "probes_per_s", probes / took, endpoints=len(keys))
    report_value(BENCH, "rate", "cpu_ms_per_probe", cpu_s * 1000 / probes, endpoints=len(keys))


async def measure_burst(lab: Lab, runs: int) -> None:
    """Measure from the death of a primary to complete evidence."""
    killed_ms: list[float] = []
    noticed: list[float] = []
    evidence: list[float] = []
    fleet = await lab.deploy(FOUR)
    clock = RealSystem()
    primary = InstanceKey.parse(fleet["p"].endpoint)
    keys = tuple(InstanceKey.parse(instance.endpoint) for instance in fleet)
    for run in range(runs):
        async with watching(fleet, DiscoverySettings(seeds=tuple(map(str, keys))), clock) as watched:
            progress(f"burst: run {run + 1} of {runs}")
            closed = await _closing_of(primary, clock)
            await asyncio.sleep(1)
            killed = clock.utc_now()
            fleet["p"].kill()

            def complete(app: DiscoveryApp = watched.app, since: datetime = killed) -> bool:
                suspicion = app.instance(primary).suspicion
                ended = suspicion is not None and suspicion.complete_time is not None
                return ended and suspicion is not None and suspicion.begin_time >= since

            await eventually(complete, within=10)
            suspicion = watched.app.instance(primary).suspicion
            assert suspicion is not None
            assert suspicion.complete_time is not None
            killed_ms.append((suspicion.begin_time - killed).total_seconds() * 1000)
            noticed.append((suspicion.begin_time - await closed).total_seconds() * 1000)
            evidence.append((suspicion.complete_time - suspicion.begin_time).total_seconds() * 1000)
        await fleet["p"].restart()
        await fleet.caught_up()
    report(BENCH, "burst", "kill_to_suspicion_ms", killed_ms)
    report(BENCH, "burst", "closed_to_suspicion_ms", noticed)
    report(BENCH, "burst", "suspicion_to_evidence_ms", evidence)


async def _closing_of(key: InstanceKey, clock: RealSystem) -> asyncio.Task[datetime]:
    """Open a connection that says nothing; return what ends when the kernel has closed it, which takes it a while."""
    reader, writer = await asyncio.open_connection(key.host, key.port)

    async def end() -> datetime:
        with suppress(ConnectionError):
            while await reader.read(4096):
                pass
        writer.close()
        return clock.utc_now()

    return asyncio.create_task(end())


def resident_mb() -> float:
    """Return the resident memory of this process."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


async def main() -> None:
    """Run the benchmark as the environment asks."""
    asked = os.environ.get("MODE", "all").split(",")
    modes = [mode for mode in MODES if mode in asked or not set(asked) & set(MODES)]
    endpoints, seconds = int(os.environ.get("ENDPOINTS", "1000")), float(os.environ.get("SECONDS", "30"))
    share, runs = float(os.environ.get("SHARE", "0.2")), int(os.environ.get("RUNS", "5"))
    for mode in modes:
        if mode == "watch":
            await measure_watchers(BENCH, endpoints, int(os.environ.get("WATCHERS", "100")), max(runs, 30))
            continue
        async with Lab() as lab:
            if mode == "burst":
                await measure_burst(lab, runs)
            elif mode == "rate":
                await measure_rate(lab, endpoints, seconds)
            else:
                await measure_poll(lab, endpoints, seconds, share if mode == "hung" else 0)


if __name__ == "__main__":
    asyncio.run(main())
