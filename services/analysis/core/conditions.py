"""The conditions of a cluster that follow from the readings of its servers; see docs/reference/health.md. Pure.

A condition is false if a finding contradicts it, and true only if its proof has no gap. Otherwise it is unknown, so a
situation that no check describes is never healthy.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from primacy.analysis.v1 import analysis_pb2 as pb

from services.analysis.core.backups import Backups
from services.analysis.core.checks.catalogue import PROBLEMS
from services.analysis.core.checks.outages import ACKNOWLEDGING_REPLICA, why_commits_wait
from services.analysis.core.description import advice_for, is_pending, place_of, severity_of
from services.analysis.core.kinds import Claim
from services.analysis.core.model import Finding, Reported
from services.analysis.core.progress import Progress, follows_group
from services.analysis.core.view import ClusterView
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.mysql.extra_transactions import Has, Unknown
from services.shared.registry.policy import value_text
from services.shared.replication.readiness import MismatchSeverity, reasons_of, text_of
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import NO_RESPONSE

ALARM_DELAY: Final = timedelta(seconds=15)
"""How long evidence may be missing without an alarm: a restarted server or service is back within this time."""
SECOND_READING: Final = timedelta(minutes=3)
"""The same for a comparison that needs another reading. Discovery sends 100 readings of healthy clusters a second."""

_NEXT_COMPARISON: Final = timedelta(seconds=5)
"""A promotion is followed by a comparison, which may find that a mismatch has been corrected."""
_MAX_FURTHER_CAUSES: Final = 10
_MAX_AFFECTED: Final = 20
_NEVER_ACCEPTED: Final = frozenset(
    {
        FindingKind.TRANSACTIONS_LOST,
        FindingKind.PRIMARY_SET_BACK,
        FindingKind.UNLOGGED_WRITES,
        FindingKind.SEVERAL_PRIMARIES,
        FindingKind.UNPUBLISHED_WRITER,
    }
)
"""A downtime announces an outage, not damage to the data."""


_NEXT_READING: Final = Advice.of(WaitUntil("primacy has probed it again")) | by_hand(
    "check the server, and the network to it"
).when("this persists")


class Gap(NamedTuple):
    """Evidence that a proof lacks. It is critical if all that is known suggests that no commit completes."""

    instance: InstanceKey | None
    text: str
    advice: Advice = _NEXT_READING
    alarm_delay: timedelta = ALARM_DELAY
    accepted: str = ""
    is_critical: bool = False


def _unread(servers: Iterable[Instance]) -> Iterator[Gap]:
    for server in servers:
        if not server.responds:
            yield Gap(server.key, "it has no recent successful probe")


def _rejected(servers: Iterable[Instance], *statements: str) -> Iterator[Gap]:
    for server in servers:
        for gap in server.reading.gaps:
            if gap.what in statements:
                yield Gap(
                    server.key,
                    f"{gap.what} could not be read: {gap.problem}",
                    by_hand(f"run `{gap.remedy}` on the primary") if gap.remedy else _NEXT_READING,
                )


def _without_writer(view: ClusterView) -> Iterator[Gap]:
    if not view.writers:
        yield Gap(view.cluster.primary or min(view.instances), "no primary is known to accept writes")


def _uncompared(replica: Instance) -> Gap:
    return Gap(
        replica.key,
        f"primacy has not yet compared the transactions of {replica.key} with those of its source",
        alarm_delay=SECOND_READING,
    )


def _exclusion(replica: Instance) -> str:
    """Return how an operator has accepted that a replica cannot be compared with a source; empty = not at all."""
    excluded = (named.key for named in replica.unread_endpoints if named.excluded and named.key in replica.sources)
    return next((f"its source {source} is excluded from monitoring" for source in excluded), "")


def _monitored(view: ClusterView) -> Iterator[Gap]:
    yield from _unread(view.in_order())
    yield from _rejected(view.in_order(), "replicas", "dump_threads")
    for replica, channel in view.following:
        excluded = any(named.excluded and named.key == channel.source for named in replica.unread_endpoints)
        if not excluded and channel.source not in view.context.progress.get(replica.key, Progress()).links:
            yield Gap(replica.key, f"its source {channel.source} has never been probed successfully")


def _writable(view: ClusterView) -> Iterator[Gap]:
    yield from _without_writer(view)
    yield from _closed(view) if view.cluster.writes_closed else _open(view)


def _closed(view: ClusterView) -> Iterator[Gap]:
    for server in view.in_order():
        if server.responds and (server.takes_writes or server.read_only is None):
            yield Gap(server.key, "it may accept writes, although an operator has disabled writes for the cluster")


def _open(view: ClusterView) -> Iterator[Gap]:
    published = view.recorded_primary  # Routers send writes only there. A group has no fixed primary.
    if view.writers and published is not None and published.group is None and published not in view.writers:
        yield Gap(published.key, "it is the primary, but accepts no writes", is_critical=True)
    for writer in view.writers:
        denied = [
            reason
            for reason in reasons_of(writer.shortfalls)
            if reason.effect.severity is MismatchSeverity.ACCESS_DENIED
        ]
        if denied and writer is published:
            text, work = f"it was promoted although {text_of(denied)}", by_hand(denied[0].work_on(writer))
            yield Gap(writer.key, text, work, alarm_delay=_NEXT_COMPARISON, is_critical=True)
        if writer.fails_writes:
            yield Gap(writer.key, "its write probe fails")
        if writer.tx_read_only:
            yield Gap(
                writer.key,
                "new sessions start read-only",
                by_hand("switch transaction_read_only off there"),
                is_critical=True,
            )
        if writer.settings is not None and writer.settings.offline_mode:
            yield Gap(
                writer.key, "it accepts only administrators", by_hand("switch offline_mode off there"), is_critical=True
            )
        if writer.grey is not None and writer.grey.saturated:  # Probes keep their connection, so they still succeed.
            yield Gap(
                writer.key,
                "almost all its connections are in use",
                by_hand("raise max_connections, or end idle sessions"),
            )
    for server in view.in_order():
        if server.responds and server.read_only is None:
            yield Gap(server.key, "read_only was not read")
        elif server.takes_writes and view.writers and server not in view.writers:
            yield Gap(server.key, "it accepts writes, and is not the primary")
    yield from _rejected(view.writers, "commit_waits")
    for writer in view.writers:
        # A primary counts the connection of a vanished replica until TCP gives up.
        # The host of one that refuses the probe's login has not vanished.
        replicas = view.replicas_of(writer.key)
        is_counted = bool(writer.semi_sync.clients) and any(replica.reading.is_rejected for replica in replicas)
        if view.waits_strictly(writer) and not is_counted and not any(map(_is_receiving, replicas)):
            text = f"commits on {writer.key} need a semi-sync replica, and none is known to be connected"
            yield Gap(writer.key, text, ACKNOWLEDGING_REPLICA, timedelta(seconds=10), is_critical=True)
        if writer.commit_wait is not None:
            yield Gap(writer.key, *why_commits_wait(writer.key, writer.commit_wait, view.context.now))


def _is_receiving(replica: Instance) -> bool:
    receives = replica.is_receiving
    return receives and not replica.reading.has_failed


def _comparable(view: ClusterView) -> Iterator[Instance]:
    """Yield the servers that respond. If one of a pair is down, the gap is reported for it, and not for the primary."""
    for server in view.in_order():
        partners = [view.at(source) for source in server.sources] if server.co_primary else []
        is_alone = bool(partners) and all(partner and not partner.responds for partner in partners)
        if server.responds and not (is_alone and server in view.writers):
            yield server


def _replicating(view: ClusterView) -> Iterator[Gap]:
    yield from _unread(view.in_order())
    for server in _comparable(view):
        links = view.context.progress.get(server.key, Progress()).links
        if not server.sources and server.group is None and server is not view.primary:
            yield Gap(server.key, "it has no replication source")
        elif server.sources and not server.replicating:
            yield Gap(server.key, "its replication threads are not all running")
        elif len(links) < len(set(server.sources)) + follows_group(server, view.reference):
            yield Gap(
                server.key, "its position cannot be compared with that of its source", accepted=_exclusion(server)
            )
        else:
            # A delayed replica has nothing to apply until its delay has passed.
            delayed = any(channel.sql_delay for channel in server.channels)
            if not all(link.received.in_time and (link.applied.in_time or delayed) for link in links.values()):
                yield _uncompared(server)


def _consistent(view: ClusterView) -> Iterator[Gap]:
    yield from _unread(view.in_order())
    for server in _comparable(view):
        if exclusion := _exclusion(server):
            yield Gap(server.key, "its transactions cannot be compared with those of its sources", accepted=exclusion)
        elif server.errant_gtid_unknown_reason:
            yield Gap(server.key, f"it may have errant transactions: {server.errant_gtid_unknown_reason}")
        elif server.sources or follows_group(server, view.reference):
            if not view.context.progress.get(server.key, Progress()).covered.in_time:
                yield _uncompared(server)
        elif server.group is None and server is not view.primary and isinstance(view.only_on(server), Unknown):
            yield Gap(server.key, "its transactions cannot be compared with those of the primary")


def _durable(view: ClusterView) -> Iterator[Gap]:
    yield from _without_writer(view)
    yield from _rejected(view.writers, "semi_sync", "status")
    for writer in view.writers:
        if writer.semi_sync.acknowledgement_count is None:
            yield Gap(writer.key, "primacy could not read whether its commits wait for semi-sync acknowledgements")


_PROOFS: Final[Mapping[Claim, Callable[[ClusterView], Iterator[Gap]]]] = {
    Claim.MONITORED: _monitored,
    Claim.WRITABLE: _writable,
    Claim.REPLICATING: _replicating,
    Claim.CONSISTENT: _consistent,
    Claim.DURABLE: _durable,
}


def _proven(claim: Claim, view: ClusterView) -> str:
    """Return the evidence of a true condition; it has no ages or positions, so that it does not change."""
    match claim:
        case Claim.MONITORED:
            return "every server of the cluster was probed recently"
        case Claim.WRITABLE if view.cluster.writes_closed:
            return "an operator has disabled writes, and no server accepts any"
        case Claim.WRITABLE:
            return f"writes are accepted only by {', '.join(str(writer.key) for writer in view.writers)}"
        case Claim.REPLICATING if len(view.instances) == 1:
            return "there are no replicas"
        case Claim.REPLICATING:
            return "every replica keeps up with its source"
        case Claim.CONSISTENT if any(server.allows_anonymous for server in view.in_order()):
            return "no binary log position went backwards; without GTIDs, transactions cannot be compared"
        case Claim.CONSISTENT if any(isinstance(view.only_on(server), Has) for server in view.in_order()):
            return (
                "the primary has every transaction whose commit was confirmed to a client, "
                "and no binary log position went backwards"
            )
        case Claim.CONSISTENT:
            return "no server has a transaction that the primary lacks, and no binary log position went backwards"
        case Claim.DURABLE if view.writers[0].group is not None:
            return "commits need the majority of the replication group"
        case Claim.DURABLE if view.context.durability is not None:
            return f"durability {value_text(view.context.durability)} is in force"
        case Claim.DURABLE:
            count = view.writers[0].semi_sync.acknowledgement_count
            return (
                f"commits wait for {count} of the replicas"
                if count
                else ("replication is asynchronous, as it was before")
            )


class Conditions:
    """The conditions of one cluster.

    Attributes:
        current: `MONITORED` to `DURABLE`; empty before the first `update`.
        alarm_time: When `update` must be called although nothing has changed, because an alarm is due; None = never.
    """

    def __init__(self) -> None:
        self.current: tuple[pb.Condition, ...] = ()
        self.alarm_time: datetime | None = None
        self._transitions: dict[Claim, tuple[int, datetime]] = {}
        self._unproven_since: dict[Claim, datetime] = {}
        self._backups = Backups()

    @property
    def are_true(self) -> bool:
        return {condition.status for condition in self.current} == {pb.Condition.STATUS_TRUE}

    def update(
        self, view: ClusterView, findings: Iterable[Reported], accepted: Mapping[InstanceKey, str], *, stale: bool
    ) -> bool:
        """Derive the conditions again; return whether they have changed.

        Args:
            accepted: The servers whose problems an operator has accepted, and how.
            stale: Discovery is silent, so the readings may be of any age.
        """
        now, before = view.context.now, self.current
        ordered = sorted(findings, key=place_of)
        silent = Gap(
            None, "the discovery service sends no probe results", by_hand("check the discovery service of this node")
        )
        alarms = {condition.type for condition in before if _is_critical(condition) and not condition.pending}
        self.alarm_time, conditions = None, []
        self._backups.update(view.in_order(), now)
        for claim, proof in _PROOFS.items():
            excused = self._find_excused(claim, view, accepted)
            causes = [_false(finding, excused, now) for finding in ordered if _contradicted(finding) is claim]
            _accept_release(causes, view.context.why_released)
            if _type_of(claim) in alarms:
                _continue_alarm(causes)
            causes += [self._unknown(claim, gap, excused, now) for gap in ([silent] if stale else proof(view))]
            condition = _most_urgent(causes) or pb.Condition(
                status=pb.Condition.STATUS_TRUE, evidence=_proven(claim, view)
            )
            condition.further_causes.extend(_further(causes, condition))
            condition.affected_instances.extend(sorted({cause.instance for cause in causes} - {""})[:_MAX_AFFECTED])
            conditions.append(self._dated(claim, condition, now))
        self.current = tuple(conditions)
        return self.current != before

    def _find_excused(
        self, claim: Claim, view: ClusterView, accepted: Mapping[InstanceKey, str]
    ) -> Mapping[InstanceKey, str]:
        """Return the servers whose problems raise no alarm. Stopped writes always do, unless the primary is down."""
        if claim is Claim.REPLICATING:
            return {**self._backups.excused, **accepted}
        primary = view.recorded_primary
        if claim is Claim.WRITABLE and primary is not None and not _may_be_down(primary):
            return {key: how for key, how in accepted.items() if key != primary.key}
        return accepted

    def is_due_to_backup(self, finding: Reported) -> bool:
        """Return whether a finding raises no alarm, because a backup explains it."""
        return _contradicted(finding) is Claim.REPLICATING and bool(_acceptance(finding, self._backups.excused))

    def _unknown(self, claim: Claim, gap: Gap, accepted: Mapping[InstanceKey, str], now: datetime) -> pb.Condition:
        how = accepted.get(gap.instance, gap.accepted) if gap.instance else ""
        alarm_time = self._unproven_since.get(claim, now) + gap.alarm_delay
        pending = not how and now < alarm_time
        if pending:
            self.alarm_time = min(alarm_time, self.alarm_time or alarm_time)
        return pb.Condition(
            status=pb.Condition.STATUS_UNKNOWN,
            reason=FindingKind.NO_EVIDENCE.code,
            evidence=_about(gap.instance, gap.text),
            advice=advice_to_proto(gap.advice),
            instance=str(gap.instance) if gap.instance else "",
            severity=pb.SEVERITY_CRITICAL if gap.is_critical else pb.SEVERITY_WARNING,
            accepted=how,
            pending=pending,
        )

    def _dated(self, claim: Claim, condition: pb.Condition, now: datetime) -> pb.Condition:
        if condition.status == pb.Condition.STATUS_TRUE or condition.accepted:
            self._unproven_since.pop(claim, None)
        else:
            self._unproven_since.setdefault(claim, now)
        if claim not in self._transitions or self._transitions[claim][0] != condition.status:
            self._transitions[claim] = condition.status, now
        for cause in (condition, *condition.further_causes):
            cause.type = _type_of(claim)
        condition.transition_time.FromDatetime(self._transitions[claim][1])
        return condition


def _may_be_down(server: Instance) -> bool:
    """Return False if a server responds, even with an error such as "too many connections"."""
    reading = server.reading
    is_silent = reading.failure_kind in NO_RESPONSE or reading.may_still_run
    return reading.has_failed and (is_silent or reading.shutting_down)


def _type_of(claim: Claim) -> pb.Condition.Type.ValueType:
    return pb.Condition.Type.Value(f"TYPE_{claim.name}")


def _contradicted(finding: Reported) -> Claim | None:
    claim = PROBLEMS[finding.kind].contradicts
    replaced = isinstance(finding, Finding) and finding.replaced
    return Claim.REPLICATING if replaced and claim is Claim.WRITABLE else claim  # Only its replicas are affected.


def _acceptance(finding: Reported, accepted: Mapping[InstanceKey, str]) -> str:
    """Return why a finding raises no alarm: its server is accepted, or all replicas that it is about; else empty."""
    how = "" if finding.kind in _NEVER_ACCEPTED else accepted.get(finding.instance, "")
    about_replicas = PROBLEMS[finding.kind].contradicts is Claim.REPLICATING
    replicas = finding.replicas if isinstance(finding, Finding) and about_replicas else ()
    return how or (accepted[replicas[0]] if replicas and all(key in accepted for key in replicas) else "")


def _false(finding: Reported, accepted: Mapping[InstanceKey, str], now: datetime) -> pb.Condition:
    if isinstance(finding, Finding):
        text, advice, channel = finding.description, advice_for(finding.kind, finding), ""
    else:
        text, advice, channel = finding.seen, finding.advice, finding.channel
    condition = pb.Condition(
        status=pb.Condition.STATUS_FALSE,
        reason=finding.kind.code,
        evidence=_about(finding.instance, text),
        advice=advice_to_proto(advice),
        channel=channel,
        instance=str(finding.instance),
        severity=pb.Severity.Value(f"SEVERITY_{severity_of(finding).name}"),
        accepted=_acceptance(finding, accepted),
        pending=is_pending(finding, now),
    )
    condition.transition_time.FromDatetime(finding.detect_time or now)
    return condition


def _accept_release(causes: Iterable[pb.Condition], why_released: str) -> None:
    """Raise no alarm for a durability that primacy has undone, because an operator has left the mode `act`."""
    for cause in causes:
        if cause.reason == FindingKind.DURABILITY_REDUCED.code:
            cause.accepted = cause.accepted or why_released


def _is_critical(cause: pb.Condition) -> bool:
    return cause.status == pb.Condition.STATUS_FALSE and cause.severity == pb.SEVERITY_CRITICAL and not cause.accepted


def _continue_alarm(causes: Sequence[pb.Condition]) -> None:
    """Let a critical finding raise the alarm at once if those that raised it have ended: only the cause has changed."""
    critical = [cause for cause in causes if _is_critical(cause)]
    if critical and all(cause.pending for cause in critical):
        critical[0].pending = False


def _most_urgent(causes: Sequence[pb.Condition]) -> pb.Condition | None:
    """Return the first cause that raises an alarm, else the first that will, else the first accepted one."""
    return min(causes, key=lambda cause: (bool(cause.accepted), cause.pending and not cause.accepted), default=None)


def _further(causes: Sequence[pb.Condition], shown: pb.Condition) -> list[pb.Condition]:
    """Return the other findings that raise an alarm; of too many, the newest."""
    others = (cause for cause in causes if cause is not shown and cause.status == pb.Condition.STATUS_FALSE)
    alarms = (cause for cause in others if not cause.accepted and not cause.pending)
    return sorted(alarms, key=lambda cause: cause.transition_time.seconds)[-_MAX_FURTHER_CAUSES:]


def _about(key: InstanceKey | None, text: str) -> str:
    """Return a clause that names its server; checks write "it" and "its" for that server."""
    word, _, rest = text.partition(" ")
    if key is None or (word not in ("it", "its") and str(key) in text):
        return text
    return f"{key} {rest}" if word == "it" else f"on {key}, {'the' if word == 'its' else word} {rest}"
