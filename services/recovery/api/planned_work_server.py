"""The gRPC servicer of planned work."""

from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, Final

from primacy.recovery.v1 import planned_work_pb2 as pb
from primacy.recovery.v1 import planned_work_pb2_grpc
from primacy.topology.v1.topology_pb2 import SchemaComparison

from services.recovery.core.model.planned_work import Drill
from services.recovery.core.procedures.planned_work.drains import DEFAULT_DOWNTIME, DrainOptions
from services.recovery.core.procedures.planned_work.roll import RollOptions
from services.recovery.health.monitor import HealthMonitor
from services.recovery.health.story import find_failover_refusal
from services.recovery.jobs.planned_work import PlannedWorkRequests, Progress, Scope
from services.recovery.jobs.verify.verifier import Verifier
from services.recovery.messages.convert import roll_to_proto, verification_to_proto
from services.recovery.messages.convert_requests import fields_from_request
from services.recovery.ports import AdminLogin
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.rpc.requests import confirmed_of, key_from_request, words_from_request

PLANNED_WORK_SERVICE_NAME: Final = "primacy.recovery.v1.PlannedWorkService"
_DEFAULT_WAIT: Final = timedelta(seconds=2)
_MAX_WAIT: Final = timedelta(seconds=60)
_YEAR: Final = timedelta(days=366)
_MAX_NAME: Final = 255
_MAX_PATTERNS: Final = 50

type ReadSchemas = Callable[[str], Awaitable[Sequence[SchemaComparison]]]
"""Compares the schemas of the cluster with this id now; returns none if that fails or takes too long."""


class PlannedWorkServicer(planned_work_pb2_grpc.PlannedWorkServiceServicer):
    """`primacy.recovery.v1.PlannedWorkService`."""

    def __init__(
        self, work: PlannedWorkRequests, verifier: Verifier, read_schemas: ReadSchemas, health: HealthMonitor
    ) -> None:
        self._work = work
        self._verifier = verifier
        self._read_schemas = read_schemas
        self._health = health

    async def Drain(self, request: pb.DrainRequest, context: Any) -> pb.DrainResponse:
        terms = _terms(request, "drain", _span(request, "duration", DEFAULT_DOWNTIME, _YEAR))
        progress = await self._work.drain(_scope(request), terms, _wait(request), dry_run=request.validate_only)
        return pb.DrainResponse(progress=_to_proto(progress))

    async def Undrain(self, request: pb.UndrainRequest, context: Any) -> pb.UndrainResponse:
        owner = _owner(fields_from_request(request))
        progress = await self._work.undrain(
            _scope(request), owner, _wait(request), await_restart=request.await_restart, force=request.force
        )
        return pb.UndrainResponse(progress=_to_proto(progress))

    async def Roll(self, request: pb.RollRequest, context: Any) -> pb.RollResponse:
        fields_from_request(request, "cluster", "client_id")
        terms = RollOptions(
            _terms(request, "roll"),
            words_from_request(request.client_id, "client_id", _MAX_NAME),
            request.begin,
            words_from_request(request.task, "task", _MAX_NAME),
            request.resume,
            key_from_request(request.serviced, "serviced") if request.serviced else None,
            words_from_request(request.site, "site", _MAX_NAME),
            request.await_restart,
            soak=_span(request, "soak", timedelta(), _YEAR),
            pause_before_primary=request.pause_before_primary,
            ignored_options=frozenset(name.lower().replace("-", "_") for name in request.ignored_options),
        )
        progress, roll = await self._work.roll(request.cluster, terms, _wait(request), dry_run=request.validate_only)
        response = pb.RollResponse(progress=_to_proto(progress), roll=roll_to_proto(roll) if roll else None)
        if roll is not None and roll.current is not None and response.progress.done and not request.validate_only:
            response.ready, response.progress.done = str(roll.current), False
        return response

    async def CancelRoll(self, request: pb.CancelRollRequest, context: Any) -> pb.CancelRollResponse:
        fields_from_request(request, "cluster")
        return pb.CancelRollResponse(progress=_to_proto(await self._work.cancel_roll(request.cluster)))

    async def AddServer(self, request: pb.AddServerRequest, context: Any) -> pb.AddServerResponse:
        given = fields_from_request(request, "instance", "cluster")
        user = words_from_request(request.admin_user, "admin_user", _MAX_NAME)
        login = AdminLogin(user, request.admin_password) if user else None
        site = words_from_request(request.site, "site", _MAX_NAME)
        progress = await self._work.add(given["instance"], request.cluster, site, login, _owner(given), _wait(request))
        return pb.AddServerResponse(progress=_to_proto(progress))

    async def RetireServer(self, request: pb.RetireServerRequest, context: Any) -> pb.RetireServerResponse:
        instance, terms = fields_from_request(request, "instance")["instance"], _terms(request, "it is being retired")
        progress = await self._work.retire(
            instance, terms, _wait(request), undo_settings=request.undo_settings, dry_run=request.validate_only
        )
        return pb.RetireServerResponse(progress=_to_proto(progress), settings_remain=progress.settings_remain)

    async def SetDrill(self, request: pb.SetDrillRequest, context: Any) -> pb.SetDrillResponse:
        given, drill = fields_from_request(request, "cluster"), None
        if "begin_time" in given:
            if not timedelta() < given["begin_time"] - utc_now() <= _YEAR:
                raise InvalidField("begin_time", "is not within the next year")
            if request.weekly and request.successor:
                raise InvalidField("successor", "would be the primary after the first week: leave it out")
            drill = Drill(_owner(given), given["begin_time"], request.weekly, given.get("successor"))
        return pb.SetDrillResponse(progress=_to_proto(await self._work.set_drill(request.cluster, drill)))

    async def Verify(self, request: pb.VerifyRequest, context: Any) -> pb.VerifyResponse:
        given = fields_from_request(request)
        if len(request.tables) > _MAX_PATTERNS or not all(request.tables):
            raise InvalidField("tables", f"has an empty name, or more than {_MAX_PATTERNS}")
        tables = tuple(sorted({words_from_request(name, "tables", _MAX_NAME) for name in request.tables}))
        if request.cancel:
            progress = await self._verifier.cancel(request.cluster, _owner(given))
        elif "begin_time" in given:
            wait_s = _wait(request).total_seconds()
            progress = await self._verifier.follow(request.cluster, _owner(given), given["begin_time"], wait_s)
        else:
            progress = await self._verifier.begin(request.cluster, tables, _owner(given))
        verifications = map(verification_to_proto, progress.verifications)
        response = pb.VerifyResponse(
            verifications=verifications, waits_for=progress.waits_for, started=progress.started
        )
        if not (progress.is_running or request.cancel):
            await self._add_conclusions(response, progress.cluster_id)
        return response

    async def _add_conclusions(self, response: pb.VerifyResponse, cluster_id: str) -> None:
        schemas = {schema.replica: schema for schema in await self._read_schemas(cluster_id)}
        for replica in (verification.replica for verification in response.verifications):
            unread = SchemaComparison(replica=replica, not_compared=["the schema (it was not read in time)"])
            response.schemas.append(schemas.get(replica, unread))
        await self._health.refresh()
        health = self._health.clusters.get(cluster_id)
        if health is not None and (refusal := find_failover_refusal(health)) is not None:
            response.failover_refusal.CopyFrom(refusal)


