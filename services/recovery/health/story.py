"""Builds the summary of a cluster that `primacy status` and the console show. Pure.

A summary has four parts, in this order:

    now      writes FAIL for 12 s.
    why      The primary db1 is down. Automatic recovery is blocked: db1 has no replica.
    to do    start mysqld at db1:3306
    earlier  failed over 2 min ago, db2 -> db1, nothing lost.

The conditions supply the evidence, and `sentences.py` the wording. This module selects and orders them, and adds facts
from the cluster record and the journal. It leaves out IDs, timestamps and codes.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import recovery_pb2

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.finding import RECOVERABLE, BlockedFinding, BlockerKind
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.model.steps.repoint import list_replicas_with_hung_lookup
from services.recovery.core.procedures.promotion.outage import estimate_failure_time
from services.recovery.core.procedures.repair.rebuild import uses_clone_plugin
from services.recovery.core.rules.advice.rejoin import needs_account
from services.recovery.core.rules.decision.healing import (
    HEALTHY_FOR,
    find_healable_promotions,
    has_lost_nothing,
    is_back,
)
from services.recovery.core.safety.actual_loss import with_actual_loss
from services.recovery.health.apply_time import MIN_NOTABLE_WAIT
from services.recovery.health.encryption import KEY_CHANGED, NO_TLS
from services.recovery.health.protection import NOT_PROTECTED
from services.recovery.health.readiness import RECOVERY_BLOCKED
from services.recovery.health.sentences import Sentence, format_age, format_names, format_span
from services.recovery.health.starts import STARTS_WRITABLE
from services.recovery.health.verdict import (
    PENDING_FOR,
    find_worst_condition,
    is_accepted_without_failover,
    list_causes,
)
from services.recovery.messages.convert import kind_to_proto, loss_to_proto
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    Cost,
    FreeDisk,
    Option,
    Request,
    StartServer,
    WaitUntil,
    by_hand,
)
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.advice.login import ROUTER_UNCHECKED, missing_tls_remedy
from services.shared.narration.loss import LossPhrase, phrase_loss
from services.shared.narration.recoveries import format_outage, name_procedure
from services.shared.registry.items import moment
from services.shared.registry.policy import Mode, Policy
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import Role
from services.shared.wording import quoted

_PROMOTION_SHOWN_FOR: Final = timedelta(days=1)
"""How long a promotion is part of the summary."""
_MAX_PROBLEMS: Final = 4
_DOWN: Final = (FailureKind.UNREACHABLE, FailureKind.TIMEOUT, FailureKind.LOST)
_SECOND_WRITER: Final = (FindingKind.SEVERAL_PRIMARIES.code, FindingKind.UNPUBLISHED_WRITER.code)
_PREVENT_FAILOVER: Final = ("failover-refused", "no-quorum")
_LOGIN_REFUSED: Final = ("key-changed", "tls-withdrawn", "login-failed")
_REPAIRS: Final = (["server", "rebuild"], ["server", "rejoin"], ["server", "read-only"], ["server", "replication"])
_COOLDOWN: Final = "anti-flapping"
_EXPIRED: Final = "server-certificate-expired"
_TRANSIENT: Final = ("no-quorum", "no-primary", "observers", "recovery-open", "router-failing", "router-silent")
"""The causes of `FailoverReady` that an election or a new connection ends. Most others follow from settings."""
_DRY_RUN_REASONS: Final = ("failover-refused", "silent-primary-refused", "commits-would-wait", "replica-would-be-lost")
_PERMANENT: Final = (
    FindingKind.REPLICA_BROKEN,
    FindingKind.PROBER_REFUSED,
    FindingKind.UPSTREAM_NOT_ACCEPTED,
    FindingKind.DETACHED,
)
"""Findings that a restart or a switchover cannot cause. The same holds for all causes of `Consistent`."""
_LACK_OF_REPLICAS: Final = ("failover-refused", "commits-would-wait", FindingKind.DURABILITY_REDUCED.code)
_DAMAGE: Final = (FindingKind.DATA_DRIFT.code, FindingKind.ERRANT_TRANSACTIONS.code)
_RUNNING_SENTENCES: Final = {
    RecoveryKind.FENCE: Sentence.FENCING,
    RecoveryKind.RESTARTED_PRIMARY: Sentence.REOPENING,
    RecoveryKind.READ_ONLY_PRIMARY: Sentence.REOPENING,
}
_ROLE_NAMES: Final[Mapping[Role | None, str]] = {
    Role.PRIMARY: "primary",
    Role.REPLICA: "replica",
    Role.DEPOSED: "former primary",
    Role.FENCED: "former primary",
}
_ORDER: Final = (
    Condition.TYPE_CONSISTENT,
    Condition.TYPE_WRITABLE,
    Condition.TYPE_MONITORED,
    Condition.TYPE_REPLICATING,
    Condition.TYPE_DURABLE,
    Condition.TYPE_FAILOVER_READY,
)
"""The order of equally severe problems: by their effect on applications."""
_WAIT: Final = by_hand(
    "wait a few seconds: primacy may still handle this by itself, and otherwise the status shows a fix"
)


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The inputs of a summary, besides the conditions.

    Example: during a failover, `running` is that failover, and `promotion` is still the previous one until the record
    names the new primary. Once the failover has ended, it is `promotion`. It is `current_promotion` from its promotion
    step until `PENDING_FOR` after its end.

    Attributes:
        policy: The policy of the primary, which may differ from the cluster's.
        history: The cluster's recoveries in the journal, oldest first.
        blocked: The recoveries that wait for an operator or a gate, and that writes or a failover depend on.
        rejoining: The servers that are down, and whose rejoin has passed its dry run.
    """

    cluster: Cluster
    policy: Policy
    history: Sequence[Recovery]
    blocked: Sequence[BlockedFinding]
    now: datetime
    rejoining: Collection[InstanceKey] = ()

    @property
    def promotion(self) -> Recovery | None:
        """The recovery that has published the primary, once it has ended."""
        recovery_id = self.cluster.record.recovery_id if self.cluster.record else ""
        ended = (recovery for recovery in self.history if recovery.end_time)
        return next((recovery for recovery in ended if recovery.recovery_id == recovery_id), None)

    @property
    def current_promotion(self) -> Recovery | None:
        """The promotion that is running, or has ended so recently that analysis may not have seen its result."""
        running, last = self.running, self.promotion
        if running and running.last_step(StepKind.PROMOTE):
            return running
        return last if last and last.end_time and self.now - last.end_time <= PENDING_FOR else None

    @property
    def running(self) -> Recovery | None:
        return next((recovery for recovery in self.history if recovery.state is RecoveryState.RUNNING), None)

    def find_down_server(self, endpoint: str) -> Instance | None:
        """Return the server at `host:port` if it used to respond, and no longer does."""
        failed = (server for server in self.cluster.servers if not server.responds)
        down = (server for server in failed if server.reading.failure_kind in _DOWN and server.reading.last_seen_time)
        return next((server for server in down if str(server.key) == endpoint), None)

    def is_replaced(self, endpoint: str) -> bool:
        """Return whether a server is the former primary of the last promotion, and has not been fenced yet."""
        promotion = self.promotion
        if self.cluster.record is None or promotion is None or str(promotion.failed) != endpoint:
            return False
        member = self.cluster.record.member(promotion.failed_server_uuid)
        return member is not None and member.role is Role.DEPOSED

    def get_rejoin_error(self, endpoint: str) -> str:
        """Return the error of a server's last rejoin if it still needs to rejoin, and otherwise ""."""
        members = self.cluster.record.members if self.cluster.record else ()
        if not any(str(member.endpoint) == endpoint and member.role in (Role.FENCED, Role.LEFT) for member in members):
            return ""
        ended = [recovery for recovery in self.history if str(recovery.failed) == endpoint and recovery.end_time]
        has_failed = ended and (ended[-1].kind, ended[-1].state) == (RecoveryKind.REJOIN, RecoveryState.FAILED)
        return ended[-1].error if has_failed and self.find_down_server(endpoint) is None else ""

    def format_name(self, server: InstanceKey) -> str:
        """Return the host of a server, with its port only if that host has several."""
        is_shared = any(other.key.host == server.host and other.key != server for other in self.cluster.servers)
        return str(server) if is_shared else server.host

    def format_name_and_site(self, server: Instance) -> str:
        return self.format_name(server.key) + (f" (site {server.data_center})" if server.data_center else "")


