"""What messages to people need from other services: the alarms of analysis, and the audit log of the group."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Final

import grpc
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.consensus.v1 import audit_pb2, audit_pb2_grpc

from services.recovery.integrations.notifications.messages import Alarm, Notification, Severity
from services.shared.runtime.callers import SERVICE
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.mapping import time_from_proto, time_to_proto
from services.shared.runtime.status import transport_message
from services.shared.topology.convert import key_from_proto

SENT: Final = "/primacy.recovery.v1.NotificationService/Send"
"""Method in the audit records of messages. There is none with this name: no client can send a message."""
_CALL_S: Final = 5.0
_KNOWN: Final = timedelta(days=1)
_PAGE: Final = 1_000


class AuditedMessages:
    """The messages that the group has sent, in its audit log; a `notifier.SentMessages`."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        add: Callable[[audit_pb2.AuditRecord], None],
        node: str,
    ) -> None:
        self._log = audit_pb2_grpc.AuditServiceStub(channel)
        self._add = add
        self._node = node

    async def recent(self) -> Mapping[str, datetime]:
        request = audit_pb2.ListAuditRecordsRequest(
            page_size=_PAGE, method=SENT, since_time=time_to_proto(utc_now() - _KNOWN)
        )
        sent_times: dict[str, datetime] = {}
        while True:
            try:
                answer = await self._log.ListAuditRecords(request, timeout=_CALL_S)
            except grpc.aio.AioRpcError as error:
                raise DependencyUnavailable("consensus", transport_message(error)) from None
            for record in answer.records:
                sent_times.setdefault(json.loads(record.arguments)["event"], time_from_proto(record.start_time))
            if not answer.next_page_token:
                return sent_times
            request.page_token = answer.next_page_token

    def note(self, key: str, notification: Notification) -> None:
        now_ms = time.time_ns() // 1_000_000
        recovery = notification.recovery
        self._add(
            audit_pb2.AuditRecord(
                audit_id=f"{now_ms:012x}-{blake2b(key.encode(), digest_size=8).hexdigest()}",
                start_time=time_to_proto(utc_now()),
                node=self._node,
                caller=SERVICE.name,
                method=SENT,
                arguments=json.dumps({"event": key, "title": notification.title}, ensure_ascii=False),
                status=grpc.StatusCode.OK.name,
                recovery_id="" if recovery is None else recovery.recovery_id,
            )
        )


class Alarms:
    """The alarms of analysis on this node."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._analysis = analysis_pb2_grpc.AnalysisServiceStub(channel)

    async def current(self) -> list[Alarm]:
        """Return warnings and worse that last; one for all servers of a lost data centre."""
        request = analysis_pb2.ListFindingsRequest(page_size=_PAGE, min_severity=analysis_pb2.SEVERITY_WARNING)
        try:
            answer = await self._analysis.ListFindings(request, timeout=_CALL_S)
        except grpc.aio.AioRpcError as error:
            raise DependencyUnavailable("analysis", transport_message(error)) from None
        lost = {finding.lost_data_center: finding for finding in answer.findings if finding.lost_data_center}
        counts = {center.name: center for center in answer.lost_data_centers}
        return [
            *(_of_center(counts[name], finding) for name, finding in lost.items() if name in counts),
            *(_of_finding(finding) for finding in answer.findings if _lasts(finding) and not finding.lost_data_center),
        ]


def _lasts(finding: analysis_pb2.Finding) -> bool:
    return not finding.pending and not finding.downtimed and finding.HasField("detect_time")


def _of_finding(finding: analysis_pb2.Finding) -> Alarm:
    return Alarm(
        Severity(finding.severity),
        finding.cluster_alias or finding.cluster_id,
        str(key_from_proto(finding.instance)),
        analysis_pb2.FindingKind.Name(finding.kind).removeprefix("FINDING_KIND_").lower(),
        finding.description,
        finding.remedy or finding.way_out,
        time_from_proto(finding.detect_time),
    )


def _of_center(lost: analysis_pb2.LostDataCenter, finding: analysis_pb2.Finding) -> Alarm:
    return Alarm(
        Severity.CRITICAL,
        "several clusters",
        f"data center {lost.name}",
        "lost_data_center",
        f"{lost.unreachable_count} of {lost.server_count} servers do not respond",
        "check the power and the network there; `primacy findings` lists the clusters",
        time_from_proto(finding.detect_time),
    )
