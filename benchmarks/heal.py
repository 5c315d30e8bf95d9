"""`make bench NAME=heal`: how long a strict cluster of three needs to be healthy again after its primary has crashed.

Under the writes of 24 clients, the primary and its agent are killed, as by a power cut. After the failover both are
started again, in the way of their units. No command is given. Each run hits the primary that the last one has left.

With agents, a rewind removes what the old primary alone has. Without them, the policy allows a rebuild for that.
`AGENT=1` or `AGENT=0` measures one of the two, and `FLAVOR=mariadb` one flavor.

The copy of MariaDB by agents follows; see `agent_copy.py`. `MODE=power-cut` or `MODE=copy` measures one of the two.
"""

import asyncio
import contextlib
import getpass
import os
import socket
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final

import grpc
import pymysql
from primacy.recovery.v1 import recovery_pb2 as pb

from benchmarks.agent_copy import measure_copies
from benchmarks.report import progress, report, report_value
from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, agent_of
from lab.nodes.command_line import primacy
from lab.nodes.outcome import counts_as_healthy
from lab.nodes.suite import Suite
from lab.rebuild_hook import DatabaseHost, rebuild_hook
from lab.replication import executed_gtids
from lab.writer import Writer
from services.shared.registry.policy import Durability

_BENCH, _MODE = "heal", "power-cut"
_CLIENTS: Final = 24
_WARM_WRITES: Final = 5 * _CLIENTS
_IDS_A_CLIENT: Final = 100_000
_WITHIN_S: Final = 240.0
_RETRIED: Final = (grpc.aio.AioRpcError, pymysql.MySQLError)


async def main() -> None:
    runs, mode = int(os.environ.get("RUNS") or 10), os.environ.get("MODE")
    if mode != "copy":
        await _measure_power_cuts(runs)
    if mode != _MODE and os.environ.get("FLAVOR") != "mysql" and os.environ.get("AGENT") != "0":
        await measure_copies(runs)


async def _measure_power_cuts(runs: int) -> None:
    flavor, agent = os.environ.get("FLAVOR"), os.environ.get("AGENT")
    for measured in [Flavor(flavor)] if flavor else Flavor:
        for has_agents in [agent == "1"] if agent else (True, False):
            with tempfile.TemporaryDirectory() as directory:
                async with Lab() as lab:
                    fleet = await lab.deploy("p -> r1 r2", flavor=measured, semi_sync=True, options=["--read-only=ON"])
                    await fleet.primary.execute("SET GLOBAL read_only = OFF")
                    async with _watched(fleet, Path(directory), has_agents=has_agents) as (suite, agents):
                        await _measure(fleet, suite, agents, runs)


@contextlib.asynccontextmanager
async def _watched(
    fleet: Fleet, directory: Path, *, has_agents: bool
) -> AsyncIterator[tuple[Suite, Mapping[LabInstance, Agent]]]:
    """Yield a node that keeps a fleet strict without a cap on promotions, and the agents by their servers."""
    account, servers = fleet.credentials.replication, {server.endpoint: server for server in fleet}
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }

    def host_at(endpoint: str) -> DatabaseHost:
        server = servers[endpoint]
        return DatabaseHost(server.data, fleet.credentials.root, server.shutdown, server.start)

    async with contextlib.AsyncExitStack() as stack:
        if not has_agents and fleet.primary.flavor is Flavor.MARIADB:
            hook = rebuild_hook(socket.create_server(("127.0.0.1", 0)), host_at)
            settings["PRIMACY_RECOVERY_HOOKS"] = await stack.enter_async_context(hook)
        suite = await stack.enter_async_context(Suite(fleet, directory / "suite", nodes=1, settings=settings))
        await suite.settled(fleet)
        await suite.set_policy(
            durability=Durability.STRICT, block_period=timedelta(seconds=1), rebuild_unacknowledged=not has_agents
        )
        words = ("setting", "set", "brake.recoveries", "0", "--reason", "bench")
        await primacy(*words, environment={"PRIMACY_NODES": str(suite.node(1).node)})
        agents = {
            server: await stack.enter_async_context(
                agent_of(suite, directory / server.name, server, user=getpass.getuser())
            )
            for server in (fleet if has_agents else ())
        }
        yield suite, agents


