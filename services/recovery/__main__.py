"""`python -m services.recovery`: reads the settings, creates all components, and serves until SIGTERM."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from primacy.recovery.v1 import (
    agent_pb2_grpc,
    export_pb2_grpc,
    health_pb2_grpc,
    node_report_pb2_grpc,
    notification_pb2_grpc,
    recovery_pb2_grpc,
    topology_pb2_grpc,
)

from services.recovery.agent_server import AgentServicer
from services.recovery.app import RecoveryApp
from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.clients.downtimes import LostDowntimes
from services.recovery.clients.feeds import Feeds
from services.recovery.clients.lease_holder import LeaseChecks, LeaseHolder, Presence
from services.recovery.clients.nodes import GroupWatch
from services.recovery.clients.server_keys import ServerKeys
from services.recovery.core.hooks import Hooks
from services.recovery.core.model.step import StepKind
from services.recovery.core.policy import PlanningPolicy
from services.recovery.execute.executor import MysqlExecutor
from services.recovery.execute.logins import LoginChecks
from services.recovery.execute.queries import Credentials, ReplicationAccount
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.export_server import EXPORT_SERVICE_NAME, ExportServicer
from services.recovery.health import HealthMonitor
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
from services.recovery.integrations.publish.etcd import EtcdAccount
from services.recovery.integrations.publish.proxysql import (
    ProxysqlAccount,
    ProxysqlPublisher,
    ProxysqlServer,
    wanted_writers,
)
from services.recovery.integrations.publish.stores import (
    StoreAccess,
    StorePublisher,
    Stores,
    open_store,
    system_resolver,
    wanted_of,
)
from services.recovery.integrations.reporter import Reporter, SideEffectMetrics, make_gauges
from services.recovery.node.audit import StopNotes, log_stop
from services.recovery.node.node import RecoveryNode
from services.recovery.node.policy import Policies
from services.recovery.node.state import NodeState
from services.recovery.ports import SideEffectHandler, SideEffectHandlers
from services.recovery.server import (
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
from services.recovery.settings import RecoverySettings
from services.shared.runtime.audit_trail import to_consensus
from services.shared.runtime.clock import boot_id, boottime_ns, utc_now
from services.shared.runtime.configuration import read_settings
from services.shared.runtime.forwarding import ForwardInterceptor
from services.shared.runtime.grpc_client import open_blocking_channel, open_channel
from services.shared.runtime.grpc_server import GrpcServer, UnsafeListener, stop_signal
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.reloading import Reloading
from services.shared.runtime.settings import start_service
from services.shared.runtime.telemetry import Telemetry
from services.shared.runtime.values import EXIT_CONFIG, config_path, read_secret

log = logging.getLogger(__name__)

_AGAIN_S: Final = 5.0

T = TypeVar("T")


class UnusableFile(ValueError):
    """A configuration file is not valid; the text names the file and the error."""


def read_setting_file(file: Path | None, default: T, read: Callable[[str], T]) -> Callable[[], T]:
    """Return a function for the current content of a file in the settings, or for the default if there is none.

    Raises:
        OSError: It cannot be read.
        UnusableFile: It is not valid.
    """
    try:
        return (lambda: default) if file is None else Reloading(lambda: read(read_secret(file)), file)
    except ValueError as error:
        raise UnusableFile(f"{file}: {error}") from None


def reloading(settings: RecoverySettings, environ: Mapping[str, str]) -> Callable[[], RecoverySettings]:
    """Return a function for the settings according to the node's file now; a file with any mistake changes nothing."""
    file = config_path(environ)
    return (lambda: settings) if file is None else Reloading(lambda: read_settings(RecoverySettings, environ), file)


def executor_settings(settings: RecoverySettings) -> ExecutorSettings:
    return ExecutorSettings(
        settings.connection(settings.connect_timeout),
        StepLimits(write_block=settings.write_block),
        credentials=credentials(settings),
        export_dir=settings.export_dir,
    )


def credentials(settings: RecoverySettings) -> Credentials:
    """Return the sources of replication accounts for servers that have none."""

    def account(user: str, file: Path | None) -> ReplicationAccount | None:
        return ReplicationAccount(user, read_setting_file(file, "", str)) if user else None

    return Credentials(
        settings.mysql_replication_credentials_query,
        account(settings.mysql_replication_user, settings.mysql_replication_password_file),
        account(settings.mysql_clone_user, settings.mysql_clone_password_file),
    )


def store_access(settings: RecoverySettings) -> StoreAccess:
    return StoreAccess(
        settings.key_value_timeout,
        settings.key_value_ca_file,
        read_setting_file(settings.consul_token_file, "", str),
        EtcdAccount(settings.etcd_user, read_setting_file(settings.etcd_password_file, "", str)),
    )


