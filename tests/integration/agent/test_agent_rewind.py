"""Rewinds of real servers, with a suite of one node and a real agent. The tests stand in for systemd."""

import asyncio
import contextlib
import getpass
import json
import signal
import struct
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb
from pymysql.constants import COMMAND

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, agent_of, reports
from lab.nodes.command_line import primacy
from lab.nodes.outcome import counts_as_healthy, source_of
from lab.nodes.suite import Suite
from lab.replication import executed_gtids
from services.recovery.export.errors import ExportFailed
from services.recovery.export.rolled_back import first_committed
from services.shared.mysql.connect import ConnectionSettings
from services.shared.registry.policy import Durability
from services.shared.runtime.config.nodes import Service
from services.shared.topology.gtid import difference
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

pytestmark = pytest.mark.timeout(300)
FLAVORS = [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)]
_TABLE = ("CREATE TABLE app.t (id INT PRIMARY KEY, value INT)", "INSERT INTO app.t VALUES (1, 1), (2, 2)")
_CHANGES = ("INSERT INTO app.t VALUES (3, 3)", "UPDATE app.t SET value = 0 WHERE id = 1")


@dataclass
class World:
    fleet: Fleet
    suite: Suite
    agent: Agent

    def logs(self) -> str:
        return self.suite.node(1).processes[Service.RECOVERY].log[-8000:] + self.agent.log[-2000:]

    async def healthy(self) -> LabInstance:
        """Wait until the cluster is healthy under its strict policy; return its primary."""

        async def primary() -> list[LabInstance]:
            (cluster,) = (await self.suite.node(1).health()).clusters
            (entry,) = (await self.suite.node(1).primaries()).values()
            server = next(server for server in self.fleet if server.endpoint == entry.endpoint)
            clients = await server.query("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_%%_clients'")
            is_strict = [row["Value"] for row in clients] == ["2"]
            return [server] if is_strict and counts_as_healthy(cluster) else []

        retried = (grpc.aio.AioRpcError, pymysql.MySQLError)
        return (await eventually(primary, within=90, retry_on=retried, message=self.logs))[0]

    async def successor(self) -> LabInstance:
        """Wait until discovery has read the published primary as a writable one; return it."""

        async def primaries() -> list[LabInstance]:
            (entry,) = (await self.suite.node(1).primaries()).values()
            seen = (await self.suite.node(1).instances())[entry.endpoint]
            is_promoted = not (seen.read_only or seen.channels)
            return [server for server in self.fleet if server.endpoint == entry.endpoint and is_promoted]

        return (await eventually(primaries, within=60, retry_on=grpc.aio.AioRpcError, message=self.logs))[0]

    async def ended(self, kind: pb.RecoveryKind.ValueType, server: LabInstance) -> pb.Recovery:
        """Wait for the end of a recovery of a server; return the first one."""

        async def recoveries() -> list[pb.Recovery]:
            ended = (recovery for recovery in await self.suite.node(1).recoveries() if recovery.HasField("end_time"))
            return [recovery for recovery in ended if (recovery.kind, recovery.instance) == (kind, server.endpoint)]

        matching = await eventually(recoveries, within=60, retry_on=grpc.aio.AioRpcError, message=self.logs)
        return min(matching, key=lambda recovery: recovery.start_time.ToNanoseconds())

    @contextlib.asynccontextmanager
    async def waiting(self, primary: LabInstance, statements: Sequence[str]) -> AsyncIterator[None]:
        """Let statements reach only the binary log of the primary; its process must end within the block."""
        await self.command("setting", "set", "recoveries", "off", "--reason", "test")
        for replica in self.fleet:
            if replica is not primary:
                await replica.execute("STOP REPLICA IO_THREAD")
        with _clients(primary) as clients:
            for statement in statements:
                size = _log_of(primary).stat().st_size
                clients.submit(_commit, primary, statement)
                await eventually(lambda: _log_of(primary).stat().st_size > size, within=30)  # noqa: B023
            yield

    async def crash(self, primary: LabInstance, *, is_power_cut: bool = False) -> None:
        """End a primary together with its agent, wait for its failover, and start the agent again."""
        self.agent.reboot()
        # While no replica receives, a crash of MariaDB looks like a shutdown, after which the failover is refused.
        if is_power_cut or primary.flavor is Flavor.MARIADB:
            primary.vanish()
        primary.kill()
        await primary.shutdown()
        await self.command("setting", "set", "recoveries", "on", "--reason", "test")
        assert (await self.ended(pb.RECOVERY_KIND_DEAD_PRIMARY, primary)).epoch, self.logs()
        primary.reappear()
        self.agent.start()

    async def before_start(self, server: LabInstance) -> str:
        """Run the drop-in until it has an answer: on a busy machine, its time may end before."""

        async def answer() -> str:
            output = await self.agent.before_start(server.port)
            return "" if "in time" in output or "the time ended" in output else output

        return await eventually(answer, within=60, message=self.logs)

    async def rewind(self, server: LabInstance) -> pb.Recovery:
        assert (output := await self.before_start(server)).startswith("primacy: rewound"), output + self.logs()
        return await self.ended(pb.RECOVERY_KIND_REWIND, server)

    async def command(self, *words: str) -> str:
        done = await primacy(*words, environment={"PRIMACY_NODES": str(self.suite.node(1).node)})
        assert not done.err, done
        return done.out


