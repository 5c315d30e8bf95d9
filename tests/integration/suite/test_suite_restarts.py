"""Servers of a strict cluster restart under writes: no acknowledged write is lost, and commits resume by themselves."""

import asyncio
import contextlib
import getpass
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import agent_of, reports
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.outcome import await_protection, ended_of_kind, ended_recovery, is_strict_in_force
from lab.nodes.suite import Suite
from lab.supervised import supervised
from lab.writer import Writer
from services.shared.mysql.option_file import parse_options
from services.shared.runtime.config.nodes import Service
from tests.support.recovery.agents import allowing
from tests.support.suite.managed import crash_with_waiting_commit, managed

pytestmark = pytest.mark.timeout(300)
DEGRADING = "--durability strict --degrade-after 5s"


@dataclass
class Shop:
    """A strict cluster with three clients: on MariaDB, a second waiting commit locks the binary log."""

    fleet: Fleet
    suite: Suite
    operator: Operator
    writers: Sequence[Writer]

    async def until(self, condition: Callable[[], Awaitable[object] | object], within: float = 40) -> None:
        try:
            await eventually(condition, within=within, retry_on=(pymysql.MySQLError, grpc.aio.AioRpcError))
        except AssertionError as error:
            history = [describe(recovery) for recovery in reversed(await self.suite.node(1).recoveries())]
            error.add_note("\n".join([*history, await self.operator.run("status shop --full", code=None)]))
            raise

    async def health(self) -> health_pb2.ClusterHealth:
        (cluster,) = (await self.suite.node(1).health()).clusters
        return cluster

    async def is_degraded(self) -> bool:
        return (await self.health()).HasField("degrade_time")

    async def is_in_sync(self) -> bool:
        health = await self.health()
        is_proven = health.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE and not health.HasField("degrade_time")
        return is_proven and await is_strict_in_force(self.suite.node(1))

    async def is_healthy(self) -> bool:
        return (await self.health()).verdict == health_pb2.VERDICT_HEALTHY

    async def status(self) -> str:
        return " ".join((await self.operator.run("status shop", code=None)).split())

    async def reports(self, text: str) -> None:
        async def is_reported() -> bool:
            return text in await self.status()

        await self.until(is_reported)

    @contextlib.asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        with contextlib.ExitStack() as stack:
            for writer in self.writers:
                stack.enter_context(writer)
            await self.commits()
            yield

    async def commits(self) -> None:
        counts = [writer.count for writer in self.writers]
        await self.until(
            lambda: all(writer.count > count + 5 for writer, count in zip(self.writers, counts, strict=True))
        )

    async def recoveries(self, kind: int) -> list[pb.Recovery]:
        return [recovery for recovery in await self.suite.node(1).recoveries() if recovery.kind == kind]

    async def assert_nothing_lost(self, *other_writers: Writer) -> None:
        (primary,) = (server for server in self.fleet if server.endpoint == self.writers[0].endpoint)
        for writer in (*self.writers, *other_writers):
            assert not await writer.lost_ids(primary)


def describe(recovery: pb.Recovery) -> str:
    steps = (
        f"\n    {pb.StepKind.Name(step.kind)} {step.instance}: {step.error or step.outcome}" for step in recovery.steps
    )
    kind, state = pb.RecoveryKind.Name(recovery.kind), pb.Recovery.State.Name(recovery.state)
    return f"{recovery.start_time.ToDatetime():%T} {kind} {recovery.instance} {state} {recovery.error}{''.join(steps)}"


async def make_strict(fleet: Fleet, suite: Suite, policy: str = DEGRADING, *, may_fail_over: bool = True) -> Shop:
    writers = [
        Writer(tuple(fleet), first_id=number * 10**6, answer_timeout_s=60, pause_s=0.005) for number in (1, 2, 3)
    ]
    shop = Shop(fleet, suite, await named_shop(suite, fleet), writers)
    if policy:
        await shop.operator.run(f"policy set shop {policy} --reason test", within_s=90)
    await (shop.until(shop.is_in_sync) if may_fail_over else await_protection(suite))
    return shop


@contextlib.asynccontextmanager
async def shop_of(
    lab: Lab,
    directory: Path,
    topology: str,
    flavor: Flavor,
    policy: str = DEGRADING,
    *,
    starts_writable: bool = False,
    records_starts: bool = True,
) -> AsyncIterator[Shop]:
    """Yield a cluster whose MariaDB servers start without semi-sync, as they do without primacy's option file."""
    options = [] if starts_writable else ["--read-only=ON"]
    fleet = await lab.deploy(topology, flavor=flavor, semi_sync=flavor is Flavor.MYSQL, options=options)
    await fleet["p"].execute("SET GLOBAL read_only = OFF")
    async with suite_of(fleet, directory, records_starts=records_starts) as suite:
        shop = await make_strict(fleet, suite, policy, may_fail_over=records_starts)
        async with shop.writing():
            yield shop


async def start(server: LabInstance) -> None:
    await server.start(persisted=server.flavor is Flavor.MYSQL)


async def has_semi_sync_replica(primary: LabInstance) -> bool:
    return await primary.status("Rpl_semi_sync_master_clients") == "1"


