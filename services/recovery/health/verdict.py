"""Combines problems into conditions, and conditions into a verdict. Pure.

A problem is a `Condition` that is not true. Messages are shared, so no function changes one that it was given.
"""

from collections.abc import Collection, Iterable, Sequence
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, SEVERITY_WARNING, Condition
from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.health.sentences import format_names
from services.shared.advice.advice import NO_ADVICE, Advice, WaitUntil, by_hand
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.narration.causes import list_causes as list_causes
from services.shared.registry.items import moment
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey, heading_of

PENDING_FOR: Final = timedelta(seconds=5)
"""Long enough for an election, the restart of a service, or the second attempt of a login."""
_CONSEQUENCE_PENDING_FOR: Final = timedelta(seconds=20)
"""The limit while another condition is pending: a replica that restarts is also missing as a candidate."""
_MAX_FURTHER_CAUSES: Final = 10
DATA_CENTER_LOST: Final = "data-center-lost"
NODE_DOWN: Final = "node-down"
_WITHOUT_FAILOVER: Final = frozenset({"policy", "downtime", "no-replica", "failover-refused", "key-changed"})
_ALSO_WITHOUT_FAILOVER: Final = frozenset({
    "recoveries-off", "brake", "paused", "other-group",  # Switches.
    "no-quorum", "no-lease", "observers", "no-fencing-hook",  # The nodes.
    "login-failed", "password-wrong", "privileges-missing", "tls-withdrawn",  # Their account.
    "no-primary", "silent-primary-refused",  # The cluster. The primary of a dead host is silent.
})  # fmt: skip
_COOLDOWN: Final = "anti-flapping"
_FIRST_REPORT: Final = Advice.of(WaitUntil("the analysis service has reported")) | by_hand(
    "see the log of the analysis service"
).when("this persists")
ANALYSIS_CONDITION_TYPES: Final = (
    Condition.TYPE_MONITORED,
    Condition.TYPE_WRITABLE,
    Condition.TYPE_REPLICATING,
    Condition.TYPE_CONSISTENT,
    Condition.TYPE_DURABLE,
)


def build_problem(
    condition_type: Condition.Type.ValueType,
    reason: str,
    evidence: str,
    advice: Advice | str,
    instance: InstanceKey | None = None,
    *,
    critical: bool = False,
    unknown: bool = False,
) -> Condition:
    """Return a condition that is false, or unknown if `unknown` is set. Advice given as a string is manual work."""
    condition = Condition(
        type=condition_type,
        status=Condition.STATUS_UNKNOWN if unknown else Condition.STATUS_FALSE,
        severity=SEVERITY_CRITICAL if critical else SEVERITY_WARNING,
        reason=reason,
        evidence=evidence,
        advice=advice_to_proto(by_hand(advice) if isinstance(advice, str) else advice),
    )
    if instance is not None:
        condition.instance = str(instance)
    return condition


def combine_problems(condition_type: Condition.Type.ValueType, problems: Iterable[Condition], proof: str) -> Condition:
    """Return the worst problem of a type, or a true condition with the evidence `proof` if there is no problem.

    Of the next `_MAX_FURTHER_CAUSES` problems, the false ones become its further causes. Unknown ones are left out.
    """
    causes = sorted((cause for cause in problems if cause.type == condition_type), key=get_verdict, reverse=True)
    if not causes:
        return Condition(type=condition_type, status=Condition.STATUS_TRUE, evidence=proof)
    worst, *others = map(deepcopy, causes[: 1 + _MAX_FURTHER_CAUSES])
    for cause in (worst, *others):  # A condition of the group may be a problem of a cluster.
        del cause.further_causes[:]
    worst.further_causes.extend(cause for cause in others if cause.status == Condition.STATUS_FALSE)
    return worst


def get_verdict(condition: Condition) -> pb.Verdict.ValueType:
    if condition.status == Condition.STATUS_TRUE or condition.accepted:
        return pb.VERDICT_HEALTHY
    if condition.pending:
        return pb.VERDICT_PENDING
    if condition.severity == SEVERITY_CRITICAL:
        return pb.VERDICT_CRITICAL
    return pb.VERDICT_WARNING if condition.status == Condition.STATUS_FALSE else pb.VERDICT_UNKNOWN


def find_worst_condition(conditions: Iterable[Condition]) -> Condition:
    """Return the first of the conditions with the worst verdict."""
    return max(conditions, key=lambda condition: (get_verdict(condition), condition.severity))


