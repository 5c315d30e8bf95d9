"""Which servers count as writers, as alive and as dead: real servers, a suite of one node."""

from functools import partial
from pathlib import Path
from typing import Final

import pymysql
import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import ended_of_kind, protect, writable
from lab.nodes.suite import Suite, SuiteNode
from services.shared.topology.convert import instance_from_proto
from services.shared.topology.instance import Instance
from tests.support.recovery.writers import writers
from tests.support.suite.waits import cluster_of, endpoint

pytestmark = pytest.mark.timeout(180)

FAST_POLL: Final = {"PRIMACY_DISCOVERY_POLL": "1s"}


async def probe(node: SuiteNode, server: LabInstance) -> Instance:
    response = await node.discovery.Refresh(discovery_pb2.RefreshRequest(instance=endpoint(server)), timeout=20)
    return instance_from_proto(response.instance)


async def finding_of(node: SuiteNode, server: LabInstance, kind: int) -> analysis_pb2.Finding:
    """Wait until a server has a finding of a kind, and return it."""

    async def matching() -> list[analysis_pb2.Finding]:
        findings = await node.findings()
        return [finding for finding in findings if (finding.instance, finding.kind) == (server.endpoint, kind)]

    return (await eventually(matching, within=30))[0]


@pytest.mark.mariadb
async def test_former_primary_is_fenced_after_a_restart_and_when_a_privileged_account_writes(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    p, _ = fleet
    async with Suite(fleet, tmp_path, nodes=1, settings=FAST_POLL) as suite:
        await protect(suite, fleet)
        node = suite.node(1)
        request = analysis_pb2.PreflightRequest(cluster=await cluster_of(node, p))
        report = await node.analysis.Preflight(request, timeout=20)
        (problem,) = (advice.problem for advice in report.advice if advice.check == "unfenced-accounts")
        assert problem == "read_only does not apply to root@%"

        await suite.set_policy(rejoin_automatically=False)
        p.kill()
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, p)
        await p.start("--read-only=ON")
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, p)

        async def have_succeeded(count: int) -> bool:
            states = [record.state for record in await node.repairs()]
            return states.count(recovery_pb2.Recovery.STATE_SUCCEEDED) == count

        await p.shutdown()  # The fence ends with the process; the server keeps the role `fenced`.
        await p.start("--read-only=ON")
        await eventually(partial(have_succeeded, 3), within=30, message=suite.logs)
        assert not (await probe(node, p)).admits_writes

        await p.execute("SET GLOBAL tx_read_only = OFF")  # For a repair by hand.
        before = await probe(node, p)
        await p.execute("FLUSH PRIVILEGES", "FLUSH TABLES")
        after = await probe(node, p)
        assert after.executed_gtid_set != before.executed_gtid_set
        assert not after.takes_writes
        assert len(await node.repairs()) == 3

        await p.execute("INSERT INTO app.writes (id) VALUES (0)")
        with writers(p, pairs=1, pause_s=0.02):
            await eventually(partial(have_succeeded, 4), within=30, message=suite.logs)
            assert not (await probe(node, p)).takes_writes
        with p.connect() as connection, pytest.raises(pymysql.err.OperationalError, match="READ ONLY"):
            connection.cursor().execute("INSERT INTO app.writes (id) VALUES (-1)")


@pytest.mark.mariadb
async def test_unreachable_primary_is_not_replaced_while_it_rejects_its_replica(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB, behind_proxies=True)
    p, r1 = fleet
    # Not the default: the primary would degrade, and then not be replaced at all.
    async with Suite(fleet, tmp_path, nodes=1, settings=FAST_POLL, asynchronous=True) as suite:
        await suite.settled(fleet)
        node = suite.node(1)
        await p.execute("SET sql_log_bin = 0", "ALTER USER repl IDENTIFIED BY 'changed'")
        await r1.execute("STOP REPLICA", "START REPLICA")
        await finding_of(node, r1, analysis_pb2.FINDING_KIND_FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY)

        await p.cut_off([process.pid for process in node.processes.values()])
        finding = await finding_of(node, p, analysis_pb2.FINDING_KIND_UNREACHABLE_PRIMARY)
        assert "rejects the logins" in finding.description
        assert not await node.recoveries()

        p.kill()
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, p)
        assert await writable([r1]) == [r1]


@pytest.mark.mysql
async def test_replica_that_was_promoted_by_hand_is_reported_and_the_primary_stays_dead(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, r2 = fleet
    async with Suite(fleet, tmp_path, nodes=1, policy="observe", settings=FAST_POLL) as suite:
        await suite.settled(fleet)
        node = suite.node(1)
        cluster_id = await cluster_of(node, p)
        p.kill()
        for statements in (("STOP REPLICA", "SET GLOBAL read_only = OFF"), ("RESET REPLICA ALL",)):
            await r1.execute(*statements)
            assert (await probe(node, r1)).cluster_id == cluster_id
            writer = await finding_of(node, r1, analysis_pb2.FINDING_KIND_UNPUBLISHED_WRITER)
            assert writer.severity == analysis_pb2.SEVERITY_CRITICAL
            dead = await finding_of(node, p, analysis_pb2.FINDING_KIND_DEAD_PRIMARY)
            assert dead.actionable
            assert dead.severity == analysis_pb2.SEVERITY_CRITICAL

        await r2.execute("STOP REPLICA", "RESET REPLICA ALL")  # As in a pair, no replica is left.
        await finding_of(node, p, analysis_pb2.FINDING_KIND_DEAD_PRIMARY_WITHOUT_REPLICAS)
        await finding_of(node, r1, analysis_pb2.FINDING_KIND_UNPUBLISHED_WRITER)


@pytest.mark.mysql
async def test_lagging_former_primary_that_is_promoted_by_hand_during_the_outage_is_adopted(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1")
    p, r1 = fleet
    # Not the default: the failover must lose writes.
    async with Suite(fleet, tmp_path, nodes=1, settings=FAST_POLL, asynchronous=True) as suite:
        await suite.settled(fleet)
        node, nodes = suite.node(1), {"PRIMACY_NODES": str(suite.node(1).node)}

        async def run(line: str) -> None:
            result = await primacy(*line.split(), environment=nodes)
            assert result.code == 0, result.err

        await run(f"switchover {p.endpoint} --to {r1.endpoint}")
        assert (await probe(node, p)).replicating
        await run("policy set fleet --block-period 1s --reason test")
        await run("setting set recoveries off --reason test")
        await p.execute("STOP REPLICA")
        await r1.execute("INSERT INTO app.writes (id) VALUES (1)")
        await suite.caught_up()
        r1.kill()
        await finding_of(node, r1, analysis_pb2.FINDING_KIND_DEAD_PRIMARY)
        await p.execute("RESET REPLICA ALL", "SET GLOBAL read_only = OFF", "INSERT INTO app.writes (id) VALUES (2)")
        await finding_of(node, p, analysis_pb2.FINDING_KIND_UNPUBLISHED_WRITER)

        await run("setting set recoveries on --reason test")

        failover = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, r1)
        assert p.endpoint in await node.primaries(), failover
        assert failover.loss.gtid_set
