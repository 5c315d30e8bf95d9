"""Collects what the processes of this node report about themselves."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

import grpc
from primacy.recovery.v1 import diagnostics_pb2 as pb
from primacy.recovery.v1 import diagnostics_pb2_grpc, process_pb2, process_pb2_grpc

from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.process_server import describe_process
from services.shared.runtime.rpc.status import parse_error

DIAGNOSTICS_SERVICE_NAME: Final = "primacy.recovery.v1.DiagnosticsService"
_TIMEOUT_S: Final = 5.0


class DiagnosticsServicer(diagnostics_pb2_grpc.DiagnosticsServiceServicer):
    def __init__(self, settings: ServiceSettings, endpoints: Mapping[str, str], open_channel: OpenChannel) -> None:
        """`endpoints` has the address of each other service by its name."""
        self._settings = settings
        self._endpoints = endpoints
        self._open_channel = open_channel

    async def ExportDiagnostics(
        self, request: pb.ExportDiagnosticsRequest, context: Any
    ) -> pb.ExportDiagnosticsResponse:
        others = await asyncio.gather(*map(self._ask, self._endpoints))
        own = describe_process(self._settings)
        own.service = "recovery"
        return pb.ExportDiagnosticsResponse(services=[own, *others])

    async def _ask(self, service: str) -> pb.ServiceDiagnostics:
        async with self._open_channel(self._endpoints[service]) as channel:
            stub = process_pb2_grpc.ProcessServiceStub(channel)
            try:
                response = await stub.DescribeProcess(process_pb2.DescribeProcessRequest(), timeout=_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                return pb.ServiceDiagnostics(service=service, error=parse_error(error).message)
        response.diagnostics.service = service
        return response.diagnostics
