"""The record of a cluster decides about roles, whatever returns at an address: real servers, a suite of one node."""

import shutil
from functools import partial
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, suite_of
from lab.replication import is_replicating, replicate
from services.shared.topology.server import Flavor
from tests.support.lab_servers import FLAVORS
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.waits import remedy

pytestmark = pytest.mark.timeout(300)


async def wipe(server: LabInstance, lab: Lab) -> None:
    """Kill a server, and give it the data directory of a new installation."""
    (blank,) = await lab.deploy("blank", flavor=server.flavor)
    await blank.shutdown()
    server.kill()
    await server.shutdown()
    shutil.rmtree(server.data)
    shutil.copytree(blank.data, server.data)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_primary_that_returns_empty_after_a_failover_is_fenced_and_replaced(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    fleet = await lab.deploy("p -> a b", flavor=flavor)
    p, a, b = fleet
    # Not the default: the cooldown blocks only a failover that may lose writes.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("server rule set {a} prefer")
        for number in range(1, 20):
            await insert(p, number)
        await fleet.caught_up()
        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary", "b": "replica"})

        await wipe(a, lab)
        await a.start("--read-only=OFF", *(["--super-read-only=OFF"] if flavor is Flavor.MYSQL else []))
        await eventually(partial(is_read_only, a), within=20, retry_on=pymysql.MySQLError, message=suite.logs)
        await remedy(suite, "primacy acknowledge")
        await operator.run("server rebuild {b}", code=1)
        await operator.run("server read-only {a} off", code=1)

        await operator.run("acknowledge --all --reason seen")

        async def is_promoted() -> bool:
            return b.endpoint in await suite.node(1).primaries()

        await eventually(is_promoted, within=30, message=suite.logs)
        assert await rows(b) == list(range(1, 20))
        assert await is_read_only(a)


@pytest.mark.mariadb
async def test_former_primary_belongs_to_another_cluster_after_it_was_wiped(lab: Lab, tmp_path: Path) -> None:
    """MariaDB has no server UUID, so the wiped server returns with the identity that it had."""
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    other = await lab.deploy("q -> c", flavor=Flavor.MARIADB)
    p = fleet.primary
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("switchover shop --to {a}")
        await wipe(p, lab)

        await suite.caught_up()
        await operator.run("server forget {p}")
        await p.start("--read-only=ON")
        await p.execute("RESET MASTER")
        await replicate(p, other.primary)
        await eventually(partial(is_replicating, p), within=20)
        for server in (other.primary, p):
            await suite.discover(server)

        async def has_joined() -> bool:
            return p.endpoint in await operator.roles(other.primary.endpoint)

        await eventually(has_joined, within=30, retry_on=AssertionError, message=suite.logs)
        await operator.run(f"switchover {other.primary.endpoint} --to {p.endpoint}")
        await operator.await_roles("shop", {"a": "primary", "b": "replica"})
        await operator.run("switchover shop --to {b}")
        await insert(p, 1)
        assert recovery_pb2.RECOVERY_KIND_FENCE not in [record.kind for record in await suite.node(1).recoveries()]