@contextlib.contextmanager
def _clients(server: LabInstance) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        try:
            yield pool
        except BaseException:
            server.kill()
            raise


@contextlib.asynccontextmanager
async def _log_reader(world: World, server: LabInstance) -> AsyncIterator[None]:
    """Read the binary log without registering as a replica, as a client for change data capture does."""
    with server.connect() as client:
        client.query("SET @master_binlog_checksum = 'CRC32', @source_binlog_checksum = 'CRC32'")
        client.query("SET @mariadb_slave_capability = 4")
        client._execute_command(COMMAND.COM_BINLOG_DUMP, struct.pack("<IHI", 4, 0, 666))  # type: ignore[attr-defined]

        async def is_seen() -> bool:
            await world.command("discover", server.endpoint, "--output", "json")
            return len((await world.suite.node(1).instances())[server.endpoint].log_readers) > 2

        await eventually(is_seen, within=90)
        yield


def _commit(server: LabInstance, statement: str) -> None:
    with contextlib.suppress(pymysql.MySQLError), server.connect(timeout_s=200) as connection:
        connection.cursor().execute(statement)


async def _complete_by_kill(primary: LabInstance) -> None:
    """End the wait of the first of `_CHANGES` on MariaDB, so that its client sees success."""
    select = "SELECT id FROM information_schema.processlist WHERE state LIKE '%%semi-sync%%'"
    (session,) = await eventually(lambda: primary.query(select), within=30)
    await primary.execute(f"KILL QUERY {session['id']}")
    await eventually(lambda: primary.query("SELECT 1 FROM app.t WHERE id = 3"), within=30)
    await primary.execute("FLUSH NO_WRITE_TO_BINLOG ENGINE LOGS")


def _log_of(server: LabInstance) -> Path:
    return max(server.data.glob("binlog.0*[0-9]"))


