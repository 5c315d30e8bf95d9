"""`python -m services.agent.rewind [PORT]`: asks the leader for a rewind before a crashed server starts.

systemd runs it as the `ExecStartPre` of the server. It uses only the agent's files, so the agent need not run. Whatever
happens, it ends within a limit, and the server starts. See `docs/how-to/agent.md#the-rewind`.
"""

import asyncio
import os
import struct
import sys
import time
from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, aclosing, closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Protocol

import grpc
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc

from services.agent.crashed_log import CrashedLog, drop_in_marker
from services.agent.errors import Refused
from services.agent.memory import Facts, Memory
from services.agent.nodes import nodes_for_drop_in
from services.agent.process import Process, own_age_s
from services.agent.settings import AgentSettings, ServerSettings, read_settings, settings_file
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.rpc.grpc_client import follow

LIMIT_S: Final = 4.5
"""From the start of the process. The drop-in kills it after 5 s, in case it is stuck in a system call."""
_AGAIN_S: Final = 0.2

type OpenChannel = Callable[[str], AbstractAsyncContextManager[grpc.aio.Channel]]


class Log(Protocol):
    """The files of a server; see `CrashedLog`."""

    async def find(self, search: pb.RewindResponse.Search) -> str: ...

    async def save(self, recovery_id: str) -> str: ...

    async def cut(self) -> None: ...


class Rewind:
    """One request, to whichever node leads."""

    def __init__(self, log: Log, port: int, fencing_token: int) -> None:
        """Prepare it; an order with an older fencing token than this one is refused."""
        self._log = log
        self._port = port
        self._fencing_token = fencing_token
        self._turn = asyncio.Lock()
        self._outcome = ""

    async def run(self, open_channel: OpenChannel, nodes: Collection[str], limit_s: float) -> str:
        """Ask all nodes until the leader has decided; return the outcome as a sentence."""
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s), asyncio.TaskGroup() as tasks:
                askers = [tasks.create_task(self._ask(open_channel, endpoint)) for endpoint in sorted(nodes)]
                await asyncio.wait(askers, return_when=asyncio.FIRST_COMPLETED)
                for asker in askers:
                    asker.cancel()
        return self._outcome or "no rewind: no leader has decided in time"

    async def _ask(self, open_channel: OpenChannel, endpoint: str) -> None:
        """Return when this node has ended the exchange. One that does not lead ends its stream without a response."""
        async with open_channel(endpoint) as channel:
            while True:
                call = agent_pb2_grpc.AgentServiceStub(channel).Rewind()
                with suppress(DependencyUnavailable, grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await call.write(pb.RewindRequest(port=self._port))
                    async with aclosing(follow(call, endpoint, timedelta(seconds=LIMIT_S))) as responses:
                        response = await anext(responses)
                        async with self._turn:
                            while not response.outcome and not self._outcome:
                                await self._respond(call, response)
                                response = await anext(responses)
                            self._outcome = self._outcome or f"no rewind: {response.outcome}"
                if self._outcome:
                    return
                await asyncio.sleep(_AGAIN_S)

    async def _respond(self, call: Any, response: pb.RewindResponse) -> None:
        request = pb.RewindRequest(port=self._port)
        try:
            if response.HasField("order"):
                request.saved_file = await self._carry_out(response.order)
                self._outcome = f"rewound by recovery {response.order.recovery_id}; see {request.saved_file}"
            else:
                request.gtid_set = await self._log.find(response.search)
        except (Refused, OSError) as error:
            request.error, self._outcome = str(error), f"no rewind: {error}"
        except (struct.error, LookupError, ValueError) as error:  # A log without checksums may have anything.
            request.error = f"the binary log cannot be decoded ({type(error).__name__})"
            self._outcome = f"no rewind: {request.error}"
        request.clock_ns = boottime_ns()
        await call.write(request)

    async def _carry_out(self, order: pb.RewindResponse.Order) -> str:
        if order.fencing_token < self._fencing_token:
            raise Refused(f"the fencing token is {self._fencing_token} by now, not {order.fencing_token}")
        saved_file = await self._log.save(order.recovery_id)
        if boottime_ns() > order.expire_ns:
            raise Refused("the order has expired")
        await self._log.cut()
        return saved_file


def _server_of(settings: AgentSettings, facts: Facts, arguments: list[str]) -> tuple[ServerSettings, Process]:
    """Return the settings and the last process of the server that starts; raise `Refused`."""
    servers = [server for server in settings.servers if arguments in ([], [str(server.port)])]
    if len(servers) != 1:
        ports = ", ".join(str(server.port) for server in settings.servers)
        raise Refused(f"the unit of the server must pass its port, one of {ports}")
    (server,) = servers
    if (process := facts.processes.get(server.port)) is None:
        raise Refused(f"the agent has never seen a server at port {server.port}")
    if server.data_dir and os.path.realpath(server.data_dir) != process.identity.data_dir:
        raise Refused(f"the server last ran in {process.identity.data_dir}, not in {server.data_dir}")
    return server, process


def _rewind(settings: AgentSettings, arguments: list[str]) -> str:
    directory, deadline_s = Path(settings.data_dir), time.monotonic() + LIMIT_S - own_age_s()
    memory = Memory(directory / "state.json")
    server, process = _server_of(settings, memory.facts, arguments)
    port = server.port
    if not (marker := drop_in_marker(directory, port)).exists():
        replace_file(marker, b"")
    with closing(CrashedLog(process, server.trusted_user, directory, deadline_s)) as log:
        if not log.is_unclosed():
            return "no rewind: the server was shut down normally"
        for file in settings.tls_files:  # Names the file that is missing.
            file.read_bytes()
        return asyncio.run(_ask_nodes(Rewind(log, port, memory.facts.fencing_token), settings, memory, deadline_s))


async def _ask_nodes(rewind: Rewind, settings: AgentSettings, memory: Memory, deadline_s: float) -> str:
    async with nodes_for_drop_in(settings, memory) as nodes:
        return await rewind.run(nodes.channel_to, nodes.endpoints, deadline_s - time.monotonic())


def main(arguments: list[str]) -> int:
    file = settings_file(os.environ)
    if not file.exists():  # This host has no agent.
        return 0
    try:
        outcome = _rewind(read_settings(file), arguments)
    except (Refused, OSError, ValueError) as error:
        outcome = f"no rewind: {error}"
    sys.stdout.write(f"primacy: {outcome}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
