"""`primacy node support-bundle`: the evidence about all nodes and clusters in one archive."""

import asyncio
import io
import tarfile
from collections.abc import Awaitable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, TypedDict

import typer
from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import audit_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import diagnostics_pb2, diagnostics_pb2_grpc, incident_pb2, recovery_pb2

from services.ctl.client import (
    AUDIT,
    DISCOVERY,
    GET_STATUS,
    INCIDENTS,
    RECOVERY,
    REGISTRY,
    Api,
    Suite,
    get_health,
    known_nodes,
)
from services.ctl.command import command
from services.ctl.commands.findings import list_findings
from services.ctl.failure import CtlError, Exit
from services.ctl.output import json_line
from services.ctl.session import CommandSession
from services.ctl.text import good, line, warn
from services.ctl.without_rows import without_rows
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.private_files import create_private

_DIAGNOSTICS: Final = Api(Service.RECOVERY, diagnostics_pb2_grpc.DiagnosticsServiceStub)
_EXPORT: Final = _DIAGNOSTICS.call(lambda stub: stub.ExportDiagnostics, diagnostics_pb2.ExportDiagnosticsRequest())
_FOLDER: Final = "primacy-support"


class SupportBundle(TypedDict):
    """`missing` has the reason for each part that could not be read."""

    file: str
    contents: list[str]
    missing: Mapping[str, str]


@command(timeout="30s")
async def support_bundle(
    session: CommandSession[SupportBundle],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The new archive, such as support.tar.gz.")],
) -> Exit:
    """Collect evidence for support: status, topology, history, settings, versions and the logs of all nodes.

    The archive has no passwords, keys or rows, but it has the names of hosts, accounts and tables. A log is the last
    2 MB since the start of its service. The logs need the role admin. What cannot be read is listed, and the rest is
    still written; the exit code is then 4.
    """
    if file.exists():
        raise CtlError(f"{file} exists: choose another name", Exit.REFUSED)
    suite, bundle = session.suite, _Bundle()
    nodes = await known_nodes(suite)
    session.show_progress(line(f"Collecting from {', '.join(map(str, nodes))}"))
    await asyncio.gather(
        *(bundle.read(f"{name}.json", reading) for name, reading in _read_fleet(suite).items()),
        *(bundle.read_node(suite, node) for node in nodes),
    )
    if not bundle.files:
        raise CtlError(f"no archive was written: {next(iter(bundle.missing.values()))}", Exit.UNAVAILABLE)
    bundle.write(file)
    lines = [line(warn(f"{name} is missing"), f": {reason}") for name, reason in sorted(bundle.missing.items())]
    lines.append(line(good("Wrote"), f" {file}, with {len(bundle.files)} files."))
    session.show(lambda: lines, {"file": str(file), "contents": sorted(bundle.files), "missing": bundle.missing})
    return Exit.UNAVAILABLE if bundle.missing else Exit.OK


def _read_fleet(suite: Suite) -> dict[str, Awaitable[Message]]:
    recoveries = recovery_pb2.ListRecoveriesRequest(view=recovery_pb2.RECOVERY_VIEW_FULL)
    return {
        "status": get_health(suite, ""),
        "findings": list_findings(suite, least=analysis_pb2.SEVERITY_INFO),
        "topology": suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, discovery_pb2.GetTopologyRequest())),
        "incidents": suite.all(INCIDENTS, lambda stub: stub.ListIncidents, incident_pb2.ListIncidentsRequest()),
        "recoveries": suite.all(RECOVERY, lambda stub: stub.ListRecoveries, recoveries),
        "audit": suite.all(AUDIT, lambda stub: stub.ListAuditRecords, audit_pb2.ListAuditRecordsRequest()),
        "policies": suite.all(REGISTRY, lambda stub: stub.ListPolicies, registry_pb2.ListPoliciesRequest()),
        "settings": suite.all(REGISTRY, lambda stub: stub.ListSettings, registry_pb2.ListSettingsRequest()),
        "downtimes": suite.all(REGISTRY, lambda stub: stub.ListDowntimes, registry_pb2.ListDowntimesRequest()),
        "agents": suite.all(REGISTRY, lambda stub: stub.ListKnownAgents, registry_pb2.ListKnownAgentsRequest()),
    }


class _Bundle:
    """The JSON text of each file, and the reason for each that is missing."""

    def __init__(self) -> None:
        self.files: dict[str, str] = {}
        self.missing: dict[str, str] = {}

    async def read(self, name: str, reading: Awaitable[Any]) -> None:
        try:
            self.files[name] = json_line(await reading)
        except CtlError as error:
            self.missing[name] = str(error)

    async def read_node(self, suite: Suite, node: NodeAddress) -> None:
        folder = f"nodes/{node.host}_{node.base_port}".replace(":", "-")
        await self.read(f"{folder}/group.json", suite.first(GET_STATUS, (node,)))
        try:
            response = await suite.first(_EXPORT, (node,))
        except CtlError as error:
            self.missing[f"{folder}/log.jsonl"] = str(error)
            return
        # Services in one process report the same lines. Each line begins with its time.
        log_lines = {text for service in response.services for text in service.log_lines}
        self.files[f"{folder}/log.jsonl"] = "\n".join(sorted(log_lines))
        for service in response.services:
            name = f"{folder}/{service.service}.json"
            if service.error:
                self.missing[name] = service.error
            else:
                self.files[name] = json_line({"version": service.version, "settings": dict(service.settings)})

    def write(self, path: Path) -> None:
        files = {**self.files, "missing.json": json_line(self.missing)} if self.missing else self.files
        try:
            with create_private(path) as stream, tarfile.open(fileobj=stream, mode="w:gz") as archive:
                for name, text in sorted(files.items()):
                    content = f"{without_rows(text)}\n".encode()
                    entry = tarfile.TarInfo(f"{_FOLDER}/{name}")
                    entry.size, entry.mtime = len(content), int(wall_now().timestamp())
                    archive.addfile(entry, io.BytesIO(content))
        except OSError as error:
            raise CtlError(f"cannot write {path}: {error.strerror}", Exit.REFUSED) from None