_Source = Condition | BlockedFinding | Recovery


class _Problem(NamedTuple):
    """One entry of the part "why".

    Attributes:
        source: The condition, blocker or recovery that supplies its advice, if any.
        is_optional: True if the problem ends without an operator.
        fallback: The advice if the source has none, or only advises waiting.
    """

    sentences: Sequence[str]
    source: _Source | None = None
    is_optional: bool = False
    fallback: Advice = NO_ADVICE


class _Present(NamedTuple):
    """The parts "now" and "why".

    Attributes:
        by_urgency: The problems in the order in which their advice is recommended.
    """

    writes: pb.Story.Writes.ValueType
    now: str
    why: Sequence[_Problem]
    by_urgency: Sequence[_Problem]


def summarize_cluster(health: pb.ClusterHealth, facts: ClusterFacts) -> pb.Story:
    """Return the summary of a cluster, given its six conditions and its dry run."""
    causes = list_causes(health.conditions)
    present = _add_write_freeze(
        _describe_outage(health, causes, facts) or _describe_working_writes(health, causes, facts), facts
    )
    story = pb.Story(writes=present.writes, now=present.now)
    if story.writes == pb.Story.WRITES_FAIL:
        story.outage_begin_time.FromDatetime(_find_outage_start(health, facts))
    subject = _add_to_do(story, health, present.by_urgency, facts)
    why = _move_subject_first(present.why, subject) if story.writes == pb.Story.WRITES_WORK else present.why
    story.why.extend(dict.fromkeys(sentence for problem in why for sentence in problem.sentences))
    _add_earlier(story, causes, facts)
    if story.writes == pb.Story.WRITES_WORK:
        down = (cause.instance for cause in causes if not cause.accepted and _is_about_down_server(cause, facts))
        promised = {server for server in down if _will_rejoin(server, facts) and _would_be_cloned(server, facts)}
        story.rejoining.extend(sorted(promised))
    return story


def find_failover_refusal(health: pb.ClusterHealth) -> Condition | None:
    """Return why the failover dry run promotes no replica, or None if it promotes one or has not run."""
    refusals = (cause for cause in list_causes(health.conditions) if cause.reason == "failover-refused")
    return None if health.rehearsal.successor else next(refusals, None)


# Now.


def _add_write_freeze(present: _Present, facts: ClusterFacts) -> _Present:
    """Return the summary with an operator's write freeze as its headline, unless there is a second writer."""
    record = facts.cluster.record
    if record is None or record.closure is None or present.writes == pb.Story.WRITES_UNSAFE:
        return present
    now = Sentence.WRITES_CLOSED(closure=record.closure, time=moment(record.closure.begin_time))
    opening = _Problem([Sentence.HOW_TO_OPEN(primary=record.endpoint)])
    why = [*present.why, opening] if present.by_urgency else [opening, *present.why]
    return _Present(pb.Story.WRITES_CLOSED, now, why, present.by_urgency)


