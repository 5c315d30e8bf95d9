"""Records in the audit log of the group which messages were sent."""

import json
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Final

import grpc
from primacy.consensus.v1 import audit_pb2, audit_pb2_grpc

from services.recovery.integrations.notifications.targets import Notification
from services.shared.mapping import time_from_proto, time_to_proto
from services.shared.runtime.clock import utc_now, wall_clock_ms
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.status import transport_message
from services.shared.runtime.security.callers import SERVICE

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
        oldest_first = reversed(await self.read_records(utc_now() - _KNOWN, SENT))
        return {json.loads(record.arguments)["event"]: time_from_proto(record.start_time) for record in oldest_first}

    async def read_records(self, since: datetime, method: str = "") -> list[audit_pb2.AuditRecord]:
        """Return the records of the audit log since a time, newest first, or raise `DependencyUnavailable`."""
        request = audit_pb2.ListAuditRecordsRequest(page_size=_PAGE, method=method, since_time=time_to_proto(since))
        records: list[audit_pb2.AuditRecord] = []
        while True:
            try:
                answer = await self._log.ListAuditRecords(request, timeout=_CALL_S)
            except grpc.aio.AioRpcError as error:
                raise DependencyUnavailable("consensus", transport_message(error)) from None
            records += answer.records
            if not answer.next_page_token:
                return records
            request.page_token = answer.next_page_token

    def note(self, key: str, notification: Notification) -> None:
        now_ms = wall_clock_ms()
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
