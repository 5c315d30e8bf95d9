"""Derives health problems from the readiness of a cluster's replicas. Pure."""

from collections.abc import Iterator, Sequence

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ReplicaVerdict

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.positions import get_unapplied
from services.recovery.health.group import report_not_ready
from services.shared.advice.advice import Advice, RunSql
from services.shared.advice.replication import NEW_SERVER_ID
from services.shared.mysql.change_source import change_channel
from services.shared.replication.readiness import (
    Grade,
    MismatchSeverity,
    Peers,
    Readiness,
    any_by_gtid,
    reasons_of,
    text_of,
)
from services.shared.topology.instance import Instance
from services.shared.topology.shortfall import Lack


def _assess_replicas(cluster: Cluster, primary: Instance) -> Sequence[tuple[Instance, Readiness]]:
    replicas = [server for server in cluster.servers if server.key != primary.key and server.group is None]
    by_gtid = any_by_gtid(cluster.snapshot.direct_replicas(primary.key))
    return [(replica, cluster.readiness_of(replica, primary, by_gtid=by_gtid)) for replica in replicas]


def list_replica_verdicts(cluster: Cluster, primary: Instance) -> Iterator[ReplicaVerdict]:
    for replica, readiness in _assess_replicas(cluster, primary):
        yield ReplicaVerdict(
            endpoint=str(replica.key),
            grade=ReplicaVerdict.Grade.Value(f"GRADE_{readiness.grade.name}"),
            reasons=[ReplicaVerdict.Reason(code=reason.kind.value, text=reason.text) for reason in readiness.reasons],
        )


def count_transactions_behind(cluster: Cluster) -> dict[str, int]:
    """Return how many transactions each replica has yet to apply, by endpoint, where known.

    Two servers are read at different moments. With 1,000 writes a second and readings 2 s apart, a replica that is up
    to date would seem 2,000 behind. So a replica that is receiving is compared with what it has received itself.
    """
    primary = None if cluster.primary is None else cluster.snapshot.at(cluster.primary.key)
    if primary is None:
        return {}
    counts = {}
    for server in cluster.servers:
        if server.key == primary.key or not server.channels or not server.uses_gtids:
            continue
        channel = next((channel for channel in server.channels if channel.is_receiving), None)
        if channel is not None and server.responds:
            missing = get_unapplied(server, channel.source)
        else:
            missing = primary.executed_gtids - server.executed_gtids
        if missing.is_known:
            counts[str(server.key)] = missing.count()
    return counts


def check_for_ready_replica(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield a problem if no replica is ready for promotion. Obstacles that raise their own alarm are ignored."""
    candidates = [
        (readiness.severity, replica, [reason for reason in readiness.objections if reason.effect.work])
        for replica, readiness in _assess_replicas(cluster, primary)
        if readiness.grade is not Grade.UNFIT and replica.key not in cluster.drained
    ]
    if candidates and all(reasons for _, _, reasons in candidates):
        # Name the replica that is closest to being ready: it has the fewest obstacles, then the mildest.
        _, best, reasons = min(candidates, key=lambda candidate: (len(candidate[2]), candidate[0]))
        evidence = f"no replica is ready to serve applications as the primary ({best.key}: {text_of(reasons)})"
        yield report_not_ready("no-ready-replica", evidence, reasons[0].work_on(best), best.key)


def _list_working_replicas(servers: Sequence[Instance], primary: Instance) -> list[Instance]:
    others = (server for server in servers if server.key != primary.key)
    return [server for server in others if not (server.group or server.downtime or server.reading.has_failed)]


def find_shared_ids(servers: Sequence[Instance], primary: Instance) -> Iterator[Condition]:
    """Yield the replicas that have the server ID of another member. The nodes of a Galera cluster are meant to."""
    peers = Peers(servers)
    for replica in _list_working_replicas(servers, primary):
        if twin := peers.why_id_shared(replica):
            evidence = f"{replica.key} could not replicate from every other server, because {twin}"
            yield report_not_ready("server-id", evidence, NEW_SERVER_ID.format(server=replica.key), replica.key)


def _find_breaking_settings(servers: Sequence[Instance], primary: Instance) -> Iterator[Condition]:
    """Yield the settings of replicas that work now, and that no dry run of a failover shows to be wrong."""
    for replica in _list_working_replicas(servers, primary):
        for channel in replica.channels_in_use:
            if channel.settings is not None and channel.settings.source_auto_failover:
                yield _report_own_failover(replica, channel.name)


def _report_own_failover(replica: Instance, channel: str) -> Condition:
    evidence = (
        f"if the primary fails, {replica.key} chooses a source by itself, which may not be the new primary: "
        "its channel has SOURCE_CONNECTION_AUTO_FAILOVER = 1"
    )
    dialect = dialect_of(replica)
    change = change_channel(dialect, channel, "SOURCE_CONNECTION_AUTO_FAILOVER = 0")
    statements = str(dialect.stop_replica(channel)), change, str(dialect.start_replica(channel))
    return report_not_ready("source-auto-failover", evidence, Advice.of(RunSql(replica.key, statements)), replica.key)


def find_server_problems(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield expiring certificates, settings that break a failover, and those in which a new primary differs.

    The condition `Writable` reports the missing accounts of a primary that was promoted as a last resort.
    """
    yield from _find_breaking_settings(cluster.servers, primary)
    for server in sorted(cluster.servers, key=lambda server: server.key != primary.key):  # Few causes are kept.
        for reason in reasons_of(() if server.downtime or server.reading.has_failed else server.shortfalls):
            if reason.kind in (Lack.CERTIFICATE_EXPIRES, Lack.CERTIFICATE_EXPIRED):
                evidence = f"{server.key} needs a new certificate, because {reason.text}"
                yield report_not_ready(f"server-{reason.kind.value}", evidence, reason.work_on(server), server.key)
            elif server.key == primary.key and reason.effect.severity is MismatchSeverity.OTHER_BEHAVIOUR:
                evidence = f"{server.key} was promoted although {reason.text}"
                yield report_not_ready("primary-differs", evidence, reason.work_on(server), server.key)
