"""The verdict on health as metrics. A healthy cluster has at most six series, and one for each verified replica."""

from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime

from opentelemetry.metrics import Meter, Observation
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.recovery_pb2 import Loss

from services.recovery.controller.state import NodeState
from services.recovery.health.verdict import get_type_name, get_verdict, is_explained_by
from services.recovery.integrations.reporter import PREFIX
from services.shared.registry.labels import metric_name_of
from services.shared.runtime.clock import utc_now
from services.shared.runtime.telemetry.providers import add_gauge


def add_health_gauges(
    meter: Meter,
    state: NodeState,
    fleet: Callable[[], pb.FleetHealth],
    clusters: Callable[[], Iterable[pb.ClusterHealth]],
) -> None:
    """Create the gauges, which read the verdict at each scrape."""

    def gauge(name: str, description: str, read: Callable[[], Iterable[Observation]]) -> None:
        add_gauge(meter, PREFIX + name, description, read)

    def per_cluster(name: str, description: str, value_of: Callable[[pb.ClusterHealth], float | None]) -> None:
        def read() -> Iterator[Observation]:
            for cluster in clusters():
                if (value := value_of(cluster)) is not None:
                    yield Observation(value, {"cluster": cluster.name, "cluster_id": cluster.cluster_id})

        gauge(name, description, read)

    def cluster_conditions() -> Iterator[Observation]:
        for cluster in clusters():
            for condition in cluster.conditions:
                if condition.status != Condition.STATUS_TRUE:
                    yield _observation(condition, cluster=cluster.name, cluster_id=cluster.cluster_id)

    def cluster_labels() -> Iterator[Observation]:
        for cluster in clusters():
            if labels := {metric_name_of(name): value for name, value in cluster.labels.items()}:
                yield Observation(1, {"cluster": cluster.name, "cluster_id": cluster.cluster_id, **labels})

    def group_verdict() -> list[Observation]:
        return [Observation(_level(max(map(get_verdict, fleet().conditions), default=pb.VERDICT_UNKNOWN)))]

    def explained(cluster: pb.ClusterHealth) -> int | None:
        conditions = cluster.conditions if cluster.cause else ()
        alarms = [condition for condition in conditions if get_verdict(condition) > pb.VERDICT_PENDING]
        return 1 if alarms and all(is_explained_by(alarm, fleet().conditions) for alarm in alarms) else None

    scale = "0 healthy, 1 pending, 2 unknown, 3 warning, 4 critical."
    gauge("verdict", f"The verdict on everything: {scale}", lambda: [Observation(_level(fleet().verdict))])
    gauge("group_verdict", f"The verdict on the group of nodes: {scale}", group_verdict)
    gauge("group_condition", f"The conditions of the group: {scale}", lambda: map(_observation, fleet().conditions))
    gauge("leader", "Whether this node leads.", lambda: [Observation(int(state.leadership.local))])
    per_cluster("cluster_verdict", f"The verdict on a cluster: {scale}", lambda cluster: _level(cluster.verdict))
    gauge("cluster_condition", f"The conditions of a cluster that are not true: {scale}", cluster_conditions)
    gauge("cluster_labels", "1 for a cluster with labels, each of them as `label_NAME`.", cluster_labels)
    per_cluster("cluster_explained", "Present if a condition of the group explains the verdict.", explained)
    per_cluster("promotable_replicas", "Replicas that the last dry run could promote.", _promotable)
    per_cluster("expected_outage_seconds", "Measured time without writes in the last failover.", _outage_s)
    per_cluster("lossless", "Whether a failover is proven to lose no transaction.", _lossless)
    per_cluster("degraded_seconds", "Present while new writes may have only one copy: for how long.", _degraded_s)
    gauge("last_failover_age_seconds", "Time since the primary of a cluster was replaced.", lambda: _ages(state))
    description = "Time since the rows of a replica were compared with the primary's, by the result."
    gauge("verification_age_seconds", description, lambda: _verification_ages(clusters()))


def _level(verdict: pb.Verdict.ValueType) -> int:
    return verdict - pb.VERDICT_HEALTHY


def _observation(condition: Condition, **labels: str) -> Observation:
    labels |= {"condition": get_type_name(condition), "reason": condition.reason}
    return Observation(_level(get_verdict(condition)), labels)


def _promotable(cluster: pb.ClusterHealth) -> int | None:
    return cluster.rehearsal.promotable_replicas if cluster.HasField("rehearsal") else None


def _outage_s(cluster: pb.ClusterHealth) -> float | None:
    rehearsal = cluster.rehearsal
    return rehearsal.expected_outage.ToTimedelta().total_seconds() if rehearsal.HasField("expected_outage") else None


def _lossless(cluster: pb.ClusterHealth) -> int | None:
    return int(cluster.rehearsal.loss.state == Loss.STATE_PROVEN_NONE) if cluster.HasField("rehearsal") else None


def _degraded_s(cluster: pb.ClusterHealth) -> float | None:
    if not cluster.HasField("degrade_time"):
        return None
    return max(0.0, (utc_now() - cluster.degrade_time.ToDatetime(UTC)).total_seconds())


def _ages(state: NodeState) -> Iterator[Observation]:
    last: dict[str, datetime] = {}
    for record in state.journal.records.values():
        recovery = record.recovery
        if recovery.end_time and recovery.state.succeeded and recovery.epoch and recovery.successor != recovery.failed:
            last[recovery.cluster_id] = max(recovery.end_time, last.get(recovery.cluster_id, recovery.end_time))
    for cluster_id, end_time in last.items():
        name = state.primaries[cluster_id].alias if cluster_id in state.primaries else ""
        yield Observation((utc_now() - end_time).total_seconds(), {"cluster": name or cluster_id})


def _verification_ages(clusters: Iterable[pb.ClusterHealth]) -> Iterator[Observation]:
    for cluster in clusters:
        for verification in cluster.planned_work.verifications:
            result = Verification.State.Name(verification.state).removeprefix("STATE_").lower()
            is_narrowed = verification.tables and verification.state == Verification.STATE_EQUAL
            time = verification.end_time if verification.HasField("end_time") else verification.begin_time
            labels = {"cluster": cluster.name, "replica": verification.replica}
            age_s = (utc_now() - time.ToDatetime(UTC)).total_seconds()
            yield Observation(age_s, labels | {"result": "incomplete" if is_narrowed else result})
