"""False alarms under ordinary work: `MINUTES=30 python -m benchmarks.alarms`.

A semi-synchronous cluster of each flavour has a node of its own. sysbench writes all the time (`RATE` a second). Every
ten seconds a backup takes its locks, on the primary or on the replica, or a table is altered. Any critical verdict or
finding, and any recovery, is false; the command then ends with 1.

`TIMEOUT_S=2` makes the clusters strict, with that failure timeout. With `BUSY=1`, 8 endless loops per core run beside
them.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections import Counter
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Final, NoReturn

from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from benchmarks.profiles import Profile, prepare, under_load
from benchmarks.report import progress, report_value
from lab import Flavor, Fleet, Lab
from lab.busy import busy_machine
from lab.nodes.suite import Suite, SuiteNode
from services.shared.registry.policy import Durability

BENCH: Final = "alarms"
_LOAD: Final = Profile("steady", connections=16, transactions_per_s=int(os.environ.get("RATE", "100")))
_PAUSE_S: Final = 10
_DUMP: Final = "SELECT MAX(MD5(c)) FROM app.sbtest1"


async def main() -> int:
    """Run the benchmark; return the exit code."""
    minutes = float(os.environ.get("MINUTES") or 30)
    async with Lab() as lab:
        with tempfile.TemporaryDirectory(prefix="primacy-bench-") as parent:
            counts = await asyncio.gather(
                *(_watch(lab, flavor, Path(tempfile.mkdtemp(dir=parent)), minutes) for flavor in Flavor)
            )
    return int(any(counts))


async def _watch(lab: Lab, flavor: Flavor, directory: Path, minutes: float) -> int:
    """Return the number of false alarms in one cluster."""
    fleet = await lab.deploy("p -> r1", flavor=flavor, semi_sync=True)
    await prepare(fleet, _LOAD)
    async with Suite(fleet, directory, nodes=1) as suite, under_load(fleet.primary, _LOAD):
        await suite.settled(fleet)
        if timeout_s := os.environ.get("TIMEOUT_S"):
            await suite.set_policy(durability=Durability.STRICT, failure_timeout=timedelta(seconds=float(timeout_s)))
        async with asyncio.TaskGroup() as tasks:
            chores = tasks.create_task(_back_up_and_alter(fleet))
            is_busy = os.environ.get("BUSY") == "1" and flavor is Flavor.MYSQL  # The clusters share the machine.
            with busy_machine(int(minutes * 60) + _PAUSE_S) if is_busy else nullcontext():
                verdicts, critical_count = await _sample(suite.node(1), minutes)
            chores.cancel()
        kinds = [recovery.kind for recovery in await suite.node(1).recoveries()]
        recovery_count = sum(kind != recovery_pb2.RECOVERY_KIND_RECONCILE for kind in kinds)  # The policy causes one.
        transaction_count = int(await fleet.primary.status("Com_update"))
    for verdict, count in verdicts.items():
        report_value(BENCH, flavor.value, "samples", count, verdict=verdict)
    facts = {"minutes": minutes, "transactions": transaction_count}
    report_value(BENCH, flavor.value, "critical_samples", critical_count, **facts)
    report_value(BENCH, flavor.value, "recoveries", recovery_count, **facts)
    return critical_count + recovery_count


async def _sample(node: SuiteNode, minutes: float) -> tuple[Counter[str], int]:
    """Return how often each verdict was seen, once a second, and in how many samples something was critical."""
    verdicts, critical_count, summary = Counter[str](), 0, ""
    deadline = time.monotonic() + minutes * 60
    while time.monotonic() < deadline:
        health, findings = (await node.health()).fleet, await node.findings()
        critical = [finding.description for finding in findings if finding.severity == analysis_pb2.SEVERITY_CRITICAL]
        verdict = health_pb2.Verdict.Name(health.verdict)
        verdicts[verdict] += 1
        critical_count += bool(critical) or health.verdict == health_pb2.VERDICT_CRITICAL
        if critical or summary != health.summary:
            summary = health.summary
            progress(f"{time.strftime('%T')} {verdict}: {'; '.join((summary, *critical))}")
        await asyncio.sleep(1)
    return verdicts, critical_count


async def _back_up_and_alter(fleet: Fleet) -> NoReturn:
    primary, replica = fleet
    logical = ("FLUSH TABLES WITH READ LOCK", "START TRANSACTION WITH CONSISTENT SNAPSHOT", "UNLOCK TABLES", _DUMP)
    locking = ("FLUSH TABLES WITH READ LOCK", _DUMP, "DO SLEEP(8)", "UNLOCK TABLES")
    physical: tuple[str, ...] = (
        "LOCK INSTANCE FOR BACKUP",
        "DO SLEEP(8)",
        "FLUSH LOCAL BINARY LOGS",
        "UNLOCK INSTANCE",
    )
    if primary.flavor is Flavor.MARIADB:
        physical = ("BACKUP STAGE START", "DO SLEEP(6)", "BACKUP STAGE BLOCK_COMMIT", "DO SLEEP(2)", "BACKUP STAGE END")
    changes = ("ADD INDEX pad (pad)", "DROP INDEX pad", "FORCE, ALGORITHM = COPY")
    chores = [
        *itertools.product((primary, replica), ((*logical, "COMMIT"), locking, physical)),
        *((primary, (f"ALTER TABLE app.sbtest1 {change}",)) for change in changes),
    ]
    while True:
        for server, statements in chores:
            await asyncio.sleep(_PAUSE_S)
            await server.execute(*statements, timeout_s=120)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
