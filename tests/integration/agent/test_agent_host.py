"""A real agent and a real server, with a node that the test scripts: what the agent sees, does and refuses."""

import asyncio
import contextlib
import os
import resource
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pymysql
import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc
from primacy.recovery.v1.health_pb2 import AgentReport

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, loopback_settings, require_capabilities
from lab.replication import executed_gtids
from lab.tls import unverified
from services.agent.settings import read_settings
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.config.nodes import Service
from tests.support.impostor import impostor
from tests.support.recovery.lab_world import insert

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(180)]


class Node(agent_pb2_grpc.AgentServiceServicer):
    def __init__(self, server: LabInstance) -> None:
        self.server = server
        self.report = AgentReport()
        self.stream_count = 0
        self.members: list[str] = []
        self._context: Any = None
        self._results = asyncio.Queue[pb.AgentResult]()
        self._writing = asyncio.Lock()

    async def HandOver(self, request: pb.HandOverRequest, context: Any) -> pb.HandOverResponse:
        return pb.HandOverResponse()

    async def Rewind(self, requests: AsyncIterator[pb.RewindRequest], context: Any) -> AsyncIterator[Any]:
        yield pb.RewindResponse(outcome="it is a test")

    async def Connect(self, requests: Any, context: Any) -> None:  # type: ignore[override]
        self._context, self.stream_count = context, self.stream_count + 1
        async for request in requests:
            self.report = request.servers[self.server.port]
            if request.HasField("result"):
                self._results.put_nowait(request.result)
            async with self._writing:
                await context.write(pb.ConnectResponse(nodes=self.members))

    async def ask(self, token: int = 5, valid_s: float = 5, **kind: Any) -> pb.AgentResult:
        action = pb.AgentAction(**{"port": self.server.port, **kind})
        expire_ns = boottime_ns() + int(valid_s * 1e9)
        async with self._writing:
            await self._context.write(pb.ConnectResponse(fencing_token=token, expire_ns=expire_ns, action=action))
        return await asyncio.wait_for(self._results.get(), 20)

    def kill_action(self) -> dict[str, Any]:
        return {"fence": pb.AgentAction.Fence(process=self.report.process)}


@contextlib.asynccontextmanager
async def scripted(lab: Lab, directory: Path, *options: str) -> AsyncIterator[tuple[Node, Agent]]:
    require_capabilities()
    node, server = Node((await lab.deploy("p", flavor=Flavor.MARIADB, options=options)).primary), grpc.aio.server()
    agent_pb2_grpc.add_AgentServiceServicer_to_server(node, server)
    base_port = server.add_insecure_port("127.0.0.1:0") - Service.RECOVERY.value
    agent = Agent(directory, loopback_settings(directory, [f"127.0.0.1:{base_port}"], [node.server.port]))
    await server.start()
    try:
        agent.start()
        await eventually(lambda: node.report.running, within=30, message=lambda: agent.log)
        assert not node.report.problems
        yield node, agent
    finally:
        agent.kill()
        await server.stop(None)


def accepts(port: int, source: str = "127.0.0.1") -> bool:
    with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port), 5, (source, 0)):
        return True
    return False


@pytest.mark.quick
async def test_only_a_current_request_for_that_very_process_kills_it(lab: Lab, tmp_path: Path) -> None:
    async with scripted(lab, tmp_path) as (node, agent):
        server = node.server
        assert "is running" in (await node.ask(7, fence=pb.AgentAction.Fence())).error
        assert "too late" in (await node.ask(7, valid_s=-0.001, **node.kill_action())).error
        assert "no server with port 1" in (await node.ask(7, port=1, **node.kill_action())).error
        assert "is running" in (await node.ask(7, serve_log=pb.AgentAction.ServeLog())).error

        agent.kill()
        agent.start()
        await eventually(lambda: node.stream_count == 2, within=30)
        assert "the fencing token is 7 by now, not 6" in (await node.ask(6, **node.kill_action())).error

        outdated, earlier = node.kill_action(), node.report.process
        await server.restart()
        await eventually(lambda: node.report.process != earlier, within=30)
        assert "is running" in (await node.ask(7, **outdated)).error
        assert server.running
        assert accepts(server.port, "127.0.0.2")

        assert "was killed" in (await node.ask(7, **node.kill_action())).outcome
        await eventually(lambda: not server.running, within=10)


async def test_a_follower_leads_the_agent_to_the_other_nodes(lab: Lab, tmp_path: Path) -> None:
    async with scripted(lab, tmp_path) as (follower, agent):
        leader, server = Node(follower.server), grpc.aio.server()
        agent_pb2_grpc.add_AgentServiceServicer_to_server(leader, server)
        follower.members = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"]
        await server.start()
        try:
            await eventually(lambda: leader.report.running, within=30, message=lambda: agent.log)
        finally:
            await server.stop(None)


