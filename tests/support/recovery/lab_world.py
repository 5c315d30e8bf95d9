"""Real servers of the lab, as recovery sees them."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from lab import Fleet, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating, replicate
from services.discovery.core.probes.observe import parse_server_settings
from services.discovery.core.probes.statements import SELECT_IDLE_EVENTS
from services.recovery.controller.policy import Policies
from services.recovery.controller.runner import RecoveryRunner
from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.recovery import InterruptedStep, Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.execute.accounts import Credentials, ReplicationAccount
from services.recovery.execute.mysql.adapter import MysqlExecutor
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.shared.mysql.connect import ConnectionSettings
from services.shared.registry.policy import DEFAULT_POLICY, Policy
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import SemiSync, ServerSettings
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.support.recovery.fakes import FakeConsensus, FakeLease, recovery_node
from tests.support.recovery.topologies import CLUSTER, cluster_of

RECOVERY_ID = "0b8e4d3a-0000-4000-8000-00000000000a"
_FENCE_TIMEOUT = timedelta(seconds=2)
"""On a busy machine, a living primary may need longer for a login than the 100 ms that a failover gives it."""


def key_of(instance: LabInstance) -> InstanceKey:
    """Return the endpoint of a server."""
    return InstanceKey(instance.host, instance.port)


def told(recovery: Recovery) -> str:
    """Return what the steps of a recovery say, a line each; pytest shortens the steps themselves."""
    lines = (f"{each.kind.value} {each.instance}: {each.outcome}{each.error}" for each in recovery.steps)
    return "\n".join(lines)


def executor_for(
    fleet: Fleet,
    limits: StepLimits | None = None,
    credentials: Credentials | None = None,
    known: Callable[[], TopologySnapshot] = TopologySnapshot,
    fence_timeout: timedelta = _FENCE_TIMEOUT,
) -> MysqlExecutor:
    """Return an executor with the lab's management account, and by default the lab's account to replicate with."""
    account = fleet.credentials.management
    connection = ConnectionSettings(account.user, account.password)
    replication = fleet.credentials.replication
    credentials = credentials or Credentials(account=ReplicationAccount(replication.user, replication.password))
    settings = ExecutorSettings(
        connection,
        limits or StepLimits(),
        fence_timeout=fence_timeout,
        credentials=credentials,
        servers=known,
        export_dir=next(iter(fleet)).directory / "exports",
    )
    return MysqlExecutor(settings)


async def _semi_sync(instance: LabInstance) -> SemiSync:
    if not instance.running:
        return SemiSync()
    found = await instance.query("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'")
    values = {str(row["Variable_name"]): str(row["Value"]) == "ON" for row in found}
    return SemiSync(
        source_enabled=values.get("rpl_semi_sync_source_enabled"),
        replica_enabled=values.get("rpl_semi_sync_replica_enabled"),
    )


async def _settings(instance: LabInstance) -> ServerSettings | None:
    if not instance.running:
        return None
    durability = {
        name: str(await instance.variable(name)) for name in ("sync_binlog", "innodb_flush_log_at_trx_commit")
    }
    return parse_server_settings(durability, await instance.query(SELECT_IDLE_EVENTS))


async def snapshot_of(
    executor: MysqlExecutor, instances: Sequence[LabInstance], binlog_format: str = "ROW"
) -> TopologySnapshot:
    """Read servers and return them as discovery would."""
    semi_syncs = await asyncio.gather(*(_semi_sync(each) for each in instances))
    settings = await asyncio.gather(*(_settings(each) for each in instances))
    known = (
        Instance(
            key_of(each),
            cluster_id=CLUSTER,
            server_uuid=each.server_uuid,
            flavor=each.flavor,
            log_bin=True,
            log_replica_updates=True,
            binlog_format=binlog_format,
            data_center=each.data_center,
            semi_sync=semi_sync,
            settings=found,
        )
        for each, semi_sync, found in zip(instances, semi_syncs, settings, strict=True)
    )
    read = await asyncio.gather(*(executor.read(each) for each in known))
    clusters = {CLUSTER: Cluster(CLUSTER, "shop", key_of(instances[0]), len(instances))}
    return TopologySnapshot(1, utc_now(), clusters, {each.key: each for each in read})


def without_answer(snapshot: TopologySnapshot, failed: InstanceKey) -> TopologySnapshot:
    """Return a snapshot in which one instance does not respond any more."""
    instance = snapshot.instances[failed]
    reading = replace(instance.reading, last_check_valid=False, error="connection refused")
    return replace(snapshot, instances={**snapshot.instances, failed: replace(instance, reading=reading)})


def new_recovery(failed: InstanceKey, token: int, kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY) -> Recovery:
    """Return a recovery that is about to be registered."""
    now = utc_now()
    return Recovery(RECOVERY_ID, kind, CLUSTER, failed, "shop", start_time=now, fencing_token=token, node="node1")


PATIENT = StepLimits(connect_wait=timedelta(seconds=10))
"""Patient enough for a busy machine."""


@dataclass
class LabWorld:
    """A fleet, what is known of it, and the fakes of consensus.

    Attributes:
        before: What happens before the first step of a kind is carried out.
        after: What happens once it was carried out, before anybody is told.
        lease_renewed: How long the lease is always valid, see `FakeLease`; None = for an hour, longer than any step.
    """

    fleet: Fleet
    executor: MysqlExecutor
    snapshot: TopologySnapshot
    consensus: FakeConsensus
    stops: list[InterruptedStep] = field(default_factory=list)
    before: dict[StepKind, Callable[[], Awaitable[object]]] = field(default_factory=dict)
    after: dict[StepKind, Callable[[], Awaitable[object]]] = field(default_factory=dict)
    lease_renewed: timedelta | None = None

    @classmethod
    async def of(cls, fleet: Fleet) -> LabWorld:
        """Read a fleet that has been deployed."""
        executor = executor_for(fleet, PATIENT)
        snapshot = await snapshot_of(executor, tuple(fleet))
        return cls(fleet, executor, snapshot, FakeConsensus())

    async def look(self) -> None:
        """Read the servers again; those that do not respond stay as last seen, and count as silent."""
        read = await asyncio.gather(*(self.executor.read(each) for each in self.snapshot.instances.values()))
        self.snapshot = self.snapshot.with_instances(read)

    def fresh_executor(self) -> MysqlExecutor:
        """Return an executor as another process has it."""
        return executor_for(self.fleet, PATIENT)

    def limit(self, **limits: timedelta) -> None:
        """Let the executor have other limits from now on."""
        self.executor.stop()
        self.executor = executor_for(self.fleet, replace(PATIENT, **limits))

    def expect_silence(self, **limits: timedelta) -> None:
        """Like `limit`, for a primary that hangs or vanishes: its fence is given up as soon as in production."""
        self.executor.stop()
        fence_timeout = ExecutorSettings(ConnectionSettings("", "")).fence_timeout
        self.executor = executor_for(self.fleet, replace(PATIENT, **limits), fence_timeout=fence_timeout)

    async def reach(self, instance: LabInstance, host: str) -> None:
        """Let discovery have found that a server is reached under another name, too."""
        self.know(instance, other_endpoints=(InstanceKey(host, instance.port),))
        self.executor.stop()
        self.executor = executor_for(self.fleet, PATIENT, known=lambda: self.snapshot)
        await self.look()

    def know(self, instance: LabInstance, **facts: Any) -> None:
        """Let discovery have seen something of a server that the executor does not read."""
        known = self.snapshot.instances[key_of(instance)]
        self.snapshot = self.snapshot.with_instances([replace(known, **facts)])

    def fail(self, instance: LabInstance | None = None) -> InstanceKey:
        """Let discovery find that a server, by default the primary, does not respond."""
        failed = key_of(instance or self.fleet.primary)
        self.snapshot = without_answer(self.snapshot, failed)
        return failed

    def run(self, machine: RecoveryMachine, lease: FakeLease) -> RecoveryRunner:
        """Return a run of a machine under a lease."""
        node = recovery_node(
            NodeState(),
            lease,
            self.consensus,
            Meddler(self.executor, self.before, self.after),
            audit=self.stops.append,
        )
        return RecoveryRunner(replace(node, policies=_AllAllowed(self)), machine, lease.guard())

    async def recover(self, token: int = 7, kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY) -> Recovery:
        """Carry out the recovery of the primary, which does not respond any more."""
        return await self.execute(new_recovery(self.fail(), token, kind))

    async def execute(self, recovery: Recovery, policy: Policy = DEFAULT_POLICY, **facts: Any) -> Recovery:
        """Carry out a recovery in a cluster with these further fields; return it as it ended."""
        lease = FakeLease(recovery.fencing_token, renewed=self.lease_renewed)
        run = self.run(RecoveryMachine(recovery, cluster=cluster_of(policy=policy, **facts)), lease)
        return (await run.finish(await run.register(timedelta()))).recovery

    async def execute_by_two(
        self, recovery: Recovery, boundary: StepKind, *, after: bool, policy: Policy = DEFAULT_POLICY, **facts: Any
    ) -> Recovery:
        """Let one leader begin a recovery, and the next one go on; return it as that one ended it.

        The first one loses its lease right before the first step of a kind, or, with `after`, once that was carried out
        and before anybody could write so.
        """
        token, cluster = recovery.fencing_token, cluster_of(policy=policy, **facts)
        lease = FakeLease(token)

        async def lose_lease() -> None:
            lease.lose()

        (self.after if after else self.before)[boundary] = lose_lease
        first = self.run(RecoveryMachine(recovery, cluster=cluster), lease)
        with pytest.raises(LeaseLost):
            await first.finish(await first.register(timedelta()))
        assert not self.before, f"there was no {boundary}"
        assert not self.after, f"there was no {boundary}"
        await self.look()  # The next leader sees what the first one has changed.
        record = await self.consensus.resume(recovery.recovery_id, token + 1)
        resumed = RecoveryMachine(replace(record.recovery, fencing_token=token + 1), cluster=cluster)
        second = self.run(resumed, FakeLease(token + 1))
        return (await second.finish(second.take_over())).recovery

    async def as_deployed(self) -> None:
        """Wire a MySQL primary and its replicas as they were at first, whatever has become of them; all get started."""
        primary, *replicas = self.fleet
        for each in self.fleet:
            await each.start()
            await each.execute("STOP REPLICA", "RESET REPLICA ALL")
            guard = "OFF" if each is primary else "ON"
            await each.execute(f"SET GLOBAL read_only = {guard}", f"SET GLOBAL super_read_only = {guard}")
        for replica in replicas:
            await replicate(replica, primary)
        for replica in replicas:
            await eventually(partial(is_replicating, replica), within=20)
        await self.fleet.caught_up()
        self.executor.release([key_of(each) for each in self.fleet])
        await self.look()

    async def switch_over(self, options: RecoveryOptions, primary: LabInstance | None = None) -> Recovery:
        """Carry out a switchover, from the fleet as it is now."""
        self.snapshot = await snapshot_of(self.executor, tuple(self.fleet))
        recovery = new_recovery(key_of(primary or self.fleet.primary), 7, RecoveryKind.SWITCHOVER)
        return await self.execute(replace(recovery, recovery_id=str(uuid.uuid4()), options=options))


class _AllAllowed(Policies):
    """Allows everything, and knows the topology of a world as it was last seen."""

    def __init__(self, world: LabWorld) -> None:
        super().__init__(NodeState())
        self._world = world

    def topology(self) -> TopologySnapshot:
        """Return what discovery would say."""
        return self._world.snapshot


async def insert(instance: LabInstance, number: int) -> None:
    """Write a row."""
    await instance.execute(f"INSERT INTO app.writes (id) VALUES ({number})")


async def is_writable(instance: LabInstance) -> bool:
    """Return whether a server takes writes."""
    return await instance.variable("read_only") in ("OFF", "0")


async def rows(instance: LabInstance) -> list[int]:
    """Return the rows there are."""
    return sorted(int(row["id"]) for row in await instance.query("SELECT id FROM app.writes"))


class Meddler:
    """An `Executor` around another one: something happens around the first step of a kind.

    Attributes:
        before, after: What happens, by kind; each once.
    """

    def __init__(
        self,
        executor: MysqlExecutor,
        before: dict[StepKind, Callable[[], Awaitable[object]]],
        after: dict[StepKind, Callable[[], Awaitable[object]]],
    ) -> None:
        self._executor = executor
        self.prepare = executor.prepare
        self.read = executor.read
        self.details = executor.details
        self.software = executor.software
        self.privileged_clients = executor.privileged_clients
        self.missing_grants = executor.missing_grants
        self.uncloned_tables = executor.uncloned_tables
        self.gtid_position_at = executor.gtid_position_at
        self.data_fingerprint = executor.data_fingerprint
        self.donor_login = executor.donor_login
        self.keep_sessions = executor.keep_sessions
        self.await_answer = executor.await_answer
        self.running = executor.running
        self.progress = executor.progress
        self.interrupt = executor.interrupt
        self.release = executor.release
        self.before = before
        self.after = after

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Let it happen, then do what the command says."""
        happens = self.before.pop(command.step.kind, None)
        if happens is not None:
            await happens()
        result = await self._executor.execute(command, guard)
        happens = self.after.pop(command.step.kind, None)
        if happens is not None:
            await happens()
        return result


async def change_account(instance: LabInstance, statement: str) -> None:
    """Change an account of one server only, whether it takes writes or not."""
    before = await instance.variable("super_read_only")
    await instance.execute(
        "SET sql_log_bin = 0",
        "SET GLOBAL super_read_only = OFF",
        statement,
        *(("SET GLOBAL super_read_only = ON",) if before == "ON" else ()),
    )
