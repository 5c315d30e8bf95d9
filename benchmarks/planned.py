"""Planned work, as applications see it: `python -m benchmarks.planned`.

Each client has a pool of 16 connections, and runs about 60 transactions a second. `python` uses primacy's client;
`haproxy` connects through HAProxy 2.6, and validates each connection at its checkout. `FLAVOR=mysql|mariadb` selects
one flavour, `MODE` one case, and `NODES` the size of the group. A case is a function in `CASES` that does the work;
`add` runs only on MySQL, because a copy to MariaDB is the work of an operator's hook, and so does `upgrade`, from 8.0
to 8.4. `crowd` has a third client: 800 connections that HAProxy holds during the drain.

`DURABILITY=strict` sets that policy. `BUSY=1` runs 8 endless loops per core during the work, and selects the cases
`switchover` and `crowd` unless `MODE` names another.

| metric | meaning |
|---|---|
| `application_errors` | transactions that failed |
| `read_only_errors` | those that a read-only server refused, with error 1290 |
| `unknown_outcomes` | those whose commit was sent, but not answered |
| `longest_stall_ms` | longest time between two commits |
| `stated_outage_ms` | longest outage that primacy has recorded for that work; 0 = none |
| `slowest_call_ms` | longest transaction, from its checkout to its end; for the crowd, the wait for a greeting |
| `lost_acknowledged_writes` | rows that are missing on the primary afterwards |
"""

import asyncio
import contextlib
import os
import sys
import tempfile
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final

import grpc
from primacy.recovery.v1 import recovery_pb2

from benchmarks.report import percentile, progress, report, table
from lab import Flavor, Fleet, Lab, LabInstance
from lab.busy import busy_machine
from lab.eventually import eventually
from lab.haproxy import OLDEST, Crowd
from lab.nodes.agent import agent_of
from lab.nodes.behind_haproxy import haproxy_of
from lab.nodes.command_line import primacy
from lab.nodes.outcome import counts_as_healthy
from lab.nodes.suite import Suite
from lab.pooled_application import PooledApplication, through_proxy, with_client
from lab.supervised import supervised
from services.agent.settings import FILE_VARIABLE
from services.shared.registry.policy import Durability, Mode
from services.shared.runtime.config.nodes import Service

BENCH: Final = "planned"
METRICS: Final = (
    "application_errors",
    "read_only_errors",
    "unknown_outcomes",
    "longest_stall_ms",
    "stated_outage_ms",
    "slowest_call_ms",
    "lost_acknowledged_writes",
)
Metrics = dict[str, dict[str, float]]
"""By client and name."""
_CROWD: Final = 800
_OLD_SERIES, _NEW_SERIES = "8.0", "8.4"
_COMMITS: Final = 40
"""Commits of each client before and after the work."""
_PATIENCE_S: Final = 60
_COMMAND_S: Final = 300
_CALL_BACK: Final = """
import socket, sys
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(sys.argv[1])
    connection.sendall(sys.argv[2].encode() + b"\\n")
    connection.recv(1)
"""


@dataclass(frozen=True, slots=True)
class Installation:
    """A cluster, its nodes, and the port of its HAProxy."""

    lab: Lab
    fleet: Fleet
    suite: Suite
    cluster: str
    proxy_port: int
    directory: Path
    durability: Durability | None = None

    async def set_policy(self, **values: object) -> None:
        """Replace the policy with that of the benchmark, and further values."""
        durability = {"durability": self.durability} if self.durability else {}
        await self.suite.set_policy(mode=Mode.ACT, block_period=timedelta(seconds=1), **durability, **values)

    async def run(self, verb: str, *arguments: str) -> None:
        """Run a command of `primacy`, which must succeed."""
        done = await primacy(verb, "--nodes", str(self.suite.node(1).node), *arguments, within_s=_COMMAND_S)
        assert done.code == 0, done

    async def settled(self) -> None:
        """Wait until every server is back, and the cluster is healthy."""

        async def is_healthy() -> bool:
            clusters = (await (await self.suite.leader()).health()).clusters
            return all(map(counts_as_healthy, clusters))

        await self.suite.settled(self.fleet, primary=await self.primary())
        await eventually(is_healthy, within=_PATIENCE_S, message=self.suite.logs)

    async def primary(self) -> LabInstance:
        published = await (await self.suite.leader()).primaries()
        return next(server for server in self.fleet if server.endpoint in published)


