"""What an application or a script gets from the one port of a node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import ParseDict
from primacy.recovery.v1 import health_pb2
from primacy.topology.v1.topology_pb2 import Cluster

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.nodes.suite import Suite, SuiteNode
from services.gateway.rpc import public_methods
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.status import parse_error
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(300), pytest.mark.mysql]

_METHODS = {method.name: method for method in public_methods().values()}


def call(node: SuiteNode, name: str, **fields: Any) -> Any:
    """Call a method at the port of recovery."""
    method, channel = _METHODS[name], node.channel(Service.RECOVERY)
    make: Any = channel.unary_stream if method.streams else channel.unary_unary
    request = ParseDict(fields, method.request())
    return make(method.path, method.request.SerializeToString, method.response.FromString)(request)


async def refusal(response: Any) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await response
    return parse_error(failure.value).reason


async def await_verdict(node: SuiteNode, *verdicts: int) -> None:
    async def has_verdict() -> bool:
        (cluster,) = (await node.health("shop")).clusters
        assert cluster.verdict in verdicts, cluster.story
        return True

    await eventually(has_verdict, within=40)


@asynccontextmanager
async def shop(directory: Path, nodes: int = 1) -> AsyncIterator[tuple[Fleet, Suite]]:
    async with Lab() as lab:
        fleet = await lab.deploy("db1 -> db2")
        async with Suite(fleet, directory, nodes=nodes, asynchronous=True) as suite:
            await suite.settled(fleet)
            await call(suite.node(1), "SetClusterName", cluster=fleet.primary.endpoint, alias="shop")
            await suite.caught_up()
            yield fleet, suite


def test_list_of_clusters_has_the_verdicts_of_health() -> None:
    assert Cluster.Verdict.items() == health_pb2.Verdict.items()


async def test_cluster_is_called_by_its_name_and_listed_with_its_verdict(tmp_path: Path) -> None:
    async with shop(tmp_path) as (fleet, suite):
        node, replica = suite.node(1), fleet["db2"]
        assert (await call(node, "Plan", cluster="shop")).plan.successor == replica.endpoint
        assert await refusal(call(node, "Plan", cluster="shop", instance=replica.endpoint)) == "INVALID_FIELD"
        assert await refusal(call(node, "Plan", cluster="shoq")) == "CLUSTER_UNKNOWN"
        (cluster,) = (await call(node, "ListClusters")).clusters
        for name in ("shop", replica.endpoint, cluster.cluster_id):
            policy = (await call(node, "SetPolicy", policy={"cluster": name, "block_period": "60s"}, reason="r")).policy
            assert policy.cluster_id == cluster.cluster_id
            assert list((await call(node, "ListPolicies", cluster=name)).policies) == [policy]
            await call(node, "DeletePolicy", policy={"cluster": name})
        assert await refusal(call(node, "SetPolicy", policy={"cluster": "shoq"}, reason="r")) == "CLUSTER_UNKNOWN"
        assert await refusal(call(node, "SetPolicy", policy={"cluster": ""}, reason="r")) == "INVALID_FIELD"

        await await_verdict(node, health_pb2.VERDICT_HEALTHY)
        assert not (await call(node, "ListClusters", min_verdict="VERDICT_UNKNOWN")).clusters
        assert not (await call(node, "GetHealth", min_verdict="VERDICT_UNKNOWN")).clusters
        short = await call(node, "GetHealth", cluster="shop", view="HEALTH_VIEW_BASIC")
        assert short.clusters[0].story.now
        assert len(str(short).splitlines()) < 30

        replica.kill()
        await await_verdict(node, health_pb2.VERDICT_WARNING, health_pb2.VERDICT_CRITICAL)
        path, port = _METHODS["ListClusters"].path, int(node.node.endpoint(Service.GATEWAY).rpartition(":")[2])
        (listed,) = (await fetch(port, path, {"min_verdict": "VERDICT_UNKNOWN"})).json["clusters"]
        assert (listed["alias"], listed["verdict"]) in (("shop", "VERDICT_WARNING"), ("shop", "VERDICT_CRITICAL"))
        assert replica.endpoint in listed["problem"]
