"""`primacy verify` beside pt-table-checksum, under sysbench: `RUNS=3 python -m benchmarks.verify`.

A primary and its replica have one table of `ROWS` rows, by default 1 GB. sysbench's `oltp_write_only` runs `RATE`
transactions a second on it. Each run has three phases: no comparison, primacy, and pt-table-checksum. At the end, rows
of the replica are changed. Needs the Debian packages `sysbench` and `percona-toolkit`; `MODE=mariadb` uses MariaDB.

| metric | meaning |
|---|---|
| `rows_per_s` | rows of the table, divided by the time of the whole command |
| `application_p99_ms` | the median of sysbench's 99th percentiles of each second |
| `false_differences` | runs in which primacy did not find the equal table equal |
| `planted_found_percent` | of the rows that were changed, deleted or inserted, those that primacy names |
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.report import percentile, progress, report, report_value, table
from lab import Fleet, Lab
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.replication import change_unlogged
from services.shared.topology.server import Flavor

BENCH: Final = "verify"
_ROW_COUNT: Final = int(os.environ.get("ROWS") or "4500000")
_BATCH_ROWS: Final = 100_000
_QUIET_S: Final = 10
_PATIENCE_S: Final = 1800
_CREATE: Final = (
    "CREATE TABLE shop.sbtest1 (id INT PRIMARY KEY, k INT NOT NULL, c CHAR(120) NOT NULL, pad CHAR(60) NOT NULL)"
)
_FILL: Final = (
    "INSERT INTO shop.sbtest1 WITH RECURSIVE d (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM d WHERE n < 999)"
    " SELECT id, id, RPAD('', 119, CRC32(id)), RPAD('', 59, CRC32(-id))"
    " FROM (SELECT {first} + a.n * 1000 + b.n AS id FROM d a, d b WHERE a.n < {thousands}) ids ORDER BY id"
)


async def main() -> None:
    """Run the benchmark as the environment asks."""
    if not (shutil.which("sysbench") and shutil.which("pt-table-checksum")):
        raise SystemExit("this needs sysbench and pt-table-checksum: apt install sysbench percona-toolkit")
    flavor = Flavor.MARIADB if os.environ.get("MODE") == "mariadb" else Flavor.MYSQL
    log = "--innodb-log-file-size=512M" if flavor is Flavor.MARIADB else "--innodb-redo-log-capacity=512M"
    async with Lab() as lab:
        version = "" if flavor is Flavor.MARIADB else "8.0"  # Debian's pt-table-checksum does not run on 8.4.
        fleet = await lab.deploy(
            "p -> r", flavor=flavor, version=version, options=["--innodb-buffer-pool-size=2G", log]
        )
        with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
            async with suite_of(fleet, Path(directory)) as suite:
                operator = await named_shop(suite, fleet)
                await _fill(fleet)
                async with _load(fleet) as latencies_ms:
                    await _measure(fleet, operator, latencies_ms)
                    await _plant(fleet, operator)


async def _fill(fleet: Fleet) -> None:
    progress(f"inserting {_ROW_COUNT:,} rows")
    batches = [_FILL.format(first=first, thousands=_BATCH_ROWS // 1000) for first in range(1, _ROW_COUNT, _BATCH_ROWS)]
    batches.append("ANALYZE TABLE shop.sbtest1")  # pt-table-checksum skips a table whose estimates differ.
    await asyncio.gather(
        fleet.primary.execute("SET sql_log_bin = 0", _CREATE, *batches, timeout_s=_PATIENCE_S),
        change_unlogged(fleet["r"], _CREATE, *batches),
    )


@contextlib.asynccontextmanager
async def _load(fleet: Fleet) -> AsyncIterator[list[float]]:
    """Run sysbench; yield a list that receives the 99th percentile of each second."""
    root, latencies_ms = fleet.credentials.root, list[float]()
    process = await asyncio.create_subprocess_exec(
        *("sysbench", "oltp_write_only", "--mysql-host=127.0.0.1", f"--mysql-port={fleet.primary.port}"),
        *(f"--mysql-user={root.user}", f"--mysql-password={root.password}", "--mysql-db=shop", "--rand-type=uniform"),
        *(f"--table-size={_ROW_COUNT - 10}", "--threads=8", f"--rate={os.environ.get('RATE') or 200}", "--time=0"),
        *("--report-interval=1", "--percentile=99", "run"),
        stdout=subprocess.PIPE,
    )

    async def read() -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            latencies_ms.extend(map(float, re.findall(r"lat \(ms,99%\): ([\d.]+)", line.decode())))

    reader = asyncio.create_task(read())
    try:
        await asyncio.sleep(_QUIET_S)
        yield latencies_ms
    finally:
        process.kill()
        await asyncio.gather(process.wait(), reader)


async def _measure(fleet: Fleet, operator: Operator, latencies_ms: list[float]) -> None:
    figures, states = defaultdict[tuple[str, str], list[float]](list), list[str]()

    async def verify() -> None:
        states.append((await _verification(operator))["state"])

    phases: dict[str, Callable[[], Awaitable[None]]] = {
        "none": partial(asyncio.sleep, _QUIET_S),
        "primacy": verify,
        "pt-table-checksum": partial(_checksum, fleet),
    }
    for run in range(int(os.environ.get("RUNS") or "3")):
        for name, phase in phases.items():
            progress(f"run {run + 1}: {name}")
            latencies_ms.clear()
            start_s = time.monotonic()
            await phase()
            if name != "none":
                figures["rows_per_s", name].append(_ROW_COUNT / (time.monotonic() - start_s))
            figures["application_p99_ms", name].append(statistics.median(latencies_ms))
    for (metric, name), values in sorted(figures.items()):
        report(BENCH, name, metric, values, rows=_ROW_COUNT)
    report_value(BENCH, "primacy", "false_differences", sum(state != "STATE_EQUAL" for state in states))
    table(
        ["metric", "comparison", "median"],
        *([*key, f"{percentile(figures[key], 0.5):,.1f}"] for key in sorted(figures)),
    )


async def _verification(operator: Operator) -> Any:
    output = await operator.run("verify shop --tables sbtest1 --output json", code=None, within_s=_PATIENCE_S)
    return json.loads(output)["verifications"][0]


async def _checksum(fleet: Fleet) -> None:
    root = fleet.credentials.root
    dsn = f"h=127.0.0.1,P={fleet.primary.port},u={root.user},p={root.password}"
    options = ("--tables=shop.sbtest1", "--no-check-binlog-format", "--recursion-method=hosts", "--no-version-check")
    done = await asyncio.to_thread(subprocess.run, ("pt-table-checksum", *options, dsn), stdout=sys.stderr)
    if done.returncode:
        raise SystemExit(f"pt-table-checksum has ended with exit code {done.returncode}")


async def _plant(fleet: Fleet, operator: Operator) -> None:
    """Change rows of the replica. sysbench leaves the last ones alone; any other that it overwrites is equal again."""
    changed = [_ROW_COUNT * part // 7 for part in range(1, 7)]
    await change_unlogged(
        fleet["r"],
        f"UPDATE shop.sbtest1 SET k = -1 WHERE id IN ({', '.join(map(str, changed))})",
        f"DELETE FROM shop.sbtest1 WHERE id = {_ROW_COUNT - 1}",
        "INSERT INTO shop.sbtest1 VALUES (-5, 0, '', '')",
    )
    planted = {f"id={row}" for row in (*changed, _ROW_COUNT - 1, -5)}
    named = {key for result in (await _verification(operator))["results"] for key in result["keys"]}
    assert named <= planted, f"false differences: {named - planted}"
    still_changed = await fleet["r"].query("SELECT id FROM shop.sbtest1 WHERE k = -1", timeout_s=_PATIENCE_S)
    overwritten = {f"id={row}" for row in changed} - {f"id={row['id']}" for row in still_changed}
    planted -= overwritten - named
    report_value(BENCH, "primacy", "planted_found_percent", 100 * len(named) / len(planted), planted=len(planted))


if __name__ == "__main__":
    asyncio.run(main())
