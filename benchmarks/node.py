"""What nodes cost on one machine, as `primacy up` runs them: `RUNS=3 SECONDS=10 python -m benchmarks.node`.

One node, and then three, watch a semi-synchronous primary with two replicas; `NODES=3` selects one size.
`BEFORE=commit` measures the nodes of that commit too, which run beside those of this checkout. The figures cover all
processes of `primacy up`, itself included.

| metric | meaning |
|---|---|
| `start_to_healthy_s` | from the start of the command, with empty stores, until each node's verdict is "healthy" |
| `start_cpu_s` | the processor time until then |
| `idle_percent_of_a_core` | processor time for each node while nothing happens, over `SECONDS` |
| `idle_pss_mb` | proportional set size for each node |
| `pss_mb_after_N_failovers` | the same after each tenth failover |
| `pss_mb_after_N_switchovers` | the same during `SWITCHOVERS` switchovers without a pause; by default there are none |
| `write_outage_ms` | from `kill -9` of the primary until another server acknowledges a write |
| `stated_outage_ms` | what primacy has recorded for the same failovers |
| `failover_cpu_ms` | processor time of all nodes during the write outage; `follower_cpu_ms` is that of the followers |

There are `RUNS` failovers for each `DURABILITY`, by default with no policy. The killed primary rejoins.
With `CORES=0.5`, as root, the nodes and servers share a quota of that many cores from ten seconds before each failover.

Memory grows fastest until the journal has its 1,000 recoveries. `NODES=1 RUNS=0 SWITCHOVERS=2000` goes beyond that.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc
import psutil
import pymysql
from primacy.consensus.v1 import consensus_pb2, registry_pb2
from primacy.recovery.v1 import health_pb2, policy_pb2, recovery_pb2

from benchmarks.checkouts import checkouts
from benchmarks.report import percentile, progress, report, table
from lab import Fleet, Lab, LabInstance, Writer
from lab.busy import cpu_quota
from lab.eventually import eventually
from lab.nodes.registry_items import policy_item
from lab.nodes.suite import SuiteNode, free_base_port
from lab.process import ServerProcess
from services.ctl.up.layout import PORT_STEP, SuiteOptions, nodes_of
from services.shared.registry.items import FLEET
from services.shared.registry.policy import Durability

BENCH: Final = "node"
_PATIENCE_S: Final = 120
_SETTLE_S: Final = 3.0
"""Lets the work after a start or a rejoin end."""
_POLL_S: Final = 0.1
_WARM_WRITES: Final = 100
_MEMORY_EVERY: Final = 10
_MEMORY_SAMPLES: Final = 16
_STARVED_S: Final = 10.0

_Figures = defaultdict[tuple[str, str], list[float]]
"""Values by metric and durability; the durability is empty where it does not apply."""


@dataclass(frozen=True, slots=True)
class _Nodes:
    """The nodes of one `primacy up`."""

    process: psutil.Process
    nodes: Sequence[SuiteNode]

    def pids(self) -> list[int]:
        return [self.process.pid, *(child.pid for child in self.process.children(recursive=True))]

    def pss_mb(self) -> float:
        return float(sum(psutil.Process(pid).memory_full_info().pss for pid in self.pids())) / 1e6

    def pids_of(self, node: SuiteNode) -> list[int]:
        ports = range(node.node.base_port, node.node.base_port + PORT_STEP)
        return [
            child.pid
            for child in self.process.children()
            if any(one.status == psutil.CONN_LISTEN and one.laddr.port in ports for one in child.net_connections())
        ]

    async def healthy(self) -> None:
        async def are_healthy() -> bool:
            await asyncio.sleep(_POLL_S)  # Each call costs the nodes processor time.
            for node in self.nodes:
                health = (await node.health()).fleet
                assert health.verdict == health_pb2.VERDICT_HEALTHY, health.summary
            return True

        await eventually(are_healthy, within=_PATIENCE_S, retry_on=grpc.aio.AioRpcError)

    async def followers(self) -> list[SuiteNode]:
        return [node for node in self.nodes if (await node.status()).role != consensus_pb2.ROLE_LEADER]

    async def set_durability(self, durability: str) -> None:
        """Set a durability unless it is `default`, and turn the circuit breaker off."""
        registry = self.nodes[0].registry
        if durability != "default":
            policy = policy_item(FLEET, durability=Durability[durability.upper().replace("-", "_")])
            request = registry_pb2.SetPolicyRequest(owner="bench", reason="benchmark", policy=policy)
            request.update_mask.paths.append("*")
            await registry.SetPolicy(request, timeout=10)
        brake = registry_pb2.SetSettingRequest(owner="bench", reason="benchmark", name="brake.recoveries", value="0")
        await registry.SetSetting(brake, timeout=10)


async def main() -> None:
    """Run the benchmark as the environment asks."""
    columns: dict[str, _Figures] = {}
    counts = map(int, (os.environ.get("NODES") or "1,3").split(","))
    for count in counts:
        progress(f"nodes: {count}")
        compared = await asyncio.to_thread(checkouts, os.environ.get("BEFORE", ""))
        for code, figures in (await _measure(count, compared)).items():
            columns[f"{count} {code}"] = figures
            for (metric, durability), values in figures.items():
                report(BENCH, "up", metric, values, nodes=count, code=code, durability=durability)
    rows = (
        [*key, *(f"{percentile(column[key], 0.5):.1f}" if key in column else "" for column in columns.values())]
        for key in dict.fromkeys(itertools.chain(*columns.values()))
    )
    table(["median", "nodes:", *columns], *rows)


async def _measure(count: int, codes: Mapping[str, Path]) -> dict[str, _Figures]:
    """Return the figures of each checkout. Their failovers alternate: a machine's speed can halve within minutes."""
    figures: dict[str, _Figures] = {code: defaultdict(list) for code in codes}
    async with contextlib.AsyncExitStack() as stack:
        suites = {code: await _started(stack, count, checkout, figures[code]) for code, checkout in codes.items()}
        failover_counts = Counter[str]()
        primaries = {code: fleet.primary for code, (_, fleet) in suites.items()}
        for durability in (os.environ.get("DURABILITY") or "default").split(","):
            for nodes, _ in suites.values():
                await nodes.set_durability(durability)
            for code, (nodes, fleet) in [*suites.items()] * int(os.environ.get("RUNS") or "3"):
                await _complete(nodes, fleet, primaries[code], is_strict=durability.startswith(("default", "strict")))
                async with _starved(nodes, fleet):
                    primaries[code], metrics = await _fail_over(nodes, fleet, primaries[code])
                failover_counts[code] += 1
                if failover_counts[code] % _MEMORY_EVERY == 0:
                    figures[code][f"pss_mb_after_{failover_counts[code]}_failovers", ""].append(nodes.pss_mb() / count)
                progress(
                    f"{code}, {durability}: " + ", ".join(f"{name} {value:.0f}" for name, value in metrics.items())
                )
                for metric, value in metrics.items():
                    figures[code][metric, durability].append(value)
        for code, (nodes, fleet) in suites.items():
            async for metric, pss_mb in _switch_over_repeatedly(nodes, fleet, primaries[code]):
                figures[code][metric, ""].append(pss_mb / count)
                progress(f"{code}: {metric} {pss_mb / count:.0f}")
    return figures


