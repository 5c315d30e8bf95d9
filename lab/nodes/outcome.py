"""What must be true after a failover, read from the servers, the application and every node."""

import asyncio
from collections.abc import Sequence

import grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab import Fleet, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.suite import Suite, SuiteNode
from services.shared.registry.durability import NO_FALLBACK
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor

ENDED_WELL = (recovery_pb2.Recovery.STATE_SUCCEEDED, recovery_pb2.Recovery.STATE_SUCCEEDED_WITH_LOSSES)


async def is_writable(instance: LabInstance) -> bool:
    """Return whether a server takes writes, by its own word."""
    return await instance.variable("read_only") == "OFF"


async def writable(instances: Sequence[LabInstance]) -> list[LabInstance]:
    """Return which of the servers take writes."""
    answers = await asyncio.gather(*(is_writable(instance) for instance in instances))
    return [instance for instance, answer in zip(instances, answers, strict=True) if answer]


async def source_of(instance: LabInstance) -> str:
    """Return whom a server replicates from with both threads running, `host:port`; empty when it does not."""
    mariadb = instance.flavor is Flavor.MARIADB
    rows = await instance.query("SHOW SLAVE STATUS" if mariadb else "SHOW REPLICA STATUS")
    host, io, sql = ("Master", "Slave_IO", "Slave_SQL") if mariadb else ("Source", "Replica_IO", "Replica_SQL")
    if len(rows) != 1 or rows[0][f"{io}_Running"] != "Yes" or rows[0][f"{sql}_Running"] != "Yes":
        return ""
    return f"{rows[0][f'{host}_Host']}:{rows[0][f'{host}_Port']}"


async def recovery_of(node: SuiteNode, failed: LabInstance) -> recovery_pb2.Recovery | None:
    """Return the newest recovery of a dead primary that a node knows, or None."""
    for recovery in await node.recoveries():
        if recovery.instance == failed.endpoint and recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY:
            return recovery
    return None


