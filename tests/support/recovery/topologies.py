"""Topologies as values, for tests that need no server."""

import errno
from collections.abc import Sequence
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Plan, PromotionCandidate
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, ReplacedPrimary
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.procedures.engine.dry_run import plan
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, SemiSync
from services.shared.topology.snapshot import Cluster as DiscoveredCluster
from services.shared.topology.snapshot import TopologySnapshot

NOW: Final = datetime(2026, 11, 21, 12, 0, 0, tzinfo=UTC)
SEEN: Final = NOW - timedelta(seconds=1)
PROCESS: Final = 1_790_000_000
CLUSTER: Final = "6f0d1c5e-0000-4000-8000-000000000001"


def uuid(number: int) -> str:
    """Return the server UUID of a number: `uuid(1)` is the primary's."""
    return f"{number:08d}-1111-1111-1111-111111111111"


def key(name: str) -> InstanceKey:
    """Return the endpoint of a named server."""
    return InstanceKey(name, 3306)


P: Final = key("p")
RECOVERY: Final = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P)
"""A failover that has just begun."""
READ: Final = Reading(last_checked_time=SEEN, last_seen_time=SEEN, last_check_valid=True)
UNREADABLE: Final = Reading(last_seen_time=SEEN, last_checked_time=NOW, error="timed out")


def gtids(last: int, *, of: int = 1) -> str:
    """Return the first `last` transactions of a server; none for 0."""
    return f"{uuid(of)}:1-{last}" if last else ""


def primary(**changes: Any) -> Instance:
    """Return the crashed primary `p`, last seen with 100 transactions."""
    instance = Instance(
        key=P,
        server_uuid=uuid(1),
        server_id=1,
        flavor=Flavor.MYSQL,
        version="8.4.3",
        cluster_id=CLUSTER,
        read_only=False,
        log_bin=True,
        log_replica_updates=True,
        binlog_format="ROW",
        gtid_mode="ON",
        executed_gtid_set=gtids(100),
        data_center="east",
        reading=replace(UNREADABLE, error_number=errno.ECONNREFUSED),
        uptime=timedelta(hours=1),
        process=PROCESS,
    )
    return replace(instance, **changes)


def replica(name: str, received: int = 100, *, executed: int | None = None, **changes: Any) -> Instance:
    """Return a healthy replica of `p` that received so many transactions and executed as many, or `executed`.

    Keyword arguments that a channel has go to its channel.
    """
    number = 2 + sum(ord(character) for character in name)
    channel_fields = {name: changes.pop(name) for name in list(changes) if name in ReplicationChannel.__struct_fields__}
    channel = ReplicationChannel(
        source=P,
        source_uuid=uuid(1),
        io_state=ThreadState.CONNECTING,
        sql_state=ThreadState.ON,
        gtid_positioning=True,
        received_gtid_set=gtids(received),
    )
    instance = Instance(
        key=key(name),
        server_uuid=uuid(number),
        server_id=number,
        flavor=Flavor.MYSQL,
        version="8.4.3",
        cluster_id=CLUSTER,
        read_only=True,
        super_read_only=True,
        log_bin=True,
        log_replica_updates=True,
        binlog_format="ROW",
        gtid_mode="ON",
        executed_gtid_set=gtids(received if executed is None else executed),
        data_center="east",
        channels=(replace(channel, **channel_fields),),
        reading=READ,
        uptime=timedelta(hours=1),
        process=PROCESS,
    )
    return replace(instance, **changes)


def mariadb_primary(**changes: Any) -> Instance:
    """Return a dead MariaDB primary, last seen at 0-1-100."""
    return primary(
        **{
            "flavor": Flavor.MARIADB,
            "version": "10.11.6-MariaDB",
            "executed_gtid_set": "0-1-100",
            "gtid_mode": "",
            **changes,
        }
    )


