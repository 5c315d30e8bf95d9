"""Traces: spans of calls, and of work that has ended, sent through any installed OpenTelemetry exporter.

The trace of a call continues that of its caller (W3C `traceparent`). Without one, a call that changes something begins
a trace, one that reads begins a trace with a certain probability, and probes and calls among the services begin none.
"""

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any, Final

import grpc
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.sampling import (
    ALWAYS_OFF,
    ALWAYS_ON,
    ParentBased,
    Sampler,
    SamplingResult,
    TraceIdRatioBased,
)
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, Status, StatusCode, Tracer

# Lazy: it takes half a second, and most processes send no spans.
lazy from opentelemetry.instrumentation.grpc import aio_server_interceptor

from services.shared.runtime.clock import to_wall
from services.shared.runtime.logs import log_with
from services.shared.runtime.security.roles import REQUIRED, Role
from services.shared.runtime.system import random_bits
from services.shared.runtime.telemetry.spans import PastSpan
from services.shared.runtime.telemetry.trace_context import running_span, sampled_span

_PROBES: Final = ("/grpc.health.", "/primacy.discovery.v1.DiscoveryService/Refresh")
"""Analysis lets servers be read again, several times a second while one does not respond."""


def resource_of(service: str, node: str) -> Resource:
    """Return what names a process in traces and metrics."""
    return Resource.create({"service.name": f"primacy.{service}", "service.instance.id": node})


class CallSampler(Sampler):
    """Decides whether a call without a trace begins one, by its method."""

    def __init__(self, reads: float) -> None:
        """Sample changes always, and a share of the calls that read."""
        self._reads = TraceIdRatioBased(reads)

    def should_sample(
        self, parent_context: Context | None, trace_id: int, name: str, *more: Any, **named: Any
    ) -> SamplingResult:
        """Return the decision for a span, which has the name of the method."""
        role = None if name.startswith(_PROBES) else REQUIRED.get(name)
        if role in (Role.OPERATOR, Role.ADMIN):
            return ALWAYS_ON.should_sample(parent_context, trace_id, name, *more, **named)
        if role is Role.VIEWER:
            return self._reads.should_sample(parent_context, trace_id, name, *more, **named)
        return ALWAYS_OFF.should_sample(parent_context, trace_id, name, *more, **named)

    def get_description(self) -> str:
        return f"CallSampler({self._reads.get_description()})"


class Tracing:
    """The tracer of one process."""

    def __init__(self, exporter: SpanExporter, service: str, node: str, reads: float = 0.0) -> None:
        """Send the spans of a service from a thread; `reads` is the share of reading calls that begin a trace."""
        sampler = ParentBased(CallSampler(reads))
        self._provider = TracerProvider(sampler=sampler, resource=resource_of(service, node), shutdown_on_exit=False)
        self._spans = BatchSpanProcessor(exporter)
        self._provider.add_span_processor(self._spans)

    @property
    def tracer(self) -> Tracer:
        """Creates spans."""
        return self._provider.get_tracer("primacy")

    def interceptor(self) -> grpc.aio.ServerInterceptor:
        """Return the interceptor that creates a span for each call."""
        return TraceInterceptor(self._provider)

    def record(self, trace_id: int, span_id: int, span: PastSpan, parent_id: int = 0) -> None:
        """Send a span of work that has ended, with those within it.

        Args:
            trace_id: 128 bits.
            span_id: Id of the span, 64 bits: other services may have sent spans within it.
            parent_id: Id of the span around it; 0 = there is none.
        """
        parent = sampled_span(trace_id, parent_id) if parent_id else None
        self._record(span, sampled_span(trace_id, span_id), parent)

    def _record(self, span: PastSpan, context: SpanContext, parent: SpanContext | None) -> None:
        self._spans.on_end(
            ReadableSpan(
                span.name,
                context,
                parent,
                self._provider.resource,
                attributes=span.attributes,
                status=Status(StatusCode.ERROR, span.error) if span.error else Status(StatusCode.OK),
                start_time=_nanoseconds(span.start),
                end_time=_nanoseconds(span.end),
                instrumentation_scope=InstrumentationScope("primacy"),
            )
        )
        for child in span.children:
            self._record(child, sampled_span(context.trace_id, random_bits(64) or 1), context)

    def close(self) -> None:
        """Send the remaining spans, then stop."""
        self._provider.shutdown()


def _nanoseconds(time: datetime) -> int:
    return int(to_wall(time).timestamp() * 1_000_000) * 1000


class TraceInterceptor(grpc.aio.ServerInterceptor):
    """OpenTelemetry's interceptor, for unary calls only: a stream can last as long as the process."""

    def __init__(self, provider: TracerProvider) -> None:

        self._inner: Any = aio_server_interceptor(provider)  # type: ignore[no-untyped-call]

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None or handler.request_streaming or handler.response_streaming:
            return handler
        noted = handler._replace(unary_unary=_with_trace_logging(handler.unary_unary))

        async def return_handler(_: grpc.HandlerCallDetails) -> Any:
            return noted

        return await self._inner.intercept_service(return_handler, handler_call_details)


def _with_trace_logging(behaviour: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Return a handler whose log lines name the trace, and that marks the span of a failed call.

    The error becomes a gRPC status only further out.
    """

    async def call(request: Any, context: Any) -> Any:
        if (span := running_span()) is not None:
            log_with(trace_id=f"{span.trace_id:032x}")
        try:
            return await behaviour(request, context)
        except Exception as error:
            trace.get_current_span().set_status(Status(StatusCode.ERROR, type(error).__name__))
            raise

    return call