async def has_run_for(server: LabInstance, seconds: int) -> bool:
    return int(await server.status("Uptime")) >= seconds


@pytest.mark.parametrize(
    ("flavor", "policy", "starts_writable"),
    [
        pytest.param(Flavor.MARIADB, "--durability strict", True, marks=pytest.mark.mariadb, id="mariadb-writable"),
        pytest.param(Flavor.MYSQL, DEGRADING, False, marks=pytest.mark.mysql, id="mysql-degrading"),
    ],
)
async def test_commits_resume_after_a_crash_of_all_servers_if_the_primary_starts_last(
    lab: Lab, tmp_path: Path, flavor: Flavor, policy: str, starts_writable: bool
) -> None:
    async with shop_of(lab, tmp_path, "p -> a b", flavor, policy, starts_writable=starts_writable) as shop:
        p, a, b = shop.fleet
        for server in (a, b, p):
            server.kill()
        await asyncio.gather(start(a), start(b))
        await shop.until(lambda: has_run_for(a, 20))
        await start(p)

        await shop.commits()
        # A primary that has started writable gets no failover without an agent.
        await shop.until(partial(is_strict_in_force, shop.suite.node(1)) if starts_writable else shop.is_in_sync)
        await shop.commits()
        await shop.assert_nothing_lost()

        async def was_reopened_once() -> bool:
            reopenings = await shop.recoveries(pb.RECOVERY_KIND_RESTARTED_PRIMARY)
            states = [recovery.state for recovery in reopenings]
            assert states == [pb.Recovery.STATE_SUCCEEDED], list(map(describe, reopenings))
            return True

        await shop.until(was_reopened_once)


@pytest.mark.mariadb
async def test_commits_that_a_replica_has_received_without_semi_sync_are_completed(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, "p -> r", Flavor.MARIADB, "--durability strict") as shop:
        r = shop.fleet["r"]
        r.kill()
        await r.start("--rpl-semi-sync-slave-enabled=OFF")

        await shop.commits()
        assert all(writer.offered <= writer.count + 1 for writer in shop.writers), "no client has seen an error"
        await shop.until(shop.is_in_sync)
        await shop.assert_nothing_lost()


@pytest.mark.mariadb
async def test_commits_are_completed_also_if_an_operator_has_restored_semi_sync(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, "p -> r", Flavor.MARIADB, "--durability strict") as shop:
        p, r = shop.fleet
        recovery = shop.suite.node(1).processes[Service.RECOVERY]
        recovery.signal(signal.SIGSTOP)  # No maintenance mode keeps it from ending the wait itself.
        waiting = (
            "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%' AND time >= 2"
        )
        for value in ("OFF", "ON"):
            switch = f"SET GLOBAL rpl_semi_sync_slave_enabled = {value}"
            await r.execute("STOP REPLICA IO_THREAD", switch, "START REPLICA IO_THREAD")
            await shop.until(lambda: p.query(waiting))
        await shop.until(lambda: has_semi_sync_replica(p))
        recovery.signal(signal.SIGCONT)

        await shop.commits()
        await shop.assert_nothing_lost()


@pytest.mark.mariadb
async def test_primary_whose_replica_cannot_connect_is_degraded_by_its_reopening(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, "p -> r", Flavor.MARIADB, "--durability strict --degrade-after 1h") as shop:
        p, node = shop.fleet["p"], shop.suite.node(1)
        node.signal(signal.SIGSTOP)
        await p.execute("SET sql_log_bin = 0", f"ALTER USER {shop.fleet.credentials.replication.user} ACCOUNT LOCK")
        p.kill()
        await start(p)
        node.signal(signal.SIGCONT)

        await shop.commits()
        reopening = await ended_of_kind(shop.suite, pb.RECOVERY_KIND_RESTARTED_PRIMARY, p)
        assert reopening.state == pb.Recovery.STATE_SUCCEEDED, describe(reopening)
        await shop.until(shop.is_degraded)
        await shop.assert_nothing_lost()


@pytest.mark.mysql
async def test_primary_that_restarts_without_a_replica_is_degraded_by_its_reopening(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, "p -> r", Flavor.MYSQL, "--durability strict --degrade-after 1h") as shop:
        p, r = shop.fleet
        r.kill()
        p.kill()
        await start(p)

        await shop.commits()
        reopening = await ended_of_kind(shop.suite, pb.RECOVERY_KIND_RESTARTED_PRIMARY, p)
        assert reopening.state == pb.Recovery.STATE_SUCCEEDED, describe(reopening)
        await shop.until(shop.is_degraded)

        await start(r)
        await shop.until(shop.is_in_sync)
        await shop.assert_nothing_lost()


@pytest.mark.mysql
async def test_primary_that_is_shut_down_under_writes_is_replaced(lab: Lab, tmp_path: Path) -> None:
    async with (
        shop_of(lab, tmp_path, "p -> r", Flavor.MYSQL) as shop,
        agent_of(shop.suite, tmp_path, *shop.fleet, user=getpass.getuser()),
    ):
        p = shop.fleet["p"]
        await p.shutdown()

        await shop.commits()
        failover = await ended_recovery(shop.suite, p)
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE)
        assert len(await shop.recoveries(pb.RECOVERY_KIND_DEAD_PRIMARY)) == 1
        await shop.assert_nothing_lost()


