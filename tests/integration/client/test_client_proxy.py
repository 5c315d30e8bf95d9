"""With `http_proxy` in the environment, gRPC still connects directly."""

import asyncio
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SpanExportResult
from primacy.client import PrimaryFollower
from primacy.consensus.v1.primary_pb2 import WatchPrimaryRequest
from primacy.consensus.v1.primary_pb2_grpc import PrimaryServiceStub

from lab.nodes.receivers import Figures, Spans, otlp_receiver
from services.consensus.transport.peers import open_peer_channel
from services.recovery.integrations.hooks.caller import open_hook_channel
from services.shared.runtime.config.common import EXPORTERS
from services.shared.runtime.config.settings import ServiceSettings, load_exporter
from services.shared.runtime.rpc.grpc_client import open_blocking_channel, open_channel
from tests.support.company_network import web_proxy

pytestmark = pytest.mark.quick
REQUEST = WatchPrimaryRequest(cluster="shop")


@pytest.fixture
async def node(nodes, monkeypatch):
    nodes[0].publish("db1:3306", epoch=1, revision=1)
    async with web_proxy(monkeypatch) as proxy:
        yield nodes[0].endpoint
    assert not proxy.requests


@pytest.mark.parametrize(
    "connect",
    [
        pytest.param(open_channel, id="services and command line"),
        pytest.param(lambda endpoint: open_peer_channel(endpoint, "", ServiceSettings()), id="members"),
        pytest.param(lambda endpoint: open_hook_channel(ServiceSettings(), endpoint), id="hooks"),
    ],
)
async def test_channel_reaches_a_node(node: str, connect: Any) -> None:
    async with connect(node) as channel:
        response = await PrimaryServiceStub(channel).WatchPrimary(REQUEST, timeout=20).read()
    assert response.primary.endpoint == "db1:3306"


async def test_blocking_channel_reaches_a_node(node: str) -> None:
    with open_blocking_channel(node, ServiceSettings()) as channel:
        response = await asyncio.to_thread(next, PrimaryServiceStub(channel).WatchPrimary(REQUEST, timeout=20))
    assert response.primary.endpoint == "db1:3306"


async def test_follower_reaches_a_node(node: str) -> None:
    with PrimaryFollower("shop", [node]) as follower:
        assert (await asyncio.to_thread(follower.primary, 10)).endpoint == "db1:3306"


async def test_spans_reach_their_collector(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    span = TracerProvider(shutdown_on_exit=False).get_tracer("test").start_span("failover")
    span.end()
    async with otlp_receiver(Spans(), Figures()) as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector)
        exporter = load_exporter(EXPORTERS, "otlp_proto_grpc")
        result = await asyncio.to_thread(exporter.export, [span])
        exporter.shutdown()
    assert result is SpanExportResult.SUCCESS


async def test_proxy_that_is_meant_for_grpc_is_used(nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes[0].publish("db1:3306", epoch=1, revision=1)
    async with web_proxy(monkeypatch, int(nodes[0].endpoint.rpartition(":")[2])) as proxy:
        monkeypatch.setenv("grpc_proxy", proxy.url)
        async with open_channel(nodes[0].endpoint) as channel:
            await PrimaryServiceStub(channel).WatchPrimary(REQUEST, timeout=20).read()
    assert proxy.requests[0].startswith(f"CONNECT {nodes[0].endpoint} ")
