"""The gRPC servicer that sends exports of errant transactions. Any node serves it: an export needs no lease."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any, Final

from primacy.recovery.v1 import export_pb2 as pb
from primacy.recovery.v1 import export_pb2_grpc as pb_grpc
from primacy.recovery.v1.node_report_pb2 import KeepExportRequest, KeepExportResponse
from primacy.recovery.v1.node_report_pb2_grpc import ExportCopyServiceServicer

from services.recovery.clients.export_copies import ExportCopies
from services.recovery.controller.state import NodeState
from services.recovery.core.model.cluster.drift import drift_of
from services.recovery.core.model.servers.agents import SAVED_TAIL, AgentFailed, format_tail_export_command
from services.recovery.export.errors import ExportFailed, as_export_failure
from services.recovery.export.files import export_to_directory, saved_export
from services.recovery.ports import Agents
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.errors import InstanceUnknown
from services.shared.runtime.rpc.requests import key_from_request
from services.shared.topology.drift import handling_of
from services.shared.topology.key import InstanceKey

EXPORT_SERVICE_NAME: Final = "primacy.recovery.v1.ExportService"
_CHUNK: Final = 256 << 10


class ExportServicer(pb_grpc.ExportServiceServicer, ExportCopyServiceServicer):
    """Makes one export at a time, because decoding competes with recoveries for the interpreter."""

    def __init__(
        self,
        node_state: NodeState,
        agents: Agents,
        connection: ConnectionSettings,
        directory: Path,
        copies: ExportCopies,
    ) -> None:
        self._copies = copies
        self._node_state = node_state
        self._agents = agents
        self._connection = connection
        self._directory = directory
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="export")

    async def ExportErrant(
        self, request: pb.ExportErrantRequest, context: Any
    ) -> AsyncIterator[pb.ExportErrantResponse]:
        server = self._node_state.snapshot.known_as(key_from_request(request.instance, "instance"))
        tail = await self._tail(server, request.saved) if request.saved.startswith(SAVED_TAIL) else None
        primary = None if request.saved and tail is None else self._primary_for(server)
        if primary == server and tail is None:
            raise ExportFailed(
                str(server), "it is the primary; `primacy server errant list` lists the servers to export"
            )
        if rewind_id := "" if request.saved else self._rewind_id(server):
            yield pb.ExportErrantResponse(rewound=f"{SAVED_TAIL}{rewind_id}")
        is_comparable = self._are_comparable(server, primary or server)
        progress, ended, files = "waiting for the servers, or for another export", threading.Event(), ExitStack()

        def report(sentence: str) -> None:
            nonlocal progress
            progress = sentence
            if ended.is_set():
                raise CancelledError

        def open_files() -> dict[Path, IO[bytes]]:
            with as_export_failure(server):
                if primary is None:
                    return _opened(saved_export(server, self._directory, request.saved), files)
                path = export_to_directory(
                    server, primary, self._connection, self._directory, report, tail, is_comparable=is_comparable
                ).path
                if path is None:
                    return {}
                try:
                    return _opened(path, files)
                finally:
                    shutil.rmtree(path)  # Open files stay readable, and no data is left however the call ends.

        job = self._pool.submit(open_files)
        result = asyncio.wrap_future(job)

        def end(_: object) -> None:
            ended.set()
            result.cancel()
            job.add_done_callback(lambda _: files.close())

        context.add_done_callback(end)
        while not (await asyncio.wait([result], timeout=1))[0]:
            yield pb.ExportErrantResponse(progress=progress)
        try:
            opened = result.result()
        except ExportFailed as failure:
            if not rewind_id:
                raise
            command = format_tail_export_command(server, rewind_id)
            problem = f"{failure.problem}; what its rewind has cut is exported by {command}"
            raise ExportFailed(failure.instance, problem) from failure
        for path, file in opened.items():
            data = None
            while data is None or len(data) == _CHUNK:
                data = await asyncio.to_thread(file.read, _CHUNK)
                yield pb.ExportErrantResponse(name=path.parent.name, file=path.name, data=data)

    async def KeepExport(self, request: KeepExportRequest, context: Any) -> KeepExportResponse:
        await self._copies.fetch(key_from_request(request.instance, "instance"), request.saved, request.node)
        return KeepExportResponse()

    async def _tail(self, server: InstanceKey, name: str) -> bytes:
        try:
            return await self._agents.read_tail(server, name.removeprefix(SAVED_TAIL))
        except AgentFailed as failure:
            raise ExportFailed(str(server), f"its agent: {failure}") from None

    def _are_comparable(self, *servers: InstanceKey) -> bool:
        """Return whether none of the servers may have reused GTIDs."""
        snapshot = self._node_state.snapshot
        for instance in filter(None, map(snapshot.at, servers)):
            record = self._node_state.primaries.get(instance.cluster_id)
            member = None if record is None else record.member_at(snapshot, instance.key)
            if not handling_of(drift_of(member, instance)).is_comparable:
                return False
        return True

    def _rewind_id(self, server: InstanceKey) -> str:
        """Return the recovery that has cut transactions from the log of a server; empty = none."""
        snapshot = self._node_state.snapshot
        instance = snapshot.instances.get(server)
        record = None if instance is None else self._node_state.primaries.get(instance.cluster_id)
        member = None if record is None else record.member_at(snapshot, server)
        return member.rewind_id if member is not None else ""

    def _primary_for(self, server: InstanceKey) -> InstanceKey:
        snapshot = self._node_state.snapshot
        if (instance := snapshot.instances.get(server)) is None:
            raise InstanceUnknown(str(server))
        published = self._node_state.primaries.get(instance.cluster_id)
        cluster = snapshot.clusters.get(instance.cluster_id)
        primary = published.endpoint if published else cluster.primary if cluster else None
        if primary is None:
            raise ExportFailed(str(server), "its cluster has no primary to compare it with; see `primacy status`")
        return primary


def _opened(directory: Path, files: ExitStack) -> dict[Path, IO[bytes]]:
    return {path: files.enter_context(path.open("rb")) for path in sorted(directory.iterdir())}