def _scope(request: pb.DrainRequest | pb.UndrainRequest) -> Scope:
    instance = fields_from_request(request).get("instance")
    host, site = (words_from_request(getattr(request, name), name, _MAX_NAME) for name in ("host", "site"))
    if not (instance or host or site):
        raise InvalidField("scope", "is required: an instance, a host or a site")
    return Scope(instance, host, site, request.cluster)


def _terms(
    request: pb.DrainRequest | pb.RollRequest | pb.RetireServerRequest,
    default_reason: str,
    downtime: timedelta = DEFAULT_DOWNTIME,
) -> DrainOptions:
    given = fields_from_request(request)
    force = not isinstance(request, pb.RetireServerRequest) and request.force
    return DrainOptions(
        _owner(given),
        given["reason"].strip() or default_reason,
        downtime,
        given.get("successor"),
        force,
        confirmed_of(request),
    )


def _owner(given: dict[str, Any]) -> str:
    return words_from_request(given["owner"].strip() or "operator", "owner", _MAX_NAME)


def _wait(request: Any) -> timedelta:
    return _span(request, "wait", _DEFAULT_WAIT, _MAX_WAIT)


def _span(request: Any, field: str, default: timedelta, longest: timedelta) -> timedelta:
    if not request.HasField(field):
        return default
    seconds = getattr(request, field).seconds
    if not 0 < seconds <= longest.total_seconds():
        raise InvalidField(field, f"is not between 1 and {longest.total_seconds():.0f} seconds")
    return timedelta(seconds=seconds)


def _to_proto(progress: Progress) -> pb.Progress:
    return pb.Progress(
        done=not progress.waits_for, effects=progress.effects, waits_for=progress.waits_for, impact=progress.impact
    )
