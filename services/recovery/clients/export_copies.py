"""Copies the export of a rebuild to the other nodes: it may be all that is left of some writes.

The leader asks each node to fetch the export, which that node does with the call that `primacy server errant export
--saved` uses. So that command finds a copy on any node.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Final

import grpc
from primacy.recovery.v1 import export_pb2 as pb
from primacy.recovery.v1 import export_pb2_grpc as pb_grpc
from primacy.recovery.v1.node_report_pb2 import KeepExportRequest
from primacy.recovery.v1.node_report_pb2_grpc import ExportCopyServiceStub

from services.recovery.export.errors import ExportFailed, Incomplete, as_export_failure
from services.recovery.export.files import export_path, require_free_space
from services.shared.runtime.private_files import complete_directory, create_private
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.system import in_thread
from services.shared.topology.key import InstanceKey

_MIN_TIMEOUT_S: Final = 30.0
_MIN_BYTES_PER_S: Final = 1 << 20
_FILES: Final = frozenset({"replay.sql", "review.sql", "changes.jsonl", "errant.binlog", "summary.json"})


class ExportCopies:
    """Both sides of the copy. `peers` returns a channel to each other node, by name; None if it does not respond."""

    def __init__(self, node: str, directory: Path, peers: Callable[[], Mapping[str, grpc.aio.Channel | None]]) -> None:
        self._node = node
        self._directory = directory
        self._peers = peers

    async def spread(self, server: InstanceKey, name: str) -> dict[str, str]:
        """Have the other nodes store an export of this node; return for each why it has not, or "" if it has."""
        request = KeepExportRequest(instance=str(server), saved=name, node=self._node)
        size = await in_thread(_measure_size, self._directory / name)

        async def ask(channel: grpc.aio.Channel | None) -> str:
            if channel is None:
                return "it does not respond"
            try:
                timeout_s = _MIN_TIMEOUT_S + size / _MIN_BYTES_PER_S
                await ExportCopyServiceStub(channel).KeepExport(request, timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                return parse_error(error).message or error.code().name
            return ""

        peers = self._peers()
        return dict(zip(peers, await asyncio.gather(*map(ask, peers.values())), strict=True))

    async def fetch(self, server: InstanceKey, name: str, node: str) -> None:
        """Store and sync the export of another node, or raise `ExportFailed` or `ExportUnknown`."""
        path = export_path(server, self._directory, name)
        if (channel := self._peers().get(node)) is None:
            raise ExportFailed(str(server), f"{self._node} does not reach {node[:100]}")
        request = pb.ExportErrantRequest(instance=str(server), saved=name)
        files: dict[str, IO[bytes]] = {}
        with as_export_failure(server), ExitStack() as stack:
            partial = stack.enter_context(complete_directory(path))
            try:
                async for part in pb_grpc.ExportServiceStub(channel).ExportErrant(request):
                    if part.file not in _FILES:
                        continue  # Progress, or a file that an operator has put there.
                    if part.file not in files:
                        files[part.file] = stack.enter_context(create_private(partial / part.file))
                    require_free_space(partial)
                    await in_thread(files[part.file].write, part.data)
            except grpc.aio.AioRpcError as error:
                raise Incomplete(f"{node}: {parse_error(error).message}") from None
            await in_thread(stack.pop_all().close)  # This syncs the files.


def _measure_size(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())
