"""Serves the incidents. A timeline also gets the requests and the messages that the audit log has for its time."""

import json
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from primacy.consensus.v1.audit_pb2 import AuditRecord
from primacy.recovery.v1 import incident_pb2 as pb
from primacy.recovery.v1 import incident_pb2_grpc

from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import IncidentUnknown
from services.recovery.health.incidents.keeper import IncidentKeeper
from services.recovery.health.incidents.timeline import MAX_ENTRIES, SAMPLE_DELAY, add_loss, with_sums
from services.recovery.health.verdict import PENDING_FOR
from services.recovery.integrations.notifications.audit import SENT
from services.shared.narration.incidents import build_post_mortem
from services.shared.registry.labels import LabelSelector
from services.shared.runtime.clock import utc_now
from services.shared.runtime.pacing import paced
from services.shared.runtime.rpc.paging import page_of
from services.shared.runtime.rpc.requests import fields_from_request

INCIDENT_SERVICE_NAME: Final = "primacy.recovery.v1.IncidentService"


class IncidentServicer(incident_pb2_grpc.IncidentServiceServicer):
    """Any node responds. `read_audit` returns the records of the audit log since a time."""

    def __init__(
        self,
        state: NodeState,
        keeper: IncidentKeeper,
        read_audit: Callable[[datetime], Awaitable[Sequence[AuditRecord]]],
    ) -> None:
        self._state, self._keeper, self._read_audit = state, keeper, read_audit

    async def ListIncidents(self, request: pb.ListIncidentsRequest, context: Any) -> pb.ListIncidentsResponse:
        given, selector, now = fields_from_request(request), LabelSelector.parse(request.labels), utc_now()
        cluster_id = self._state.cluster_or_standby(request.cluster)

        def is_selected(incident: pb.Incident) -> bool:
            if incident.HasField("end_time"):
                end = incident.end_time.ToDatetime(UTC)
                if request.only_open or end < given.get("since_time", end):
                    return False
            if "until_time" in given and incident.begin_time.ToDatetime(UTC) >= given["until_time"]:
                return False
            labels = self._state.registry.labels_of(incident.cluster_id)
            return cluster_id in ("", incident.cluster_id) and selector.matches(labels)

        selected = list(filter(is_selected, await self._keeper.read_all()))
        page, following = page_of(selected, _place_of, request.page_size, request.page_token)
        response = pb.ListIncidentsResponse(next_page_token=following)
        async for stored in paced(page):
            incident = self._complete(stored, now)
            del incident.entries[:], incident.phases[:]
            response.incidents.append(incident)
        return response

    async def GetIncident(self, request: pb.GetIncidentRequest, context: Any) -> pb.GetIncidentResponse:
        stored = next(
            (other for other in await self._keeper.read_all() if other.incident_id == request.incident_id), None
        )
        if stored is None:
            raise IncidentUnknown(request.incident_id)
        incident = self._complete(stored, utc_now())
        # The request that has caused an incident comes just before it.
        records = await self._read_audit(incident.begin_time.ToDatetime(UTC) - PENDING_FOR - SAMPLE_DELAY)
        servers = (str(server.key) for server in self._state.snapshot.members(incident.cluster_id))
        entries = sorted(
            describe_audit(incident, records, {incident.cluster_id, incident.cluster, *servers}), key=_time_of
        )
        incident.omitted_entries += len(entries[MAX_ENTRIES:])
        incident.entries.extend(entries[:MAX_ENTRIES])
        incident.entries.sort(key=_time_of)
        return pb.GetIncidentResponse(incident=incident, post_mortem=build_post_mortem(incident))

    def _complete(self, stored: pb.Incident, now: datetime) -> pb.Incident:
        incident = with_sums(stored, now)
        if incident.loss:  # A former primary may have returned since, and shown what was lost.
            add_loss(incident, self._state.journal.history_of(incident.cluster_id))
        return incident


def describe_audit(
    incident: pb.Incident, records: Iterable[AuditRecord], names: Collection[str]
) -> Iterator[pb.IncidentEntry]:
    """Yield the messages about an incident, and the requests during it that name its cluster or concern all clusters.

    Args:
        names: The ID and the name of the cluster, and the endpoints of its servers.
    """
    for record in records:
        arguments = _parse_arguments(record)
        if record.method == SENT:
            subject, _, target = str(arguments.get("event")).partition(" > ")
            if subject.partition(" ")[0] in (incident.incident_id, *incident.recovery_ids):
                text = f"Sent to {target.partition(' ')[0]}: {arguments.get('title')}"
                yield pb.IncidentEntry(event_time=record.start_time, kind=pb.IncidentEntry.KIND_MESSAGE, text=text)
            continue
        is_later = (
            incident.HasField("end_time") and record.start_time.ToNanoseconds() > incident.end_time.ToNanoseconds()
        )
        is_dry_run = bool(arguments.get("validateOnly") or arguments.get("validate_only"))
        is_listed = record.recovery_id in incident.recovery_ids and record.status == "OK" and "/Start" in record.method
        values = dict(_list_values(arguments))
        is_relevant = any(value in names for value in values.values()) or record.method.endswith("Setting")
        if is_relevant and not (is_later or is_dry_run or is_listed):
            details = ", ".join(f"{name} {value}" for name, value in values.items() if name not in _PLUMBING)
            text = f"{_name_method(record.method)}: {details}."
            yield pb.IncidentEntry(
                event_time=record.start_time,
                kind=pb.IncidentEntry.KIND_REQUEST,
                text=text if record.status == "OK" else f"{text} Refused: {record.problem}",
                actor=record.claimed_name or record.caller,
                recovery_id=record.recovery_id,
            )


_PLUMBING: Final = frozenset({"request id", "owner"})


def _parse_arguments(record: AuditRecord) -> dict[str, Any]:
    try:
        return dict(json.loads(record.arguments))
    except ValueError:  # A long request is truncated.
        return {}


def _list_values(arguments: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for name, value in arguments.items():
        if isinstance(value, dict) and name != "confirmed":
            yield from _list_values(value)
        elif isinstance(value, str | int):
            yield _split_words(name), str(value)


def _name_method(method: str) -> str:
    return _split_words(method.rpartition("/")[2]).capitalize()


def _split_words(name: str) -> str:
    return "".join(f" {letter.lower()}" if letter.isupper() else letter for letter in name).replace("_", " ").strip()


def _place_of(incident: pb.Incident) -> tuple[int, str]:
    return -incident.begin_time.ToMilliseconds(), incident.incident_id


def _time_of(entry: pb.IncidentEntry) -> int:
    return entry.event_time.ToNanoseconds()
