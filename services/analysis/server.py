"""The gRPC servicer: parses requests, calls the app and encodes responses."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, Final

from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.analysis.v1 import analysis_pb2_grpc, verdict_pb2, verdict_pb2_grpc

from services.analysis import convert
from services.analysis.app import AnalysisApp
from services.shared.runtime.rpc.status import ErrorTable

SERVICE_NAME: Final = pb.DESCRIPTOR.services_by_name["AnalysisService"].full_name
ERROR_DOMAIN: Final = "analysis.primacy"
ERRORS: Final[ErrorTable] = {}
"""This service has no errors of its own; all of its errors are shared."""


class AnalysisServicer(analysis_pb2_grpc.AnalysisServiceServicer):
    """`primacy.analysis.v1.AnalysisService`."""

    def __init__(self, app: AnalysisApp) -> None:
        self._app = app

    async def ListFindings(self, request: pb.ListFindingsRequest, context: Any) -> pb.ListFindingsResponse:
        least = convert.severity_from_proto(request.min_severity)
        page, token = self._app.list_findings(request.cluster, request.page_size, request.page_token, least)
        lost, explained = self._app.lost_centers(finding.instance for finding in page)
        centers = () if request.page_token else lost
        response = convert.list_to_proto(page, token, self._app.staleness(), self._app.now(), centers, explained)
        if request.view != pb.FINDING_VIEW_FULL:
            for finding in response.findings:
                convert.remove_evidence(finding)
        return response

    async def WatchFindings(
        self, request: pb.WatchFindingsRequest, context: Any
    ) -> AsyncIterator[pb.WatchFindingsResponse]:
        async with aclosing(self._app.watch_findings()) as stream:
            async for changes in stream:
                response = convert.changes_to_proto(changes, self._app.revision, self._app.staleness(), self._app.now())
                if request.view != pb.FINDING_VIEW_FULL:
                    for finding in response.changed:
                        convert.remove_evidence(finding)
                yield response

    async def ListChanges(self, request: pb.ListChangesRequest, context: Any) -> pb.ListChangesResponse:
        subject = convert.subject_from_proto(request)
        page, token = self._app.list_changes(subject, request.page_size, request.page_token)
        return pb.ListChangesResponse(
            changes=[convert.change_to_proto(change) for change in page], next_page_token=token
        )

    async def Explain(self, request: pb.ExplainRequest, context: Any) -> pb.ExplainResponse:
        explanations = self._app.explain(convert.subject_from_proto(request))
        now = self._app.now()
        return pb.ExplainResponse(
            explanations=[convert.explanation_to_proto(explanation, now) for explanation in explanations]
        )

    async def Preflight(self, request: pb.PreflightRequest, context: Any) -> pb.PreflightResponse:
        if not request.cluster:
            return await self._app.preflight_fleet(request.page_size, request.page_token)
        return await self._app.preflight(request.cluster)


class VerdictServicer(verdict_pb2_grpc.VerdictServiceServicer):
    """`primacy.analysis.v1.VerdictService`."""

    def __init__(self, app: AnalysisApp, node: str) -> None:
        self._app = app
        self._node = node

    async def WatchVerdicts(
        self, request: verdict_pb2.WatchVerdictsRequest, context: Any
    ) -> AsyncIterator[verdict_pb2.WatchVerdictsResponse]:
        async with aclosing(self._app.watch_votes()) as stream:
            async for changes in stream:
                yield convert.votes_to_proto(self._node, changes, self._app.staleness())
