"""Planned work, as applications see it: `python -m benchmarks.planned`.

Each client has a pool of 16 connections, and runs about 60 transactions a second. `python` uses primacy's client;
`haproxy` connects through HAProxy, and validates each connection at its checkout. `FLAVOR=mysql|mariadb` selects one
flavour, `MODE` one case, and `NODES` the size of the group. A case is a function in `CASES` that does the work;
`add` runs only on MySQL, because a copy to MariaDB is the work of an operator's hook.

| metric | meaning |
|---|---|
| `application_errors` | transactions that failed |
| `unknown_outcomes` | those whose commit was sent, but not answered |
| `longest_stall_ms` | longest time between two commits |
| `lost_acknowledged_writes` | rows that are missing on the primary afterwards |
"""

from __future__ import annotations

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

from primacy.recovery.v1 import health_pb2, recovery_pb2

from benchmarks.report import percentile, progress, report, table
from services.agent.settings import FILE_VARIABLE
from services.shared.registry.policy import Mode
from services.shared.runtime.nodes import Service
from tests.support.agent import agent_of
from tests.support.behind_haproxy import haproxy_of
from tests.support.command_line import primacy
from tests.support.eventually import eventually
from tests.support.lab import Flavor, Fleet, Lab, LabInstance
from tests.support.pooled_application import PooledApplication, through_proxy, with_client
from tests.support.suite import Suite
from tests.support.supervised import supervised

BENCH: Final = "planned"
METRICS: Final = ("application_errors", "unknown_outcomes", "longest_stall_ms", "lost_acknowledged_writes")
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

    async def run(self, verb: str, *arguments: str) -> None:
        """Run a command of `primacy`, which must succeed."""
        done = await primacy(verb, "--nodes", str(self.suite.node(1).node), *arguments, within_s=_COMMAND_S)
        assert done.code == 0, done

    async def settled(self) -> None:
        """Wait until every server is back, and the cluster is healthy."""

        async def is_healthy() -> bool:
            clusters = (await (await self.suite.leader()).health()).clusters
            return all(cluster.verdict == health_pb2.VERDICT_HEALTHY for cluster in clusters)

        await self.suite.settled(self.fleet, primary=await self.primary())
        await eventually(is_healthy, within=_PATIENCE_S, message=self.suite.logs)

    async def primary(self) -> LabInstance:
        published = await (await self.suite.leader()).primaries()
        return next(server for server in self.fleet if server.endpoint in published)


async def switch_over(installation: Installation) -> None:
    """Move the primary role to the next server."""
    servers, primary = list(installation.fleet), await installation.primary()
    target, leader = servers[(servers.index(primary) + 1) % len(servers)], await installation.suite.leader()
    request = recovery_pb2.StartSwitchoverRequest(
        request_id=str(uuid.uuid4()),
        cluster=primary.endpoint,
        successor=target.endpoint,
        owner="benchmark",
        reason="benchmark",
    )
    recovery_id = (await leader.recovery.StartSwitchover(request, timeout=30)).recovery.recovery_id

    async def ended() -> list[recovery_pb2.Recovery]:
        recoveries = await leader.recoveries()
        return [one for one in recoveries if one.recovery_id == recovery_id and one.HasField("end_time")]

    (recovery,) = await eventually(ended, within=_PATIENCE_S)
    assert recovery.state == recovery.STATE_SUCCEEDED, [recovery.error, *(step.error for step in recovery.steps)]
    block = next(step for step in recovery.steps if step.kind == recovery_pb2.STEP_KIND_BLOCK)
    progress(f"recorded stall: {recovery.stall.ToMilliseconds()} ms; {block.outcome}")