@contextlib.asynccontextmanager
async def world_of(lab: Lab, directory: Path, flavor: Flavor, *options: str) -> AsyncIterator[World]:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, options=("--read-only=ON", *options), semi_sync=True)
    await fleet.primary.execute("SET GLOBAL read_only = OFF", *_TABLE)
    account = fleet.credentials.replication
    settings = {
        "PRIMACY_RECOVERY_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_RECOVERY_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    async with Suite(fleet, directory, nodes=1, settings=settings, asynchronous=True) as suite:
        await suite.settled(fleet)
        await suite.set_policy(
            durability=Durability.STRICT, block_period=timedelta(seconds=1), failure_timeout=timedelta(seconds=2)
        )
        async with agent_of(suite, directory / "agent", *fleet, user=getpass.getuser()) as agent:
            yield World(fleet, suite, agent)


async def rows(server: LabInstance) -> list[tuple[int, ...]]:
    return [tuple(row.values()) for row in await server.query("SELECT * FROM app.t ORDER BY id")]


def step_of(recovery: pb.Recovery, kind: pb.StepKind.ValueType) -> pb.Step:
    (step,) = (step for step in recovery.steps if step.kind == kind)
    return step


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_crashed_primary_rejoins_without_its_waiting_commits(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    compression = "--binlog-transaction-compression=ON" if flavor is Flavor.MYSQL else "--log-bin-compress=ON"
    async with world_of(lab, tmp_path, flavor, compression, "--loose-log-bin-compress-min-len=10") as world:
        old = await world.healthy()
        changes = _CHANGES if flavor is Flavor.MARIADB else (*_CHANGES[:1], "CREATE TABLE app.u (id INT PRIMARY KEY)")
        async with _log_reader(world, old), world.waiting(old, changes):
            assert "no rewind: it has the role `primary`" in await world.before_start(old)
            await world.crash(old)

        rewind = await world.rewind(old)
        assert rewind.state == pb.Recovery.STATE_SUCCEEDED, rewind
        assert "has all its transactions" in await world.before_start(old)
        await old.start()

        rejoin = await world.ended(pb.RECOVERY_KIND_REJOIN, old)
        assert rejoin.state == pb.Recovery.STATE_SUCCEEDED, rejoin
        new = await world.healthy()
        # The reconciliation after a rejoin may restart the IO thread.
        assert await eventually(lambda: source_of(old), within=30) == new.endpoint
        assert await rows(old) == await rows(new) == [(1, 1), (2, 2)]
        assert not await old.query("SHOW TABLES FROM app LIKE 'u'")
        assert not difference(flavor, rewind.rewound, await executed_gtids(new)), "they would be assigned again"
        assert len(rewind.log_readers) == 1, rewind

        name = f"rewound-{rewind.recovery_id}"
        assert f"--saved {name}" in step_of(rewind, pb.STEP_KIND_REWIND).outcome
        options = ("--saved", name, "--directory", str(tmp_path), "--output", "json")
        summary = json.loads(await world.command("server", "errant", "export", old.endpoint, *options))
        assert summary["transactions"] == 2
        assert "INSERT INTO `app`.`t`" in await asyncio.to_thread(Path(summary["directory"], "replay.sql").read_text)

        await _hang_with_waiting_commits(world, new)


async def _hang_with_waiting_commits(world: World, primary: LabInstance) -> None:
    """A primary that its agent could not fence in the failover returns with waiting commits: it is killed."""

    async def asks_for_rewinds() -> bool:
        report = (await reports(world.suite))[0][primary.endpoint]
        return report.asks_for_rewinds and not report.silent

    async def is_reconciled() -> bool:
        """A fence beside another recovery uses SQL. On MySQL, one persists the settings after each failover."""
        last = max(await world.suite.node(1).recoveries(), key=lambda recovery: recovery.start_time.ToNanoseconds())
        is_due = primary.flavor is Flavor.MYSQL and last.kind != pb.RECOVERY_KIND_RECONCILE
        return last.HasField("end_time") and not is_due

    await world.agent.before_start(primary.port)
    await eventually(asks_for_rewinds, within=30)
    async with world.waiting(primary, _CHANGES):
        world.agent.kill()
        primary.stop()
        for replica in world.fleet:
            if replica is not primary:
                await replica.execute("START REPLICA IO_THREAD")
        await world.command("setting", "set", "recoveries", "on", "--reason", "test")
        assert (await world.ended(pb.RECOVERY_KIND_DEAD_PRIMARY, primary)).epoch, world.logs()
        await world.successor()
        world.agent.start()
        await eventually(asks_for_rewinds, within=30)
        await eventually(is_reconciled, within=60, message=world.logs)
        primary.resume()
        fence = await world.ended(pb.RECOVERY_KIND_FENCE, primary)
        assert "was killed" in step_of(fence, pb.STEP_KIND_KILL).outcome, fence
    await primary.shutdown()

    await world.rewind(primary)
    await primary.start()

    await world.healthy()
    assert await rows(primary) == [(1, 1), (2, 2)]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_rewind_proves_that_a_power_cut_has_lost_nothing(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        old = await world.healthy()
        async with world.waiting(old, _CHANGES):
            await world.crash(old, is_power_cut=True)
        failover = await world.ended(pb.RECOVERY_KIND_DEAD_PRIMARY, old)
        assert failover.loss.provisional

        await world.rewind(old)
        await old.start()

        assert (await world.ended(pb.RECOVERY_KIND_REJOIN, old)).state == pb.Recovery.STATE_SUCCEEDED
        assert await rows(old) == await rows(await world.healthy()) == [(1, 1), (2, 2)]
        assert "none, proven" in await world.command("history", failover.recovery_id, "--full")


@pytest.mark.mariadb
async def test_replaced_primary_that_has_completed_a_commit_is_not_killed_for_a_rewind(
    lab: Lab, tmp_path: Path
) -> None:
    async def asks_for_rewinds() -> bool:
        report = (await reports(world.suite))[0][old.endpoint]
        return report.asks_for_rewinds and not report.silent

    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        old = await world.healthy()
        await world.agent.before_start(old.port)
        async with world.waiting(old, _CHANGES):
            world.agent.kill()
            old.stop()
            for replica in world.fleet.replicas:
                await replica.execute("START REPLICA IO_THREAD")
            await world.command("setting", "set", "recoveries", "on", "--reason", "test")
            assert (await world.ended(pb.RECOVERY_KIND_DEAD_PRIMARY, old)).epoch, world.logs()
            await world.command("setting", "set", "recoveries", "off", "--reason", "test")
            world.agent.start()
            await eventually(asks_for_rewinds, within=30)
            old.resume()
            select = "SELECT id FROM information_schema.processlist WHERE state LIKE '%%semi-sync%%'"
            (session,) = await eventually(lambda: old.query(select), within=30)
            await old.execute(f"KILL QUERY {session['id']}")
            await eventually(lambda: old.query("SELECT 1 FROM app.t WHERE id = 3"), within=30)
            await world.command("setting", "set", "recoveries", "on", "--reason", "test")
            fence = await world.ended(pb.RECOVERY_KIND_FENCE, old)

        assert fence.extra.possibly_acknowledged, fence
        assert (3, 3) in await rows(old)


@pytest.mark.mariadb
async def test_a_commit_that_a_kill_has_completed_keeps_mariadb_out(lab: Lab, tmp_path: Path) -> None:
    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        old = await world.healthy()
        async with world.waiting(old, _CHANGES[:1]):
            discovery = world.suite.node(1).processes[Service.DISCOVERY]
            discovery.signal(signal.SIGSTOP)  # A probe that sees the commit prevents the failover.
            await _complete_by_kill(old)
            world.agent.reboot()
            old.vanish()
            old.kill()
            discovery.signal(signal.SIGCONT)
            await world.crash(old)
        rewind = await world.rewind(old)
        await old.start()

        rejoin = await world.ended(pb.RECOVERY_KIND_REJOIN, old)

        assert "was committed" in step_of(rejoin, pb.STEP_KIND_CHECK_ROWS).error, rejoin
        assert rejoin.extra.possibly_acknowledged
        refusal = await primacy(
            "server", "rejoin", old.endpoint, environment={"PRIMACY_NODES": str(world.suite.node(1).node)}
        )
        assert "may have the rows" in " ".join((refusal.out + refusal.err).split()), refusal
        assert not await source_of(old)
        exported = await world.command("server", "errant", "export", old.endpoint, "--directory", str(tmp_path))
        assert f"--saved rewound-{rewind.recovery_id}" in " ".join(exported.split())

        await _check_with_a_cascade(await world.successor())


async def _check_with_a_cascade(server: LabInstance) -> None:
    """The log of a cascading delete lacks the rows of the child, so they cannot be checked."""
    await server.execute(
        "CREATE TABLE app.child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES app.t (id) ON DELETE CASCADE)",
        "DELETE FROM app.t WHERE id = 2",
    )
    account = server.credentials.management
    key, settings = InstanceKey(server.host, server.port), ConnectionSettings(account.user, account.password)
    with pytest.raises(ExportFailed, match="may have cascaded"):
        await asyncio.to_thread(first_committed, key, _log_of(server).read_bytes(), settings)


@pytest.mark.mariadb
async def test_a_commit_that_a_probe_has_seen_completed_by_a_kill_prevents_the_failover(
    lab: Lab, tmp_path: Path
) -> None:
    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        old, node = await world.healthy(), world.suite.node(1)

        async def is_counted() -> bool:
            return (await node.instances())[old.endpoint].semi_sync.unacknowledged_count == 1

        async def is_refused() -> bool:
            status = await primacy("status", environment={"PRIMACY_NODES": str(node.node)})
            assert "strict durability forbids a possible data loss" in " ".join(status.out.split()), status.out
            return True

        async with world.waiting(old, _CHANGES[:1]):
            await _complete_by_kill(old)
            await eventually(is_counted, within=30)
            world.agent.reboot()
            old.vanish()
            old.kill()
        await world.command("setting", "set", "recoveries", "on", "--reason", "test")

        await eventually(is_refused, within=60, message=world.logs)
        assert [entry.endpoint for entry in (await node.primaries()).values()] == [old.endpoint]