def proxysql_of(
    settings: RecoverySettings, account: ProxysqlAccount, node_state: NodeState, leads: Callable[[], bool]
) -> ProxysqlPublisher:
    """Return the publisher that updates ProxySQL servers while this node leads."""
    return ProxysqlPublisher(
        [ProxysqlServer(server, account, settings.key_value_timeout) for server in settings.proxysql_servers],
        lambda: wanted_writers(node_state, settings.proxysql_hostgroups) if leads() else {},
        lambda: (
            leads(),
            node_state.publications,
            [record.recovery.recovery_id for record in node_state.open_records()],
        ),
        settings.key_value_interval,
    )


def stores_of(settings: RecoverySettings, access: StoreAccess, node_state: NodeState) -> Stores:
    """Return the key-value stores that publish the primaries; must be called in the event loop."""
    resolve = system_resolver(settings.key_value_timeout)
    publishers = [
        StorePublisher(
            open_store(address, access),
            resolve,
            settings.key_value_prefix,
            partial(wanted_of, node_state),
            settings.key_value_interval,
        )
        for address in settings.key_value_stores
    ]
    return Stores(node_state, publishers)


@dataclass(frozen=True, slots=True)
class Inputs:
    """The contents of the files named in the settings."""

    reach: ExecutorSettings
    access: StoreAccess
    proxysql: ProxysqlAccount
    hooks: Callable[[], Hooks]
    targets: Callable[[], tuple[Target, ...]]

    @classmethod
    def read(cls, settings: RecoverySettings, environ: Mapping[str, str]) -> Inputs:
        """Read the files; raises the same errors as `read_setting_file`."""
        current = reloading(settings, environ)
        return cls(
            executor_settings(settings),
            store_access(settings),
            ProxysqlAccount(settings.proxysql_user, read_setting_file(settings.proxysql_password_file, "admin", str)),
            lambda: current().hooks,
            lambda: current().notify,
        )