async def _measure(fleet: Fleet, suite: Suite, agents: Mapping[LabInstance, Agent], runs: int) -> None:
    seconds, counts, seen = list[float](), Counter[str](), set[str]()
    primary = await _healthy(fleet, suite)
    for run in range(runs):
        writers = [
            Writer([primary], first_id=(run * _CLIENTS + client) * _IDS_A_CLIENT + 1) for client in range(_CLIENTS)
        ]
        await _crash_under_load(primary, agents.get(primary), writers)
        await _failed_over(suite, primary)
        start_s = time.monotonic()
        await _start(primary, agents.get(primary))
        primary = await _healthy(fleet, suite, restarted=primary)
        seconds.append(time.monotonic() - start_s)

        for recovery in await suite.node(1).recoveries():
            if recovery.recovery_id not in seen:
                seen.add(recovery.recovery_id)
                counts["copies"] += any(step.kind == pb.STEP_KIND_COPY for step in recovery.steps)
                counts["rewinds"] += recovery.kind == pb.RECOVERY_KIND_REWIND
                counts["operator_commands"] += recovery.started_by != "automatic"
        counts["lost_acknowledged_writes"] += sum([len(await writer.lost_ids(primary)) for writer in writers])
        counts["unequal_checksums"] += len(await _checksums(fleet)) > 1
        progress(f"{primary.flavor.value}, run {run + 1} of {runs}: healthy after {seconds[-1]:.1f} s; {dict(counts)}")
    conditions = {"flavor": primary.flavor.value, "agent": bool(agents), "clients": _CLIENTS}
    report(_BENCH, _MODE, "seconds_to_healthy", seconds, **conditions, load_average=round(os.getloadavg()[0], 1))
    for metric, count in counts.items():
        report_value(_BENCH, _MODE, metric, count, **conditions)


async def _crash_under_load(primary: LabInstance, agent: Agent | None, writers: Sequence[Writer]) -> None:
    with contextlib.ExitStack() as load:
        for writer in writers:
            load.enter_context(writer)
        await eventually(lambda: sum(writer.count for writer in writers) >= _WARM_WRITES, within=_WITHIN_S)
        if agent is not None:
            agent.reboot()
        primary.kill()
    await primary.shutdown()


async def _failed_over(suite: Suite, failed: LabInstance) -> None:
    async def is_replaced() -> bool:
        node = suite.node(1)
        is_published = all(entry.endpoint != failed.endpoint for entry in (await node.primaries()).values())
        return is_published and all(recovery.HasField("end_time") for recovery in await node.recoveries())

    await eventually(is_replaced, within=_WITHIN_S, retry_on=_RETRIED, message=suite.logs)


async def _start(server: LabInstance, agent: Agent | None) -> None:
    if agent is not None:
        agent.start()
        progress(await agent.before_start(server.port))
    await server.start(persisted=server.flavor is Flavor.MYSQL)


async def _healthy(fleet: Fleet, suite: Suite, restarted: LabInstance | None = None) -> LabInstance:
    """Wait until the cluster is healthy and strict, and return its primary; a clone's restart is made meanwhile."""

    async def primaries() -> list[LabInstance]:
        if restarted is not None and restarted.flavor is Flavor.MYSQL:
            await restarted.start(persisted=True)
        (cluster,) = (await suite.node(1).health()).clusters
        if not counts_as_healthy(cluster):
            await asyncio.sleep(0.1)
            return []
        (entry,) = (await suite.node(1).primaries()).values()
        primary = next(server for server in fleet if server.endpoint == entry.endpoint)
        clients = await primary.query("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_%_clients'")
        return [primary] if [row["Value"] for row in clients] == ["2"] else []

    return (await eventually(primaries, within=_WITHIN_S, retry_on=_RETRIED, message=suite.logs))[0]


async def _checksums(fleet: Fleet) -> set[object]:
    async def have_caught_up() -> bool:
        return len({await executed_gtids(server) for server in fleet}) == 1

    await eventually(have_caught_up, within=_WITHIN_S)
    return {(await server.query("CHECKSUM TABLE app.writes", timeout_s=60))[0]["Checksum"] for server in fleet}


if __name__ == "__main__":
    asyncio.run(main())
