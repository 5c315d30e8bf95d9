"""What an application or a script gets from the one port of a node."""

import asyncio
import json
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import ParseDict
from grpc_health.v1 import health_pb2 as grpc_health
from grpc_health.v1 import health_pb2_grpc as grpc_health_grpc
from primacy.consensus.v1.primary_pb2 import WatchPrimaryRequest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1.recovery_pb2 import RECOVERY_KIND_SWITCHOVER
from primacy.topology.v1.topology_pb2 import Cluster

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite, SuiteNode
from services.gateway import rpc
from services.gateway.rpc import public_methods
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.process import raise_file_limit
from services.shared.runtime.rpc.contract import public_services
from services.shared.runtime.rpc.status import parse_error
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(150), pytest.mark.mysql]

_METHODS = {method.name: method for method in public_methods().values()}


def call(node: SuiteNode, name: str, **fields: Any) -> Any:
    """Call a method at the port of recovery."""
    method, channel = _METHODS[name], node.channel(Service.RECOVERY)
    make: Any = channel.unary_stream if method.streams else channel.unary_unary
    request = ParseDict(fields, method.request())
    return make(method.path, method.request.SerializeToString, method.response.FromString)(request)


def http_port(node: SuiteNode) -> int:
    return int(node.node.endpoint(Service.GATEWAY).rpartition(":")[2])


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
        async with Suite(fleet, directory, nodes=nodes) as suite:
            await protect(suite, fleet)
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
        path = _METHODS["ListClusters"].path
        (listed,) = (await fetch(http_port(node), path, {"min_verdict": "VERDICT_UNKNOWN"})).json["clusters"]
        assert (listed["alias"], listed["verdict"]) in (("shop", "VERDICT_WARNING"), ("shop", "VERDICT_CRITICAL"))
        assert replica.endpoint in listed["problem"]


async def has_health(node: SuiteNode, serving: set[str]) -> bool:
    """Assert which names are serving at the port of recovery, and that all others are known."""
    stub: Any = grpc_health_grpc.HealthStub(node.channel(Service.RECOVERY))
    for name in ("", *public_services()):
        response = await stub.Check(grpc_health.HealthCheckRequest(service=name), wait_for_ready=True)
        assert response.status == (response.SERVING if name in serving else response.NOT_SERVING), name
    return True


async def read_to_end(stream: Any) -> None:
    while await stream.read():
        pass


async def switchovers_since(node: SuiteNode, token: str) -> list[str]:
    first = await call(node, "WatchEvents", cluster="shop", resume_token=token).read()
    events = (event for event in first.events if event.recovery_kind == RECOVERY_KIND_SWITCHOVER)
    return [event.event_id.rpartition("/")[2] for event in events]


async def test_events_resume_on_any_node_and_health_checks_are_true(tmp_path: Path) -> None:
    async with shop(tmp_path, nodes=3) as (fleet, suite):
        (one, two, three), operator = suite.nodes, Operator(suite, fleet)
        everything = {"", *public_services()}
        await eventually(partial(has_health, one, everything), within=30)
        await await_verdict(one, health_pb2.VERDICT_HEALTHY)
        assert await refusal(call(one, "WatchEvents", cluster="shoq").read()) == "CLUSTER_UNKNOWN"
        assert await refusal(call(one, "WatchEvents", resume_token="7").read()) == "INVALID_FIELD"
        stream = call(one, "WatchEvents", cluster="shop")
        first = await stream.read()
        assert not first.events
        stream.cancel()

        nodes = ",".join(str(node.node) for node in suite.nodes)
        follower = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "services.ctl", "history", "shop", "--follow", "--nodes", nodes),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        lines: list[str] = []

        async def await_line(text: str) -> None:
            assert follower.stdout is not None
            async with asyncio.timeout(60):
                while not lines or text not in lines[-1]:
                    lines.append((await follower.stdout.readline()).decode())
                    assert lines[-1], lines

        async def has_both_switchovers(node: SuiteNode) -> bool:
            assert await switchovers_since(node, first.resume_token) == ["started", "ended"] * 2
            return True

        try:
            await await_line("following the events of shop")
            await operator.run("switchover shop --to {db2}")
            await await_line(f"{fleet['db2'].endpoint} is the new primary")
            await suite.caught_up()
            await operator.run("switchover shop --to {db1}")
            await await_line(f"{fleet['db1'].endpoint} is the new primary")
            for node in (one, two):
                await eventually(partial(has_both_switchovers, node), within=30)

            two.kill()
            stream = call(one, "WatchEvents", cluster="shop")
            await stream.read()
            three.kill()
            assert await refusal(read_to_end(stream)) == "NO_LEADER"
            without_quorum = {name for name in everything if ".discovery." in name or ".analysis." in name}
            without_quorum |= {"primacy.recovery.v1.HealthService", "primacy.recovery.v1.ReplicaService"}
            await has_health(one, without_quorum)

            await await_line("trying again")
            two.start()
            await eventually(partial(has_health, two, everything), within=60)
            await eventually(partial(has_both_switchovers, two), within=30, retry_on=grpc.aio.AioRpcError)
            await await_line("following the events of shop")
            assert sum("is the new primary" in line for line in lines) == 2
        finally:
            follower.kill()
            await follower.wait()