def is_explained_by(cause: Condition, group: Iterable[Condition]) -> bool:
    """Return whether an alarm about the group already covers a cluster's problem. A critical one is never covered."""
    reasons = {condition.reason for condition in group}
    return cause.severity != SEVERITY_CRITICAL and not reasons.isdisjoint((cause.reason, DATA_CENTER_LOST))


def is_accepted_without_failover(condition: Condition) -> bool:
    """Return whether a condition raises no alarm although a failed primary would not be replaced."""
    return bool(condition.accepted) and not _WITHOUT_FAILOVER.isdisjoint(_list_readiness_reasons(condition))


def prevents_failover(condition: Condition, dry_run: pb.Rehearsal) -> bool:
    """Return whether a condition states that a dead primary would not be replaced, or not by every node."""
    reasons = _list_readiness_reasons(condition)
    if _COOLDOWN in reasons and dry_run.loss.state != dry_run.loss.STATE_PROVEN_NONE:
        return True
    return not (_WITHOUT_FAILOVER | _ALSO_WITHOUT_FAILOVER).isdisjoint(reasons)


def _list_readiness_reasons(condition: Condition) -> list[str]:
    return [cause.reason for cause in list_causes([condition]) if condition.type == Condition.TYPE_FAILOVER_READY]


def get_type_name(condition: Condition) -> str:
    """Return the name of a condition, such as `FailoverReady`."""
    return Condition.Type.Name(condition.type).removeprefix("TYPE_").title().replace("_", "")


def add_transition_time(
    condition: Condition, earlier: Iterable[Condition], now: datetime, causes: Iterable[Condition] = ()
) -> Condition:
    """Return a condition with its transition time. It is pending, and raises no alarm, if it was recently healthy.

    A change of the cause neither restarts the pending period nor ends an alarm.

    For example, a condition that becomes false at 12:00:00 is pending until 12:00:05, and then raises an alarm. If it
    later changes from false to unknown, it gets a new transition time, but is not pending again. Each further cause has
    its own transition time, and is pending for `_CONSEQUENCE_PENDING_FOR`.

    Args:
        earlier: The conditions of the previous assessment.
        causes: The conditions that may have caused this one. While one is pending, the period is longer.
    """
    before = next((previous for previous in earlier if previous.type == condition.type), None)
    result, is_healthy = deepcopy(condition), get_verdict(condition) == pb.VERDICT_HEALTHY
    if before is None or (get_verdict(before) == pb.VERDICT_HEALTHY) is not is_healthy:
        result.transition_time.FromDatetime(now)
        result.pending = not is_healthy
    elif not before.pending and before.status == condition.status:
        result.transition_time.CopyFrom(before.transition_time)
        result.pending = False
    else:
        since = before.transition_time.ToDatetime(UTC)
        result.transition_time.FromDatetime(since if before.pending else now)
        period = _CONSEQUENCE_PENDING_FOR if any(cause.pending for cause in causes) else PENDING_FOR
        result.pending = before.pending and timedelta() <= now - since < period
    known_causes = (*before.further_causes, before) if before else ()
    for further in result.further_causes:
        same = (
            previous
            for previous in known_causes
            if (previous.reason, previous.instance) == (further.reason, further.instance)
        )
        since = next((previous.transition_time.ToDatetime(UTC) for previous in same), now)
        further.transition_time.FromDatetime(since)
        further.pending = now - since < _CONSEQUENCE_PENDING_FOR
    return result


def complete_analysis_conditions(
    reported: Iterable[Condition], blindness: Condition | None, earlier: Sequence[Condition], now: datetime
) -> list[Condition]:
    """Return the five conditions of analysis. A condition that was not reported is unknown.

    Args:
        blindness: Why this node has no recent readings, which makes all five unknown; None if it has some.
    """
    by_type = {condition.type: condition for condition in reported if blindness is None}
    why = (
        ("not-analysed", "the analysis service has not reported on this cluster", _FIRST_REPORT)
        if blindness is None
        else (blindness.reason, blindness.evidence, advice_from_proto(blindness.advice))
    )
    return [
        by_type.get(kind) or add_transition_time(build_problem(kind, *why, unknown=True), earlier, now)
        for kind in ANALYSIS_CONDITION_TYPES
    ]


def accept_harmless_errant(condition: Condition, replicas: Collection[str]) -> Condition:
    """Return a condition that accepts the errant transactions of `replicas`. Only recovery knows they are harmless."""
    if not replicas or condition.type != Condition.TYPE_CONSISTENT or condition.status != Condition.STATUS_FALSE:
        return condition
    causes = list_causes([deepcopy(condition)])
    for cause in causes:
        if cause.reason == FindingKind.ERRANT_TRANSACTIONS.code and cause.instance in replicas:
            cause.accepted = "its errant transactions change no data"
    result = combine_problems(condition.type, causes, "")
    if result.accepted and set(condition.affected_instances) - {cause.instance for cause in causes} - set(replicas):
        return condition  # Another server lacks evidence, or its problem is not listed.
    result.affected_instances[:] = condition.affected_instances
    result.transition_time.CopyFrom(condition.transition_time)
    return result


