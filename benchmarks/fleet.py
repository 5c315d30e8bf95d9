"""A node and a large fleet: `INSTANCES=1000,3000 SECONDS=20 python -m benchmarks.fleet`.

All services run as processes with default settings. The fleet is scripted (see `wire_fleet`): clusters of 3 to 40
servers in four data centres, whose positions move all the time; two clusters are real. For each size:

- from the start of the node until all primaries are in the directory;
- `kill -9` of one real primary as soon as it is published, while others are not: the outage as below, or `null` with
  the reason if that primary was not published in time;
- the processor time of the node in the next `REST` seconds (5); first logins and dry runs go on for minutes;
- then, for `SECONDS`, that of each service, and of the fleet itself, which shares the cores; the age of the readings;
  resident memory;
- the number of metric series, for Prometheus;
- time and lines of `primacy status`, `topology` and `status --full`;
- `kill -9` of the other real primary: from the last write that it acknowledged to the first one that its successor did;
- one data centre vanishes, a quarter of all servers: how long until the primaries that were there are replaced.

`MODE` is a list of what to measure besides the start, all by default: `early`, `cost`, `series`, `commands`, `kill`,
`center`. With `BUSY=1`, 8 endless loops per core run from the start of the node on.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
from primacy.consensus.v1 import primary_pb2
from primacy.discovery.v1 import discovery_pb2

from benchmarks.report import progress, report, report_missing, report_value
from benchmarks.wire_fleet import CENTER_PATTERN, PORT, Tree, layout
from lab import Fleet, Lab
from lab.busy import busy_machine
from lab.eventually import eventually
from lab.nodes.suite import Suite, SuiteNode
from lab.packet_loss import NetworkLoss
from lab.ports import ports_in_a_row
from lab.writer import Writer
from services.ctl.output import all_pages
from services.gateway.metrics import metrics_of

BENCH: Final = "fleet"
MODES: Final = ("early", "cost", "series", "commands", "kill", "center")
_TOPOLOGY: Final = "p -> r1 r2"
_MEASURED: Final = ("discovery", "analysis", "recovery", "consensus")
_NICE: Final = 5
_CALL_S: Final = 20.0
_TOPOLOGY_CALL_S: Final = 60.0
_SAMPLED_CLUSTERS: Final = 100
_SUCCESSOR_WITHIN_S: Final = 60.0
_EARLY_KILL: Final = "early_kill_to_successor_s"
_CENTER: Final = 2
_CENTER_WITHIN_S: Final = 60.0
_COMMANDS: Final = (("status",), ("topology",), ("status", "--full"))


@dataclass
class ScriptedProcess:
    """The process of the scripted fleet."""

    process: subprocess.Popen[str]
    began: float = field(default_factory=time.monotonic)

    @classmethod
    def start(cls, instances: int, fleet: Fleet, cluster_size: int = 0, trees: Sequence[Tree] = ()) -> ScriptedProcess:
        """Start it; it answers like a replica of a real fleet."""
        command = ("nice", "-n", str(_NICE), sys.executable, "-m", "benchmarks.wire_server")
        scripted = cls(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        real, account = fleet["r2"], fleet.credentials.root
        login = {"host": real.host, "port": real.port, "user": account.user, "password": account.password}
        scripted.tell(instances=instances, cluster_size=cluster_size, trees=trees, **login)
        return scripted

    def tell(self, **facts: object) -> dict[str, int]:
        """Send a line; return the answer."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(json.dumps(facts) + "\n")
        self.process.stdin.flush()
        answer: dict[str, int] = json.loads(self.process.stdout.readline())
        return answer

    def close(self) -> None:
        """End it."""
        self.process.kill()
        self.process.communicate()


@dataclass(frozen=True)
class Scene:
    """A node, and what it watches.

    Attributes:
        early: The real cluster whose primary is killed during the start.
        facts: Written into each line of the output.
        metrics: Address of the metrics of each service.
    """

    node: SuiteNode
    suite: Suite
    real: Fleet
    early: Fleet
    scripted: ScriptedProcess
    clusters: Sequence[Sequence[str]]
    facts: Mapping[str, object]
    metrics: Mapping[str, str]

    def value(self, metric: str, value: float, **facts: object) -> None:
        """Print one figure."""
        report_value(BENCH, "node", metric, value, **self.facts, **facts)

    async def primaries(self) -> dict[str, str]:
        """Return the endpoint of each published primary, by cluster."""
        response = await all_pages(
            lambda request: self.node.primary_service.ListPrimaries(request, timeout=_CALL_S),
            primary_pb2.ListPrimariesRequest(),
        )
        return {primary.cluster_id: primary.endpoint for primary in response.primaries}


