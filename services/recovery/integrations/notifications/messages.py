"""Messages to people about recoveries, blocked ones and the verdict. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.advice.v1.advice_pb2 import Advice
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1.recovery_pb2 import Narrative

from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.health.readiness import RECOVERY_BLOCKED
from services.recovery.health.verdict import (
    find_worst_condition,
    format_headline,
    get_type_name,
    get_verdict,
    is_explained_by,
)
from services.recovery.integrations.notifications.targets import Notification, Severity
from services.recovery.messages.convert import narrative_of
from services.shared.advice.convert import advice_to_proto, labelled
from services.shared.registry.items import moment
from services.shared.topology.findings import code_for
from services.shared.topology.key import InstanceKey
from services.shared.wording import and_more

_MAX_TITLES: Final = 20
_EXAMPLE_DOMAIN: Final = "mysql-headless.databases-production.svc.europe-west.example.com"
BLOCKED_AFTER: Final = timedelta(seconds=10)
"""How long a recovery must be blocked before a message is sent: many blocks end within seconds."""
RECENT: Final = timedelta(minutes=10)
"""Maximum age of an ended recovery about which a new leader still sends a message."""
_CONSEQUENCE: Final = timedelta(minutes=1)
"""An alarm that begins within this time of a recovery, or of a worse alarm, counts as its consequence."""
_HAVE_OWN_MESSAGE: Final = (RECOVERY_BLOCKED, "anti-flapping")
"""Reasons of conditions that the message about a recovery has reported."""
_NO_OUTAGE: Final = (health_pb2.Story.WRITES_UNSPECIFIED, health_pb2.Story.WRITES_WORK, health_pb2.Story.WRITES_CLOSED)
_LONG_AGO: Final = datetime.min.replace(tzinfo=UTC)
_SILENT: Final = frozenset({BlockerKind.NOT_LEADER, BlockerKind.RECOVERY_OPEN})
"""Blockers that are part of a recovery's normal course."""


def of_recovery(recovery: Recovery, block_period: timedelta) -> Notification | None:
    """Return the message about an ended recovery; None = an operator requested the change, and needs no message."""
    if recovery.kind in (RecoveryKind.TOPOLOGY_CHANGE, RecoveryKind.RECONNECT):
        return None
    cluster, narrative = recovery.cluster_alias or recovery.cluster_id, narrative_of(recovery)
    facts = (
        *_problem(recovery),
        *_outcome(recovery, narrative),
        *_next_failover(recovery, block_period),
        *_to_do(recovery, narrative),
    )
    return Notification(
        _severity(recovery, narrative),
        cluster,
        f"{cluster}: {narrative.headline}",
        tuple(f"{name}: {text}." for name, text in facts),
        recovery.recovery_id,
        recovery.end_time,
        recovery,
    )


def of_blocked(blocked: BlockedFinding, finding: Finding | None) -> Notification:
    """Return the message about a finding that needs a recovery but is blocked; None = the finding has just ended."""
    cluster = blocked.cluster_id if finding is None else finding.cluster_alias or finding.cluster_id
    begin_time = blocked.since_time if finding is None else finding.detect_time
    return Notification(
        Severity.CRITICAL,
        cluster,
        f"{cluster}: {blocked.instance} has failed, and NOTHING IS DONE: the recovery is blocked",
        (
            f"Problem: {code_for(blocked.orchestrator_code)} at {blocked.instance}{_since(begin_time)}.",
            f"Blocked, because {blocked.reason.rstrip('.')}.",
            *_advice_lines(advice_to_proto(blocked.advice)),
        ),
        f"blocked {blocked.instance} {blocked.blocker.value}",
        begin_time,
    )


def of_condition(condition: Condition, cluster: str = "") -> Notification:
    """Return the message about a condition of a cluster, or of the group, that is not true."""
    state = "false" if condition.status == Condition.STATUS_FALSE else "unknown"
    return Notification(
        Severity.CRITICAL if get_verdict(condition) == health_pb2.VERDICT_CRITICAL else Severity.WARNING,
        cluster,
        f"{cluster or 'primacy'}: {condition.evidence.rstrip('.')}",
        (
            f"Problem: {get_type_name(condition)} is {state} ({condition.reason}){_since(_begin_of(condition))}.",
            *_advice_lines(condition.advice),
        ),
        f"{condition.reason} {condition.instance or cluster or condition.evidence.partition(':')[0]}",
        _begin_of(condition),
    )


def _of_alarm(alarm: Condition, cluster: health_pb2.ClusterHealth) -> Notification:
    """Return the message about a problem of a cluster. If writes are affected, its title begins with that."""
    notification = of_condition(alarm, cluster.name)
    is_outage = cluster.story.writes not in _NO_OUTAGE and alarm == find_worst_condition(cluster.conditions)
    return replace(notification, title=format_headline(cluster)) if is_outage else notification


def _advice_lines(advice: Advice) -> Iterator[str]:
    return (f"{label}: {text}." for label, text in labelled(advice))


