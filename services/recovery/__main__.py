"""`python -m services.recovery`: reads the settings, creates the adapters, and serves until SIGTERM."""

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import replace
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from primacy.recovery.v1 import (
    diagnostics_pb2_grpc,
    export_pb2_grpc,
    node_report_pb2_grpc,
)

from services.recovery.api.diagnostics_server import DIAGNOSTICS_SERVICE_NAME, DiagnosticsServicer
from services.recovery.api.export_server import EXPORT_SERVICE_NAME, ExportServicer
from services.recovery.assemble import RecoveryPorts, assemble
from services.recovery.clients.gateway import GatewayClient
from services.recovery.clients.host import HostChecks
from services.recovery.clients.lease_holder import LeaseChecks
from services.recovery.controller.forcing import FORCED_WRITES_FILE
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.state import NodeState
from services.recovery.core.model.hooks import Hooks
from services.recovery.execute.accounts import Credentials, ReplicationAccount, UpstreamPasswords
from services.recovery.execute.mysql.admission import HostAdmission
from services.recovery.execute.mysql.claims import GroupClaims
from services.recovery.execute.mysql.commit_watch import CommitWatch
from services.recovery.execute.mysql.provision import provision
from services.recovery.execute.mysql.reserve import ReserveExecutor, ReserveSessions
from services.recovery.execute.mysql.upstream_logins import UpstreamLogins
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.integrations.hooks.caller import open_hook_channel
from services.recovery.integrations.notifications.targets import Target
from services.recovery.integrations.proxysql.admin import ProxysqlAccount
from services.recovery.integrations.publish.ports import StoreAccount
from services.recovery.integrations.publish.stores import (
    StoreAccess,
)
from services.recovery.jobs.verify.comparer import MysqlComparer
from services.recovery.login_checks import LoginChecks
from services.recovery.ports import Executor
from services.recovery.settings import RecoverySettings
from services.shared.mysql.connect import ConnectionSettings, KeyPins
from services.shared.mysql.tcp import ADDRESSES
from services.shared.runtime.config.configuration import read_settings
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.reloading import Reloading
from services.shared.runtime.config.settings import store_directory
from services.shared.runtime.config.sources import drop_in_files
from services.shared.runtime.config.values import EXIT_CONFIG, OBSERVATIONS_FILE, config_path, read_secret
from services.shared.runtime.rpc.audit_trail import to_consensus
from services.shared.runtime.rpc.grpc_client import open_blocking_channel, open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.trust_source import TrustFollower
from services.shared.runtime.service import Serve, ServiceFailed, run_alone
from services.shared.runtime.telemetry.providers import Telemetry

log = logging.getLogger(__name__)


class UnusableFile(ValueError):
    """A configuration file is not valid; the text names the file and the error."""


def read_setting_file[T](file: Path | None, default: T, read: Callable[[str], T]) -> Callable[[], T]:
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
    if file is None:
        return lambda: settings
    return Reloading(lambda: read_settings(RecoverySettings, environ), file, drop_ins=lambda: drop_in_files(file))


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
        return ReplicationAccount(user, read_setting_file(file, "", str), file) if user else None

    try:
        reader = account(
            settings.mysql_reader_user, settings.mysql_reader_password_file or settings.mysql_password_file
        )
    except OSError:  # No failover needs it, so recovery starts, and `HostChecks` reports the file.
        reader = account(settings.mysql_reader_user, None)
    passwords = UpstreamPasswords(
        settings.mysql_password_file.parent if settings.mysql_password_file else settings.data_dir
    )
    return Credentials(
        settings.mysql_replication_credentials_query,
        account(settings.mysql_replication_user, settings.mysql_replication_password_file),
        account(settings.mysql_clone_user, settings.mysql_clone_password_file),
        upstream_password=passwords,
        upstream_login=UpstreamLogins(passwords, verified_only=settings.mysql_verified_only),
        password_file=settings.mysql_password_file,
        reader=reader,
    )


def store_access(settings: RecoverySettings) -> StoreAccess:
    certificate, key = settings.key_value_cert_file, settings.key_value_key_file
    return StoreAccess(
        settings.key_value_timeout,
        settings.key_value_ca_file,
        read_setting_file(settings.consul_token_file, "", str.strip),
        StoreAccount(settings.etcd_user, read_setting_file(settings.etcd_password_file, "", str)),
        StoreAccount(settings.zookeeper_user, read_setting_file(settings.zookeeper_password_file, "", str)),
        (certificate, key) if certificate and key else None,
    )


@dataclass(frozen=True, slots=True)
class Inputs:
    """The contents of the files named in the settings."""

    reach: ExecutorSettings
    access: StoreAccess
    proxysql: ProxysqlAccount
    hooks: Callable[[], Hooks]
    targets: Callable[[], tuple[Target, ...]]
    store_dirs: tuple[Path, ...]

    @classmethod
    def read(cls, settings: RecoverySettings, environ: Mapping[str, str]) -> Inputs:
        """Read the files; raises the same errors as `read_setting_file`."""
        current, with_stores = reloading(settings, environ), (Service.CONSENSUS, Service.DISCOVERY, Service.ANALYSIS)
        return cls(
            executor_settings(settings),
            store_access(settings),
            ProxysqlAccount(settings.proxysql_user, read_setting_file(settings.proxysql_password_file, "admin", str)),
            lambda: current().hooks,
            lambda: current().notify,
            tuple(filter(None, (store_directory(service, environ) for service in with_stores))),
        )


