"""A node of primacy: its five services, each assembled by the product's `assemble` in a process of its own."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.discovery.v1.discovery_pb2 import ResolveResponse
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.analysis import assemble as analysis
from services.analysis.core.changelog import Past
from services.analysis.settings import AnalysisSettings
from services.consensus.core.raft.model import LogMark
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.core.state.restore import restored
from services.consensus.settings import ConsensusSettings
from services.consensus.store.rescue import TERMS
from services.discovery import assemble as discovery
from services.discovery.convert import earlier_instance_from_proto
from services.discovery.core.model import QueryResults, StoredTopology
from services.discovery.core.topology.naming import LookupResult
from services.discovery.settings import DiscoverySettings
from services.gateway import assemble as gateway
from services.gateway.routing import Routing
from services.gateway.settings import GatewaySettings
from services.recovery import assemble as recovery
from services.recovery.__main__ import store_access
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.starts import Start
from services.recovery.core.rules.decision.decision import Row
from services.recovery.integrations.proxysql.admin import ProxysqlAccount
from services.recovery.settings import RecoverySettings
from services.shared.runtime.clock import wall_clock_step
from services.shared.runtime.config.configuration import read_settings
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.runtime.telemetry.providers import Telemetry
from services.shared.topology.convert import instance_to_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap
from tests.consensus.raft_simulation.model_store import ModelStore
from tests.consensus.raft_simulation.rows_in_memory import StateRows, Tables
from tests.simulation.comparer import ModelComparer
from tests.simulation.copies import Witness
from tests.simulation.executor import ModelExecutor
from tests.simulation.member import Member, new_store
from tests.simulation.model.rows import REPLICATION_USER
from tests.simulation.model.world import World
from tests.simulation.prober import ModelProber, ModelProfiles
from tests.simulation.processes import Process

if TYPE_CHECKING:
    from tests.simulation.clients import Router


SITES: Final = ("dc1", "dc2", "dc3")
REBUILD_HOOK: Final = "backup.dc1:50051"


def node_address(site: str) -> NodeAddress:
    return NodeAddress(f"node.{site}")


@dataclass(eq=False)
class Installation:
    """What all nodes share.

    Attributes:
        profile: That of consensus, `lan` or `wan`.
        compares: Discovery reads profiles. Rounds in which they could show nothing save that time.
        on_applied: Called with the state of a member whenever it has applied entries.
        sites: Those that have a node.
        routers: Those that the gateways know.
    """

    world: World
    seeds: tuple[str, ...]
    profile: str
    witness: Witness
    on_applied: Callable[[Machine], None]
    listeners: dict[str, Process] = field(default_factory=dict)
    members: dict[int, Member] = field(default_factory=dict)
    routers: list[Router] = field(default_factory=list)
    sites: tuple[str, ...] = SITES
    is_watched: bool = False
    labels_query: str = ""
    compares: bool = False
    declines_default: bool = True
    has_outdated_starts: bool = False
    hook_points: tuple[str, ...] = ("rebuild",)

    def process_on(self, host: str, program: str = "") -> Process:
        return Process(self.world, self.listeners, host, program)


class Backup(NamedTuple):
    """The replicated state of a node, and what its discovery has stored."""

    mark: Mark
    tables: Tables
    remembered: StoredTopology


class Node:
    """A node, which does not run until it is started. Its stores survive its processes."""

    def __init__(self, installation: Installation, site: str) -> None:
        self.site = site
        self.address = node_address(site)
        self.host = self.address.host
        self.processes: dict[Service, Process] = {}
        self.recovery: recovery.RecoveryService | None = None
        self.routing: Routing | None = None
        self.row_counts: list[Counter[Row]] = []
        """The rows of the decision that have applied, for each process of recovery."""
        self._installation = installation
        self._world = installation.world
        self._world.sites[self.host] = site
        members = tuple(
            (("member_id", number), ("name", name), ("address", node_address(name).host), ("site", name))
            for number, name in enumerate(installation.sites, start=1)
        )
        self._consensus_settings = _settings(ConsensusSettings, site, members=members, profile=installation.profile)
        self._log = new_store(self._consensus_settings, declines_default=installation.declines_default)
        self._instances = _DiscoveryStore()

    def __repr__(self) -> str:
        return self.host

    def runs(self, service: Service) -> bool:
        process = self.processes.get(service)
        return process is not None and process.is_alive and not self._world.loop.is_paused(process)

    @property
    def leads(self) -> bool:
        """Whether its recovery holds the lease."""
        if not self.runs(Service.RECOVERY) or (recovery := self.recovery) is None:
            return False
        return self.processes[Service.RECOVERY].evaluate(lambda: recovery.holder.live)

    def start(self) -> None:
        """Start the services that do not run."""
        services: Mapping[Service, Callable[[Process], Coroutine[Any, Any, None]]] = {
            Service.CONSENSUS: self._run_consensus,
            Service.DISCOVERY: self._run_discovery,
            Service.ANALYSIS: self._run_analysis,
            Service.RECOVERY: self._run_recovery,
            Service.GATEWAY: self._run_gateway,
        }
        for service, run in services.items():
            if service not in self.processes or not self.processes[service].is_alive:
                process = self.processes[service] = self._installation.process_on(self.host, service.label)
                process.spawn(run(process))

    def kill(self, services: Iterable[Service] = Service) -> None:
        for service in services:
            self.processes[service].kill()
        self._world.changed()

    def back_up(self) -> Backup:
        machine = self._installation.members[self._consensus_settings.member.member_id].loop.machine
        return Backup(machine.mark, StateRows(machine.tables()).tables(), self._instances.remembered())

    def restore(self, backup: Backup) -> None:
        """End its processes, and replace its stores with those of a new group that begins with a backup."""
        self.kill()
        now_ms = int(self._world.time_of(self._world.now_s).timestamp() * 1000)
        state = restored(Machine(backup.mark, backup.tables), backup.mark.applied_term + TERMS, now_ms)
        mark = state.mark
        self._log = ModelStore(mark, LogMark(mark.applied_index, mark.applied_term), mark.applied_term)
        self._log.rows.replace(state.tables())
        self._instances = _DiscoveryStore()
        self._instances.save(backup.remembered.instances, urgent=True)

    async def _run_consensus(self, process: Process) -> None:
        settings, members = self._consensus_settings, self._installation.members
        member = members[settings.member.member_id] = Member(process, settings, self._log, members)
        await member.run(self._installation.on_applied)

    async def _run_discovery(self, process: Process) -> None:
        seeds, query = self._installation.seeds, self._installation.labels_query
        pattern = "" if query else r"\.(?P<data_center>dc\d)$"
        settings = _settings(DiscoverySettings, self.site, seeds=seeds, host_pattern=pattern, labels_query=query)
        if self._installation.is_watched:
            settings = settings.model_copy(update={"watch_from": 0})
        unused: Any = _Unused()
        ports = discovery.DiscoveryPorts(
            open_channel=process.open_channel,
            set_serving=_ignore,
            clock=process,
            open_prober=lambda on_signal, last: ModelProber(self._world, self.host, on_signal, process.utc_now, last),
            queries=_Labels(self._world),
            writes=unused,
            inspections=unused,
            resolver=unused,
            resolver_of_callers=unused,
            is_genuine=None,
            store=self._instances,
            history=unused,
            profiles=ModelProfiles(self._world, self.host) if self._installation.compares else None,
            remembered=self._instances.remembered(),
        )
        async with discovery.assemble(settings, ports) as service:
            process.serve(self.address.endpoint(Service.DISCOVERY), service.api)
            await service.run()

    async def _run_analysis(self, process: Process) -> None:
        ports = analysis.AnalysisPorts(process.open_channel, _ignore, _ignore, Past())
        async with analysis.assemble(_settings(AnalysisSettings, self.site), ports) as service:
            process.serve(self.address.endpoint(Service.ANALYSIS), service.api)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(service.run())
                while True:
                    await asyncio.sleep(2)
                    assert not (wrong := service.app.wrong_findings()), f"no event has updated the findings of {wrong}"

    async def _run_recovery(self, process: Process) -> None:
        hook_points = self._installation.hook_points
        settings = _settings(
            RecoverySettings, self.site, hook_points=hook_points, mysql_replication_user=REPLICATION_USER
        )

        ports = recovery.RecoveryPorts(
            open_channel=process.open_channel,
            open_hook_channel=process.open_channel,
            set_health=_ignore,
            add_audit_record=lambda _: None,
            open_executor=lambda state, _: closing(
                ModelExecutor(process, state, self._installation.witness, settings.connect_timeout)
            ),
            logins=lambda node, _: _Logins(node, self._installation),
            gateway=_Gateway(self, self._installation),
            provision=lambda _: _provision,
            open_comparer=lambda _: ModelComparer(process.world, process.host),
            telemetry=Telemetry(settings, "recovery"),
            hooks=lambda: settings.hooks,
            targets=tuple,
            store_access=store_access(settings),
            proxysql_account=ProxysqlAccount(settings.proxysql_user, str),
        )
        async with recovery.assemble(settings, ports) as self.recovery:
            self.row_counts.append(self.recovery.app.decisions.row_counts)
            process.serve(self.address.endpoint(Service.RECOVERY), self.recovery.api)
            await self.recovery.run()

    async def _run_gateway(self, process: Process) -> None:
        ports = gateway.GatewayPorts(process.open_channel)
        async with gateway.assemble(_settings(GatewaySettings, self.site), ports) as service:
            self.routing = service.routing
            self._world.changed()
            await service.run()


@cache
def _settings[SettingsT: ServiceSettings](
    kind: type[SettingsT], site: str, *, hook_points: tuple[str, ...] = (), **values: Any
) -> SettingsT:
    """Return the stock settings of a service; validating them takes longer than a simulated second."""
    values |= {"node": site, "site": site, "address": node_address(site).host, "allow_plaintext": True}
    values["bind"] = values["address"]
    if "members" in values:
        values["members"] = [dict(member) for member in values["members"]]
    if hook_points:
        values["hooks"] = {point: [{"name": "backup", "grpc": {"endpoint": REBUILD_HOOK}}] for point in hook_points}
    return read_settings(kind, {}, values)


async def _ignore(*_: object) -> None:
    return None


class _DiscoveryStore:
    """Discovery's `Store`."""

    healthy = True

    def __init__(self) -> None:
        self._instances: dict[InstanceKey, tuple[Instance, timedelta]] = {}
        """With the step of the clock when it was saved. Encoding each of them would slow down every round."""
        self._aliases: dict[str, str] = {}

    def remembered(self) -> StoredTopology:
        stored = (shifted(instance_to_proto(instance), step) for instance, step in self._instances.values())
        return StoredTopology(tuple(map(earlier_instance_from_proto, stored)), dict(self._aliases))

    def save(self, instances: Iterable[Instance], *, urgent: bool) -> None:
        self._instances |= {instance.key: (instance, wall_clock_step()) for instance in instances}

    def remove(self, keys: Iterable[InstanceKey]) -> None:
        for key in keys:
            self._instances.pop(key, None)

    def note(self, events: object) -> None:
        """Keep no history."""

    def save_alias(self, cluster_id: str, alias: str) -> None:
        self._aliases[cluster_id] = alias


