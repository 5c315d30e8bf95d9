"""The story of a cluster, in the order of an operator's questions. Pure.

Do writes work, was anything lost, is the cluster protected, must I act? The conditions have the evidence; this module
only selects and orders it, and adds what the record and the journal know. Ids, timestamps and codes are left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import recovery_pb2

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.healing import lost_nothing
from services.recovery.core.model.finding import BlockedFinding
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.safety.loss import with_actual_loss
from services.recovery.health.readiness import RECOVERY_BLOCKED
from services.recovery.health.verdict import PENDING_FOR
from services.shared.registry.items import moment
from services.shared.registry.policy import Mode, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.remedy import actions_of
from services.shared.topology.role import Role

_NEWS_FOR: Final = timedelta(days=1)
"""How long a promotion is part of the story."""
_LONGEST_HEADLINE: Final = 160
_MOST_PROBLEMS: Final = 4
_DOWN: Final = (FailureKind.UNREACHABLE, FailureKind.TIMEOUT, FailureKind.LOST)
_SECOND_WRITER: Final = ("several-primaries", "unpublished-writer")
_REDUCED: Final = "Protection is reduced"
_MEANINGS: Final = {
    Condition.TYPE_CONSISTENT: "Data is at risk",
    Condition.TYPE_WRITABLE: _REDUCED,
    Condition.TYPE_MONITORED: _REDUCED,
    Condition.TYPE_REPLICATING: _REDUCED,
    Condition.TYPE_DURABLE: _REDUCED,
    Condition.TYPE_FAILOVER_READY: "A failover is at risk",
}
"""What a false condition means for applications, in the order of the story."""
_WAIT: Final = "wait a few seconds: this has just begun, and may end by itself"


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """What the story needs besides the verdict.

    Attributes:
        policy: That of its primary, which may differ from that of the cluster.
        history: Its recoveries in the journal, oldest first.
        blocked: The recoveries that writes or a failover depend on, and that wait for an operator or a gate.
    """

    cluster: Cluster
    policy: Policy
    history: Sequence[Recovery]
    blocked: Sequence[BlockedFinding]
    now: datetime

    @property
    def promotion(self) -> Recovery | None:
        """The recovery that has published the primary, once it has ended."""
        recovery_id = self.cluster.record.recovery_id if self.cluster.record else ""
        ended = (recovery for recovery in self.history if recovery.end_time)
        return next((recovery for recovery in ended if recovery.recovery_id == recovery_id), None)

    @property
    def running(self) -> Recovery | None:
        return next((recovery for recovery in self.history if recovery.state is RecoveryState.RUNNING), None)

    def down(self, endpoint: str) -> Instance | None:
        """Return the server at `host:port` if it used to respond, and no longer does."""
        failed = (server for server in self.cluster.servers if not server.reading.last_check_valid)
        down = (server for server in failed if server.reading.failure_kind in _DOWN and server.reading.last_seen_time)
        return next((server for server in down if str(server.key) == endpoint), None)

    def is_replaced(self, endpoint: str) -> bool:
        """Return whether the last promotion has replaced a server, which has not been fenced since."""
        promotion = self.promotion
        if self.cluster.record is None or promotion is None or str(promotion.failed) != endpoint:
            return False
        member = self.cluster.record.member(promotion.failed_server_uuid)
        return member is not None and member.role is Role.DEPOSED

    def rejoin_error(self, endpoint: str) -> str:
        """Return why the last rejoin of a server has failed, if it is still to rejoin; else empty."""
        members = self.cluster.record.members if self.cluster.record else ()
        if not any(str(member.endpoint) == endpoint and member.role in (Role.FENCED, Role.LEFT) for member in members):
            return ""
        ended = [recovery for recovery in self.history if str(recovery.failed) == endpoint and recovery.end_time]
        has_failed = ended and (ended[-1].kind, ended[-1].state) == (RecoveryKind.REJOIN, RecoveryState.FAILED)
        return ended[-1].error if has_failed and self.down(endpoint) is None else ""

    def name(self, server: InstanceKey) -> str:
        """Return the host of a server, with its port only if that host has several."""
        is_shared = any(other.key.host == server.host and other.key != server for other in self.cluster.servers)
        return str(server) if is_shared else server.host

    def name_and_site(self, server: Instance) -> str:
        return self.name(server.key) + (f" (site {server.data_center})" if server.data_center else "")


class _Statement(NamedTuple):
    """One part of the story.

    Attributes:
        meaning: What it means for applications, as the start of a sentence; empty: the text says so.
        actions: What an operator can do, the recommended action first.
        is_optional: It ends without an operator, or an operator has accepted it.
    """

    meaning: str
    text: str
    actions: Sequence[str] = ()
    is_optional: bool = False


def story_of(health: pb.ClusterHealth, facts: ClusterFacts) -> pb.Story:
    """Return the story of a cluster, given its six conditions and its rehearsal."""
    causes = [cause for condition in health.conditions for cause in (condition, *condition.further_causes)]
    causes = [cause for cause in causes if cause.status != Condition.STATUS_TRUE]
    promotion = list(_promotion(facts))
    outage = _outage(health, causes, facts)
    waits = [_Statement("primacy waits", wait.reason, actions_of(wait.unblocks)) for wait in facts.blocked]
    if outage is None:
        where = f" on {facts.name(facts.cluster.record.endpoint)}" if facts.cluster.record and not promotion else ""
        problems = _problems(causes, facts)
        damage = [problem for problem in problems if problem.meaning == _MEANINGS[Condition.TYPE_CONSISTENT]]
        others = [problem for problem in problems if problem not in damage]
        statements = [*damage, *promotion, *_running(facts), *waits, *others, *_outlook(health, facts)]
        if (record := facts.cluster.record) is not None and record.closure is not None:
            opening = _Statement("", f"`primacy read-only {record.endpoint} off` opens them")
            first = f"{record.closure} since {moment(record.closure.begin_time)}."
            return _story(first, [opening, *statements], [*waits, *problems])
        return _story(f"writes work{where}.", statements, [*waits, *problems])
    if _is_resuming(health, facts):
        return _story("writes are resuming.", promotion, [*waits, _Statement("", "", [_WAIT])])
    running = list(_running(facts))
    if (
        running
        and facts.running
        and (facts.running.kind.concerns_replicas or str(facts.running.failed) == health.primary)
    ):
        return _story(f"{outage.meaning}: {outage.text}.", running, [_Statement("", "", ["wait until it has ended"])])
    # Only the leader plans a recovery, so another node has only its rehearsal to explain why none starts.
    obstacles = waits or _problems([cause for cause in causes if _prevents_failover(cause)], facts)[:1]
    return _story(f"{outage.meaning}: {outage.text}.", [*obstacles, *running, *promotion], [*waits, outage])


def _story(first: str, statements: Sequence[_Statement], by_urgency: Sequence[_Statement]) -> pb.Story:
    sentences, meanings = [], set()
    for statement in statements:
        start = "Also" if statement.meaning in meanings else statement.meaning
        sentences.append(f"{start}: {statement.text}." if statement.meaning else f"{statement.text}.")
        meanings.add(statement.meaning)
    story = pb.Story(headline=first, details=sentences)
    if sentences and (len(first) + len(sentences[0]) < _LONGEST_HEADLINE or not statements[0].meaning):
        story.headline += f" {story.details.pop(0)}"
    elif sentences and statements[0].meaning in _MEANINGS.values():
        story.headline += f" {statements[0].meaning}."

    required = [statement.actions for statement in by_urgency if statement.actions and not statement.is_optional]
    if required:
        story.action, *alternatives = min(required, key=lambda actions: actions[0] == _WAIT)
    else:
        alternatives = [action for statement in by_urgency for action in statement.actions]
    story.alternatives.extend(alternatives)
    return story


def _actions(cause: Condition) -> list[str]:
    return [_WAIT] if cause.pending else actions_of(cause.remedy)


def _outage(health: pb.ClusterHealth, causes: Sequence[Condition], facts: ClusterFacts) -> _Statement | None:
    """Return why applications cannot write, or may be unable to; None if they can."""
    for cause in causes:
        if cause.type != Condition.TYPE_WRITABLE or cause.status != Condition.STATUS_FALSE:
            continue
        if cause.reason in _SECOND_WRITER:
            return _Statement("writes are not safe", cause.evidence, _actions(cause))
        if cause.severity == SEVERITY_CRITICAL:
            primary = facts.down(health.primary)
            text = f"the primary {facts.name_and_site(primary)} is down" if primary else cause.evidence
            return _Statement("writes fail", text, _actions(cause))
    for cause in causes:
        if cause.type == Condition.TYPE_WRITABLE and cause.status != Condition.STATUS_FALSE:
            silent = (other for other in causes if other.reason.startswith("unreachable-"))
            clearest = next((other for other in silent if other.instance == health.primary), cause)
            meaning = "writes may fail" if clearest.instance else "whether writes work is not known"
            return _Statement(meaning, clearest.evidence, _actions(clearest))
        if cause.type == Condition.TYPE_FAILOVER_READY and cause.severity == SEVERITY_CRITICAL:
            return _Statement("applications do not reach the primary", cause.evidence, _actions(cause))
    return None


def _is_resuming(health: pb.ClusterHealth, facts: ClusterFacts) -> bool:
    """Return whether a promotion has just ended, and `Writable` still reports the failure of the old primary."""
    promotion = facts.promotion
    if promotion is None or promotion.end_time is None or facts.now - promotion.end_time > PENDING_FOR:
        return False
    writable = next(condition for condition in health.conditions if condition.type == Condition.TYPE_WRITABLE)
    return writable.instance == str(promotion.failed) and writable.reason not in _SECOND_WRITER


def _prevents_failover(cause: Condition) -> bool:
    return cause.reason in ("failover-refused", "no-quorum")


def _promotion(facts: ClusterFacts) -> Iterator[_Statement]:
    promotion = facts.promotion
    if promotion is None or promotion.end_time is None or promotion.successor is None:
        return
    if (age := facts.now - promotion.end_time) > _NEWS_FOR:
        return
    verb = "Switched over" if promotion.kind is RecoveryKind.SWITCHOVER else "Failed over"
    when = "just now" if age < timedelta(minutes=1) else f"{_span(age)} ago"
    servers = f"{facts.name(promotion.failed)} -> {facts.name(promotion.successor)}"
    outage = f"{_span(promotion.outage)}, " if promotion.outage is not None else ""
    yield _Statement("", f"{verb} {when}, {servers}: {outage}{_loss_text(promotion, facts)}")


def _loss_of(promotion: Recovery, history: Sequence[Recovery]) -> Loss:
    return with_actual_loss(promotion, history).loss or Loss(LossState.UNKNOWN)


def _loss_text(promotion: Recovery, facts: ClusterFacts) -> str:
    loss = _loss_of(promotion, facts.history)
    if not loss.gtid_set and any(
        server.errant_gtid_set for server in facts.cluster.servers if server.key == promotion.failed
    ):
        return f"but {facts.name(promotion.failed)} has writes that the primary lacks"
    if loss.state is LossState.PROVEN_NONE:
        return "nothing lost"
    if lost_nothing(promotion, facts.history):
        return "no loss found"
    if loss.state is LossState.BOUNDED and (count := loss.transaction_count):
        return f"up to {count} {'transaction' if count == 1 else 'transactions'} lost"
    return "transactions were lost" if loss.gtid_set else "the last writes may be lost"


def _span(span: timedelta) -> str:
    seconds = span.total_seconds()
    if seconds < 60:
        return f"{max(seconds, 0.1):.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    return f"{seconds // 60:.0f} min" if seconds < 7200 else f"{seconds // 3600:.0f} h"


def _running(facts: ClusterFacts) -> Iterator[_Statement]:
    if (running := facts.running) is None:
        return
    kind = running.kind
    name = kind.value if kind.attaches or kind is RecoveryKind.SWITCHOVER else "recovery"
    name = "failover" if kind.begins_with_freeze else "change" if running.change else name
    yield _Statement("", f"A {name} of {facts.name(running.failed)} is running")


def _problems(causes: Sequence[Condition], facts: ClusterFacts) -> list[_Statement]:
    """Return the causes as statements, the most urgent first. Missing evidence counts only if nothing explains it."""

    def urgency(cause: Condition) -> tuple[bool, int, bool]:
        rank = list(_MEANINGS).index(Condition.TYPE_MONITORED if _is_about_down(cause, facts) else cause.type)
        return cause.severity != SEVERITY_CRITICAL, rank, not facts.is_replaced(cause.instance)

    alarms = [cause for cause in causes if not cause.accepted and cause.reason != RECOVERY_BLOCKED]
    false = [
        cause
        for cause in alarms
        if cause.status == Condition.STATUS_FALSE or _is_about_down(cause, facts) or _rejoin_error(cause, facts)
    ]
    false.sort(key=urgency)
    distinct = {problem.text: problem for problem in (_problem(cause, facts) for cause in false)}
    statements = list(distinct.values())[:_MOST_PROBLEMS]
    if (further := len(distinct) - _MOST_PROBLEMS) > 0:
        statements.append(_Statement("", f"`primacy findings` and `primacy status --full` list {further} more"))
    if alarms and not any(cause.reason != "anti-flapping" for cause in false):
        unknown = [cause for cause in alarms if cause not in false][:1]
        statements += [_Statement("Not known", cause.evidence, _actions(cause)) for cause in unknown]
    accepted = {cause.accepted: cause for cause in causes if cause.accepted}
    return [*statements, *(_accepted(cause, facts) for cause in accepted.values())]


def _accepted(cause: Condition, facts: ClusterFacts) -> _Statement:
    if cause.type != Condition.TYPE_FAILOVER_READY:
        return _Statement("Accepted", cause.accepted)
    if facts.policy.mode is Mode.ACT and facts.cluster.drained:
        return _Statement(_MEANINGS[cause.type], f"{cause.evidence} (accepted: {cause.accepted})")
    return _Statement("No automatic failover", cause.accepted)


def _is_about_down(cause: Condition, facts: ClusterFacts) -> bool:
    """Return whether a cause is a server that is down. Probes of such a server back off, so its reading may be old."""
    is_unread = cause.type == Condition.TYPE_MONITORED and cause.reason in ("server-down", "no-evidence")
    is_dead = cause.reason.startswith("dead-primary") and facts.is_replaced(cause.instance)  # With its replicas.
    return (is_unread or is_dead) and facts.down(cause.instance) is not None


def _rejoin_error(cause: Condition, facts: ClusterFacts) -> str:
    return facts.rejoin_error(cause.instance) if cause.type == Condition.TYPE_REPLICATING else ""


def _problem(cause: Condition, facts: ClusterFacts) -> _Statement:
    meaning, running = _MEANINGS[cause.type], facts.running
    if cause.reason == "anti-flapping":
        return _Statement("", cause.evidence[:1].upper() + cause.evidence[1:], actions_of(cause.remedy)[:1], True)
    if running is not None and running.kind.attaches and cause.instance == str(running.failed):
        return _Statement(meaning, cause.evidence)
    if error := _rejoin_error(cause, facts):
        action = f"remove that cause; then `primacy rejoin {cause.instance}`"
        return _Statement(meaning, f"the rejoin of {cause.instance} has failed: {error}", [action])
    if not _is_about_down(cause, facts) or (server := facts.down(cause.instance)) is None:
        return _Statement(meaning, cause.evidence, _actions(cause))

    text = f"{facts.name_and_site(server)} is down"
    promotion, policy = facts.promotion, facts.policy
    if promotion is None or not facts.is_replaced(cause.instance):
        return _Statement(meaning, text, _actions(cause))
    if _loss_of(promotion, facts.history).state is not LossState.PROVEN_NONE:
        remedy = cause.remedy if cause.reason == "server-down" else f"start mysqld at {server.key} with its data"
        return _Statement(meaning, f"{text}. Keep its data: it may have the last writes", actions_of(remedy))
    is_paused = facts.cluster.is_paused(facts.now)
    if not policy.rejoin_automatically or policy.mode is not Mode.ACT or is_paused:
        return _Statement(meaning, text, [f"start mysqld at {server.key}; then `primacy rejoin {server.key}`"])
    # Commits that waited for a replica were never acknowledged, but they keep the server from replicating.
    unless = "" if policy.rebuild_automatically else ", unless it needs a rebuild"
    forget = f"if it is permanently gone: `primacy forget {server.key}`"
    return _Statement(meaning, f"{text}. It will rejoin by itself{unless}", [forget], is_optional=True)


def _outlook(health: pb.ClusterHealth, facts: ClusterFacts) -> Iterator[_Statement]:
    ready = next(condition for condition in health.conditions if condition.type == Condition.TYPE_FAILOVER_READY)
    if ready.status == Condition.STATUS_TRUE and health.rehearsal.successor:
        is_lossless = health.rehearsal.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE
        candidate = facts.name(InstanceKey.parse(health.rehearsal.successor))
        loss = "lose nothing" if is_lossless else "may lose the last writes"
        yield _Statement("", f"A failover now would promote {candidate}, and {loss}")
