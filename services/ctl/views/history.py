"""The view of the history: entries of all kinds on one timeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

from google.protobuf.timestamp_pb2 import Timestamp
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import audit_pb2
from primacy.recovery.v1 import event_pb2, recovery_pb2

from services.ctl.text import Line, dim, line
lazy from services.ctl.views.audit import audit_lines
lazy from services.ctl.views.findings import attempts_lines, change_line
lazy from services.ctl.views.recoveries import recoveries_lines


class History(TypedDict, total=False):
    """Each list is newest first; it is absent if it was not requested, or could not be read."""

    recoveries: Sequence[recovery_pb2.Recovery]
    calls: Sequence[audit_pb2.AuditRecord]
    attempts: Sequence[recovery_pb2.Attempt]
    finding_changes: Sequence[analysis_pb2.FindingChange]
    events: Sequence[event_pb2.Event]


def history_lines(history: History, limit: int, cluster_names: Mapping[str, str]) -> list[Line]:
    """Return at most `limit` entries, newest first; `cluster_names` are by UUID."""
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
    return [*lines, *more] or [line("nothing is recorded that matches")]
