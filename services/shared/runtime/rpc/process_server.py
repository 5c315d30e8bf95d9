"""Reports the version, the settings and the latest log lines of this process."""

from typing import Any
lazy from importlib.metadata import version

from primacy.recovery.v1 import diagnostics_pb2, process_pb2, process_pb2_grpc

from services.shared.runtime.config.configuration import HIDDEN, setting_keys
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.logs import list_recent_lines
from services.shared.wording import without_url_secrets


def describe_process(settings: ServiceSettings) -> diagnostics_pb2.ServiceDiagnostics:
    diagnostics = diagnostics_pb2.ServiceDiagnostics(version=version("primacy"), log_lines=list_recent_lines())
    kind = type(settings)
    for name, key in setting_keys(kind).items():
        is_public = kind.model_fields[name].repr
        diagnostics.settings[key] = without_url_secrets(str(getattr(settings, name))) if is_public else HIDDEN
    return diagnostics


class ProcessServicer(process_pb2_grpc.ProcessServiceServicer):
    def __init__(self, settings: ServiceSettings) -> None:
        self._settings = settings

    async def DescribeProcess(
        self, request: process_pb2.DescribeProcessRequest, context: Any
    ) -> process_pb2.DescribeProcessResponse:
        return process_pb2.DescribeProcessResponse(diagnostics=describe_process(self._settings))
