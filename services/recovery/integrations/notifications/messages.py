"""Messages to people: about recoveries, and about incidents in the words of the status. Pure."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1.incident_pb2 import Incident, IncidentEntry
from primacy.recovery.v1.recovery_pb2 import Narrative

from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.health.incidents.timeline import RECENT, SAMPLE_DELAY, is_about_quorum, list_statuses, with_sums
from services.recovery.integrations.notifications.targets import Notification, Severity
from services.recovery.messages.convert import narrative_of
from services.shared.registry.items import moment
from services.shared.topology.key import InstanceKey
from services.shared.wording import and_more

_MAX_TITLES: Final = 20
_EXAMPLE_DOMAIN: Final = "mysql-headless.databases-production.svc.europe-west.example.com"
_AFTER_PROMOTION: Final = timedelta(minutes=1)
"""For this time, the message about a promotion stands for the warnings that follow from it."""
_SEVERITIES: Final = {
    health_pb2.VERDICT_CRITICAL: Severity.CRITICAL,
    health_pb2.VERDICT_WARNING: Severity.WARNING,
    health_pb2.VERDICT_UNKNOWN: Severity.WARNING,
}
_WITHOUT_MESSAGE: Final = (
    RecoveryKind.TOPOLOGY_CHANGE,
    RecoveryKind.RECONNECT,
    RecoveryKind.RECONCILE,
    RecoveryKind.DEGRADE,
)
"""An operator has requested these step by step, or the status shows what matters of them."""


def of_recovery(recovery: Recovery, block_period: timedelta) -> Notification | None:
    """Return the message about an ended recovery, or None if it needs none."""
    if recovery.kind in _WITHOUT_MESSAGE:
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


def of_incident(incident: Incident, now: datetime) -> Notification | None:
    """Return the message that opens, updates or resolves an incident, or None if people need none at present."""
    if incident.HasField("end_time"):
        return _describe_end(with_sums(incident, now))
    statuses = list_statuses(incident)
    previous, news = [None, None, *(status for status in statuses if status.notable)][-2:]
    if news is None or _severity_of(news) != _severity_of(statuses[-1]):
        return None
    time, has_eased = news.event_time.ToDatetime(UTC), _severity_of(news) < _severity_of(previous)
    follows_promotion = bool(incident.loss) and _severity_of(news) < Severity.CRITICAL and not has_eased
    if follows_promotion and (statuses[-1].effect == Incident.EFFECT_AT_RISK or now - time < _AFTER_PROMOTION):
        return None
    advice = (f"Or: {text}." for text in news.alternatives)
    return Notification(
        _severity_of(news),
        incident.cluster,
        f"{incident.cluster or 'primacy'}: {news.text.rstrip('.')}",
        (
            *news.details,
            *([f"To do: {news.action}.", *advice] if news.action else ()),
            f"Since: {moment(incident.begin_time.ToDatetime(UTC))}.",
            *([f"So far: {with_sums(incident, now).summary}."] if previous else ()),
            f"Details: `primacy history {incident.incident_id}`.",
        ),
        f"{incident.incident_id} {news.event_time.ToMilliseconds()}",
        time,
        incident_id=incident.incident_id,
        resolves_above=_severity_of(news) if has_eased else None,
    )


def _severity_of(status: IncidentEntry | None) -> Severity:
    return Severity.INFO if status is None else _SEVERITIES.get(status.verdict, Severity.INFO)


def _describe_end(incident: Incident) -> Notification:
    begin, end = incident.begin_time.ToDatetime(UTC), incident.end_time.ToDatetime(UTC)
    return Notification(
        Severity.INFO,
        incident.cluster,
        f"{incident.cluster or 'primacy'}: resolved: {incident.summary}",
        (
            f"Cause: {incident.cause}",
            f"When: from {moment(begin)} to {moment(end)}.",
            *([f"Loss: {incident.loss}."] if incident.loss else ()),
            f"Now: {list_statuses(incident)[-1].text}",
            f"Details: `primacy history {incident.incident_id}`.",
        ),
        f"{incident.incident_id} resolved",
        end,
        incident_id=incident.incident_id,
        resolves_above=0,
    )


def of_lost_quorum(incidents: Iterable[Incident], now: datetime, *, is_sender: bool) -> Iterator[Notification]:
    """Yield the messages that a node sends without being the leader. Only a node that has paged resolves its page.

    Args:
        is_sender: The group has no leader, and this node is the one to report that.
    """
    for incident in filter(is_about_quorum, incidents):
        if (message := of_incident(incident, now)) is None:
            continue
        if message.resolves_above is not None:
            yield replace(message, severity=Severity.INFO, resolves_above=0, leaderless=True)
        elif is_sender and message.severity is Severity.CRITICAL:
            yield replace(message, leaderless=True)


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
    incidents: Collection[Incident],
    block_period_of: Callable[[str], timedelta],
    now: datetime,
) -> Iterator[Notification]:
    """Yield a message for each event that people must know of at the moment."""
    incident_ids = {key: incident.incident_id for incident in incidents for key in incident.recovery_ids}
    for recovery in recoveries:
        if recovery.end_time is None or now - recovery.end_time > RECENT:
            continue
        incident_id = incident_ids.get(recovery.recovery_id, "")
        if not incident_id and now - recovery.end_time < SAMPLE_DELAY:  # It may be about to get one.
            continue
        if (message := of_recovery(recovery, block_period_of(recovery.cluster_id))) is not None:
            # The alert about a loss or a failed recovery is for a person to close.
            yield message if message.severity is Severity.CRITICAL else replace(message, incident_id=incident_id)
    yield from filter(None, (of_incident(incident, now) for incident in incidents))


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
