"""Reports recoveries to other systems: traces and metrics. This never delays a recovery.

Everything is derived from the record of an ended recovery. The node that ended it reports it, so the group sends one
trace.
"""

import logging
from collections.abc import Callable
from datetime import datetime
from functools import wraps
from typing import Final

from opentelemetry.metrics import Histogram, Meter, Observation

from services.recovery.controller.state import NodeState
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.hooks import HookCall, HookOutcome
from services.recovery.core.model.recovery import JournalRecord, Recovery, derive_trace_ids
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.integrations.traces.spans import detection_of, trace_of
from services.recovery.messages.convert import narrative_of
from services.recovery.ports import CallHook, SideEffectHandler
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.telemetry.providers import add_gauge, conventional
from services.shared.runtime.telemetry.spans import PastSpan
from services.shared.topology.instance import Instance
lazy from services.shared.runtime.telemetry.tracing import Tracing

log = logging.getLogger(__name__)


def _harmless(report: Callable[[Reporter, JournalRecord], None]) -> Callable[[Reporter, JournalRecord], None]:
    """Return a method that logs its errors: the caller is in the middle of a recovery."""

    @wraps(report)
    def safe(reporter: Reporter, record: JournalRecord) -> None:
        try:
            report(reporter, record)
        except Exception:
            log.exception("recovery.report_failed")

    return safe


class Reporter:
    """Reports what the group's records and findings show."""

    def __init__(self, node: str, node_state: NodeState, meter: Meter, tracing: Tracing | None) -> None:
        self._node = node
        self._node_state = node_state
        self._tracing = tracing
        self._detections: dict[str, tuple[Instance | None, Finding | None, datetime]] = {}
        self._recoveries = meter.create_counter(
            **conventional(PREFIX + "recoveries"), description="Ended recoveries, by kind and state."
        )
        self._phases = meter.create_histogram(
            **conventional(PREFIX + "phase_seconds"),
            description="Duration of the phases of recoveries, by kind and phase.",
            explicit_bucket_boundaries_advisory=(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0),
        )
        self._lost = meter.create_counter(
            **conventional(PREFIX + "transactions_lost"),
            description="Transactions that failovers may have lost, at most.",
        )
        self._unknown = meter.create_counter(
            **conventional(PREFIX + "losses_unknown"), description="Failovers whose loss is not known."
        )
        self._start_at_zero()

    def _start_at_zero(self) -> None:
        """Create all series now: Prometheus does not count the increase to the first value of a new one."""
        for kind in RecoveryKind:
            for state in RecoveryState:
                if state is not RecoveryState.RUNNING:
                    self._recoveries.add(0, {"kind": kind.value, "state": state.value})
        self._lost.add(0)
        self._unknown.add(0)

    @_harmless
    def began(self, record: JournalRecord) -> None:
        """Store the evidence with which a recovery began; the node that ends the recovery adds it to the trace."""
        state, failed = self._node_state, record.recovery.failed
        if self._tracing is not None:
            detection = state.snapshot.instances.get(failed), state.findings.get(failed), utc_now()
            self._detections[record.recovery.recovery_id] = detection

    @_harmless
    def ended(self, record: JournalRecord) -> None:
        """Report an ended recovery, if this node ended it."""
        recovery = record.recovery
        detection = self._take_detection(recovery)
        if recovery.node != self._node:
            return
        self._count(recovery)
        if self._tracing is not None and (trace := trace_of(recovery, detection)) is not None:
            self._tracing.record(*derive_trace_ids(recovery), trace, int(recovery.parent_span_id or "0", 16))

    def _take_detection(self, recovery: Recovery) -> tuple[PastSpan, ...]:
        if (detection := self._detections.pop(recovery.recovery_id, None)) is None:
            return ()
        failed, finding, begin_time = detection
        if failed is None or failed.suspicion is None or not failed.suspicion.evidence:
            # A finding can arrive before the reading that has its evidence.
            failed = self._node_state.snapshot.instances.get(recovery.failed)
        return detection_of(failed, finding, begin_time)

    def _count(self, recovery: Recovery) -> None:
        kind = recovery.kind.value
        self._recoveries.add(1, {"kind": kind, "state": recovery.state.value})
        for phase in recovery.phases:
            self._phases.record(phase.elapsed.total_seconds(), {"kind": kind, "phase": phase.phase})
        if recovery.loss is not None and recovery.kind.begins_with_freeze:
            narrative = narrative_of(recovery)
            self._lost.add(narrative.max_lost_transactions)
            self._unknown.add(int(not narrative.HasField("max_lost_transactions")))


PREFIX: Final = "primacy_recovery_"
SECONDS: Final = (0.01, 0.05, 0.1, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0)
"""Histogram buckets: a store responds within the first ones, a hook may take minutes."""


class SideEffectMetrics:
    """Counts calls of side effects, and measures their duration."""

    def __init__(self, meter: Meter) -> None:
        self._hooks = _histogram(meter, "hook_seconds", "Calls of hooks, by hook and outcome.")
        self._stores = _histogram(
            meter, "store_seconds", "Updates of key-value stores by recoveries, by store and outcome."
        )

    def of_hooks(self, call: CallHook) -> CallHook:

        async def counted(called: HookCall) -> HookOutcome:
            began = monotonic_s()
            outcome = await call(called)
            facts = {"hook": called.hook.subject, "outcome": _word(outcome.succeeded)}
            self._hooks.record(monotonic_s() - began, facts)
            return outcome

        return counted

    def of_stores(self, stores: SideEffectHandler) -> SideEffectHandler:

        async def counted(command: Command, guard: LeaseGuard) -> StepResult:
            began = monotonic_s()
            result = await stores(command, guard)
            facts = {"store": command.step.subject, "outcome": _word(result.state is StepState.DONE)}
            self._stores.record(monotonic_s() - began, facts)
            return result

        return counted


def make_gauges(
    meter: Meter, right: Callable[[], dict[str, bool]], open_recoveries: Callable[[], int], blocked: Callable[[], int]
) -> None:
    """Create the gauges, which are read at each scrape.

    Args:
        right: Returns for each store whether its entries were correct at the last comparison.
    """
    add_gauge(
        meter,
        PREFIX + "store_right",
        "Whether a key-value store has the expected entries (1) or not (0).",
        lambda: [Observation(int(is_right), {"store": store}) for store, is_right in sorted(right().items())],
    )
    add_gauge(meter, PREFIX + "open", "Recoveries that have not ended.", lambda: [Observation(open_recoveries())])
    add_gauge(
        meter, PREFIX + "blocked", "Findings that need a recovery but are blocked.", lambda: [Observation(blocked())]
    )


def _histogram(meter: Meter, name: str, description: str) -> Histogram:
    return meter.create_histogram(
        **conventional(PREFIX + name), description=description, explicit_bucket_boundaries_advisory=SECONDS
    )


def _word(succeeded: bool) -> str:
    return "succeeded" if succeeded else "failed"
