"""gRPC servicers of the two kinds of records, the recovery journal and the audit log: convert requests and delegate.

Streams send the complete state first, then the changes, and progress messages when there are none.
"""

import json
import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from primacy.consensus.v1 import audit_pb2, audit_pb2_grpc, journal_pb2_grpc
from primacy.consensus.v1 import journal_pb2 as pb

from services.consensus.api import convert
from services.consensus.app import ConsensusApp
from services.consensus.core.state.audit import first_id
from services.consensus.core.state.commands import AddAuditRecords, AuditRecord
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.recovery_record import RecoveryRecord
from services.consensus.member_loop import MemberLoop
from services.shared.registry.settings import AUDIT_KEEP, DEFAULT_AUDIT_KEEP, KNOWN
from services.shared.runtime.clock import monotonic_s, until_tick_s, wall_clock_ms
from services.shared.runtime.errors import ClusterUnknown, InvalidField
from services.shared.runtime.rpc.paging import Place, foreign_token, format_token, page_of
from services.shared.runtime.rpc.progress import PROGRESS_S, progress_interval_s
from services.shared.runtime.rpc.requests import fields_from_request, optional_uuid_from_request, uuid_from_request
from services.shared.runtime.security.roles import REFUSALS

MAX_CHUNK_BYTES: Final = 1024 * 1024
_MAX_STALE_RECORDS: Final = 100
"""How many records a watcher may keep that the journal has dropped."""


async def watch_changes[MessageT: Message](
    loop: MemberLoop, changed_since: Callable[[int], Sequence[MessageT]], progress_s: float = PROGRESS_S
) -> AsyncIterator[tuple[int, Sequence[MessageT]]]:
    """Yield new and changed items with the log index of the state; an empty list is a progress message.

    Args:
        loop: Its `applied` signal announces changes.
        changed_since: Returns the items written by entries above a log index; 0 = everything.
        progress_s: The time without changes after which a progress message follows.
    """
    changed = changed_since(0)
    while True:
        count, revision = loop.applied.count, loop.machine.mark.applied_index
        for chunk in chunks(changed):
            yield revision, chunk
        # Entries about something else send no message; without a keep-alive, the client would consider the stream dead.
        changed, silent_until_s = (), monotonic_s() + until_tick_s(progress_s)
        while not changed and (left_s := silent_until_s - monotonic_s()) > 0:
            await loop.applied.wait_beyond(count, left_s)
            count = loop.applied.count
            changed = changed_since(revision)


def chunks[MessageT: Message](messages: Sequence[MessageT]) -> Iterator[Sequence[MessageT]]:
    """Split a list so that no response is too large; an empty list yields one empty chunk."""
    chunk: list[MessageT] = []
    size = 0
    for message in messages:
        length = message.ByteSize()
        if chunk and size + length > MAX_CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
        chunk.append(message)
        size += length
    yield chunk


