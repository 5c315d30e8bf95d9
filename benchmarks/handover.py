"""Switchovers of `benchmarks.failover`: the primary hands over to a replica and back, under writes."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from primacy.recovery.v1 import recovery_pb2

from benchmarks.report import percentile, progress, report, report_value
from benchmarks.writable import WritableWatch
from lab import Fleet, LabInstance
from lab.eventually import eventually
from lab.nodes.suite import Suite
from lab.writer import Outage, Writer

_BENCH: Final = "failover"
_WARM_WRITES: Final = 200
_IDS_A_RUN: Final = 1_000_000
_AFTERWARDS_S: Final = 0.5


async def hand_over_again_and_again(
    suite: Suite, fleet: Fleet, runs: int, mode: str, conditions: Mapping[str, object]
) -> None:
    """Let two servers of a fleet take turns as primary, and report what that costs an application."""
    figures: defaultdict[str, list[float]] = defaultdict(list)
    lost = double = 0.0
    for run in range(1, runs + 1):
        primary, target = (fleet["p"], fleet["r1"]) if run % 2 else (fleet["r1"], fleet["p"])
        await suite.settled(fleet, primary=primary)
        others = [each for each in fleet if each is not primary]
        writer = Writer((primary, *others), first_id=run * _IDS_A_RUN)
        with WritableWatch(tuple(fleet)) as watch, writer:
            recovery, outage = await _hand_over(suite, writer, primary, target)
            await asyncio.sleep(_AFTERWARDS_S)  # A time to watch for a second writer, not a wait for something.
        assert recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED, recovery
        figures["write_block_ms"].append(recovery.write_block.ToTimedelta().total_seconds() * 1e3)
        figures["write_outage_ms"].append(outage.duration_ns / 1e6)
        figures["stated_outage_ms"].append(recovery.outage.ToNanoseconds() / 1e6)
        for phase in recovery.phases:
            figures[f"phase_{phase.phase}_ms"].append(phase.elapsed.ToTimedelta().total_seconds() * 1e3)
        lost += len(await writer.lost_ids(target))
        double += watch.double_writer_samples
        progress(f"run {run} of {runs}: writes blocked for {figures['write_block_ms'][-1]:.0f} ms, {lost:.0f} lost")
    for metric, values in figures.items():
        report(_BENCH, mode, metric, values, **conditions)
    report_value(_BENCH, mode, "lost_acknowledged_writes", lost, **conditions)
    report_value(_BENCH, mode, "double_writer_samples", double, **conditions)
    progress(f"median {percentile(figures['write_block_ms'], 0.5):.0f} ms")


async def _hand_over(
    suite: Suite, writer: Writer, primary: LabInstance, target: LabInstance
) -> tuple[recovery_pb2.Recovery, Outage]:
    await eventually(lambda: writer.count >= _WARM_WRITES, within=30)
    leader = await suite.leader()
    cluster = (await leader.instances())[primary.endpoint].cluster_id
    request = recovery_pb2.StartSwitchoverRequest(cluster=cluster, successor=target.endpoint, owner="bench")
    started = (await leader.recovery.StartSwitchover(request, timeout=30)).recovery

    async def ended() -> recovery_pb2.Recovery | None:
        found = [each for each in await leader.recoveries() if each.recovery_id == started.recovery_id]
        return found[0] if found and found[0].HasField("end_time") else None

    recovery = await eventually(ended, within=60, message=suite.logs)
    outage = await eventually(lambda: writer.outage(primary.endpoint), within=60, message=suite.logs)
    assert recovery is not None
    assert outage is not None
    return recovery, outage
