"""One server takes writes, whatever channels and option files say: real servers, a suite of one node."""

import shutil
from datetime import timedelta
from functools import partial
from pathlib import Path

import pymysql
import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator, suite_of
from lab.nodes.outcome import await_protection, ended_of_kind, protect, source_of, writable
from lab.nodes.suite import Suite
from lab.replication import is_replicating, replicate
from services.shared.registry.durability import NO_FALLBACK
from services.shared.registry.policy import WithoutObservers
from services.shared.topology.server import Flavor
from tests.support.suite.waits import cluster_of, endpoint

pytestmark = [pytest.mark.timeout(240), pytest.mark.mysql]


async def test_primary_that_was_promoted_by_hand_is_one_although_its_channel_is_left_over(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, r2 = fleet
    await p.execute("SET GLOBAL super_read_only = ON")
    await r1.execute("STOP REPLICA", "SET GLOBAL read_only = OFF")
    await r2.execute("STOP REPLICA")
    for each in (r2, p):
        await replicate(each, r1)
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet, primary=r1)
        node = suite.node(1)
        cluster = await cluster_of(node, r1)
        checked = await node.analysis.Preflight(analysis_pb2.PreflightRequest(cluster=cluster), timeout=20)
        advice = {each.check: list(each.statements) for each in checked.advice if each.instance == r1.endpoint}
        assert "several-writable" not in advice, "it would stop all writes"
        assert advice["left-over-channel"] == ["STOP REPLICA FOR CHANNEL ''", "RESET REPLICA ALL FOR CHANNEL ''"]

        request = recovery_pb2.StartSwitchoverRequest(cluster=cluster, successor=endpoint(r2))
        await node.recovery.StartSwitchover(request, timeout=20)
        handed_over = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_SWITCHOVER, r1)
        assert handed_over.state == recovery_pb2.Recovery.STATE_SUCCEEDED, handed_over
        assert await writable(tuple(fleet)) == [r2]
        assert [await source_of(each) for each in (p, r1)] == [r2.endpoint, r2.endpoint]

        await r2.execute(f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{p.host}', SOURCE_PORT = {p.port}")

        await suite.caught_up()
        assert (await node.instances())[r2.endpoint].channels_left_over
        r2.kill()
        failed_over = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, r2)
        assert failed_over.state == recovery_pb2.Recovery.STATE_SUCCEEDED, failed_over
        (successor,) = await writable((p, r1))
        assert successor.endpoint == failed_over.successor


async def test_former_primary_that_comes_back_writable_is_fenced_although_it_replicates(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, _ = fleet
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        node = suite.node(1)
        request = recovery_pb2.StartSwitchoverRequest(cluster=await cluster_of(node, p), successor=endpoint(r1))
        await node.recovery.StartSwitchover(request, timeout=20)
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_SWITCHOVER, p)
        assert await source_of(p) == r1.endpoint
        node.kill()  # Else it is fenced before anybody can write there.
        p.kill()
        await p.restart()  # Writable, as it was deployed; its channel starts by itself.
        await eventually(lambda: is_replicating(p), within=20)
        await p.execute("INSERT INTO app.writes (id) VALUES (1000000)")
        node.start()
        fenced = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, p)
        assert fenced.state == recovery_pb2.Recovery.STATE_SUCCEEDED, fenced
        assert await writable(tuple(fleet)) == [r1]
        alone = fenced.extra.possibly_acknowledged or fenced.extra.unknown
        assert alone.startswith(p.server_uuid), fenced

        node.kill()
        for each in fleet:
            each.kill()
        for each in fleet:  # As they were deployed: the former primary takes writes, the current one is read-only.
            await each.restart()
        assert await writable(tuple(fleet)) == [p]
        await p.execute("INSERT INTO app.writes (id) VALUES (1000001)")
        node.start()

        async def only_the_published_one_takes_writes() -> bool:
            return await writable(tuple(fleet)) == [r1]

        await eventually(
            only_the_published_one_takes_writes, within=30, retry_on=pymysql.err.MySQLError, message=suite.logs
        )
        restarted = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_RESTARTED_PRIMARY, r1)
        assert restarted.state == recovery_pb2.Recovery.STATE_SUCCEEDED, restarted
        await r1.execute("INSERT INTO app.writes (id) VALUES (1000002)")