def add_degradation(durable: Condition, cluster: Cluster, earlier: Sequence[Condition], now: datetime) -> Condition:
    """Return `Durable` with the fact that primacy has switched semi-sync off, which analysis cannot see.

    A degraded cluster is never durable, whatever its settings are. It raises no alarm while its only replica is
    drained.
    """
    primary, code = cluster.primary, FindingKind.DURABILITY_REDUCED.code
    if durable.type != Condition.TYPE_DURABLE or primary is None or not (cluster.is_degraded or durable.reason == code):
        return durable
    condition = deepcopy(durable)
    if cluster.degrade_time is not None:
        since = moment(cluster.degrade_time)
        evidence = f"writes since {since} may exist only on the primary, because the cluster is degraded (no semi-sync)"
        degraded = build_problem(Condition.TYPE_DURABLE, code, evidence, NO_ADVICE, primary.key)
        others = (cause for cause in list_causes([durable]) if cause.reason != code)
        condition = combine_problems(Condition.TYPE_DURABLE, [degraded, *others], "")
    downtimes = [server.downtime for server in cluster.servers if server.key != primary.key]
    drains = [downtime for downtime in downtimes if downtime is not None and downtime.is_drain]
    if len(drains) == len(downtimes) == 1 and condition.reason == code and not condition.further_causes:
        condition.accepted = f"its only replica is drained by {drains[0].owner}"
    # After that drain, the wait is enabled within seconds. For analysis, the problem is as old as the drain.
    before = next((previous for previous in earlier if previous.type == durable.type), durable)
    is_redated = before.accepted or (before.pending and before.transition_time != durable.transition_time)
    return add_transition_time(condition, earlier, now) if cluster.is_degraded or is_redated else condition


def build_cluster_health(cluster_id: str, name: str, conditions: Sequence[Condition]) -> pb.ClusterHealth:
    cause = find_worst_condition(conditions)
    verdict = get_verdict(cause)
    cause_type = Condition.TYPE_UNSPECIFIED if verdict == pb.VERDICT_HEALTHY else cause.type
    return pb.ClusterHealth(cluster_id=cluster_id, name=name, conditions=conditions, verdict=verdict, cause=cause_type)


def format_headline(cluster: pb.ClusterHealth) -> str:
    """Return a cluster in one line: its name, the present, and the first reason."""
    return f"{heading_of(cluster.name, cluster.primary)}: {format_present(cluster)}"


def format_present(cluster: pb.ClusterHealth) -> str:
    """Return what applications experience, and the first reason."""
    return " ".join((cluster.story.now, *cluster.story.why[:1]))


def _summarize_healthy_fleet(clusters: Collection[pb.ClusterHealth]) -> str:
    without_failover = sorted(
        cluster.name for cluster in clusters if any(map(is_accepted_without_failover, cluster.conditions))
    )
    if len(clusters) == 1 and without_failover:
        return f"{without_failover[0]} is healthy, but automatic failover is off"
    summary = f"all nodes and {len(clusters)} {'cluster' if len(clusters) == 1 else 'clusters'} are healthy"
    return summary + (
        f", but automatic failover is off for {format_names(without_failover)}" if without_failover else ""
    )


def build_fleet_health(conditions: Sequence[Condition], clusters: Collection[pb.ClusterHealth]) -> pb.FleetHealth:
    """Return the worst verdict with its cause.

    A problem of the group comes first, because it may explain those of the clusters. A missing node is the exception:
    it has usually failed together with a server, and the summary of that server's cluster matters more.
    """
    cause = find_worst_condition(conditions)
    verdict, summary = get_verdict(cause), cause.evidence
    unhealthy = [cluster for cluster in clusters if cluster.verdict != pb.VERDICT_HEALTHY]
    worst = min(unhealthy, key=lambda cluster: (-cluster.verdict, cluster.name), default=None)
    if worst is not None and (worst.verdict > verdict or cause.reason == NODE_DOWN):
        verdict, summary = max(verdict, worst.verdict), format_headline(worst)
    elif verdict == pb.VERDICT_HEALTHY:
        summary = _summarize_healthy_fleet(clusters)
    return pb.FleetHealth(verdict=verdict, summary=summary, conditions=conditions)
