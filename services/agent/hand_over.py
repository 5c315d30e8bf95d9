"""`python -m services.agent.hand_over PID`: requests a switchover before a primary is stopped.

systemd runs it as the `ExecStop` of the server, with its main process. It uses only the agent's files, so the agent
need not run. Whatever happens, it ends within a limit, and the shutdown continues.

A normal shutdown acknowledges the commits that wait for a replica. So the clients of a primary are disconnected last,
which matters if there was no switchover.
"""

import asyncio
import os
import sys
import uuid
from pathlib import Path
from typing import Final

import grpc
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc

from services.agent.firewall import Firewall
from services.agent.memory import Memory
from services.agent.nodes import Nodes, nodes_for_drop_in
from services.agent.self_fence import clients_of
from services.agent.settings import AgentSettings, read_settings, settings_file

_LIMIT_S: Final = 30.0
"""A switchover waits up to 10 s for its target, and up to 5 s with writes blocked."""
_NO_LEADER_S: Final = 5.0
"""Longer than an election. Without a leader there is no switchover, so the shutdown should not wait for one."""
_AGAIN_S: Final = 0.2
_UNTIL_CLOSED_NS: Final = 3 * 10**9
"""How long clients cannot connect again. The server closes its port at the start of its shutdown."""


async def hand_over(settings: AgentSettings, memory: Memory, port: int) -> str:
    """Prepare the shutdown of a server, and return the outcome as a sentence."""
    async with nodes_for_drop_in(settings, memory) as nodes:
        outcome = await _request_switchover(nodes, port)
        if (stored := memory.facts.self_fences.get(port)) is not None:
            clients = clients_of(port, stored.plan, nodes)
            try:
                clients.hold(Firewall(port), _UNTIL_CLOSED_NS, "stop")
                clients.disconnect()
            except OSError as error:
                outcome += f"; its clients were not disconnected: {error.strerror}"
    return outcome


async def _request_switchover(nodes: Nodes, port: int) -> str:
    """Ask all nodes until the leader reports an outcome; return it as a sentence."""
    request = pb.HandOverRequest(port=port, request_id=str(uuid.uuid4()))
    loop = asyncio.get_running_loop()
    outcome: asyncio.Future[str] = loop.create_future()
    end_s = loop.time() + _LIMIT_S

    async def ask(endpoint: str, limit: asyncio.Timeout) -> None:
        async with nodes.channel_to(endpoint) as channel:
            while not outcome.done():
                try:
                    response = await agent_pb2_grpc.AgentServiceStub(channel).HandOver(request, timeout=_NO_LEADER_S)
                except grpc.aio.AioRpcError:
                    response = pb.HandOverResponse()
                if response.outcome and not outcome.done():
                    outcome.set_result(response.outcome)
                elif response.leads and not limit.expired():
                    limit.reschedule(min(end_s, loop.time() + _NO_LEADER_S))
                await asyncio.sleep(_AGAIN_S)

    try:
        async with asyncio.timeout(_NO_LEADER_S) as limit, asyncio.TaskGroup() as tasks:
            askers = [tasks.create_task(ask(endpoint, limit)) for endpoint in sorted(nodes.endpoints)]
            await asyncio.wait([outcome])
            for asker in askers:
                asker.cancel()
    except TimeoutError:
        return "no leader has completed a switchover in time"
    return outcome.result()


def main(arguments: list[str]) -> int:
    file = settings_file(os.environ)
    if not arguments or not file.exists():  # The server has ended by itself, or this host has no agent.
        return 0
    try:
        settings = read_settings(file)
        memory = Memory(Path(settings.data_dir, "state.json"))
        ports = [port for port, process in memory.facts.processes.items() if str(process.pid) == arguments[0]]
        if not ports:
            raise ValueError(f"the agent does not know process {arguments[0]} as a server")
        outcome = asyncio.run(hand_over(settings, memory, ports[0]))
    except (OSError, ValueError) as error:
        outcome = f"no switchover was requested: {error}"
    sys.stdout.write(f"primacy: {outcome}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
