"""The view of the history: incidents, then the entries of all other kinds on one timeline."""

from collections.abc import Mapping, Sequence
from typing import TypedDict

from google.protobuf.timestamp_pb2 import Timestamp
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import audit_pb2
from primacy.recovery.v1 import event_pb2, incident_pb2, recovery_pb2

from services.ctl.text import Line, bad, dim, line, second_text, strong, warn, wrapped
lazy from services.ctl.views.audit import audit_lines
lazy from services.ctl.views.findings import attempts_lines, change_line
lazy from services.ctl.views.recoveries import recoveries_lines
lazy from services.shared.narration.incidents import name_incident


class History(TypedDict, total=False):
    """Each list is newest first; it is absent if it was not requested, or could not be read."""

    incidents: Sequence[incident_pb2.Incident]
    recoveries: Sequence[recovery_pb2.Recovery]
    calls: Sequence[audit_pb2.AuditRecord]
    attempts: Sequence[recovery_pb2.Attempt]
    finding_changes: Sequence[analysis_pb2.FindingChange]
    events: Sequence[event_pb2.Event]


def history_lines(history: History, limit: int, max_incidents: int, cluster_names: Mapping[str, str]) -> list[Line]:
    """Return the incidents, then at most `limit` other entries, each newest first; `cluster_names` are by UUID."""
    incidents, others = history.get("incidents", ()), _timeline_lines(history, limit, cluster_names)
    if not incidents:
        return others or [line("nothing is recorded that matches")]
    lines = [content for incident in incidents[:max_incidents] for content in _incident_lines(incident)]
    has_more = len(incidents) > max_incidents or len(incidents) >= limit
    lines.append(line(dim("`primacy history ID` prints the timeline" + "; --limit shows older ones" * has_more)))
    return [line(strong("Incidents")), *lines, line(), line(strong("Changes")), *others] if others else lines


def _incident_lines(incident: incident_pb2.Incident) -> list[Line]:
    style = bad if incident.effect >= incident.EFFECT_WRITES_UNSAFE or incident.may_have_lost else warn
    still = "" if incident.HasField("end_time") else bad(" (not over yet)")
    loss = f" Data loss: {incident.loss}." if incident.loss else ""
    return wrapped(
        [
            line(dim(second_text(incident.begin_time)), "  ", style(name_incident(incident)), still),
            line("  ", incident.cause, bad(loss) if incident.may_have_lost else loss, "  ", dim(incident.incident_id)),
        ],
        hang=0,
    )


def _timeline_lines(history: History, limit: int, cluster_names: Mapping[str, str]) -> list[Line]:
    calls, attempts = history.get("calls", ()), history.get("attempts", ())
    entries: list[tuple[Timestamp, Sequence[Line]]] = [
        *(
            (recovery.start_time, recoveries_lines([recovery], cluster_names))
            for recovery in history.get("recoveries", ())
        ),
        *((call.start_time, [row]) for call, row in zip(calls, audit_lines(calls, cluster_names), strict=True)),
        *((attempt.begin_time, [row]) for attempt, row in zip(attempts, attempts_lines(attempts), strict=True)),
        *((change.change_time, [change_line(change)]) for change in history.get("finding_changes", ())),
    ]
    entries.sort(key=lambda entry: -entry[0].ToNanoseconds())
    lines = [content for _, block in entries[:limit] for content in block]
    more = [line(dim("--limit shows older ones"))] if len(entries) >= limit else []
    return [*lines, *more]
