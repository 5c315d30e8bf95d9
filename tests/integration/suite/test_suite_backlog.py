"""A candidate applies its backlog with relaxed flushing, and has its own settings again afterwards."""

from pathlib import Path
from typing import Final

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, suite_of
from lab.replication import build_backlog
from services.shared.mysql.privileges import Task

_BACKLOG: Final = 1000
_DURABLE, _RELAXED = (1, 1, 1), (0, 2, 0)
_COMMIT_DELAY: Final = {
    Flavor.MYSQL: "SET GLOBAL binlog_group_commit_sync_delay = {us}",
    Flavor.MARIADB: "SET GLOBAL binlog_commit_wait_count = 100, GLOBAL binlog_commit_wait_usec = {us}",
}
"""Stands for a slow disk, and keeps the backlog until the test has caused its fault."""


async def flushing(server: LabInstance) -> tuple[int, ...]:
    (row,) = await server.query("SELECT @@sync_binlog, @@innodb_flush_log_at_trx_commit, @@relay_log_purge")
    return tuple(map(int, row.values()))


@pytest.mark.parametrize(
    ("flavor", "kills_leader"),
    [
        pytest.param(Flavor.MYSQL, True, marks=pytest.mark.mysql, id="mysql-new-leader"),
        pytest.param(Flavor.MARIADB, False, marks=pytest.mark.mariadb, id="mariadb-same-leader"),
    ],
)
async def test_no_server_stays_relaxed(lab: Lab, tmp_path: Path, flavor: Flavor, kills_leader: bool) -> None:
    fleet = await lab.deploy("p -> a b", flavor=flavor, semi_sync=True)
    primary, candidate, other = fleet
    await fleet.permit(Task.RELAX_FLUSHING)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)

        async def is_relaxed() -> bool:
            return await flushing(candidate) == _RELAXED

        async def is_promoted() -> bool:
            return not await is_read_only(candidate)

        await operator.run("server rule set {a} prefer")
        await operator.run("policy set shop --no-verify-drift --reason test")
        release = await build_backlog(primary, fleet.replicas, _BACKLOG)
        for replica in fleet.replicas:
            await replica.execute(_COMMIT_DELAY[flavor].format(us=100_000))
        await suite.caught_up()
        primary.kill()
        release()
        await eventually(is_relaxed, within=60, message=suite.logs)
        assert await flushing(other) == _DURABLE

        if kills_leader:
            node.kill()
            node.start()
        await candidate.execute(_COMMIT_DELAY[flavor].format(us=0))
        await eventually(is_promoted, within=120, message=suite.logs)
        assert await flushing(candidate) == _DURABLE
        assert len(await candidate.query("SELECT id FROM app.backlog")) == _BACKLOG
