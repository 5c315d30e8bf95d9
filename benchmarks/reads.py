"""Everything that reads: `make bench NAME=reads [INSTANCES=3,3000] [RUNS=10] [MODE=commands,methods,pages] [CELLS=…]`.

One node watches one real cluster of three servers. The others are scripted (see `wire_fleet`): clusters of three, and
from 1,000 servers on also a star of 200, a tree of 70 and a chain of 30. Each cluster has a name and a policy, each
server a site, and the history is full (see `full_history`). `reading_calls` lists what is timed:

- a command, from the start of its process to its end, and its own processor time;
- a method, until its response or the first message of its stream. `stall_s` is the longest time that a health check of
  recovery or consensus took meanwhile;
- a page of the console in Chromium, from an empty cache until it has the whole fleet and the answers to its calls. The
  first page also waits until the gateway has read the fleet.

`CELLS` is a regular expression that selects calls.
"""

import asyncio
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf import json_format
from grpc_health.v1 import health_pb2, health_pb2_grpc
from playwright.async_api import Browser, Request
from primacy.consensus.v1 import primary_pb2
from primacy.recovery.v1 import event_pb2, event_pb2_grpc, incident_pb2, incident_pb2_grpc

from benchmarks.fleet import ScriptedProcess
from benchmarks.fleet_file import document_of
from benchmarks.full_history import Cluster, fill_history, store_url
from benchmarks.reading_calls import console_pages, reading_commands, reading_methods
from benchmarks.report import percentile, progress, report, report_missing, table
from benchmarks.wire_fleet import PORT, layout
from lab import Lab
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop
from lab.nodes.suite import Suite, SuiteNode
from services.ctl.failure import Exit
from services.ctl.output import all_pages
from services.gateway.rpc import Method
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import CONFIG_VARIABLE

BENCH: Final = "reads"
_REAL: Final = 3
_TREES: Final = ((200, 200), (70, 4), (30, 1))
_TREES_FROM: Final = 1000
_CALL_S: Final = 60.0
_REPEAT_WITHIN_S: Final = 5.0
"""A call is not repeated once its runs have taken this long."""
_CHECK_EVERY_S: Final = 0.02
_SHOWN: Final = 10
_WITHOUT_NODE: Final = (
    *("--help", "--version", "stauts", "server lsit", "server --help"),
    *("st<tab>", "server <tab>", "status --<tab>", "status <tab>", "explain <tab>", "server rejoin <tab>"),
)
_HAS_FLEET: Final = """async ([servers, clusters]) => {
  const { all, fleet } = await import('/console/fleet.js');
  const frame = () => new Promise(requestAnimationFrame);
  const isWhole = () => all('server').length >= servers && all('health').length >= clusters && all('recovery').length;
  while (!(isWhole() && fleet.report)) await frame();
  await frame();
  await frame();
}"""

Figures = dict[str, float]


class Failed(Exception):
    """A call did not return what was asked for, so its time means nothing."""


@dataclass(frozen=True)
class Scene:
    """A node with its fleet; `names` has the values of the placeholders in `reading_calls`."""

    node: SuiteNode
    instances: int
    clusters: int
    names: dict[str, str]

    def filled(self, text: str) -> str:
        return re.sub(r"\{(\w+)\}", lambda name: self.names[name[1]], text)


async def _list_primaries(node: SuiteNode) -> dict[str, primary_pb2.Primary]:
    response = await all_pages(node.primary_service.ListPrimaries, primary_pb2.ListPrimariesRequest())
    return {primary.endpoint: primary for primary in response.primaries}


