"""Reports on the servers to the nodes, and admits the requests of the newest leader."""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1.health_pb2 import AgentReport

from services.agent.errors import Refused
from services.agent.memory import Memory
from services.agent.nodes import Nodes, Outbox
from services.agent.server import Server
from services.agent.settings import AgentSettings
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.private_files import replace_file

log = logging.getLogger(__name__)

_FROM_ANY_NODE: Final = ("read_tail", "release_hold")


class Agent:
    """Create it in the event loop."""

    def __init__(self, settings: AgentSettings, memory: Memory) -> None:
        self._settings = settings
        self._memory = memory
        self._nodes = nodes = Nodes(settings, memory, self._reports, self._receive)
        self._servers = {server.port: Server(server, settings, memory, nodes) for server in settings.servers}
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> None:
        """Serve until cancelled. Virtual IPs stay, and blocked ports open by themselves."""
        async with self._tasks:
            self._tasks.create_task(self._memory.run())
            for server in self._servers.values():
                self._tasks.create_task(server.run())
            await self._nodes.run()

    def discard_held_replies(self) -> None:
        """Prepare the end of the process. A hold expires after it, and would then deliver what it has held."""
        for server in self._servers.values():
            with suppress(OSError):
                server.self_fence.discard()

    def _reports(self) -> dict[int, AgentReport]:
        return {port: server.report() for port, server in self._servers.items()}

    def _receive(self, response: pb.ConnectResponse, outbox: Outbox) -> None:
        facts = self._memory.facts
        is_current = not self._nodes.why_outdated(response)
        for port, order in response.self_fences.items():  # First, because a reset needs the virtual IP of its socket.
            if is_current and port in self._servers:
                self._servers[port].self_fence.obey(order)
        for port, assignment in response.assignments.items():
            if port in self._servers and assignment.epoch >= facts.epochs.get(assignment.cluster_id, 0):
                facts.epochs[assignment.cluster_id] = assignment.epoch
                if boottime_ns() <= response.expire_ns or not assignment.is_primary:
                    self._servers[port].assign(assignment)
                if is_current:
                    self._servers[port].set_port_rule(assignment.gate, self._nodes.addresses)
                    self._servers[port].drain(assignment.drain_ms)
        self._memory.save()
        if response.certificate:
            self._tasks.create_task(self._store_certificate(response.certificate))
        if response.HasField("action"):
            self._tasks.create_task(self._execute(response, outbox))

    async def _execute(self, response: pb.ConnectResponse, outbox: Outbox) -> None:
        action = response.action
        is_poll = action.HasField("copy") and not action.copy.HasField("kind")
        needs_token = not (is_poll or action.copy.HasField("end") or action.WhichOneof("kind") in _FROM_ANY_NODE)
        await self._memory.saved()
        try:
            if needs_token and (problem := self._nodes.why_outdated(response)):
                raise Refused(problem)
            result = await self._result_of(action)
        except (Refused, OSError) as error:
            result = pb.AgentResult(error=str(error))
        except Exception as error:  # A damaged file must not end the agent.
            log.exception("agent.internal_error")
            result = pb.AgentResult(error=f"internal error: {type(error).__name__}: {error}")
        result.action_id = action.action_id
        outbox.put_nowait(result)
        if action.read_tail.offset or (is_poll and not result.error):  # Only the first part of a file is logged.
            return
        name = ".".join(filter(None, (action.WhichOneof("kind"), action.copy.WhichOneof("kind"))))
        facts = {"action": name, "port": action.port, "fencing_token": response.fencing_token}
        log.info("agent.action", extra={**facts, "outcome": result.outcome or result.gtid_set, "error": result.error})

    async def _result_of(self, action: pb.AgentAction) -> pb.AgentResult:
        server = self._servers.get(action.port)
        if server is None:
            raise Refused(f"agent.toml has no server with port {action.port}")
        match action.WhichOneof("kind"):
            case "fence":
                return await server.fence(action.fence, self._nodes.addresses)
            case "open_gate":
                server.set_port_rule(pb.Assignment.GATE_OPEN, self._nodes.addresses)
                return pb.AgentResult()
            case "disconnect_clients":
                server.self_fence.disconnect_clients()
                return pb.AgentResult()
            case "release_hold":
                server.self_fence.release()
                return pb.AgentResult()
            case "serve_log":
                return await server.serve_log(action.serve_log)
            case "read_tail":
                return await asyncio.to_thread(server.read_tail, action.read_tail)
            case "copy":
                return await server.copy(action.copy)
            case "write_option_file":
                return await server.write_option_file(action.write_option_file.options)
            case _:
                raise Refused("this version of the agent does not have such an action")

    async def _store_certificate(self, chain: bytes) -> None:
        file = Path(self._settings.tls.cert_file)
        try:
            await asyncio.to_thread(replace_file, file, chain)
        except OSError as error:
            log.error("certificate.not_renewed", extra={"file": str(file), "problem": str(error)})
        else:
            log.info("certificate.renewed", extra={"file": str(file)})