@pytest.mark.mariadb
async def test_primary_that_may_start_writable_loses_nothing_with_the_option_file_of_its_agent(
    lab: Lab, tmp_path: Path
) -> None:
    async with shop_of(lab, tmp_path, "p -> a b", Flavor.MARIADB, starts_writable=True, records_starts=False) as shop:
        p, file = shop.fleet["p"], tmp_path / "p.cnf"
        await shop.reports(f"{p.endpoint} may start writable")
        status = await shop.status()
        assert not await shop.is_healthy()
        assert "lose nothing" not in status
        assert "primacy access invite --agent" in status

        async with contextlib.AsyncExitStack() as stack:
            agents = [
                await stack.enter_async_context(
                    agent_of(shop.suite, tmp_path / server.name, server, **allowing(tmp_path / f"{server.name}.cnf"))
                )
                for server in shop.fleet
            ]

            async def has_stored_options() -> bool:
                return "read_only" in (await reports(shop.suite))[0][p.endpoint].option_file.options

            await shop.until(has_stored_options)
            await shop.reports(f"{p.endpoint} starts writable")  # The servers of the lab read no option file.

            with Writer([p], first_id=10**7) as direct_client:
                p.kill()
                await ended_recovery(shop.suite, p)
                await agents[0].before_start(p.port)
                await p.start(*(f"--{name}={value}" for name, value in parse_options(file.read_text()).items()))
                await ended_of_kind(shop.suite, pb.RECOVERY_KIND_REJOIN, p)
            await shop.commits()
            await shop.assert_nothing_lost(direct_client)


@pytest.mark.mariadb
async def test_observed_read_only_start_outlasts_a_switchover_and_the_node(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, "p -> r", Flavor.MARIADB, records_starts=False) as shop:
        p, node = shop.fleet["p"], shop.suite.node(1)
        await shop.reports(f"{p.endpoint} may start writable")
        node.signal(signal.SIGSTOP)
        await p.restart()
        node.signal(signal.SIGCONT)
        await shop.commits()
        await shop.until(shop.is_healthy)

        await shop.operator.run("switchover shop --to {r}")
        node.kill()
        node.start()
        await shop.reports("and lose nothing")


@pytest.mark.mariadb
async def test_writes_of_a_former_primary_that_has_started_writable_are_kept(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with managed(fleet, tmp_path) as suite:
        shop, p = await make_strict(fleet, suite), fleet["p"]
        await crash_with_waiting_commit(suite, fleet)  # That row alone would allow an automatic rebuild.
        await ended_recovery(suite, p)
        async with shop.writing():  # The new primary stays ahead in sequence numbers.
            await shop.until(lambda: shop.writers[0].count > 100)
            suite.node(1).signal(signal.SIGSTOP)
            await p.start()
            with Writer([p], first_id=10**7, pause_s=0.05) as direct_client:
                await eventually(lambda: direct_client.count > 5, within=10)
                suite.node(1).signal(signal.SIGCONT)
                await shop.reports("primacy server rebuild")

        assert "clients may have seen committed" in await shop.status()
        assert not await shop.recoveries(pb.RECOVERY_KIND_REBUILD)
        assert not await direct_client.lost_ids(p)


@pytest.mark.mariadb
async def test_end_of_a_degradation_interrupts_a_rebuild_only_once(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, options=["--read-only=ON"])
    await (p := fleet["p"]).execute("SET GLOBAL read_only = OFF")
    async with managed(fleet, tmp_path) as suite:
        shop = await make_strict(fleet, suite)
        await crash_with_waiting_commit(suite, fleet)
        successor = (await ended_recovery(suite, p)).successor
        primary, third = sorted((fleet["a"], fleet["b"]), key=lambda server: server.endpoint != successor)

        async def get_rebuilds() -> list[pb.Recovery]:
            return await shop.recoveries(pb.RECOVERY_KIND_REBUILD)

        async def is_copying() -> bool:
            steps = (step for rebuild in await get_rebuilds() for step in rebuild.steps)
            return any((step.kind, step.state) == (pb.STEP_KIND_COPY, pb.Step.STATE_RUNNING) for step in steps)

        async def is_rebuilt() -> bool:
            return any(rebuild.state == pb.Recovery.STATE_SUCCEEDED for rebuild in await get_rebuilds())

        async with shop.writing():
            third.kill()
            await shop.until(shop.is_degraded)
            with primary.connect() as other_backup:  # It keeps the copy from ending.
                other_backup.cursor().execute("BACKUP STAGE START")
                await p.start()
                await shop.until(is_copying)
                await start(third)
                await shop.until(shop.is_in_sync)
            async with supervised(p):
                await shop.until(is_rebuilt, within=90)
            await shop.commits()

        rebuilds = await get_rebuilds()
        assert len(rebuilds) == 2, "\n".join(map(describe, rebuilds))
        await shop.assert_nothing_lost()
