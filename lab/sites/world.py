"""The installed world: hosts as users have them, on which primacy is set up by its documented commands alone.

Each host has its own address, name and `/etc/hosts`, in which its own name is 127.0.1.1, as on Debian. A name server
knows all hosts. The servers are named `db-p`, `db-r1` and so on, and listen on port 3306 of every address. They have no
`report_host`, look up the names of their clients, and load semi-sync plugins only if the layout uses them. primacy gets
there by `init`, `join`, `router join`, `agent join`, and the account script of `init`.

    layout = Layout("example", "p@dc1 -> r1@dc2", Flavor.MARIADB, node_sites=("dc1",))  # One node costs less.
    async with install_world(layout, Environment(channels=Naming.ALIAS)) as world:
        primary, replica = world.servers
        await world.require(f"policy set {CLUSTER} --durability strict --reason test")
        with world.name_server.hanging():
            await primary.kill()
            await eventually(lambda: world.server(world.ledger.writes[-1].server) is replica, within=60)
        world.point_alias(replica)
        world.renumber(primary.host)
        await primary.start()

A `World` has all methods of `Sites`. `world.copy_logs("example")` keeps the logs.
"""

import contextlib
import enum
import json
import shlex
import signal
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import tomlkit

from lab import Flavor
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.nodes.certificates import Authority
from lab.nodes.command_line import Done, primacy
from lab.sites.application import Proxy
from lab.sites.deployment import START_S, Sites, run_directory
from lab.sites.name_server import DOMAIN, NameServer
from lab.sites.network import Host, address, ipv6_address
from lab.sites.node import CLUSTER, SERVICE_USER, Api, Node, NodeUnavailable
from lab.sites.programs import run
from lab.sites.server import PORT, Layout, Server
from lab.topology import InstanceSpec
from services.agent.settings import FILE_VARIABLE
from services.shared.runtime.config.values import CONFIG_VARIABLE

ALIAS: Final = f"{CLUSTER}-primary"


class Naming(enum.Enum):
    """How a host is referred to. `World.point_alias` moves the alias and the virtual IP, which only channels use."""

    NAME = enum.auto()
    ADDRESS = enum.auto()
    ALIAS = enum.auto()
    VIRTUAL_IP = enum.auto()


@dataclass(frozen=True, slots=True)
class Environment:
    """How the hosts of a user differ. Server settings and the topology belong to the `Layout`.

    Attributes:
        seeds: How `init` and all later commands name the servers.
        channels: How the replicas of the primary name it.
        named_nodes: Nodes get their host name as `--address`. Otherwise `init` and `join` choose the address.
        ipv6: The hosts have only IPv6 addresses.
        shared_hosts: The node of a site runs on the host of the first server there.
        shared_disks: With `shared_hosts`, such a node also has its data on the disk of that server.
        witness: The last node cannot reach the servers, and never leads.
        default_accounts: `init` gets neither `--account-host` nor the lab's replication account, which admits any host.
    """

    seeds: Naming = Naming.NAME
    channels: Naming = Naming.NAME
    named_nodes: bool = False
    ipv6: bool = False
    shared_hosts: bool = False
    witness: bool = False
    shared_disks: bool = False
    default_accounts: bool = False


@contextlib.asynccontextmanager
async def install_world(
    layout: Layout, environment: Environment | None = None, *, applications: bool = True
) -> AsyncIterator[World]:
    """Yield a world whose nodes monitor the cluster; remove everything afterwards.

    Args:
        applications: False = the world has neither applications nor proxies.
    """
    async with contextlib.AsyncExitStack() as cleanup:
        world = World(layout, environment or Environment(), run_directory(cleanup), cleanup)
        try:
            await world.install()
            if applications:
                await world.start_applications()
        except Exception as error:
            error.add_note(f"logs: {world.copy_logs(layout.name)}")
            raise
        yield world