async def main() -> None:
    """Run the benchmark as the environment asks."""
    asked = (os.environ.get("MODE") or "all").split(",")
    modes = [mode for mode in MODES if mode in asked or "all" in asked]
    for instances in (os.environ.get("INSTANCES") or "1000,3000").split(","):
        await measure(int(instances), float(os.environ.get("SECONDS") or "20"), modes)


async def measure(instances: int, seconds: float, modes: Sequence[str]) -> None:
    """Measure one size."""
    progress(f"{instances} instances: starting")
    async with running_scene(instances) as scene, AsyncExitStack() as stack:
        if os.environ.get("BUSY") == "1":
            stack.enter_context(busy_machine(600))
        if not await measure_start(scene, within_s=max(60.0, instances / 50), with_kill="early" in modes):
            progress("not all primaries were published: going on all the same")
        if "cost" in modes:
            await measure_cost(scene, seconds)
        if "series" in modes:
            await measure_series(scene)
        if "commands" in modes:
            await measure_commands(scene, "quiet")
        if "kill" in modes:
            await measure_kill(scene, scene.real, "kill_to_successor_s")
        if "center" in modes:
            await measure_center(scene)


@asynccontextmanager
async def running_scene(instances: int, cluster_size: int = 0) -> AsyncIterator[Scene]:
    """Start everything; end it when the block ends."""
    clusters = layout(instances, cluster_size)
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        async with Lab() as lab:
            real, early = await lab.deploy(_TOPOLOGY), await lab.deploy(_TOPOLOGY)
            scripted = ScriptedProcess.start(instances, real, cluster_size)
            try:
                seeds = (
                    real.primary.endpoint,
                    early.primary.endpoint,
                    *(f"{cluster[0]}:{PORT}" for cluster in clusters),
                )
                ports = ports_in_a_row(len(_MEASURED))
                metrics = {service: f"127.0.0.1:{ports + number}" for number, service in enumerate(_MEASURED)}
                settings = {f"PRIMACY_{service.upper()}_METRICS_LISTEN": where for service, where in metrics.items()}
                settings["PRIMACY_DISCOVERY_HOST_PATTERN"] = CENTER_PATTERN
                async with Suite(
                    real,
                    Path(directory),
                    nodes=1,
                    asynchronous=True,
                    seeds=seeds,
                    settings=settings,
                    default_timers=True,
                ) as suite:
                    count = sum(map(len, clusters)) + len(real) + len(early)
                    facts = {"instances": count, "clusters": len(clusters) + 2}
                    yield Scene(suite.node(1), suite, real, early, scripted, clusters, facts, metrics)
            finally:
                scripted.close()


async def measure_start(scene: Scene, within_s: float, *, with_kill: bool) -> bool:
    """Measure from the start of the node until all primaries are published; return whether they were."""
    began, count, total = time.monotonic(), 0, len(scene.clusters) + 2
    async with asyncio.TaskGroup() as tasks:
        while count < total and time.monotonic() - began < within_s:
            await asyncio.sleep(max(0.2, total / 1000))  # A long list takes processor time from the node.
            try:
                primaries = await scene.primaries()
            except grpc.aio.AioRpcError:
                continue
            count = len(primaries)
            if with_kill and scene.early.primary.endpoint in primaries.values():
                with_kill = False
                tasks.create_task(measure_kill(scene, scene.early, _EARLY_KILL, published=count))
        scene.value("start_to_all_published_s", time.monotonic() - began, published=count)
    if with_kill:
        reason = f"its primary was not published within {within_s:.0f} s"
        report_missing(BENCH, "node", _EARLY_KILL, reason, **scene.facts, published=count)
    return count == total


async def measure_cost(scene: Scene, seconds: float) -> None:
    """Measure what a fleet costs in which nothing fails."""
    processes = {service.label: process.pid for service, process in scene.node.processes.items()}
    node = set(processes)
    processes["the scripted fleet"] = scene.scripted.process.pid
    rest_s = float(os.environ.get("REST") or "5")
    percents = await _cpu_percents(processes, rest_s)
    scene.value("early_cpu_percent_of_a_core", sum(percents[name] for name in node), seconds=rest_s)
    percents = await _cpu_percents(processes, seconds)
    for name, pid in processes.items():
        scene.value("cpu_percent_of_a_core", percents[name], process=name)
        scene.value("resident_mb", _resident_mb(pid), process=name)
    total = sum(percents[name] for name in node)
    scene.value("node_cpu_percent_of_a_core", total)
    scene.value("node_resident_mb", sum(_resident_mb(processes[name]) for name in node))
    scene.value("cpu_ms_per_instance_and_s", total * 10 / int(str(scene.facts["instances"])))
    # Not before: a start leaves long intervals between probes, which take ten seconds to shrink.
    report(BENCH, "node", "age_of_readings_s", await _ages_s(scene), **scene.facts)


