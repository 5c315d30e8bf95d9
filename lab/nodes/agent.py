"""The agent of a database host as a real process. It needs root, or the capabilities of its unit."""

import asyncio
import contextlib
import getpass
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc
import psutil
import tomlkit
from primacy.recovery.v1.health_pb2 import AgentReport

from lab import LabInstance
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.certificates import Authority
from lab.nodes.forked import REPOSITORY, ForkedProcess
from lab.nodes.suite import Suite
from lab.process import ServerProcess
from lab.rebuild_hook import install_programs
from services.agent import sockets
from services.agent.data_directory import DataDirectory
from services.agent.settings import FILE_VARIABLE
from services.shared.runtime.clock import boot_id


def require_capabilities() -> None:
    try:
        sockets.check_reset()
    except OSError as error:
        raise MissingPrerequisite("agents need root, and a kernel with CONFIG_INET_DIAG_DESTROY") from error


class Agent:
    """One agent, with its files in a directory.

    Attributes:
        checkout: The code that its next process runs, as of `ForkedProcess`.
    """

    def __init__(
        self, directory: Path, settings: Mapping[str, Any], *, namespace: str = "", host_files: Path | None = None
    ) -> None:
        """Write its `agent.toml`; `namespace` and `host_files` are as of `ForkedProcess`."""
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.checkout = REPOSITORY
        self._namespace = namespace
        self._host_files = host_files
        self._process: ForkedProcess | ServerProcess | None = None
        (directory / "agent.toml").write_text(tomlkit.dumps({"data_dir": str(directory), **settings}))
        self._allows_copies = any(server.get("allow_copy") for server in settings.get("servers", ()))
        self._allows_option_file = any(server.get("allow_option_file") for server in settings.get("servers", ()))
        if self._allows_copies or self._allows_option_file:
            install_programs(directory / "bin")

    def __repr__(self) -> str:
        return f"the agent in {self.directory.parent.name}"

    @property
    def log(self) -> str:
        file = self.directory / "output.log"
        return file.read_text() if file.exists() else ""

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.running

    @property
    def process(self) -> psutil.Process:
        assert self._process is not None
        return psutil.Process(self._process.pid)

    def start(self, *interpreter: str) -> None:
        """Start it unless it runs; with an interpreter of its own, it needs the memory of production."""
        if not self.running:
            file, path = str(self.directory / "agent.toml"), f"{self.directory}/bin:{os.defpath}"
            if interpreter:
                variables = (f"{FILE_VARIABLE}={file}", f"PATH={path}", f"PYTHONPATH={self.checkout}")
                command = ("env", *variables, *interpreter, "-m", "services.agent")
                self._process = ServerProcess(command, directory=self.directory)
            else:
                variables_by_name = {FILE_VARIABLE: file, "PATH": path}
                self._process = ForkedProcess(
                    "services.agent",
                    variables_by_name,
                    self.directory,
                    namespace=self._namespace,
                    host_files=self._host_files,
                    checkout=self.checkout,
                )

    async def before_start(self, port: int) -> str:
        """Run what the drop-ins run before a server starts, and return its output."""
        outputs = [await self._run("services.agent.rewind", str(port))]
        if self._allows_copies:
            outputs.append(await self._run("services.agent.swap"))
        if self._allows_option_file:
            outputs.append(await self._run("services.agent.install_options", str(port)))
        return "\n".join(outputs).strip()

    async def before_stop(self, pid: int) -> str:
        """Run what the drop-in runs before a server is stopped, and return its output."""
        return await self._run("services.agent.hand_over", str(pid))

    async def remove_package(self) -> str:
        """Kill it, run what the removal of the package runs, and return the output."""
        self.kill()
        return await self._run("services.agent.install_options", "--remove")

    async def _run(self, module: str, *arguments: str) -> str:
        variables = {FILE_VARIABLE: str(self.directory / "agent.toml"), "PATH": f"{self.directory}/bin:{os.defpath}"}
        with tempfile.TemporaryFile() as output:
            streams = [output.fileno()] * 3
            process = ForkedProcess(
                module,
                variables,
                self.directory,
                arguments=arguments,
                streams=streams,
                namespace=self._namespace,
                host_files=self._host_files,
                checkout=self.checkout,
            )
            await asyncio.to_thread(process.wait, 30)
            return os.pread(output.fileno(), 1 << 16, 0).decode().strip()

    def reboot(self) -> None:
        """Kill it, and let its next start see another boot: namespaces share the boot ID of the machine."""
        self.kill()
        if (state := self.directory / "state.json").exists():
            state.write_text(state.read_text().replace(boot_id(), "earlier"))

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.signal(number)

    def kill(self) -> None:
        if self._process is not None:
            self._process.signal(signal.SIGKILL)
            self._process.wait(30)


