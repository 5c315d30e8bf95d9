"""Connects the parts of recovery to each other and to its ports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.audit_pb2 import AuditRecord
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.recovery.v1 import (
    agent_pb2_grpc,
    cluster_pb2_grpc,
    health_pb2_grpc,
    node_report_pb2_grpc,
    notification_pb2_grpc,
    planned_work_pb2_grpc,
    recovery_pb2_grpc,
    topology_pb2_grpc,
)

from services.recovery.api.agent_server import AgentRenewals, AgentServicer
from services.recovery.api.cluster_server import CLUSTER_SERVICE_NAME, ClusterServicer
from services.recovery.api.planned_work_server import PLANNED_WORK_SERVICE_NAME, PlannedWorkServicer
from services.recovery.api.proxysql_preview import preview
from services.recovery.api.recovery_server import (
    ERROR_DOMAIN,
    ERRORS,
    FORWARD_WITHIN_S,
    HEALTH_SERVICE_NAME,
    NOTIFICATION_SERVICE_NAME,
    SERVICE_NAME,
    TOPOLOGY_SERVICE_NAME,
    HealthServicer,
    NodeReportServicer,
    NotificationServicer,
    RecoveryServicer,
    carrying,
    topology_servicer,
)
from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.clients.discovery import DiscoveryClient
from services.recovery.clients.feeds import Feeds
from services.recovery.clients.lease_holder import LeaseHolder, Presence
from services.recovery.clients.nodes import Gateway, GroupWatch, Haproxies, Logins
from services.recovery.clients.routers import RouterChecks
from services.recovery.clients.server_keys import ServerKeys
from services.recovery.controller.audit import StopNotes, log_stop
from services.recovery.controller.declarations import Declarations
from services.recovery.controller.healing import lift_blocks
from services.recovery.controller.known_agents import store_agents
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.policy import Policies
from services.recovery.controller.rebuild_hook import RebuildHookChecks
from services.recovery.controller.rewinds import Rewinds
from services.recovery.controller.state import NodeState
from services.recovery.core.model.hooks import Hooks
from services.recovery.core.model.step import StepKind
from services.recovery.health.monitor import HealthMonitor
from services.recovery.integrations.health_metrics import add_health_gauges
from services.recovery.integrations.hooks.caller import HookCaller
from services.recovery.integrations.notifications.audit import AuditedMessages
from services.recovery.integrations.notifications.messages import (
    Notification,
    Target,
    current_events,
    example,
    of_lost_quorum,
)
from services.recovery.integrations.notifications.notifier import Notifier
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
from services.recovery.jobs.planned_work import PlannedWorkRequests
from services.recovery.jobs.purge import BinaryLogs
from services.recovery.jobs.verify.verifier import Verifier
from services.recovery.ports import (
    Admission,
    Executor,
    Provision,
    RouterPort,
    SideEffectHandler,
    SideEffectHandlers,
    TableComparer,
)
from services.recovery.settings import RecoverySettings
from services.shared.mysql.connect import KeyPins
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import boot_id, boottime_ns, utc_now
from services.shared.runtime.rpc.assembly import Api, OpenChannel, SetServing
from services.shared.runtime.rpc.forwarding import ForwardInterceptor
from services.shared.runtime.rpc.timestamps import ClockInterceptor, steady_channels
from services.shared.runtime.system import new_uuid
from services.shared.runtime.telemetry.providers import Telemetry

log = logging.getLogger(__name__)

_AGAIN_S: Final = 5.0
_SERVICES: Final = (
    SERVICE_NAME,
    TOPOLOGY_SERVICE_NAME,
    CLUSTER_SERVICE_NAME,
    PLANNED_WORK_SERVICE_NAME,
    NOTIFICATION_SERVICE_NAME,
    HEALTH_SERVICE_NAME,
)


@dataclass(frozen=True, slots=True)
class RecoveryPorts:
    """The outside of recovery. Hooks, targets, key-value stores and ProxySQL are contacted only if any are configured.

    Attributes:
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
        admission: Returns what admits new hosts, given a function for the endpoints of all nodes; None = nothing does.
    """

    open_channel: OpenChannel
    open_hook_channel: OpenChannel
    set_serving: SetServing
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
    admission: Callable[[RecoveryNode, KeyPins, Callable[[], Sequence[str]]], Admission] | None = None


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
    run: Callable[[], Coroutine[Any, Any, None]]
    stop: Callable[[], Awaitable[None]]


@asynccontextmanager
async def assemble(settings: RecoverySettings, ports: RecoveryPorts) -> AsyncIterator[RecoveryService]:
    """Yield the service, which does not run yet; close its executor and channels afterwards."""
    node_state, telemetry = NodeState(), ports.telemetry
    policies = Policies(node_state, Policy(mode=settings.policy))
    calls = SideEffectMetrics(telemetry.meter)
    open_channel = steady_channels(ports.open_channel)
    async with (
        open_channel(settings.discovery_endpoint) as discovery,
        open_channel(settings.analysis_endpoint) as analysis,
        open_channel(settings.consensus_endpoint) as consensus_channel,
        AsyncExitStack() as stack,
    ):
        consensus = ConsensusClient(consensus_channel)
        sent = AuditedMessages(consensus_channel, ports.add_audit_record, settings.node)
        notifier = Notifier(
            ports.targets, (settings.link_url, settings.trace_url), sent, lambda: node_state.leadership.local
        )
        reporter = Reporter(settings.node, node_state, policies, telemetry.meter, telemetry.tracing, notifier)
        node_state.on_begin, node_state.on_end = reporter.began, reporter.ended
        keys = ServerKeys(partial(consensus.pin_server_key, settings.node))
        executor = stack.enter_context(ports.open_executor(node_state, keys))
        stops = StopNotes(log_stop, consensus.note_stop)
        stores = stores_of(settings, ports.store_access, node_state, ports.gateway)
        resolve = system_resolver(settings.key_value_timeout)
        wanted = WantedClusters(node_state, policies, settings.proxysql_hostgroups, settings.proxysql_addresses)
        proxies = proxysql_of(
            settings, ports.proxysql_account, wanted, resolve, lambda: holder.live and node_state.leadership.local
        )
        for proxy in proxies:
            stack.push_async_callback(proxy.close)
        haproxies = Haproxies(ports.gateway)
        router_ports: tuple[RouterPort, ...] = (haproxies, *proxies, stores)
        caller = HookCaller(ports.open_hook_channel, lambda: node_state.leadership.term, calls.of_hooks, ports.hooks)
        stack.callback(caller.close)
        routers: RouterChecks = RouterChecks(lambda: node, lambda: group, router_ports, haproxies, consensus.registry)
        by_kind: dict[StepKind, SideEffectHandler] = {
            StepKind.HOOK: caller.execute,
            StepKind.STORE: calls.of_stores(stores.execute),
            StepKind.ROUTE: routers.execute,
        }
        changed = asyncio.Event()
        session_id = str(new_uuid())

        def able() -> bool:
            return feeds.able(has_ready_peer=group.has_ready_peer) and not group.must_not_lead

        def may_rest() -> bool:
            # ProxySQL is corrected without a guard, and a former primary is locked out the moment it responds.
            return not proxies and not app.awaits_former_primary

        holder = LeaseHolder(consensus, session_id, boot_id(), boottime_ns, lambda: app.consider(), able, may_rest)
        renewals = AgentRenewals.of(settings.tls_cert_file, consensus.record_certificate)
        agents: AgentServicer = AgentServicer(
            lambda: node,
            lambda: group.recovery_endpoints,
            renewals,
            lambda *request: planned_work.hand_over(*request),
            lambda: Rewinds(app),
            ports.trust,
        )
        monitoring = DiscoveryClient(discovery)
        node = RecoveryNode(
            settings.node,
            node_state,
            policies,
            holder,
            consensus,
            executor,
            stops,
            settings.apply_timeout,
            SideEffectHandlers(ports.hooks(), stores.names, by_kind, caller.call, routers),
            agents,
            monitoring.refresh,
            partial(keys.unpin, partial(consensus.delete_server_key, settings.node)),
            bool(settings.mysql_replication_user or settings.mysql_replication_credentials_query),
        )
        app = RecoveryApp(node)
        durability = app.durability_keeper(partial(consensus.set_durability_state, settings.node))

        def events() -> Iterable[Notification]:
            return current_events(
                [record.recovery for record in node_state.records.values()],
                app.known_blocked,
                node_state.findings,
                health.fleet,
                health.clusters.values(),
                lambda cluster_id: policies.policy(cluster_id).block_period,
                utc_now(),
            )

        def lost_quorum() -> Notification | None:
            return of_lost_quorum(health.fleet, utc_now()) if group.view().reports_lost_quorum else None

        def take_note() -> None:
            holder.wake()
            changed.set()
            agents.notice()
            stores.notice()
            for proxy in proxies:
                proxy.notice()
            app.consider()

        feeds = Feeds(
            node_state,
            discovery,
            analysis,
            consensus,
            settings.stream_silence,
            take_note,
            lambda leads: holder.note_leadership(leads=leads),
            keys.apply,
        )
        presence = Presence(consensus, session_id, able)
        logins = ports.logins(node, keys)
        group = GroupWatch(settings, node, feeds, logins, router_ports, haproxies, open_channel, ports.check_host)
        hook_checks = RebuildHookChecks(node)
        health = HealthMonitor(app, group.view, hook_failures=hook_checks.failures)
        add_health_gauges(telemetry.meter, node_state, lambda: health.fleet, health.clusters.values)
        make_gauges(
            telemetry.meter, lambda: stores.right, lambda: node_state.open_count, lambda: len(app.known_blocked)
        )

        declarations = Declarations(app, consensus, monitoring)
        admission = None if ports.admission is None else ports.admission(node, keys, lambda: group.recovery_endpoints)
        planned_work: PlannedWorkRequests = PlannedWorkRequests(
            app, consensus, monitoring, declarations, ports.provision(keys), health.clusters, admission
        )
        verifier = Verifier(node, consensus, partial(ports.open_comparer, keys))

        def add_servicers(server: grpc.aio.Server) -> None:
            topology_pb2_grpc.add_TopologyServiceServicer_to_server(topology_servicer(app.requests), server)
            recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(RecoveryServicer(app), server)
            planned_work_pb2_grpc.add_PlannedWorkServiceServicer_to_server(
                PlannedWorkServicer(planned_work, verifier, monitoring.read_schemas, health), server
            )
            cluster_pb2_grpc.add_ClusterServiceServicer_to_server(ClusterServicer(declarations), server)
            agent_pb2_grpc.add_AgentServiceServicer_to_server(agents, server)
            health_pb2_grpc.add_HealthServiceServicer_to_server(
                HealthServicer(
                    health,
                    node_state.cluster_or_standby,
                    routers.forget,
                    partial(preview, node, resolve),
                    logins.check_now,
                ),
                server,
            )
            node_report_pb2_grpc.add_NodeReportServiceServicer_to_server(
                NodeReportServicer(group.report, routers), server
            )
            testing = NotificationServicer(lambda: notifier.send_test(example(utc_now())))
            notification_pb2_grpc.add_NotificationServiceServicer_to_server(testing, server)

        async def run() -> None:
            async with asyncio.TaskGroup() as tasks:
                for part in (
                    app.run(),
                    holder.run(),
                    presence.run(),
                    stops.run(),
                    apart(keys.run),
                    stores.run(),
                    *(apart(proxy.run) for proxy in proxies),
                    apart(durability.run),
                    apart(partial(store_agents, node, partial(consensus.set_known_agent, settings.node))),
                    *map(apart, (telemetry.run, notifier.run, logins.run, group.run, health.run)),
                    apart(partial(notifier.watch, events, lost_quorum)),
                    apart(partial(lift_blocks, node)),
                    apart(ErrantTransactions(app).run),
                    apart(BinaryLogs(app).run),
                    apart(Drills(app, planned_work, health.clusters).run),
                    apart(verifier.run),
                    apart(hook_checks.run),
                    *([apart(partial(ports.keep_claims, node, keys, take_note))] if ports.keep_claims else ()),
                    *([apart(admission.run)] if admission else ()),
                    report_health(ports.set_serving, feeds, changed),
                    feeds.run(),
                ):
                    tasks.create_task(part)

        async def stop() -> None:
            await holder.release()
            health.end_watches()
            agents.end_streams()

        forwarding = ForwardInterceptor(carrying(ports.open_channel), FORWARD_WITHIN_S)
        api = Api(ERROR_DOMAIN, ERRORS, _SERVICES, add_servicers, [forwarding, ClockInterceptor()])
        yield RecoveryService(api, app, health, holder, keys, run, stop)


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


async def report_health(set_serving: SetServing, feeds: Feeds, changed: asyncio.Event) -> None:
    serving: bool | None = None
    while True:
        if feeds.serving is not serving:
            serving = feeds.serving
            await set_serving(serving)
        await changed.wait()
        changed.clear()