async def serve(settings: RecoverySettings, inputs: Inputs) -> int:
    stop = stop_signal()
    forwarding = ForwardInterceptor(carrying(partial(open_channel, settings=settings)), FORWARD_WITHIN_S)
    services = [
        SERVICE_NAME,
        TOPOLOGY_SERVICE_NAME,
        NOTIFICATION_SERVICE_NAME,
        HEALTH_SERVICE_NAME,
        EXPORT_SERVICE_NAME,
    ]
    node_state = NodeState()
    policies = Policies(node_state, PlanningPolicy(mode=settings.policy))
    telemetry = Telemetry(settings, "recovery")
    server = GrpcServer(
        settings,
        ERROR_DOMAIN,
        ERRORS,
        services,
        interceptors=[*telemetry.interceptors, forwarding],
        audit=to_consensus(settings.consensus_endpoint, settings),
        discovery_endpoint=settings.discovery_endpoint,
        relay_to={
            "discovery": settings.discovery_endpoint,
            "analysis": settings.analysis_endpoint,
            "consensus": settings.consensus_endpoint,
        },
    )
    try:
        port = server.listen(settings.listen)
    except (UnsafeListener, RuntimeError, OSError) as error:
        sys.stderr.write(f"cannot listen on {settings.listen}: {error}\n")
        return EXIT_CONFIG
    try:
        await telemetry.listen()
    except OSError as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFIG
    calls = SideEffectMetrics(telemetry.meter)
    async with (
        open_channel(settings.discovery_endpoint, settings) as discovery,
        open_channel(settings.analysis_endpoint, settings) as analysis,
        open_channel(settings.consensus_endpoint, settings) as consensus_channel,
    ):
        consensus = ConsensusClient(consensus_channel)
        sent = AuditedMessages(consensus_channel, server.audit_trail.add, settings.node)
        notifier = Notifier(
            inputs.targets, (settings.link_url, settings.trace_url), sent, lambda: node_state.leadership.local
        )
        reporter = Reporter(settings.node, node_state, policies, telemetry.meter, telemetry.tracing, notifier)
        node_state.on_begin, node_state.on_end = reporter.began, reporter.ended
        keys = ServerKeys(partial(consensus.pin_server_key, settings.node))
        connection = replace(inputs.reach.connection, pins=keys)
        reach = replace(inputs.reach, connection=connection, servers=lambda: node_state.snapshot)
        executor = MysqlExecutor(reach)
        stops = StopNotes(log_stop, consensus.note_stop)
        stores = stores_of(settings, inputs.access, node_state)
        proxies = proxysql_of(
            settings, inputs.proxysql, node_state, lambda: holder.live and node_state.leadership.local
        )
        caller = HookCaller(settings, lambda: node_state.leadership.term, calls.of_hooks, inputs.hooks)
        lost = LostDowntimes(
            consensus,
            node_state,
            lambda cluster_id: policies.policy(cluster_id).lost_downtime,
            lambda: holder.live and node_state.leadership.local,
        )
        by_kind: dict[StepKind, SideEffectHandler] = {
            StepKind.HOOK: caller.execute,
            StepKind.STORE: calls.of_stores(stores.execute),
            StepKind.DOWNTIME: lost.execute,
            StepKind.END_DOWNTIME: lost.execute,
        }
        changed = asyncio.Event()
        session_id = str(uuid.uuid4())
        holder = LeaseHolder(
            consensus, session_id, boot_id(), boottime_ns, changed=lambda: app.consider(), able=lambda: feeds.able()
        )
        agents: AgentServicer = AgentServicer(lambda: node, lambda: group.recovery_endpoints, settings.tls_cert_file)
        node = RecoveryNode(
            settings.node,
            node_state,
            policies,
            holder,
            consensus,
            executor,
            stops,
            settings.drain_timeout,
            SideEffectHandlers(inputs.hooks(), stores.names, by_kind, caller.call, lost.end),
            agents,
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
            changed.set()
            agents.notice()
            stores.notice()
            proxies.notice()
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
        presence = Presence(consensus, session_id, feeds.able)
        topology_pb2_grpc.add_TopologyServiceServicer_to_server(topology_servicer(app.requests), server.grpc)
        recovery_pb2_grpc.add_RecoveryServiceServicer_to_server(RecoveryServicer(app), server.grpc)
        agent_pb2_grpc.add_AgentServiceServicer_to_server(agents, server.grpc)
        exports = ExportServicer(node_state, connection, settings.export_dir)
        export_pb2_grpc.add_ExportServiceServicer_to_server(exports, server.grpc)
        logins = LoginChecks(node, reach)
        group = GroupWatch(
            settings, node, feeds, logins, lambda: [*filter(None, proxies.errors.values()), *stores.errors]
        )
        health = HealthMonitor(app, group.view)
        verdicts = HealthServicer(health, node_state.cluster_of)
        health_pb2_grpc.add_HealthServiceServicer_to_server(verdicts, server.grpc)
        node_report_pb2_grpc.add_NodeReportServiceServicer_to_server(NodeReportServicer(group.report), server.grpc)
        add_health_gauges(telemetry.meter, node_state, lambda: health.fleet, health.clusters.values)
        testing = NotificationServicer(lambda: notifier.send_test(example(utc_now())))
        notification_pb2_grpc.add_NotificationServiceServicer_to_server(testing, server.grpc)
        make_gauges(
            telemetry.meter, lambda: stores.right, lambda: node_state.open_count, lambda: len(app.known_blocked)
        )
        checks = LeaseChecks(holder, lambda: open_blocking_channel(settings.consensus_endpoint, settings))
        await server.start()
        log.info("recovery.serving", extra={"port": port, "policy": settings.policy.value})
        checks.start()
        async with asyncio.TaskGroup() as tasks:
            parts = (
                app.run(),
                holder.run(),
                presence.run(),
                stops.run(),
                apart(keys.run),
                stores.run(),
                proxies.run(),
                lost.run(),
                apart(durability.run),
                *map(apart, (telemetry.run, notifier.run, logins.run, group.run, health.run)),
                apart(partial(notifier.watch, events, lost_quorum)),
                report_health(server, feeds, changed),
                feeds.run(),
            )
            running = [tasks.create_task(part) for part in parts]
            await stop.wait()
            for task in running:
                task.cancel()
            await asyncio.wait(running)  # No statement is sent to a server after the lease is released.
            await holder.release()
            health.end_watches()
            agents.end_streams()
            await server.stop()
        checks.stop()
        executor.stop()
        caller.close()
        telemetry.close()
    log.info("recovery.stopped")
    return 0


async def apart(part: Callable[[], Awaitable[None]]) -> None:
    """Run a component that no recovery depends on; after an error, log it and start the component again."""
    while True:
        try:
            return await part()
        except Exception:
            log.exception("recovery.report_failed")
            await asyncio.sleep(_AGAIN_S)


async def report_health(server: GrpcServer, feeds: Feeds, changed: asyncio.Event) -> None:
    serving: bool | None = None
    while True:
        if feeds.serving is not serving:
            serving = feeds.serving
            await server.set_all_serving(serving=serving)
        await changed.wait()
        changed.clear()


def main(internal: Mapping[str, object] | None = None) -> int:
    settings = start_service(RecoverySettings, "recovery", internal)
    try:
        inputs = Inputs.read(settings, os.environ)
    except UnusableFile as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFIG
    except OSError as error:
        sys.stderr.write(f"cannot read {error.filename}: {error.strerror}\n")
        return EXIT_CONFIG
    tune_for_latency()
    return asyncio.run(serve(settings, inputs))


if __name__ == "__main__":
    sys.exit(main())
