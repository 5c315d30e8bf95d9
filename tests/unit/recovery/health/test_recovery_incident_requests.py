"""Which records of the audit log belong to the timeline of an incident."""

import json

from google.protobuf.timestamp_pb2 import Timestamp
from primacy.consensus.v1.audit_pb2 import AuditRecord
from primacy.recovery.v1.incident_pb2 import Incident

from services.recovery.api.incident_server import describe_audit
from services.recovery.integrations.notifications.audit import SENT

INCIDENT = Incident(incident_id="inc-1", end_time=Timestamp(seconds=100), recovery_ids=["r-1"])


def call(method, second=50, recovery_id="", status="OK", problem="", **arguments):
    return AuditRecord(
        start_time=Timestamp(seconds=second),
        method=method,
        arguments=json.dumps(arguments),
        claimed_name="ann",
        recovery_id=recovery_id,
        status=status,
        problem=problem,
    )


def texts(*records):
    return [(entry.actor, entry.text) for entry in describe_audit(INCIDENT, records, {"shop", "db1:3306"})]


def test_requests_about_the_cluster_or_all_clusters_are_listed():
    assert texts(
        call("/x/SetSetting", request_id="7", owner="ann", setting={"name": "recoveries", "value": "on"}),
        call("/x/StartFailover", status="FAILED_PRECONDITION", problem="it may lose data", instance="db1:3306"),
    ) == [
        ("ann", "Set setting: name recoveries, value on."),
        ("ann", "Start failover: instance db1:3306. Refused: it may lose data"),
    ]


def test_other_clusters_dry_runs_later_requests_and_listed_recoveries_are_not():
    assert not texts(
        call("/x/Pause", cluster="mall"),
        call("/x/Pause", cluster="shop", validate_only=True),
        call("/x/Pause", 101, cluster="shop"),
        call("/x/StartFailover", recovery_id="r-1", cluster="shop"),
    )


def test_messages_are_listed_also_after_the_end():
    sent = [call(SENT, 105, event=f"{event} > slack 1", title=event) for event in ("inc-1 resolved", "r-1", "inc-10 5")]
    assert texts(*sent) == [("", "Sent to slack: inc-1 resolved"), ("", "Sent to slack: r-1")]