async def test_former_primary_is_fenced_although_a_replica_has_its_uuid(lab: Lab, tmp_path: Path) -> None:
    p, r, copy = fleet = await lab.deploy("p -> r copy")
    await copy.shutdown()
    shutil.copy(p.data / "auto.cnf", copy.data / "auto.cnf")
    await copy.start()

    async def has_run_for_seconds() -> bool:
        """A process that has started within the last two seconds could be the primary at a new address."""
        return int(await copy.status("Uptime")) > 4

    await eventually(has_run_for_seconds, within=30)
    async with suite_of(fleet, tmp_path) as suite:
        operator = Operator(suite, fleet)

        async def advises_new_uuid() -> bool:
            return "remove auto.cnf" in " ".join((await operator.run("status", code=None)).split())

        await eventually(advises_new_uuid, within=60, message=suite.logs)
        await await_protection(suite)
        p.kill()
        assert (await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, p)).successor == r.endpoint
        await suite.caught_up()
        assert (await operator.roles("{r}"))[p.endpoint] == "ROLE_DEPOSED"

        await p.restart()  # Writable, as it was deployed.

        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, p)
        assert await writable(tuple(fleet)) == [r]


async def test_replicas_with_one_uuid_are_both_made_read_only_when_they_start_writable(
    lab: Lab, tmp_path: Path
) -> None:
    p, r, copy = fleet = await lab.deploy("p -> r copy")
    async with suite_of(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        shutil.copy(r.data / "auto.cnf", copy.data / "auto.cnf")
        for replica in (copy, r):
            await replica.shutdown()
            await replica.start("--read-only=OFF", "--super-read-only=OFF")

            await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, replica)
            assert await writable(tuple(fleet)) == [p]
            await suite.caught_up()


@pytest.mark.mariadb
async def test_strict_primary_that_starts_writable_is_reported_and_reopened_with_its_wait(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB, semi_sync=True)
    p = fleet.primary
    async with Suite(fleet, tmp_path, nodes=1, records_starts=False) as suite:
        await protect(suite, fleet)

        async def has_readiness(reason: str) -> bool:
            ready = (await suite.node(1).health()).clusters[0].conditions[-1]
            assert reason in [cause.reason for cause in (ready, *ready.further_causes)]
            return True

        await suite.set_policy(min_observers=2, without_observers=WithoutObservers.WAIT)  # No failover starts.
        await eventually(partial(has_readiness, "starts-writable"), within=30)  # Routine logins are a minute apart.

        await p.restart()  # Writable, and with the stock timeout of semi-sync.

        fenced = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, p)
        assert fenced.state == recovery_pb2.Recovery.STATE_SUCCEEDED, fenced
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_RESTARTED_PRIMARY, p)
        assert int(await p.variable("rpl_semi_sync_master_timeout")) >= NO_FALLBACK / timedelta(milliseconds=1)
        await p.execute("INSERT INTO app.writes (id) VALUES (1000000)", timeout_s=30)
        assert await writable(tuple(fleet)) == [p]


async def test_primary_that_starts_writable_beside_a_replica_promoted_by_hand_is_fenced(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, _ = fleet
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await suite.set_policy(min_observers=2, without_observers=WithoutObservers.WAIT)  # No failover starts.
        await protect(suite, fleet)
        node = suite.node(1)

        async def has_failed() -> bool:
            return any(finding.instance == p.endpoint and finding.actionable for finding in await node.findings())

        p.kill()
        await eventually(has_failed, within=20)
        await r1.execute("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
        await r1.execute("INSERT INTO app.writes (id) VALUES (1000000)")
        await suite.caught_up()
        await p.restart()  # Writable, as it was deployed.
        fenced = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, p)
        assert fenced.state == recovery_pb2.Recovery.STATE_SUCCEEDED, fenced
        assert await writable(tuple(fleet)) == [r1]
        adopted = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, p)
        assert (adopted.state, adopted.successor) == (recovery_pb2.Recovery.STATE_SUCCEEDED, r1.endpoint), adopted
