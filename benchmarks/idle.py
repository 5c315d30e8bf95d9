"""What a node costs while nothing happens: `SECONDS=60 python -m benchmarks.idle`.

Three nodes of five services watch a primary and two replicas with the default settings. The processor time of each node
is measured after everything has settled; the leader needs most. Memory is the proportional set size (PSS) of the leader
after the other nodes were killed, so that it does not share its libraries with them.

`NODES=1` measures a node without a group. `AGENT=1` measures the agent of the primary instead, with the programs that
it runs; its memory is the resident set size. `FLAVOR=mariadb` chooses the servers.
"""

import asyncio
import os
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from benchmarks.report import progress, report_value
from lab import Flavor, Lab
from lab.nodes.agent import agent_of
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.interpreter import PYTHON

BENCH: Final = "idle"
MODE: Final = "poll"
_START_S: Final = 300.0
_SETTLE_S: Final = 5.0


async def main() -> None:
    """Run the benchmark as the environment asks."""
    seconds, node_count = float(os.environ.get("SECONDS", "60")), int(os.environ.get("NODES") or "3")
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        async with Lab() as lab:
            progress("starting the servers and the nodes")
            flavor = Flavor(os.environ.get("FLAVOR") or "mysql")
            fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True)
            async with Suite(fleet, Path(directory), nodes=node_count, default_timers=True, forked=False) as suite:
                await suite.settled(fleet, within=_START_S)
                if os.environ.get("AGENT") == "1":
                    async with agent_of(
                        suite,
                        Path(directory, "agent"),
                        fleet.primary,
                        interpreter=PYTHON,
                        allow_option_file=flavor is Flavor.MARIADB,  # The lab then installs `mariadbd` for it.
                    ) as agent:
                        await _measure_agent(agent.process, seconds)
                    return
                await asyncio.sleep(_SETTLE_S)  # Start-up work is not idle cost.
                progress(f"measuring for {seconds:.0f} s")
                before, began = [_cpu_s(node) for node in suite.nodes], time.monotonic()
                await asyncio.sleep(seconds)
                after, elapsed = [_cpu_s(node) for node in suite.nodes], time.monotonic() - began
                leader = await suite.leader()
                for node, first, last in zip(suite.nodes, before, after, strict=True):
                    shares = {service: (last[service] - first[service]) / elapsed * 100 for service in last}
                    _report("cpu_percent_of_a_core", shares, node, "leader" if node is leader else "follower")
                for node in suite.nodes:
                    if node is not leader:
                        node.kill()
                _report("pss_mb", _pss_mb(leader), leader, "leader")


async def _measure_agent(agent: psutil.Process, seconds: float) -> None:
    await asyncio.sleep(_SETTLE_S)
    progress(f"measuring for {seconds:.0f} s")
    before, began = agent.cpu_times(), time.monotonic()
    await asyncio.sleep(seconds)
    after, elapsed = agent.cpu_times(), time.monotonic() - began
    own_s, children_s = sum(after[:2]) - sum(before[:2]), sum(after[2:4]) - sum(before[2:4])
    report_value(BENCH, MODE, "cpu_percent_of_a_core", own_s / elapsed * 100, service="agent")
    report_value(BENCH, MODE, "cpu_percent_of_a_core", children_s / elapsed * 100, service="its programs")
    report_value(BENCH, MODE, "rss_mb", agent.memory_info().rss / 1e6, service="agent")


def _report(metric: str, by_service: Mapping[Service, float], node: SuiteNode, role: str) -> None:
    values = {service.label: value for service, value in by_service.items()}
    load = round(os.getloadavg()[0], 1)
    for service, value in {**values, "all": sum(values.values())}.items():
        report_value(BENCH, MODE, metric, value, node=node.name, role=role, service=service, load_average=load)


def _cpu_s(node: SuiteNode) -> dict[Service, float]:
    return {service: sum(psutil.Process(process.pid).cpu_times()[:2]) for service, process in node.processes.items()}


def _pss_mb(node: SuiteNode) -> dict[Service, float]:
    return {
        service: psutil.Process(process.pid).memory_full_info().pss / 1e6 for service, process in node.processes.items()
    }


if __name__ == "__main__":
    asyncio.run(main())
