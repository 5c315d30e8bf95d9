"""Installs a scenario: its servers, agents, nodes, routers and applications in three sites."""

import asyncio
import itertools
import random
from copy import replace
from typing import Final

from primacy.recovery.v1 import hook_pb2_grpc

from lab import parse_topology
from lab.sites import OptionFile, SemiSync
from lab.topology import InstanceSpec
from services.shared.runtime.rpc.assembly import Api
from tests.simulation.agent import Agent
from tests.simulation.checker import Checker
from tests.simulation.checker.orders import DEFAULT_POLICY
from tests.simulation.clients import Application, Router
from tests.simulation.cluster import Cluster
from tests.simulation.copies import RebuildHook
from tests.simulation.incidents import COMPARED
from tests.simulation.model.data import ChannelInfo
from tests.simulation.model.differences import RELEASES
from tests.simulation.model.loop import START_S
from tests.simulation.model.server import Origin, Server, Variables
from tests.simulation.model.session import Account
from tests.simulation.model.world import World
from tests.simulation.node import REBUILD_HOOK, SITES, Installation, Node
from tests.simulation.scenario import Day, Imports, Scenario
from tests.simulation.workstation import Workstation

_OTHER_CLUSTER: Final = "q@dc2 -> s@dc3"
_IMPORTED_DOMAIN: Final = 7
_A_DAY_S: Final = 86_400.0
_POOLED_S: Final = 60.0
"""The age of the connection of a single routed transaction, which comes from a pool."""
_ROUTED_PAUSE_S, _STALE_PAUSE_S = 0.3, 0.7
_START_S: Final = 20.0
_NEAR_S: Final = 0.002
"""A delay between sites with which the trial of the default durability passes."""

_FILES_PER_DISK: Final = 40


