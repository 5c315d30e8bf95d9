"""Under the default policy, mostly without agents: a primary that has acknowledged commits without a replica."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Crowd, Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import agent_of
from lab.nodes.operator import Operator, suite_of
from lab.nodes.outcome import is_strict_in_force, is_writable
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from tests.support.lab_servers import without_proxy

pytestmark = pytest.mark.timeout(300)
FLAVORS = [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)]
REFUSAL = "strict durability forbids"


@dataclass
class Shop:
    primary: LabInstance
    replica: LabInstance
    suite: Suite
    operator: Operator

    async def until(self, condition, within=25):
        return await eventually(condition, within=within, retry_on=(pymysql.MySQLError, grpc.aio.AioRpcError))

    async def health(self):
        (health,) = (await self.suite.node(1).health()).clusters
        return health

    async def says(self, *texts, verdict=health_pb2.VERDICT_CRITICAL):
        async def is_said():
            health = await self.health()
            assert all(text in str(health) for text in texts), health.story
            assert health.verdict == verdict, health.story
            return health

        return await self.until(is_said)

    async def refuses_failover(self, reason: str) -> None:
        async def has_decided():
            return await is_writable(self.replica) or REFUSAL in str(await self.health())

        await self.until(has_decided, within=40)
        assert not await is_writable(self.replica), (await self.health()).story
        await self.says(REFUSAL, reason)

    async def is_protected(self):
        health = await self.health()
        assert health.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE, health.story
        return await is_strict_in_force(self.suite.node(1)) and not health.HasField("degrade_time")


@contextlib.asynccontextmanager
async def protected_pair(
    lab: Lab, directory: Path, flavor: Flavor, *options: str, behind_proxies: bool = False
) -> AsyncIterator[Shop]:
    options = "--read-only=ON", *options
    primary, replica = fleet = await lab.deploy("p -> r", flavor=flavor, options=options, behind_proxies=behind_proxies)
    await primary.execute("SET GLOBAL read_only = OFF")
    async with suite_of(fleet, directory) as suite:
        shop = Shop(primary, replica, suite, Operator(suite, fleet))
        await suite.settled(fleet)
        await shop.until(shop.is_protected, within=75)
        yield shop


@contextlib.contextmanager
def no_new_log_file(server: LabInstance) -> Iterator[None]:
    """Take the name of the temporary file that a rotation creates, which then fails as it does without inodes."""
    obstacle = server.data / "binlog.~rec~"
    obstacle.mkdir()
    yield
    obstacle.rmdir()


async def fail_rotation(server: LabInstance) -> None:
    ignoring = ["SET GLOBAL binlog_error_action = IGNORE_ERROR"] if server.flavor is Flavor.MYSQL else []
    with no_new_log_file(server), pytest.raises(pymysql.MySQLError, match="Is a directory"):
        await server.execute(*ignoring, "FLUSH NO_WRITE_TO_BINLOG BINARY LOGS")


async def writes_on(shop: Shop, crowd: Crowd) -> None:
    count = crowd.count
    await shop.until(lambda: crowd.count > count + 40)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_primary_that_has_closed_its_log_is_not_replaced(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with protected_pair(lab, tmp_path, flavor) as shop:
        primary, replica = shop.primary, shop.replica
        with Crowd([primary, replica], writers=20) as crowd:
            await writes_on(shop, crowd)
            await fail_rotation(primary)
            health = await shop.says("unlogged-writes", "error log", "data drift")
            assert "is in force" not in str(health.conditions)
            assert "binary log" in await shop.operator.run("switchover {p}", code=1)
            await writes_on(shop, crowd)

            primary.kill()
            await shop.says(REFUSAL)
            assert not await is_writable(replica)

            await primary.start()
            await writes_on(shop, crowd)
            await shop.says("data drift", verdict=health_pb2.VERDICT_WARNING)
        assert await crowd.lost_ids(replica)
        assert not await crowd.lost_ids(primary)


@pytest.mark.mariadb
async def test_crash_before_any_probe_has_seen_the_closed_log_loses_no_row(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        with Crowd([primary], writers=20, tick_s=0.05) as crowd:
            await writes_on(shop, crowd)
            discovery = shop.suite.node(1).processes[Service.DISCOVERY]
            discovery.signal(signal.SIGSTOP)
            await fail_rotation(primary)
            await writes_on(shop, crowd)
            primary.kill()
            discovery.signal(signal.SIGCONT)
        await shop.says(REFUSAL)
        assert await crowd.lost_ids(replica)

        # An operator gives those rows up. The returned server still has them, although no GTID shows that.
        await shop.operator.run("failover {p} --accept-loss --reason test")
        await primary.start()
        health = await shop.says("data drift", verdict=health_pb2.VERDICT_WARNING)
        assert "nothing lost" not in str(health.story)
        assert not await crowd.lost_ids(primary)


@pytest.mark.mariadb
async def test_shutdown_while_no_replica_receives_is_no_lossless_failure(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        await shop.operator.run("policy set fleet --durability strict --degrade-after 60s --reason test")
        await shop.suite.caught_up()
        with Crowd([primary], idle=100) as crowd:
            await writes_on(shop, crowd)
            await replica.execute("STOP SLAVE IO_THREAD")
            await shop.until(lambda: crowd.waiting == 40)
            await primary.shutdown()
            await shop.says(REFUSAL, "shutdown")
        # The replica now finds the port closed, like one that has received everything.
        await replica.execute("START SLAVE IO_THREAD")
        await shop.until(lambda: has_failed_to_connect(replica))
        await shop.suite.caught_up()
        assert "shutdown" in await shop.operator.run("failover {p} --reason test", code=1)

        await shop.operator.run("failover {p} --accept-loss --reason test")
        await primary.start()
        await shop.says("clients may have seen committed")
        assert not await crowd.lost_ids(primary)


@pytest.mark.mariadb
async def test_agent_rescues_what_a_shutdown_has_acknowledged(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        await shop.operator.run("policy set fleet --durability strict --degrade-after 60s --reason test")
        async with agent_of(shop.suite, tmp_path / "agent", primary):
            with Crowd([primary], idle=100) as crowd:
                await writes_on(shop, crowd)
                await replica.execute("STOP SLAVE IO_THREAD")
                await shop.until(lambda: crowd.waiting == 40)
                await primary.shutdown()
                await shop.until(lambda: is_writable(replica))
        assert not await crowd.lost_ids(replica)


@pytest.mark.mariadb
async def test_shutdown_right_after_a_reset_of_the_replica_is_no_lossless_failure(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        await shop.operator.run("policy set fleet --durability strict --degrade-after 60s --reason test")
        await shop.suite.caught_up()
        user = (await replica.query("SHOW SLAVE STATUS"))[0]["Master_User"]

        async def is_seen_alone() -> bool:
            return not (await shop.suite.node(1).instances())[primary.endpoint].semi_sync.clients

        with Crowd([primary], idle=100) as crowd:
            await writes_on(shop, crowd)
            await primary.execute("SET sql_log_bin = 0", f"ALTER USER {user} ACCOUNT LOCK", f"KILL USER {user}")
            await shop.until(is_seen_alone)
            await primary.shutdown()
            await shop.refuses_failover("shutdown")
        await primary.start()
        assert not await crowd.lost_ids(primary)


@pytest.mark.mariadb
@pytest.mark.parametrize("is_probed", [True, False], ids=["a probe has seen it", "after the last probe"])
async def test_shutdown_with_a_large_transaction_in_transit_is_no_lossless_failure(
    lab: Lab, tmp_path: Path, is_probed: bool
) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        await shop.operator.run("policy set fleet --durability strict --degrade-after 60s --reason test")
        await primary.execute("CREATE TABLE app.large (text LONGTEXT)")
        await shop.suite.caught_up()
        discovery = shop.suite.node(1).processes[Service.DISCOVERY]
        large = "INSERT INTO app.large SELECT REPEAT('x', 100000) FROM app.seq_1_to_400"

        async def is_probed_after_commit() -> bool:
            return (await shop.suite.node(1).instances())[primary.endpoint].binlog_position.position > 40_000_000

        with Crowd([primary], statements=[large], writers=1, account=primary.credentials.root):
            if not is_probed:
                discovery.signal(signal.SIGSTOP)
            replica.stop()  # The commit takes longer than this, and the replica continues once the shutdown has begun.
            await shop.until(lambda: has_waiting_commit(primary))
            if is_probed:
                await shop.until(is_probed_after_commit)
            with Crowd([primary], idle=100) as crowd:
                await shop.until(lambda: crowd.waiting == 40)
                shutdown = asyncio.create_task(primary.shutdown())
                await shop.until(lambda: crowd.count + crowd.errors >= 40)
                replica.resume()
                await shutdown
            discovery.signal(signal.SIGCONT)
        await shop.refuses_failover("shutdown")
        assert not await replica.query("SELECT 1 FROM app.large LIMIT 1")


async def has_waiting_commit(primary: LabInstance) -> bool:
    return await primary.status("Rpl_semi_sync_master_wait_sessions") != "0"


@pytest.mark.mariadb
async def test_ddl_that_has_filled_the_log_without_a_replica_is_not_given_up(lab: Lab, tmp_path: Path) -> None:
    max_size = 2**20
    async with protected_pair(
        lab, tmp_path, Flavor.MARIADB, f"--max-binlog-size={max_size}", behind_proxies=True
    ) as shop:
        primary, replica = shop.primary, shop.replica
        with Crowd([without_proxy(primary)], writers=20) as crowd:
            await writes_on(shop, crowd)
        (status,) = await primary.query("SHOW MASTER STATUS")
        padding = "x" * (max_size - status["Position"] - 10_000)
        await primary.execute(f"CREATE TABLE app.early (id INT PRIMARY KEY) /* {padding} */")
        await shop.suite.caught_up()

        # The primary is cut off from all but one client, whose statement returns at once.
        primary.network.spare(lambda _: False)
        await primary.network.hang()
        await primary.execute(f"CREATE TABLE app.late (id INT PRIMARY KEY) /* {'x' * 10_000} */")
        await shop.refuses_failover("DDL")

        await primary.network.heal()
        await shop.until(lambda: replica.query("SHOW TABLES FROM app LIKE 'late'"))


async def has_failed_to_connect(replica: LabInstance) -> bool:
    (status,) = await replica.query("SHOW SLAVE STATUS")
    return status["Last_IO_Errno"] != 0


@pytest.mark.mariadb
async def test_primary_that_continues_after_its_failover_acknowledges_nothing(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        primary, replica = shop.primary, shop.replica
        await primary.execute("SET GLOBAL max_connections = 500")
        with Crowd([primary, replica], idle=280) as crowd:
            await writes_on(shop, crowd)
            primary.stop()
            await shop.until(lambda: is_writable(replica))
            primary.resume()
            await shop.until(lambda: crowd.acknowledged[-1].endpoint == replica.endpoint)
            health = await shop.says("never confirmed to a client", verdict=health_pb2.VERDICT_WARNING)
            assert health.story.nothing_lost or "no loss found" in str(health.story), health.story
        assert not await crowd.lost_ids(replica)


@pytest.mark.mariadb
async def test_log_that_discovery_may_not_read_proves_nothing(lab: Lab, tmp_path: Path) -> None:
    async with protected_pair(lab, tmp_path, Flavor.MARIADB) as shop:
        reader = shop.primary.credentials.reader.user
        await shop.primary.execute("SET sql_log_bin = 0", f"REVOKE BINLOG MONITOR ON *.* FROM {reader}")
        await shop.primary.execute(f"KILL USER {reader}")  # A session keeps its privileges.
        await shop.says("unlogged-writes", "GRANT BINLOG MONITOR")
        shop.primary.kill()
        await shop.says(REFUSAL, "may not read")
