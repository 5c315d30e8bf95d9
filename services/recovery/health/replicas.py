"""What the readiness of its replicas means for the health of a cluster. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ReplicaVerdict

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.health.group import not_ready
from services.shared.replication.readiness import Grade, MismatchSeverity, Readiness, any_by_gtid, reasons_of, text_of
from services.shared.topology.instance import Instance
from services.shared.topology.shortfall import Lack


def _assess_replicas(cluster: Cluster, primary: Instance) -> Sequence[tuple[Instance, Readiness]]:
    replicas = [server for server in cluster.servers if server.key != primary.key and server.group is None]
    by_gtid = any_by_gtid(cluster.snapshot.direct_replicas(primary.key))
    return [(replica, cluster.readiness_of(replica, primary, by_gtid=by_gtid)) for replica in replicas]


def replica_verdicts(cluster: Cluster, primary: Instance) -> Iterator[ReplicaVerdict]:
    for replica, readiness in _assess_replicas(cluster, primary):
        yield ReplicaVerdict(
            endpoint=str(replica.key),
            grade=ReplicaVerdict.Grade.Value(f"GRADE_{readiness.grade.name}"),
            reasons=[ReplicaVerdict.Reason(code=reason.kind.value, text=reason.text) for reason in readiness.reasons],
        )


def no_ready_replica(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield a problem unless a replica is ready, or would be once the problems that have their own alarm have ended."""
    candidates = [
        (readiness.severity, replica, [reason for reason in readiness.objections if reason.effect.work])
        for replica, readiness in _assess_replicas(cluster, primary)
        if readiness.grade is not Grade.UNFIT and replica.key not in cluster.drained
    ]
    if candidates and all(reasons for _, _, reasons in candidates):
        _, best, reasons = min(candidates, key=lambda candidate: (len(candidate[2]), candidate[0]))
        evidence = f"no replica is ready to serve applications ({best.key}: {text_of(reasons)})"
        yield not_ready("no-ready-replica", evidence, reasons[0].work_on(best), best.key)


def server_problems(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield the certificates to renew, and the settings of a promoted last resort; `Writable` reports its accounts."""
    for server in sorted(cluster.servers, key=lambda server: server.key != primary.key):  # Few causes are kept.
        for reason in reasons_of(() if server.downtime or server.reading.has_failed else server.shortfalls):
            if reason.kind in (Lack.CERTIFICATE_EXPIRES, Lack.CERTIFICATE_EXPIRED):
                evidence = f"{server.key} needs a new certificate, because {reason.text}"
                yield not_ready(f"server-{reason.kind.value}", evidence, reason.work_on(server), server.key)
            elif server.key == primary.key and reason.effect.severity is MismatchSeverity.OTHER_BEHAVIOUR:
                evidence = f"{server.key} was promoted although {reason.text}"
                yield not_ready("primary-differs", evidence, reason.work_on(server), server.key)
