"""A cluster with one node that can rebuild its servers, and the commands and waits of its tests."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.outcome import counts_as_healthy, protect
from lab.nodes.suite import Suite
from lab.rebuild_hook import DatabaseHost, rebuild_hook
from services.shared.mysql.account_sql import account_statements
from services.shared.mysql.privileges import INSTALLED_TASKS, READER_TASKS
from services.shared.registry.policy import Durability
from tests.support.recovery.lab_world import insert


async def run(suite: Suite, line: str) -> Done:
    return await primacy(*line.split(), environment={"PRIMACY_NODES": str(suite.node(1).node)}, within_s=120)


async def newest(suite: Suite, kind: int, *, state: int = pb.Recovery.STATE_SUCCEEDED) -> pb.Recovery:
    """Wait for the end of the newest recovery of a kind, and check its state."""

    async def ended() -> list[pb.Recovery]:
        recoveries = [recovery for recovery in await suite.node(1).recoveries() if recovery.kind == kind][:1]
        return [recovery for recovery in recoveries if recovery.HasField("end_time")]

    (recovery,) = await eventually(ended, within=90, message=suite.logs)
    assert recovery.state == state, recovery.error
    return recovery


async def start(suite: Suite, line: str) -> None:
    """Start a recovery as soon as no other one is open."""

    async def is_started() -> bool:
        result = await run(suite, f"{line} --no-wait")
        assert result.code == 0, result.err
        return True

    await eventually(is_started, within=20)


@contextlib.asynccontextmanager
async def managed(
    fleet: Fleet,
    directory: Path,
    *others: LabInstance,
    withheld: str = "",
    damage: Sequence[str] = (),
    first: Sequence[str] = (),
    is_broken: bool = False,
    asynchronous: bool = False,
) -> AsyncIterator[Suite]:
    """Run a node; MySQL has the accounts of `primacy init`, and `withheld` is then run on the primary.

    Args:
        damage: MariaDB: statements that the rebuild hook runs on its copy, without logging them.
        first: Statements for the primary, just before the node starts to watch it.
        is_broken: These statements break the replication, so the cluster does not settle.
    """
    servers, credentials = {server.endpoint: server for server in (*fleet, *others)}, fleet.credentials
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": credentials.replication.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(credentials.replication.password_file(directory)),
    }

    def host_at(endpoint: str) -> DatabaseHost:
        server = servers[endpoint]

        async def start_copy(*options: str) -> None:
            await server.start("--read-only", *options)
            assert await server.query("SELECT @@GLOBAL.tx_read_only AS binds_all") == [{"binds_all": 1}]
            await server.execute("SET SESSION TRANSACTION READ WRITE", "SET sql_log_bin = 0", *damage)

        return DatabaseHost(server.data, credentials.root, server.shutdown, start_copy)

    async with contextlib.AsyncExitStack() as stack:
        if fleet.primary.flavor is Flavor.MARIADB:
            hook = rebuild_hook(socket.create_server(("127.0.0.1", 0)), host_at)
            settings["PRIMACY_RECOVERY_HOOKS"] = await stack.enter_async_context(hook)
        else:
            script = [
                *account_statements(f"{credentials.reader.user}@%", credentials.reader.password, READER_TASKS),
                *account_statements(
                    f"{credentials.management.user}@%", credentials.management.password, INSTALLED_TASKS
                ),
            ]
            for server in (fleet.primary, *others):
                await server.execute(f"DROP USER {credentials.reader.user}, {credentials.management.user}", *script)
            await fleet.primary.execute(*filter(None, [withheld]))
        await insert(fleet.primary, 1)
        await fleet.caught_up()
        await fleet.primary.execute(*first)
        suite = await stack.enter_async_context(
            Suite(fleet, directory / "suite", nodes=1, settings=settings, asynchronous=asynchronous)
        )
        if fleet.replicas and not is_broken:
            await (suite.settled(fleet) if asynchronous else protect(suite, fleet))
        else:  # A single server without a name is not published.
            await suite.leader()
            await suite.discover(fleet.primary)
        yield suite


async def crash_with_waiting_commit(suite: Suite, fleet: Fleet) -> None:
    """Kill the primary while the commit of row 4711 waits, which no replica has received."""
    assert (await run(suite, "setting set recoveries off --reason test")).code == 0
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA IO_THREAD")
    commit = asyncio.create_task(fleet.primary.execute("INSERT INTO app.writes (id) VALUES (4711)", timeout_s=60))
    waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'"
    await eventually(lambda: fleet.primary.query(waiting), within=30)
    fleet.primary.kill()
    with pytest.raises(pymysql.OperationalError):
        await commit
    for replica in fleet.replicas:
        await replica.execute("START REPLICA IO_THREAD")
    assert (await run(suite, "setting set recoveries on --reason test")).code == 0


async def is_healthy(suite: Suite) -> bool:
    (cluster,) = (await suite.node(1).health()).clusters
    assert counts_as_healthy(cluster), [condition.reason for condition in cluster.conditions]
    return True


@contextlib.asynccontextmanager
async def protected(
    topology: str, flavor: Flavor, directory: Path, *, behind_proxies: bool = False
) -> AsyncIterator[tuple[Suite, Fleet]]:
    """Run a node with a healthy cluster under the default."""
    async with Lab() as lab:
        fleet = await lab.deploy(
            topology, flavor=flavor, semi_sync=True, behind_proxies=behind_proxies, options=["--read-only=ON"]
        )
        await fleet.primary.execute("SET GLOBAL read_only = OFF")
        async with managed(fleet, directory) as suite:
            await eventually(lambda: is_healthy(suite), within=60)
            yield suite, fleet


@contextlib.asynccontextmanager
async def strict(topology: str, flavor: Flavor, directory: Path) -> AsyncIterator[tuple[Suite, Fleet]]:
    """Run a node with a cluster that never degrades, so that commits keep waiting."""
    async with Lab() as lab:
        fleet = await lab.deploy(topology, flavor=flavor, semi_sync=True, options=["--read-only=ON"])
        await fleet.primary.execute("SET GLOBAL read_only = OFF")
        async with managed(fleet, directory) as suite:
            await suite.set_policy(durability=Durability.STRICT)
            await suite.caught_up()
            yield suite, fleet


async def status_has(suite: Suite, text: str) -> bool:
    assert text in " ".join((await run(suite, "status")).out.split())
    return True