async def switch_over(installation: Installation, *, may_be_partial: bool = False) -> None:
    """Move the primary role to the next server; with `may_be_partial`, a replica may connect too late."""
    servers, primary = list(installation.fleet), await installation.primary()
    target, leader = servers[(servers.index(primary) + 1) % len(servers)], await installation.suite.leader()
    request = recovery_pb2.StartSwitchoverRequest(
        request_id=str(uuid.uuid4()),
        cluster=primary.endpoint,
        successor=target.endpoint,
        owner="benchmark",
        reason="benchmark",
    )

    async def started() -> str:  # On a busy machine, the lease may be renewed late.
        return (await leader.recovery.StartSwitchover(request, timeout=30)).recovery.recovery_id

    recovery_id = await eventually(started, within=_PATIENCE_S, retry_on=grpc.aio.AioRpcError)

    async def ended() -> list[recovery_pb2.Recovery]:
        recoveries = await leader.recoveries()
        return [one for one in recoveries if one.recovery_id == recovery_id and one.HasField("end_time")]

    (recovery,) = await eventually(ended, within=_PATIENCE_S)
    errors = list(filter(None, (recovery.error, *(step.error for step in recovery.steps))))
    if may_be_partial and recovery.state == recovery.STATE_SUCCEEDED_WITH_LOSSES:
        progress(f"succeeded only in part: {errors}")
    else:
        assert recovery.state == recovery.STATE_SUCCEEDED, errors
    block = next(step for step in recovery.steps if step.kind == recovery_pb2.STEP_KIND_BLOCK)
    progress(block.outcome)


async def switch_over_with_crowd(installation: Installation) -> Metrics:
    """Switch over, and keep the drain going with an open transaction until a crowd has connected to HAProxy."""
    primary, leader = await installation.primary(), await installation.suite.leader()
    await installation.set_policy(client_drain_timeout=timedelta(seconds=5))

    async def is_draining() -> bool:
        return any(entry.HasField("drain") for entry in (await leader.primaries()).values())

    async with asyncio.TaskGroup() as tasks:
        with primary.connect(account=installation.fleet.credentials.app) as connection, connection.cursor() as cursor:
            connection.begin()
            cursor.execute("SELECT id FROM app.writes LIMIT 1")
            tasks.create_task(switch_over(installation, may_be_partial=True))
            await eventually(is_draining, within=_PATIENCE_S)
            crowd = await asyncio.to_thread(Crowd, installation.proxy_port, _CROWD)
        waits_ms = await asyncio.to_thread(crowd.waits_ms, _PATIENCE_S)
    await installation.set_policy()
    progress(f"crowd: {sum(wait_ms > 15_000 for wait_ms in waits_ms)} of {_CROWD} waited for more than 15 s")
    return {"crowd": {"application_errors": _CROWD - len(waits_ms), "slowest_call_ms": max(waits_ms, default=0)}}


async def patch(installation: Installation) -> None:
    """Restart all servers with `primacy roll`."""
    await _roll(installation, LabInstance.restart)


async def upgrade(installation: Installation) -> None:
    """Upgrade all servers with `primacy roll`."""
    await _roll(installation, lambda server: server.upgrade(_NEW_SERIES))
    for server in installation.fleet:
        assert (await server.variable("version")).startswith(_NEW_SERIES), server


