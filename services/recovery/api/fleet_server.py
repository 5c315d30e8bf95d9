"""The gRPC servicer of the fleet file."""

from typing import Any, Final

from primacy.recovery.v1 import fleet_pb2 as pb
from primacy.recovery.v1 import fleet_pb2_grpc

from services.recovery.jobs.fleet.apply import FleetRequests, Terms
from services.shared.runtime.rpc.requests import fields_from_request, words_from_request
from services.shared.runtime.security.callers import current_caller

FLEET_SERVICE_NAME: Final = "primacy.recovery.v1.FleetService"
_MAX_NAME: Final = 255


class FleetServicer(fleet_pb2_grpc.FleetServiceServicer):
    """`primacy.recovery.v1.FleetService`."""

    def __init__(self, fleet: FleetRequests) -> None:
        self._fleet = fleet

    async def ExportFleet(self, request: pb.ExportFleetRequest, context: Any) -> pb.ExportFleetResponse:
        document, etag = await self._fleet.export()
        return pb.ExportFleetResponse(document=document, etag=etag)

    async def PlanFleet(self, request: pb.PlanFleetRequest, context: Any) -> pb.PlanFleetResponse:
        terms = {field.name: value for field, value in request.ListFields()}
        plan = await self.ApplyFleet(pb.ApplyFleetRequest(**terms, validate_only=True), context)
        return pb.PlanFleetResponse(impact=plan.impact, etag=plan.etag, overrides=plan.overrides)

    async def ApplyFleet(self, request: pb.ApplyFleetRequest, context: Any) -> pb.ApplyFleetResponse:
        given = fields_from_request(request, *(() if request.validate_only else ("reason",)))
        given["owner"] = words_from_request(given["owner"].strip() or current_caller().name, "owner", _MAX_NAME)
        given["document"] = request.document.removeprefix("\ufeff")
        impact, planned = await self._fleet.apply(Terms(**given))
        return pb.ApplyFleetResponse(impact=impact, etag=planned.etag, overrides=planned.overrides.values())
