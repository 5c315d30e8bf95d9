"""Connects the parts of recovery to each other and to its ports."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.audit_pb2 import AuditRecord
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.recovery.v1 import (
    agent_pb2_grpc,
    cluster_pb2_grpc,
    event_pb2_grpc,
    fleet_pb2_grpc,
    health_pb2_grpc,
    incident_pb2_grpc,
    node_report_pb2_grpc,
    notification_pb2_grpc,
    planned_work_pb2_grpc,
    recovery_pb2_grpc,
    replica_pb2_grpc,
    report_pb2_grpc,
    topology_pb2_grpc,
)

from services.recovery.api.agent_server import AgentRenewals, AgentServicer
from services.recovery.api.cluster_server import CLUSTER_SERVICE_NAME, ClusterServicer
from services.recovery.api.fleet_server import FLEET_SERVICE_NAME, FleetServicer
from services.recovery.api.health_server import (
    EVENT_SERVICE_NAME,
    HEALTH_SERVICE_NAME,
    EventServicer,
    HealthServicer,
    cluster_list_handler,
)
from services.recovery.api.incident_server import INCIDENT_SERVICE_NAME, IncidentServicer
from services.recovery.api.planned_work_server import PLANNED_WORK_SERVICE_NAME, PlannedWorkServicer
from services.recovery.api.proxysql_preview import preview
from services.recovery.api.recovery_server import (
    ERROR_DOMAIN,
    ERRORS,
    FORWARD_WITHIN_S,
    NOTIFICATION_SERVICE_NAME,
    SERVICE_NAME,
    TOPOLOGY_SERVICE_NAME,
    NodeReportServicer,
    NotificationServicer,
    RecoveryServicer,
    carrying,
    topology_servicer,
)
from services.recovery.api.replica_server import REPLICA_SERVICE_NAME, ReplicaServicer
from services.recovery.api.report_server import (
    REPORT_SERVICE_NAME,
    ReportServicer,
    keep_saved,
    load_recorder,
    save_record,
)
from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.clients.discovery import DiscoveryClient
from services.recovery.clients.export_copies import ExportCopies
from services.recovery.clients.feeds import Feeds
from services.recovery.clients.gateway import Gateway, Haproxies
from services.recovery.clients.incidents import StoredIncidents
from services.recovery.clients.lease_holder import LeaseHolder, Presence
from services.recovery.clients.nodes import GroupWatch, Logins
from services.recovery.clients.routers import RouterChecks
from services.recovery.controller.audit import StopNotes, log_stop
from services.recovery.controller.declarations.forgetting import Forgetting
from services.recovery.controller.declarations.records import Records
from services.recovery.controller.forcing import Forcing
from services.recovery.controller.healing import lift_blocks
from services.recovery.controller.known_agents import store_agents
from services.recovery.controller.loop import OnStall, RecoveryApp
from services.recovery.controller.new_keys import accept_confirmed_keys
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.policy import Policies
from services.recovery.controller.rebuild_hook import RebuildHookChecks
from services.recovery.controller.rewinds import Rewinds
from services.recovery.controller.state import NodeState
from services.recovery.core.model.hooks import Hooks
from services.recovery.core.rules.decision.earlier_recoveries import cooldown_of
from services.recovery.health.events import EventLog
from services.recovery.health.incidents.keeper import IncidentKeeper
from services.recovery.health.monitor import HealthMonitor
from services.recovery.integrations.health_metrics import add_health_gauges
from services.recovery.integrations.hooks.caller import HookCaller
from services.recovery.integrations.notifications.audit import AuditedMessages
from services.recovery.integrations.notifications.messages import current_events, example, of_lost_quorum
from services.recovery.integrations.notifications.notifier import Notifier
from services.recovery.integrations.notifications.targets import Notification, Target
from services.recovery.integrations.proxysql.admin import Admin, ProxysqlAccount
from services.recovery.integrations.proxysql.router import Proxysql
from services.recovery.integrations.proxysql.wanted import WantedClusters
from services.recovery.integrations.publish.stores import (
    Resolve,
    StoreAccess,
    StorePublisher,
    Stores,
    open_store,
    system_resolver,
    wanted_of,
)
from services.recovery.integrations.publish.withdrawal import Withdrawals
from services.recovery.integrations.reporter import Reporter, SideEffectMetrics, make_gauges
from services.recovery.jobs.drills import Drills
from services.recovery.jobs.errant import ErrantTransactions
from services.recovery.jobs.fleet.apply import FleetRequests
from services.recovery.jobs.homes import Homes
from services.recovery.jobs.planned_work import PlannedWorkRequests
from services.recovery.jobs.purge import BinaryLogs
from services.recovery.jobs.release import Releases
from services.recovery.jobs.verify.verifier import Verifier
from services.recovery.ports import (
    Admission,
    Executor,
    Provision,
    RouterPort,
    SideEffectHandlers,
    TableComparer,
)
from services.recovery.settings import RecoverySettings
from services.shared.group.server_keys import PinStore, ServerKeys
from services.shared.mysql.connect import KeyPins
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import boot_id, boottime_ns, utc_now
from services.shared.runtime.errors import DependencyUnavailable, DomainError
from services.shared.runtime.rpc.assembly import Api, OpenChannel
from services.shared.runtime.rpc.contract import process_of, public_services
from services.shared.runtime.rpc.forwarding import ForwardInterceptor
from services.shared.runtime.rpc.health_server import LEADER_HEALTH
from services.shared.runtime.rpc.timestamps import ClockInterceptor, steady_channels
from services.shared.runtime.system import new_uuid
from services.shared.runtime.telemetry.providers import Telemetry

log = logging.getLogger(__name__)

_AGAIN_S: Final = 5.0
_SERVICES: Final = (
    SERVICE_NAME,
    REPLICA_SERVICE_NAME,
    TOPOLOGY_SERVICE_NAME,
    CLUSTER_SERVICE_NAME,
    PLANNED_WORK_SERVICE_NAME,
    FLEET_SERVICE_NAME,
    NOTIFICATION_SERVICE_NAME,
    HEALTH_SERVICE_NAME,
    REPORT_SERVICE_NAME,
    EVENT_SERVICE_NAME,
    INCIDENT_SERVICE_NAME,
)


@dataclass(frozen=True, slots=True)
class RecoveryPorts:
    """The outside of recovery. Hooks, targets, key-value stores and ProxySQL are contacted only if any are configured.

    Attributes:
        set_health: Sets whether a name of `grpc.health.v1` is serving.
        add_audit_record: Queues a record for the audit log of the group.
        open_executor: Provides the executor for the lifetime of the service, from what the node knows and the pinned
            keys of servers.
        logins: Returns the checks of this node's accounts on the servers.
        provision: Returns the function that prepares a blank server.
        open_comparer: Returns what compares the tables of one cluster, with the reading account.
        hooks: Returns the hooks that are configured now.
        targets: Returns the targets of notifications that are configured now.
        check_host: Returns the problems of this node's disk, files and hook receivers; blocks. None: it has no host.
        trust: Returns the trust of the group, whose keys agents get; None = it is not known.
        keep_claims: Claims servers for this group until cancelled, and calls its last argument when another group has
            appeared or gone. None: there are no other groups.
        watch_commits: Keeps a session on each strict primary until cancelled, and reports stalled commits to its last
            argument; see `CommitWatch`. None: only discovery reads the primaries.
        admission: Returns what admits new hosts, given a function for the endpoints of all nodes; None = nothing does.
        observations_file: Where the states of clusters are recorded for reports; None = only in memory.
        forced_writes_file: Where orders to force writes are kept until a leader has them; None = only in memory.
    """

    open_channel: OpenChannel
    open_hook_channel: OpenChannel
    set_health: Callable[[str, bool], Awaitable[None]]
    add_audit_record: Callable[[AuditRecord], None]
    open_executor: Callable[[NodeState, KeyPins], AbstractContextManager[Executor]]
    logins: Callable[[RecoveryNode, KeyPins], Logins]
    gateway: Gateway
    provision: Callable[[KeyPins], Provision]
    open_comparer: Callable[[KeyPins], TableComparer]
    telemetry: Telemetry
    hooks: Callable[[], Hooks]
    targets: Callable[[], tuple[Target, ...]]
    store_access: StoreAccess
    proxysql_account: ProxysqlAccount
    check_host: Callable[[], Sequence[Condition]] | None = None
    trust: Callable[[], TrustState | None] = lambda: None
    keep_claims: Callable[[RecoveryNode, KeyPins, Callable[[], None]], Awaitable[None]] | None = None
    watch_commits: Callable[[RecoveryNode, KeyPins, OnStall], Awaitable[None]] | None = None
    admission: Callable[[RecoveryNode, KeyPins, Callable[[], Sequence[str]]], Admission] | None = None
    observations_file: Path | None = None
    forced_writes_file: Path | None = None


@dataclass(frozen=True, slots=True)
class RecoveryService:
    """The assembled service.

    Attributes:
        run: Follows the other services, and runs recoveries while this node leads; until cancelled.
        stop: Releases the lease and ends all streams; call it after `run` has ended.
    """

    api: Api
    app: RecoveryApp
    health: HealthMonitor
    holder: LeaseHolder
    keys: ServerKeys
    export_copies: ExportCopies
    run: Callable[[], Coroutine[Any, Any, None]]
    stop: Callable[[], Awaitable[None]]


@asynccontextmanager
async def assemble(settings: RecoverySettings, ports: RecoveryPorts) -> AsyncIterator[RecoveryService]:
    """Yield the service, which does not run yet; close its executor and channels afterwards."""
    open_channel = steady_channels(ports.open_channel)
    async with (
        open_channel(settings.discovery_endpoint) as discovery,
        open_channel(settings.analysis_endpoint) as analysis,
        open_channel(settings.consensus_endpoint) as consensus,
        AsyncExitStack() as stack,
    ):
        parts = _Parts(settings, ports, _Channels(discovery, analysis, consensus), stack)
        forwarding = ForwardInterceptor(carrying(ports.open_channel), FORWARD_WITHIN_S)
        api = Api(ERROR_DOMAIN, ERRORS, _SERVICES, parts.add_servicers, [forwarding, ClockInterceptor()])
        yield RecoveryService(
            api, parts.app, parts.health, parts.holder, parts.keys, parts.export_copies, parts.run, parts.stop
        )


class _Channels(NamedTuple):
    discovery: grpc.aio.Channel
    analysis: grpc.aio.Channel
    consensus: grpc.aio.Channel


class _Parts:
    """The parts of the service. They need each other in circles, so a part reaches a later one through a function."""

    def __init__(
        self, settings: RecoverySettings, ports: RecoveryPorts, channels: _Channels, stack: AsyncExitStack
    ) -> None:
        self.settings, self.ports = settings, ports
        self.state = NodeState()
        self.policies = Policies(self.state, Policy(mode=settings.policy))
        self.consensus, self.monitoring = ConsensusClient(channels.consensus), DiscoveryClient(channels.discovery)
        self.keys, self.pin_store = ServerKeys(), PinStore(channels.consensus, settings.node or "recovery")
        self.changed = asyncio.Event()
        self.export_copies = ExportCopies(settings.node, settings.export_dir, lambda: self.group.peer_channels())
        self._make_reporter(channels)
        self._make_routers(stack)
        self._make_control_loop(stack)
        self._make_watchers(channels)
        self._make_jobs()

    def _make_reporter(self, channels: _Channels) -> None:
        settings, ports, state, telemetry = self.settings, self.ports, self.state, self.ports.telemetry
        self.audit = sent = AuditedMessages(channels.consensus, ports.add_audit_record, settings.node)
        links = settings.link_url, settings.trace_url
        self.notifier = Notifier(ports.targets, links, sent, lambda: state.leadership.local, labels_of=self._labels_of)
        reporter = Reporter(settings.node, state, telemetry.meter, telemetry.tracing)
        state.on_begin, state.on_end = reporter.began, reporter.ended

    def _labels_of(self, name: str) -> dict[str, str]:
        """Return the labels of a cluster, given its ID or its name; an unknown one has none."""
        try:
            return self.state.registry.labels_of(self.state.cluster_of(name)) if self.state.registry.labels else {}
        except DomainError:
            return {}

    def _make_routers(self, stack: AsyncExitStack) -> None:
        settings, ports, state = self.settings, self.ports, self.state
        self.stores = stores_of(settings, ports.store_access, state, ports.gateway)
        self.resolve = system_resolver(settings.key_value_timeout)
        wanted = WantedClusters(state, self.policies, settings.proxysql_hostgroups, settings.proxysql_addresses)
        self.proxies = proxysql_of(
            settings, ports.proxysql_account, wanted, self.resolve, lambda: self.holder.live and state.leadership.local
        )
        for proxy in self.proxies:
            stack.push_async_callback(proxy.close)
        self.haproxies = Haproxies(ports.gateway)
        self.router_ports: tuple[RouterPort, ...] = (self.haproxies, *self.proxies, self.stores)
        self.routers: RouterChecks = RouterChecks(
            lambda: self.node, lambda: self.group, self.router_ports, self.haproxies, self.consensus.registry
        )

    def _make_side_effects(self, stack: AsyncExitStack) -> SideEffectHandlers:
        ports, calls = self.ports, SideEffectMetrics(self.ports.telemetry.meter)
        caller = HookCaller(ports.open_hook_channel, lambda: self.state.leadership.term, calls.of_hooks, ports.hooks)
        stack.callback(caller.close)
        update_store = calls.of_stores(self.stores.execute)
        return SideEffectHandlers(
            ports.hooks(),
            self.stores.names,
            caller.execute,
            update_store,
            caller.call,
            self.routers,
            self.export_copies.spread,
        )

    def _make_control_loop(self, stack: AsyncExitStack) -> None:
        settings, consensus, session_id = self.settings, self.consensus, str(new_uuid())
        self.holder: LeaseHolder = LeaseHolder(
            consensus, session_id, boot_id(), boottime_ns, lambda: self.app.consider(), self._is_able, self._may_rest
        )
        self.presence = Presence(consensus, session_id, self._is_able)
        self.stops = StopNotes(log_stop, consensus.note_stop)
        self.agents: AgentServicer = AgentServicer(
            lambda: self.node,
            lambda: self.group.recovery_endpoints,
            AgentRenewals.of(settings.tls_cert_file, consensus.record_certificate),
            lambda *request: self.planned_work.hand_over(*request),
            lambda: Rewinds(self.app),
            self.ports.trust,
        )
        self.node: RecoveryNode = RecoveryNode(
            settings.node,
            self.state,
            self.policies,
            self.holder,
            consensus,
            stack.enter_context(self.ports.open_executor(self.state, self.keys)),
            self.stops,
            settings.apply_timeout,
            self._make_side_effects(stack),
            self.agents,
            self.monitoring.refresh,
            partial(self.keys.unpin, self.pin_store),
            bool(settings.mysql_replication_user or settings.mysql_replication_credentials_query),
        )
        self.app: RecoveryApp = RecoveryApp(self.node)
        self.durability = self.app.durability_keeper(partial(consensus.set_durability_state, settings.node))

    def _make_watchers(self, channels: _Channels) -> None:
        ports, state, meter = self.ports, self.state, self.ports.telemetry.meter
        self.feeds = Feeds(
            state,
            channels.discovery,
            channels.analysis,
            self.consensus,
            self.settings.stream_silence,
            self._take_note,
            lambda leads: self.holder.note_leadership(leads=leads),
            self.keys.apply,
        )
        self.logins = ports.logins(self.node, self.keys)
        self.group: GroupWatch = GroupWatch(
            self.settings,
            self.node,
            self.feeds,
            self.logins,
            self.router_ports,
            self.haproxies,
            steady_channels(ports.open_channel),
            ports.check_host,
        )
        self.hook_checks = RebuildHookChecks(self.node)
        recorder = load_recorder(ports.observations_file) if ports.observations_file else None
        self.health = HealthMonitor(self.app, self.group.view, utc_now, self.hook_checks.failures, recorder)
        self.incidents = IncidentKeeper(state, self.health, StoredIncidents(channels.consensus))
        self.events = EventLog(state, self.health.clusters, lambda: self.health.fleet, lambda: self.feeds.has_quorum)
        add_health_gauges(meter, state, lambda: self.health.fleet, self.health.clusters.values)
        make_gauges(
            meter, lambda: self.stores.right, lambda: state.journal.open_count, lambda: len(self.app.known_blocked)
        )

    def _make_jobs(self) -> None:
        ports, app, consensus, keys = self.ports, self.app, self.consensus, self.keys
        self.records = Records(app, consensus)
        self.forcing = Forcing(app, ports.gateway.keep_routes, self.agents.release_hold, ports.forced_writes_file)
        self.forgetting = Forgetting(self.records, self.monitoring, self.consensus)
        self.releases = Releases(self.records, self.forgetting)
        self.admission = (
            ports.admission(self.node, keys, lambda: self.group.recovery_endpoints) if ports.admission else None
        )
        self.planned_work: PlannedWorkRequests = PlannedWorkRequests(
            app,
            consensus,
            self.monitoring,
            self.forgetting,
            ports.provision(keys),
            self.health.clusters,
            self.admission,
        )
        self.verifier = Verifier(self.node, consensus, partial(ports.open_comparer, keys))

    def _is_able(self) -> bool:
        return self.feeds.able(has_ready_peer=self.group.has_ready_peer) and not self.group.must_not_lead

    def _may_rest(self) -> bool:
        # ProxySQL is corrected without a guard, and a former primary is locked out the moment it responds.
        return not self.proxies and not self.app.awaits_former_primary

    def _take_note(self) -> None:
        self.holder.wake()
        self.changed.set()
        self.releases.notice()
        self.agents.notice()
        self.stores.notice()
        for proxy in self.proxies:
            proxy.notice()
        self.app.consider()

    def _list_events(self) -> Iterable[Notification]:
        return current_events(
            [record.recovery for record in self.state.journal.records.values()],
            self.incidents.current.values() if self.incidents.leads else (),
            lambda cluster_id: cooldown_of(self.policies.policy(cluster_id)),
            utc_now(),
        )

    def _find_lost_quorum(self) -> Iterable[Notification]:
        is_sender = self.group.view().reports_lost_quorum
        return of_lost_quorum(self.incidents.current.values(), utc_now(), is_sender=is_sender)

    def add_servicers(self, server: grpc.aio.Server) -> None:
        work = PlannedWorkServicer(self.planned_work, self.verifier, self.monitoring.read_schemas, self.health)
        previews = partial(preview, self.node, self.resolve)
        health = HealthServicer(
            self.health, self.state.cluster_or_standby, self.routers.forget, previews, self.logins.check_now
        )
        reports = NodeReportServicer(self.group.report, self.routers)
        testing = NotificationServicer(lambda: self.notifier.send_test(example(utc_now())))
        topology_pb2_grpc.add_TopologyServiceServicer_to_server(topology_servicer(self.app.requests), server)
        recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(RecoveryServicer(self.app), server)
        planned_work_pb2_grpc.add_PlannedWorkServiceServicer_to_server(work, server)
        clusters = ClusterServicer(self.records, self.forgetting, self.forcing)
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(clusters, server)
        find_cluster, check_seed = self.monitoring.find_cluster, self.monitoring.check_seed
        fleet = FleetRequests(self.records, self.consensus, find_cluster, check_seed, self.forgetting)
        fleet_pb2_grpc.add_FleetServiceServicer_to_server(FleetServicer(fleet), server)
        agent_pb2_grpc.add_AgentServiceServicer_to_server(self.agents, server)
        health_pb2_grpc.add_HealthServiceServicer_to_server(health, server)
        event_pb2_grpc.add_EventServiceServicer_to_server(EventServicer(self.events), server)
        server.add_generic_rpc_handlers([cluster_list_handler(self.health, self.monitoring.list_clusters)])
        replica_pb2_grpc.add_ReplicaServiceServicer_to_server(ReplicaServicer(self.state, self.policies), server)
        node_report_pb2_grpc.add_NodeReportServiceServicer_to_server(reports, server)
        notification_pb2_grpc.add_NotificationServiceServicer_to_server(testing, server)
        periods = ReportServicer(self.state, self.health, self.incidents, self.group.peer_channels)
        report_pb2_grpc.add_ReportServiceServicer_to_server(periods, server)
        node_report_pb2_grpc.add_ObservationServiceServicer_to_server(periods, server)
        incidents = IncidentServicer(self.state, self.incidents, self.audit.read_records)
        incident_pb2_grpc.add_IncidentServiceServicer_to_server(incidents, server)

    async def run(self) -> None:
        ports, node, app, notifier = self.ports, self.node, self.app, self.notifier
        async with asyncio.TaskGroup() as tasks:
            for part in (
                app.run(),
                self.holder.run(),
                self.presence.run(),
                self.stops.run(),
                apart(partial(self.keys.run, self.pin_store)),
                apart(partial(accept_confirmed_keys, node, partial(self.keys.confirm, self.pin_store))),
                self.stores.run(),
                *(apart(proxy.run) for proxy in self.proxies),
                apart(self.durability.run),
                apart(self.forcing.run),
                apart(self.releases.run),
                apart(partial(store_agents, node, partial(self.consensus.set_known_agent, node.name))),
                *map(apart, (ports.telemetry.run, notifier.run, self.logins.run, self.group.run, self.health.run)),
                apart(partial(notifier.watch, self._list_events, self._find_lost_quorum)),
                apart(partial(lift_blocks, node)),
                apart(ErrantTransactions(app).run),
                apart(BinaryLogs(app).run),
                apart(Drills(app, self.planned_work, self.health.clusters).run),
                apart(Homes(app, self.health.clusters).run),
                apart(self.planned_work.finish_drains),
                apart(self.verifier.run),
                apart(self.events.run),
                apart(self.incidents.run),
                apart(self.hook_checks.run),
                *([apart(partial(ports.keep_claims, node, self.keys, self._take_note))] if ports.keep_claims else ()),
                *([apart(partial(watch, node, self.keys, app.note_stall))] if (watch := ports.watch_commits) else ()),
                *([apart(self.admission.run)] if self.admission else ()),
                report_health(ports.set_health, self.feeds, self.state, self.changed),
                *(
                    [apart(partial(keep_saved, self.health.recorder, file))]
                    if (file := ports.observations_file)
                    else ()
                ),
                self.feeds.run(),
            ):
                tasks.create_task(part)

    async def stop(self) -> None:
        await self.holder.release()
        self.health.end_watches()
        self.events.end_watches(DependencyUnavailable("recovery", "it is stopping"))
        self.agents.end_streams()
        if self.ports.observations_file:
            await save_record(self.health.recorder, self.ports.observations_file)


def proxysql_of(
    settings: RecoverySettings,
    account: ProxysqlAccount,
    wanted: WantedClusters,
    resolve: Resolve,
    leads: Callable[[], bool],
) -> list[Proxysql]:
    """Return the ProxySQL servers, which this node corrects while it leads."""
    admins = (Admin(server, account, settings.key_value_timeout) for server in settings.proxysql_servers)
    return [Proxysql(admin, wanted, resolve, leads, settings.key_value_interval) for admin in admins]


def stores_of(settings: RecoverySettings, access: StoreAccess, node_state: NodeState, gateway: Gateway) -> Stores:
    """Return the key-value stores that publish the primaries; must be called in the event loop."""
    resolve = system_resolver(settings.key_value_timeout)
    withdrawals, of_site = Withdrawals(node_state, gateway.routes), settings.key_value_site_stores
    publishers = [
        StorePublisher(
            open_store(address, access),
            resolve,
            settings.key_value_prefix,
            partial(wanted_of, node_state),
            settings.key_value_interval,
            withdrawals.is_routed if address in of_site else None,
        )
        for address in dict.fromkeys((*settings.key_value_stores, *of_site))
    ]
    return Stores(node_state, publishers, withdrawals if of_site else None)


async def apart(part: Callable[[], Awaitable[None]]) -> None:
    """Run a component that no recovery depends on; after an error, log it and start the component again."""
    while True:
        try:
            return await part()
        except Exception:
            log.exception("recovery.report_failed")
            await asyncio.sleep(_AGAIN_S)


async def report_health(
    set_health: Callable[[str, bool], Awaitable[None]], feeds: Feeds, state: NodeState, changed: asyncio.Event
) -> None:
    """Keep the health of each service at this port up to date, including those that it relays."""
    reported: Mapping[str, bool] = {}
    while True:
        down, works = feeds.services_down, feeds.serving and feeds.has_quorum
        by_process = {
            "discovery": "discovery" not in down,
            "analysis": "analysis" not in down and "discovery" not in down,
            "consensus": feeds.has_quorum,
            "recovery": works,
        }
        others = {
            "": works,
            HEALTH_SERVICE_NAME: True,  # The verdict is served without a quorum, when it matters most.
            REPLICA_SERVICE_NAME: by_process["analysis"] and state.ready,
            LEADER_HEALTH: state.leadership.local,
        }
        if (present := by_process | others) != reported:
            reported = present
            by_name = {name: by_process[process_of(name)] for name in public_services()} | others
            for name, is_serving in by_name.items():
                await set_health(name, is_serving)
        await changed.wait()
        changed.clear()