def _describe_working_writes(health: pb.ClusterHealth, causes: Sequence[Condition], facts: ClusterFacts) -> _Present:
    """Return "now" and "why" for a cluster in which applications can write.

    The headline names the worst consequence of the alarms: data at risk, no automatic failover, reduced protection, or
    missing evidence. If data drift prevents a failover, the missing failover counts as worse.
    """
    alarms = [cause for cause in causes if not cause.accepted and cause.reason != RECOVERY_BLOCKED]
    certain_causes = sorted(
        (cause for cause in alarms if _is_certain(cause, facts)), key=lambda cause: _rank_urgency(cause, facts)
    )
    problems, waits = _describe_causes(certain_causes, facts), list(_describe_blocked_recoveries(facts))
    # Missing evidence is mentioned only if no known problem could explain it. The cooldown explains nothing.
    if all(cause.reason == _COOLDOWN for cause in certain_causes):
        problems += [_quote_evidence(cause) for cause in alarms if cause not in certain_causes][:1]
    is_data_at_risk = bool(certain_causes) and certain_causes[0].type == Condition.TYPE_CONSISTENT
    is_refused = find_failover_refusal(health) in certain_causes
    if is_refused and (not is_data_at_risk or certain_causes[0].reason == FindingKind.DATA_DRIFT.code):
        sentence = Sentence.WITHOUT_FAILOVER
    elif is_data_at_risk:
        sentence = Sentence.DATA_AT_RISK
    elif certain_causes or waits:
        sentence = Sentence.PROTECTION_REDUCED
    else:
        sentence = Sentence.EVIDENCE_MISSING if alarms else Sentence.WRITES_WORK
    on_primary = f" on {facts.format_name(facts.cluster.record.endpoint)}" if facts.cluster.record else ""
    # The headline has only the first reason, and must not omit that there is no automatic failover.
    by_weight = sorted(causes, key=lambda cause: not is_accepted_without_failover(cause))
    accepted = {cause.accepted: _describe_accepted_cause(cause, facts) for cause in by_weight if cause.accepted}
    running = list(_describe_running_recovery(facts))
    why = [*problems[:1], *running, *waits, *problems[1:], *_describe_lowered_durability(facts), *accepted.values()]
    if sentence is not Sentence.DATA_AT_RISK:  # "Would lose nothing" must not follow a loss.
        why += _predict_failover(health, facts)
    if len({cause.instance for cause in certain_causes if cause.reason in _DAMAGE}) > 1:
        why.append(_Problem([Sentence.ONE_AT_A_TIME()]))
    if all(cause.reason != NO_TLS for cause in alarms):
        why += _describe_missing_tls(facts)
    return _Present(pb.Story.WRITES_WORK, sentence(on_primary=on_primary), why, [*waits, *problems])


def _describe_outage(health: pb.ClusterHealth, causes: Sequence[Condition], facts: ClusterFacts) -> _Present | None:
    """Return "now" and "why" if applications cannot write or may be unable to, and None if they can write.

    There are three cases. Just after a promotion, writes are resuming. While a recovery of the primary runs, the advice
    is to wait for it. Otherwise "why" also explains why no recovery starts.
    """
    if (outage := _classify_outage(health, causes, facts)) is None:
        return None
    writes, now, cause = outage
    waits, running = list(_describe_blocked_recoveries(facts)), list(_describe_running_recovery(facts))
    if _is_resuming(health, facts):
        damage = (other for other in causes if other.type == Condition.TYPE_CONSISTENT)
        losses = [_quote_evidence(other) for other in damage if other.severity == SEVERITY_CRITICAL]
        promotion = facts.current_promotion
        assert promotion is not None
        successor = facts.format_name(promotion.successor or promotion.failed)
        promoted = _Problem([Sentence.JUST_PROMOTED(server=successor)], promotion)
        why = [*losses[:1], promoted]
        return _Present(pb.Story.WRITES_RESUMING, Sentence.WRITES_RESUME(), why, [*waits, *losses, promoted])

    leading = _quote_evidence(cause)
    if writes == pb.Story.WRITES_FAIL and facts.find_down_server(health.primary) is not None:
        leading = _Problem([_phrase_down_servers([health.primary], facts)], cause)
    already_named = (health.primary, cause.instance)
    endpoints = (str(server.key) for server in facts.cluster.servers)
    down = [endpoint for endpoint in endpoints if endpoint not in already_named and facts.find_down_server(endpoint)]
    why = [leading, *([_Problem([_phrase_down_servers(down, facts)])] if down else ())]
    why += (
        _quote_evidence(other) for other in causes if (other.reason, other.instance) == (KEY_CHANGED, health.primary)
    )
    if facts.running and (facts.running.kind.concerns_replicas or str(facts.running.failed) == health.primary):
        needs_operator = _outlasts_recovery(cause, facts.running, facts)
        return _Present(writes, now, [*why, *running], [leading] if needs_operator else running)
    # Only the leader plans a recovery, so another node has only its dry run to explain why none starts.
    needs_failover = facts.find_down_server(health.primary) is not None
    refusals = [_quote_evidence(other) for other in causes if needs_failover and other.reason in _PREVENT_FAILOVER]
    expired = [] if needs_failover else _find_expired_certificate(health.primary, causes, facts)
    if refusals and (primary := facts.find_down_server(health.primary)):
        leading = leading._replace(fallback=Advice.of(StartServer.of(primary, with_data=True)))
    elif not (down or waits or expired or needs_failover) and writes == pb.Story.WRITES_FAIL:
        why += _find_replica_problem(health.primary, causes)
    return _Present(writes, now, [*why, *expired, *(waits or refusals[:1]), *running], [*waits, *expired, leading])


def _find_replica_problem(primary: str, causes: Sequence[Condition]) -> list[_Problem]:
    """Return the first problem of another server, which explains why commits lack their semi-sync replica."""
    types = (Condition.TYPE_CONSISTENT, Condition.TYPE_REPLICATING)
    known = (cause for cause in causes if cause.type in types and cause.status == Condition.STATUS_FALSE)
    return [_quote_evidence(cause) for cause in known if cause.instance != primary][:1]