def of_lost_quorum(fleet: health_pb2.FleetHealth, now: datetime) -> Notification | None:
    """Return the message about a group without a leader; None: it has one, or had one a moment ago."""
    quorum = next((cause for cause in fleet.conditions if cause.type == Condition.TYPE_QUORUM and cause.reason), None)
    if quorum is None or now - _begin_of(quorum) < BLOCKED_AFTER:
        return None
    event = f"{quorum.reason} {moment(_begin_of(quorum))}"  # Each loss counts, even within an hour of the last one.
    return replace(of_condition(quorum), severity=Severity.CRITICAL, event=event, leaderless=True)


def _causes(conditions: Sequence[Condition]) -> Iterator[Condition]:
    """Yield conditions, then the further causes of their alarms that concern another server or began much later."""
    yield from conditions
    for condition in conditions:
        for cause in condition.further_causes if get_verdict(condition) > health_pb2.VERDICT_PENDING else ():
            is_later = _begin_of(cause) - _begin_of(condition) >= _CONSEQUENCE
            if is_later or cause.instance not in ("", condition.instance):
                yield cause


def _alarms(conditions: Iterable[Condition]) -> list[Condition]:
    """Return the worst condition of each outage: one failure makes several false at about the same time."""
    alarms: list[Condition] = []
    for condition in sorted(conditions, key=get_verdict, reverse=True):
        is_consequence = any(abs(_begin_of(condition) - _begin_of(alarm)) < _CONSEQUENCE for alarm in alarms)
        if get_verdict(condition) > health_pb2.VERDICT_PENDING and not is_consequence:
            alarms.append(condition)
    return alarms


def _begin_of(condition: Condition) -> datetime:
    return condition.transition_time.ToDatetime(UTC)


def example(now: datetime) -> Notification:
    """Return a message about a fictitious failover, for a test. Its names make it longer than a pager's limit."""
    failed, successor, replica = (InstanceKey(f"db{number}.{_EXAMPLE_DOMAIN}", 3306) for number in (1, 2, 3))
    began = now - timedelta(seconds=1)
    promote = Step(1, StepKind.PROMOTE, successor, state=StepState.DONE, start_time=began, elapsed=timedelta(0, 0.4))
    notification = of_recovery(
        Recovery(
            recovery_id="00000000-0000-4000-8000-000000000000",
            kind=RecoveryKind.DEAD_PRIMARY,
            cluster_id="example",
            failed=failed,
            successor=successor,
            state=RecoveryState.SUCCEEDED,
            description="the primary does not respond, and none of its replicas receives from it",
            loss=Loss(LossState.PROVEN_NONE),
            steps=(promote, Step(2, StepKind.REPOINT, replica, state=StepState.DONE)),
            detect_time=began,
            start_time=began,
            end_time=now,
            outage=promote.elapsed,
        ),
        timedelta(hours=1),
    )
    assert notification is not None
    test = "This is only a TEST. A message about a real failover looks like this:"
    return replace(
        notification,
        title=f"TEST of primacy. {notification.title}",
        lines=(test, *notification.lines),
    )


def current_events(
    recoveries: Iterable[Recovery],
    blocked: Iterable[BlockedFinding],
    findings: Mapping[InstanceKey, Finding],
    fleet: health_pb2.FleetHealth,
    clusters: Iterable[health_pb2.ClusterHealth],
    block_period_of: Callable[[str], timedelta],
    now: datetime,
) -> list[Notification]:
    """Return a message for each event that people must know of at the moment."""
    known = tuple(recoveries)
    ended = (recovery for recovery in known if recovery.end_time is not None and now - recovery.end_time <= RECENT)
    stuck = [blocked_finding for blocked_finding in blocked if blocked_finding.blocker not in _SILENT]
    held = {str(blocked_finding.instance) for blocked_finding in stuck}
    persistent = (
        blocked_finding
        for blocked_finding in stuck
        if blocked_finding.since_time is not None and now - blocked_finding.since_time >= BLOCKED_AFTER
    )
    covered = _covered(known, now)
    worst_last = sorted(_causes(fleet.conditions), key=get_verdict)
    of_group = {alarm.reason: alarm for alarm in worst_last if get_verdict(alarm) > health_pb2.VERDICT_PENDING}

    def is_news(alarm: Condition) -> bool:
        server = alarm.instance
        is_reported = server in held or _begin_of(alarm) <= covered.get(server, _LONG_AGO)
        return (
            not is_reported and alarm.reason not in _HAVE_OWN_MESSAGE and not is_explained_by(alarm, fleet.conditions)
        )

    return [
        *filter(None, (of_recovery(recovery, block_period_of(recovery.cluster_id)) for recovery in ended)),
        *(of_blocked(blocked_finding, findings.get(blocked_finding.instance)) for blocked_finding in persistent),
        *map(of_condition, of_group.values()),
        *(
            _of_alarm(alarm, cluster)
            for cluster in clusters
            if cluster.verdict > health_pb2.VERDICT_PENDING
            for alarm in _alarms(filter(is_news, _causes(cluster.conditions)))
        ),
    ]


