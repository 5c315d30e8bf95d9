"""The conditions of `benchmarks.failover`: profiles set them up, and they are read back from the servers."""

import asyncio
import os
import statistics
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final

import psutil
import pymysql

from lab import Flavor, Fleet, LabInstance
from lab.accounts import Account
from lab.eventually import eventually

_SYSBENCH_SAMPLE_S: Final = 2.0
# As in a pool, few connections are active. With a thread for each, two cores never recover from a short backlog.
_SYSBENCH_THREADS: Final = 16


@dataclass(frozen=True)
class Profile:
    """How the servers and their load differ from the lab's defaults.

    Attributes:
        default_mode: The fault, unless `MODE` names another.
        options: Further options of all servers.
        stock_timers: Channels have the server's default heartbeat period and retry interval, not 1 s.
        connections: Further connections to the primary: sysbench's, and idle ones. 0 runs no sysbench.
        transactions_per_s: Rate of sysbench's transactions, which update one row each.
        resident_bytes: Least resident memory of the primary.
        backlog: Number of small transactions that both replicas have received and not applied at the fault.
    """

    name: str
    default_mode: str = "kill"
    options: tuple[str, ...] = ()
    stock_timers: bool = False
    connections: int = 0
    transactions_per_s: int = 0
    resident_bytes: int = 0
    backlog: int = 0


PROFILES: Final = {
    profile.name: profile
    for profile in (
        Profile("small"),
        # The heartbeat period matters only if the connections stay open, which a killed server's do not.
        Profile("stock", default_mode="stop", stock_timers=True),
        Profile(
            "busy",
            options=("--max-connections=1200", "--innodb-buffer-pool-size=128M"),
            connections=1000,
            transactions_per_s=300,
        ),
        Profile("large", resident_bytes=6 * 10**9),
        Profile("backlog", options=("--innodb-buffer-pool-size=128M",), backlog=10_000),
    )
}


async def prepare(fleet: Fleet, profile: Profile) -> None:
    """Give a new fleet the channel settings, the memory and the tables of a profile."""
    if profile.stock_timers:
        await asyncio.gather(*(_set_stock_timers(replica) for replica in fleet.replicas))
    if profile.resident_bytes:
        await _fill_memory(fleet.primary, profile.resident_bytes)
    if profile.connections:
        async with _sysbench(fleet.primary, fleet.credentials.root, "prepare") as process:
            if await process.wait() != 0:
                raise RuntimeError(_sysbench_output(fleet.primary))
        await fleet.caught_up(within=60)


@asynccontextmanager
async def under_load(primary: LabInstance, profile: Profile) -> AsyncIterator[dict[str, float]]:
    """Run the profile's sysbench load, and yield the rate that it reaches. sysbench exits when it is disconnected."""
    if not profile.connections:
        yield {}
        return

    async def update_count() -> int:
        return int(await primary.status("Com_update"))  # Only sysbench updates rows.

    arguments = (f"--threads={_SYSBENCH_THREADS}", f"--rate={profile.transactions_per_s}", "--time=0", "run")
    async with AsyncExitStack() as stack:
        logins = [asyncio.to_thread(_connect, primary) for _ in range(profile.connections - _SYSBENCH_THREADS)]
        for connection in await asyncio.gather(*logins):
            stack.enter_context(connection)
        process = await stack.enter_async_context(_sysbench(primary, primary.credentials.app, *arguments))
        initial_count = await update_count()

        async def warm() -> bool:
            if process.returncode is not None:
                raise RuntimeError(_sysbench_output(primary))
            return await update_count() >= initial_count + profile.transactions_per_s

        await eventually(warm, within=60)
        start_count, start_time = await update_count(), time.monotonic()
        await asyncio.sleep(_SYSBENCH_SAMPLE_S)
        yield {"sysbench_transactions_per_s": (await update_count() - start_count) / (time.monotonic() - start_time)}


async def read_configuration(fleet: Fleet) -> dict[str, object]:
    """Return the conditions that are the same in all runs."""
    return {
        "flavor": fleet.primary.flavor.value,
        "version": await fleet.primary.variable("version"),
        "replicas": len(fleet.replicas),
        "heartbeat_s": max([await _heartbeat_s(replica) for replica in fleet.replicas]),
        "cores": len(os.sched_getaffinity(0)),
    }


async def read_usage(primary: LabInstance) -> dict[str, float]:
    """Return the conditions that vary between runs; the load average is that of the whole machine."""
    return {
        "resident_mb": psutil.Process(primary.pid).memory_info().rss / 1e6,
        "connections": int(await primary.status("Threads_connected")),
        "load_average": os.getloadavg()[0],
    }


def median_usage(runs: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the median of every figure over one or more runs."""
    return {name: round(statistics.median(run[name] for run in runs), 1) for name in runs[0]}


def _connect(server: LabInstance) -> pymysql.Connection[pymysql.cursors.Cursor]:
    """Open an application's connection without TLS, whose handshakes would prolong every run."""
    account = server.credentials.app
    return pymysql.connect(
        host=server.host, port=server.port, user=account.user, password=account.password, ssl_disabled=True
    )


async def _heartbeat_s(replica: LabInstance) -> float:
    if replica.flavor is Flavor.MARIADB:
        return float(await replica.status("Slave_heartbeat_period"))
    (channel,) = await replica.query("SELECT * FROM performance_schema.replication_connection_configuration")
    return float(channel["HEARTBEAT_INTERVAL"])


async def _set_stock_timers(replica: LabInstance) -> None:
    change = {
        Flavor.MYSQL: "CHANGE REPLICATION SOURCE TO SOURCE_HEARTBEAT_PERIOD=30, SOURCE_CONNECT_RETRY=60",
        Flavor.MARIADB: "CHANGE MASTER TO MASTER_HEARTBEAT_PERIOD=30, MASTER_CONNECT_RETRY=60",
    }
    await replica.execute("STOP REPLICA", change[replica.flavor], "START REPLICA", timeout_s=30)


async def _fill_memory(primary: LabInstance, resident_bytes: int) -> None:
    """Grow the process with a MEMORY table that is not replicated.

    The kernel frees the memory of a killed process before it closes its sockets. These pages are anonymous memory, like
    a buffer pool's, but filling them writes nothing to disk. A MEMORY row always has its maximum length.
    """
    await primary.execute(
        f"SET SESSION sql_log_bin = 0, max_heap_table_size = {2 * resident_bytes}",
        "CREATE TABLE lab.padding (bytes VARBINARY(60000)) ENGINE = MEMORY",
    )
    insert = "INSERT INTO lab.padding VALUES " + ", ".join(["('')"] * 1000)
    while psutil.Process(primary.pid).memory_info().rss < resident_bytes:
        await primary.execute("SET SESSION sql_log_bin = 0", insert, timeout_s=60)


@asynccontextmanager
async def _sysbench(
    server: LabInstance, account: Account, *arguments: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    # A password on the command line would be visible to every user of the machine.
    configuration = server.directory / "sysbench.conf"
    configuration.write_text(f"mysql-user={account.user}\nmysql-password={account.password}\n", encoding="utf-8")
    with (server.directory / "sysbench.log").open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            "sysbench",
            "oltp_update_index",
            f"--config-file={configuration}",
            f"--mysql-host={server.host}",
            f"--mysql-port={server.port}",
            "--mysql-db=app",
            "--rand-type=uniform",  # The default distribution has hot rows, and would measure lock waits.
            *arguments,
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def _sysbench_output(server: LabInstance) -> str:
    return (server.directory / "sysbench.log").read_text(encoding="utf-8")[:2000]