class JournalServicer(journal_pb2_grpc.JournalServiceServicer):
    """Records of recoveries and their steps, and records of clusters."""

    def __init__(self, app: ConsensusApp) -> None:
        self._app = app

    async def RegisterRecovery(self, request: pb.RegisterRecoveryRequest, context: Any) -> pb.RegisterRecoveryResponse:
        recovery = await self._app.ask(RecoveryRecord, convert.register_from_proto(request))
        return pb.RegisterRecoveryResponse(record=convert.recovery_to_proto(recovery))

    async def AdoptRecovery(self, request: pb.AdoptRecoveryRequest, context: Any) -> pb.AdoptRecoveryResponse:
        recovery = await self._app.ask(RecoveryRecord, convert.adopt_from_proto(request))
        return pb.AdoptRecoveryResponse(record=convert.recovery_to_proto(recovery))

    async def RecordStep(self, request: pb.RecordStepRequest, context: Any) -> pb.RecordStepResponse:
        command = convert.record_steps_from_proto(request)
        return pb.RecordStepResponse(log_index=await self._app.ask(int, command), step_count=len(command.steps))

    async def CloseRecovery(self, request: pb.CloseRecoveryRequest, context: Any) -> pb.CloseRecoveryResponse:
        recovery = await self._app.ask(RecoveryRecord, convert.close_from_proto(request))
        return pb.CloseRecoveryResponse(record=convert.recovery_to_proto(recovery))

    async def NoteStop(self, request: pb.NoteStopRequest, context: Any) -> pb.NoteStopResponse:
        recovery = await self._app.ask(RecoveryRecord, convert.note_stop_from_proto(request))
        return pb.NoteStopResponse(record=convert.recovery_to_proto(recovery))

    async def AcknowledgeRecoveries(
        self, request: pb.AcknowledgeRecoveriesRequest, context: Any
    ) -> pb.AcknowledgeRecoveriesResponse:
        count = await self._app.ask(int, convert.acknowledge_from_proto(request))
        return pb.AcknowledgeRecoveriesResponse(count=count)

    async def GetRecord(self, request: pb.GetRecordRequest, context: Any) -> pb.GetRecordResponse:
        recovery = self._app.recovery(uuid_from_request(request.recovery_id, "recovery_id"))
        return pb.GetRecordResponse(record=convert.recovery_to_proto(recovery))

    async def ListRecords(self, request: pb.ListRecordsRequest, context: Any) -> pb.ListRecordsResponse:
        cluster_id = optional_uuid_from_request(request.cluster_id, "cluster_id")
        recoveries = self._app.recoveries(cluster_id, only_open=request.only_open)
        page, next_page_token = page_of(
            recoveries,
            lambda recovery: (-recovery.register_ms, recovery.recovery_id),
            request.page_size,
            request.page_token,
        )
        return pb.ListRecordsResponse(
            records=[convert.recovery_to_proto(recovery) for recovery in page], next_page_token=next_page_token
        )

    async def WatchRecords(
        self, request: pb.WatchRecordsRequest, context: Any
    ) -> AsyncIterator[pb.WatchRecordsResponse]:
        changed_since = partial(self._changed_since, only_closed=request.only_closed)
        sent: set[str] = set()
        async for revision, changed in watch_changes(self._app.loop, changed_since, progress_interval_s(context)):
            # The scan would delay each step of a recovery, so it waits for a pause. A busy fleet may have none.
            journal, removed = self._app.loop.machine.journal, []
            if not changed or len(sent) > journal.count + _MAX_STALE_RECORDS:
                removed = sorted(recovery_id for recovery_id in sent if journal.get(recovery_id) is None)
            sent.difference_update(removed)
            sent.update(record.recovery_id for record in changed)
            yield pb.WatchRecordsResponse(revision=revision, changed=changed, removed_recovery_ids=removed)

    async def UpdateCluster(self, request: pb.UpdateClusterRequest, context: Any) -> pb.UpdateClusterResponse:
        command = convert.update_from_proto(request)
        version = await self._app.ask(int, command)
        records = self._clusters([command.cluster_id])
        if not records:
            raise ClusterUnknown(command.cluster_id)
        return pb.UpdateClusterResponse(record=records[0], applied=version == command.expected_version)

    async def WatchClusters(
        self, request: pb.WatchClustersRequest, context: Any
    ) -> AsyncIterator[pb.WatchClustersResponse]:
        async for revision, records in watch_changes(
            self._app.loop, self._clusters_since, progress_interval_s(context)
        ):
            yield pb.WatchClustersResponse(
                revision=revision,
                changed=[record for record in records if record.primary.epoch],
                restored=[record for record in records if not record.primary.epoch],
            )

    def _clusters_since(self, log_index: int) -> Sequence[pb.ClusterRecord]:
        """Return the changed records. Restored ones come first, because recovery may publish after the first chunk."""
        machine = self._app.loop.machine
        cluster_ids = machine.clusters.changed_since(log_index)
        restored = (machine.clusters.get(key) for key in cluster_ids if machine.directory.get(key) is None)
        return [*map(convert.restored_cluster_to_proto, restored), *self._clusters(cluster_ids)]

    def _clusters(self, cluster_ids: Sequence[str]) -> Sequence[pb.ClusterRecord]:
        """Return the records of those clusters that are published."""
        machine = self._app.loop.machine
        primaries = filter(None, map(machine.directory.get, cluster_ids))
        return [convert.cluster_to_proto(primary, machine.clusters.get(primary.cluster_id)) for primary in primaries]

    def _changed_since(self, log_index: int, *, only_closed: bool) -> Sequence[pb.RecoveryRecord]:
        changed = self._app.loop.machine.journal.changed_since(log_index)
        return [convert.recovery_to_proto(recovery) for recovery in changed if not (only_closed and recovery.is_open)]


_MAX_ADDED: Final = 100
_MAX_BYTES: Final = 8 << 10
_MAX_SCANNED: Final = 1_000
"""Records that one call reads: parsing them takes 10 ms, in which the event loop does nothing else."""
_AUDIT_ID: Final = re.compile(r"[0-9a-f]{12}[0-9a-f-]{0,52}")
_NEWEST: Final = "g"
"""Sorts after every id."""