def _outlasts_recovery(cause: Condition, running: Recovery, facts: ClusterFacts) -> bool:
    """Return whether commits wait for something that a recovery cannot provide: free disk space, or a live replica."""
    steps = advice_from_proto(cause.advice).steps
    if running.kind.reconciles:
        return any(isinstance(step, FreeDisk) for step in steps)
    is_alone = _list_live_servers(facts) == [running.successor] and cause.instance == str(running.successor)
    return is_alone and any(isinstance(step, StartServer) for step in steps)


def _list_live_servers(facts: ClusterFacts) -> list[InstanceKey]:
    return [server.key for server in facts.cluster.servers if facts.find_down_server(str(server.key)) is None]


def _find_expired_certificate(primary: str, causes: Sequence[Condition], facts: ClusterFacts) -> list[_Problem]:
    """Return the primary's expired certificate as a problem, if a replica fails to connect to it with TLS."""
    channels = (channel for server in facts.cluster.servers for channel in server.channels)
    if not any(channel.tls and channel.io_errno and str(channel.source) == primary for channel in channels):
        return []
    return [_quote_evidence(cause) for cause in causes if (cause.reason, cause.instance) == (_EXPIRED, primary)]


def _classify_outage(
    health: pb.ClusterHealth, causes: Sequence[Condition], facts: ClusterFacts
) -> tuple[pb.Story.Writes.ValueType, str, Condition] | None:
    """Return the state of writes with its sentence and its cause; None if they work."""
    for cause in causes:
        if cause.type != Condition.TYPE_WRITABLE or cause.status != Condition.STATUS_FALSE:
            continue
        if cause.reason in _SECOND_WRITER:
            is_split_brain = cause.reason == FindingKind.SEVERAL_PRIMARIES.code
            return pb.Story.WRITES_UNSAFE, Sentence.SPLIT_BRAIN() if is_split_brain else Sentence.WRITES_UNSAFE(), cause
        if cause.severity == SEVERITY_CRITICAL:
            return pb.Story.WRITES_FAIL, _phrase_write_failure(health, cause, facts), cause
    for cause in causes:
        if cause.type == Condition.TYPE_WRITABLE and cause.status != Condition.STATUS_FALSE:
            clearest = _find_probe_failure(health, cause, causes) or cause
            denied = (
                str(server.key)
                for server in facts.cluster.servers
                if server.reading.failure_kind is FailureKind.ACCESS_DENIED  # That says nothing about applications.
            )
            sentence = Sentence.WRITES_UNKNOWN if clearest.instance in ("", *denied) else Sentence.WRITES_MAY_FAIL
            return pb.Story.WRITES_UNKNOWN, sentence(), clearest
        if cause.type == Condition.TYPE_FAILOVER_READY and cause.severity == SEVERITY_CRITICAL:
            return pb.Story.WRITES_MISROUTED, Sentence.WRITES_MISROUTED(), cause
    return None


def _find_probe_failure(health: pb.ClusterHealth, writable: Condition, causes: Sequence[Condition]) -> Condition | None:
    """Return the failed probe or refused login that explains why `Writable` is unknown, if any."""
    silent = [cause for cause in causes if cause.reason.startswith("unreachable-") and cause.instance == health.primary]
    refused = [
        cause
        for cause in causes
        if cause.reason == FindingKind.PROBER_REFUSED.code and cause.instance == writable.instance
    ]
    return next(iter(silent or refused), None)


def _phrase_write_failure(health: pb.ClusterHealth, cause: Condition, facts: ClusterFacts) -> str:
    """Return the sentence for failing writes. If the cluster's verdict is not critical, the sentence says why not."""
    span = format_span(facts.now - _find_outage_start(health, facts))
    if health.verdict == pb.VERDICT_CRITICAL:
        return Sentence.WRITES_FAIL(span=span)
    return (Sentence.WRITES_FAIL_ACCEPTED if cause.accepted else Sentence.WRITES_FAIL_PENDING)(
        span=span, how=cause.accepted
    )


def _find_outage_start(health: pb.ClusterHealth, facts: ClusterFacts) -> datetime:
    """Return when writes began to fail: at the last sign of life of the primary, or of its predecessor."""
    times: list[datetime | None] = [_get_condition(health, Condition.TYPE_WRITABLE).transition_time.ToDatetime(UTC)]
    for primary in (server for server in facts.cluster.servers if str(server.key) == health.primary):
        finding = facts.cluster.findings.get(primary.key)
        alive_time = (finding.last_contact_time if finding else None) or primary.reading.last_seen_time
        times.append(alive_time if primary.reading.has_failed else None)
        if primary.commit_wait:
            times += primary.commit_wait.begin_time, estimate_failure_time(primary, finding, facts.cluster.snapshot)
    start, promotion = min(filter(None, times)), facts.promotion
    # Writes have not worked since the last promotion, so this is still the outage that preceded it.
    if promotion and promotion.outage_open and promotion.end_time and start < promotion.end_time + PENDING_FOR:
        return min(start, promotion.failure_time or start)
    return start


def _is_resuming(health: pb.ClusterHealth, facts: ClusterFacts) -> bool:
    """Return whether `Writable` still reports the old primary's failure, or the roles from before a promotion."""
    promotion, writable = facts.current_promotion, _get_condition(health, Condition.TYPE_WRITABLE)
    if promotion is None:
        return False
    if writable.reason not in _SECOND_WRITER:
        return promotion.end_time is not None and writable.instance == str(promotion.failed)
    # Readings and the record reach analysis separately, so either server may briefly look like a second writer.
    since = promotion.promotion_time or promotion.start_time or facts.now
    writers = (server for server in facts.cluster.servers if server.takes_writes and server.key != promotion.successor)
    if any((server.reading.last_seen_time or since) >= since for server in writers):
        return False
    return writable.pending and writable.instance in (str(promotion.failed), str(promotion.successor))


