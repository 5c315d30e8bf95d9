"""An incident as the API returns it, for tests of what draws it."""

from datetime import UTC, datetime, timedelta

from primacy.recovery.v1.incident_pb2 import GetIncidentResponse, Incident

from services.shared.narration.incidents import build_post_mortem

INCIDENT_ID = "inc-20270110-235930-3f9a"
BEGIN = datetime(2027, 1, 10, 23, 59, 30, tzinfo=UTC)


def offline_mode(reason: str = "ticket 7", cluster_id: str = "") -> Incident:
    """Return 36 s without writes across midnight, during which Ann has requested a downtime with a reason."""
    incident = Incident(
        incident_id=INCIDENT_ID,
        cluster="shop",
        cluster_id=cluster_id,
        begin_time=BEGIN,
        end_time=BEGIN + timedelta(seconds=41),
        effect="EFFECT_WRITES_STOP",
        verdict="VERDICT_CRITICAL",
        summary="no writes for 36 s",
        cause="db1 has offline_mode on.",
    )
    action = "run `SET GLOBAL offline_mode = OFF` on db1"
    critical = {"kind": "KIND_STATUS", "verdict": "VERDICT_CRITICAL", "effect": "EFFECT_WRITES_STOP", "action": action}
    entries = (
        (1, {**critical, "text": "Writes FAIL.", "details": ["No failover would help."]}),
        (9, {"kind": "KIND_REQUEST", "text": f"Begin downtime: {reason}.", "actor": "ann"}),
        (10, {**critical, "text": "Writes still FAIL."}),
        (11, {**critical, "text": "Writes still FAIL."}),
        (37, {"kind": "KIND_STATUS", "text": "Writes work."}),
        (38, {"kind": "KIND_STATUS", "text": "primacy is checking.", "action": "wait", "verdict": "VERDICT_PENDING"}),
        (41, {"kind": "KIND_STATUS", "text": "Writes work."}),
    )
    incident.phases.add(begin_time=BEGIN, effect="EFFECT_WRITES_STOP")
    incident.phases.add(begin_time=BEGIN + timedelta(seconds=36))
    for seconds, fields in entries:
        incident.entries.add(event_time=BEGIN + timedelta(seconds=seconds), **fields)
    return incident


def respond_with(incident: Incident) -> GetIncidentResponse:
    return GetIncidentResponse(incident=incident, post_mortem=build_post_mortem(incident))