def loopback_settings(
    directory: Path, nodes: Sequence[str], ports: Iterable[int], **of_servers: object
) -> dict[str, object]:
    """Return the settings of an agent whose nodes have no TLS."""
    certificate = Authority(directory / "tls").issue("agent")
    return {
        "nodes": list(nodes),
        "allow_plaintext": True,
        "tls": {"ca_file": str(certificate.ca), "key_file": str(certificate.key), "cert_file": str(certificate.cert)},
        "servers": [{"port": port, "rescue_port": 0, **of_servers} for port in ports],
    }


async def reports(suite: Suite) -> list[dict[str, AgentReport]]:
    """Return what each running node shows of agents, by endpoint."""
    responses = [await node.health() for node in suite.running]
    return [
        {key: report for cluster in response.clusters for key, report in cluster.agents.items()}
        for response in responses
    ]


@contextlib.asynccontextmanager
async def agent_of(
    suite: Suite,
    directory: Path,
    *servers: LabInstance,
    interpreter: Sequence[str] = (),
    checkout: Path | str = REPOSITORY,
    **of_servers: object,
) -> AsyncIterator[Agent]:
    """Run an agent for some servers, from the moment when all nodes have its reports."""
    require_capabilities()
    nodes, ports = [str(node.node) for node in suite.nodes], [server.port for server in servers]
    agent = Agent(directory, loopback_settings(directory, nodes, ports, **of_servers))
    agent.checkout = Path(checkout)

    async def is_known() -> bool:
        return all(
            server.endpoint in known and known[server.endpoint].running and not known[server.endpoint].silent
            for known in await reports(suite)
            for server in servers
        )

    try:
        agent.start(*interpreter)
        await eventually(is_known, within=30, retry_on=grpc.aio.AioRpcError, message=lambda: agent.log + suite.logs())
        yield agent
    finally:
        agent.kill()


def copy_settings(data: Path) -> dict[str, Any]:
    """Return the settings with which the agent of a MariaDB server with this data directory allows copies."""
    return {"allow_copy": True, "user": getpass.getuser(), "data_dir": str(data)}


def is_swap_due(data: Path) -> bool:
    """Return whether the agent has scheduled a swap in a data directory, so that a supervisor must start the server."""
    directory = DataDirectory(data)
    return (directory.workspace / "swap.json").exists() and not directory.was_swapped


@contextlib.asynccontextmanager
async def copying_agent(
    suite: Suite, directory: Path, server: LabInstance, may_restart: Callable[[], bool] = lambda: True
) -> AsyncIterator[Agent]:
    """Run an agent that allows copies of a MariaDB server, and start that server again after each order to swap.

    It is yielded when all nodes know that it is ready. For a server that they do not watch, it is yielded at once.
    """
    require_capabilities()
    nodes = [str(node.node) for node in suite.nodes]
    agent = Agent(directory, loopback_settings(directory, nodes, [server.port], **copy_settings(server.data)))

    async def is_ready() -> bool:
        return all(known.get(server.endpoint, AgentReport()).copy.tool_version for known in await reports(suite))

    async def supervise() -> None:
        while True:
            await asyncio.sleep(0.05)
            if not server.running and is_swap_due(server.data) and may_restart():
                await agent.before_start(server.port)
                await server.start()

    supervisor = asyncio.create_task(supervise())
    try:
        agent.start()
        if server.endpoint in await suite.running[0].instances():
            await eventually(is_ready, within=60, retry_on=grpc.aio.AioRpcError, message=lambda: agent.log)
        yield agent
    finally:
        supervisor.cancel()
        agent.kill()