def _get_condition(health: pb.ClusterHealth, condition_type: Condition.Type.ValueType) -> Condition:
    return next(condition for condition in health.conditions if condition.type == condition_type)


# Why.


def _is_certain(cause: Condition, facts: ClusterFacts) -> bool:
    """Return whether a cause is a known problem, and not only a lack of evidence."""
    return (
        cause.status == Condition.STATUS_FALSE
        or _is_about_down_server(cause, facts)
        or bool(_get_rejoin_error(cause, facts))
    )


def _rank_urgency(cause: Condition, facts: ClusterFacts) -> tuple[bool, bool, bool, int, bool]:
    rank = _ORDER.index(Condition.TYPE_MONITORED if _is_about_down_server(cause, facts) else cause.type)
    # A running recovery cannot end without a leader, so waiting for it is no advice then.
    stalls_recovery = cause.reason == "no-quorum" and facts.running is not None
    can_wait = cause.reason in (STARTS_WRITABLE, NO_TLS)  # These may be months old, and must not hide a new failure.
    is_critical = cause.severity == SEVERITY_CRITICAL
    return not is_critical, not stalls_recovery, can_wait, rank, not facts.is_replaced(cause.instance)


def _is_about_down_server(cause: Condition, facts: ClusterFacts) -> bool:
    """Return whether a cause is a server that is down. Probes of such a server back off, so its reading may be old."""
    kind = FindingKind.from_code(cause.reason)
    is_unread = cause.type == Condition.TYPE_MONITORED and kind in (FindingKind.SERVER_DOWN, FindingKind.NO_EVIDENCE)
    is_replaced = cause.instance in map(str, facts.cluster.replaced)  # Its replicas may still be pointed at it.
    is_dead = (kind.dead_primary or RECOVERABLE.get(kind) is RecoveryKind.DEAD_CO_PRIMARY) and is_replaced
    return (is_unread or is_dead) and facts.find_down_server(cause.instance) is not None


def _get_rejoin_error(cause: Condition, facts: ClusterFacts) -> str:
    return facts.get_rejoin_error(cause.instance) if cause.type == Condition.TYPE_REPLICATING else ""


def _describe_causes(causes: Sequence[Condition], facts: ClusterFacts) -> list[_Problem]:
    """Return the first few causes as problems, in their order. One sentence names all servers that are down."""
    down = [cause for cause in causes if _is_about_down_server(cause, facts)]
    is_needed = any(cause.reason in _LACK_OF_REPLICAS for cause in causes)
    distinct: dict[str, _Problem] = {}
    for cause in causes:
        problem = (
            _describe_down_server(cause, down, facts, is_needed=is_needed)
            if cause in down
            else _describe_cause(cause, facts)
        )
        distinct.setdefault(" ".join(problem.sentences), problem)
    problems = list(distinct.values())[:_MAX_PROBLEMS]
    if (further := len(distinct) - _MAX_PROBLEMS) > 0:
        problems.append(_Problem([Sentence.FURTHER_PROBLEMS(count=further)]))
    return problems


def _quote_evidence(cause: Condition) -> _Problem:
    return _Problem([Sentence.EVIDENCE(evidence=cause.evidence)], cause)


def _describe_cause(cause: Condition, facts: ClusterFacts) -> _Problem:
    running = facts.running
    if cause.reason == NOT_PROTECTED and running is None:
        return _Problem([Sentence.EVIDENCE(evidence=cause.evidence), Sentence.ASYNC_INSTEAD()], cause)
    if cause.reason == _COOLDOWN:
        return _describe_cooldown(cause, facts)
    if running is not None and cause.reason == "recovery-open":
        return next(_describe_running_recovery(facts))
    if running is not None and running.kind.attaches and cause.instance == str(running.failed):
        return _quote_evidence(cause)._replace(source=None)
    if running is not None and cause.type == Condition.TYPE_DURABLE and cause.instance == str(running.successor):
        return _quote_evidence(cause)._replace(source=running)  # A promotion enables semi-sync last.
    if error := _get_rejoin_error(cause, facts):
        return _Problem([Sentence.FAILED(procedure="rejoin", server=cause.instance, error=error)], cause)
    return _quote_evidence(cause)


def _phrase_down_servers(endpoints: Sequence[str], facts: ClusterFacts) -> str:
    servers = list(filter(None, map(facts.find_down_server, endpoints)))
    names = list(dict.fromkeys(map(facts.format_name_and_site, servers)))
    may_run = any(server.reading.may_still_run for server in servers)
    if len(names) > 1:
        return (Sentence.SERVERS_SILENT if may_run else Sentence.SERVERS_DOWN)(servers=format_names(names))
    role = _ROLE_NAMES.get(facts.cluster.role_of(servers[0].key), "server")
    return (Sentence.SERVER_SILENT if may_run else Sentence.SERVER_DOWN)(role=role, server=names[0])


def _describe_down_server(
    cause: Condition, down: Sequence[Condition], facts: ClusterFacts, *, is_needed: bool
) -> _Problem:
    """Describe a server that is down. If it will rejoin, an operator must act only if a replica is missing."""
    sentence = _phrase_down_servers([other.instance for other in down], facts)
    name = facts.format_name(InstanceKey.parse(cause.instance))
    if _will_rejoin(cause.instance, facts):
        # Commits that waited for a replica were never acknowledged, but they keep the server from replicating.
        promise = Sentence.WILL_REJOIN if _would_be_cloned(cause.instance, facts) else Sentence.MAY_REJOIN
        is_optional = cause.severity != SEVERITY_CRITICAL and not is_needed
        return _Problem([sentence, promise(server=name)], cause, is_optional)
    if _may_have_last_writes(cause.instance, facts):
        start = Advice.of(StartServer(InstanceKey.parse(cause.instance), with_data=True))
        return _Problem([sentence, Sentence.KEEP_DATA(server=name)], cause, fallback=start)
    return _Problem([sentence], cause)