async def test_a_blocked_port_admits_only_nodes_and_opens_by_itself_after_the_death_of_the_agent(
    lab: Lab, tmp_path: Path
) -> None:
    async with scripted(lab, tmp_path) as (node, agent):
        port = node.server.port
        assert not (await node.ask(**node.kill_action())).error
        await node.server.shutdown()
        with socket.create_server(("127.0.0.1", port)):
            assert accepts(port)
            assert not accepts(port, "127.0.0.2")
            assert "it has restarted" in (await node.ask(fence=pb.AgentAction.Fence())).error
            agent.kill()
            await eventually(lambda: accepts(port, "127.0.0.2"), within=20)


async def test_the_port_refuses_connections_while_a_core_dump_is_written(lab: Lab, tmp_path: Path) -> None:
    is_elsewhere = Path("/proc/sys/kernel/core_pattern").read_text().startswith(("|", "/", "@"))  # noqa: ASYNC240
    if is_elsewhere or resource.getrlimit(resource.RLIMIT_CORE)[1] != resource.RLIM_INFINITY:
        pytest.skip("this machine writes no core dumps to the working directory")
    async with scripted(lab, tmp_path, "--core-file", "--skip-stack-trace") as (node, _):
        server = node.server
        await server.execute(
            "SET SESSION sql_log_bin = 0, max_heap_table_size = 2000000000",
            "CREATE TABLE app.padding (bytes VARBINARY(60000)) ENGINE = MEMORY",
            "INSERT INTO app.padding SELECT '' FROM app.seq_1_to_15000",
            timeout_s=60,
        )
        status = Path(f"/proc/{server.pid}/status")
        os.kill(server.pid, signal.SIGSEGV)
        await eventually(lambda: not accepts(server.port), within=30)
        assert "CoreDumping:\t1" in status.read_text()  # noqa: ASYNC240
        await eventually(lambda: not node.report.running, within=5)


async def test_the_log_is_served_only_with_tls_the_password_and_the_server_id(lab: Lab, tmp_path: Path) -> None:
    async with scripted(lab, tmp_path) as (node, _):
        before = await executed_gtids(node.server)
        await insert(node.server, 1)
        await node.ask(**node.kill_action())
        request: dict[str, Any] = {"gtid_set": before, "server_id": 9, "timeout": Duration(seconds=20)}
        foreign = await node.ask(serve_log=pb.AgentAction.ServeLog(log_file="../../etc/passwd", **request))
        assert "no index file" in foreign.error
        offer = await node.ask(serve_log=pb.AgentAction.ServeLog(log_file="binlog.000001", log_position=7, **request))
        assert offer.gtid_set

        def fetch(password: str, server_id: int, **tls: Any) -> bytes:
            with pymysql.connect(
                host="127.0.0.1", port=offer.port, password=password, autocommit=None, **tls
            ) as client:
                raw: Any = client
                raw._execute_command(0x12, bytes(6) + server_id.to_bytes(4, "little"))
                return bytes(raw._read_packet().get_all_data())

        with pytest.raises(pymysql.MySQLError, match="TLS is required"):
            fetch(offer.password, 9, ssl_disabled=True)
        with pytest.raises(pymysql.MySQLError, match="access denied"):
            fetch("guess", 9, ssl=unverified())
        with pytest.raises(pymysql.MySQLError, match="to server 9"):
            fetch(offer.password, 8, ssl=unverified())
        assert b"binlog.0" in fetch(offer.password, 9, ssl=unverified())
        with pytest.raises(pymysql.MySQLError, match="once"):
            fetch(offer.password, 9, ssl=unverified())


async def test_a_remembered_server_is_replaced_only_by_the_settings(lab: Lab, tmp_path: Path) -> None:
    async with scripted(lab, tmp_path) as (node, agent):
        await node.ask(fence=pb.AgentAction.Fence())  # An action waits until the agent has saved its state.
        agent.kill()
        await node.server.shutdown()
        (tmp_path / "binlog.index").touch()
        with impostor(tmp_path, node.server.port) as process:
            await eventually(lambda: accepts(node.server.port), within=30)
            agent.start()
            await eventually(lambda: f"process {process.pid} has the port" in str(node.report.problems), within=30)
            assert "another process has its port" in (await node.ask(**node.kill_action())).error
            assert process.poll() is None

            agent.kill()
            ports, nodes = [node.server.port], read_settings(tmp_path / "agent.toml").nodes
            named = loopback_settings(tmp_path / "new", nodes, ports, program=sys.executable, data_dir=str(tmp_path))
            agent = Agent(tmp_path, named)
            agent.start()
            try:
                await eventually(lambda: node.report.process.startswith(f"{process.pid}@"), within=30)
            finally:
                agent.kill()
