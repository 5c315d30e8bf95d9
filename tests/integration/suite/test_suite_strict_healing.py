"""A strict cluster with the default policy keeps every acknowledged write, and heals without an operator."""

import asyncio
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.outcome import is_strict_in_force, protect
from lab.nodes.suite import Suite
from lab.supervised import supervised
from tests.support.lab_servers import FLAVORS, has_rows, waiting_commit
from tests.support.recovery.lab_world import insert
from tests.support.suite.managed import crash_with_waiting_commit, is_healthy, newest, status_has, strict

pytestmark = pytest.mark.timeout(400)


@pytest.mark.mysql
async def test_primary_that_is_shut_down_is_replaced_only_if_a_replica_has_everything(tmp_path: Path) -> None:
    async with strict("p -> a b", Flavor.MYSQL, tmp_path) as (suite, fleet):
        p = fleet.primary
        await eventually(lambda: is_healthy(suite), within=60)
        for replica in fleet.replicas:
            await replica.execute("STOP REPLICA IO_THREAD")
        commit = await waiting_commit(p, 2)
        await p.shutdown()
        await asyncio.gather(commit, return_exceptions=True)  # It nearly always succeeds.
        for replica in fleet.replicas:
            await replica.execute("START REPLICA IO_THREAD")
        await eventually(lambda: status_has(suite, "a normal shutdown acknowledges waiting commits"), within=60)

        await p.start()
        await newest(suite, pb.RECOVERY_KIND_RESTARTED_PRIMARY)
        await eventually(lambda: is_healthy(suite), within=60)
        await p.shutdown()
        failover = await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE
        assert await has_rows(next(server for server in fleet if server.endpoint == failover.successor), 1, 2)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_pair_is_rebuilt_with_its_durability_while_commits_wait(flavor: Flavor, tmp_path: Path) -> None:
    async with strict("p -> r", flavor, tmp_path) as (suite, fleet):
        p, r = fleet
        await eventually(lambda: status_has(suite, "Writes would hang"), within=60)
        await crash_with_waiting_commit(suite, fleet)
        await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY, state=pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES)
        commit = await waiting_commit(r, 2)

        await p.start()
        async with supervised(p):
            rebuild = await newest(suite, pb.RECOVERY_KIND_REBUILD)

        assert pb.STEP_KIND_SUSPEND in [step.kind for step in rebuild.steps]
        with pytest.raises(pymysql.OperationalError):
            await commit
        assert any("4711" in file.read_text() for file in (tmp_path / "suite").rglob("*.sql"))
        await insert(r, 3)
        await eventually(lambda: has_rows(p, 1, 2, 3), within=20)
        await eventually(lambda: is_strict_in_force(suite.node(1)), within=30)


@pytest.mark.mariadb
async def test_status_reports_in_advance_that_no_copy_is_possible(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        await eventually(lambda: status_has(suite, "may need a rebuild from another server"), within=60)
