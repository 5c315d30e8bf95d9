"""Bad days of three data centres: `python -m benchmarks.sites`, as root; `FLAVOR=mysql|mariadb` selects one flavour.

Each site has a node, a server with stock replication timers, and an application behind an HAProxy: see
`docs/contributing/simulator.md`. Under strict durability a further application connects to the primary directly. Policy
allows automatic rebuilds and has no block period, so one cluster goes through all cases.

| metric | meaning |
|---|---|
| `lost_acknowledged_writes` | rows that are missing on the primary afterwards |
| `two_writers_ms` | how long after a new primary's first acknowledgement the old one acknowledged new or lost writes |
| `needless_failovers` | promotions because of a blip |
| `write_outage_ms` | longest time without an acknowledged write that was kept |
| `protected_again_s` | from the end of the fault until all servers replicate and the verdict is "healthy" |

After these cases, or alone with `MODE=agent`, an asynchronous primary is killed while its replicas are 3 s behind: once
without agents, and `RUNS` times with them. `virtual_ip_ms` is the time from the promotion until the new primary accepts
a connection at the virtual IP, and `rebuilds` shows whether the old primary could simply rejoin.

`MODE=blips RUNS=5` only cuts off the site of a strict primary, for 1 s and for 2 s. `TIMEOUT_S` sets the timeout.
With `BUSY=1`, 8 endless loops per core run meanwhile.

`MODE=endurance RUNS=50` injects so many random faults into a strict cluster, which no operator touches. It ends with 1
if a write is lost, if two servers acknowledge, or if the checksums of the servers differ.
"""

import asyncio
import contextlib
import itertools
import math
import os
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Final

from primacy.recovery.v1 import health_pb2, recovery_pb2

from benchmarks.report import percentile, progress, report, report_value, table
from lab import Flavor
from lab.busy import busy_machine
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, SQL_ERRORS, Layout, OptionFile, Server, Sites, deploy, subnet
from lab.sites.application import LOCAL_PROXY
from lab.sites.network import VIRTUAL_IPS
from lab.sites.node import Api, NodeUnavailable
from lab.sites.virtual_ip import first_connection_time, promotion_time

BENCH: Final = "sites"
_UNMANAGED: Final = "unmanaged"
_STRICT: Final = "strict-cross-site"
_CASES: Final = {
    _UNMANAGED: ("vanish", "hang"),
    "async": ("cut_30s",),
    "semi-sync": ("cut_30s",),
    _STRICT: ("cut_30s", "blip_1s", "blip_2s", "vanish", "hang", "kill"),
}
_DURATIONS_S: Final = {"cut_30s": 30, "blip_1s": 1, "blip_2s": 2}
"""Other faults last until applications write to another server."""
_BEHIND_S: Final = 3
_PATIENCE_S: Final = 180


async def main() -> int:
    """Run the benchmark as the environment asks; return the exit code."""
    is_correct, mode = True, os.environ.get("MODE")
    rows = [["mysqld dies, replicas are behind", "", "lost writes", "rebuilds", "virtual IP moves"]]
    for flavor in [Flavor(os.environ["FLAVOR"])] if os.environ.get("FLAVOR") else Flavor:
        if mode == "endurance":
            async with _installed(flavor) as sites:
                is_correct &= await _endure(sites, int(os.environ.get("RUNS", "50")))
            continue
        if mode == "blips":
            blips, is_busy = ("blip_1s", "blip_2s") * int(os.environ.get("RUNS", "5")), os.environ.get("BUSY") == "1"
            async with _installed(flavor) as sites:
                with busy_machine(2 * _PATIENCE_S * len(blips)) if is_busy else contextlib.nullcontext():
                    await _run_cases(sites, {_STRICT: blips})
            continue
        if mode != "agent":
            async with _installed(flavor) as sites:
                await _run_cases(sites, _CASES)
        async with _installed(flavor, virtual_ips=True) as sites:
            rows += [await _run_agent_case(sites, count) for count in (0, int(os.environ.get("RUNS", "10")))]
    if len(rows) > 1:
        table(*rows)
    return int(not is_correct)


