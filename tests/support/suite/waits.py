"""Waits until a running node reports a verdict, a status or a remedy."""

import re

import grpc
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import recovery_pb2

from lab import LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.suite import Suite, SuiteNode


async def status_with(operator: Operator, *texts: str, options: str = "") -> str:
    """Return the first status that has all these texts."""
    status = ""

    async def has_texts() -> bool:
        nonlocal status
        status = await operator.run(f"status shop {options}", code=None)
        return all(text in " ".join(status.split()) for text in texts)

    await eventually(has_texts, within=40, message=lambda: status)
    return status


def commands(status: str) -> list[str]:
    return re.findall(r"^ +\d\. primacy (.*)$", status, re.MULTILINE)


def endpoint(instance: LabInstance) -> str:
    return instance.endpoint


async def cluster_of(node: SuiteNode, instance: LabInstance) -> str:
    return (await node.instances())[instance.endpoint].cluster_id


async def expect_readiness(suite: Suite, reason: str) -> pb.ClusterHealth:
    """Wait until `FailoverReady` has a reason on all running nodes; an empty one means that it is true."""

    async def on_every_node() -> pb.ClusterHealth:
        clusters = [(await node.health()).clusters[0] for node in suite.running]
        for cluster in clusters:
            assert cluster.conditions[-1].reason == reason, cluster.conditions[-1]
            assert not reason or cluster.verdict != pb.VERDICT_HEALTHY
        return clusters[0]

    # A change that no probe can see is found by the login of the next minute.
    return await eventually(on_every_node, within=90, retry_on=(grpc.aio.AioRpcError, IndexError))


async def await_status(operator: Operator, *texts: str, never: tuple[str, ...] = ()) -> None:
    """Wait until `primacy status` has all texts; fail if it has one of `never` on the way."""
    shown = [""]

    async def has_texts() -> bool:
        shown.append(" ".join((await operator.run("status", code=None)).split()))
        return all(text in shown[-1] for text in texts)

    await eventually(has_texts, within=60, message=lambda: shown[-1])
    assert not [status for status in shown if any(text in status for text in never)]


async def remedy(suite: Suite, containing: str) -> str:
    """Wait for a blocker with this text in its remedy, and return its reason."""

    async def reason() -> str:
        response = await suite.node(1).recovery.ListBlockers(recovery_pb2.ListBlockersRequest(), timeout=5)
        return next((blocked.reason for blocked in response.blocked if containing in blocked.advice.text), "")

    return await eventually(reason, within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)


async def expect(suite: Suite, verdict: int, text: str = "") -> pb.ClusterHealth:
    async def is_told() -> pb.ClusterHealth:
        (cluster,) = (await suite.node(1).health()).clusters
        assert cluster.verdict == verdict, cluster.story
        assert text in " ".join(cluster.story.why), cluster.story
        return cluster

    return await eventually(is_told, within=90)
