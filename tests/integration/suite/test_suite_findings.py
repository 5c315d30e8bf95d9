"""No green light during an outage: what is wrong with real servers is a finding, with its cause and its cure."""

import asyncio
from pathlib import Path

import grpc
import pytest
from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.recovery.v1 import health_pb2, health_pb2_grpc, recovery_pb2

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.operator import Operator
from lab.nodes.outcome import assert_failed_over, fence_of
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import replicate
from services.shared.runtime.config.nodes import Service
from services.shared.topology.convert import key_from_proto

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(240)]

SETTINGS = {
    "PRIMACY_DISCOVERY_POLL": "1s",
    "PRIMACY_DISCOVERY_FULL_PROBE_PERIOD": "1h",  # What is found must not depend on it.
    "PRIMACY_ANALYSIS_REASONABLE_LOCKED_SEMI_SYNC": "1s",
}


async def finds(
    node: SuiteNode, instance: LabInstance, kind: pb.FindingKind.ValueType, within: float = 20
) -> pb.Finding:
    """Wait until something is found of a server, and return it."""
    seen: list[str] = []

    async def found() -> pb.Finding | None:
        findings = await node.findings()
        seen[:] = [
            f"{pb.FindingKind.Name(each.kind)} {key_from_proto(each.instance).port}: {each.description}"
            for each in findings
        ]
        about = (each for each in findings if each.kind == kind and key_from_proto(each.instance).port == instance.port)
        return next(about, None)

    wanted = f"{pb.FindingKind.Name(kind)} at {instance.name}"
    finding = await eventually(
        found, within=within, retry_on=grpc.aio.AioRpcError, message=lambda: f"{wanted}; found {seen}"
    )
    assert finding is not None
    assert finding.severity
    health = health_pb2_grpc.HealthServiceStub(node.channel(Service.RECOVERY))
    request = health_pb2.AdviseRequest(findings=[finding])
    assert (await health.Advise(request, timeout=30, wait_for_ready=True)).advice[0].options  # It may be starting.
    return finding


async def finds_nothing(node: SuiteNode) -> None:
    """Wait until nothing is wrong."""

    async def nothing() -> bool:
        return not await node.findings()

    await eventually(nothing, within=30, retry_on=grpc.aio.AioRpcError, message=node.findings)


def endpoint(instance: LabInstance) -> str:
    """Return where a server responds."""
    return instance.endpoint


