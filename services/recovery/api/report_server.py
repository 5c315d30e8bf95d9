"""Serves the report on a period, and keeps this node's record for it in a file."""

import asyncio
import heapq
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

import grpc
from google.protobuf.message import DecodeError
from primacy.recovery.v1 import node_report_pb2_grpc, report_pb2_grpc
from primacy.recovery.v1 import report_pb2 as pb
from primacy.recovery.v1.incident_pb2 import Incident
from primacy.recovery.v1.node_report_pb2 import GetObservationsRequest, GetObservationsResponse, Observations

from services.recovery.controller.state import NodeState
from services.recovery.health.incidents.keeper import IncidentKeeper
from services.recovery.health.monitor import HealthMonitor
from services.recovery.health.observations import Recorder
from services.recovery.health.report import (
    CombinedRecords,
    Span,
    find_journal_begin,
    report_cluster,
    with_outages,
)
from services.shared.mapping import time_to_proto
from services.shared.registry.labels import LabelSelector
from services.shared.runtime.clock import from_wall_us, to_wall_us, until_tick_s, utc_now, wall_clock_ms
from services.shared.runtime.errors import ClusterUnknown, DependencyUnavailable, InvalidField
from services.shared.runtime.pacing import paced
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.rpc.grpc_client import response_or_none
from services.shared.runtime.rpc.paging import MAX_PAGE_SIZE, page_of
from services.shared.runtime.rpc.requests import fields_from_request
from services.shared.runtime.system import in_thread

log = logging.getLogger(__name__)

REPORT_SERVICE_NAME: Final = "primacy.recovery.v1.ReportService"
_DEFAULT_PERIOD: Final = timedelta(days=30)
_MAX_GAPS: Final = 100
_LONG_HISTORY: Final = 100
"""The report on more recoveries of one cluster would block the event loop."""
_CALL_S: Final = 2.0
_SAVE_S: Final = 30.0
"""After a crash, the time since the last save is missing from this node's record."""


class ReportServicer(report_pb2_grpc.ReportServiceServicer, node_report_pb2_grpc.ObservationServiceServicer):
    """Any node responds. `peers` returns a channel to each other node by name; None if it is known to be down."""

    def __init__(
        self,
        state: NodeState,
        monitor: HealthMonitor,
        keeper: IncidentKeeper,
        peers: Callable[[], Mapping[str, grpc.aio.Channel | None]],
    ) -> None:
        self._state, self._monitor, self._keeper, self._peers = state, monitor, keeper, peers

    async def GetObservations(self, request: GetObservationsRequest, context: Any) -> GetObservationsResponse:
        return GetObservationsResponse(observations=self._monitor.recorder.read(request.since_ms, wall_clock_ms()))

    async def GetReport(self, request: pb.GetReportRequest, context: Any) -> pb.GetReportResponse:
        state, period = self._state, _parse_period(request)
        if not state.ready:
            raise DependencyUnavailable("recovery", "it has not received the journal and the topology yet")
        _, clusters = await self._monitor.read()
        names = {cluster_id: health.name for cluster_id, health in clusters.items()}
        if request.cluster:
            names = {key: name for key, name in names.items() if name == request.cluster} or {
                key: names[key] for key in names.keys() & {state.cluster_or_standby(request.cluster)}
            }
            if not names:
                raise ClusterUnknown(request.cluster)
        selector = LabelSelector.parse(request.labels)
        names = {key: name for key, name in names.items() if selector.matches(clusters[key].labels)}
        size = request.page_size or MAX_PAGE_SIZE
        page, following = page_of(list(names), lambda key: (names[key], key), size, request.page_token)

        own, peers = self._monitor.recorder.read(period.begin_ms, wall_clock_ms()), self._peers()
        fetched = await asyncio.gather(*(_fetch(channel, period) for channel in peers.values()))
        records = CombinedRecords([own, *filter(None, fetched)], period)
        silent = sorted(name for name, record in zip(peers, fetched, strict=True) if record is None)
        response = pb.GetReportResponse(period=_to_proto(period), next_page_token=following, silent_nodes=silent)
        if (begin_time := find_journal_begin(state.journal.records.values())) and to_wall_us(
            begin_time
        ) // 1000 > period.begin_ms:
            response.journal_begin_time.FromDatetime(begin_time)
        incidents = defaultdict[str, list[Incident]](list)
        for incident in await self._keeper.read_all():
            incidents[incident.cluster_id].append(incident)
        async for cluster_id in paced(page):
            history = state.journal.history_of(cluster_id)
            spans = with_outages(records.spans_of(cluster_id), incidents[cluster_id], history, utc_now())
            compute = partial(report_cluster, spans, history, period)
            report = await in_thread(compute) if len(history) > _LONG_HISTORY else compute()
            report.cluster_id, report.name = cluster_id, names[cluster_id]
            response.clusters.append(report)
            if request.cluster:
                response.gaps.extend(_list_gaps(spans))
        if not request.cluster:
            response.gaps.extend(_list_gaps(records.spans_of_fleet()))
        return response


async def _fetch(channel: grpc.aio.Channel | None, period: Span) -> Observations | None:
    if channel is None:
        return None
    request = GetObservationsRequest(since_ms=period.begin_ms)
    response = await response_or_none(
        node_report_pb2_grpc.ObservationServiceStub(channel).GetObservations(request, timeout=_CALL_S)
    )
    return None if response is None else response.observations


def _parse_period(request: pb.GetReportRequest) -> Span:
    given, now = fields_from_request(request), utc_now()
    until_ms = to_wall_us(min(now, given.get("until_time", now))) // 1000
    since_ms = until_ms - _DEFAULT_PERIOD // timedelta(milliseconds=1)
    if "since_time" in given:
        since_ms = to_wall_us(given["since_time"]) // 1000
    if not 0 <= since_ms < until_ms:
        raise InvalidField("since_time", "must be after 1969, in the past, and before the end of the period")
    return Span(since_ms, until_ms)


def _list_gaps(spans: Iterable[Span]) -> Iterable[pb.Period]:
    gaps = (span for span in spans if not span.state)
    return map(_to_proto, sorted(heapq.nlargest(_MAX_GAPS, gaps, key=lambda gap: gap.length_ms)))


def _to_proto(span: Span) -> pb.Period:
    begin_time, end_time = (time_to_proto(from_wall_us(time_ms * 1000)) for time_ms in span[:2])
    return pb.Period(begin_time=begin_time, end_time=end_time)


def load_recorder(file: Path) -> Recorder:
    """Continue the record in a file. A damaged one must not stop recovery: its time counts as unobserved."""
    try:
        return Recorder(Observations.FromString(file.read_bytes()))
    except (OSError, DecodeError) as error:
        if not isinstance(error, FileNotFoundError):
            log.warning("recovery.observations_unreadable", extra={"file": str(file), "problem": str(error)})
        return Recorder()


async def keep_saved(recorder: Recorder, file: Path) -> NoReturn:
    """Save the record at intervals until cancelled."""
    while True:
        await asyncio.sleep(until_tick_s(_SAVE_S))
        await save_record(recorder, file)


async def save_record(recorder: Recorder, file: Path) -> None:
    try:
        await in_thread(replace_file, file, recorder.encode())
    except OSError as error:
        log.warning("recovery.observations_not_saved", extra={"file": str(file), "problem": str(error)})
