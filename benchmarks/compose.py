"""Write outage in the staging set-up on a small host: `CORES=0.5 RUNS=3 python -m benchmarks.compose`, as root.

The containers of docs/how-to/deploy.md run without a limit until the cluster is healthy. From ten seconds before
each `kill -9` of the primary, their processes share a quota of `CORES`; the health checks of Docker are not limited. An
application writes through HAProxy. The outage lasts from its last write on the old primary to its first on another.

`MODE=start` measures the time until `up --wait` returns, for both variants of docs/how-to/staging.md, with empty
volumes and built images.

`BEFORE=commit` measures the containers of that commit first. `COMPOSE` replaces the command `docker compose`.
"""

import asyncio
import json
import os
import re
import shlex
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.checkouts import checkouts
from benchmarks.report import progress, report
from lab.busy import cpu_quota
from tests.staging import Staging

_STARVED_S: Final = 10.0
_PAUSE_S: Final = 0.1


async def main() -> None:
    """Run the benchmark as the environment asks."""
    cores, runs = float(os.environ.get("CORES") or "0.5"), int(os.environ.get("RUNS") or "3")
    compose = shlex.split(os.environ.get("COMPOSE") or "docker compose")
    for code, checkout in (await asyncio.to_thread(checkouts, os.environ.get("BEFORE", ""))).items():
        if os.environ.get("MODE") == "start":
            for variant in ("ci.yaml", "staging.yaml"):
                times_s = [_measure_start_s(compose, checkout / "compose" / variant) for _ in range(runs)]
                report("compose", "start", "until_healthy_s", times_s, variant=variant, code=code)
            continue
        staging, outages_ms = Staging(compose, checkout), []
        try:
            staging.compose("up", "--build", "--wait")
            for _ in range(runs):
                await staging.await_health()
                with cpu_quota(_list_pids(staging), cores):
                    await asyncio.sleep(_STARVED_S)
                    primary = await staging.write()
                    outages_ms.append(await _measure_outage_s(staging, primary) * 1e3)
                progress(f"{code}: {outages_ms[-1]:.0f} ms, load average {os.getloadavg()[0]:.1f}")
                staging.compose("start", primary)
            progress(staging.primacy("history"))
        finally:
            staging.compose("down", "--volumes", "--timeout=1")
        report("compose", "kill", "write_outage_ms", outages_ms, cores=cores, code=code, durability="strict")


def _measure_start_s(compose: Sequence[str], variant: Path) -> float:
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        project = {"include": [str(variant)], "configs": {"seed": {"file": str(variant.parent / "tutorial")}}}
        (Path(directory) / "compose.yaml").write_text(json.dumps(project), encoding="utf-8")
        staging = Staging(compose, Path(directory))
        try:
            staging.compose("build")
            began_s = time.monotonic()
            staging.compose("up", "--wait")
            return time.monotonic() - began_s
        finally:
            staging.compose("down", "--volumes", "--timeout=1")


def _list_pids(staging: Staging) -> list[int]:
    """Return the IDs that the processes of all containers have on the host."""
    script = "for container in $(docker compose ps --quiet); do docker top $container -o pid; done"
    return [int(pid) for pid in re.findall(r"\d+", staging.run(script))]


async def _measure_outage_s(staging: Staging, primary: str) -> float:
    last_write_s = time.monotonic()
    kill = asyncio.get_running_loop().run_in_executor(None, staging.compose, "kill", primary)
    while await staging.write() == primary:
        last_write_s = time.monotonic()
        await asyncio.sleep(_PAUSE_S)
    outage_s = time.monotonic() - last_write_s
    await kill
    return outage_s


if __name__ == "__main__":
    asyncio.run(main())
