"""What a DBA does in an ordinary month. The fault happens at the `yield` of an activity."""

import asyncio
import contextlib
import enum
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from primacy.recovery.v1.recovery_pb2 import RECOVERY_KIND_DEGRADE

from benchmarks.availability.cluster import ActivityFailed, Cluster, await_requirement, require_protection
from benchmarks.availability.workers import near_connection_limit
from lab.sites import CLUSTER, SQL_ERRORS, Server
from lab.sites.node import Api
from lab.small_disk import other_data

_REPORT: Final = ("START TRANSACTION WITH CONSISTENT SNAPSHOT", "SELECT COUNT(*) FROM app.orders")
_ABSENCE_S: Final = 8
"""Right after the loss of a replica, not even a DBA could tell whether it alone had the last writes."""
_UPDATE_MB: Final = 4
"""What an update of all orders writes to the binary log."""
_FREE_MB: Final = 128
"""A quarter of a disk, and enough for a copy of a server."""
_STUTTER_S: Final = (3.2, 0.3)
"""For how long a host that swaps stands still, and then runs."""
_STUTTER_COUNT: Final = 5


class ReplicaState(enum.Enum):
    """What an activity leaves of its replica, for a DBA who needs a new primary."""

    USABLE = enum.auto()
    WITHHELD = enum.auto()
    """It replicates, but an operator has ordered to leave it alone."""
    ABSENT = enum.auto()
    """It receives nothing, or may stop at any moment."""


@dataclass(frozen=True, slots=True)
class Activity:
    """A routine activity.

    Attributes:
        is_unannounced_stop: The replica stops acknowledging for a while, and primacy was not informed.
        moves_primary: It includes a switchover, which closes each connection once.
        forbids_failover: An operator has ordered that the primary is not replaced.
        loses_quorum: Writes stop until an operator overrules the missing quorum. No further fault happens.
    """

    run: Callable[[Cluster], AsyncIterator[None]]
    replica: ReplicaState = ReplicaState.USABLE
    is_unannounced_stop: bool = False
    moves_primary: bool = False
    forbids_failover: bool = False
    loses_quorum: bool = False


async def dump_replica(cluster: Cluster) -> AsyncIterator[None]:
    position = "--dump-slave=2 --gtid" if cluster.replica.mariadb else "--dump-replica=2"
    async with cluster.slow_backup(cluster.replica, "mysqldump", f"--single-transaction {position} app"):
        yield


async def dump_primary(cluster: Cluster) -> AsyncIterator[None]:
    position = "--master-data=2 --gtid" if cluster.primary.mariadb else "--source-data=2"
    async with cluster.slow_backup(cluster.primary, "mysqldump", f"--single-transaction --flush-logs {position} app"):
        yield


async def locking_dump(cluster: Cluster) -> AsyncIterator[None]:
    """With its default options, a dump locks the tables, so the applier waits."""
    async with cluster.slow_backup(cluster.replica, "mysqldump", "app"):
        yield


async def backup_replica(cluster: Cluster) -> AsyncIterator[None]:
    async with _physical_backup(cluster, cluster.replica):
        yield


async def backup_primary(cluster: Cluster) -> AsyncIterator[None]:
    async with _physical_backup(cluster, cluster.primary):
        yield


async def report(cluster: Cluster) -> AsyncIterator[None]:
    """A long report on the replica, for whose metadata lock a replicated schema change waits."""
    async with cluster.replica.session(*_REPORT, account=cluster.sites.credentials.app):
        await cluster.primary.sql("ALTER TABLE app.orders FORCE")
        yield


async def schema_change(cluster: Cluster) -> AsyncIterator[None]:
    async with _repeating(lambda: cluster.primary.sql("ALTER TABLE app.orders FORCE, ALGORITHM = COPY")):
        yield


async def batch_job(cluster: Cluster) -> AsyncIterator[None]:
    async with _repeating(lambda: _update_orders(cluster)):
        yield