class World(Sites):
    """Sites with named hosts, and primacy as `docs/how-to/install.md` installs it.

    No host has systemd. So each command gets the directories of its host as options, and the lab starts the services.
    """

    def __init__(
        self, layout: Layout, environment: Environment, directory: Path, cleanup: contextlib.AsyncExitStack
    ) -> None:
        self.environment = environment
        super().__init__(layout, directory, cleanup)
        self._virtual_ip = self._address("dc9", 100)
        self._virtual_ip_outage = cleanup.enter_context(contextlib.ExitStack())
        self._spare_address = self._address("dc8", 1)
        self._joined_agents: set[Server] = set()

    async def install(self) -> None:
        Authority(self._etc / "mysql").issue("mysql", valid_for=timedelta(days=365))  # An earlier expiry is a warning.
        self.accounts[self.credentials.replication.user] = self.credentials.replication
        primary = await self._start_cluster()
        await self._init(await self._serve_rebuild_hook())
        await self._set_fleet_policy()
        await primary.sql(*self.account_statements())
        for site in self.layout.node_sites[1:]:
            await self._join(site)
        await self._open_primary(primary)
        await eventually(self.is_monitored, within=START_S, retry_on=NodeUnavailable, message=self._log_tails)
        await self.require(f"cluster name set {primary} {CLUSTER}")

    async def add_cluster(self, spec: InstanceSpec) -> Server:
        """Start the primary of another cluster, with primacy's accounts. It is not among `servers`, nor discovered."""
        server = await self.add_server(spec)
        self.servers.remove(server)
        await server.promote()
        await server.sql("SET SESSION sql_log_bin = 0", *self.account_statements())
        return server

    def account_statements(self) -> list[str]:
        """Return the statements of the script that `init` has written."""
        return statements_of((self._config_file(self.nodes[0].site).parent / "accounts.sql").read_text())

    @property
    def witness(self) -> Node | None:
        return self.nodes[-1] if self.environment.witness else None

    @property
    def monitoring_nodes(self) -> list[Node]:
        return [node for node in self.nodes if node is not self.witness]

    def server(self, endpoint: str) -> Server:
        """Return the server that has this name, address, alias or virtual IP now."""
        host = endpoint.rpartition(":")[0].strip("[]").removesuffix(f".{DOMAIN}")
        if host in (ALIAS, self._virtual_ip):
            host = self.name_server.hosts[ALIAS].name
        return {key: server for server in self.servers for key in (server.host.name, server.host.address)}[host]

    def point_alias(self, server: Server) -> None:
        """Move the alias and the virtual IP to a server, as a user's own script does after a promotion."""
        self.name_server.hosts[ALIAS] = server.host
        if self.environment.channels is Naming.VIRTUAL_IP:
            self.network.move_virtual_ip(self._virtual_ip, server.host)
            self._virtual_ip_outage.close()

    def renumber(self, host: Host) -> None:
        """Give a host the address that the last renumbered host has left, and update DNS."""
        new_address, self._spare_address = self._spare_address, host.address
        self.network.renumber(host, new_address)

    @contextlib.contextmanager
    def silenced(self, host: Host) -> Iterator[None]:
        """Drop all packets of a host, including those of the virtual IP while it is there."""
        with self.network.cut_off(host.address), self._virtual_ip_outage:
            if self.environment.channels is Naming.VIRTUAL_IP and self.name_server.hosts[ALIAS] is host:
                self._virtual_ip_outage.enter_context(self.network.cut_off(self._virtual_ip))
            yield

    async def command_on(self, node: Node, line: str) -> Done:
        """Run `primacy LINE` on the host of a node, with the configuration of that node."""
        return await self._run(node.host, line, {CONFIG_VARIABLE: str(self._config_file(node.site))}, SERVICE_USER)

    async def invite(self, options: str = "") -> str:
        """Return the `HOST --token TOKEN` of a new invitation from the first node."""
        invitation = _json(await self.command_on(self.nodes[0], f"access invite {options} --output json"))
        return f"{shlex.quote(invitation['address'])} --token {invitation['token']}"

    async def _init(self, hooks: Mapping[str, object]) -> None:
        site = self.layout.node_sites[0]
        settings: dict[str, Any] = {
            "consensus": {"profile": "wan", "allow_volatile_store": True},  # The directory may be on tmpfs.
            **({"hooks": hooks} if hooks else {}),
        }
        etc = self._config_file(site).parent
        etc.mkdir(parents=True)
        if self.layout.flavor is Flavor.MARIADB and not self.environment.default_accounts:
            account = self.credentials.replication
            password_file = account.password_file(etc).name
            settings["mysql"] = {"replication_user": account.user, "replication_password_file": password_file}
        self._config_file(site).write_text(tomlkit.dumps(settings))
        seeds, pattern = ",".join(map(str, self.servers)), "fd00:%" if self.environment.ipv6 else "10.%"
        hosts = "" if self.environment.default_accounts else f" --account-host {pattern}"
        await self._set_up_node(site, f"init --seed {seeds}{hosts}")
        invitation = await self.invite("--user ann --role admin")
        login = await self._run(self._workstation, f"access login {invitation} -d {self._etc}/ann --output json")
        variables = _json(login)["variables"]
        self._credential_variables = {name: value for name, value in variables.items() if name != "PRIMACY_NODES"}
        self._tls.load_verify_locations(variables["PRIMACY_CTL_TLS_CA_FILE"])
        self._tls.load_cert_chain(variables["PRIMACY_CTL_TLS_CERT_FILE"], variables["PRIMACY_CTL_TLS_KEY_FILE"])

    async def _join(self, site: str) -> None:
        self._config_file(site).parent.mkdir(parents=True)
        is_witness = self.environment.witness and site == self.layout.node_sites[-1]
        await self._set_up_node(site, f"join {await self.invite()}{' --preference 0' if is_witness else ''}")

    async def _set_up_node(self, site: str, line: str) -> None:
        """Run `init` or `join`, start the services, and repeat the command, which then waits for them."""
        shared = [server.host for server in self.servers if server.site == site and self.environment.shared_hosts]
        host = shared[0] if shared else self._add_host(site, 1, f"node-{site}")
        if self.environment.witness and site == self.layout.node_sites[-1]:
            self._cleanup.enter_context(self.network.blocked(host.address, PORT))
        data, variables = self.directory / site / "data", {CONFIG_VARIABLE: str(self._config_file(site))}
        if shared and self.environment.shared_disks:
            data = next(server for server in self.servers if server.host is host).disk.path / "primacy"
        data.mkdir(mode=0o700)
        run("chown", "--recursive", f"{SERVICE_USER}:{SERVICE_USER}", self.directory / site, data)
        node = Node(site, host, self.directory / site, variables, Api(self._workstation, host, self._tls))
        self._cleanup.callback(node.signal, signal.SIGKILL)
        self._cleanup.callback(node.api.close)
        line += f" --site {site} --name {site} --data-dir {data} --output json"
        if self.environment.named_nodes:
            line += f" --address {host.name}.{DOMAIN}"
        node.address = _json(await self.command_on(node, line))["address"]
        node.start()
        self.nodes.append(node)

        async def is_serving() -> bool:
            return bool(_json(await self.command_on(node, line))["serving"])

        await eventually(is_serving, within=START_S, message=self._log_tails)

    async def _set_up_proxies(self, hosts: Mapping[str, Host]) -> list[Proxy]:
        proxies = []
        for site, host in hosts.items():
            directory = self.directory / f"haproxy-{site}"
            proxies.append(Proxy(host, directory, directory / "haproxy.cfg"))
            options = f"--directory {directory} --state-file routes --user= --output json"
            _json(
                await self._run(host, f"router join {await self.invite(f'--router {host.name}')} {CLUSTER} {options}")
            )
        return proxies

    async def _admit_agent(self, server: Server) -> None:
        if server not in self._joined_agents:
            invitation = await self.invite(f"--agent {server.known_as}")
            line = f"agent join {invitation} --data-dir {server.agent.directory} --output json"
            line += " --no-allow-option-file"  # Only systemd would install it.
            _json(await self._run(server.host, line, {FILE_VARIABLE: str(server.agent.directory / "agent.toml")}))
            self._joined_agents.add(server)

    async def _prepare_accounts(self, server: Server) -> None:
        drop = f"DROP USER {self.credentials.reader.user}, {self.credentials.management.user}"
        await server.change_locally(drop)

    def _source_host(self, source: Server) -> str:
        naming = self.environment.channels
        if naming in (Naming.ALIAS, Naming.VIRTUAL_IP) and source is self.servers[0]:
            self.point_alias(source)
            return ALIAS if naming is Naming.ALIAS else self._virtual_ip
        return source.host.address if naming in (Naming.ADDRESS, Naming.VIRTUAL_IP) else source.host.name

    def _is_known_by_name(self) -> bool:
        return self.environment.seeds is Naming.NAME

    def _add_workstation(self) -> Host:
        host = self.network.add_host(self._address("dc9", 53))
        self.name_server = self._cleanup.enter_context(contextlib.closing(NameServer(host)))
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False  # This process cannot resolve the names of nodes.
        return self._add_host("dc9", 1, "workstation")

    def _add_host(self, site: str, number: int, name: str) -> Host:
        host = self.network.add_host(self._address(site, number))
        self.name_server.register(host, name, self.directory / name / "etc")
        return host

    def _address(self, site: str, number: int) -> str:
        return (ipv6_address if self.environment.ipv6 else address)(site, number)

    def _config_file(self, site: str) -> Path:
        return self.directory / site / "etc/primacy.toml"

    async def _run(
        self, host: Host, line: str, variables: Mapping[str, str] | None = None, user: int | None = None
    ) -> Done:
        return await primacy(
            *shlex.split(line),
            environment=variables or {},
            namespace=host.namespace,
            host_files=host.etc,
            user=user,
            within_s=2 * START_S,
        )


def _json(result: Done) -> Any:
    assert result.code == 0, result.err or result.out
    return json.loads(result.out)