class Fleet:
    """Everything that runs in a round. The first cluster is the one that faults hit."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.world = world = World(scenario.seed, scenario.wan_delay_s, scenario.copy_s)
        self.clusters: list[Cluster] = []
        self.agents: dict[Server, Agent] = {}
        self.nodes: list[Node] = []
        self.checker = Checker(world, self.clusters, self.nodes, self.agents, scenario.day)
        self._chance = random.Random(f"fleet {scenario.seed}")
        self.rows = itertools.count(1)
        self._direct_clients: dict[Server, asyncio.Task[None]] = {}
        self.protection = ""
        """That of the policy of the set-up."""
        self.routed: list[tuple[Router, Application]] = []
        topologies = {"shop": scenario.layout.topology} | (
            {"mail": _OTHER_CLUSTER} if scenario.has_other_cluster else {}
        )
        specs = {name: parse_topology(topology) for name, topology in topologies.items()}
        seeds = tuple(f"{primary.name}.{primary.data_center}:3306" for primary, *_ in specs.values())
        # The heartbeats of the profile `lan` cost a third of a round's time, so few rounds have it.
        profile = "lan" if scenario.seed % 10 == 0 and scenario.wan_delay_s < 0.01 else "wan"
        self.installation = Installation(world, seeds, profile, self.checker, self.checker.on_applied)
        self.installation.sites = SITES[-scenario.node_count :]
        self.installation.declines_default = not scenario.has_default_durability
        if scenario.has_default_durability:
            self.checker.orders.policies[:] = [DEFAULT_POLICY]
        self.installation.has_outdated_starts = scenario.has_outdated_starts
        self.installation.is_watched = scenario.is_watched
        self.installation.labels_query = scenario.labels_query
        self.installation.compares = any(event.fault in COMPARED for event in scenario.events)
        self.installation.hook_points += ("post_failover",) if scenario.has_failover_hook else ()
        self.nodes += [Node(self.installation, site) for site in self.installation.sites]
        self.workstation = Workstation(self.installation, self.nodes, self.checker)
        for name, members in specs.items():
            self._add_cluster(name, members)

    async def start(self) -> None:
        """Start everything, and wait until each cluster is published and has had time to become healthy."""
        world, scenario = self.world, self.scenario
        if scenario.has_default_durability:
            world.wan_delay_s = min(scenario.wan_delay_s, _NEAR_S)
        self._serve_rebuild_hook()
        await asyncio.sleep(0.1)  # The replicas connect.
        for node in self.nodes:
            node.start()
        world.spawn(self.checker.run())
        world.spawn(self.workstation.count_findings(self.checker.coverage))
        is_published = await world.until(lambda: all(cluster.cluster_id for cluster in self.clusters), _START_S)
        assert is_published, "a cluster was not published"
        if scenario.imports is not Imports.NONE:
            await self._start_import(*self.clusters)
        if scenario.standby_site:
            await self._declare_standby(self.clusters[0])
        block_period = "--block-period 1s" if scenario.flaps else ""
        options = " ".join(filter(None, (scenario.policy.value, scenario.layout.fleet_policy, block_period)))
        await self._set_up(f"policy set fleet {options}")
        self.protection = self.checker.orders.policies[-1].protection
        if scenario.brake:
            await self._set_up(f"setting set brake.recoveries {scenario.brake}")
        for cluster in self.clusters:
            self._route_to(cluster)
        if scenario.has_stale_clients:
            world.spawn(self._keep_stale_clients(self.clusters[0]))
        for _ in range(12):
            await asyncio.sleep(0.5)
            if all(self.checker.is_healthy(self.clusters[0], node) for node in self.nodes):
                break
        world.wan_delay_s = scenario.wan_delay_s

    async def _set_up(self, line: str) -> None:
        """Run a command, or fail the round: it would test another scenario than its own."""
        is_done = await self.workstation.insist(line)
        assert is_done, f"the set-up is refused: primacy {line}: {self.workstation.refusal}"

    async def _start_import(self, cluster: Cluster, upstream: Cluster) -> None:
        cluster.upstream, primary = upstream, cluster.rightful
        self._replicate(primary, upstream.rightful, 0, self.scenario.import_channel)
        primary.data.channel_history = [(0.0, primary.data.channel)]
        await asyncio.sleep(2)
        if self.scenario.imports is Imports.ACCEPTED:
            await self._set_up(f"cluster upstream accept {primary.key}")

    async def _declare_standby(self, cluster: Cluster) -> None:
        standby = [server for server in cluster.members if self.world.sites[server.host] == self.scenario.standby_site]
        # `--force` does not wait for the alias. That wait would shift the races that transcripts record.
        await self._set_up(f"cluster name set {cluster.cluster_id} {cluster.name} --force")
        await asyncio.sleep(2)  # All members are discovered.
        await self._set_up(f"cluster standby set {standby[0].key} --of {cluster.name} --name dr")
        cluster.subclusters = {server: "dr" if server in standby else cluster.name for server in cluster.members}

    def _add_cluster(self, name: str, specs: tuple[InstanceSpec, ...]) -> None:
        servers = {spec.name: self.add_server(spec) for spec in specs}
        primary = servers[specs[0].name]
        is_imported = bool(self.clusters) and self.scenario.imports is not Imports.NONE
        self.clusters.append(Cluster(self.world, name, list(servers.values()), primary))
        for spec in specs:
            server = servers[spec.name]
            server.start_s -= _A_DAY_S
            server.domain = _IMPORTED_DOMAIN if is_imported else 0
            if spec.source is not None:
                self.attach(server, servers[spec.source], spec.delay_s)
            elif server.variables.read_only:
                server.variables.assign("read_only", "OFF")
                server.origin = Origin.PRIMACY
        if co_primary := servers.get(self.scenario.layout.co_primary):
            self._replicate(primary, co_primary, 0)
        for server in servers.values():  # A power cut does not undo the installation.
            server.data.channel_history = [(0.0, server.data.channel)]

    def add_server(self, spec: InstanceSpec) -> Server:
        """Start an empty server with the option file of the layout, and perhaps an agent."""
        scenario, layout, host = self.scenario, self.scenario.layout, f"{spec.name}.{spec.data_center}"
        as_replica = layout.option_file is OptionFile.PER_ROLE and spec.source is not None
        read_only, is_semi_sync = (
            as_replica or layout.option_file is OptionFile.ALL_READ_ONLY,
            layout.semi_sync is not SemiSync.OFF,
        )
        options = Variables(
            read_only,
            read_only,
            source_enabled=is_semi_sync and not as_replica,
            replica_enabled=is_semi_sync,
            net_timeout_s=60 if layout.stock_channels else 2,
        )
        if layout.semi_sync is SemiSync.NO_TIMEOUT:
            options = replace(options, timeout_s=_A_DAY_S, wait_point="AFTER_SYNC")
        self.world.sites[host] = spec.data_center
        server = Server(
            self.world,
            host,
            11 + len(self.world.servers),
            RELEASES[layout.flavor][spec.name in scenario.upgraded],
            options,
            flushes=bool(layout.sync_binlog),
            has_filter=spec.name in scenario.filtered,
            has_strict_gtids=scenario.day is Day.ORDINARY,
            has_remote_administrator=layout.privileged_clients,
        )
        server.start()
        if scenario.log_disk_bytes:
            self.world.spawn(_rotate_logs(server, scenario.log_disk_bytes // _FILES_PER_DISK))
        if self._chance.random() < scenario.agents.value:
            self.agents[server] = Agent(
                self.installation,
                server,
                self.checker.before_cut,
                has_drop_in=scenario.has_drop_in,
                disk_bytes=scenario.log_disk_bytes,
            )
            self.agents[server].start()
        return server

    def attach(self, replica: Server, source: Server, delay_s: float = 0) -> None:
        """Make a running server without a channel a read-only replica, as a DBA does."""
        if not replica.variables.read_only:
            replica.origin = Origin.PRIMACY
        replica.variables.assign("super_read_only" if replica.release.binds_administrators else "read_only", "ON")
        replica.variables.source_enabled = False
        self._replicate(replica, source, delay_s)

    def _replicate(self, replica: Server, source: Server, delay_s: float, name: str = "") -> None:
        info = ChannelInfo(source.key, 30, replica.release.retry_count, delay_s=delay_s, name=name)
        if not self.scenario.layout.stock_channels:
            info = replace(info, heartbeat_s=1, retry_s=1, retry_count=86_400)
        replica.channel.configure(info)
        replica.channel.start(receiver=True, applier=True)

    def _serve_rebuild_hook(self) -> None:
        host = REBUILD_HOOK.partition(":")[0]
        self.world.sites[host] = "office"
        hook = RebuildHook(self.world, self.checker, is_careless=self.scenario.has_careless_hook)
        api = Api("", {}, (), lambda server: hook_pb2_grpc.add_HookServiceServicer_to_server(hook, server))
        self.installation.process_on(host).serve(REBUILD_HOOK, api)

    # Applications.

    def application_in(self, site: str, router: Router | None = None) -> Application:
        host = f"application.{site}"
        self.world.sites[host] = site
        account = Account.PRIVILEGED if self.scenario.layout.privileged_clients else Account.APPLICATION
        until_s = START_S + self.scenario.overriding_s
        return Application(self.world, host, account, self.rows, self.checker, router, until_s)

    def _route_to(self, cluster: Cluster) -> None:
        site = self._chance.choice(SITES)
        cluster.client = f"application.{site}"
        router = Router(self.world, cluster.client, self.nodes, cluster.cluster_id)
        application = self.application_in(site, router)
        router.on_change = application.disconnect
        self.routed.append((router, application))
        if self.scenario.has_known_routers:
            self.installation.routers.append(router)
        self.world.spawn(application.run(router.primary, _ROUTED_PAUSE_S))

    def write_once(
        self, server: Server, *, transfer_s: float = 0.0, length_s: float = 0.0, routed: bool = False
    ) -> None:
        """Start one transaction on a connection of its own: from the site of the server, or through the router."""
        router = self.routed[0][0] if routed else None
        application = self.application_in(self.world.sites[self.clusters[0].client if routed else server.host], router)
        if router is None or (router.primary() == server.key and not router.is_holding):
            writing = self.world.spawn(application.write(server.key, transfer_s, length_s, _POOLED_S if routed else 0))
            writing.add_done_callback(lambda _: application.disconnect())

    def write_directly(self, server: Server) -> None:
        """Start an application that writes to one address for as long as the server stays in its cluster."""
        if server not in self._direct_clients:
            key, cluster, application = (
                server.key,
                self.checker.cluster_of(server),
                self.application_in(self.world.sites[server.host]),
            )
            writing = application.run(lambda: key if server in cluster.members else None, _STALE_PAUSE_S)
            self._direct_clients[server] = self.world.spawn(writing)

    def stop_direct_client(self, server: Server) -> bool:
        """Return whether it was running."""
        if was_running := server in self._direct_clients and self._direct_clients[server].cancel():
            self.world.note(f"stop the application of {server}")
        return was_running

    async def _keep_stale_clients(self, cluster: Cluster) -> None:
        while True:
            self.write_directly(primary := cluster.rightful)
            await self.world.until(lambda: cluster.rightful is not primary)


async def _rotate_logs(server: Server, max_bytes: int) -> None:
    """Enforce `max_binlog_size`. A rotation waits for the commits in progress."""
    while True:
        await asyncio.sleep(0.2)
        data = server.data
        if server.runs and not (server.stalled or data.prepared or data.applying) and data.end.position > max_bytes:
            data.rotate()
