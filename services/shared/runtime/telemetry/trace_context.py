"""The span in which a task runs, and how calls pass it on (W3C `traceparent`).

It does not import OpenTelemetry's SDK, which takes 10 MB: only processes that send spans need that.
"""

from collections.abc import Mapping
from typing import Final

from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import SpanContext, TraceFlags
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

_SAMPLED: Final = TraceFlags(TraceFlags.SAMPLED)


def sampled_span(trace_id: int, span_id: int) -> SpanContext:
    return SpanContext(trace_id, span_id, is_remote=False, trace_flags=_SAMPLED)


def running_span() -> SpanContext | None:
    """Return the span in which this task runs; None = it belongs to no sampled trace."""
    context = trace.get_current_span().get_span_context()
    return context if context.trace_flags.sampled else None


def continue_trace(trace_id: int, span_id: int) -> None:
    """Let what this task does from now on, and the tasks that it starts, belong to a span."""
    context.attach(trace.set_span_in_context(trace.NonRecordingSpan(sampled_span(trace_id, span_id))))


def trace_metadata() -> tuple[tuple[str, str], ...]:
    """Return the metadata with which a call belongs to the span of this task."""
    context = running_span()
    return () if context is None else (("traceparent", f"00-{context.trace_id:032x}-{context.span_id:016x}-01"),)


def context_of(headers: Mapping[str, str]) -> Context:
    """Return the context that the headers of a request name."""
    return TraceContextTextMapPropagator().extract(headers)
