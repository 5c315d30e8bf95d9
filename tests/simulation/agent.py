"""The agent of a database host. It speaks the real protocol to recovery; its process, port and log are the model's."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Any, Final

from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc
from primacy.recovery.v1.health_pb2 import AgentReport

from services.agent.firewall import BLOCKED_NS
from services.agent.rewind import LIMIT_S, Rewind
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import follow
from tests.simulation.model.data import Gtids, Transaction, position_after
from tests.simulation.model.server import PORT, Server
from tests.simulation.node import Installation, node_address
from tests.simulation.processes import Process
from tests.simulation.rewind import ModelLog

_REPORT_S: Final = 1.0
_SILENCE: Final = timedelta(seconds=3)
_RECONNECT_S: Final = 0.5
_BLOCKED_S: Final = BLOCKED_NS / 1e9
_RESTART_S: Final = 1.0
_LOG_DIRECTORY: Final = "/logs"
_RESCUE_PORT: Final = 13306


class Agent:
    """It remembers the newest fencing token and the last process of its server, also across its restarts."""

    def __init__(
        self,
        installation: Installation,
        server: Server,
        before_cut: Callable[[Server, Sequence[Transaction]], None],
        *,
        has_drop_in: bool,
        disk_bytes: int = 0,
    ) -> None:
        """Create it; with `has_drop_in`, a supervisor restarts the server, and each start asks for a rewind."""
        self.has_drop_in = has_drop_in
        self.disk_bytes = disk_bytes
        self.has_power = True
        self.drop_in: Process | None = None
        self._before_cut = before_cut
        self._saved: dict[str, Sequence[Transaction]] = {}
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

    async def start_server(self, on_step: Callable[[str], None] = lambda _: None) -> None:
        """Start the server as its unit does; `on_step` gets the `STEPS` of a rewind."""
        server = self.server
        if self.drop_in is not None:  # The unit is starting already.
            await self._world.until(lambda: self.drop_in is None)
            return
        has_crashed = not (server.running or server.is_gone) and not any(
            file.ends_with_stop for file in server.data.files[-1:]
        )
        if self.has_drop_in and has_crashed:
            self.drop_in = process = self._installation.process_on(server.host)
            rewind = Rewind(ModelLog(server, self._saved, on_step, self._before_cut), PORT, self._token)
            nodes = [node_address(site).endpoint(Service.RECOVERY) for site in self._installation.sites]
            await asyncio.wait([asking := process.spawn(rewind.run(process.open_channel, nodes, LIMIT_S))])
            if not asking.cancelled():
                self._world.note(f"  the drop-in of {server} ends", asking.result())
            process.kill()
            self.drop_in, server.is_locked = None, False
        if self.has_power:
            server.start()
        self._world.changed()

    async def _supervise(self) -> None:
        await asyncio.sleep(_RESTART_S)
        await self.start_server()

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
            asks_for_rewinds=self.has_drop_in,
        )
        if self.disk_bytes:
            report.size_bytes[_LOG_DIRECTORY], report.free_percent[_LOG_DIRECTORY] = self.disk_bytes, self.free_percent
        with suppress(asyncio.InvalidStateError):
            await call.write(pb.ConnectRequest(clock_ns=self._now_ns, servers={PORT: report}, result=result))

    @property
    def free_percent(self) -> int:
        """The free space on the disk for the binary logs. The model continues to write to a full one."""
        used_bytes = sum(end.position for end in self.server.data.sizes()) if self.server.data.files else 0
        return max(100 * (self.disk_bytes - used_bytes) // self.disk_bytes, 0)

    @property
    def _now_ns(self) -> int:
        return int(self._world.loop.played_s * 1e9)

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
            is_allowed = is_current or response.action.HasField("read_tail")
            result = self._execute(response.action) if is_allowed else pb.AgentResult(error="the request is outdated")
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
        if action.HasField("read_tail"):
            if (saved := self._saved.get(action.read_tail.recovery_id)) is None:
                return pb.AgentResult(error="there is no such file")
            rows = ",".join(str(transaction.row) for transaction in saved)
            return pb.AgentResult(data=rows.encode()[action.read_tail.offset :])
        if server.running and action.fence.process == str((server.process_id, server.boot_id)):
            self._world.note(f"  the agent kills {server}")
            if self.has_drop_in and server.runs and not server.stalled:  # Other faults start it at their end.
                self._world.spawn(self._supervise())
            server.kill()
        if server.running:
            return pb.AgentResult(error="its process is running")
        if action.HasField("fence"):
            self._set_port_rule(pb.Assignment.GATE_CLOSE)
            server.stopped_process_id = server.process_id
            return pb.AgentResult(outcome="its process has ended")
        if not server.data.files:
            return pb.AgentResult(error="its binary log is gone")
        server.offer = tail = server.data.beyond(action.serve_log.gtid_set, mariadb=server.release.mariadb)
        position = ",".join(last.mariadb_gtid for last in position_after(tail).values())
        gtid_set = position if server.release.mariadb else str(Gtids(tail))
        return pb.AgentResult(gtid_set=gtid_set, port=_RESCUE_PORT, rebooted=self._watched[1] != server.boot_id)