async def _roll(installation: Installation, work: Callable[[LabInstance], Awaitable[None]]) -> None:
    """Run `primacy roll`. Its command calls back, because this process owns the servers."""
    servers, socket = {server.port: server for server in installation.fleet}, str(installation.directory / "restart")

    async def restart_one(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await work(servers[int(await reader.readline())])
        writer.close()

    async with await asyncio.start_unix_server(restart_one, socket):
        await installation.run("roll", installation.cluster, "--", sys.executable, "-c", _CALL_BACK, socket, "{port}")


async def restart(installation: Installation) -> None:
    """Restart the primary without an announcement."""
    await (await installation.primary()).restart()


async def restart_with_agent(installation: Installation) -> None:
    """Restart the primary as systemd does with the drop-in of the package."""
    primary = await installation.primary()
    with tempfile.TemporaryDirectory(dir=installation.directory) as directory:
        async with agent_of(installation.suite, Path(directory), primary) as agent:
            environment = {**os.environ, FILE_VARIABLE: str(agent.directory / "agent.toml")}
            command = (sys.executable, "-m", "services.agent.hand_over", str(primary.pid))
            await (await asyncio.create_subprocess_exec(*command, env=environment, stdout=sys.stderr)).wait()
            await primary.restart()


async def add(installation: Installation) -> None:
    """Add a blank MySQL server with the login of its administrator, and retire it."""
    (blank,), accounts = await installation.lab.deploy("blank"), installation.fleet.credentials
    password_file = installation.directory / "administrator"
    password_file.write_text(password := uuid.uuid4().hex)
    await blank.execute(
        f"CREATE USER administrator IDENTIFIED BY '{password}'",
        "GRANT ALL ON *.* TO administrator WITH GRANT OPTION",
        *(f"DROP USER {account.user}" for account in (accounts.reader, accounts.management)),
        *(f"DROP DATABASE {name}" for name in ("app", "lab")),
    )
    login = ("--admin-user", "administrator", "--admin-password-file", str(password_file))
    async with supervised(blank):
        await installation.run("add", blank.endpoint, "--cluster", installation.cluster, *login)
    await installation.run("retire", blank.endpoint)
    blank.kill()


Case = Callable[[Installation], Awaitable[Metrics | None]]
"""Does the work, and returns the metrics of clients of its own, if it has any."""
CASES: Final[dict[str, Case]] = {
    "switchover": switch_over,
    "crowd": switch_over_with_crowd,
    "patch": patch,
    "restart-with-agent": restart_with_agent,
    "restart": restart,
    "add": add,
    "upgrade": upgrade,
}
_ONLY_MYSQL: Final = ("add", "upgrade")


async def main() -> int:
    """Run the benchmark as the environment asks; return 1 if an acknowledged write was lost."""
    is_busy, mode = os.environ.get("BUSY") == "1", os.environ.get("MODE")
    cases = [mode] if mode else ["switchover", "crowd"] if is_busy else list(CASES)
    rows, lost = [["flavour", "case", "client", *(f"{metric} (max)" for metric in METRICS)]], 0.0
    for flavor in [Flavor(os.environ["FLAVOR"])] if os.environ.get("FLAVOR") else Flavor:
        figures: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        async for case, metrics_by_client in _runs(flavor, cases, is_busy=is_busy):
            for client, metrics in metrics_by_client.items():
                progress(f"{case}, {client}: " + ", ".join(f"{name} {value:.0f}" for name, value in metrics.items()))
                for metric, value in metrics.items():
                    figures[case, client][metric].append(value)
        for (case, client), series in figures.items():
            for metric, values in series.items():
                report(BENCH, "cases", metric, values, case=case, client=client, flavor=flavor.value, busy=is_busy)
            columns = (series[metric] for metric in METRICS)
            cells = (f"{percentile(values, 0.5):.0f} ({max(values):.0f})" if values else "" for values in columns)
            rows.append([flavor.value, case, client, *cells])
            lost += sum(series["lost_acknowledged_writes"])
    table(*rows)
    return int(bool(lost))


async def _runs(flavor: Flavor, cases: list[str], *, is_busy: bool) -> AsyncIterator[tuple[str, Metrics]]:
    """Yield the case and the metrics of each run. An upgrade cannot be repeated, so each has its own servers."""
    run_count, node_count = int(os.environ.get("RUNS", "10")), int(os.environ.get("NODES", "3"))
    durability = Durability(os.environ["DURABILITY"]) if os.environ.get("DURABILITY") else None
    runs = [case for case in cases for _ in range(run_count) if flavor is Flavor.MYSQL or case not in _ONLY_MYSQL]
    repeatable = [case for case in runs if case != "upgrade"]
    installations = [("", repeatable), *((_OLD_SERIES, [case]) for case in runs if case == "upgrade")]
    for version, its_runs in installations:
        if its_runs:
            async with installed(flavor, node_count, version, durability) as installation:
                for case in its_runs:
                    yield case, await measure(installation, CASES[case], is_busy=is_busy)


@contextlib.asynccontextmanager
async def installed(
    flavor: Flavor, node_count: int, version: str = "", durability: Durability | None = None
) -> AsyncIterator[Installation]:
    with tempfile.TemporaryDirectory(prefix="primacy-planned-") as directory:
        async with Lab() as lab:
            # A strict cluster is not healthy with a server that starts writable.
            at_start = ["--read-only=ON"] if durability is not None and durability.is_strict else []
            fleet = await lab.deploy(
                "p -> r1 r2",
                flavor=flavor,
                version=version,
                semi_sync=durability is not None,
                options=("--max-connections=2000", *at_start),
            )
            await fleet.primary.execute("SET GLOBAL read_only = OFF")
            account = fleet.credentials.replication
            settings = {
                "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
                "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(Path(directory))),
            }
            async with Suite(fleet, Path(directory), nodes=node_count, settings=settings, asynchronous=True) as suite:
                await suite.settled(fleet)
                async with haproxy_of(suite, fleet, OLDEST) as (proxy, cluster, port):
                    await eventually(lambda: proxy.servers_up(f"{cluster}_primary"), within=30, retry_on=OSError)
                    installation = Installation(lab, fleet, suite, cluster, port, Path(directory), durability)
                    await installation.set_policy()
                    yield installation


async def measure(installation: Installation, work: Case, *, is_busy: bool = False) -> Metrics:
    """Return the metrics of each client for one run of a case."""
    fleet, suite = installation.fleet, installation.suite
    await installation.settled()
    nodes = [node.node.endpoint(Service.CONSENSUS) for node in suite.nodes]
    earlier = {recovery.recovery_id for recovery in await (await suite.leader()).recoveries()}
    with (
        with_client(fleet, installation.cluster, nodes) as python,
        through_proxy(fleet, installation.proxy_port) as haproxy,
    ):
        await _await_commits(python, haproxy)
        with busy_machine(_COMMAND_S) if is_busy else contextlib.nullcontext():
            metrics = await work(installation) or {}
        await _await_commits(python, haproxy)
    primary = await installation.primary()
    recoveries = (one for one in await (await suite.leader()).recoveries() if one.recovery_id not in earlier)
    stated_ms = max((recovery.outage.ToNanoseconds() / 1e6 for recovery in recoveries), default=0)
    for client, application in {"python": python, "haproxy": haproxy}.items():
        for error in sorted(set(application.errors)):
            progress(f"{client}: {error}")
        lost = await application.lost_rows(primary)
        values = (
            len(application.errors),
            application.read_only_count,
            application.unknown_count,
            application.longest_stall_ms,
            stated_ms,
            application.slowest_call_ms,
            len(lost),
        )
        metrics[client] = dict(zip(METRICS, values, strict=True))
    return metrics


async def _await_commits(*applications: PooledApplication) -> None:
    goals = {application: len(application.acknowledged) + _COMMITS for application in applications}
    await eventually(lambda: all(len(one.acknowledged) >= goal for one, goal in goals.items()), within=_PATIENCE_S)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