@asynccontextmanager
async def running_scene(instances: int) -> AsyncIterator[Scene]:
    """Start everything, and fill the history."""
    trees = _TREES if instances >= _TREES_FROM else ()
    scripted = layout(instances - _REAL, _REAL, trees)
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-bench-")))
        real = await (await stack.enter_async_context(Lab())).deploy("p -> r1 r2")
        if scripted:
            stack.enter_context(closing(ScriptedProcess.start(instances - _REAL, real, _REAL, trees)))
        seeds = (real.primary.endpoint, *(f"{cluster[0]}:{PORT}" for cluster in scripted))
        suite = await stack.enter_async_context(Suite(real, directory, nodes=1, asynchronous=True, seeds=seeds))
        node, count = suite.node(1), _REAL + sum(map(len, scripted))

        async def are_all_published() -> bool:
            await asyncio.sleep(count / 2000)  # A long list takes processor time from the node.
            return len(await _list_primaries(node)) == len(seeds)

        await eventually(are_all_published, within=max(60, count / 10), retry_on=grpc.aio.AioRpcError)
        progress("all clusters are published")
        operator = await named_shop(suite, real)
        files = {name: directory / name for name in ("fleet_file", "snapshot_file", "config_file")}
        files["config_file"].write_text(f'address = "{node.node}"\n')
        files["fleet_file"].write_text(document_of(scripted, 0))
        await operator.run(f"apply {files['fleet_file']} --reason benchmark --yes", within_s=120)
        files["snapshot_file"].write_text(await operator.run("topology -o json --timeout 60s", within_s=120))
        events = event_pb2_grpc.EventServiceStub(node.channel(Service.RECOVERY))
        watch = events.WatchEvents(event_pb2.WatchEventsRequest())
        first_event = (await anext(aiter(watch))).resume_token
        watch.cancel()
        await operator.run("switchover shop --choose --reason benchmark --timeout 30s", within_s=120)
        switchover = next(recovery for recovery in await node.recoveries() if recovery.narrative.promoted)
        pairs = [(f"{addresses[0]}:{PORT}", f"{addresses[1]}:{PORT}") for addresses in scripted]
        published = await _list_primaries(node)
        clusters = [
            Cluster(published[primary].cluster_id, published[primary].alias, primary, replica)
            for primary, replica in (*pairs, (switchover.successor, switchover.instance))
        ]
        incident_id = await _cause_incident(operator, node)
        names = {
            "incident": incident_id,
            "recovery": await fill_history(node, switchover.recovery_id, clusters),
            "cluster": clusters[0].name,
            "primary": clusters[0].primary,
            "replica": clusters[0].replica,
            "first_event": first_event,
            "recovery_endpoint": node.node.endpoint(Service.RECOVERY),
            "store_url": store_url(node, Service.CONSENSUS),
        }
        await operator.run("node wait", within_s=120)
        progress("the history is full")
        yield Scene(node, count, len(clusters), names | {name: str(file) for name, file in files.items()})


async def _cause_incident(operator: Operator, node: SuiteNode) -> str:
    stub = incident_pb2_grpc.IncidentServiceStub(node.channel(Service.RECOVERY))

    async def list_ids() -> list[str]:
        response = await stub.ListIncidents(incident_pb2.ListIncidentsRequest())
        return [incident.incident_id for incident in response.incidents]

    await operator.run("setting set recoveries off --reason benchmark", within_s=120)
    incident_ids = await eventually(list_ids, within=120)
    await operator.run("setting set recoveries on --reason benchmark", within_s=120)
    return incident_ids[0]