async def _cpu_percents(processes: Mapping[str, int], seconds: float) -> dict[str, float]:
    """Return the share of a core that each process uses in the next seconds."""
    before, start_s = {name: cpu_s(pid) for name, pid in processes.items()}, time.monotonic()
    await asyncio.sleep(seconds)
    return {name: (cpu_s(pid) - before[name]) / (time.monotonic() - start_s) * 100 for name, pid in processes.items()}


async def measure_series(scene: Scene) -> None:
    """Count the series that Prometheus reads, after a minute of dry runs."""
    await asyncio.sleep(60)
    for service, where in scene.metrics.items():
        text = await eventually(partial(_metrics, where), within=30)
        lines = [line for line in text.splitlines() if line and not line.startswith("#")]
        scene.value("metric_series", len(lines) - 1, service=service)  # One line is from the gateway.


async def _metrics(source: str) -> str:
    """Return the metrics of a service; empty = it did not respond in time."""
    text = (await metrics_of((source,))).body.decode()
    return text if f'source="{source}"}} 1' in text else ""


async def _ages_s(scene: Scene) -> list[float]:
    """Return the ages of the last responses in a sample of clusters; discovery parses them on request."""
    cluster_ids, ages_s = sorted(await scene.primaries()), list[float]()
    for cluster_id in cluster_ids[:_SAMPLED_CLUSTERS]:
        request = discovery_pb2.GetTopologyRequest(cluster=cluster_id)
        snapshot = (await scene.node.discovery.GetTopology(request, timeout=_TOPOLOGY_CALL_S)).snapshot
        now_ns = snapshot.snapshot_time.ToNanoseconds()
        ages_s += ((now_ns - server.reading.last_seen_time.ToNanoseconds()) / 1e9 for server in snapshot.instances)
    return ages_s


async def measure_commands(scene: Scene, when: str) -> None:
    """Measure what a person waits for, and has to read."""
    for command in _COMMANDS:
        took, lines, code = await asyncio.to_thread(_run, scene.node, command)
        scene.value("command_s", took, command=" ".join(command), lines=lines, code=code, when=when)


def _run(node: SuiteNode, command: Sequence[str]) -> tuple[float, int, int]:
    program = (
        sys.executable,
        "-m",
        "services.ctl",
        *command,
        "--nodes",
        str(node.node),
        "--timeout",
        f"{_CALL_S:.0f}s",
    )
    began = time.monotonic()
    done = subprocess.run(program, check=False, capture_output=True, text=True)
    return time.monotonic() - began, done.stdout.count("\n"), done.returncode


async def measure_kill(scene: Scene, fleet: Fleet, metric: str, **facts: object) -> None:
    """Measure the failover of a real cluster."""
    with Writer((fleet.primary, *fleet.replicas)) as writer:
        await eventually(lambda: writer.count >= 100, within=30)
        fleet.primary.kill()
        try:
            outage = await eventually(lambda: writer.outage(fleet.primary.endpoint), within=_SUCCESSOR_WITHIN_S)
        except AssertionError:
            scene.value(metric, _SUCCESSOR_WITHIN_S, successor="none", **facts)
            return
    assert outage is not None
    recovery = next(each for each in await scene.node.recoveries() if each.instance == fleet.primary.endpoint)
    phases = {each.phase: round(each.elapsed.ToTimedelta().total_seconds(), 3) for each in recovery.phases}
    scene.value(metric, outage.duration_ns / 1e9, successor="yes", phases=phases, **facts)


async def measure_center(scene: Scene) -> None:
    """Measure how long the primaries of a data centre that vanishes have no successor."""
    network = f"127.{10 + _CENTER}."
    before = await scene.primaries()
    lost = {cluster for cluster, endpoint in before.items() if endpoint.startswith(network)}
    silence = NetworkLoss(f"{network}0.0/16")
    try:
        gone = scene.scripted.tell(vanish=_CENTER)["vanished"]
        progress(f"{gone} servers have vanished, {len(lost)} primaries among them")
        took: dict[str, float] = {}
        began = time.monotonic()
        while len(took) < len(lost) and time.monotonic() - began < _CENTER_WITHIN_S:
            await asyncio.sleep(0.1)
            now = await scene.primaries()
            moved = (each for each in lost - took.keys() if not now[each].startswith(network))
            took.update(dict.fromkeys(moved, time.monotonic() - began))
        facts = {"vanished": gone, "primaries": len(lost), "replaced": len(took)}
        scene.value("center_lost_to_all_replaced_s", time.monotonic() - began, **facts)
        report(BENCH, "node", "center_lost_to_successor_s", list(took.values()), **scene.facts)
        await measure_commands(scene, "a data centre is lost")
    finally:
        silence.end()


def cpu_s(pid: int) -> float:
    """Return the processor time of a process so far."""
    # proc(5): utime and stime are fields 14 and 15; the name in parentheses may hold blanks.
    fields: list[Any] = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _resident_mb(pid: int) -> float:
    pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


if __name__ == "__main__":
    asyncio.run(main())
