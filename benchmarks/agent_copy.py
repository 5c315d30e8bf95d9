"""`make bench NAME=heal MODE=copy`: a copy of MariaDB by agents, in turn with `mariadb-backup` through a plain pipe.

Both include the prepare. A `staged` copy also includes the checks, TLS and the GTID position, and a `restarted` one
the swap and the start of the server. The sizes in `SIZES_MB` show whether the agent's memory grows.
"""

import asyncio
import contextlib
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psutil
from primacy.recovery.v1 import recovery_pb2 as pb

from benchmarks.report import progress, report
from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, copying_agent
from lab.nodes.command_line import primacy
from lab.nodes.suite import Suite
from services.agent.data_directory import DataDirectory

_OPTIONS: Final = ("--innodb-buffer-pool-size=128M", "--innodb-log-file-size=96M")
_ADD_ROWS: Final = "INSERT INTO app.big (note) SELECT REPEAT(MD5(seq), 110) FROM app.seq_1_to_5000"
_PIPE: Final = """
mariadb-backup --no-defaults --backup --stream=xbstream --target-dir=. "$@" | mbstream --extract
mariadb-backup --no-defaults --prepare --target-dir=.
"""


async def measure_copies(runs: int) -> None:
    async with Lab() as lab, contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        donor, server = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=_OPTIONS)
        await donor.execute("CREATE TABLE app.big (id INT AUTO_INCREMENT PRIMARY KEY, note TEXT)")
        account = fleet.credentials.replication
        settings = {
            "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
            "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
        }
        suite = await stack.enter_async_context(
            Suite(fleet, directory / "suite", nodes=1, settings=settings, asynchronous=True)
        )
        await suite.settled(fleet)
        agents = [await stack.enter_async_context(copying_agent(suite, directory / host.name, host)) for host in fleet]
        for size_mb in map(int, (os.environ.get("SIZES_MB") or "100,1000").split(",")):
            while DataDirectory(donor.data).data_bytes() < size_mb * 10**6:
                await donor.execute("SET sql_log_bin = 0", _ADD_ROWS, timeout_s=120)
            figures = defaultdict[str, list[float]](list)
            for _ in range(runs):
                pipe_s = await _through_pipe(donor, agents[0].directory / "bin", directory / "piped")
                run = {"pipe_s": pipe_s, **await _by_agents(suite, server, agents)}
                run |= {f"{part}_ratio": run[f"{part}_s"] / pipe_s for part in ("staged", "restarted")}
                progress(f"{size_mb} MB: " + ", ".join(f"{metric} {value:.2f}" for metric, value in run.items()))
                for metric, value in run.items():
                    figures[metric].append(value)
            for metric, values in figures.items():
                report("heal", "copy", metric, values, size_mb=size_mb, load_average=round(os.getloadavg()[0], 1))


async def _through_pipe(donor: LabInstance, programs: Path, target: Path) -> float:
    account, began_s = donor.credentials.management, time.monotonic()
    await asyncio.to_thread(target.mkdir)
    login = f"--host={donor.host}", f"--port={donor.port}", f"--user={account.user}"
    script = await asyncio.create_subprocess_exec(
        *("bash", "-eo", "pipefail", "-c", _PIPE, "pipe", *login),
        env={"PATH": f"{programs}:{os.defpath}", "MYSQL_PWD": account.password},
        cwd=target,
        stderr=asyncio.subprocess.DEVNULL,
    )
    assert await script.wait() == 0
    elapsed_s = time.monotonic() - began_s
    shutil.rmtree(target)
    return elapsed_s


async def _by_agents(suite: Suite, server: LabInstance, agents: Sequence[Agent]) -> dict[str, float]:
    """Rebuild a server; return the seconds until its copy was staged and running, and the peak memory of a host."""
    environment = {"PRIMACY_NODES": str(suite.node(1).node)}
    rebuild = asyncio.create_task(primacy("server", "rebuild", server.endpoint, environment=environment, within_s=600))
    old_pid, peak_bytes = server.pid, 0
    while not (await asyncio.wait([rebuild], timeout=0.1))[0] and server.running and server.pid == old_pid:
        for agent in agents:
            with contextlib.suppress(psutil.NoSuchProcess):  # Its worker counts, but not the programs of MariaDB.
                processes = (agent.process, *agent.process.children())
                peak_bytes = max(peak_bytes, sum(process.memory_info().rss for process in processes))
    staged_s = time.time()
    assert (result := await rebuild).code == 0, result.out + result.err
    await eventually(lambda: not DataDirectory(server.data).workspace.exists(), within=60)
    await suite.caught_up()
    steps = (step for recovery in await suite.node(1).recoveries() for step in recovery.steps)
    copy = next(step for step in steps if step.kind == pb.STEP_KIND_COPY)
    return {
        "staged_s": staged_s - copy.start_time.ToNanoseconds() / 1e9,
        "restarted_s": copy.elapsed.ToNanoseconds() / 1e9,
        "agent_memory_mb": peak_bytes / 1e6,
    }