def _may_have_last_writes(endpoint: str, facts: ClusterFacts) -> bool:
    if (promotion := facts.promotion) is None or not facts.is_replaced(endpoint):
        return False
    return _get_loss(promotion, facts).state is not LossState.PROVEN_NONE


def _will_rejoin(endpoint: str, facts: ClusterFacts) -> bool:
    """Return whether a server that is down becomes a replica without an operator, once it runs again."""
    has_dry_run = InstanceKey.parse(endpoint) in facts.rejoining
    return has_dry_run and facts.is_replaced(endpoint) and not _may_have_last_writes(endpoint, facts)


def _would_be_cloned(endpoint: str, facts: ClusterFacts) -> bool:
    """Return whether a rebuild can be promised, too. A hook has no dry run, and its restart ends the fence."""
    server = facts.find_down_server(endpoint)
    return (
        facts.policy.rebuild_automatically
        and server is not None
        and uses_clone_plugin(dialect_of(server), facts.policy)
    )


def _describe_cooldown(cause: Condition, facts: ClusterFacts) -> _Problem:
    """Describe the failover cooldown. An operator must act only if it is the last problem, and does not end soon."""
    ended = [(facts.now - recovery.end_time, recovery) for recovery in facts.history if recovery.end_time]
    healable = find_healable_promotions(ended, facts.history, facts.policy.block_period)
    is_whole = all(
        is_back(member.record) and (member.role is not Role.REPLICA or member.replicates)
        for member in facts.cluster.others
    )
    if not healable:
        return _quote_evidence(cause)._replace(is_optional=not is_whole)
    remaining = facts.policy.block_period - min(age for age, recovery in ended if recovery in healable)
    if remaining <= HEALTHY_FOR:
        return _quote_evidence(cause)._replace(is_optional=True)
    span = f"{math.ceil(remaining / timedelta(minutes=1))} min"
    sentence = Sentence.HOLD_UNTIL_HEALTHY() if is_whole else Sentence.HOLD_UNTIL_WHOLE(span=span)
    return _Problem([sentence], cause, is_optional=True)


def _describe_blocked_recoveries(facts: ClusterFacts) -> Iterator[_Problem]:
    for wait in facts.blocked:
        if wait.blocker is BlockerKind.ANTI_FLAPPING:
            yield _Problem([Sentence.EVIDENCE(evidence=wait.reason)], wait)
        else:
            yield _Problem(_phrase_failed_attempt(wait, facts) or [Sentence.WAITING(reason=wait.reason)], wait)


def _phrase_failed_attempt(wait: BlockedFinding, facts: ClusterFacts) -> list[str]:
    """Return the error and the next attempt of a recovery that is backing off; no sentence for any other blocker."""
    last = next((recovery for recovery in reversed(facts.history) if recovery.failed == wait.instance), None)
    if wait.blocker is not BlockerKind.LAST_ATTEMPT_FAILED or wait.until_time is None or last is None or not last.error:
        return []
    failure = Sentence.FAILED(procedure=_name_procedure(last), server=facts.format_name(last.failed), error=last.error)
    return [failure, Sentence.NEXT_ATTEMPT(time=moment(wait.until_time))]


def _describe_running_recovery(facts: ClusterFacts) -> Iterator[_Problem]:
    """Yield the open recovery. Once it has published a new primary, the sentence names that server."""
    running, record = facts.running, facts.cluster.record
    if running is None:
        return
    sentence, server = _RUNNING_SENTENCES.get(running.kind, Sentence.RUNNING), running.failed
    if record is not None and record.recovery_id == running.recovery_id and record.endpoint != running.failed:
        sentence, server = Sentence.FINISHING, record.endpoint
    elif running.kind is RecoveryKind.SWITCHOVER and running.successor is not None:
        sentence = Sentence.SWITCHING
    successor = facts.format_name(running.successor or server)
    sentences = [sentence(procedure=_name_procedure(running), server=facts.format_name(server), successor=successor)]
    step = running.last_step(StepKind.APPLY)
    if step is not None and step.instance and step.state is StepState.RUNNING and step.outcome:
        sentences.append(Sentence.APPLYING(server=facts.format_name(step.instance), progress=step.outcome))
    for replica in list_replicas_with_hung_lookup(running):
        repoint = running.last_step(StepKind.REPOINT, replica)
        if repoint is not None and repoint.state in (StepState.RUNNING, StepState.SKIPPED):
            sentences.append(Sentence.IN_LOOKUP(server=facts.format_name(replica)))
            break
    yield _Problem(sentences, running)


def _name_procedure(recovery: Recovery) -> str:
    return name_procedure(kind_to_proto(recovery.kind))


def _describe_accepted_cause(cause: Condition, facts: ClusterFacts) -> _Problem:
    is_about_cluster = cause.type != Condition.TYPE_FAILOVER_READY and not cause.instance
    if is_about_cluster or (cause.type == Condition.TYPE_DURABLE and facts.cluster.drained):
        return _Problem([Sentence.ACCEPTED_WEAKNESS(evidence=cause.evidence, how=cause.accepted)])
    if cause.type != Condition.TYPE_FAILOVER_READY:
        return _Problem([Sentence.ACCEPTED(server=cause.instance, how=cause.accepted)])
    if cause.reason == ROUTER_UNCHECKED or (facts.policy.mode is Mode.ACT and facts.cluster.drained):
        return _Problem([Sentence.ACCEPTED_WEAKNESS(evidence=cause.evidence, how=cause.accepted)])
    return _Problem([Sentence.NO_FAILOVER(how=cause.accepted)])