class AuditServicer(audit_pb2_grpc.AuditServiceServicer):
    """Adds and lists records of who changed what."""

    def __init__(self, app: ConsensusApp) -> None:
        self._app = app

    async def add(self, records: Sequence[audit_pb2.AuditRecord]) -> None:
        """Commit records; raise `InvalidField`, or the errors of `ConsensusApp.propose`."""
        if len(records) > _MAX_ADDED:
            raise InvalidField("records", f"are more than {_MAX_ADDED}")
        await self._app.propose(AddAuditRecords(tuple(map(_record_from_proto, records)), self._keep_ms()))

    async def ListAuditRecords(
        self, request: audit_pb2.ListAuditRecordsRequest, context: Any
    ) -> audit_pb2.ListAuditRecordsResponse:
        given = fields_from_request(request)
        size, begin = given["page_size"], _begin_of(given["page_token"])
        since = first_id(max(request.since_time.ToMilliseconds(), wall_clock_ms() - self._keep_ms()))
        matches = build_filter(request, self._app.loop.machine)
        response = audit_pb2.ListAuditRecordsResponse()
        for count, record in enumerate(self._app.loop.machine.audit.before(begin), start=1):
            if record.audit_id < since:
                break
            message = audit_pb2.AuditRecord.FromString(record.data)
            if matches(message):
                response.records.append(message)
            if len(response.records) >= size or count >= _MAX_SCANNED:
                response.next_page_token = format_token((record.audit_id,))
                break
        return response

    def _keep_ms(self) -> int:
        return self._keep() // timedelta(milliseconds=1)

    def _keep(self) -> timedelta:
        setting = self._app.loop.machine.registry.get("setting", AUDIT_KEEP)
        try:
            return DEFAULT_AUDIT_KEEP if setting is None else KNOWN[AUDIT_KEEP](setting.value.value)
        except ValueError:  # Written with `force`.
            return DEFAULT_AUDIT_KEEP


def _record_from_proto(record: audit_pb2.AuditRecord) -> AuditRecord:
    if _AUDIT_ID.fullmatch(record.audit_id) is None:
        raise InvalidField("records.audit_id", "does not begin with a time")
    data = record.SerializeToString(deterministic=True)
    if len(data) > _MAX_BYTES:
        raise InvalidField("records", f"has one of more than {_MAX_BYTES} bytes")
    return AuditRecord(record.audit_id, int(record.reason in REFUSALS), data)


def _begin_of(place: Place | None) -> str:
    match place or (_NEWEST,):
        case (str(audit_id),):
            return audit_id
        case _:
            raise foreign_token()


def build_filter(
    request: audit_pb2.ListAuditRecordsRequest, machine: Machine
) -> Callable[[audit_pb2.AuditRecord], bool]:
    """Return a test of whether a record has the caller, the method and the text of a request."""
    caller, method, text = request.caller.lower(), request.method.lower(), request.text.lower()
    in_json = json.dumps(text, ensure_ascii=False)[1:-1]  # The arguments have a backslash before each quote.
    other_names = set(_list_names_of_clusters(text, machine)) if text else set()

    def has_text(record: audit_pb2.AuditRecord) -> bool:
        content = "\n".join((record.arguments, record.replaced, *record.changes)).lower()
        if text in content or in_json in content:
            return True
        return record.recovery_id in other_names or not other_names.isdisjoint(content.split('"'))

    return lambda record: (
        caller in f"{record.caller}\n{record.claimed_name}".lower()
        and method in record.method.lower()
        and has_text(record)
    )


def _list_names_of_clusters(text: str, machine: Machine) -> Iterator[str]:
    """Yield the ids, the servers and the recoveries of the clusters whose aliases contain a text.

    A request rarely has the alias: a policy names the id of its cluster, and a switchover the primary.
    """
    aliases = {primary.cluster_id: primary.alias for primary in machine.directory.all()}
    aliases |= {item.key: item.value.alias for item in machine.registry.all("cluster_name")}
    cluster_ids = {cluster_id for cluster_id, alias in aliases.items() if text in alias.lower()}
    for cluster_id in cluster_ids:
        yield cluster_id
        yield from (member.endpoint for member in machine.clusters.get(cluster_id).members)
        if (primary := machine.directory.get(cluster_id)) is not None:
            yield f"{primary.host}:{primary.port}"
            yield from (f"{former.host}:{former.port}" for former in primary.former)
    yield from (recovery.recovery_id for recovery in machine.journal.all() if recovery.cluster_id in cluster_ids)