class _Labels:
    """Discovery's `QueryRunner`. A query returns the site, unless it names the column `missing`."""

    def __init__(self, world: World) -> None:
        self._world = world

    async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
        row = {"data_center": self._world.sites[key.host]}
        failed = [name for name, sql in queries.items() if "missing" in sql]
        gaps = tuple(ReadingGap(name, 1054, "unknown column") for name in failed)
        return QueryResults({name: [row] for name in queries if name not in failed}, gaps)

    def forget(self, key: InstanceKey) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""


class _Unused:
    """Discovery's other `QueryRunner`s and its `Resolver`: they get no query, and every host has one name."""

    async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
        return QueryResults({})

    def forget(self, key: InstanceKey) -> None:
        """Do nothing."""

    async def resolve(self, key: InstanceKey, *, connect: bool) -> ResolveResponse:
        return ResolveResponse()

    async def look_up(self, host: str) -> LookupResult:
        return LookupResult()


class _Gateway:
    """What the gateway of a node reports about the routers of the installation."""

    def __init__(self, node: Node, installation: Installation) -> None:
        self._node = node
        self._world, self._routers = installation.world, installation.routers

    async def routers(self) -> Sequence[RouterReport] | None:
        return self._reports(self._routers, lambda _: True)

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        def follows(router: Router) -> bool:
            return router.epoch >= request.epoch and (router.is_holding or not request.draining)

        routers = [router for router in self._routers if router.cluster_id == request.cluster_id]
        await self._world.until(lambda: all(map(follows, routers)), request.wait.ToTimedelta().total_seconds())
        return self._reports(routers, follows)

    def _reports(self, routers: Iterable[Router], follows: Callable[[Router], bool]) -> list[RouterReport] | None:
        if not self._node.runs(Service.GATEWAY):
            return None
        reports = []
        for router in routers:
            is_following = follows(router) and self._world.is_open(self._node.host, router.host)
            state = RouterReport.STATE_FOLLOWING if is_following else RouterReport.STATE_SILENT
            reports.append(RouterReport(name=router.host, kind=RouterReport.KIND_HAPROXY, state=state))
        return reports

    async def forget(self, name: str) -> bool:
        return False

    async def routes(self) -> None:
        return None

    async def keep_routes(self, forced_epochs: Mapping[str, int]) -> Sequence[str] | None:
        routing = self._node.routing if self._node.runs(Service.GATEWAY) else None
        return None if routing is None else routing.keep_routes(forced_epochs)


class _Logins:
    """Recovery's `Logins`: the model has no passwords, so every login works.

    The nodes are taken to have watched each MariaDB server since its start, so they know how it has started.
    """

    def __init__(self, node: RecoveryNode, installation: Installation) -> None:
        self._node = node
        self._world = installation.world
        self._is_outdated = installation.has_outdated_starts
        self.problems: Mapping[str, Condition] = {}
        self.rebuild_refusals: Mapping[str, str] = {}

    @property
    def checked(self) -> Sequence[str]:
        return list(self._node.state.primaries)

    async def run(self) -> None:
        state = self._node.state
        if not any(server.release.mariadb for server in self._world.servers):
            await asyncio.Event().wait()
        while True:
            for server in self._world.servers:
                if server.release.mariadb and (seen := state.snapshot.instances.get(server.key)) and seen.process:
                    state.note_start(server.key, Start(seen.process, server.option_file.read_only or self._is_outdated))
            await asyncio.sleep(1)

    async def check_now(self, cluster_id: str) -> None:
        pass


async def _provision(*_: object) -> list[str]:
    raise NotImplementedError("the model has no accounts, so no operator sends an administrator's login")
