"""The agent of a database host. It speaks the real protocol to recovery; its process, port and log are the model's."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Any, Final

from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc
from primacy.recovery.v1.health_pb2 import AgentReport

from services.agent.firewall import BLOCKED_NS
from services.shared.mysql.gtid import MysqlGtidSet
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.grpc_client import follow
from services.shared.runtime.nodes import Service
from tests.simulation.model.data import Gtids, Transaction, numbers_in, position_after
from tests.simulation.model.server import PORT, Server
from tests.simulation.node import Installation, node_address
from tests.simulation.processes import Process

_REPORT_S: Final = 1.0
_SILENCE: Final = timedelta(seconds=3)
_RECONNECT_S: Final = 0.5
_BLOCKED_S: Final = BLOCKED_NS / 1e9
_RESCUE_PORT: Final = 13306


class Agent:
    """It remembers the newest fencing token and the last process of its server, also across its restarts."""

    def __init__(self, installation: Installation, server: Server) -> None:
        self.server = server
        self.process: Process | None = None
        self._installation = installation
        self._world = server.world
        self._token = 0
        self._watched = server.process_id, server.boot_id
        self._calls: dict[str, Any] = {}

    def start(self) -> None:
        if self.process is None or not self.process.is_alive:
            self.process = process = self._installation.process_on(self.server.host)
            process.spawn(self._watch())
            for site in self._installation.sites:
                process.spawn(self._follow(process, node_address(site).endpoint(Service.RECOVERY)))

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.server.offer = ()

    async def _watch(self) -> None:
        server = self.server
        while True:
            if server.running:
                self._watched = server.process_id, server.boot_id
            for call in list(self._calls.values()):
                await self._report(call)
            state = server.running, server.process_id
            await self._world.until(lambda: state != (server.running, server.process_id), _REPORT_S)  # noqa: B023

    async def _report(self, call: Any, result: pb.AgentResult | None = None) -> None:
        server = self.server
        report = AgentReport(
            process=str(self._watched),
            running=server.running,
            gate_closed=server.blocked_until_s > self._world.now_s,
            stalled=bool(server.stalled),
            rescue_port=_RESCUE_PORT,
        )
        with suppress(asyncio.InvalidStateError):
            await call.write(pb.ConnectRequest(clock_ns=self._now_ns, servers={PORT: report}, result=result))

    @property
    def _now_ns(self) -> int:
        return int(self._world.now_s * 1e9)

    async def _follow(self, process: Process, endpoint: str) -> None:
        while True:
            call = self._calls[endpoint] = agent_pb2_grpc.AgentServiceStub(process.open_channel(endpoint)).Connect()
            await self._report(call)
            with suppress(DependencyUnavailable):
                async with aclosing(follow(call, endpoint, _SILENCE)) as responses:
                    async for response in responses:
                        await self._receive(call, response)
            await asyncio.sleep(_RECONNECT_S)

    async def _receive(self, call: Any, response: pb.ConnectResponse) -> None:
        self._token = max(self._token, response.fencing_token)
        is_current = 0 < response.fencing_token == self._token and self._now_ns <= response.expire_ns
        if is_current and PORT in response.assignments:
            self._set_port_rule(response.assignments[PORT].gate)
        if response.HasField("action"):
            result = self._execute(response.action) if is_current else pb.AgentResult(error="the request is outdated")
            result.action_id = response.action.action_id
            await self._report(call, result)

    def _set_port_rule(self, rule: pb.Assignment.Gate.ValueType) -> None:
        server, now_s = self.server, self._world.now_s
        if rule == pb.Assignment.GATE_CLOSE or (rule == pb.Assignment.GATE_KEEP and server.blocked_until_s > now_s):
            server.blocked_until_s = now_s + _BLOCKED_S
        elif rule == pb.Assignment.GATE_OPEN:
            server.blocked_until_s = 0.0

    def _execute(self, action: pb.AgentAction) -> pb.AgentResult:
        server = self.server
        self._world.operations[server.host].append(f"agent: {action.WhichOneof('kind')}")
        if action.HasField("open_gate"):
            self._set_port_rule(pb.Assignment.GATE_OPEN)
            return pb.AgentResult()
        if server.running and action.fence.process == str((server.process_id, server.boot_id)):
            self._world.note(f"  the agent kills {server}")
            server.kill()
        if server.running:
            return pb.AgentResult(error="its process is running")
        if action.HasField("fence"):
            self._set_port_rule(pb.Assignment.GATE_CLOSE)
            server.stopped_process_id = server.process_id
            return pb.AgentResult(outcome="its process has ended")
        if not server.data.files:
            return pb.AgentResult(error="its binary log is gone")
        server.offer = tail = self._tail(action.serve_log.gtid_set)
        position = ",".join(last.mariadb_gtid for last in position_after(tail).values())
        gtid_set = position if server.release.mariadb else str(Gtids(tail))
        return pb.AgentResult(gtid_set=gtid_set, port=_RESCUE_PORT, rebooted=self._watched[1] != server.boot_id)

    def _tail(self, gtid_set: str) -> Sequence[Transaction]:
        """Return the logged transactions that a replica with this set lacks."""
        data = self.server.data
        logged = data.history[data.files[0].start :]
        if self.server.release.mariadb:
            reached = numbers_in(gtid_set)
            return [transaction for transaction in logged if transaction.number > reached.get(transaction.domain, 0)]
        lacking = set((MysqlGtidSet.parse(str(Gtids(logged))) - MysqlGtidSet.parse(gtid_set)).each())
        return [transaction for transaction in logged if f"{transaction.server_uuid}:{transaction.number}" in lacking]