@contextlib.asynccontextmanager
async def _installed(flavor: Flavor, *, virtual_ips: bool = False) -> AsyncIterator[Sites]:
    progress(f"installing three sites with {flavor.value}")
    layout = Layout(
        BENCH,
        flavor=flavor,
        option_file=OptionFile.ALL_READ_ONLY,
        stock_channels=True,
        virtual_ips=virtual_ips,
        fleet_policy=ASYNCHRONOUS,
    )
    async with deploy(layout) as sites:
        await sites.require("setting set brake.recoveries 0 --reason benchmark")
        await _set_policy(sites, "--block-period 1s --stall-timeout 8s --rebuild-automatically")
        if timeout_s := os.environ.get("TIMEOUT_S"):
            await _set_policy(sites, f"--failure-timeout {timeout_s}s")
        yield sites


async def _run_agent_case(sites: Sites, runs_with_agents: int) -> list[str]:
    """Return a row of the table; with 0, one run is made without agents."""
    await sites.run_agents(sites.servers if runs_with_agents else ())
    runs = [await _kill_ahead(sites, has_agents=bool(runs_with_agents)) for _ in range(runs_with_agents or 1)]
    figures = {metric: [run[metric] for run in runs] for metric in runs[0]}
    for metric, values in figures.items():
        report(BENCH, "agent", metric, values, agent=bool(runs_with_agents), flavor=sites.layout.flavor.value)
    moves_ms = figures.get("virtual_ip_ms")
    return [
        sites.layout.flavor.value,
        f"with agents, {len(runs)} runs" if runs_with_agents else "without agents",
        *(f"{sum(figures[metric]):.0f}" for metric in ("lost_acknowledged_writes", "rebuilds")),
        f"after {percentile(moves_ms, 0.5):.0f} ms (longest: {max(moves_ms):.0f})" if moves_ms else "needs a hook",
    ]


async def _kill_ahead(sites: Sites, *, has_agents: bool) -> dict[str, float]:
    sites.direct.address = LOCAL_PROXY
    await _await_protection(sites)
    primary, start_time = await sites.primary(), time.time()
    for replica in sites.servers:
        if replica is not primary:
            await replica.sql("STOP REPLICA IO_THREAD")
    await asyncio.sleep(_BEHIND_S)
    await primary.kill()
    moved_time = 0.0
    if has_agents:
        moved_time = await asyncio.to_thread(first_connection_time, sites.direct.host, VIRTUAL_IPS[0], 60)
    await _await(sites, lambda: sites.ledger.writes[-1].server != primary.endpoint)
    await primary.start()
    await _await_protection(sites, accepts_loss=not has_agents)
    written = {write.row for write in sites.ledger.since(start_time)}
    recoveries = [one for one in await sites.call(Api.recoveries) if one.start_time.ToNanoseconds() / 1e9 > start_time]
    metrics: dict[str, float] = {
        "lost_acknowledged_writes": len(written - await (await sites.primary()).rows()),
        "rebuilds": sum(recovery.kind == recovery_pb2.RECOVERY_KIND_REBUILD for recovery in recoveries),
    }
    if moved_time:
        (failover,) = (recovery for recovery in recoveries if recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY)
        metrics["virtual_ip_ms"] = (moved_time - promotion_time(failover)) * 1000
        metrics["rescue_ms"] = sum(
            phase.elapsed.ToNanoseconds() / 1e6 for phase in failover.phases if phase.phase == "rescue"
        )
    progress(f"kill {primary}: " + ", ".join(f"{name} {value:.0f}" for name, value in metrics.items()))
    return metrics


async def _run_cases(sites: Sites, by_durability: Mapping[str, Sequence[str]]) -> None:
    for durability, cases in by_durability.items():
        if durability != _UNMANAGED:
            await _set_policy(sites, f"--durability {durability}")
        for case in cases:
            for metric, value in (await _measure(sites, case, is_strict=durability == _STRICT)).items():
                report_value(
                    BENCH, "cases", metric, value, case=case, durability=durability, flavor=sites.layout.flavor.value
                )


async def _endure(sites: Sites, fault_count: int) -> bool:
    await _set_policy(sites, f"--durability {_STRICT}")
    cases = random.Random(0).choices(("kill", "cut", "freeze_disk"), (2, 1, 1), k=fault_count)
    runs = [await _measure(sites, case, is_strict=True) for case in cases]
    facts = {"case": "endurance", "durability": _STRICT, "flavor": sites.layout.flavor.value}
    for metric in runs[0]:
        report(BENCH, "endurance", metric, [run[metric] for run in runs], **facts)

    async def have_equal_checksums() -> bool:
        return len({(await server.sql("CHECKSUM TABLE app.writes"))[0]["Checksum"] for server in sites.servers}) == 1

    primary = await sites.primary()
    async with primary.session("LOCK TABLES app.writes READ"):
        await eventually(have_equal_checksums, within=30)
        lost = {write.row for write in sites.ledger.writes} - await primary.rows()
    report_value(BENCH, "endurance", "acknowledged_writes", len(sites.ledger.writes), lost=len(lost), **facts)
    return not lost and not any(run["two_writers_ms"] for run in runs)


