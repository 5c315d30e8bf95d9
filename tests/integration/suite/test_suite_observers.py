"""What one node alone sees is not acted upon: the word of the others, on real servers and real processes."""

import uuid
from collections.abc import Sequence
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, ended_recovery, is_writable, protect, writable
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.config.nodes import Service
from services.shared.topology.convert import key_to_proto
from services.shared.topology.key import InstanceKey

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_STEADY = {"PRIMACY_CONSENSUS_ELECTION_MIN": "3s", "PRIMACY_CONSENSUS_ELECTION_MAX": "4500ms"}
"""The node that is cut off must lead to the end, also on a machine that stands still for a moment."""


async def test_what_the_leader_alone_sees_waits_for_the_others(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2", behind_proxies=True, semi_sync=True)
    async with Suite(fleet, tmp_path, settings=_STEADY) as suite:
        await protect(suite, fleet)
        leader = await suite.leader()
        others = [node for node in suite.nodes if node is not leader]
        await cut_in_two(fleet, leader)
        await nobody_acts_and_all_say_why(suite, fleet, leader, others)
        await policy_lets_it_act(suite, fleet, leader)


async def cut_in_two(fleet: Fleet, leader: SuiteNode) -> None:
    """Take the primary away from its replicas and from one node; the other nodes reach every server."""
    readers = [leader.processes[service].pid for service in (Service.DISCOVERY, Service.RECOVERY)]
    await fleet.primary.cut_off([*readers, *(replica.pid for replica in fleet.replicas)])


async def nobody_acts_and_all_say_why(
    suite: Suite, fleet: Fleet, leader: SuiteNode, others: Sequence[SuiteNode]
) -> None:
    async def held_back() -> recovery_pb2.BlockedFinding:
        answer = await leader.recovery.ListBlockers(
            recovery_pb2.ListBlockersRequest(view=recovery_pb2.BLOCKER_VIEW_FULL), timeout=5
        )
        (blocked,) = answer.blocked
        assert blocked.blocker == recovery_pb2.BLOCKER_OBSERVERS
        assert "waiting for the other nodes" not in blocked.reason
        # During the failure timeout, the frequent probes can overload the proxies of all servers.
        assert blocked.orchestrator_code == "DeadMaster"
        for node in others:
            assert f"{node.name} differs" in blocked.reason
        return blocked

    blocked = await eventually(held_back, within=45, retry_on=(grpc.aio.AioRpcError, ValueError), message=suite.logs)
    assert "--without act" in blocked.advice.text

    for node in suite.nodes:
        await eventually(lambda node=node: disagrees(node), within=20, message=suite.logs)  # type: ignore[misc]
    explained = await explain(leader, fleet.primary)
    standings = {each.node: each.standing for each in explained.finding.observers}
    differs = analysis_pb2.ObserverVerdict.STANDING_DIFFERS
    assert standings == {
        leader.name: analysis_pb2.ObserverVerdict.STANDING_AGREES,
        **{node.name: differs for node in others},
    }
    assert [gate.name for gate in blocked.gates if not gate.open] == ["observers"]
    for node in others:
        await eventually(lambda node=node: misses_replication(node, fleet.primary), within=20, message=suite.logs)  # type: ignore[misc]
        assert await node.repairs() == []
    assert await leader.repairs() == []
    assert await writable(tuple(fleet)) == [fleet.primary]

    async def is_recorded() -> bool:
        """A replica that misses a probe changes the kind of the finding for a moment."""
        attempts = await leader.recovery.ListAttempts(recovery_pb2.ListAttemptsRequest(), timeout=5)
        assert ("dead-primary", "OBSERVERS", False) in {
            (each.what, each.refusal, each.HasField("end_time")) for each in attempts.attempts
        }
        return True

    await eventually(is_recorded, within=30, message=suite.logs)


async def policy_lets_it_act(suite: Suite, fleet: Fleet, leader: SuiteNode) -> None:
    (cluster_id,) = {entry.cluster_id for entry in (await leader.primaries()).values()}
    policy = registry_pb2.Policy(
        cluster_id=cluster_id, min_observers=2, without_observers=registry_pb2.Policy.WITHOUT_OBSERVERS_ACT
    )
    request = registry_pb2.SetPolicyRequest(
        request_id=str(uuid.uuid4()), owner="ada", reason="the network will not heal", policy=policy
    )
    await leader.registry.SetPolicy(request, timeout=10)
    await assert_failed_over(suite, fleet, fleet.primary)
    recovery = await ended_recovery(suite, fleet.primary)
    (passed,) = (gate for gate in recovery.gates if gate.name == "observers")
    assert passed.description.count("differs") == len(suite.nodes) - 1

    # It came out of the cut taking writes, beside its successor.
    await fleet.primary.network.heal()

    async def fenced() -> bool:
        return not await is_writable(fleet.primary)

    await eventually(fenced, within=30, retry_on=pymysql.err.MySQLError, message=suite.logs)


async def misses_replication(node: SuiteNode, primary: LabInstance) -> bool:
    """Return whether a node finds that the primary responds and no replica acknowledges its commits."""
    kinds = [finding.kind for finding in await node.findings() if finding.instance == primary.endpoint]
    locked = (
        analysis_pb2.FINDING_KIND_LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS,
        analysis_pb2.FINDING_KIND_LOCKED_SEMI_SYNC_PRIMARY,
    )
    return any(kind in locked for kind in kinds)


async def disagrees(node: SuiteNode) -> bool:
    """Return whether a node tells that the nodes do not see the same of one instance, naming every node."""
    request = analysis_pb2.ListFindingsRequest(
        min_severity=analysis_pb2.SEVERITY_INFO, view=analysis_pb2.FINDING_VIEW_FULL
    )
    kind = analysis_pb2.FINDING_KIND_OBSERVERS_DISAGREE
    found = (await node.analysis.ListFindings(request, timeout=5)).findings
    return [each.description.count(" finds ") > 1 for each in found if each.kind == kind] == [True]


async def explain(node: SuiteNode, instance: LabInstance) -> analysis_pb2.Explanation:
    """Return what a node makes of an instance, and why."""
    request = analysis_pb2.ExplainRequest(instance=key_to_proto(InstanceKey(instance.host, instance.port)))
    return (await node.analysis.Explain(request, timeout=5)).explanations[0]
