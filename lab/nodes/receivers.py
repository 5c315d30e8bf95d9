"""Receivers for what the services send: traces and metrics over OTLP, messages over HTTP."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2, metrics_service_pb2_grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.proto.trace.v1 import trace_pb2


class Spans(trace_service_pb2_grpc.TraceServiceServicer):
    """Takes spans sent over OTLP."""

    def __init__(self) -> None:
        self.spans: list[trace_pb2.Span] = []

    @property
    def names(self) -> set[str]:
        """The names of all spans."""
        return {span.name for span in self.spans}

    async def Export(
        self, request: trace_service_pb2.ExportTraceServiceRequest, context: Any
    ) -> trace_service_pb2.ExportTraceServiceResponse:
        scopes = [scope for resource in request.resource_spans for scope in resource.scope_spans]
        self.spans += [span for scope in scopes for span in scope.spans]
        return trace_service_pb2.ExportTraceServiceResponse()


class Figures(metrics_service_pb2_grpc.MetricsServiceServicer):
    """Takes metrics sent over OTLP."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    async def Export(
        self, request: metrics_service_pb2.ExportMetricsServiceRequest, context: Any
    ) -> metrics_service_pb2.ExportMetricsServiceResponse:
        scopes = [scope for resource in request.resource_metrics for scope in resource.scope_metrics]
        self.names |= {metric.name for scope in scopes for metric in scope.metrics}
        return metrics_service_pb2.ExportMetricsServiceResponse()


@asynccontextmanager
async def otlp_receiver(spans: Spans, figures: Figures) -> AsyncIterator[str]:
    """Serve both; yield the value of `OTEL_EXPORTER_OTLP_ENDPOINT`."""
    collector = grpc.aio.server()
    add_spans: Any = trace_service_pb2_grpc.add_TraceServiceServicer_to_server
    add_figures: Any = metrics_service_pb2_grpc.add_MetricsServiceServicer_to_server
    add_spans(spans, collector)
    add_figures(figures, collector)
    port = collector.add_insecure_port("127.0.0.1:0")
    await collector.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        await collector.stop(None)


@asynccontextmanager
async def message_receiver(messages: list[dict[str, Any]]) -> AsyncIterator[int]:
    """Take JSON posts; yield the port."""

    async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = next(int(line.split(":")[1]) for line in head.splitlines() if line.startswith("content-length:"))
        messages.append(json.loads(await reader.readexactly(length)))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(take, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
