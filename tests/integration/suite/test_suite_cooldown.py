"""Earlier failovers do not block a failover that loses nothing."""

from functools import partial
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import ended_recovery
from lab.nodes.suite import Suite
from lab.supervised import supervised
from lab.writer import Writer
from tests.support.lab_servers import FLAVORS
from tests.support.suite.managed import protected

pytestmark = pytest.mark.timeout(400)


async def successor_of(failed: LabInstance, suite: Suite, fleet: Fleet, writer: Writer) -> LabInstance:
    """Wait until another server takes the writes of a failed primary, and return it."""
    await eventually(lambda: writer.endpoint != failed.endpoint, within=40, message=suite.logs)
    failover = await ended_recovery(suite, failed)
    assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE, failover.loss
    return next(server for server in fleet if server.endpoint == failover.successor)


async def would_lose_nothing(suite: Suite, primary: LabInstance) -> bool:
    (cluster,) = (await suite.node(1).health()).clusters
    return cluster.primary == primary.endpoint and cluster.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE


async def acknowledges(replica: LabInstance) -> bool:
    rows = await replica.query("SHOW GLOBAL STATUS WHERE Variable_name RLIKE 'semi_sync_(replica|slave)_status'")
    return [row["Value"] for row in rows] == ["ON"]


@pytest.mark.mariadb
async def test_hosts_that_go_down_one_after_another_are_each_replaced(tmp_path: Path) -> None:
    async with protected("p -> a b", Flavor.MARIADB, tmp_path) as (suite, fleet):
        with Writer(list(fleet), first_id=10) as writer:
            await eventually(lambda: writer.count, within=20)
            fleet.primary.kill()  # Its host stays down.
            second = await successor_of(fleet.primary, suite, fleet, writer)
            await eventually(lambda: would_lose_nothing(suite, second), within=60, message=suite.logs)
            second.vanish()
            third = await successor_of(second, suite, fleet, writer)
        assert not await writer.lost_ids(third)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_each_of_two_rebooting_primaries_is_replaced(flavor: Flavor, tmp_path: Path) -> None:
    async with protected("p -> a b", flavor, tmp_path) as (suite, fleet):
        primary = fleet.primary
        with Writer(list(fleet), first_id=10) as writer:
            await eventually(lambda: writer.count, within=20)
            for _ in range(2):
                await eventually(partial(would_lose_nothing, suite, primary), within=60, message=suite.logs)
                await primary.shutdown()
                former, primary = primary, await successor_of(primary, suite, fleet, writer)
                await former.start()
                async with supervised(former):
                    await eventually(partial(acknowledges, former), within=90, retry_on=pymysql.MySQLError)
                await suite.caught_up()
        assert not await writer.lost_ids(primary)