async def _started(
    stack: contextlib.AsyncExitStack, count: int, checkout: Path, figures: _Figures
) -> tuple[_Nodes, Fleet]:
    """Start servers and their nodes, and add the figures of the start and of the time at rest."""
    fleet = await (await stack.enter_async_context(Lab())).deploy("p -> r1 r2", semi_sync=True)
    start_s = time.monotonic()
    nodes = await stack.enter_async_context(_up(fleet, count, checkout))
    await nodes.healthy()
    figures["start_to_healthy_s", ""].append(time.monotonic() - start_s)
    figures["start_cpu_s", ""].append(sum(_cpu_s(nodes.pids()).values()))
    for metric, value in (await _idle(nodes)).items():
        figures[metric, ""].append(value / count)
    return nodes, fleet


@contextlib.asynccontextmanager
async def _up(fleet: Fleet, count: int, checkout: Path) -> AsyncIterator[_Nodes]:
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as name:
        directory, account, reader = Path(name), fleet.credentials.management, fleet.credentials.reader
        options = SuiteOptions(directory / "data", count, free_base_port(count))
        command = (
            *("env", "PRIMACY_CONSENSUS_ALLOW_VOLATILE_STORE=true", str(checkout / ".venv/bin/primacy"), "up"),
            *(f"--nodes={count}", f"--data={options.data}", f"--base-port={options.base_port}"),
            *(f"--mysql-user={account.user}", f"--mysql-password-file={account.password_file(directory)}"),
            *(f"--reader-user={reader.user}", f"--reader-password-file={reader.password_file(directory)}"),
            *(f"--seed={fleet.primary.endpoint}", "--policy=act"),
        )
        process = ServerProcess(command, directory=directory)
        nodes = [SuiteNode(str(address), address, {}) for address in nodes_of(options)]
        try:
            yield _Nodes(psutil.Process(process.pid), nodes)
        except AssertionError:
            progress((directory / "output.log").read_text(encoding="utf-8"))
            raise
        finally:
            for node in nodes:
                await node.close()
            process.signal(signal.SIGTERM)
            await asyncio.to_thread(process.wait, _PATIENCE_S)