async def serve(settings: RecoverySettings, inputs: Inputs, stop: asyncio.Event) -> None:
    telemetry = Telemetry(settings, "recovery")
    reserves: ReserveSessions = {}

    def reach(node_state: NodeState, keys: KeyPins) -> ExecutorSettings:
        connection = replace(inputs.reach.connection, pins=keys)
        return replace(
            inputs.reach,
            connection=connection,
            servers=lambda: node_state.snapshot,
            store_ids=lambda: node_state.store_ids,
        )

    @contextmanager
    def open_executor(node_state: NodeState, keys: KeyPins) -> Iterator[Executor]:
        executor = ReserveExecutor(reach(node_state, keys), reserves)
        try:
            yield executor
        finally:
            executor.stop()

    def reader_connection() -> ConnectionSettings:
        return settings.connection(settings.connect_timeout, reader=True)

    def admission(node: RecoveryNode, keys: KeyPins, node_endpoints: Callable[[], Sequence[str]]) -> HostAdmission:
        return HostAdmission(node, reach(node.state, keys), settings.managed_accounts, node_endpoints)

    trust = TrustFollower(settings.consensus_endpoint, settings)
    ports = RecoveryPorts(
        open_channel=partial(open_channel, settings=settings),
        open_hook_channel=partial(open_hook_channel, settings),
        set_health=lambda name, serving: server.set_serving(name, serving=serving),
        add_audit_record=lambda record: server.audit_trail.add(record),
        open_executor=open_executor,
        logins=lambda node, keys: LoginChecks(
            node, reach(node.state, keys), has_managed_accounts=bool(settings.managed_accounts)
        ),
        gateway=GatewayClient(settings),
        provision=lambda keys: partial(provision, replace(inputs.reach.connection, pins=keys), reader_connection),
        open_comparer=lambda keys: MysqlComparer(replace(reader_connection(), pins=keys)),
        telemetry=telemetry,
        hooks=inputs.hooks,
        targets=inputs.targets,
        store_access=inputs.access,
        proxysql_account=inputs.proxysql,
        check_host=HostChecks(settings, inputs.hooks, inputs.store_dirs),
        trust=lambda: trust.state,
        keep_claims=lambda node, keys, notice: GroupClaims(node, reach(node.state, keys).connection, notice).run(),
        watch_commits=lambda node, keys, on_stall: CommitWatch(node, reach(node.state, keys), reserves, on_stall).run(),
        admission=admission if settings.managed_accounts else None,
        observations_file=settings.data_dir / OBSERVATIONS_FILE,
        forced_writes_file=settings.data_dir / FORCED_WRITES_FILE,
    )
    async with assemble(settings, ports) as recovery:
        api, node_state = recovery.api, recovery.app.node.state
        ADDRESSES.known_server = lambda key: node_state.snapshot.instances.get(key)
        neighbours = {
            "discovery": settings.discovery_endpoint,
            "analysis": settings.analysis_endpoint,
            "consensus": settings.consensus_endpoint,
        }
        server: GrpcServer = GrpcServer(
            settings,
            api.domain,
            api.errors,
            [*api.services, EXPORT_SERVICE_NAME, DIAGNOSTICS_SERVICE_NAME],
            interceptors=[*telemetry.interceptors, *api.interceptors],
            trust=trust,
            audit=to_consensus(settings.consensus_endpoint, settings),
            discovery_endpoint=settings.discovery_endpoint,
            admits_tokens=True,
            relay_to=neighbours,
        )
        api.add_servicers(server.grpc)
        connection = reach(node_state, recovery.keys).connection
        exports = ExportServicer(
            node_state, recovery.app.node.agents, connection, settings.export_dir, recovery.export_copies
        )
        export_pb2_grpc.add_ExportServiceServicer_to_server(exports, server.grpc)
        node_report_pb2_grpc.add_ExportCopyServiceServicer_to_server(exports, server.grpc)
        diagnostics = DiagnosticsServicer(settings, neighbours, ports.open_channel)
        diagnostics_pb2_grpc.add_DiagnosticsServiceServicer_to_server(diagnostics, server.grpc)
        port = server.listen_or_fail(settings.listen)
        await telemetry.listen()
        checks = LeaseChecks(recovery.holder, lambda: open_blocking_channel(settings.consensus_endpoint, settings))
        await server.start()
        log.info("recovery.serving", extra={"port": port, "policy": settings.policy.value})
        checks.start()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(recovery.run())
            await stop.wait()
            running.cancel()
            await asyncio.wait((running,))  # No statement is sent to a server after the lease is released.
            await recovery.stop()
            await server.stop()
        await asyncio.to_thread(checks.stop)  # Its last call may need this event loop, if consensus shares it.
    telemetry.close()
    log.info("recovery.stopped")


@contextmanager
def prepared(settings: RecoverySettings) -> Iterator[Serve]:
    try:
        inputs = Inputs.read(settings, os.environ)
    except UnusableFile as error:
        raise ServiceFailed(EXIT_CONFIG, str(error)) from None
    except OSError as error:
        raise ServiceFailed(EXIT_CONFIG, f"cannot read {error.filename}: {error.strerror}") from None
    yield partial(serve, settings, inputs)


def main(internal: Mapping[str, object] | None = None) -> int:
    return run_alone("recovery", RecoverySettings, prepared, internal)


if __name__ == "__main__":
    sys.exit(main())