async def test_what_is_wrong_with_servers_is_found_with_its_cause_and_its_cure(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    # Not the default: semi-sync is switched on by hand, and the failover loses a write.
    async with Suite(fleet, tmp_path, nodes=1, settings=SETTINGS, asynchronous=True) as suite:
        await suite.settled(fleet)
        node = suite.node(1)
        await finds_nothing(node)
        await says_that_all_is_well(node)
        await names_that_do_not_exist(node, fleet)

        await a_broken_replica(node, fleet)
        await a_frozen_primary(node, fleet)
        await lost_transactions(suite, fleet)


async def says_that_all_is_well(node: SuiteNode) -> None:
    """Wait until `primacy status` ends with 0: right after the start some services are not ready yet."""
    told = Done(-1, "", "")

    async def all_is_well() -> bool:
        nonlocal told
        told = await primacy("status", "--nodes", str(node.node))
        return told.code == 0

    await eventually(all_is_well, within=20, message=lambda: told)


async def names_that_do_not_exist(node: SuiteNode, fleet: Fleet) -> None:
    """What is about no server at all is refused; any member names its cluster."""

    async def code(line: str) -> int:
        return (await primacy(*line.split(), "--nodes", str(node.node))).code

    unknown, replica = "127.0.0.1:1", fleet["r1"].endpoint
    assert await code(f"server downtime begin {unknown} --reason x") == 3
    assert await code(f"server rule set {unknown} must") == 3
    assert await code(f"server rule set {unknown} must --force") == 0
    assert await code("setting set recoverys off --reason x") == 2
    assert await code(f"topology {replica}") == 0
    assert await code(f"history --cluster {replica}") == 0
    assert await code(f"cluster name set {replica} shop") == 0
    assert await code(f"cluster name delete {replica}") == 0


async def a_broken_replica(node: SuiteNode, fleet: Fleet) -> None:
    """One replica stops with an error of its worker, another one is detached."""
    primary, r1, r2 = fleet["p"], fleet["r1"], fleet["r2"]
    await primary.execute("CREATE TABLE app.once (id INT PRIMARY KEY)")
    await fleet.caught_up()
    await r1.execute("SET GLOBAL super_read_only = OFF", "SET sql_log_bin = 0", "INSERT INTO app.once VALUES (1)")
    await primary.execute("INSERT INTO app.once VALUES (1)")
    await r2.execute("STOP REPLICA", "RESET REPLICA ALL")

    broken = await finds(node, r1, pb.FINDING_KIND_REPLICA_BROKEN)
    assert "Duplicate entry '1'" in broken.description
    assert "Coordinator" not in broken.description
    await finds(node, r2, pb.FINDING_KIND_DETACHED)

    async def is_told() -> bool:
        status = await primacy("status", "--nodes", str(node.node))
        return status.code == 5 and status.out.startswith(("WARNING", "CRITICAL"))

    await eventually(is_told, within=10, message="`primacy status` counts a finding that is not pending any more")
    await r1.execute("SET sql_log_bin = 0", "DELETE FROM app.once", "SET sql_log_bin = 1")
    started = await primacy("server", "replication", "start", r1.endpoint, "--nodes", str(node.node))
    assert started.code == 0, started  # A start by SQL would leave it with drift.
    rejoin = recovery_pb2.StartRejoinRequest(instance=endpoint(r2), owner="test")
    await node.recovery.StartRejoin(rejoin, timeout=10)
    await finds_nothing(node)


async def a_frozen_primary(node: SuiteNode, fleet: Fleet) -> None:
    """Commits wait from the moment semi-synchronous replication is switched on."""
    primary = fleet["p"]
    await primary.execute(
        "INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'",
        "SET GLOBAL rpl_semi_sync_source_timeout = 100000000",
        "SET GLOBAL rpl_semi_sync_source_enabled = ON",
    )
    write = asyncio.create_task(primary.execute("INSERT INTO app.once VALUES (2)", timeout_s=60))
    await finds(node, primary, pb.FINDING_KIND_LOCKED_SEMI_SYNC_PRIMARY, within=15)
    await finds(node, primary, pb.FINDING_KIND_NO_WRITABLE_PRIMARY)
    await primary.execute("SET GLOBAL rpl_semi_sync_source_enabled = OFF")
    await write
    await finds_nothing(node)


async def lost_transactions(suite: Suite, fleet: Fleet) -> None:
    """The primary dies with writes that no replica has; they are told of until somebody has dealt with them."""
    node, primary = suite.node(1), fleet["p"]
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA IO_THREAD")
    await suite.caught_up()  # If the failover knew of only one stop, it would keep that as an operator's order.
    await primary.execute("INSERT INTO app.once VALUES (3)")
    primary.kill()
    successor = await assert_failed_over(suite, fleet, primary)

    async def is_renamed() -> bool:  # The alias follows once the successor has been read without its channel.
        return (await finds(node, primary, pb.FINDING_KIND_SERVER_DOWN)).cluster_alias != primary.endpoint

    await eventually(is_renamed, within=30, message="the cluster is not called by a dead server")
    await primary.start()
    await fence_of(suite, primary)  # A fence after the acknowledgement would report the loss again.
    lost = await finds(node, primary, pb.FINDING_KIND_TRANSACTIONS_LOST)
    assert lost.severity == pb.SEVERITY_CRITICAL
    assert lost.gtid_set.startswith(primary.server_uuid)
    assert lost.gtid_set in (await primacy("server", "errant", "list", "--nodes", str(node.node))).out

    node.kill()
    node.start()
    again = await finds(node, primary, pb.FINDING_KIND_TRANSACTIONS_LOST, within=60)
    assert again.gtid_set == lost.gtid_set
    operator = Operator(suite, fleet)  # Unlike a single call, a command waits for the election and for the lease.
    await operator.run("acknowledge {p} --reason rewritten")

    await finds(node, primary, pb.FINDING_KIND_ERRANT_TRANSACTIONS)
    assert pb.FINDING_KIND_TRANSACTIONS_LOST not in {each.kind for each in await node.findings()}

    (other,) = (each for each in fleet.replicas if each is not successor)
    # The former primary that stands apart is no second one.
    await operator.run(f"switchover {other.endpoint} --to {other.endpoint}", within_s=90)
    await successor.execute("STOP REPLICA")
    await replicate(successor, primary)  # Both threads run, without an error and without a lag.
    stranded = await finds(node, successor, pb.FINDING_KIND_REPLICA_STRANDED)
    assert f"which does not replicate from the primary {other.endpoint}" in stranded.description