async def time_command(scene: Scene, line: str, *, is_configured: bool = False) -> Figures:
    """Run a command, or complete a line that ends with `<tab>`."""
    variables = {**os.environ, "PRIMACY_NODES": str(scene.node.node), "PYTHONDONTWRITEBYTECODE": ""}
    variables[CONFIG_VARIABLE] = scene.names["config_file"] if is_configured else ""
    words = scene.filled(line).split()
    if line.endswith("<tab>"):
        typed = f"primacy {line.removesuffix('<tab>')}"
        variables |= {"_PRIMACY_COMPLETE": "complete_bash", "COMP_WORDS": typed, "COMP_CWORD": str(len(words))}
        words = []
    run = partial(subprocess.run, env=variables, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    began, used = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    try:
        done = await asyncio.to_thread(run, (sys.executable, "-m", "services.ctl", *words), timeout=_CALL_S)
    except subprocess.TimeoutExpired:
        raise Failed(f"it takes more than {_CALL_S:.0f} s") from None
    if done.returncode not in (Exit.OK, Exit.WRONG) and "No such command" not in done.stderr:
        raise Failed(f"exit code {done.returncode}: {(done.stderr or done.stdout).strip()[-300:]}")
    return {"s": time.monotonic() - began, "cpu_s": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - used}


async def time_method(scene: Scene, method: Method, fields: Mapping[str, object]) -> Figures:
    request = json_format.Parse(scene.filled(json.dumps(fields)), method.request()).SerializeToString()
    channel: Any = scene.node.channel(Service[method.service.upper()])

    async def call() -> float:
        began = time.monotonic()
        if not method.streams:
            await channel.unary_unary(method.path)(request, timeout=_CALL_S)
            return time.monotonic() - began
        stream = channel.unary_stream(method.path)(request, timeout=_CALL_S)
        await stream.read()
        stream.cancel()
        return time.monotonic() - began

    async def longest_check(service: Service) -> float:
        stub, longest = health_pb2_grpc.HealthStub(scene.node.channel(service)), 0.0
        while not calling.done():
            began = time.monotonic()
            await stub.Check(health_pb2.HealthCheckRequest())  # type: ignore[attr-defined]
            longest = max(longest, time.monotonic() - began)
            await asyncio.wait((calling,), timeout=_CHECK_EVERY_S)
        return longest

    calling = asyncio.create_task(call())
    stalls = await asyncio.gather(longest_check(Service.RECOVERY), longest_check(Service.CONSENSUS))
    try:
        return {"s": calling.result(), "stall_s": max(stalls)}
    except grpc.aio.AioRpcError as error:
        raise Failed(f"{error.code().name}: {error.details()}") from None


async def time_page(scene: Scene, browser: Browser, address: str) -> Figures:
    calls: list[Request] = []
    async with await browser.new_context() as context:
        page = await context.new_page()
        page.on("request", lambda call: calls.append(call))
        began = time.monotonic()
        await page.goto(f"http://{scene.node.node.endpoint(Service.GATEWAY)}/#{scene.filled(address)}")
        try:
            async with asyncio.timeout(_CALL_S):
                await page.evaluate(_HAS_FLEET, [scene.instances, scene.clusters])
                first_calls = {(call.url, call.post_data): call for call in reversed(calls) if call.method == "POST"}
                for call in first_calls.values():
                    if (response := await call.response()) is None or not response.ok:
                        raise Failed(f"{call.url} has failed")
                    await response.body()
                await page.evaluate("new Promise(requestAnimationFrame)")
        except TimeoutError:
            raise Failed(f"it takes more than {_CALL_S:.0f} s") from None
        return {"s": time.monotonic() - began}


Calls = Iterator[tuple[str, Callable[[], Awaitable[Figures]]]]


def _commands(scene: Scene) -> Calls:
    for line in (*_WITHOUT_NODE, *reading_commands()):
        yield line, partial(time_command, scene, line)
    yield "status, with a settings file", partial(time_command, scene, "status", is_configured=True)


def _methods(scene: Scene) -> Calls:
    for method, fields in reading_methods():
        yield method.name, partial(time_method, scene, method, fields)


async def measure(scene: Scene, mode: str, calls: Calls, runs: int) -> dict[str, float]:
    """Time the chosen calls, and return the median of each."""
    medians = {}
    for name, run in calls:
        if not re.search(os.environ.get("CELLS", ""), name):
            continue
        figures = defaultdict[str, list[float]](list)
        try:
            while len(figures["s"]) < runs and sum(figures["s"]) < _REPEAT_WITHIN_S:
                for metric, value in (await run()).items():
                    figures[metric].append(value)
        except Failed as failure:
            report_missing(BENCH, mode, "s", str(failure), call=name, instances=scene.instances)
            continue
        others = {metric: round(percentile(values, 0.5), 3) for metric, values in figures.items() if metric != "s"}
        report(BENCH, mode, "s", figures["s"], call=name, instances=scene.instances, **others)
        medians[f"{mode}: {name}"] = percentile(figures["s"], 0.5)
    return medians


async def measure_all(scene: Scene, modes: str, runs: int) -> None:
    medians: dict[str, float] = {}
    if "methods" in modes:
        medians |= await measure(scene, "methods", _methods(scene), runs)
    if "commands" in modes:
        medians |= await measure(scene, "commands", _commands(scene), runs)
    if "pages" in modes:
        async with chromium() as browser:
            medians |= await measure(scene, "pages", iter([("first page", partial(time_page, scene, browser, "/"))]), 1)
            pages = ((address, partial(time_page, scene, browser, address)) for address in console_pages())
            medians |= await measure(scene, "pages", pages, runs)
    slowest = sorted(medians, key=medians.__getitem__, reverse=True)[:_SHOWN]
    table((f"slowest with {scene.instances} servers", "s"), *((name, f"{medians[name]:.2f}") for name in slowest))


async def main() -> None:
    """Run the benchmark as the environment asks."""
    modes = (os.environ.get("MODE") or "all").replace("all", "commands,methods,pages")
    for instances in (os.environ.get("INSTANCES") or "3,3000").split(","):
        async with running_scene(int(instances)) as scene:
            await measure_all(scene, modes, int(os.environ.get("RUNS") or "10"))


if __name__ == "__main__":
    asyncio.run(main())
