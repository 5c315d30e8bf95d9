"""Write outages in three sites, as root: `RTT_MS=0,20 DURABILITY=semi-sync,strict python -m benchmarks.failover`.

Each site has a node with TLS, as the installation page describes it, and a server with stock replication timers. Every
packet between two sites is delayed by half of `RTT_MS`. The application and the leading node are in the site of the
primary, so that each of their statements to a replica crosses sites. One cluster goes through all cases: the failed
primary returns, and the next fault waits until the cluster is healthy.

The fault follows an acknowledged write at once. The outage lasts until another server acknowledges one. The application
has a connection to each server, as a pool or a proxy does.

`MODE` is `kill` or `vanish`, `TIMEOUT_S` the failure timeout. `python -m benchmarks.outages` measures the cases of the
benchmarks page.
"""

import asyncio
import contextlib
import itertools
import math
import os
import signal
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Final

from primacy.recovery.v1 import recovery_pb2

from benchmarks.application import Application, Connection
from benchmarks.phases import phases_of
from benchmarks.report import percentile, progress, report, report_value, table
from lab import Flavor
from lab.eventually import eventually
from lab.sites import CLUSTER, SITES, SQL_ERRORS, Layout, OptionFile, Server, Sites, deploy
from lab.sites.network import Host, address
from lab.sites.node import Api, NodeUnavailable
from lab.sites.server import connect

BENCH: Final = "failover"
FAULTS: Final = ("kill", "vanish")
DEFAULT_TIMEOUT_S: Final = 6
_STRICT_TIMEOUT_S: Final = 2.5
_PATIENCE_S: Final = 120


@dataclass(frozen=True, slots=True)
class Case:
    """A fault of the primary, and the conditions under which it happens."""

    fault: str = "kill"
    durability: str = "default"
    rtt_ms: int = 0
    timeout_s: float = _STRICT_TIMEOUT_S

    @property
    def policy(self) -> str:
        """The options of `primacy policy set`; empty = no policy."""
        options = [] if self.durability == "default" else [f"--durability {self.durability} --rebuild-automatically"]
        if self.timeout_s != _default_timeout_s(self.durability):
            options.append(f"--failure-timeout {self.timeout_s:g}s")
        return " ".join(options)

    def __str__(self) -> str:
        fault = "kill -9" if self.fault == "kill" else f"host vanishes, failure timeout {self.timeout_s:g} s"
        return f"{fault}, {self.durability}" + (f", sites {self.rtt_ms} ms apart" if self.rtt_ms else "")


@dataclass
class Figures:
    """What the runs of one case gave."""

    outages_ms: list[float] = field(default_factory=list)
    phases_ms: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    lost_count: int = 0


def cases_of_environment() -> dict[Case, int]:
    """Return each case that the variables select, with its number of runs."""
    fault, timeout_s = os.environ.get("MODE") or "kill", float(os.environ.get("TIMEOUT_S") or 0)
    if fault not in FAULTS:
        raise SystemExit(f"with RTT_MS, MODE={fault} is none of {', '.join(FAULTS)}")
    durabilities = (os.environ.get("DURABILITY") or "default").split(",")
    delays_ms = map(int, (os.environ.get("RTT_MS") or "0").split(","))
    cases = (
        Case(fault, name, rtt_ms, timeout_s or _default_timeout_s(name))
        for name, rtt_ms in itertools.product(durabilities, delays_ms)
    )
    return dict.fromkeys(cases, int(os.environ.get("RUNS") or "10"))


def _default_timeout_s(durability: str) -> float:
    return _STRICT_TIMEOUT_S if _is_strict(durability) else DEFAULT_TIMEOUT_S


def _is_strict(durability: str) -> bool:
    return durability.startswith(("default", "strict"))


def published_cases(runs: int) -> dict[Case, int]:
    """Return the cases of the benchmarks page, where `alternatives` has those without distance."""
    return {Case("kill", rtt_ms=20): runs, Case("vanish", rtt_ms=20): math.ceil(runs / 3)}


async def measure(cases: dict[Case, int], flavors: Sequence[Flavor]) -> None:
    """Measure so many runs of each case; end with a table of medians."""
    columns = {flavor.value: await _measure(cases, flavor) for flavor in flavors}
    rows = (
        [str(case), str(runs), *(f"{percentile(column[case].outages_ms, 0.5):.0f}" for column in columns.values())]
        for case, runs in cases.items()
    )
    table(["median write outage, ms", "runs", *columns], *rows)


