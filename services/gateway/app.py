"""The ASGI application: checks the origin and the caller of a request, then passes it to its handler."""

import asyncio
import json
import logging
from collections import defaultdict
from collections.abc import Mapping
from copy import replace
from typing import Final

from google.protobuf import json_format
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, CheckRoutersResponse

from services.gateway import metrics, routers
from services.gateway.authentication import Authentication, Unauthenticated, problem_of
from services.gateway.console.console import FEED, Console
from services.gateway.directory import plain
from services.gateway.enrollment import Enrollments
from services.gateway.http import (
    JSON,
    MAX_BODY,
    MAX_OF_VIEWER,
    BodyTooLong,
    Receive,
    Request,
    Response,
    Scope,
    Send,
    read_body,
    received,
    sliced,
)
from services.gateway.listener import CONNECTION
from services.gateway.openapi import document
from services.gateway.orchestrator.api import PREFIX, OrchestratorApi, acts, error_response
from services.gateway.routing import ROUTES, Routing
from services.gateway.rpc import Calls, Method, Rpcs, presented
from services.gateway.settings import GatewaySettings
from services.shared.runtime.rpc.call_limits import MAX_RUNNING
from services.shared.runtime.security import enrollment
from services.shared.runtime.security.callers import Caller, CallerCredentials, set_caller
from services.shared.runtime.security.roles import Role
from services.shared.runtime.system import in_thread

log = logging.getLogger(__name__)

_HEALTH: Final = "/health"
_STANDINGS: Final = "/standings"
_OPENAPI: Final = "/openapi.json"
_CODES: Final = {
    400: "invalid_argument",
    401: "unauthenticated",
    403: "permission_denied",
    404: "not_found",
    429: "resource_exhausted",
    503: "unavailable",
}


class Gateway:
    """Answers all HTTP requests of a node."""

    def __init__(
        self,
        settings: GatewaySettings,
        authentication: Authentication,
        calls: Calls,
        methods: Mapping[str, Method],
        routing: Routing,
        orchestrator: OrchestratorApi,
        console: Console,
        enrollments: Enrollments | None,
    ) -> None:
        self._metrics_sources = settings.metrics_sources
        self._hosts = frozenset(host.lower() for host in settings.hosts)
        self._authentication = authentication
        self._methods = methods
        self._rpcs = Rpcs(calls, methods)
        self._routing = routing
        self._orchestrator = orchestrator
        self._openapi = b""
        # More calls of one viewer would wait in the service, and those of nodes behind them.
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_RUNNING))
        self._console = console
        self._enrollments = enrollments

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request, send = Request.of(scope), sliced(send)
        try:
            try:
                response = await self._answer(request, scope, receive, send)
            except BodyTooLong:
                response = _refused(request, 413, "the request is too long")
            if response is not None:
                await response.send(send)
        except TimeoutError:
            log.warning("request.not_read", extra={"path": request.path})

    async def _answer(self, request: Request, scope: Scope, receive: Receive, send: Send) -> Response | None:
        """Return a response; None if one was sent."""
        if refusal := scope["state"][CONNECTION].refusal:
            return replace(_refused(request, 429, refusal), headers=((b"connection", b"close"),))
        if request.path == _HEALTH:  # Available to all callers, because it contains no data of the fleet.
            return await self._routing.answer(request)
        problem = problem_of(request, scheme=scope["scheme"], hosts=self._hosts, acts_on_get=acts(request.path))
        if problem:
            log.warning("request.refused", extra={"path": request.path, "problem": problem})
            return _refused(request, 403, problem)
        if request.path == enrollment.PATH and self._enrollments is not None:  # The body has the credentials.
            return await self._enrollments.answer(request, scope["state"][CONNECTION].client, receive)
        if page := self._console.page(request):
            return page
        try:
            shown = await self._authentication.credentials(request, scope["state"][CONNECTION])
            caller = self._authentication.caller(shown)
        except Unauthenticated as error:
            if request.path.startswith(ROUTES) and error.status != 503:
                self._routing.note_refusal(request, scope["state"][CONNECTION].client)
            return _refused(request, error.status, str(error))
        if request.path in self._methods:  # The service decides by the role.
            presented.set(shown)
            set_caller(caller)
            reads_only = caller.role is Role.VIEWER and not caller.clusters
            body = await read_body(receive, MAX_OF_VIEWER if reads_only else MAX_BODY)
            if reads_only and not self._methods[request.path].streams:
                async with self._turns[caller.name]:
                    await self._rpcs(scope, received(body, receive), send)
            else:
                await self._rpcs(scope, received(body, receive), send)
            return None
        if request.path.startswith(PREFIX):
            presented.set(shown)
            return await self._orchestrator.answer(request, caller.name)
        if request.path.startswith(ROUTES):
            client = scope["state"][CONNECTION].client
            return await self._routing.stream(request, client, lambda: self._reader(shown) is not None, receive, send)
        if request.path == routers.PATH:
            return await self._routers(request, caller, receive)
        if request.path == _STANDINGS and caller.role is Role.NODE:
            if request.method == "POST":
                return Response.of_json(self._routing.keep_routes(json.loads(await read_body(receive))))
            return self._routing.standings()  # It starts to follow every cluster.
        response = await self._routing.answer(request)
        if response is not None:
            return response
        if request.path == metrics.PATH:
            return await metrics.metrics_of(self._metrics_sources)
        if request.path == FEED:
            return await self._console.feed(lambda: self._reader(shown), receive, send)
        if request.path == _OPENAPI:
            self._openapi = self._openapi or await in_thread(document, self._methods)
            return Response(200, self._openapi, JSON)
        return _refused(request, 404, f"there is nothing at {request.path}; {_OPENAPI} lists all methods")

    async def _routers(self, request: Request, caller: Caller, receive: Receive) -> Response:
        """List the routers; for recovery, also ask them (POST) or forget one (DELETE)."""
        known = self._routing.routers
        if request.method == "GET":
            reports = known.reports()
        elif caller.role is not Role.NODE:
            return _refused(request, 403, "only the services of a node may do this")
        elif request.method == "DELETE":
            return Response(200 if known.forget(request.query.get("name", "")) else 404)
        else:
            check = json_format.Parse(await read_body(receive), CheckRoutersRequest())
            wait_s = check.wait.ToTimedelta().total_seconds()
            reports = await known.check(
                check.cluster_id, check.epoch, plain(check.server), wait_s, draining=check.draining
            )
        return Response.of_json(json_format.MessageToDict(CheckRoutersResponse(routers=reports)))

    def _reader(self, shown: CallerCredentials) -> Caller | None:
        """Return the reader of a stream with its current role; None if its access was revoked."""
        try:
            return self._authentication.caller(shown)
        except Unauthenticated:
            return None


def _refused(request: Request, status: int, problem: str) -> Response:
    if request.path.startswith(PREFIX):
        return error_response(problem, status)
    return Response.of_json({"code": _CODES.get(status, "unknown"), "message": problem}, status)