def digest(notifications: Sequence[Notification]) -> Notification:
    """Return one message that stands for several; a single one stays as it is."""
    if len(notifications) == 1:
        return notifications[0]
    worst_first = sorted(notifications, key=lambda notification: -notification.severity)
    titles = tuple(notification.title for notification in worst_first[:_MAX_TITLES])
    further = len(notifications) - len(titles)
    clusters = {notification.cluster for notification in notifications}
    return Notification(
        worst_first[0].severity,
        "several clusters",
        f"{len(notifications)} events in {len(clusters)} clusters. The worst: {titles[0]}",
        (
            *titles,
            *((and_more(further, "{}."),) if further else ()),
            "To do: `primacy status` and `primacy history` list them.",
        ),
    )


def _covered(recoveries: Iterable[Recovery], now: datetime) -> dict[str, datetime]:
    """Return until when alarms about a server follow from a recovery, by server: one that was replaced stays down."""
    until: dict[str, datetime] = {}
    for recovery in recoveries:
        end = (recovery.end_time or now) + _CONSEQUENCE
        for server in (recovery.failed, *recovery.lost_replicas):
            until[str(server)] = max(end, until.get(str(server), end))
    return until


def _since(time: datetime | None) -> str:
    return "" if time is None else f", since {moment(time)}"


def _severity(recovery: Recovery, narrative: Narrative) -> Severity:
    if not recovery.state.succeeded:
        is_urgent = recovery.state is RecoveryState.FAILED and not recovery.kind.attaches
        return Severity.CRITICAL if is_urgent else Severity.WARNING
    if narrative.may_have_lost or recovery.outage_open:
        return Severity.CRITICAL
    requested = recovery.started_by != AUTOMATIC and recovery.state is RecoveryState.SUCCEEDED
    return Severity.INFO if requested else Severity.WARNING


Facts = Iterator[tuple[str, str]]
"""Names and texts for the lines of a message."""


def _problem(recovery: Recovery) -> Facts:
    when = recovery.detect_time or recovery.start_time
    if recovery.description:
        yield "Problem", recovery.description.rstrip(".")
    if when is not None:
        yield "When", moment(when)
    if recovery.started_by != AUTOMATIC:
        reason = (
            f", because {recovery.options.reason}" if recovery.options is not None and recovery.options.reason else ""
        )
        yield "Requested by", f"{recovery.started_by}{reason}"


def _outcome(recovery: Recovery, narrative: Narrative) -> Facts:
    if recovery.error:
        yield "Error", recovery.error.rstrip(".")
    if (export := recovery.last_step(StepKind.EXPORT) or recovery.last_step(StepKind.REWIND)) and export.outcome:
        yield "Export", export.outcome
    promoted = recovery.promotion_time
    if promoted is not None:
        count = sum(step.kind is StepKind.REPOINT and step.state is StepState.DONE for step in recovery.steps)
        since = f"{recovery.successor} accepts writes since {moment(promoted)}"
        yield "Done", f"{since}; replicas below it: {count}"
    if narrative.outage:
        yield "Writes", f"refused for about {narrative.outage}"
    elif recovery.outage_open:
        yield "Writes", "not seen to work again; `primacy status` shows the present"
    elif recovery.kind.begins_with_freeze and not recovery.state.succeeded:
        yield "Writes", "refused until a server is promoted"
    if narrative.loss:
        yield "Loss", narrative.loss


def _next_failover(recovery: Recovery, block_period: timedelta) -> Facts:
    if block_period and recovery.starts_cooldown and recovery.end_time and not recovery.acknowledgement:
        until, acknowledge = moment(recovery.end_time + block_period), f"primacy acknowledge {recovery.recovery_id}"
        yield "At risk", f"until {until}, the cooldown blocks an automatic failover that may lose writes"
        yield "Optional", f"check the cluster, then allow the next failover with `{acknowledge} --reason WHY`"


def _to_do(recovery: Recovery, narrative: Narrative) -> Facts:
    failed = recovery.failed
    if recovery.lost_replicas:
        yield "Replicas that do not replicate from the new primary", ", ".join(map(str, recovery.lost_replicas))
    if recovery.state is RecoveryState.FAILED and recovery.kind is RecoveryKind.FENCE:
        yield "To do", f"stop {failed}, or keep applications away from it"
    elif recovery.state is RecoveryState.FAILED and recovery.kind.begins_with_freeze:
        yield ("To do", f"`primacy failover {failed} --if-failed` tries again; with --plan, it shows the obstacles")
    elif narrative.may_have_lost:
        yield (
            "To do",
            f"keep the data of {failed}: when it runs again, `primacy server errant export {failed}` saves the loss",
        )
    elif recovery.kind.begins_with_freeze and recovery.state.succeeded:
        yield "To do", f"start {failed}; if it does not rejoin automatically: `primacy server rejoin {failed}`"
    yield "Details", f"`primacy history {recovery.recovery_id}`"
