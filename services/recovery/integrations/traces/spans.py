"""The trace of a recovery, derived from its record. Pure.

The record names the trace, so a leader that takes a recovery over continues it. The first span has an id that follows
from that of the recovery, so every service and hook can add spans to it while it runs. The record has all times, so
tracing does not delay a recovery.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.recovery import Recovery, derive_trace_ids
from services.recovery.core.model.step import Step, StepState
from services.shared.runtime.telemetry.spans import PastSpan, Value
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Evidence


def trace_of(recovery: Recovery, detection: Sequence[PastSpan] = ()) -> PastSpan | None:
    """Return the spans of an ended recovery, from the first evidence to the last step; None = it has no times."""
    if recovery.start_time is None or recovery.end_time is None:
        return None
    before = [*detection, *_before_start(recovery, recovery.start_time)]
    begin = min([recovery.start_time, *(span.start for span in before)])
    return PastSpan(
        name=f"recovery {recovery.kind.value}",
        start=begin,
        end=recovery.end_time,
        attributes={
            "primacy.recovery.id": recovery.recovery_id,
            "primacy.recovery.state": recovery.state.value,
            "primacy.cluster": recovery.cluster_alias or recovery.cluster_id,
            "primacy.failed": str(recovery.failed),
            **({"primacy.successor": str(recovery.successor)} if recovery.successor is not None else {}),
            **({"primacy.loss": recovery.loss.state.value} if recovery.loss is not None else {}),
            "primacy.started_by": recovery.started_by,
            "primacy.node": recovery.node,
        },
        error=recovery.error,
        children=(*before, *_steps(recovery.steps)),
    )


def trace_headers(recovery: Recovery) -> dict[str, str]:
    """Return the W3C header with which hooks join the trace of a recovery; none for a detection without a recovery."""
    if not recovery.recovery_id:
        return {}
    trace_id, span_id = derive_trace_ids(recovery)
    return {"traceparent": f"00-{trace_id:032x}-{span_id:016x}-01"}


def detection_of(failed: Instance | None, finding: Finding | None, now: datetime) -> tuple[PastSpan, ...]:
    """Return the spans of discovery and analysis: the suspicion with its evidence, and what each node found.

    Args:
        finding: Its finding; None = there is none, as before a switchover.
    """
    spans = []
    suspicion = failed.suspicion if failed is not None else None
    if failed is not None and suspicion is not None and finding is not None:
        ends = [evidence.observe_time for evidence in suspicion.evidence]
        facts = {**_address(failed.key), "primacy.cause": suspicion.cause.value}
        evidence = tuple(_evidence(failed.key, evidence, suspicion.begin_time) for evidence in suspicion.evidence)
        end = max([suspicion.begin_time, *ends])
        spans.append(PastSpan("suspicion", suspicion.begin_time, end, facts, children=evidence))
    for observer in finding.observation.observers if finding is not None else ():
        since = min(observer.since or now, now)
        attributes = {
            "primacy.node": observer.node,
            "primacy.finding": observer.code,
            "primacy.view": observer.standing.value,
        }
        spans.append(PastSpan("verdict of a node", since, now, attributes))
    return tuple(spans)


def _evidence(subject: InstanceKey, evidence: Evidence, began: datetime) -> PastSpan:
    """Return the span of a probe of the suspected server, or of one of its replicas."""
    facts = {**_address(evidence.observer or subject), "primacy.evidence": evidence.kind.value}
    return PastSpan("probe", min(began, evidence.observe_time), evidence.observe_time, facts)


def _address(instance: InstanceKey) -> dict[str, Value]:
    return {"server.address": instance.host, "server.port": instance.port}


def _before_start(recovery: Recovery, started: datetime) -> Iterable[PastSpan]:
    """Return the phases before the start: the confirming probes, then rules, other nodes and gates."""
    end = started
    for phase in reversed([timing for timing in recovery.phases if timing.phase in ("confirm", "decide")]):
        begin = end - phase.elapsed
        gates: dict[str, Value] = {f"primacy.gate.{gate.name}": gate.description for gate in recovery.gates}
        facts: dict[str, Value] = {"primacy.finding": recovery.orchestrator_code}
        yield PastSpan(phase.phase, begin, end, {**facts, **(gates if phase.phase == "decide" else {})})
        end = begin


def _steps(steps: Iterable[Step]) -> Iterable[PastSpan]:
    for step in steps:
        if step.start_time is not None and step.state.ended:
            yield PastSpan(
                name=step.kind.value,
                start=step.start_time,
                end=step.start_time + (step.elapsed or timedelta()),
                attributes={
                    **(_address(step.instance) if step.instance else {}),
                    **({"db.query.text": "; ".join(step.statements)} if step.statements else {}),
                    **({"primacy.subject": step.subject} if step.subject else {}),
                    **({"primacy.outcome": step.outcome} if step.outcome else {}),
                    "primacy.step": step.number,
                    "primacy.state": step.state.value,
                },
                error=step.error if step.state in (StepState.FAILED, StepState.UNKNOWN) else "",
            )