async def _measure(cases: dict[Case, int], flavor: Flavor) -> dict[Case, Figures]:
    progress(f"installing three sites: {flavor.value}")
    layout = Layout(BENCH, flavor=flavor, option_file=OptionFile.ALL_READ_ONLY, stock_channels=True)
    measured = {case: Figures() for case in cases}
    async with deploy(layout, applications=False) as sites:
        clients = {site: sites.network.add_host(address(site, 2)) for site in SITES}
        facts = {"flavor": flavor.value, "version": await sites.servers[0].variable("version")}
        await sites.require("setting set brake.recoveries 0 --reason benchmark")
        in_force = ""
        for case, figures in measured.items():
            if case.policy != in_force:
                change = f"set {CLUSTER} --replace {case.policy}" if case.policy else f"delete {CLUSTER}"
                await sites.require(f"policy {change} --reason benchmark")
                in_force = case.policy
            for _ in range(cases[case]):
                await _run(sites, case, clients, figures)
                progress(f"{case}: {figures.outages_ms[-1]:.0f} ms")
            conditions = facts | asdict(case)
            report(BENCH, "sites", "write_outage_ms", figures.outages_ms, **conditions)
            for phase, times_ms in figures.phases_ms.items():
                report(BENCH, "sites", f"phase_{phase}_ms", times_ms, **conditions)
            report_value(BENCH, "sites", "lost_acknowledged_writes", figures.lost_count, **conditions)
    return measured


async def _run(sites: Sites, case: Case, clients: dict[str, Host], figures: Figures) -> None:
    for server in sites.servers:
        if not server.running:
            await server.start()
    await sites.require("acknowledge --all --reason benchmark")  # It ends the cooldown.
    await _await(sites, lambda: _is_ready(sites, case))
    primary = await sites.primary()
    if not await sites.nodes[SITES.index(primary.site)].api.leads():
        await sites.require(f"node transfer {primary.site}")
        await _await(sites, lambda: _is_ready(sites, case))

    def log_in(server: Server) -> Connection:
        return connect(clients[primary.site], server.host.address, sites.credentials.app, _PATIENCE_S)

    with contextlib.ExitStack() as undo:
        application = Application(sites.servers, log_in, sites.ledger.row_ids)
        undo.callback(application.close)
        if case.rtt_ms:
            undo.enter_context(sites.network.delayed(case.rtt_ms / 1000))
        await asyncio.to_thread(application.write_to, primary)
        if case.fault == "kill":
            primary.signal(signal.SIGKILL)
        else:
            undo.enter_context(sites.network.cut_off(primary.host.address))
        start_time = time.time()
        successor, end_time = await asyncio.to_thread(application.await_successor, primary)
        failover = await _await(sites, lambda: _ended_failover(sites, start_time))
    figures.outages_ms.append((end_time - start_time) * 1e3)
    figures.lost_count += len(application.acknowledged - await successor.rows())
    for phase, elapsed_ms in phases_of(failover, start_time).items():
        figures.phases_ms[phase].append(elapsed_ms)
    if case.fault == "kill":
        await primary.kill()


async def _is_ready(sites: Sites, case: Case) -> bool:
    """Return whether the cluster is healthy, and its primary waits as the durability requires."""
    await sites.call(Api.require_health)
    primary = await sites.primary()
    side = "master" if primary.mariadb else "source"
    waits_for_ever = int(await primary.variable(f"rpl_semi_sync_{side}_timeout")) > _PATIENCE_S * 1000
    waits = await primary.variable(f"rpl_semi_sync_{side}_enabled") == "1"
    return case.durability == "async" or (waits and waits_for_ever == _is_strict(case.durability))


async def _ended_failover(sites: Sites, since_time: float) -> recovery_pb2.Recovery:
    failovers = [
        recovery
        for recovery in await sites.call(Api.recoveries)
        if recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY and recovery.HasField("end_time")
        if recovery.start_time.ToNanoseconds() / 1e9 > since_time
    ]
    assert failovers, "no failover has ended"
    return failovers[0]


async def _await[T](sites: Sites, condition: Callable[[], Awaitable[T]]) -> T:
    try:
        return await eventually(condition, within=_PATIENCE_S, retry_on=(NodeUnavailable, *SQL_ERRORS))
    except AssertionError:
        progress(f"logs: {sites.copy_logs(BENCH)}\n{(await sites.command('status')).out}")
        raise


if __name__ == "__main__":
    asyncio.run(measure(published_cases(int(os.environ.get("RUNS") or "3")), list(Flavor)))