async def filling_disk(cluster: Cluster) -> AsyncIterator[None]:
    """A batch job has logged more than the disks had free, and continues. Without agents, the policy sets a size."""
    limit = "--purge-logs-older-than 1s" if cluster.setup.has_agents else "--max-log-size 32MiB"
    await cluster.command(f"policy set {CLUSTER} {limit} --reason benchmark")
    with contextlib.ExitStack() as disks:
        for server in cluster.sites.servers:
            await server.sql(f"SET GLOBAL max_binlog_size = {_UPDATE_MB << 20}")
            disks.enter_context(other_data(server.disk.path, _FREE_MB))
        for _ in range(_FREE_MB // _UPDATE_MB + 1):
            await _update_orders(cluster)
            await asyncio.sleep(1)
        async with _repeating(lambda: _update_orders(cluster)):
            yield
    await cluster.sites.require(cluster.setup.policy_command)


async def change_capture(cluster: Cluster) -> AsyncIterator[None]:
    logs = await cluster.primary.sql("SHOW BINARY LOGS")
    identity = "--stop-never-slave-server-id" if cluster.primary.mariadb else "--connection-server-id"
    options = f"--read-from-remote-server --raw --stop-never {identity}=5400 {logs[-1]['Log_name']}"
    client = "mariadb-binlog" if cluster.primary.mariadb else "mysqlbinlog"
    async with cluster.program(cluster.primary, client, options) as reader:
        with contextlib.suppress(TimeoutError):
            _, error = await asyncio.wait_for(reader.communicate(), 1)
            raise ActivityFailed(error.decode())
        yield


async def changes_by_sql(cluster: Cluster) -> AsyncIterator[None]:
    """A new account, a setting, the rotation of logs, and a restart of replication."""
    await cluster.primary.sql(
        "DROP USER IF EXISTS analyst",
        "CREATE USER analyst IDENTIFIED BY 'analyst' ACCOUNT LOCK",
        "GRANT SELECT ON app.* TO analyst",
        "ANALYZE TABLE app.orders",
        "SET GLOBAL long_query_time = 5",
        "FLUSH BINARY LOGS",
    )
    await cluster.replica.sql("FLUSH LOCAL LOGS", "STOP REPLICA", "START REPLICA")
    yield


async def stopped_replica(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.replica.sql("STOP REPLICA")
    await asyncio.sleep(_ABSENCE_S)
    yield
    await cluster.sites.require(f"server replication start {cluster.replica}")


async def reboot(cluster: Cluster) -> AsyncIterator[None]:
    async with cluster.rebooting(cluster.replica):
        await asyncio.sleep(_ABSENCE_S)
        yield


async def after_reboot(cluster: Cluster) -> AsyncIterator[None]:
    async with cluster.rebooting(cluster.replica):
        pass
    await asyncio.sleep(3)  # The replica connects, and catches up.
    yield


async def downtime(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.command(f"server downtime begin {cluster.replica} --for 2h --reason benchmark")
    yield
    await cluster.sites.command(f"server downtime end {cluster.replica}")  # A promotion may have ended it.


async def connection_limit(cluster: Cluster) -> AsyncIterator[None]:
    """The replica's host loses power, and waiting commits would take every connection of the primary."""
    async with near_connection_limit(cluster.primary):
        with cluster.powered_off(cluster.replica):
            await cluster.replica.kill()
            await asyncio.sleep(_ABSENCE_S)
            yield
        await cluster.boot(cluster.replica)


async def slow_replica(cluster: Cluster) -> AsyncIterator[None]:
    """The replica runs for a moment every few seconds. The only replica must cause one degradation, not many."""

    async def stutter() -> None:
        while True:
            for number, length_s in zip((signal.SIGSTOP, signal.SIGCONT), _STUTTER_S, strict=True):
                cluster.replica.signal(number)
                await asyncio.sleep(length_s)

    start_time, task = time.time(), asyncio.create_task(stutter())
    try:
        await asyncio.sleep(_STUTTER_COUNT * sum(_STUTTER_S))
        recoveries = await cluster.sites.call(Api.recoveries)
        recent = [recovery for recovery in recoveries if recovery.start_time.ToNanoseconds() / 1e9 > start_time]
        count = sum(recovery.kind == RECOVERY_KIND_DEGRADE for recovery in recent)
        if cluster.setup.is_pair and cluster.setup.is_strict and count != 1:
            raise ActivityFailed(f"the slow replica has caused {count} degradations")
        yield
    finally:
        task.cancel()
        cluster.replica.signal(signal.SIGCONT)


async def primary_downtime(cluster: Cluster) -> AsyncIterator[None]:
    server = cluster.primary
    async with _maintenance(cluster, f"server downtime begin {server} --for 2h", f"server downtime end {server}"):
        yield


async def cluster_downtime(cluster: Cluster) -> AsyncIterator[None]:
    async with _maintenance(cluster, f"cluster downtime begin {CLUSTER} --for 2h", f"cluster downtime end {CLUSTER}"):
        yield


async def pause(cluster: Cluster) -> AsyncIterator[None]:
    async with _maintenance(cluster, f"pause {CLUSTER}", f"resume {CLUSTER}"):
        yield


async def recoveries_off(cluster: Cluster) -> AsyncIterator[None]:
    async with _maintenance(cluster, "setting set recoveries off", "setting set recoveries on --reason benchmark"):
        yield


async def lost_quorum(cluster: Cluster) -> AsyncIterator[None]:
    """Two nodes are down, and the replica's host loses power. The DBA runs the command that the status prints."""

    async def require_advice() -> None:
        status = await cluster.sites.command(f"status {CLUSTER}")
        assert "primacy cluster force-writes" in status.out, status.out or status.err

    with cluster.without_quorum(), cluster.powered_off(cluster.replica):
        await cluster.replica.kill()
        await await_requirement(require_advice)
        (survivor,) = cluster.running_nodes
        result = await cluster.sites.command_on(survivor, f"cluster force-writes {CLUSTER} --reason benchmark")
        if result.code:
            raise ActivityFailed(f"primacy cluster force-writes: {result.err or result.out}")
        await cluster.await_write()
        yield
    await cluster.boot(cluster.replica)


async def verify(cluster: Cluster) -> AsyncIterator[None]:
    async with _repeating(lambda: cluster.sites.command(f"verify {CLUSTER}", within_s=120)):
        yield


async def drain(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.command(f"drain {cluster.replica} --reason benchmark")
    yield
    await cluster.sites.require(f"undrain {cluster.replica}")


async def after_patch(cluster: Cluster) -> AsyncIterator[None]:
    """What `primacy roll` does with each replica."""
    await cluster.command(f"drain {cluster.replica} --reason benchmark")
    async with cluster.rebooting(cluster.replica):
        pass
    await cluster.command(f"undrain {cluster.replica}")
    yield


async def after_switchover(cluster: Cluster) -> AsyncIterator[None]:
    if cluster.setup.deployment.topology and cluster.replica.spec.source != cluster.primary.spec.name:
        await cluster.command(f"server relocate {cluster.replica} --up")  # Only a direct replica can be the target.
    await cluster.command(f"switchover {CLUSTER} --to {cluster.replica}")
    cluster.primary, cluster.replica = cluster.replica, cluster.primary
    yield


async def after_policy(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.command(f"policy set {CLUSTER} --durability async --reason benchmark")
    await cluster.command(cluster.setup.policy_command)
    if cluster.setup.is_strict:  # No command waits for the default durability.
        await await_requirement(lambda: require_protection(cluster.sites))
    yield


async def after_rebuild(cluster: Cluster) -> AsyncIterator[None]:
    """The only replica of a semi-synchronous primary is drained for it, as the refusal of its rebuild advises."""
    needs_drain = cluster.setup.is_pair and not cluster.setup.is_strict
    async with contextlib.asynccontextmanager(drain)(cluster) if needs_drain else contextlib.nullcontext():
        await cluster.command(f"server rebuild {cluster.replica}")
    yield


async def after_commands(cluster: Cluster) -> AsyncIterator[None]:
    """The short commands: a pause ends, logs are purged, and another node leads."""
    await cluster.primary.sql("FLUSH BINARY LOGS")
    await cluster.command(f"pause {CLUSTER} --reason benchmark")
    await cluster.command(f"resume {CLUSTER}")
    await cluster.command(f"server purge-logs {cluster.primary}")
    if followers := [node for node in cluster.sites.monitoring_nodes if not await node.api.leads()]:
        await cluster.command(f"node transfer {followers[0].site}")
    yield


@contextlib.asynccontextmanager
async def _maintenance(cluster: Cluster, begin: str, end: str) -> AsyncIterator[None]:
    """Keep a maintenance mode for a block, and reboot the replica first. Writes must resume before the mode ends."""
    await cluster.command(f"{begin} --reason benchmark")
    async with cluster.rebooting(cluster.replica):
        await asyncio.sleep(_ABSENCE_S)
    await asyncio.sleep(3)  # The replica connects, and catches up.
    yield
    await cluster.await_write()
    await cluster.sites.require(end)


async def _update_orders(cluster: Cluster) -> None:
    statement = "UPDATE app.orders SET revision = revision + 1"
    async with cluster.primary.session(statement, account=cluster.sites.credentials.app):
        pass


def _physical_backup(cluster: Cluster, server: Server) -> contextlib.AbstractAsyncContextManager[None]:
    if server.mariadb:
        return cluster.slow_backup(
            server, "mariadb-backup", "--backup --stream=xbstream --slave-info --safe-slave-backup"
        )
    # Neither Debian nor conda-forge has XtraBackup. These are its statements.
    return server.session(
        "LOCK INSTANCE FOR BACKUP", "FLUSH LOCAL BINARY LOGS", "SELECT * FROM performance_schema.log_status"
    )


@contextlib.asynccontextmanager
async def _repeating(job: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Repeat a job with pauses of a second, until the block ends or the job loses its server."""

    async def repeat() -> None:
        with contextlib.suppress(*SQL_ERRORS):
            while True:
                await job()
                await asyncio.sleep(1)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


ACTIVITIES: Final = {
    activity.run.__name__.replace("_", "-"): activity
    for activity in (
        Activity(dump_replica),
        Activity(dump_primary),
        Activity(locking_dump),
        Activity(backup_replica),
        Activity(backup_primary),
        Activity(report),
        Activity(schema_change),
        Activity(batch_job),
        Activity(filling_disk),
        Activity(change_capture),
        Activity(changes_by_sql),
        Activity(stopped_replica, ReplicaState.ABSENT, is_unannounced_stop=True),
        Activity(reboot, ReplicaState.ABSENT, is_unannounced_stop=True),
        Activity(after_reboot, is_unannounced_stop=True),
        Activity(downtime, ReplicaState.WITHHELD),
        Activity(connection_limit, ReplicaState.ABSENT, is_unannounced_stop=True),
        Activity(slow_replica, ReplicaState.ABSENT, is_unannounced_stop=True),
        Activity(primary_downtime, is_unannounced_stop=True, forbids_failover=True),
        Activity(cluster_downtime, is_unannounced_stop=True, forbids_failover=True),
        Activity(pause, is_unannounced_stop=True, forbids_failover=True),
        Activity(recoveries_off, is_unannounced_stop=True, forbids_failover=True),
        Activity(lost_quorum, ReplicaState.ABSENT, loses_quorum=True),
        Activity(verify),
        Activity(drain, ReplicaState.ABSENT),
        Activity(after_patch),
        Activity(after_switchover, moves_primary=True),
        Activity(after_policy),
        Activity(after_rebuild),
        Activity(after_commands),
    )
}
