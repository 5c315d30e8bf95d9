"""Installs servers, nodes, proxies and applications in three sites, through primacy's public interfaces only."""

import asyncio
import contextlib
import copy
import json
import os
import shlex
import shutil
import signal
import socket
import ssl
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from lab import Account, Flavor, parse_topology
from lab.directory import RunDirectory, sweep
from lab.distribution import find_distribution
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.agent import Agent, copy_settings, require_capabilities
from lab.nodes.command_line import Done, primacy
from lab.rebuild_hook import DatabaseHost, rebuild_hook
from lab.sites.application import LOCAL_PROXY, Application, Ledger, Proxy
from lab.sites.disk import Disk
from lab.sites.network import SITES, VIRTUAL_IPS, Host, Network, address
from lab.sites.node import CLUSTER, SERVICE_USER, Api, Node, NodeUnavailable, node_address, node_environment
from lab.sites.programs import run
from lab.sites.server import ASYNCHRONOUS, PORT, SQL_ERRORS, Layout, OptionFile, Server
from lab.template import find_template
from lab.topology import InstanceSpec
from services.ctl.certificates import Authority
from services.shared.runtime.security.certificates import AGENT

_SERVER_IDS: Final = range(11, 20)
"""Also the last part of their addresses."""
_WORKSTATION: Final = "10.9.0.1"
START_S: Final = 90.0


def require_privileges() -> None:
    """Raise `MissingPrerequisite` unless this process may create namespaces and disks."""
    try:
        Host(_WORKSTATION).close()
    except OSError as error:
        raise MissingPrerequisite("sites need root with the right to create network namespaces") from error
    if not os.access("/dev/loop-control", os.W_OK):
        raise MissingPrerequisite("sites need loop devices")


def run_directory(cleanup: contextlib.AsyncExitStack) -> Path:
    """Return a new directory that the nodes may enter; raise `MissingPrerequisite` without the privileges for sites."""
    require_privileges()
    parent = Path(tempfile.gettempdir())
    sweep(parent)
    directory = RunDirectory(parent)
    cleanup.callback(directory.remove)
    os.chown(directory.path, -1, SERVICE_USER)
    directory.path.chmod(0o710)
    return directory.path


@contextlib.asynccontextmanager
async def deploy(layout: Layout, *, applications: bool = True) -> AsyncIterator[Sites]:
    """Yield sites whose nodes monitor the cluster and whose applications write; remove everything afterwards.

    Args:
        applications: False = the sites have neither applications nor proxies.
    """
    async with contextlib.AsyncExitStack() as cleanup:
        sites = Sites(layout, run_directory(cleanup), cleanup)
        await sites.install()
        if applications:
            await sites.start_applications()
        yield sites