def _describe_lowered_durability(facts: ClusterFacts) -> Iterator[_Problem]:
    """Yield a reminder until the durability is strict again, or an operator has stored its policy once more."""
    stored = facts.policy.sources.get("durability")
    if stored is None or facts.policy.is_strict:
        return
    write_time = stored.written.write_time.ToDatetime(UTC)
    lowered = (recovery for recovery in facts.history if recovery.durability_lowered)
    if any(recovery.end_time and write_time < recovery.end_time for recovery in lowered):
        yield _Problem([Sentence.DURABILITY_LOWERED()])


def _describe_missing_tls(facts: ClusterFacts) -> Iterator[_Problem]:
    """Yield one remark for all servers that cannot encrypt, where that raises no alarm, as on loopback."""
    if servers := [server for server in facts.cluster.servers if server.has_tls is False]:
        names = format_names([facts.format_name(server.key) for server in servers])
        yield _Problem([Sentence.NOT_ENCRYPTED(servers=names, remedy=missing_tls_remedy(servers[0]))])


def _predict_failover(health: pb.ClusterHealth, facts: ClusterFacts) -> Iterator[_Problem]:
    ready = _get_condition(health, Condition.TYPE_FAILOVER_READY)
    is_only_noted = all(cause.reason in (ROUTER_UNCHECKED, NO_TLS) for cause in (ready, *ready.further_causes))
    if (ready.status == Condition.STATUS_TRUE or is_only_noted) and health.rehearsal.successor:
        is_lossless = health.rehearsal.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE
        sentence = Sentence.LOSSLESS_FAILOVER if is_lossless else Sentence.LOSSY_FAILOVER
        yield _Problem([sentence(server=facts.format_name(InstanceKey.parse(health.rehearsal.successor)))])
        primary = facts.cluster.primary.instance if facts.cluster.primary else None
        if primary and not facts.cluster.means.has_replication_account and needs_account(primary, RecoveryKind.REJOIN):
            yield _Problem([Sentence.COULD_NOT_REJOIN(server=facts.format_name(primary.key))])
    if health.rehearsal.HasField("successor_lag"):
        server = facts.format_name(InstanceKey.parse(health.rehearsal.successor))
        if not health.rehearsal.HasField("apply_duration"):
            lag = health.rehearsal.successor_lag.ToTimedelta()
            yield _Problem([Sentence.LAGGING_SUCCESSOR(server=server, span=format_span(lag))])
        elif (duration := health.rehearsal.apply_duration.ToTimedelta()) > MIN_NOTABLE_WAIT:
            yield _Problem([Sentence.SLOW_FAILOVER(server=server, span=format_span(duration))])


# To do.


def _add_to_do(
    story: pb.Story, health: pb.ClusterHealth, by_urgency: Sequence[_Problem], facts: ClusterFacts
) -> _Source | None:
    """Add the advice for the most urgent problem that needs an operator. A critical cluster always gets advice.

    Return the source of the recommended action, or None if there is no action.
    """
    causes = list_causes(health.conditions)
    required = [problem for problem in by_urgency if not problem.is_optional]
    if health.verdict == pb.VERDICT_CRITICAL:
        required.append(_Problem((), facts.running or find_worst_condition(health.conditions)))
    advised = [(advice, problem.source) for problem in required if (advice := _choose_advice(problem, causes, facts))]
    # Take the first advice that is more than "wait a few seconds", if there is any.
    advice, subject = min(advised, key=lambda entry: entry[0] == _WAIT, default=(NO_ADVICE, None))
    if advice:
        # A server that is down may have the data, or provide the protection, that this advice would give up.
        # Its start is also quicker than work on the last replica, which leaves the primary without a successor.
        tolerated_cost = Cost.NOTHING if _is_last_replica(_get_server(subject), facts) else Cost.TIME
        if story.writes == pb.Story.WRITES_WORK and advice.options[0].cost > tolerated_cost:
            for cause in causes:
                if _is_about_down_server(cause, facts) and not cause.accepted:
                    merged = advice | advice_from_proto(cause.advice)
                    advice, subject = merged, subject if merged.steps == advice.steps else cause
        story.action = advice.recommended.text
    else:
        for problem in by_urgency:
            advice |= _choose_advice(problem, causes, facts)
    if advice:
        story.advice.CopyFrom(advice_to_proto(advice))
    return subject


def _is_last_replica(endpoint: str, facts: ClusterFacts) -> bool:
    """Return whether a server is a replica, and no other server but the primary is up."""
    live = _list_live_servers(facts)
    return len(live) <= 2 and any(str(key) == endpoint and facts.cluster.role_of(key) is Role.REPLICA for key in live)


def _move_subject_first(why: Sequence[_Problem], subject: _Source | None) -> Sequence[_Problem]:
    """Return the reasons, beginning with one about the action's server, because a headline shows only the first."""
    if subject is None or not why:
        return why
    if _get_server(subject) and _get_server(subject) == _get_server(why[0].source):
        return why
    return sorted(why, key=lambda problem: problem.source != subject)


def _get_server(source: _Source | None) -> str:
    if source is None:
        return ""
    return str(source.failed if isinstance(source, Recovery) else source.instance)


def _choose_advice(problem: _Problem, causes: Sequence[Condition], facts: ClusterFacts) -> Advice:
    advice = _get_advice_of_source(problem, causes, facts)
    if advice in (NO_ADVICE, _WAIT):
        return problem.fallback or advice
    for refusal in (cause for cause in causes if cause.reason in _LOGIN_REFUSED and cause is not problem.source):
        advice = _put_login_first(advice, refusal, facts)
    return advice


