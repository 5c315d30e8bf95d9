"""The fleet file of a large fleet: `make bench NAME=fleet_file [INSTANCES=3000] [RUNS=10]`.

One node watches scripted clusters of three servers (see `fleet`), and two real ones. The file gives each scripted
cluster a name and a policy, and each of its servers a site; one has a promotion rule. Each run changes all of that.
It measures the calls for the plan, for applying the file, for the plan without a difference, and for the export:

- the elapsed time;
- the processor time of recovery and consensus meanwhile, which includes their usual work.

Then it kills one real primary while nothing else happens, and the other one while files are applied without a pause.

`MODE=compute` starts no node and no server. It measures the processor time of the steps of a first apply: parsing,
comparing, the checks of consensus, the plan, and the log entry on one member. Calls and the store are left out.
"""

import asyncio
import itertools
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from typing import Any, Final
from uuid import uuid4

import grpc
from primacy.consensus.v1 import state_pb2
from primacy.recovery.v1 import fleet_pb2, fleet_pb2_grpc

from benchmarks.fleet import Scene, cpu_s, measure_kill, measure_start, running_scene
from benchmarks.report import progress, report
from benchmarks.wire_fleet import PORT, layout
from lab.eventually import eventually
from services.consensus.api.declarations import check_items
from services.consensus.core.state import registry
from services.consensus.core.state.commands import Origin, WriteDeclarations, decode_command, encode_command
from services.recovery.jobs.fleet.declared import DeclaredFleet
from services.recovery.jobs.fleet.difference import Difference
from services.recovery.jobs.fleet.impact import describe_difference
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.registry.fleet_file import parse_fleet_file, write_fleet_file
from services.shared.registry.items import Registry
from services.shared.runtime.config.nodes import Service
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, TopologySnapshot

BENCH: Final = "fleet_file"
_CLUSTER_SIZE: Final = 3
_CALL_S: Final = 120.0


def document_of(fleet: Sequence[Sequence[str]], run: int) -> str:
    """Return a file in which every value differs from that of the run before."""
    clusters, servers = {}, dict[str, dict[str, str]]()
    for number, addresses in enumerate(fleet):
        seeds = [f"{address}:{PORT}" for address in addresses]
        clusters[f"shard-{number}-{run}"] = {"seeds": seeds, "policy": {"block_period": f"{run + 1}h"}}
        servers |= {seed: {"site": f"dc{position}-{run}"} for position, seed in enumerate(seeds)}
        servers[seeds[-1]]["rule"] = "must-not" if run % 2 else "prefer-not"
    return write_fleet_file({"clusters": clusters, "servers": servers})


async def _repeating(method: Any, request: object) -> None:
    """Make a call, and repeat it as the command line does: a node on a busy machine may lose its lease."""

    async def attempt() -> bool:
        try:
            await method(request, timeout=_CALL_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
            progress(f"repeated: {error.details()}")
            return False
        return True

    await eventually(attempt, within=_CALL_S)


async def measure_calls(scene: Scene, stub: fleet_pb2_grpc.FleetServiceAsyncStub, runs: int) -> None:
    """Measure the four calls."""
    pids = [scene.node.processes[service].pid for service in (Service.RECOVERY, Service.CONSENSUS)]
    figures = defaultdict[str, list[float]](list)

    async def measure(name: str, call: Awaitable[object]) -> None:
        began, used = time.monotonic(), sum(map(cpu_s, pids))
        await call
        figures[f"{name}_s"].append(time.monotonic() - began)
        figures[f"{name}_cpu_s"].append(sum(map(cpu_s, pids)) - used)

    for run in range(runs):
        document = document_of(scene.clusters, run)
        for name, validate_only in (("plan", True), ("apply", False), ("plan_without_difference", True)):
            request = fleet_pb2.ApplyFleetRequest(document=document, reason="benchmark", validate_only=validate_only)
            await measure(name, _repeating(stub.ApplyFleet, request))
        await measure("export", _repeating(stub.ExportFleet, fleet_pb2.ExportFleetRequest()))
    for metric, values in figures.items():
        report(BENCH, "node", metric, values, **scene.facts)


def measure_computation(clusters: Sequence[Sequence[str]], runs: int) -> None:
    """Measure the processor time of a plan, and of its log entry."""
    members = {str(uuid4()): [InstanceKey(address, PORT) for address in addresses] for addresses in clusters}
    snapshot = TopologySnapshot(
        clusters={cluster_id: Cluster(cluster_id, str(keys[0])) for cluster_id, keys in members.items()},
        instances={key: Instance(key, cluster_id=cluster_id) for cluster_id, keys in members.items() for key in keys},
    )
    empty = WriteDeclarations(origin=Origin(), fencing_token=1, expected_version="", items=(), updates=())
    plans, entries = [], []
    for run in range(runs):
        document, stored = document_of(clusters, run), registry.Registry({}, lambda: MAX_GROUP_VERSION)
        fleet, began = DeclaredFleet(Registry(group_version=MAX_GROUP_VERSION), snapshot, {}), time.process_time()
        difference = Difference(fleet, parse_fleet_file(document), "benchmark", prune=True, force=False)
        request = state_pb2.WriteDeclarationsRequest(items=[write for write, _ in difference.items])
        command, refusals = check_items(empty, request, stored)
        assert not any((difference.mistakes, difference.undiscovered, refusals))
        describe_difference(difference, {})
        plans.append(time.process_time() - began)
        decode_command(encode_command(command))
        stored.write_all(1, 1, command)
        entries.append(time.process_time() - began - plans[-1])
    report(BENCH, "compute", "plan_cpu_s", plans, clusters=len(clusters))
    report(BENCH, "compute", "entry_cpu_s", entries, clusters=len(clusters))


async def main() -> None:
    """Run the benchmark as the environment asks."""
    instances, runs = int(os.environ.get("INSTANCES") or "3000"), int(os.environ.get("RUNS") or "10")
    if os.environ.get("MODE") == "compute":
        measure_computation(layout(instances, _CLUSTER_SIZE), runs)
        return
    async with running_scene(instances, _CLUSTER_SIZE) as scene:
        await measure_start(scene, within_s=max(60.0, instances / 20), with_kill=False)
        stub = fleet_pb2_grpc.FleetServiceStub(scene.node.channel(Service.RECOVERY))
        await _repeating(stub.ExportFleet, fleet_pb2.ExportFleetRequest())
        await measure_calls(scene, stub, runs)
        await measure_kill(scene, scene.early, "kill_to_successor_s", during="nothing")
        documents = [document_of(scene.clusters, run) for run in range(2)]
        kill = asyncio.create_task(measure_kill(scene, scene.real, "kill_to_successor_s", during="apply"))
        for document in itertools.takewhile(lambda _: not kill.done(), itertools.cycle(documents)):
            await _repeating(stub.ApplyFleet, fleet_pb2.ApplyFleetRequest(document=document, reason="benchmark"))
        await kill


if __name__ == "__main__":
    asyncio.run(main())