@contextlib.asynccontextmanager
async def _starved(nodes: _Nodes, fleet: Fleet) -> AsyncIterator[None]:
    """Limit the nodes and their servers to `CORES`, if that is set."""
    if not (cores := os.environ.get("CORES")):
        yield
        return
    with cpu_quota([*nodes.pids(), *(server.pid for server in fleet)], float(cores)):
        await asyncio.sleep(_STARVED_S)
        yield


async def _idle(nodes: _Nodes) -> dict[str, float]:
    await asyncio.sleep(_SETTLE_S)
    pids, seconds = nodes.pids(), float(os.environ.get("SECONDS") or "10")
    before = _cpu_s(pids)
    await asyncio.sleep(seconds)
    return {
        "idle_percent_of_a_core": sum(_cpu_s_since(before).values()) / seconds * 100,
        "idle_pss_mb": nodes.pss_mb(),
    }


async def _complete(nodes: _Nodes, fleet: Fleet, primary: LabInstance, *, is_strict: bool) -> None:
    """Start the server that was killed, and wait until the cluster is healthy and has its durability."""
    for server in fleet:
        await server.start("--super-read-only=ON")

    async def is_complete() -> bool:
        waits_for_ever = int(await primary.variable("rpl_semi_sync_source_timeout")) > _PATIENCE_S * 1000
        return waits_for_ever == is_strict and await primary.status("Rpl_semi_sync_source_clients") == "2"

    await eventually(is_complete, within=_PATIENCE_S, retry_on=pymysql.OperationalError)
    end_of_cooldown = policy_pb2.AcknowledgeRequest(owner="bench", reason="benchmark", all=True)
    await nodes.nodes[0].recovery.Acknowledge(end_of_cooldown, timeout=10)
    await nodes.healthy()
    await asyncio.sleep(_SETTLE_S / 2)