def _put_login_first(advice: Advice, refusal: Condition, facts: ClusterFacts) -> Advice:
    """Return advice in which the remedy for a refused login precedes each option that needs that login.

    Example: a former primary was reinstalled, has new keys, and is writable. Its rebuild would fail until its pin is
    deleted, and so would any other command that makes it read-only.
    """
    server = facts.cluster.snapshot.at(InstanceKey.parse(refusal.instance))
    is_second_writer = server is not None and server.writable and facts.cluster.role_of(server.key) is not Role.PRIMARY
    remedy, server_argument = advice_from_proto(refusal.advice).steps, quoted(refusal.instance)

    def needs_login(option: Option) -> bool:
        commands = (step.command.split() for step in option.steps if isinstance(step, Request))
        return any(
            (words[:2] in _REPAIRS and server_argument in words) or (is_second_writer and "adopt" in words)
            for words in commands
        )

    pairs = zip(advice.options, advice.after(*remedy).options, strict=True)
    return Advice(tuple(extended if needs_login(option) else option for option, extended in pairs))


def _get_advice_of_source(problem: _Problem, causes: Sequence[Condition], facts: ClusterFacts) -> Advice:
    cause = problem.source
    if cause is None:
        return NO_ADVICE
    if isinstance(cause, Recovery):
        return _WAIT if cause.end_time else Advice.of(WaitUntil(f"the {_name_procedure(cause)} has ended"))
    if isinstance(cause, BlockedFinding):
        return cause.advice
    advice = advice_from_proto(cause.advice)
    if _is_about_down_server(cause, facts) and facts.is_replaced(cause.instance):
        # If no operator has to act, only the alternatives remain, such as forgetting a server that is gone.
        return Advice(tuple(option for option in advice.options if option.condition or not problem.is_optional))
    # Looking after a server that does not respond is right, however new the problem is.
    needs_start = any(isinstance(step, StartServer) for step in advice.steps[:1])
    return _WAIT if _is_transient(cause, causes, facts) and not needs_start else advice


def _is_transient(cause: Condition, causes: Sequence[Condition], facts: ClusterFacts) -> bool:
    """Return whether a cause is new, and of a kind that can end without an operator."""
    if not cause.pending or _get_rejoin_error(cause, facts):
        return False
    if cause.status != Condition.STATUS_FALSE:
        return True
    if any(other.reason == FindingKind.REPLICA_BROKEN.code and other.instance == cause.instance for other in causes):
        return False  # A replication error does not end by itself, and all symptoms on that server share its advice.
    if cause.type != Condition.TYPE_FAILOVER_READY:
        return cause.type != Condition.TYPE_CONSISTENT and FindingKind.from_code(cause.reason) not in _PERMANENT
    if cause.reason not in _DRY_RUN_REASONS:
        return cause.reason in _TRANSIENT
    # The dry run passes again if the servers are only changing.
    is_changing = any(
        not recovery.end_time or facts.now - recovery.end_time < PENDING_FOR for recovery in facts.history
    )
    return is_changing or any(_is_transient(other, (), facts) for other in causes if other.type != cause.type)


# Earlier.


def _add_earlier(story: pb.Story, causes: Sequence[Condition], facts: ClusterFacts) -> None:
    promotion = facts.promotion
    if promotion is None or promotion.end_time is None or promotion.successor is None:
        return
    if (age := facts.now - promotion.end_time) > _PROMOTION_SHOWN_FOR:
        return
    phrase, former = _phrase_loss(promotion, causes, facts), facts.format_name(promotion.failed)
    story.nothing_lost = phrase in (LossPhrase.NOTHING, LossPhrase.NOTHING_SO_FAR)
    loss = phrase.value.format(former=former)
    if phrase is LossPhrase.POSSIBLE and promotion.kind is RecoveryKind.SWITCHOVER:  # It normally loses nothing.
        loss = Sentence.UNEXPECTED_LOSS(loss=loss, recovery=promotion.recovery_id)
    elif phrase is LossPhrase.SOME:
        loss = Sentence.KNOWN_LOSS(loss=loss, recovery=promotion.recovery_id)
    elif (story.nothing_lost or phrase is LossPhrase.NONE_FOUND) and any(map(_is_loss, causes)):
        loss = Sentence.BEFORE_DAMAGE(loss=loss)
    story.earlier = (Sentence.PROMOTED if promotion.outage is None else Sentence.PROMOTED_WITH_OUTAGE)(
        verb="switched over" if promotion.kind is RecoveryKind.SWITCHOVER else "failed over",
        when=format_age(age),
        former=former,
        successor=facts.format_name(promotion.successor),
        span=format_outage(promotion.outage or timedelta()),
        loss=loss,
    )


def _is_loss(cause: Condition) -> bool:
    return cause.reason in (FindingKind.TRANSACTIONS_LOST.code, FindingKind.PRIMARY_SET_BACK.code)


def _get_loss(promotion: Recovery, facts: ClusterFacts) -> Loss:
    return with_actual_loss(promotion, facts.history).loss or Loss(LossState.UNKNOWN)


def _phrase_loss(promotion: Recovery, causes: Sequence[Condition], facts: ClusterFacts) -> LossPhrase:
    loss, servers = _get_loss(promotion, facts), facts.cluster.servers
    lost = (FindingKind.TRANSACTIONS_LOST.code, str(promotion.failed))
    has_own_writes = any(server.errant_gtid_set for server in servers if server.key == promotion.failed)
    # Until its fence has classified them, a returned primary's unacknowledged commits look lost, and are pending.
    is_reported = any((cause.reason, cause.instance) == lost and not cause.pending for cause in causes)
    return phrase_loss(
        loss_to_proto(loss),
        has_own_writes=has_own_writes or is_reported,
        has_lost_nothing=has_lost_nothing(promotion, facts.history),
    )
