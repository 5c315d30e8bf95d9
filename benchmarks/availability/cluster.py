"""The cluster under test: its installation, and what activities and faults can do with it."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from primacy.recovery.v1.recovery_pb2 import Loss

from benchmarks.availability.environments import DEPLOYMENTS, NETWORKS, Deployment, Network, hardened_options
from lab import Flavor
from lab.dump import find_client
from lab.sites import (
    CLUSTER,
    SITES,
    SQL_ERRORS,
    Environment,
    Layout,
    Naming,
    OptionFile,
    Server,
    World,
    install_world,
)
from lab.sites.application import LOCAL_PROXY
from lab.sites.deployment import run_directory
from lab.sites.node import Api, Node, NodeUnavailable

CONNECTION_COUNT: Final = 2
"""The persistent connections of the application."""
DEGRADE_AFTER_S: Final = 2.5
NODE_COUNT: Final = int(os.environ.get("NODES") or 3)

_TOPOLOGIES: Final = {2: "p@dc1 -> r1@dc2", 3: "p@dc1 -> r1@dc2 r2@dc3"}
_ORDERS: Final = (
    "CREATE TABLE app.orders (id INT AUTO_INCREMENT PRIMARY KEY, revision INT NOT NULL DEFAULT 0, note TEXT)",
    "INSERT INTO app.orders (note) VALUES (REPEAT('x', 1000))",
    *["INSERT INTO app.orders (note) SELECT note FROM app.orders"] * 11,
)
"""2 MB, which is more than a pipe takes."""
_PROGRAM_TIMEOUT_S: Final = 30
_HEAL_S: Final = 75
"""Longer than the minute in which primacy repeats its slowest checks."""


class ActivityFailed(Exception):
    """A command or a program of the DBA has failed."""


@dataclass(frozen=True, slots=True)
class Setup:
    """What is installed. Cells with the same set-up use one cluster, one after the other."""

    flavor: Flavor
    server_count: int
    durability: str
    network_name: str
    deployment_name: str

    @property
    def values(self) -> tuple[str, ...]:
        return self.flavor.value, str(self.server_count), self.durability, self.network_name, self.deployment_name

    @property
    def network(self) -> Network:
        return NETWORKS[self.network_name]

    @property
    def deployment(self) -> Deployment:
        return DEPLOYMENTS[self.deployment_name]

    @property
    def is_supported(self) -> bool:
        return not (
            self.deployment_name in self.network.excluded_deployments
            or (self.deployment.topology and self.is_pair)
            or not (self.is_strict or (self.deployment.has_semi_sync_cells and self.network.has_semi_sync_cells))
        )

    @property
    def hosts(self) -> Environment:
        """The hosts of the environment. Where strict durability meets hanging DNS, channels follow the preflight."""
        deployment = self.deployment
        hosts = replace(self.network.hosts, shared_hosts=deployment.has_shared_hosts, witness=deployment.has_witness)
        return replace(hosts, channels=Naming.ADDRESS) if self.network.dns_hangs and self.is_strict else hosts

    @property
    def node_count(self) -> int:
        return len(SITES) if self.deployment.has_shared_hosts or self.deployment.has_witness else NODE_COUNT

    @property
    def ends_with_promotion(self) -> bool:
        """Whether a promotion changes the channels that this set-up is about, so the next cell needs a new cluster."""
        has_floating_source = self.hosts.channels in (Naming.ALIAS, Naming.VIRTUAL_IP)
        return has_floating_source or bool(self.deployment.topology) or self.deployment.has_co_primaries

    @property
    def is_strict(self) -> bool:
        return self.durability == "default"

    @property
    def is_pair(self) -> bool:
        return self.server_count == 2

    @property
    def has_agents(self) -> bool:
        """Whether agents rewind and copy the servers. Other MariaDB servers have the rebuild hook instead.

        Agents cannot read an encrypted binary log.
        """
        return self.is_pair and self.flavor is Flavor.MARIADB and not self.deployment.is_hardened

    @property
    def policy(self) -> str:
        """The options of `primacy policy set` with which the cluster should need no operator; empty = no policy."""
        options = [] if self.is_strict else ["--durability semi-sync --rebuild-automatically"]
        return " ".join([*options, *(["--mode act"] if self.deployment.fleet_advises else [])])

    @property
    def policy_command(self) -> str:
        """The command that brings back the policy of the set-up, after the cluster has had another one."""
        change = f"set {CLUSTER} --replace {self.policy}" if self.policy else f"delete {CLUSTER}"
        return f"policy {change} --reason benchmark"

    @property
    def layout(self) -> Layout:
        deployment = self.deployment
        topology = deployment.topology or _TOPOLOGIES[self.server_count]
        return Layout(
            "availability",
            f"{topology} {deployment.bystander}@dc3" if deployment.bystander else topology,
            self.flavor,
            option_file=OptionFile.ALL_READ_ONLY,
            stock_channels=True,
            co_primary=deployment.replica if deployment.has_co_primaries else "",
            partner_domain=2,  # The preflight asks for it.
            fleet_policy="--mode advise" if deployment.fleet_advises else self.policy,
            agents_copy=self.has_agents,
            node_sites=SITES[: self.node_count],
            options=(*self.server_options, *self.network.server_options, *deployment.server_options),
        )

    @property
    def server_options(self) -> tuple[str, ...]:
        """What `primacy preflight` and `primacy policy set` ask for, besides starting read-only."""
        if self.flavor is Flavor.MYSQL:
            return ("--relay-log-recovery=ON",)
        return (
            "--gtid-strict-mode=ON",
            "--slave-net-timeout=9",
            "--rpl-semi-sync-slave-enabled=ON",
            "--rpl-semi-sync-master-wait-point=AFTER_SYNC",
            *(["--rpl-semi-sync-master-timeout=315360000000"] if self.is_strict else []),
        )


@dataclass(slots=True)
class Cluster:
    """The cluster during one cell.

    Attributes:
        primary: The server that the DBA has last made or found the primary; faults hit it.
        replica: The replica on which the activity takes place.
    """

    sites: World
    setup: Setup
    primary: Server
    replica: Server
    _programs: dict[Server, asyncio.subprocess.Process] = field(default_factory=dict)

    async def command(self, line: str) -> None:
        """Run `primacy LINE` once; raise `ActivityFailed` unless it succeeds."""
        result = await self.sites.command(line, within_s=120)
        if result.code:
            raise ActivityFailed(f"primacy {line}: {result.err or result.out}")

    @contextlib.asynccontextmanager
    async def program(self, server: Server, client: str, options: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run a client program on the host of a server, until the end of the block at the latest."""
        program = await asyncio.to_thread(find_client, self.setup.flavor, client)
        process = self._programs[server] = await asyncio.create_subprocess_exec(
            *("nsenter", f"--net={server.host.namespace}", *program, "--no-defaults"),
            *(f"--host={server.host.address}", f"--user={server.root.user}", *options.split()),
            env={"PATH": os.defpath, "MYSQL_PWD": server.root.password},
            cwd=self.sites.directory,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            yield process
        finally:
            await self.kill_program(server)

    async def kill_program(self, server: Server) -> None:
        """End the client program on the host of a server, if there is one."""
        if process := self._programs.pop(server, None):
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    @contextlib.asynccontextmanager
    async def slow_backup(self, server: Server, client: str, options: str) -> AsyncIterator[None]:
        """Make a backup last as long as the block, by reading the rest of its output only afterwards."""
        wait_timeout_s = (await server.sql("SELECT @@GLOBAL.wait_timeout AS value"))[0]["value"]
        # Unlike that of a real backup, its session is idle meanwhile, so a short `wait_timeout` would end it.
        await server.sql("SET GLOBAL wait_timeout = 3600")
        async with self.program(server, client, options) as process:
            assert process.stdout is not None
            try:
                await asyncio.wait_for(process.stdout.readexactly(100_000), _PROGRAM_TIMEOUT_S)
            except asyncio.IncompleteReadError:
                raise ActivityFailed((await process.communicate())[1].decode()) from None
            await server.sql(f"SET GLOBAL wait_timeout = {wait_timeout_s}")
            yield
            with contextlib.suppress(TimeoutError):  # Its server may have crashed.
                await asyncio.wait_for(process.communicate(), _PROGRAM_TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def rebooting(self, server: Server) -> AsyncIterator[None]:
        """Shut a server down normally, and keep its host silent until the end of the block."""
        server.signal(signal.SIGTERM)
        await server.kill(after_s=_PROGRAM_TIMEOUT_S)
        with self.powered_off(server):
            yield
        await self.boot(server)

    @contextlib.contextmanager
    def powered_off(self, server: Server) -> Iterator[None]:
        """Silence the host of a server until the end of the block, and kill its agent and its node."""
        with self.sites.silenced(server.host):
            server.agent.reboot()
            for node in self._nodes_beside(server):
                self.sites.down.add(node)
                node.signal(signal.SIGKILL)
            yield

    @contextlib.contextmanager
    def site_powered_off(self, site: str) -> Iterator[list[Server]]:
        """Cut the power of the servers and the node of a site; yield those servers. The application runs elsewhere."""
        servers = [server for server in self.sites.servers if server.site == site and server.running]
        nodes = [node for node in self.running_nodes if node.site == site]
        with contextlib.ExitStack() as power:
            for server in servers:
                power.enter_context(self.powered_off(server))
            separate_nodes = [node for node in nodes if node not in self.sites.down]
            for node in separate_nodes:
                power.enter_context(self.sites.silenced(node.host))
                self.sites.down.add(node)
                node.signal(signal.SIGKILL)
            yield servers
        for node in separate_nodes:
            node.start()
            self.sites.down.discard(node)

    @contextlib.contextmanager
    def without_quorum(self) -> Iterator[None]:
        """Kill every node but one, which reaches the primary, until the end of the block."""
        candidates = [node for node in self.sites.monitoring_nodes if node.host is not self.replica.host]
        survivor = min(candidates, key=lambda node: node.site != self.primary.site)
        others = [node for node in self.running_nodes if node is not survivor]
        for node in others:
            self.sites.down.add(node)
            node.signal(signal.SIGKILL)
        yield
        for node in others:
            node.start()
            self.sites.down.discard(node)

    async def await_write(self) -> None:
        """Wait until the application has a new write acknowledged; raise `AssertionError` if it gets none."""
        since_time = time.time()

        async def require_write() -> None:
            assert self.sites.ledger.writes[-1].send_time > since_time, "writes have not resumed"

        await await_requirement(require_write)

    async def boot(self, server: Server) -> None:
        """Start what does not run on the host of a server."""
        if self.setup.network.renumbers:
            server.agent.kill()  # Only a restart of the whole host or container changes its address.
            self.sites.renumber(server.host)
        for node in self._nodes_beside(server):
            node.start()
            self.sites.down.discard(node)
        if self.setup.has_agents:
            server.agent.start()
        await server.start()

    @property
    def running_nodes(self) -> list[Node]:
        return [node for node in self.sites.nodes if node not in self.sites.down]

    def _nodes_beside(self, server: Server) -> list[Node]:
        return [node for node in self.sites.nodes if node.host is server.host]


@contextlib.asynccontextmanager
async def installed(setup: Setup) -> AsyncIterator[World]:
    """Yield a healthy cluster with its policy, and an application that writes."""
    async with contextlib.AsyncExitStack() as cleanup:
        layout = setup.layout
        if setup.deployment.is_hardened:
            options = await asyncio.to_thread(hardened_options, setup.flavor, run_directory(cleanup))
            layout = replace(layout, options=(*layout.options, *options))
        sites = await cleanup.enter_async_context(install_world(layout, setup.hosts, applications=False))
        try:
            sites.name_server.delay_s = setup.network.dns_delay_s
            if setup.deployment.prepare is not None:
                await setup.deployment.prepare(sites)
            await sites.run_agents(sites.servers if setup.has_agents else ())
            await sites.require("setting set brake.recoveries 0 --reason benchmark")
            if setup.policy:
                await sites.require(setup.policy_command)
            await sites.servers[0].sql(*_ORDERS, timeout_s=60)
            await sites.start_applications(SITES[:1])
            sites.direct.address = LOCAL_PROXY
            await await_health(sites)
            yield sites
        except Exception as error:
            error.add_note(f"logs: {sites.copy_logs(setup.layout.name)}")
            raise


async def await_health(sites: World) -> None:
    """Wait until all nodes report a healthy fleet; raise `AssertionError` with the summary if they do not."""

    async def require_health() -> None:
        for node in sites.monitoring_nodes:  # A witness has no readings, so it cannot judge.
            await node.api.require_health()

    await await_requirement(require_health)


async def require_protection(sites: World) -> None:
    """Assert that a crash of the primary would be followed by a failover that loses nothing."""
    health = await sites.call(Api.cluster_health)
    assert health.rehearsal.loss.state == Loss.STATE_PROVEN_NONE, health.story
    assert not health.HasField("degrade_time"), health.story


async def await_requirement(requirement: Callable[[], Awaitable[None]]) -> None:
    """Check twice a second; `eventually` would take the processor from the nodes."""
    deadline_s = time.monotonic() + _HEAL_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(AssertionError, NodeUnavailable, *SQL_ERRORS):
            return await requirement()
        await asyncio.sleep(0.5)
    return await requirement()