async def _fail_over(nodes: _Nodes, fleet: Fleet, primary: LabInstance) -> tuple[LabInstance, dict[str, float]]:
    """Kill the primary between two writes, so that it can rejoin; return its successor, and the metrics."""
    pids, of_followers = nodes.pids(), [pid for node in await nodes.followers() for pid in nodes.pids_of(node)]
    others = [server for server in fleet if server is not primary]
    first_id = int((await primary.query("SELECT COALESCE(MAX(id), 0) + 1 AS id FROM app.writes"))[0]["id"])
    with Writer(others, first_id=first_id + 10**6, answer_timeout_s=_PATIENCE_S) as after:
        with Writer([primary], first_id=first_id) as earlier:
            await eventually(lambda: earlier.count >= _WARM_WRITES, within=_PATIENCE_S)
        before, kill_time, kill_ns = _cpu_s(pids), time.time(), primary.kill()
        async with asyncio.timeout(_PATIENCE_S):
            while not after.count:  # noqa: ASYNC110  The writer is a thread.
                await asyncio.sleep(0.002)
        used_s = _cpu_s_since(before)
    failover = await eventually(lambda: _ended_failover(nodes.nodes[0], kill_time), within=_PATIENCE_S)
    await primary.shutdown()
    metrics = {
        "write_outage_ms": (after.acknowledged[0].time_ns - kill_ns) / 1e6,
        "stated_outage_ms": failover.outage.ToNanoseconds() / 1e6,
        "failover_cpu_ms": sum(used_s.values()) * 1e3,
        "follower_cpu_ms": sum(used_s[pid] for pid in of_followers) * 1e3,
    }
    if not failover.HasField("outage"):
        del metrics["stated_outage_ms"]
    return next(server for server in others if server.endpoint == after.endpoint), metrics


async def _switch_over_repeatedly(
    nodes: _Nodes, fleet: Fleet, primary: LabInstance
) -> AsyncIterator[tuple[str, float]]:
    """Let two servers take turns as the primary `SWITCHOVERS` times; yield the memory of the nodes now and then."""
    if not (total := int(os.environ.get("SWITCHOVERS") or "0")):
        return
    await nodes.set_durability("async")  # It takes a second to end the wait of a semi-synchronous primary.
    for server in fleet:
        await server.start("--super-read-only=ON")
    await nodes.healthy()
    target = next(server for server in fleet if server is not primary)
    for number in range(1, total + 1):
        await _switch_over(nodes.nodes[0], target)
        primary, target = target, primary
        if number % max(1, total // _MEMORY_SAMPLES) == 0:
            yield f"pss_mb_after_{number}_switchovers", nodes.pss_mb()


async def _switch_over(node: SuiteNode, target: LabInstance) -> None:
    request = recovery_pb2.StartSwitchoverRequest(cluster=target.endpoint, successor=target.endpoint, owner="bench")
    started = await eventually(
        lambda: node.recovery.StartSwitchover(request, timeout=_PATIENCE_S),
        within=_PATIENCE_S,
        retry_on=grpc.aio.AioRpcError,
    )
    recovery = started.recovery
    while not recovery.HasField("end_time"):
        await asyncio.sleep(_POLL_S / 2)
        query = recovery_pb2.GetRecoveryRequest(recovery_id=recovery.recovery_id)
        recovery = (await node.recovery.GetRecovery(query, timeout=_PATIENCE_S)).recovery
    assert recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED, recovery.error


async def _ended_failover(node: SuiteNode, since_time: float) -> recovery_pb2.Recovery:
    await asyncio.sleep(_POLL_S)
    failovers = [
        recovery
        for recovery in await node.recoveries()
        if recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY and recovery.HasField("end_time")
        if recovery.start_time.ToNanoseconds() / 1e9 > since_time
    ]
    assert failovers, "no failover has ended"
    return failovers[0]


def _cpu_s(pids: Iterable[int]) -> dict[int, float]:
    """Return the processor time of processes from their clocks (clock_getcpuclockid(3)); proc(5) has only ticks."""
    return {pid: time.clock_gettime(~pid << 3 | 2) for pid in pids}


def _cpu_s_since(before: Mapping[int, float]) -> dict[int, float]:
    return {pid: seconds - before[pid] for pid, seconds in _cpu_s(before).items()}


if __name__ == "__main__":
    asyncio.run(main())
