"""Under the default, on real servers: writes continue without a replica, whatever the waiting commits use up."""

import asyncio
import contextlib
import signal
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet
from lab.crowd import Crowd
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.outcome import await_protection, ended_of_kind
from lab.nodes.suite import Suite
from lab.ports import lease_port
from services.shared.runtime.config.nodes import Service
from tests.support.lab_servers import FLAVORS

pytestmark = pytest.mark.timeout(300)
MAX_CONNECTIONS = 40
THREAD_POOL = ("--thread-handling=pool-of-threads", "--thread-pool-size=2")


@dataclass
class Shop:
    fleet: Fleet
    suite: Suite

    async def until(self, condition):
        def logs():
            return "".join(node.processes[Service.RECOVERY].log[-3000:] for node in self.suite.running)

        errors = pymysql.MySQLError, grpc.aio.AioRpcError
        return await eventually(condition, within=40, retry_on=errors, message=logs)

    def workers(self, *servers, privileged=False):
        """Return more clients than the server has connections, which write 40 times a second together."""
        account = self.fleet.credentials.root if privileged else None
        return Crowd(servers, writers=60, tick_s=1.5, per_request=True, account=account)

    async def commits(self, crowd):
        count = crowd.count
        await self.until(lambda: crowd.count > count + 2 * MAX_CONNECTIONS)

    async def is_degraded(self):
        (health,) = (await (await self.suite.leader()).health()).clusters
        return health.HasField("degrade_time")

    async def is_in_sync(self):
        return not await self.is_degraded()

    async def degradations(self):
        recoveries = await (await self.suite.leader()).recoveries()
        return [recovery for recovery in recoveries if recovery.kind == pb.RECOVERY_KIND_DEGRADE]


@contextlib.asynccontextmanager
async def protected(lab, directory, flavor, topology="p -> r", nodes=1, primary_options=()):
    options = "--read-only=ON", f"--max-connections={MAX_CONNECTIONS}"
    fleet = await lab.deploy(topology, flavor=flavor, options=options)
    if primary_options:
        await fleet["p"].shutdown()
        await fleet["p"].start(*primary_options)
        await fleet["r"].execute("STOP REPLICA", "START REPLICA")
    await fleet["p"].execute("SET GLOBAL read_only = OFF")
    account = fleet.credentials.replication
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    async with Suite(fleet, directory, nodes=nodes, seeds=fleet.endpoints, settings=settings) as suite:
        await suite.settled(fleet)
        await await_protection(suite)
        yield Shop(fleet, suite)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_new_leader_ends_the_wait_on_a_full_server(lab, tmp_path, flavor):
    async with protected(lab, tmp_path, flavor, nodes=3) as shop:
        primary, replica = shop.fleet
        leader = await shop.suite.leader()
        with shop.workers(primary, privileged=True) as crowd:
            await shop.commits(crowd)
            # The other nodes are paused, so that none acts before the server is full.
            leader.kill()
            with contextlib.ExitStack() as stopped:
                for node in shop.suite.running:
                    stopped.enter_context(paused(node))
                replica.kill()
                await shop.until(lambda: is_full(primary))
            await shop.commits(crowd)
            assert await shop.is_degraded()
            await replica.start()
            await shop.until(shop.is_in_sync)
        assert not await crowd.lost_ids(primary)


@pytest.mark.mariadb
async def test_only_node_restarts_while_the_server_is_full(lab, tmp_path, request):
    async with protected(lab, tmp_path, Flavor.MARIADB) as shop:
        (primary, replica), node = shop.fleet, shop.suite.node(1)
        with shop.workers(primary, privileged=True) as crowd:
            await shop.commits(crowd)
            node.kill()
            replica.kill()
            await shop.until(lambda: is_full(primary))
            node.start()
            reason = "privileged clients have also taken the administrator's connection, so no login succeeds"
            request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
            await shop.commits(crowd)