async def _measure(sites: Sites, case: str, *, is_strict: bool) -> dict[str, float]:
    """Inject one fault into a healthy cluster, wait until it has healed, and return the metrics."""
    primary = await sites.primary()
    sites.direct.address = primary.host.address if is_strict else LOCAL_PROXY
    start_time = time.time()
    await _await_protection(sites)
    async with _fault(sites, case, primary):
        if case in _DURATIONS_S:
            await asyncio.sleep(_DURATIONS_S[case])
        else:
            await _await(sites, lambda: sites.ledger.writes[-1].server != primary.endpoint)
    end_time = time.time()
    await _await_protection(sites, accepts_loss=not is_strict)
    healing_s, writes, successor = time.time() - end_time, sites.ledger.since(start_time), await sites.primary()
    rows = await successor.rows()
    kept_times = sorted(write.acknowledge_time for write in writes if write.row in rows and write.routed)
    first_new = min((write.acknowledge_time for write in writes if write.server != primary.endpoint), default=math.inf)
    # A cut can delay a response. If the new primary has that row, it was replicated before the promotion.
    rivals = (write for write in writes if write.row not in rows or write.send_time > first_new)
    last_old = max((write.acknowledge_time for write in rivals if write.server == primary.endpoint), default=0)
    metrics = {
        "lost_acknowledged_writes": sum(write.row not in rows for write in writes),
        "two_writers_ms": max(last_old - first_new, 0) * 1000,
        "needless_failovers": int(case.startswith("blip") and successor is not primary),
        "write_outage_ms": max(later - earlier for earlier, later in itertools.pairwise(kept_times)) * 1000,
        "protected_again_s": healing_s,
    }
    progress(f"{case} {primary}: " + ", ".join(f"{name} {value:.0f}" for name, value in metrics.items()))
    return metrics


@contextlib.asynccontextmanager
async def _fault(sites: Sites, case: str, primary: Server) -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as undo:
        match case:
            case "kill":
                undo.push_async_callback(primary.start)
                await primary.kill()
            case "hang":
                undo.callback(primary.signal, signal.SIGCONT)
                primary.signal(signal.SIGSTOP)
            case "freeze_disk":
                undo.enter_context(primary.disk.frozen())
            case "vanish":
                undo.enter_context(sites.network.cut_off(primary.host.address))
            case _:
                undo.enter_context(sites.network.cut_off(subnet(primary.site)))
        yield


async def _await_protection(sites: Sites, *, accepts_loss: bool = False) -> None:
    """Wait until a new write is on all servers and the verdict is "healthy"; only a person can accept lost writes."""
    since = time.time()

    async def is_protected() -> bool:
        health = await sites.call(Api.health)
        if accepts_loss and health.verdict == health_pb2.VERDICT_CRITICAL:
            await sites.command("acknowledge --all --reason exported")
        await sites.call(Api.require_health)
        primary = await sites.primary()
        rows = {write.row for write in sites.ledger.since(since) if write.routed and write.server == primary.endpoint}
        return all([rows & await server.rows() for server in sites.servers])

    await _await(sites, is_protected)


async def _await(sites: Sites, condition: Callable[[], object]) -> None:
    """Wait for a condition; if it does not come true, show what primacy reports, and keep the logs."""
    try:
        await eventually(condition, within=_PATIENCE_S, retry_on=(NodeUnavailable, *SQL_ERRORS))
    except AssertionError:
        progress(f"logs: {sites.copy_logs(BENCH)}")
        newest, *_ = await sites.call(Api.recoveries)
        for line in ("status --full", f"topology {CLUSTER}", f"history {newest.recovery_id}"):
            progress((await sites.command(line)).out)
        raise


async def _set_policy(sites: Sites, options: str) -> None:
    await sites.require(f"policy set {CLUSTER} {options} --reason benchmark")


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
