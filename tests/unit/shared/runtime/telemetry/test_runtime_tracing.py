"""Which calls are traced, what their spans say, and how log lines name the trace."""

import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from services.shared.runtime.logs import JsonFormatter, TaskThreads, log_with
from services.shared.runtime.telemetry.trace_context import continue_trace, trace_metadata
from services.shared.runtime.telemetry.tracing import Tracing

TRACE = 0x4BF92F3577B34DA6A3CE929D0E0E4736
PARENT = (("traceparent", f"00-{TRACE:032x}-00f067aa0ba902b7-01"),)
RECOVERY = "/primacy.recovery.v1.RecoveryService"


async def echo(request: bytes, context: Any) -> bytes:
    if request == b"fail":
        raise ValueError(request)
    line = JsonFormatter("recovery", "node1").format(logging.makeLogRecord({"msg": "event"}))
    return json.dumps([json.loads(line).get("trace_id"), trace_metadata()]).encode()


class Echo(grpc.GenericRpcHandler):
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        return grpc.unary_unary_rpc_method_handler(echo)


@asynccontextmanager
async def served(spans: InMemorySpanExporter) -> AsyncIterator[grpc.aio.Channel]:
    tracing = Tracing(spans, "recovery", "node1", reads=0)
    server = grpc.aio.server(interceptors=[tracing.interceptor()])
    server.add_generic_rpc_handlers((Echo(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield channel
    await server.stop(None)
    tracing.close()


@pytest.mark.parametrize(
    ("method", "metadata", "traced"),
    [
        (f"{RECOVERY}/StartSwitchover", (), True),
        (f"{RECOVERY}/ListRecoveries", (), False),
        (f"{RECOVERY}/ListRecoveries", PARENT, True),
        ("/primacy.discovery.v1.DiscoveryService/Refresh", (), False),
        ("/primacy.consensus.v1.JournalService/RecordStep", (), False),
        ("/primacy.consensus.v1.JournalService/RecordStep", PARENT, True),
    ],
)
async def test_changes_begin_a_trace_and_other_calls_continue_one(method: str, metadata: Any, traced: bool) -> None:
    spans = InMemorySpanExporter()
    async with served(spans) as channel:
        call: Any = channel.unary_unary(method)
        logged, passed_on = json.loads(await call(b"", metadata=metadata))
    assert [each.name for each in spans.get_finished_spans()] == [method] * traced
    assert bool(logged) is bool(passed_on) is traced
    if metadata:
        assert logged == f"{TRACE:032x}"


async def test_span_of_a_failed_call_says_so() -> None:
    spans = InMemorySpanExporter()
    async with served(spans) as channel:
        call: Any = channel.unary_unary(f"{RECOVERY}/StartSwitchover")
        with pytest.raises(grpc.aio.AioRpcError):
            await call(b"fail")
    (span,) = spans.get_finished_spans()
    assert span.status.description == "ValueError"
    assert span.resource.attributes["service.instance.id"] == "node1"


async def test_lines_from_threads_have_the_fields_of_the_task() -> None:
    log_with(recovery_id="r-1")
    continue_trace(TRACE, 7)

    def work() -> tuple[Any, Any]:
        line = JsonFormatter("recovery", "node1").format(logging.makeLogRecord({"msg": "event"}))
        return json.loads(line)["recovery_id"], trace_metadata()

    with TaskThreads(1) as threads:
        assert threads.submit(work).result() == ("r-1", (("traceparent", f"00-{TRACE:032x}-0000000000000007-01"),))