async def watch_over_http(port: int, name: str, stack: AsyncExitStack) -> tuple[bytes, asyncio.StreamReader]:
    """Open a stream about `shop`, and return the status line of the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    stack.callback(writer.close)
    body = json.dumps({"cluster": "shop"})
    head = f"POST {_METHODS[name].path} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    return await reader.readline(), reader


async def test_thousands_of_watchers_see_a_switchover(tmp_path: Path) -> None:
    raise_file_limit()
    names = "WatchPrimary", "WatchEvents"
    async with shop(tmp_path) as (fleet, suite), AsyncExitStack() as stack:
        node, successor = suite.node(1), fleet["db2"].endpoint
        port, term = http_port(node), (await node.status()).term
        await await_verdict(node, health_pb2.VERDICT_HEALTHY)
        streams = [(name, call(node, name, cluster="shop")) for name in names * 500]
        for _, stream in streams:
            stack.callback(stream.cancel)
        await asyncio.gather(*(stream.read() for _, stream in streams))
        readers = []
        for name in names * (rpc.MAX_STREAMS_OF_CALLER // 500):
            for status, reader in await asyncio.gather(*(watch_over_http(port, name, stack) for _ in range(250))):
                assert b" 200 " in status
                readers.append((name, reader))
        assert len(readers) == 5_000

        for name in names:
            refused = await fetch(port, _METHODS[name].path, {"cluster": "shop"})
            assert (refused.status, refused.json["error"]["details"][0]["debug"]["reason"]) == (429, "TOO_MANY_STREAMS")
            assert "5000" in refused.json["error"]["message"]
        assert (await fetch(port, _METHODS["GetPrimary"].path, {"cluster": "shop"})).status == 200

        await Operator(suite, fleet).run("switchover shop --to {db2}", within_s=60)

        async def await_successor(name: str, stream: Any) -> None:
            response = await stream.read()
            if name == "WatchPrimary":
                while not response.changed:
                    response = await stream.read()
                assert response.primary.endpoint == successor
            else:
                while successor not in (event.primary for event in response.events):
                    response = await stream.read()

        await asyncio.gather(*(await_successor(name, stream) for name, stream in streams))
        for name, reader in readers:
            field = "primary" if name == "WatchEvents" else "endpoint"
            await reader.readuntil(f'"{field}": "{successor}"'.encode())
        assert (await node.status()).term == term

        await stack.aclose()

        async def is_admitted() -> bool:
            return b" 200 " in (await watch_over_http(port, "WatchPrimary", stack))[0]

        await eventually(is_admitted, within=30)


async def test_single_server_is_the_primary_and_is_published_once_it_has_a_name(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("db1")
        async with Suite(fleet, tmp_path, nodes=1) as suite:
            node, endpoint = await suite.leader(), fleet.primary.endpoint
            await suite.discover(fleet.primary)
            single = (await call(node, "GetPrimary", cluster=endpoint)).primary
            assert (single.endpoint, single.port, single.epoch) == (endpoint, fleet.primary.port, 0)
            assert (await call(node, "GetPrimary", cluster=single.cluster_id)).primary == single
            assert await refusal(call(node, "GetPrimary", cluster="shop")) == "CLUSTER_UNKNOWN"
            request = WatchPrimaryRequest(cluster=endpoint).SerializeToString()
            connect = {"content-type": "application/connect+proto", "connect-timeout-ms": "5000"}
            path, envelope = _METHODS["WatchPrimary"].path, struct.pack(">BI", 0, len(request)) + request
            frames = (await fetch(http_port(node), path, envelope, connect)).body
            assert frames.count(single.server_uuid.encode()) > 1
            assert b"deadline_exceeded" in frames
            stream = call(node, "WatchPrimary", cluster=endpoint)
            assert [(await stream.read()).changed for _ in range(2)] == [True, False]

            await call(node, "SetClusterName", cluster=endpoint, alias="shop")
            while not (response := await stream.read()).primary.epoch:
                assert response.primary == single
            stream.cancel()
            assert (response.primary.cluster_id, response.primary.alias) == (single.cluster_id, "shop")
            assert list(await node.primaries()) == [endpoint]
            await fleet.primary.execute("INSERT INTO app.writes (id) VALUES (1)")  # No commit waits for a replica.
