"""Binary logs fill no disk, and no purge costs a replica. Three strict servers, each on a small file system."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import change_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.distribution import default_version
from lab.eventually import eventually
from lab.nodes.agent import agent_of, copying_agent
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.outcome import ended_recovery
from lab.nodes.suite import Suite
from lab.replication import executed_gtids, has_applied
from lab.sites.deployment import require_privileges
from lab.small_disk import fill, other_data, small_disk
from lab.supervised import supervised
from services.recovery.health.verdict import list_causes
from services.shared.mysql.privileges import COMMAND_TASKS, Task
from services.shared.runtime.config.nodes import Service
from tests.support.lab_servers import FLAVORS, reading_log
from tests.support.suite.managed import start

pytestmark = pytest.mark.timeout(600)
_MIB = 1 << 20
_FREE_MB = 110
"""Enough for a copy of a server beside its data."""
_TEMPORARY_MB = 12
"""The temporary tablespace, which a shutdown deletes."""
_OPTIONS = (
    "--read-only=ON",
    f"--max-binlog-size={_MIB}",
    f"--relay-log-space-limit={4 * _MIB}",
    "--loose-binlog-rows-query-log-events=ON",
)
_UPDATE = f"UPDATE /* {'x' * (_MIB // 2)} */ shop.batch SET revision = revision + 1"
"""Half a MiB in the binary log, which has the text of each statement."""


@dataclass
class Shop:
    fleet: Fleet
    suite: Suite
    operator: Operator
    restarts_copies: bool = True

    async def until(self, condition: Callable[[], Awaitable[object] | object], within: float = 60) -> None:
        recovery, errors = self.suite.node(1).processes[Service.RECOVERY], (pymysql.MySQLError, grpc.aio.AioRpcError)
        await eventually(condition, within=within, retry_on=errors, message=lambda: recovery.log[-1500:])

    async def write(self, size_mb: int, primary: str = "p", pause_s: float = 0.25) -> None:
        """Run a batch job; each of its commits must succeed."""
        for _ in range(2 * size_mb):
            await asyncio.gather(self.fleet[primary].execute(_UPDATE, timeout_s=30), asyncio.sleep(pause_s))

    async def causes(self) -> list[Condition]:
        return list_causes((await self.suite.node(1).health()).clusters[0].conditions)

    async def warns(self, reason: str, server: LabInstance, *texts: str) -> None:
        """Wait for a cause that has some texts in its evidence or its advice."""

        async def is_reported() -> bool:
            causes = await self.causes()
            own = (one for one in causes if (one.reason, one.instance) == (reason, server.endpoint))
            shown = [f"{one.evidence} {one.advice.text}" for one in own]
            assert any(all(text in warning for text in texts) for warning in shown), "\n".join(shown) or causes
            return True

        await self.until(is_reported)

    async def purges(self, server: LabInstance) -> list[pb.TopologyChange]:
        changes = (recovery.change for recovery in await self.suite.node(1).recoveries())
        purges = (change for change in changes if change.kind == change_pb2.CHANGE_KIND_PURGE_BINARY_LOGS)
        return [purge for purge in purges if purge.instance == server.endpoint]

    async def succeeded(self, kind: int) -> list[pb.Recovery]:
        recoveries = await self.suite.node(1).recoveries()
        return [
            recovery for recovery in recoveries if (recovery.kind, recovery.state) == (kind, recovery.STATE_SUCCEEDED)
        ]

    async def history(self) -> str:
        return "\n".join(
            f"{one.start_time.ToDatetime():%T} {one.instance} {one.change.reason or one.description}"
            f" {[step.outcome or step.error for step in one.steps]} {one.error}"
            for one in await self.suite.node(1).recoveries()
        )

    async def catches_up(self, replica: LabInstance, primary: LabInstance, within: float = 90) -> None:
        await self.until(partial(has_applied, replica, await executed_gtids(primary), within=1), within)


async def logs_of(server: LabInstance) -> dict[str, int]:
    return {str(row["Log_name"]): int(row["File_size"]) for row in await server.query("SHOW BINARY LOGS")}


def free_mb(server: LabInstance) -> int:
    return shutil.disk_usage(server.data).free // _MIB


@contextlib.asynccontextmanager
async def on_small_disk(server: LabInstance) -> AsyncIterator[None]:
    await server.shutdown()
    original = server.data.rename(server.data.with_name("original"))
    data_mb = sum(file.stat().st_size for file in original.rglob("*")) // _MIB
    with small_disk(server.data, data_mb + _TEMPORARY_MB + _FREE_MB) as mounted:
        assert mounted is not None
        shutil.copytree(original, server.data, dirs_exist_ok=True)
        shutil.rmtree(original)
        await server.start()
        try:
            yield
        finally:
            if server.running:
                server.kill()


@contextlib.asynccontextmanager
async def shop_of(
    lab: Lab, directory: Path, flavor: Flavor, policy: str, *, agents: bool, tasks: Sequence[Task] = COMMAND_TASKS
) -> AsyncIterator[Shop]:
    require_privileges()
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True, options=_OPTIONS)
    async with contextlib.AsyncExitStack() as stack:
        for server in fleet if agents else ():
            await stack.enter_async_context(on_small_disk(server))
        await fleet["p"].execute("SET GLOBAL read_only = OFF")
        for replica in fleet.replicas:
            await replica.execute("START REPLICA")
        for task in tasks:
            await fleet.permit(task)
        suite = await stack.enter_async_context(suite_of(fleet, directory))
        shop = Shop(fleet, suite, await named_shop(suite, fleet))
        await fleet["p"].execute(
            "CREATE TABLE shop.batch (id INT PRIMARY KEY, revision INT)", "INSERT INTO shop.batch VALUES (1, 0)"
        )
        if agents and flavor is Flavor.MYSQL:
            await stack.enter_async_context(agent_of(suite, directory / "agent", *fleet))
        for server in fleet if agents and flavor is Flavor.MARIADB else ():
            agent = copying_agent(suite, directory / f"agent-{server.name}", server, lambda: shop.restarts_copies)
            await stack.enter_async_context(agent)
        await shop.operator.run(f"policy set shop --durability strict {policy} --reason test", within_s=90)
        try:
            yield shop
        except Exception as error:
            disks = [(server.endpoint, free_mb(server)) for server in fleet]
            error.add_note(f"free MiB: {disks}\n{await shop.history()}")
            for ended in (server for server in fleet if not server.running):
                error.add_note(f"{ended.name} has ended:\n{ended.error_log.read_text(errors='replace')[-6000:]}")
            raise


@pytest.mark.mariadb
async def test_policy_keeps_disks_from_filling_and_gives_up_a_replica_last(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, Flavor.MARIADB, "--purge-logs-older-than 1s", agents=True) as shop:
        p, r1, r2 = shop.fleet

        # A batch job logs more than the disks have free.
        with other_data(p.data, 45), other_data(r1.data, 45), other_data(r2.data, 45):
            await shop.write(50)
        for server in shop.fleet:
            done = [purge for purge in await shop.purges(server) if purge.state == purge.STATE_SUCCEEDED]
            assert any("binlog.000001" in purge.steps[0].purpose and "% free" in purge.reason for purge in done), done

        assert not [purge for server in shop.fleet for purge in await shop.purges(server) if purge.given_up]

        # A replica stays away until the disks are nearly full.
        await shop.catches_up(r2, p)
        await r2.shutdown()
        with other_data(p.data, 30), other_data(r1.data, 30):
            await shop.write(free_mb(p) + sum((await logs_of(p)).values()) // _MIB + 5)
        assert [r2.endpoint] in [list(purge.given_up) for purge in await shop.purges(p)]
        await shop.warns("server-given-up", r2)
        await r2.start()
        async with supervised(r2):
            await shop.write(3)
            await shop.catches_up(r2, p, within=180)
            await shop.until(partial(shop.succeeded, pb.RECOVERY_KIND_REBUILD))


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_missing_privilege_is_reported_before_a_purge_is_due(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    # MariaDB's account needs SUPER, which covers purges before 11.0.
    lacks_privilege = flavor is Flavor.MYSQL or not default_version(flavor).startswith("10.")
    async with shop_of(lab, tmp_path, flavor, "--max-log-size 4MiB", agents=False, tasks=()) as shop:
        p = shop.fleet["p"]
        if lacks_privilege:
            await shop.warns("purge-not-permitted", min(shop.fleet, key=lambda one: one.port), "GRANT", p.endpoint)
            await shop.fleet.permit(Task.PURGE)

        async def has_purged_without_warning() -> bool:
            reasons = [cause.reason for cause in await shop.causes()]
            return "purge-not-permitted" not in reasons and "binlog.000001" not in await logs_of(p)

        await shop.write(7, pause_s=0)
        await shop.until(has_purged_without_warning)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replica_catches_up_at_full_speed_on_a_nearly_full_disk(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with shop_of(lab, tmp_path, flavor, "--purge-logs-older-than 1s", agents=True) as shop:
        p, _, r2 = shop.fleet
        await shop.catches_up(r2, p)
        await r2.shutdown()
        await shop.write(30, pause_s=0)
        lowest_mb = free_mb(r2)

        async def watch_disk() -> None:
            nonlocal lowest_mb
            while True:
                lowest_mb = min(lowest_mb, free_mb(r2))
                await asyncio.sleep(0.01)

        with other_data(r2.data, 16 + _TEMPORARY_MB):
            async with asyncio.TaskGroup() as tasks:
                watch = tasks.create_task(watch_disk())
                await r2.start("--skip-slave-start")
                await shop.write(3, pause_s=2)
                await shop.until(partial(shop.succeeded, pb.RECOVERY_KIND_STOPPED_REPLICA), within=240)
                await shop.catches_up(r2, p)
                watch.cancel()
        assert 0 < lowest_mb < 16
        side = "slave" if flavor is Flavor.MARIADB else "replica"
        assert await r2.query(f"SELECT 1 FROM DUAL WHERE @@rpl_semi_sync_{side}_enabled")

        async def acknowledges() -> bool:  # A reconciliation may be restarting the IO thread.
            return await r2.status(f"Rpl_semi_sync_{side}_status") == "ON"

        await shop.until(acknowledges)
        assert "binlog.000010" not in await logs_of(r2)
        assert "is given up" not in await shop.history()


@pytest.mark.mariadb
async def test_running_copy_keeps_only_the_logs_since_its_start(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, Flavor.MARIADB, "", agents=True) as shop:
        (p, r1, r2), operator = shop.fleet, shop.operator
        await shop.write(5, pause_s=0)
        for replica in (r1, r2):
            await shop.catches_up(replica, p)

        # The rebuild waits for the restart of the copy, which needs all that is written meanwhile.
        shop.restarts_copies = False
        await start(shop.suite, f"server rebuild {r2.endpoint}")
        await shop.until(lambda: not r2.running)
        await shop.write(7, pause_s=0)
        assert "are purged" in await operator.run("server purge-logs {r1}")
        await operator.run("policy set shop --max-log-size 4MiB --reason test")

        async def has_purged() -> bool:
            return "binlog.000001" not in await logs_of(p)

        await shop.until(has_purged)
        for server in (p, r1):
            await shop.warns("binary-logs-too-large", server, f"{r2.endpoint}, which is being rebuilt")
            assert 7 * _MIB <= sum((await logs_of(server)).values()) < 10 * _MIB

        shop.restarts_copies = True
        await shop.until(partial(shop.succeeded, pb.RECOVERY_KIND_REBUILD), within=120)
        await shop.catches_up(r2, p)
        (rebuild,) = await shop.succeeded(pb.RECOVERY_KIND_REBUILD)
        shown = " ".join((await operator.run(f"history {rebuild.recovery_id} --full")).split())
        assert "purge binlog.000001" in shown
        assert "more than 4" in shown


@pytest.mark.mariadb
async def test_without_policy_the_warning_names_a_purge_that_costs_no_replica(lab: Lab, tmp_path: Path) -> None:
    async with shop_of(lab, tmp_path, Flavor.MARIADB, "", agents=True) as shop:
        (p, r1, r2), operator = shop.fleet, shop.operator
        with other_data(p.data, 5):
            await shop.warns("disk-nearly-full", p, "a purge would not help")

        await shop.write(25, pause_s=0)
        await shop.catches_up(r2, p)
        with other_data(r1.data, 18):
            await shop.warns("disk-nearly-full", r1, f"`primacy server purge-logs {r1.endpoint}` frees 2")
        assert not await shop.purges(r1)

        # A purge on a replica keeps what its sibling needs after a failover.
        await r2.shutdown()
        await shop.write(3, pause_s=0)
        await shop.catches_up(r1, p)
        assert "does not respond" in " ".join((await operator.run("server purge-logs {r1}")).split())
        assert 3 * _MIB <= sum((await logs_of(r1)).values()) < 10 * _MIB
        newest = max(await logs_of(r1))
        assert "is kept for" in await operator.run(f"server purge-logs {{r1}} --keep-from {newest}", code=None)
        p.kill()
        await r2.start()
        await ended_recovery(shop.suite, p)
        await shop.until(partial(_commits, r1))
        await shop.catches_up(r2, r1)

        # The disk of the only replica is full, so commits wait.
        with other_data(r2.data, 0):
            fill(r2.data / "ballast")
            job = asyncio.ensure_future(shop.write(1, "r1"))

            async def names_the_disk() -> bool:
                story = (await shop.suite.node(1).health()).clusters[0].story
                assert f"free space on {r2.endpoint}" in story.action, story
                return True

            await shop.until(names_the_disk)

            async def purges_or_names_the_host() -> bool:
                output = " ".join((await operator.run("server purge-logs {r2}", code=None, within_s=90)).split())
                return "are purged" in output or "extend the volume" in output

            await shop.until(purges_or_names_the_host, within=120)
            job.cancel()


async def _commits(server: LabInstance) -> bool:
    await server.execute(_UPDATE, timeout_s=30)
    return True


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_size_limit_needs_no_agent_and_keeps_what_others_need(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with shop_of(lab, tmp_path, flavor, "--max-log-size 4MiB --purge-logs-older-than 1h", agents=False) as shop:
        (p, r1, r2), operator = shop.fleet, shop.operator
        word = "MASTER" if flavor is Flavor.MARIADB else "SOURCE"
        change = "CHANGE MASTER TO" if flavor is Flavor.MARIADB else "CHANGE REPLICATION SOURCE TO"

        async def is_within_limit(server: LabInstance) -> bool:
            return sum((await logs_of(server)).values()) <= 4.5 * _MIB

        await shop.write(7, pause_s=0)
        await shop.warns("binary-logs-too-large", p, "kept for the minimum age of 1 h")
        assert "binlog.000001" in await logs_of(p)
        await operator.run("policy set shop --purge-logs-older-than 1s --reason test")
        for server in shop.fleet:
            await shop.until(partial(is_within_limit, server))

        # A delayed replica holds back the logs of its source and of its sibling.
        await r2.execute("STOP REPLICA", f"{change} {word}_DELAY = 3600", "START REPLICA")
        await shop.write(7, pause_s=0)
        for server in (p, r1):
            await shop.warns("binary-logs-too-large", server, f"{r2.endpoint}, which is a delayed replica")

        # The server keeps the file of a connected client without an error, and the history says so.
        with reading_log(p, "gh-ost.invalid", 99999):
            pinned = max(await logs_of(p))
            await shop.write(15, pause_s=0)  # More than the buffers of its connection take.
            await r2.execute("STOP REPLICA", f"{change} {word}_DELAY = 0", "START REPLICA")
            await shop.warns("binary-logs-too-large", p, "a client of its binary log", "root@127.0.0.1")
            assert pinned <= min(await logs_of(p)) < max(await logs_of(p))
        if flavor is Flavor.MARIADB and not p.version.startswith("10."):
            await shop.warns("binary-logs-too-large", p, "needs FLUSH BINARY LOGS")
            await p.execute("FLUSH BINARY LOGS")
        await shop.until(partial(is_within_limit, p))

        # A standby that lags holds back the logs of its source, and of the replica that would replace that source.
        await operator.run("cluster standby set {r2} --of shop --name dr")
        with r2.connect() as session, session.cursor() as cursor:
            cursor.execute("LOCK TABLES shop.batch READ")
            await shop.write(7, pause_s=0)
            for server in (p, r1):
                await shop.warns("binary-logs-too-large", server, f"{r2.endpoint}, which lags in the standby dr")
        await shop.catches_up(r2, p)
        await shop.until(partial(is_within_limit, p))

        # Errant transactions stay until they are exported.
        if flavor is Flavor.MYSQL:
            await r1.execute(
                "SET GLOBAL super_read_only = OFF", "CREATE DATABASE own", "SET GLOBAL super_read_only = ON"
            )
        else:
            await r1.execute("SET gtid_domain_id = 9", "CREATE DATABASE own")
        await shop.write(7, pause_s=0)
        await shop.warns("binary-logs-too-large", r1, "errant")
        await operator.run(f"server errant export {{r1}} --directory {tmp_path / 'export'}")