async def patch(installation: Installation) -> None:
    """Restart all servers with `primacy roll`. Its command calls back, because this process owns them."""
    servers, socket = {server.port: server for server in installation.fleet}, str(installation.directory / "restart")

    async def restart_one(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await servers[int(await reader.readline())].restart()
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
    grants = ("CLONE_ADMIN, BACKUP_ADMIN ON *.*", "INSERT ON mysql.plugin")
    await (await installation.primary()).execute(*(f"GRANT {grant} TO {accounts.management.user}" for grant in grants))
    login = ("--admin-user", "administrator", "--admin-password-file", str(password_file))
    async with supervised(blank):
        await installation.run("add", blank.endpoint, "--cluster", installation.cluster, *login)
    await installation.run("retire", blank.endpoint)
    blank.kill()


CASES: Final[dict[str, Callable[[Installation], Awaitable[None]]]] = {
    "switchover": switch_over,
    "patch": patch,
    "restart-with-agent": restart_with_agent,
    "restart": restart,
    "add": add,
}


async def main() -> int:
    """Run the benchmark as the environment asks; return 1 if an acknowledged write was lost."""
    rows, lost = [["flavour", "case", "client", *(f"{metric} (max)" for metric in METRICS)]], 0.0
    for flavor in [Flavor(os.environ["FLAVOR"])] if os.environ.get("FLAVOR") else Flavor:
        async with installed(flavor, int(os.environ.get("NODES", "3"))) as installation:
            for case in [os.environ["MODE"]] if os.environ.get("MODE") else CASES:
                if CASES[case] is add and flavor is Flavor.MARIADB:
                    continue
                figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
                for _ in range(int(os.environ.get("RUNS", "10"))):
                    for client, metrics in (await measure(installation, CASES[case])).items():
                        for metric, value in metrics.items():
                            figures[client][metric].append(value)
                for client, series in figures.items():
                    for metric, values in series.items():
                        report(BENCH, "cases", metric, values, case=case, client=client, flavor=flavor.value)
                    cells = (f"{percentile(values, 0.5):.0f} ({max(values):.0f})" for values in series.values())
                    rows.append([flavor.value, case, client, *cells])
                    lost += sum(series["lost_acknowledged_writes"])
    table(*rows)
    return int(bool(lost))


@contextlib.asynccontextmanager
async def installed(flavor: Flavor, node_count: int) -> AsyncIterator[Installation]:
    with tempfile.TemporaryDirectory(prefix="primacy-planned-") as directory:
        async with Lab() as lab:
            fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
            account = fleet.credentials.replication
            settings = {
                "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
                "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(Path(directory))),
            }
            async with Suite(fleet, Path(directory), nodes=node_count, settings=settings) as suite:
                await suite.settled(fleet)
                await suite.set_policy(mode=Mode.ACT, block_period=timedelta(seconds=1))
                async with haproxy_of(suite, fleet) as (proxy, cluster, port):
                    await eventually(lambda: proxy.servers_up(f"{cluster}_primary"), within=30, retry_on=OSError)
                    yield Installation(lab, fleet, suite, cluster, port, Path(directory))


async def measure(
    installation: Installation, work: Callable[[Installation], Awaitable[None]]
) -> dict[str, dict[str, float]]:
    """Return the metrics of each client for one run of a case."""
    fleet, suite = installation.fleet, installation.suite
    await installation.settled()
    nodes = [node.node.endpoint(Service.CONSENSUS) for node in suite.nodes]
    with (
        with_client(fleet, installation.cluster, nodes) as python,
        through_proxy(fleet, installation.proxy_port) as haproxy,
    ):
        await _await_commits(python, haproxy)
        await work(installation)
        await _await_commits(python, haproxy)
    primary, metrics = await installation.primary(), {}
    for client, application in {"python": python, "haproxy": haproxy}.items():
        for error in sorted(set(application.errors)):
            progress(f"{client}: {error}")
        lost = await application.lost_rows(primary)
        values = len(application.errors), application.unknown_count, application.longest_stall_ms, len(lost)
        metrics[client] = dict(zip(METRICS, values, strict=True))
    return metrics


async def _await_commits(*applications: PooledApplication) -> None:
    goals = {application: len(application.acknowledged) + _COMMITS for application in applications}
    await eventually(lambda: all(len(one.acknowledged) >= goal for one, goal in goals.items()), within=_PATIENCE_S)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