async def ended_recovery(suite: Suite, failed: LabInstance, *, within: float = 40.0) -> recovery_pb2.Recovery:
    """Wait until every running node knows the recovery of a dead primary as ended; return it."""

    async def ended() -> recovery_pb2.Recovery | None:
        known = [await recovery_of(node, failed) for node in suite.running]
        return known[0] if known and all(each is not None and each.HasField("end_time") for each in known) else None

    found = await eventually(ended, within=within, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert found is not None
    return found


async def ended_of_kind(
    suite: Suite, kind: recovery_pb2.RecoveryKind.ValueType, failed: LabInstance
) -> recovery_pb2.Recovery:
    """Wait until the newest recovery of a kind at a server has ended, and return it."""

    async def ended() -> recovery_pb2.Recovery | None:
        for recovery in await suite.node(1).recoveries():
            if (recovery.kind, recovery.instance) == (kind, failed.endpoint):
                return recovery if recovery.HasField("end_time") else None
        return None

    recovery = await eventually(ended, within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert recovery is not None
    return recovery


async def fence_of(suite: Suite, former: LabInstance, *, within: float = 40.0) -> recovery_pb2.Recovery:
    """Wait for the end of the recovery that fences a former primary on its return; return it.

    If discovery first reads the server after its lock-out, the fence is the first step of a rejoin.
    """
    kinds = (recovery_pb2.RECOVERY_KIND_FENCE, recovery_pb2.RECOVERY_KIND_REJOIN)

    async def ended() -> list[recovery_pb2.Recovery]:
        own = (recovery for recovery in await suite.running[0].recoveries() if recovery.instance == former.endpoint)
        return [recovery for recovery in own if recovery.kind in kinds and recovery.HasField("end_time")]

    first = (await eventually(ended, within=within, retry_on=grpc.aio.AioRpcError, message=suite.logs))[-1]
    fence = first.steps[0]
    assert (fence.kind, fence.state) == (recovery_pb2.STEP_KIND_FENCE, recovery_pb2.Step.STATE_DONE), first
    return first


async def assert_failed_over(suite: Suite, fleet: Fleet, failed: LabInstance) -> LabInstance:
    """Check that one of the others took over, that it alone is writable, and that the rest follows it; return it.

    A replica that follows nobody must be reported as lost.
    """
    recovery = await ended_recovery(suite, failed)
    assert recovery.state in ENDED_WELL, recovery
    others = [instance for instance in fleet if instance is not failed]
    successor = next(instance for instance in others if instance.endpoint == recovery.successor)
    assert await writable(others) == [successor]
    lost = set(recovery.lost_replicas)
    for replica in others:
        if replica is not successor and replica.endpoint not in lost:
            assert await source_of(replica) != "", f"{replica.name} follows nobody, and nobody says so"
    await eventually(lambda: _published(suite, successor), within=10, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    return successor


async def _published(suite: Suite, successor: LabInstance) -> bool:
    for node in suite.running:
        entry = (await node.primaries()).get(successor.endpoint)
        assert entry is not None, f"{node.name} does not name {successor.endpoint}"
        assert entry.epoch == 2, entry
    return True


async def assert_conditions(node: SuiteNode, reasons: set[str], *, within: float = 40) -> None:
    """Wait until the conditions of analysis that are not true have exactly these reasons."""

    async def reached() -> bool:
        clusters = await node.conditions()
        untrue = [condition for conditions in clusters.values() for condition in conditions if condition.reason]
        assert {condition.reason for condition in untrue} == reasons, [condition.evidence for condition in untrue]
        return bool(clusters)

    await eventually(reached, within=within, retry_on=grpc.aio.AioRpcError)


async def assert_stays_outside_its_group(suite: Suite, member: LabInstance) -> None:
    """Check that a read-only member outside its group is reported and stays so, also after a restart of discovery."""
    node = suite.node(1)
    nodes = f"--nodes={node.node}"

    async def is_reported() -> bool:
        findings = (await primacy("status", "--full", nodes)).out
        return await is_writable(member) or f"{member.endpoint} is running outside its" in " ".join(findings.split())

    await eventually(is_reported, within=40, message=suite.logs)
    assert not await is_writable(member)

    node.processes[Service.DISCOVERY].kill()
    node.processes[Service.DISCOVERY].start()

    async def is_refused() -> bool:
        done = await primacy("server", "read-only", member.endpoint, "off", nodes)
        assert "runs outside its group" in " ".join(done.err.split()), done
        return await is_reported()

    await eventually(is_refused, within=40, message=suite.logs)
    assert not await is_writable(member)
    assert not [recovery for recovery in await node.recoveries() if recovery.steps]


async def is_strict_in_force(node: SuiteNode) -> bool:
    """Return whether the registry records that strict durability has taken effect in the only cluster."""
    listed = await node.registry.ListDurabilityStates(registry_pb2.ListDurabilityStatesRequest(), timeout=5)
    return any(state.strict for state in listed.durability_states)


async def await_protection(suite: Suite, *primaries: LabInstance) -> None:
    """Wait until the leader has read these primaries, or all, under strict durability, and no recovery is running."""

    async def is_protected() -> bool:
        leader = await suite.leader()
        published = [primary.endpoint for primary in primaries] or await leader.primaries()
        servers = await leader.instances()
        listed = await leader.registry.ListDurabilityStates(registry_pb2.ListDurabilityStatesRequest(), timeout=5)
        stories = [cluster.story for cluster in (await leader.health()).clusters]
        assert published, stories
        assert {state.primary for state in listed.durability_states if state.strict} >= set(published), stories
        for semi_sync in (servers[endpoint].semi_sync for endpoint in published):
            assert semi_sync.source_enabled, stories
            assert semi_sync.timeout.ToTimedelta() >= NO_FALLBACK, stories
        return all(recovery.HasField("end_time") for recovery in await leader.recoveries())

    await eventually(is_protected, within=90, retry_on=grpc.aio.AioRpcError, message="protection")
    await suite.caught_up()


async def protect(suite: Suite, fleet: Fleet, *, primary: LabInstance | None = None, within: float = 60.0) -> None:
    """Wait until the nodes know a fleet, and the default durability is in force."""
    await suite.settled(fleet, primary=primary, within=within)
    await await_protection(suite, primary or fleet.primary)


async def await_proof(suite: Suite) -> None:
    """Wait until a failover of the only cluster would provably lose nothing, as it does again after a repair."""

    async def is_proven() -> bool:
        (cluster,) = (await (await suite.leader()).health()).clusters
        assert cluster.rehearsal.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE, cluster.story
        return not cluster.HasField("degrade_time")

    await suite.caught_up()
    await eventually(is_proven, within=60, retry_on=grpc.aio.AioRpcError, message="a proof")


def counts_as_healthy(cluster: health_pb2.ClusterHealth) -> bool:
    """Return whether a cluster is healthy, apart from MariaDB servers whose start no node has seen.

    The lab opens its primaries by SQL before the nodes start, so without an agent they may start writable.
    """
    causes = [cause for condition in cluster.conditions for cause in (condition, *condition.further_causes)]
    problems = [cause for cause in causes if cause.status != Condition.STATUS_TRUE and not cause.accepted]
    return cluster.verdict == health_pb2.VERDICT_HEALTHY or (
        bool(problems) and all("may start writable" in problem.evidence for problem in problems)
    )
