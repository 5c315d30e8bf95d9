"""What the verdict promises comes true on real servers, and what would not is reported beforehand."""

import contextlib
import re
from pathlib import Path

import pymysql
import pytest
from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.replication import fail_receiver
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.semi_sync_cluster import Cluster
from tests.support.suite.waits import expect_readiness

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("flavor", "older", "newer"), [(Flavor.MYSQL, "8.0", "8.4"), (Flavor.MARIADB, "10.11", "11.8")]
)
async def test_strict_failover_halfway_through_an_upgrade(
    lab: Lab, tmp_path: Path, flavor: Flavor, older: str, newer: str
) -> None:
    fleet = await lab.deploy("p -> new old", flavor=flavor, version=older, version_for={"new": newer}, semi_sync=True)
    (p, new, old), cluster = fleet, Cluster(fleet, tmp_path)
    await p.execute("ALTER TABLE app.writes CONVERT TO CHARACTER SET latin1")  # Each version has its own default.
    async with cluster.suite as suite:
        await cluster.settle()
        done = await cluster.set("strict")
        warnings = re.findall(r"warning: ([^:\n]*)", done.out)
        assert (done.code, warnings) == (0, ["The price of strict"]), done.out + done.err
        await cluster.protected(p, new, old)
        await fail_receiver(old, p)
        await p.execute(
            "CREATE TABLE app.later (name VARCHAR(9) PRIMARY KEY) CHARSET latin1", "INSERT INTO app.later VALUES ('a')"
        )
        await insert(p, 1)

        p.kill()

        await cluster.protected(old, new)
        await insert(old, 2)
        recoveries = await suite.node(1).recoveries()
        (failover,) = (record for record in recoveries if record.kind == pb.RECOVERY_KIND_DEAD_PRIMARY)
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE)
        assert await rows(old) == [1, 2]


async def test_strict_cluster_with_one_acknowledging_replica(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> standby", semi_sync=True)
    p, standby, cluster = fleet["p"], fleet["standby"], Cluster(fleet, tmp_path)
    async with cluster.suite as suite:
        await cluster.settle()
        done = await cluster.set("strict")
        assert (done.code, "writes would hang" in done.out) == (0, True), done.out + done.err
        await cluster.protected(p, standby)
        await expect_readiness(suite, "commits-would-wait")

        standby.kill()

        async def is_critical() -> bool:
            (health,) = (await suite.node(1).health()).clusters
            (writable,) = (condition for condition in health.conditions if condition.type == Condition.TYPE_WRITABLE)
            is_outage = (writable.status, writable.severity) == (Condition.STATUS_FALSE, SEVERITY_CRITICAL)
            return is_outage and health.verdict == health_pb2.VERDICT_CRITICAL

        await eventually(is_critical, within=30, message=suite.logs)  # No application has tried to write yet.
        for number in range(3):
            with contextlib.suppress(pymysql.MySQLError):
                await p.execute(f"INSERT INTO app.writes (id) VALUES ({number})", timeout_s=2)
            assert await is_critical()