@pytest.mark.mariadb
@pytest.mark.parametrize("kind", [pb.RECOVERY_KIND_DEAD_PRIMARY, pb.RECOVERY_KIND_SWITCHOVER])
async def test_replica_connects_before_many_clients_learn_of_a_new_primary(lab, tmp_path, kind):
    async with protected(lab, tmp_path, Flavor.MARIADB, "p -> r1 r2") as shop:
        primary = shop.fleet["p"]
        with Crowd([primary], writers=2, idle=MAX_CONNECTIONS // 2) as crowd:
            await shop.until(lambda: crowd.count)
            await shop.suite.caught_up()
            if kind == pb.RECOVERY_KIND_DEAD_PRIMARY:
                primary.kill()
            else:
                await Operator(shop.suite, shop.fleet).run("switchover {p} --to {r1}")
            promotion = await ended_of_kind(shop.suite, kind, primary)
        assert first_end_ns(promotion, pb.STEP_KIND_REPOINT) < first_end_ns(promotion, pb.STEP_KIND_PUBLISH)
        assert not await shop.is_degraded()


def first_end_ns(recovery, kind):
    steps = (step for step in recovery.steps if step.kind == kind)
    return min(step.start_time.ToNanoseconds() + step.elapsed.ToNanoseconds() for step in steps)


@contextlib.contextmanager
def paused(node):
    recovery = node.processes[Service.RECOVERY]
    recovery.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        recovery.signal(signal.SIGCONT)


async def is_full(server):
    try:
        server.connect().close()
    except pymysql.OperationalError as error:
        return error.args[0] == 1040
    return False


@pytest.mark.mariadb
@pytest.mark.parametrize("has_admin_port", [True, False], ids=["admin-port", "no-admin-port"])
async def test_wait_ends_on_a_server_with_a_thread_pool(lab, tmp_path, has_admin_port):
    with contextlib.ExitStack() as cleanup:
        options = THREAD_POOL
        if has_admin_port:  # No pool with this few threads serves a session before the wait has ended.
            lease = lease_port()
            cleanup.callback(lease.release)
            options += (f"--extra-port={lease.port}", "--thread-pool-max-threads=12")
        async with protected(lab, tmp_path, Flavor.MARIADB, primary_options=options) as shop:
            primary, replica = shop.fleet
            # By then, discovery has lost its session, and cannot log in again.
            await shop.suite.set_policy(degrade_after=timedelta(seconds=8))
            await shop.suite.caught_up()
            assert await primary.variable("thread_pool_stall_limit") == ("500" if has_admin_port else "10")
            with shop.workers(primary) as crowd:
                await shop.commits(crowd)
                replica.stop()
                await shop.commits(crowd)
                replica.resume()
                await shop.until(shop.is_in_sync)


@pytest.mark.mysql
async def test_ended_replica_is_not_waited_for(lab, tmp_path):
    async with protected(lab, tmp_path, Flavor.MYSQL) as shop:
        primary, replica = shop.fleet
        await shop.suite.set_policy(failure_timeout=timedelta(hours=1))
        await shop.suite.caught_up()
        endings = replica.shutdown, lambda: asyncio.to_thread(replica.kill), lambda: replica.execute("STOP REPLICA")
        for number, end in enumerate(endings):
            with Crowd([primary], writers=1, tick_s=0.02, first_id=number * 10**6) as crowd:
                await shop.commits(crowd)
                await end()
                await shop.commits(crowd)
            await replica.start()
            await replica.execute("START REPLICA")
            await shop.until(shop.is_in_sync)


@pytest.mark.parametrize(
    ("flavor", "stop_s", "nodes"),
    [
        pytest.param(Flavor.MYSQL, 3.2, 1, marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, 0.9, 3, marks=pytest.mark.mariadb, id="new-leader"),
    ],
)
async def test_stuttering_replica_causes_one_degradation(lab, tmp_path, flavor, stop_s, nodes):
    async with protected(lab, tmp_path, flavor, nodes=nodes) as shop:
        primary, replica = shop.fleet

        async def stutter(length_s):
            for _ in range(round(length_s / (stop_s + 0.3))):
                replica.stop()
                await asyncio.sleep(stop_s)  # The fault itself.
                replica.resume()
                await asyncio.sleep(0.3)

        with Crowd([primary], writers=2, tick_s=0.05) as crowd:
            await shop.commits(crowd)
            await stutter(25)
            count = 1
            if nodes > 1:  # The new leader must not add one.
                count = len(await shop.degradations())
                (await shop.suite.leader()).kill()
                await stutter(20)
            assert await shop.is_degraded()
            await shop.until(shop.is_in_sync)
        assert len(await shop.degradations()) == count