class Sites:
    """One cluster in three sites, and the workstation of an operator outside them.

    Attributes:
        accounts: Those whose passwords the nodes have in files, by user, with their current passwords.
        down: Nodes and servers that a fault has made unavailable. The workstation does not call such nodes.
        direct: An application in the first site that bypasses HAProxy, as one with a stale DNS entry does.
    """

    direct: Application

    def __init__(self, layout: Layout, directory: Path, cleanup: contextlib.AsyncExitStack) -> None:
        self.layout = layout
        self.directory = directory
        self._distribution = find_distribution(layout.flavor)
        self._template = find_template(self._distribution)
        self.credentials = self._template.credentials
        self.network = cleanup.enter_context(contextlib.closing(Network()))
        self.ledger = Ledger()
        self.servers: list[Server] = []
        self.nodes: list[Node] = []
        self.proxies: list[Proxy] = []
        self.accounts: dict[str, Account] = {}
        self.down: set[Node | Server] = set()
        self._etc = directory / "etc"
        self._cleanup = cleanup
        self._server_ids = iter(_SERVER_IDS)
        self._workstation = self._add_workstation()
        self._credential_variables = {
            "PRIMACY_CTL_TLS_CERT_FILE": f"{self._etc}/ann.pem",
            "PRIMACY_CTL_TLS_KEY_FILE": f"{self._etc}/ann.key",
            "PRIMACY_CTL_TLS_CA_FILE": f"{self._etc}/ca.pem",
        }
        # Applications are closed after the servers and proxies, whose end interrupts commits that wait.
        self._applications = cleanup.enter_context(contextlib.ExitStack())

    async def install(self) -> None:
        await self._create_secrets()
        primary = await self._start_cluster()
        self._start_nodes(primary, await self._serve_rebuild_hook())
        await self._set_fleet_policy()
        await self._open_primary(primary)
        await eventually(self.is_monitored, within=START_S, retry_on=NodeUnavailable, message=self._log_tails)
        await self.require(f"cluster name set {primary} {CLUSTER}")

    @property
    def _shows_starts(self) -> bool:
        """Whether only primacy sets `read_only`. After a `SET`, MariaDB hides the start that a failover relies on."""
        layout = self.layout
        starts_read_only = layout.flavor is Flavor.MARIADB and layout.option_file is OptionFile.ALL_READ_ONLY
        # primacy makes no server writable that has a source.
        return starts_read_only and not layout.co_primary and ASYNCHRONOUS not in layout.fleet_policy

    async def _open_primary(self, primary: Server) -> None:
        if self._shows_starts:
            await self.require(f"server read-only {primary.endpoint} off --reason installation")

    async def _set_fleet_policy(self) -> None:
        """Store the policy before the cluster is published, so that the default durability changes no server."""
        if self.layout.fleet_policy:
            await self.require(f"policy set fleet {self.layout.fleet_policy} --reason installation")

    async def start_applications(self, sites: Collection[str] = SITES) -> None:
        hosts = {site: self._add_host(site, 2, f"app-{site}") for site in sites}
        for proxy in await self._set_up_proxies(hosts):
            self.proxies.append(proxy)
            self._cleanup.callback(proxy.kill)
            if self.layout.virtual_ips:
                self.network.add_to_lan(proxy.host)
            proxy.start()
        for proxy in self.proxies:
            self._start_application(proxy.host, LOCAL_PROXY)
        await eventually(lambda: self.ledger.writes, within=START_S, message=self._log_tails)
        self.direct = self._start_application(self.proxies[0].host, self.servers[0].host.address)

    async def command(self, line: str, *, within_s: float = 30) -> Done:
        """Run `primacy LINE` on the workstation, as an administrator."""
        nodes = ",".join(node.address for node in self.nodes if node not in self.down)
        return await primacy(
            *shlex.split(line),
            environment={"PRIMACY_NODES": nodes, **self._credential_variables} if self.nodes else {},
            namespace=self._workstation.namespace,
            host_files=self._workstation.etc,
            within_s=within_s,
        )

    async def require(self, line: str) -> str:
        """Repeat a command until it succeeds, for example after an election; return its output."""

        async def attempt() -> Done:
            result = await self.command(line, within_s=START_S)
            assert result.code == 0, result.err or result.out
            return result

        return (await eventually(attempt, within=START_S, message=f"primacy {line}")).out

    async def call[T](self, method: Callable[[Api], Awaitable[T]]) -> T:
        """Return the response of any node, or raise `NodeUnavailable`."""
        errors = []
        for node in self.nodes:
            try:
                if node not in self.down:
                    return await method(node.api)
            except NodeUnavailable as error:
                errors.append(str(error))
        raise NodeUnavailable("; ".join(errors))

    async def primary(self) -> Server:
        """Return the published primary."""
        endpoint = await eventually(lambda: self.call(Api.primary), within=30, retry_on=NodeUnavailable)
        return self.server(endpoint)

    def server(self, endpoint: str) -> Server:
        return {server.endpoint: server for server in self.servers}[endpoint]

    @property
    def monitoring_nodes(self) -> list[Node]:
        """The nodes that are meant to reach the servers."""
        return self.nodes

    async def is_monitored(self) -> bool:
        """Return whether the nodes reach all servers and publish the same primary."""
        for node in self.monitoring_nodes:
            if not await node.api.monitored() >= {server.endpoint for server in self.servers}:
                return False
        primaries = {await node.api.primary() for node in self.nodes}
        return len(primaries) == 1 and all(primaries)

    async def add_server(self, spec: InstanceSpec) -> Server:
        """Start an empty, read-only server without replication."""
        server_id = next(self._server_ids)
        host = self._add_host(spec.data_center, server_id, f"db-{spec.name}")
        disk = Disk(self.directory / (host.name or host.address) / "disk")
        self._cleanup.callback(disk.close)
        run("cp", "--archive", self._template.data, disk.path / "data")
        root, certificates = self.credentials.root, self._etc / "mysql"
        agent = self._agent_on(host, disk)
        server = Server(spec, self.layout, self._distribution, server_id, host, disk, root, certificates, agent)
        server.is_known_by_name = self._is_known_by_name()
        self.servers.append(server)
        self._cleanup.push_async_callback(server.kill)
        self._cleanup.callback(server.agent.kill)
        await server.start()
        if self.layout.privileged_clients:
            grant = f"GRANT ALL ON *.* TO {self.credentials.app.user}"
            await server.change_locally(grant)
        await self._prepare_accounts(server)
        if not self._shows_starts:
            await server.set_read_only()
        return server

    async def add_neighbor(self, server: Server) -> Server:
        """Start an empty server at the next port of a server's host; it is not among `servers`.

        Both get one agent, which must not have run yet.
        """
        disk = Disk(server.disk.path.parent / "neighbor" / "disk")
        self._cleanup.callback(disk.close)
        run("cp", "--archive", self._template.data, disk.path / "data")
        server.agent = self._agent_on(server.host, server.disk, {"port": PORT + 1})
        self._cleanup.callback(server.agent.kill)
        neighbor = copy.replace(
            server, server_id=next(self._server_ids), disk=disk, port=PORT + 1, _process=None, _supervisor=None
        )
        self._cleanup.push_async_callback(neighbor.kill)
        await neighbor.start()
        await self._prepare_accounts(neighbor)
        return neighbor

    async def _prepare_accounts(self, server: Server) -> None:
        """Change the accounts of a new server. Here, it keeps those of the lab."""

    def _add_workstation(self) -> Host:
        return self.network.add_host(_WORKSTATION)

    def _add_host(self, site: str, number: int, name: str) -> Host:
        """Return a new host; only a `World` uses its name."""
        return self.network.add_host(address(site, number))

    def _is_known_by_name(self) -> bool:
        return False

    def _source_host(self, source: Server) -> str:
        """Return the name or address that the first channels have for a source."""
        return source.host.address

    def _agent_on(self, host: Host, disk: Disk, *neighbors: Mapping[str, object]) -> Agent:
        copies = copy_settings(disk.path / "data") if self.layout.agents_copy else {}
        name = f"{self._etc}/agent-{host.address}"
        settings = {
            "nodes": [node_address(site) for site in self.layout.node_sites],
            "tls": {"ca_file": f"{self._etc}/ca.pem", "key_file": f"{name}.key", "cert_file": f"{name}.pem"},
            "servers": [
                {"port": PORT, "virtual_ips": VIRTUAL_IPS if self.layout.virtual_ips else (), **copies},
                *neighbors,
            ],
        }
        if self.layout.virtual_ips:
            self.network.add_to_lan(host)
        return Agent(disk.path.with_name("agent"), settings, namespace=host.namespace, host_files=host.etc)

    async def run_agents(self, servers: Collection[Server]) -> None:
        """Run the agents of exactly these servers, and wait until all nodes have their reports."""
        for server in self.servers:
            if server not in servers:
                server.agent.kill()
            elif not server.agent.running:
                require_capabilities()
                await self._admit_agent(server)
                server.agent.start()

        async def are_known() -> bool:
            for node in self.monitoring_nodes:
                reports = await node.api.agents()
                if not all(key in reports and not reports[key].silent for key in map(str, servers)):
                    return False
            return True

        if servers:
            await eventually(
                are_known,
                within=START_S,
                retry_on=NodeUnavailable,
                message=lambda: "".join(server.agent.log for server in servers),
            )

    async def _admit_agent(self, server: Server) -> None:
        if not (self._etc / f"agent-{server.host.address}.pem").exists():
            hosts, valid_for = [server.host.address], timedelta(days=1)
            Authority(self._etc).issue(f"agent-{server.host.address}", hosts, valid_for, AGENT)

    async def clone(self, server: Server, donor: Server) -> None:
        """Restore a server from a dump of a donor, and make it the donor's replica."""

        async def attempt() -> bool:
            await server.restore_dump(donor, tuple(self.accounts.values()))
            await server.replicate_from(donor, self.accounts[self.credentials.replication.user])
            return True

        # A fence may end the session.
        await eventually(attempt, within=30, retry_on=SQL_ERRORS, message=f"restoring {server} from {donor}")
        server.disk.sync()

    def store_password(self, account: Account) -> None:
        """Write the password of an account to its file on the nodes."""
        self.accounts[account.user] = account
        file = self._etc / account.user
        file.touch(mode=0o600)
        file.write_text(account.password)

    def copy_logs(self, name: str) -> Path:
        """Copy the logs of all servers and nodes to a new temporary directory, and return it."""
        target = Path(tempfile.mkdtemp(prefix=f"primacy-{name}-"))
        for log in (*self.directory.glob("*/*.log"), *self.directory.glob("*/*/output.log")):
            shutil.copy(log, target / "-".join(log.relative_to(self.directory).parts))
        return target

    async def _set_up_proxies(self, hosts: Mapping[str, Host]) -> list[Proxy]:
        tls = shlex.join(["--certificate", f"{self._etc}/haproxy.crt", "--ca-file", f"{self._etc}/ca.pem"])
        # The state file is relative to the directory of each proxy.
        configuration = await self.require(f"router haproxy {CLUSTER} {tls} --state-file routes --user=")
        (self._etc / "haproxy.cfg").write_text(configuration)
        (self._etc / "primacy.lua").write_text(await self.require("router haproxy-script"))
        return [
            Proxy(host, self.directory / f"haproxy-{site}", self._etc / "haproxy.cfg") for site, host in hosts.items()
        ]

    async def _create_secrets(self) -> None:
        etc, credentials = self._etc, self.credentials
        nodes = (f"sign-node {site} --host {node_address(site)}" for site in self.layout.node_sites)
        servers = " ".join(f"--host {address(site, number)}" for site in SITES for number in _SERVER_IDS)
        authorities = {
            etc: (*nodes, "sign-user ann --role admin", "sign-user haproxy --role viewer"),
            etc / "mysql": (f"sign-node mysql {servers}",),
        }
        for directory, certificates in authorities.items():
            for line in ("create", *certificates):
                await self.require(f"access authority {line} --directory {shlex.quote(str(directory))}")
        (etc / "haproxy.crt").write_text((etc / "haproxy.pem").read_text() + (etc / "haproxy.key").read_text())
        for account in (credentials.reader, credentials.management, credentials.replication):
            self.store_password(account)
        run("chown", "--recursive", f"0:{SERVICE_USER}", etc)
        run("chmod", "--recursive", "u=rwX,g=rX,o=", etc)

    async def _start_cluster(self) -> Server:
        async with asyncio.TaskGroup() as starts:
            for spec in parse_topology(self.layout.topology):
                starts.create_task(self.add_server(spec))
        primary, by_name = self.servers[0], {server.spec.name: server for server in self.servers}
        if not self._shows_starts:
            await primary.promote()
        for server in self.servers:
            if source := by_name.get(server.spec.source or self.layout.co_primary):
                await server.replicate_from(source, self.credentials.replication, through=self._source_host(source))
            server.disk.sync()
        return primary

    async def _serve_rebuild_hook(self) -> dict[str, object]:
        """Serve the hook for MariaDB on the workstation; return the table `hooks` with which nodes call it."""
        if self.layout.flavor is not Flavor.MARIADB or self.layout.agents_copy:
            return {}

        def host_at(endpoint: str) -> DatabaseHost:
            server = self.server(endpoint)
            return DatabaseHost(
                server.disk.path / "data", server.root, server.kill, partial(server.start, "--read-only")
            )

        with self._workstation.entered():
            listener = socket.create_server((self._workstation.address, 0), family=self._workstation.family)
        return dict(json.loads(await self._cleanup.enter_async_context(rebuild_hook(listener, host_at))))

    def _start_nodes(self, seed: Server, hooks: Mapping[str, object]) -> None:
        settings = {"PRIMACY_RECOVERY_HOOKS": json.dumps(hooks)} if hooks else {}
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self._etc / "ca.pem")
        tls.load_cert_chain(self._etc / "ann.pem", self._etc / "ann.key")
        sites = self.layout.node_sites
        for site in sites:
            environment = node_environment(site, self._etc, self.credentials, seed.endpoint, sites) | settings
            host = self.network.add_host(node_address(site))
            node = Node(site, host, self.directory / site, environment, Api(self._workstation, host, tls))
            self.nodes.append(node)
            self._cleanup.callback(node.signal, signal.SIGKILL)
            self._cleanup.callback(node.api.close)
            node.start()

    def _start_application(self, host: Host, target: str) -> Application:
        application = Application(host, target, self.credentials.app, self.ledger)
        self._applications.callback(application.close)
        return application

    def _log_tails(self) -> str:
        logs = self.directory.glob(f"*{SITES[0]}/**/output.log")
        return "".join(f"\n--- {log}\n{log.read_text()[-800:]}" for log in logs)