def mariadb_replica(name: str, received: int = 100, *, executed: int | None = None, **changes: Any) -> Instance:
    """Return a MariaDB replica that received up to 0-1-`received`."""
    facts = {
        "flavor": Flavor.MARIADB,
        "version": "10.11.6-MariaDB",
        "gtid_mode": "",
        "executed_gtid_set": f"0-1-{received if executed is None else executed}",
        "received_gtid_set": f"0-1-{received}",
        "using_gtid": "Slave_Pos",
        **changes,
    }
    return replica(name, received, **facts)


SEMI_SYNC: Final = SemiSync(
    source_enabled=True,
    source_status=True,
    wait_for_replica_count=1,
    clients=2,
    timeout=timedelta(seconds=10),
    wait_start_time=SEEN,
)
ACKER: Final = SemiSync(replica_enabled=True, replica_status=True)


def snapshot(*instances: Instance) -> TopologySnapshot:
    """Return a snapshot of these instances, all in one cluster."""
    clusters = {CLUSTER: DiscoveredCluster(CLUSTER, "shop", P, len(instances))}
    return TopologySnapshot(1, NOW, clusters, {each.key: each for each in instances})


def record_of(present: Instance, *replicas: Instance, **by_role: Instance | Sequence[Instance]) -> ClusterRecord:
    """Return the record of a cluster in epoch 9, with each server in the process in which it was read."""
    roles = [(present, Role.PRIMARY), *((server, Role.REPLICA) for server in replicas)]
    for role, servers in by_role.items():
        roles += [(server, Role[role.upper()]) for server in ([servers] if isinstance(servers, Instance) else servers)]
    members = tuple(MemberRecord(server.server_uuid, server.key, role, server.process) for server, role in roles)
    former = tuple(ReplacedPrimary(server.key, server.server_uuid, 1) for server, role in roles if role is Role.DEPOSED)
    return ClusterRecord(CLUSTER, "shop", present.key, present.server_uuid, 9, former, version=1, members=members)


def with_facts(record: ClusterRecord, server: Instance, **facts: Any) -> ClusterRecord:
    """Return a record in which the member at the address of a server has these fields."""
    members = (replace(member, **facts) if member.endpoint == server.key else member for member in record.members)
    return replace(record, members=tuple(members))


def with_server_ids(record: ClusterRecord, *servers: Instance) -> ClusterRecord:
    """Return a record with the server IDs of MariaDB members, whose UUIDs here are not derived from endpoints."""
    for server in servers:
        if server.flavor is Flavor.MARIADB:
            record = with_facts(record, server, server_id=server.server_id)
    return record


def names(keys: Sequence[InstanceKey]) -> list[str]:
    """Return the host names of endpoints."""
    return [each.host for each in keys]


ANY_SUCCESSOR = RecoveryOptions(choose_successor=True)


def cluster_of(*servers: Instance, **facts: Any) -> Cluster:
    """Return a cluster of these servers; keyword arguments are its fields, such as `record` and `policy`."""
    return Cluster(CLUSTER, snapshot=snapshot(*servers), **facts)


def planned(
    *instances: Instance,
    failed: InstanceKey = P,
    policy: Policy | None = None,
    cluster: Cluster | None = None,
    **facts: Any,
) -> Plan:
    """Return what is planned for these instances in a cluster; further keyword arguments are those of a situation."""
    cluster = cluster or cluster_of()
    cluster = replace(cluster, snapshot=snapshot(*instances), policy=policy or cluster.policy)
    return plan(Situation(cluster, failed, NOW, **facts))


def entry(made: Plan, name: str) -> PromotionCandidate:
    """Return how a plan weighed a server."""
    return next(each for each in made.candidates if each.instance == key(name))


def hosts(made: Plan, kind: StepKind) -> list[str]:
    """Return where a plan has steps of a kind, in order, as `replica>source` if told whom to follow."""
    steps = [step for step in made.steps if step.kind is kind and step.instance is not None]
    return [
        f"{s.instance.host}>{s.source.host}" if s.source and s.source != made.successor else s.instance.host
        for s in steps
        if s.instance
    ]
