"""After a lost quorum, one command lets a living primary write again under the default."""

import re
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab import Flavor, Fleet, Lab
from lab.eventually import eventually
from lab.nodes.behind_haproxy import behind_haproxy
from lab.nodes.operator import named_shop
from lab.nodes.outcome import is_strict_in_force
from lab.nodes.suite import Suite

pytestmark = pytest.mark.timeout(300)
both_flavors = pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)


async def deploy_pair(lab: Lab, flavor: Flavor) -> Fleet:
    options = "--read-only=ON", "--sync-binlog=1", "--innodb-flush-log-at-trx-commit=1"
    fleet = await lab.deploy("p -> r", flavor=flavor, options=options)
    await fleet["p"].execute("SET GLOBAL read_only = OFF")
    return fleet


async def until(suite: Suite, condition, within: float = 60):
    return await eventually(condition, within=within, retry_on=(pymysql.MySQLError, grpc.aio.AioRpcError))


async def is_in_sync(suite: Suite) -> bool:
    (health,) = (await suite.node(1).health()).clusters
    assert health.story.writes == health_pb2.Story.WRITES_WORK, health.story
    assert not health.HasField("degrade_time"), health.story
    return health.rehearsal.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE and await is_strict_in_force(
        suite.node(1)
    )


async def commits(suite: Suite, count) -> None:
    before = count()
    await until(suite, lambda: count() > before + 50, within=30)


@both_flavors
async def test_one_command_restores_writes_and_all_heals(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await deploy_pair(lab, flavor)
    async with Suite(fleet, tmp_path / "suite") as suite:
        operator, (survivor, *others) = await named_shop(suite, fleet), suite.nodes
        await until(suite, lambda: is_in_sync(suite))
        async with behind_haproxy(suite, fleet) as routed:
            for process in (*others, fleet["r"]):
                process.kill()
            await until(suite, lambda: not routed.up())

            async def advised_command() -> str:
                status = await operator.run("status shop", code=None)
                assert "writes FAIL" in status, status
                (command,) = re.findall(r"primacy (cluster force-writes .*)", status)
                return command

            assert "cut off" in await operator.run(await eventually(advised_command, within=30, retry_on=ValueError))
            await commits(suite, lambda: len(routed.writer.acknowledged))

            for process in (survivor, fleet["p"]):
                process.kill()
            survivor.start()
            await fleet["p"].start()
            await commits(suite, lambda: len(routed.writer.acknowledged))

            for node in others:
                node.start()

            async def is_recorded() -> bool:
                (health,) = (await survivor.health()).clusters
                reasons = [recovery.options.reason for recovery in await survivor.recoveries()]
                return "WHY" in reasons and health.HasField("degrade_time")

            await until(suite, is_recorded)
            await fleet["r"].start()
            await until(suite, lambda: is_in_sync(suite))
            await commits(suite, lambda: len(routed.writer.acknowledged))
