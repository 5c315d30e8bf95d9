"""`MODE=upstream` of `benchmarks.failover`: how soon a new primary imports, after a switchover and after a crash.

The time runs from the first write that the new primary acknowledges until it has a row that the upstream wrote later.
"""

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Final

import grpc

from benchmarks.report import progress, report
from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.imports import make_outside_source, start_import
from lab.nodes.operator import Operator
from lab.nodes.suite import Suite
from lab.writer import Writer

_IDS_PER_WRITER: Final = 1_000_000
_PAUSE_S: Final = 0.02
_WARM_WRITES: Final = 50


async def measure(flavor: Flavor, runs: int) -> None:
    """Report the delays of the import; each run has a new pair of servers and three new nodes."""
    delays_ms: dict[str, list[float]] = {"switchover": [], "kill": []}
    for run in range(1, runs + 1):
        with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
            async with Lab() as lab:
                for event, delay_ms in (await _run(lab, Path(directory), flavor)).items():
                    delays_ms[event].append(delay_ms)
                    progress(f"{flavor.value}, run {run} of {runs}, {event}: {delay_ms:.0f} ms")
    for event, values in delays_ms.items():
        report("failover", "upstream", f"import_after_{event}_ms", values, flavor=flavor.value)


async def _run(lab: Lab, directory: Path, flavor: Flavor) -> dict[str, float]:
    fleet = await lab.deploy("p -> a x", flavor=flavor)
    p, a, source = fleet
    await make_outside_source(source, [p, a])
    account = source.credentials.replication
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    async with Suite(
        fleet, directory, seeds=[p.endpoint, a.endpoint], settings=settings, default_timers=True, asynchronous=True
    ) as suite:
        operator = Operator(suite, fleet)
        (directory / f"upstream-{account.user}").write_text(account.password)
        await suite.leader()
        await eventually(suite.node(1).primaries, within=60, retry_on=grpc.aio.AioRpcError)
        await operator.await_roles("{p}", {"p": "primary", "a": "replica"})
        await start_import(p, source)

        async def is_found() -> bool:
            return "legacy: found" in await operator.run("topology {p}")

        await eventually(is_found, within=60, message=suite.logs)
        await operator.run("cluster upstream accept {p}")
        with (
            Writer([source], first_id=_IDS_PER_WRITER, pause_s=_PAUSE_S) as imported,
            Writer([p, a], pause_s=_PAUSE_S) as own,
        ):
            await eventually(lambda: own.count >= _WARM_WRITES, within=30)
            switchover_ms, _ = await asyncio.gather(
                _delay_ms(own, imported, p, a), operator.run("switchover {p} --to {a}")
            )
            await operator.await_roles("{p}", {"p": "replica", "a": "primary"})
            a.kill()
            return {"switchover": switchover_ms, "kill": await _delay_ms(own, imported, a, p)}


async def _delay_ms(own: Writer, imported: Writer, old: LabInstance, new: LabInstance) -> float:
    async with asyncio.timeout(60):
        while True:
            await asyncio.sleep(_PAUSE_S)
            if (outage := own.outage(old.endpoint)) is None:
                continue
            row = next((write.id for write in imported.acknowledged if write.time_ns > outage.first.time_ns), None)
            if row is not None and await new.query(f"SELECT 1 FROM app.writes WHERE id > {row} LIMIT 1"):
                return (time.monotonic_ns() - outage.first.time_ns) / 1e6
