"""A primary out of reach whose replicas lag: they connect anew, and what that brings to light is waited for."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import recovery_pb2

from services.shared.topology.convert import key_to_proto
from services.shared.topology.key import InstanceKey
from tests.support.eventually import eventually
from tests.support.lab import Lab, LabInstance
from tests.support.outcome import assert_failed_over, ended_recovery
from tests.support.suite import Suite, SuiteNode

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(240)]

GRACE = timedelta(seconds=5)


async def test_death_found_after_replicas_connected_anew_is_acted_upon_when_the_grace_is_over(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2", behind_proxies=True)
    settings = {"PRIMACY_ANALYSIS_REASONABLE_REPLICATION_LAG": "1s", "PRIMACY_DISCOVERY_POLL": "1s"}
    async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:
        await suite.settled(fleet)
        node = suite.node(1)
        with contextlib.ExitStack() as locks:
            for replica in fleet.replicas:
                locks.enter_context(applier_held_up(replica))
            await fleet.primary.query("INSERT INTO app.writes (id) VALUES (-1)")
            await fleet.primary.network.cut()
            restart = await eventually(lambda: reconnected(node), within=40, message=suite.logs)
            assert restart is not None
            fleet.primary.kill()
        await eventually(lambda: graced(node, fleet.primary), within=4, message=suite.logs)
        await assert_failed_over(suite, fleet, fleet.primary)
        failover = await ended_recovery(suite, fleet.primary)
        assert failover.start_time.ToDatetime() - restart.end_time.ToDatetime() >= GRACE


@contextlib.contextmanager
def applier_held_up(replica: LabInstance) -> Iterator[None]:
    """Let a replica receive and not apply."""
    with contextlib.closing(replica.connect()) as connection, connection.cursor() as cursor:
        cursor.execute("FLUSH TABLES WITH READ LOCK")
        yield
        cursor.execute("UNLOCK TABLES")


async def reconnected(node: SuiteNode) -> recovery_pb2.Recovery | None:
    """Return the recovery that let the replicas connect anew, once it has ended."""
    with contextlib.suppress(grpc.aio.AioRpcError):
        for recovery in await node.recoveries():
            if recovery.kind == recovery_pb2.RECOVERY_KIND_RECONNECT and recovery.HasField("end_time"):
                assert recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED, recovery
                return recovery
    return None


async def graced(node: SuiteNode, primary: LabInstance) -> bool:
    """Return whether the primary counts as dead and in grace: in the finding, its explanation, and the blockers."""
    request = analysis_pb2.ExplainRequest(instance=key_to_proto(InstanceKey(primary.host, primary.port)))
    (explained,) = (await node.analysis.Explain(request, timeout=5)).explanations
    assert (explained.finding.orchestrator_code, explained.finding.graced) == ("DeadMaster", True)
    assert "grace" in [suppression.name for suppression in explained.suppressions]
    answer = await node.recovery.ListBlockers(recovery_pb2.ListBlockersRequest(), timeout=5)
    assert [each.blocker for each in answer.blocked] == [recovery_pb2.BLOCKER_GRACE]
    return True
