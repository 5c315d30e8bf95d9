"""Passes the orders of a copy to its worker process, and checks between copies that one would work."""

import asyncio
import os
import shutil
import signal
import sys
import time
from asyncio.subprocess import PIPE
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import msgspec
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1.health_pb2 import CopyReport

from services.agent.backup_tools import PROGRAMS
from services.agent.data_directory import DataDirectory
from services.agent.errors import Refused
from services.agent.process import Process
from services.agent.settings import ServerSettings

_WATCH_S, _CHECK_S = 1.0, 600.0
"""Interval at which the inputs of the check are compared, and after which it is repeated in any case."""
_ABANDONED_S: Final = 30.0
"""A copy ends after this time without an order: its leader polls twice a second."""


class Copies:
    """The copies from and to one server, one at a time. Create and use it in the event loop.

    Attributes:
        report: The result of the last check.
    """

    def __init__(self, settings: ServerSettings, running: Callable[[], Process | None]) -> None:
        """Prepare it; `running` returns the process of the server while there is one."""
        self.report = CopyReport(obstacle="the agent has not yet found a running server with a binary log")
        self._settings = settings
        self._running = running
        self._lock = asyncio.Lock()
        self._worker: asyncio.subprocess.Process | None = None
        self._copy_id = ""
        self._order_s = 0.0

    async def run(self) -> NoReturn:
        """End abandoned copies, and keep the report current, until cancelled."""
        checked: object = None
        while True:
            async with self._lock:
                if time.monotonic() > self._order_s + _ABANDONED_S:
                    await self._end_worker()
                if self._worker is None and (server := self._running()) is not None:
                    try:
                        if (inputs := await asyncio.to_thread(_inputs_of_check, server)) != checked:
                            checked = inputs
                            await self._check(server)
                    except (Refused, OSError) as error:
                        self.report = CopyReport(obstacle=str(error))
                    await self._end_worker()
            await asyncio.sleep(_WATCH_S)

    async def execute(self, order: pb.CopyOrder) -> pb.AgentResult:
        """Return the result of an order, or raise `Refused` or `OSError`. A check ends any earlier copy."""
        async with self._lock:
            if order.HasField("check"):
                await self._end_worker()
                if (server := self._running()) is None:
                    raise Refused("the server is not running")
                self._copy_id = order.copy_id
                return await self._check(server)
            if self._worker is None or order.copy_id != self._copy_id:
                raise Refused("the agent has restarted, or has abandoned the copy")
            if order.HasField("end"):
                await self._end_worker()
                return pb.AgentResult()
            return await self._pass_on(order)

    async def _check(self, server: Process) -> pb.AgentResult:
        self._worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", f"{__package__}.copy_worker", msgspec.json.encode((self._settings, server))),
            stdin=PIPE,
            stdout=PIPE,
            env={"PATH": os.environ.get("PATH", os.defpath), "PYTHONPATH": os.pathsep.join(sys.path)},
            start_new_session=True,
        )
        result = await self._pass_on(pb.CopyOrder(check=pb.CopyOrder.Check()))
        self.report = CopyReport(obstacle=result.error) if result.error else result.copy.report
        return result

    async def _pass_on(self, order: pb.CopyOrder) -> pb.AgentResult:
        assert self._worker is not None
        assert self._worker.stdin is not None
        assert self._worker.stdout is not None
        self._worker.stdin.write(f"{order.SerializeToString().hex()}\n".encode())
        line, self._order_s = await self._worker.stdout.readline(), time.monotonic()
        if not line:
            raise Refused("the process of the copy has ended; see `journalctl --unit primacy-agent`")
        return pb.AgentResult.FromString(bytes.fromhex(line.decode()))

    async def _end_worker(self) -> None:
        worker, self._worker = self._worker, None
        if worker is not None and worker.stdin is not None:
            worker.stdin.close()
            if await worker.wait():
                with suppress(ProcessLookupError, PermissionError):  # Its backup may still hold locks.
                    os.killpg(worker.pid, signal.SIGKILL)


def _inputs_of_check(server: Process) -> object:
    """Return a cheap value that changes when a check, which starts two programs, may have another result. Blocks."""
    directory = DataDirectory(Path(server.identity.data_dir))
    disk = shutil.disk_usage(directory.path)
    programs = [path and Path(path).stat().st_ctime for path in map(shutil.which, PROGRAMS)]
    free_percent = 100 * disk.free // (disk.total or 1)
    return server, programs, free_percent, directory.workspace.exists(), time.monotonic() // _CHECK_S
